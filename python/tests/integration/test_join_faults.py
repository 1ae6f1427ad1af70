"""Workers of `dunlin.join` that hang or mismatch, and the failure of rank 0 under a coordinator."""

import ctypes
import io
import logging
import os
import socket
import time
import warnings
from collections import defaultdict
from functools import partial
from types import SimpleNamespace
from unittest import mock

import dunlin
import pytest
import torch
from dunlin._parallel.group import Group
from join_support import (
    assert_identical,
    await_all_ranks,
    await_joiner,
    classification,
    die,
    launch,
    launcher_rank,
    mlp,
    sgd,
    train,
)

SAMPLES, EPOCHS, FAULTY_STEP = 48, 3, 5


def run(directory, fault, options, is_replaced=False):
    """Train, and call `fault(flock)` before one step. Record the samples of each step in `directory`."""
    logging.getLogger("dunlin").addHandler(logging.StreamHandler(log := io.StringIO()))
    model = mlp()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    flock = dunlin.join(model, optimizer, **options)
    for epoch in range(EPOCHS):
        for batch in flock.loader(classification(SAMPLES), 4, weighted=True):
            if int(optimizer.state[model[0].bias].get("step", 0)) == FAULTY_STEP:
                fault(flock)
            if is_replaced:
                await_joiner(flock, 3)
            train(model, optimizer, [batch])
            step = int(optimizer.state[model[0].bias]["step"])
            if not flock._session._strategy.is_evicted:  # An evicted worker finishes its step alone.
                torch.save(batch[2].tolist(), directory / f"{step}-{epoch}-{flock.rank}.step")
    flock.leave()
    return SimpleNamespace(state=model.state_dict(), log=log.getvalue(), rank=flock.rank, is_leader=flock.is_leader)


def assert_matches_a_single_process(directory, results):
    steps, epochs = defaultdict(list), defaultdict(list)
    for path in directory.glob("*.step"):
        step, epoch, _ = map(int, path.stem.split("-"))
        steps[step] += torch.load(path)
        epochs[epoch] += torch.load(path)
    assert [sorted(samples) for samples in epochs.values()] == [list(range(SAMPLES))] * EPOCHS
    model = mlp()
    batches = [classification(SAMPLES)[steps[step]] for step in sorted(steps)]
    train(model, torch.optim.Adam(model.parameters(), lr=0.01), batches)
    assert_identical([result.state for result in results])
    torch.testing.assert_close(results[0].state, model.state_dict())


def hang_on_rank_1(flock):
    while flock.rank == 1:
        time.sleep(1)


def hold_the_gil_on_rank_1(flock):
    if flock.rank == 1:
        ctypes.PyDLL(None).sleep(1000)


@pytest.mark.parametrize(("fault", "timeout"), [(hang_on_rank_1, 7), (hold_the_gil_on_rank_1, 9)])
def test_a_hung_worker_is_named_and_evicted(tmp_path, fault, timeout):
    first, hung, last = launch(run, tmp_path, fault, {"timeout": timeout}, ranks=3, may_evict=True)
    assert hung is None
    assert f"flock.rank 1 on host {socket.gethostname()}" in first.log
    assert f"in {fault.__name__}" in first.log
    assert_matches_a_single_process(tmp_path, [first, last])


def evaluate_on_rank_1(flock):
    for _batch in range(60 if flock.rank == 1 else 0):
        time.sleep(0.1)


def test_an_evaluation_may_outlast_the_timeout(tmp_path):
    assert_matches_a_single_process(tmp_path, launch(run, tmp_path, evaluate_on_rank_1, {"timeout": 4}))


def kill_one_while_another_evaluates(killed, evaluating, flock):
    await_all_ranks()
    if flock.rank == killed:
        die()
    for _batch in range(100 if flock.rank == evaluating and flock.size == 3 else 0):
        time.sleep(0.1)


@pytest.mark.parametrize(("killed", "evaluating"), [(2, 1), (0, 2)])
def test_a_recovery_waits_for_an_evaluation_that_outlasts_the_timeout(tmp_path, killed, evaluating):
    options = {"timeout": 4, "coordinator": None if killed else (tmp_path / "coordinator").as_uri()}
    results = launch(run, tmp_path, partial(kill_one_while_another_evaluates, killed, evaluating), options, ranks=3)
    assert results.pop(killed) is None
    assert [result.rank for result in results] == sorted({0, 1, 2} - {killed})
    assert_matches_a_single_process(tmp_path, results)


def run_after_a_restart(directory, count):
    os.environ["TORCHELASTIC_RESTART_COUNT"] = count
    return run(directory, lambda _: None, {})


@pytest.mark.parametrize("count", ["0", "2"])
def test_a_restart_of_all_processes_is_reported_once(tmp_path, count):
    logs = [result.log for result in launch(run_after_a_restart, tmp_path, count)]
    assert ["has been restarted (TORCHELASTIC_RESTART_COUNT=2)" in log for log in logs] == [count == "2", False]


def kill_ranks_2_and_3(flock):
    await_all_ranks()
    if flock.rank > 1:
        die()


def test_two_workers_fail_in_the_same_step(tmp_path):
    results = launch(run, tmp_path, kill_ranks_2_and_3, {}, ranks=4)
    assert_matches_a_single_process(tmp_path, results[:2])


def kill_rank_0(flock):
    await_all_ranks()
    if flock.rank == 0:
        die()


def test_rank_0_is_replaced_with_a_coordinator(tmp_path):
    options = {"coordinator": (tmp_path / "coordinator").as_uri()}
    results = launch(run, tmp_path, kill_rank_0, options, True, ranks=3, replace=True)
    assert [(result.rank, result.is_leader) for result in results] == [(3, False), (1, True), (2, False)]
    assert_matches_a_single_process(tmp_path, results)


def mismatched_replacement(marker, strategy, change, coordinator):
    is_replacement = marker.exists()
    change = change if is_replacement else None
    model, dataset = mlp(width=8 if change == "width" else 16), classification(90 if change == "length" else 96)
    model[1] = torch.nn.ReLU() if change == "activation" else model[1]
    dataset.tensors[1][40] += change == "label"
    optimizer = sgd(model)
    # If the replacement were admitted during the recovery, rank 0 would wait for another one.
    while is_replacement and not marker.with_suffix(".recovered").exists():
        time.sleep(0.01)
    flock = dunlin.join(model, optimizer, strategy, coordinator=coordinator)
    for step, batch in enumerate(flock.loader(dataset, 4)):
        if (flock.rank, step) == (1, 2):
            marker.touch()
            die()
        if flock.size == 1:
            marker.with_suffix(".recovered").touch()
        await_joiner(flock, 2)
        train(model, optimizer, [batch])
    flock.leave()
    return step


@pytest.mark.parametrize(
    ("strategy", "change", "message"),
    [
        ("allreduce:every=2", "width", "but the others have 0.weight [16, 6]"),
        ("allreduce", "activation", "has a ReLU as layer 1, but the others have a Tanh"),
        ("allreduce", "length", "with 96 samples"),
        ("allreduce", "label", "its dataset.tensors[1] differs"),
    ],
)
def test_a_mismatched_replacement_fails_alone(tmp_path, strategy, change, message):
    arguments = (tmp_path / "marker", strategy, change, (tmp_path / "election").as_uri() if change == "label" else None)
    first, late = launch(mismatched_replacement, *arguments, replace=True, may_fail=True)
    assert isinstance(first, int)
    assert message in late


def train_on_a_random_split(strategy, is_seeded):
    model = mlp()
    optimizer = sgd(model)
    generator = torch.Generator().manual_seed(0 if is_seeded else launcher_rank())
    dataset, _ = torch.utils.data.random_split(classification(), [80, 16], generator)
    flock = dunlin.join(model, optimizer, strategy)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(model, optimizer, flock.loader(dataset, 4))
        flock.leave()
    return [str(warning.message) for warning in caught if "dunlin.join" in str(warning.message)]


@pytest.mark.parametrize("strategy", ["allreduce", "local:2"])
def test_different_datasets_cause_one_warning(strategy):
    assert launch(train_on_a_random_split, strategy, True) == [[], []]
    for (warning,) in launch(train_on_a_random_split, strategy, False):
        assert "dataset.indices differs between" in warning


def count_sent_summaries():
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    with mock.patch.object(Group, "gather", autospec=True, side_effect=Group.gather) as gather:
        train(model, optimizer, flock.loader(classification(), 4))
    flock.leave()
    return sum(b"dataset.tensors" in call.args[1] for call in gather.call_args_list)


def test_a_dataset_summary_is_sent_once():
    assert launch(count_sent_summaries) == [1, 1]
