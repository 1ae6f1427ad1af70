"""A worker of `dunlin.join` that returns from a pause after the others have continued without it."""

import atexit
import os
import signal
import time
from itertools import islice
from types import SimpleNamespace

import dunlin
import torch
from join_support import assert_identical, await_joiner, classification, launch, mlp, train
from test_join_faults import EPOCHS, SAMPLES, assert_matches_a_single_process


def run(directory, options, wake_epoch):
    """Suspend rank 1 in its second step. Once rank 0 is in `wake_epoch` without it, it wakes it and waits for it."""
    model = mlp()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    flock = dunlin.join(model, optimizer, **options)
    (directory / f"{flock.rank}.pid").write_text(str(os.getpid()))
    loader = flock.loader(classification(SAMPLES), 2, weighted=True)
    for epoch in range(EPOCHS):
        for index, batch in enumerate(loader):
            if (flock.rank, epoch, index) == (1, 0, 1):
                os.kill(os.getpid(), signal.SIGSTOP)
            if flock.is_leader and flock.size < 3 and epoch >= wake_epoch:
                os.kill(int((directory / "1.pid").read_text()), signal.SIGCONT)
                await_joiner(flock, 3)
            train(model, optimizer, [batch])
            if not flock._session._strategy.is_evicted and not loader.is_padding:
                step = int(optimizer.state[model[0].bias]["step"])
                torch.save(batch[2].tolist(), directory / f"{step}-{epoch}-{flock.rank}.step")
    flock.leave()
    return SimpleNamespace(state=model.state_dict(), rank=flock.rank)


def assert_rejoins(directory, options, wake_epoch):
    results = launch(run, directory, options, wake_epoch, ranks=3)
    assert [result.rank for result in results] == [0, 3, 2]
    assert_identical([result.state for result in results])
    if "strategy" not in options:
        assert_matches_a_single_process(directory, results)
        assert list(directory.glob(f"*-{wake_epoch}-3.step"))


def test_an_evicted_worker_rejoins_in_a_later_epoch(tmp_path):
    assert_rejoins(tmp_path, {}, 1)


def run_until_evicted(directory):
    """Suspend rank 1 in the last step, and end without `leave()`."""
    model = mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    flock = dunlin.join(model, optimizer)
    (directory / f"{flock.rank}.pid").write_text(str(os.getpid()))
    for index, batch in enumerate(islice(flock.loader(classification(SAMPLES), 2), 2)):
        if (flock.rank, index) == (1, 1):
            os.kill(os.getpid(), signal.SIGSTOP)
        train(model, optimizer, [batch])
    if flock.rank == 0:
        os.kill(int((directory / "1.pid").read_text()), signal.SIGCONT)
        while not (directory / "ended").exists():
            time.sleep(0.01)
    (directory / "ended").touch()
    atexit._run_exitfuncs()  # A forked process would skip them.
    return "succeeded"


def test_an_evicted_worker_fails_if_its_script_ends_before_it_rejoins(tmp_path):
    assert launch(run_until_evicted, tmp_path, may_evict=True) == ["succeeded", None]
