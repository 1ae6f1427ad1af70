"""Processes of `dunlin.join` that are suspended past the heartbeat timeout, or hang while they hold the GIL."""

import ctypes
import os
import signal
import time
from functools import partial

import pytest
from join_support import launch
from test_join_faults import assert_matches_a_single_process, run
from test_join_rejoin import assert_rejoins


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
    # The others wait only for rank 0. They have finished by the time that rank 1 tries to rejoin.
    assert [result is None for result in results] == [False, rank == 1, False]
    assert_matches_a_single_process(tmp_path, [result for result in results if result is not None])


@pytest.mark.parametrize(
    "options", [{}, {"strategy": "allreduce:every=2"}, {"transfer": "bf16", "strategy": "allreduce"}]
)
def test_an_evicted_worker_rejoins_in_the_same_epoch(tmp_path, options):
    assert_rejoins(tmp_path, options, 0)


def hang_on_rank_0(flock):
    if flock.rank == 0:
        ctypes.PyDLL(None).sleep(1000)


def suspend_the_elected_process(flock):
    suspend(flock._session._strategy.group.members[0], flock)


@pytest.mark.parametrize("fault", [hang_on_rank_0, suspend_the_elected_process])
def test_any_process_can_be_evicted_with_a_coordinator(tmp_path, fault):
    options = {"coordinator": (tmp_path / "coordinator").as_uri(), "timeout": 20}
    results = [result for result in launch(run, tmp_path, fault, options, ranks=3, may_evict=True) if result]
    assert [result.is_leader for result in results] == [True, False]
    assert_matches_a_single_process(tmp_path, results)
