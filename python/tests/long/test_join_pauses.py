"""Processes of `dunlin.join` that are suspended for longer than the heartbeat timeout."""

import os
import signal
import time
from functools import partial

import pytest
from join_support import launch
from test_join_faults import assert_matches_a_single_process, run


def suspend(rank, flock):
    if flock.rank == rank:
        if not os.fork():
            time.sleep(25)
            os.kill(os.getppid(), signal.SIGCONT)
            os._exit(0)
        os.kill(os.getpid(), signal.SIGSTOP)


@pytest.mark.parametrize("rank", [0, 1])
def test_training_continues_after_a_pause(tmp_path, rank):
    results = launch(run, tmp_path, partial(suspend, rank), {}, ranks=3, may_evict=True)
    assert [result is None for result in results] == [False, rank == 1, False]  # The others wait only for rank 0.
    assert_matches_a_single_process(tmp_path, [result for result in results if result is not None])
