"""The strategies of `dunlin.join`, with workers that fail and workers that join late."""

import io
import logging
import random
import threading
import warnings
from collections import defaultdict
from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

import dunlin
import numpy as np
import pytest
import torch
from join_support import (
    REMOTE,
    assert_identical,
    await_all_ranks,
    await_joiner,
    classification,
    die,
    launch,
    mlp,
    sgd,
    train,
)
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler

SAMPLES, EPOCHS = 403, 6


def classify(strategy, log=None, fatal_step=None, is_replaced=False):
    """Train a classifier. Rank 2 dies at `fatal_step` of the second epoch."""
    model = mlp(nn.BatchNorm1d(16))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    if is_replaced and log.exists():  # The replacement has another order, as it would if the list came from a set.
        optimizer.param_groups[0]["params"].reverse()
    flock = dunlin.join(model, optimizer, strategy, seed=5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    seen = [[] for _ in range(EPOCHS)]
    for epoch in range(EPOCHS):
        loader = flock.loader(classification(SAMPLES), batch=8)
        for step, batch in enumerate(loader):
            if (strategy, epoch, step) == ("allreduce", 1, fatal_step):
                await_all_ranks()
            if (flock.rank, epoch, step) == (2, 1, fatal_step):
                torch.save(seen, log)
                die()
            if is_replaced:
                await_joiner(flock, 3)
            train(model, optimizer, [batch])
            seen[epoch] += [] if loader.is_padding else batch[2].tolist()
        scheduler.step()
        if is_replaced:
            flock.mean()  # Keeps asynchronous workers from finishing before the failure.
    size = flock.size
    flock.leave()
    points, labels, _ = classification(SAMPLES).tensors
    assert (model.eval()(points).argmax(1) == labels).float().mean() > 0.85
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01 * 0.98**EPOCHS)
    return SimpleNamespace(state=model.state_dict(), seen=seen, size=size, rank=flock.rank)


def assert_each_sample_once(logs):
    for epoch in zip(*logs, strict=True):
        assert sorted(sample for log in epoch for sample in log) == list(range(SAMPLES))


@pytest.mark.parametrize("strategy", ["allreduce", "allreduce:every=4", "easgd:2", "gossip:pairs", "auto"])
def test_workers_train_one_model(strategy):
    ranks = launch(classify, strategy, ranks=3)
    assert_identical([rank.state for rank in ranks])
    assert_each_sample_once([rank.seen for rank in ranks])


@pytest.mark.parametrize("step", [7, 15, 16])
def test_every_sample_counts_once_despite_a_failure(tmp_path, step):
    *ranks, killed = launch(classify, "allreduce", tmp_path / "log", step, ranks=3)
    assert killed is None
    assert_identical([rank.state for rank in ranks])
    assert_each_sample_once([torch.load(tmp_path / "log"), *(rank.seen for rank in ranks)])


@pytest.mark.parametrize("strategy", ["allreduce", "allreduce:every=4", "easgd:2"])
def test_a_replacement_takes_part(tmp_path, strategy):
    ranks = launch(classify, strategy, tmp_path / "log", 7, True, ranks=3, replace=True)
    assert_identical([rank.state for rank in ranks])
    assert [rank.size for rank in ranks] == [3, 3, 3]
    assert ranks[2].rank >= 3
    assert ranks[2].seen[0] == []
    assert ranks[2].seen[-1]
    if strategy == "allreduce":
        assert_each_sample_once([torch.load(tmp_path / "log"), *(rank.seen for rank in ranks)])


def scheduled_training(model):
    """Return optimizers, two of them alike, and a step function with a per-batch scheduler and a GradScaler."""
    optimizers = [torch.optim.Adam(model[0].parameters()), sgd(model[2]), sgd(model[2])]
    optimizers[2].param_groups[0].update(lr=0.01, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizers[0], 0.02, total_steps=60)
    scaler = torch.amp.GradScaler("cpu", init_scale=2, growth_interval=3)

    def step(points, labels):
        model.zero_grad()
        scaler.scale(cross_entropy(model(points), labels)).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
        scheduler.step()

    return optimizers, step


def with_scheduler(log):
    model = mlp()
    optimizers, step = scheduled_training(model)
    flock = dunlin.join(model, optimizers[0])
    loader = flock.loader(classification(), 12 // flock.size)
    next(iter(loader))  # As in scripts that plot a first batch.
    seen = {}
    for epoch in range(3):
        for points, labels, samples in loader:
            if len(seen) == 10:
                await_all_ranks()
                if flock.rank == 1:
                    torch.save(seen, log)
                    die()
            await_joiner(flock, 2)
            step(points, labels)
            seen[epoch, int(optimizers[0].state[model[0].bias]["step"])] = samples.tolist()
    flock.leave()
    return model.state_dict(), seen


def test_a_late_joiner_with_a_per_batch_scheduler_matches_a_single_process(tmp_path):
    states, logs = zip(*launch(with_scheduler, tmp_path / "log", replace=True), strict=True)
    assert_identical(states)
    assert len(logs[1]) > 8
    batches = defaultdict(list)
    for log in [*logs, torch.load(tmp_path / "log")]:
        for key, samples in log.items():
            batches[key] += samples
    model = mlp()
    _, step = scheduled_training(model)
    for samples in batches.values():
        step(*classification()[samples][:2])
    torch.testing.assert_close(states[0], model.state_dict())


class CountingDecay:
    """A function for ``LambdaLR`` that ignores its argument."""

    calls = 0

    def __call__(self, _):
        """Return the next factor."""
        self.calls += 1
        return 1 / self.calls


class OwnStep(lr_scheduler.LRScheduler):
    """A scheduler that does not record its rates."""

    def step(self):
        """Advance by one batch."""
        self.last_epoch += 1
        self.optimizer.param_groups[0]["lr"] = 0.01 / (1 + self.last_epoch)


def per_batch_schedules():
    """Return functions that create the schedulers of an optimizer, and return a function that steps them."""

    def linear(optimizer, *arguments):
        return lr_scheduler.LinearLR(optimizer, *arguments)

    def in_sequence(optimizer):
        parts = [linear(optimizer, 0.1, 1, 5), linear(optimizer, 1, 0.5, 20), linear(optimizer, 0.5, 0.1, 20)]
        return lr_scheduler.SequentialLR(optimizer, parts, [5, 25]).step

    def chained(optimizer):
        parts = [linear(optimizer, 0.1, 1, 20), lr_scheduler.ExponentialLR(optimizer, 0.99)]
        return lr_scheduler.ChainedScheduler(parts).step

    return [
        in_sequence,
        chained,
        lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: np.cos(step / 50)).step,
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=100).step,
        lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 3, 2).step,
        lambda optimizer: lr_scheduler.LambdaLR(optimizer, CountingDecay()).step,
        lambda optimizer: OwnStep(optimizer).step,
    ]


def rates_with_a_replacement(strategy, schedule):
    """Return the learning rates and momentums of all steps, with an optimizer for each schedule."""
    model = mlp(*(nn.Linear(16, 16) for _ in range(3)))
    optimizers = [torch.optim.SGD([parameter], 0.01, 0.5) for parameter in model.parameters()]
    flock = dunlin.join(model, optimizers[0], strategy)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizers[-3], patience=1)
    plain = lr_scheduler.ExponentialLR(optimizers[-2], 0.99)
    steps = [make(optimizer) for make, optimizer in zip(per_batch_schedules(), optimizers, strict=False)]
    steps.append(lr_scheduler.ExponentialLR(optimizers[-1], 0.99).step)
    loader, rates = flock.loader(classification(48), 2), []
    for epoch in range(4):
        loss = 0.0  # A replacement skips the first epoch, and would remember this as its best loss.
        for points, labels, _ in loader:
            if len(rates) == 16:
                await_all_ranks()
                if flock.rank == 1:
                    die()
            await_joiner(flock, 2)
            model.zero_grad()
            cross_entropy(model(points), labels).backward()
            for optimizer in optimizers if epoch == 3 else optimizers[:-1]:  # The last one starts late.
                optimizer.step()
            rates.append([[each.param_groups[0][key] for key in ("lr", "momentum")] for each in optimizers])
            for step in steps if schedule == "schedulers" else []:
                step()
            if schedule == "argument":
                plain.step(len(rates))
            if schedule == "by hand":
                plain.step()
                optimizers[-2].param_groups[0]["lr"] = 0.1 / len(rates)
            loss = 10.0 - epoch
        plateau.step(loss)
    warnings.filterwarnings("error", ".*learning rates")
    flock.leave()
    return np.array(rates)


@pytest.mark.parametrize("strategy", ["local:7", "diloco:7,momentum=0.5", "gossip:pairs", "auto"])
def test_a_replacement_follows_the_schedulers_of_the_others(strategy):
    first, late = launch(rates_with_a_replacement, strategy, "schedulers", replace=True)
    assert 24 <= len(late) < len(first)
    np.testing.assert_array_equal(late, first[-len(late) :])


@pytest.mark.parametrize(
    ("strategy", "schedule", "error"),
    [
        ("local:7", "argument", "without an argument"),
        ("local:7", "by hand", "such as LambdaLR"),
        ("easgd:7", "schedulers", "once per epoch"),
    ],
)
def test_a_replacement_rejects_learning_rates_that_would_lag(strategy, schedule, error):
    first, late = launch(rates_with_a_replacement, strategy, schedule, replace=True, may_fail=True)
    assert isinstance(first, np.ndarray)
    assert error in late


def train_with_late_state(change):
    """The script changes its buffers before the failure, and creates schedulers after it."""
    model, schedulers, messages = mlp(), [], []
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    model.register_buffer("lazy", None if change == "create" else torch.ones(()))
    model.register_buffer("scale", torch.tensor(0))
    model.register_buffer("graph", torch.eye(2))
    optimizers = [sgd(model[0]), sgd(model[-1])]
    flock = dunlin.join(model, optimizers[0], "local:3")
    loader = flock.loader(classification(48), 2)
    for epoch in range(4):
        if epoch == 3:
            schedulers = [lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in optimizers]
        for index, batch in enumerate(loader):
            if (epoch, index) == (0, 0):
                model.scale, model.graph = torch.tensor(0.25), torch.ones(2, 2).to_sparse()
                model.lazy = None if change == "remove" else torch.ones(())
            if (epoch, index) == (1, 0) and flock.rank < 2:
                await_all_ranks()
                if flock.rank == 1:
                    die()
            await_joiner(flock, 2)
            train(model, optimizers[0], [batch])
            optimizers[1].step()
            optimizers[1].zero_grad()
            for scheduler in schedulers:
                scheduler.step()
    state = model.scale.item(), model.graph.values().sum().item(), optimizers[1].param_groups[0]["lr"]
    flock.leave()
    # `index` lags on the replacement, which has its own warning.
    return state, [message for message in messages if "dunlin" in message and "counters lag" not in message]


def test_a_replacement_receives_converted_buffers_and_may_create_a_scheduler():
    first, late = launch(train_with_late_state, None, replace=True)
    assert late == first == ((0.25, 4, first[0][2]), [])


@pytest.mark.parametrize("change", ["create", "remove"])
def test_a_replacement_warns_about_a_buffer_that_only_one_side_has(change):
    (_, first), (_, (late,)) = launch(train_with_late_state, change, replace=True)
    assert first == []
    assert "created or removed buffer lazy" in late


def warnings_about_a_hidden_count(strategy):
    """The schedule is constant at the end, so the rates of the replacement are wrong only in between."""
    messages, calls = [], iter(range(1, 100))
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    flock = dunlin.join(model := mlp(), optimizer := sgd(model), strategy)
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda _: 1 / min(next(calls), 12))
    loader = flock.loader(classification(48), 2)
    for _ in range(4):
        for batch in loader:
            if scheduler.last_epoch == 12 and flock.rank < 2:
                await_all_ranks()
                if flock.rank == 1:
                    die()
            await_joiner(flock, 2)
            train(model, optimizer, [batch])
            scheduler.step()
    flock.leave()
    return [message for message in messages if "learning rates" in message], optimizer.param_groups[0]["lr"]


@pytest.mark.parametrize(
    ("strategy", "difference"),
    [("local:3", "but the leader with"), ("gossip:pairs", "in earlier steps"), ("auto", "in earlier steps")],
)
def test_a_replacement_warns_if_its_rates_have_differed(strategy, difference):
    (first, rate), ((late,), late_rate) = launch(warnings_about_a_hidden_count, strategy, replace=True)
    assert (first, rate) == ([], late_rate)
    assert difference in late
    assert "It joined late" in late


def alternate_optimizers():
    """Only closures hold `slow`, and the two optimizers in `ambiguous`."""

    def hide(optimizer):
        return lambda: optimizer

    model = mlp()
    fast, unused = (torch.optim.Adam(model.parameters(), rate) for rate in (0.1, 0.001))
    slow, ambiguous = hide(torch.optim.Adam(model.parameters(), 0.01)), hide([sgd(model), sgd(model)])
    flock = dunlin.join(model, fast, "local:2")
    with warnings.catch_warnings(record=True) as caught:
        for index, batch in enumerate(flock.loader(classification(40), 2)):
            if (flock.rank, index) == (1, 2):
                die()
            await_joiner(flock, 2)
            train(model, slow(), [batch])
            train(model, fast, [batch])
    flock.leave()
    states = [(each.param_groups[0]["lr"], len(each.state)) for each in (fast, slow(), unused, *ambiguous())]
    return states[:3], sum("several SGD optimizers" in str(warning.message) for warning in caught)


def test_a_late_joiner_distinguishes_optimizers_of_the_same_parameters():
    states = [(0.1, 4), (0.01, 4), (0.001, 0)]
    assert launch(alternate_optimizers, replace=True) == [(states, 0), (states, 1)]


def freeze_before_a_join():
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer, "diloco:8")
    loader = flock.loader(classification(40), 2)
    for epoch in range(3):
        model[0].requires_grad_(epoch == 0)
        for index, batch in enumerate(loader):
            if epoch == 1:
                await_all_ranks()
            if (flock.rank, epoch) == (1, 1):
                die()
            if (flock.rank, epoch, index) == (0, 1, 0):
                flock.mean()  # This detects the failure before the next outer step.
            await_joiner(flock, 2)
            train(model, optimizer, [batch])
    flock.leave()
    return model.state_dict()


def test_a_late_joiner_averages_layers_that_were_frozen_before_it_joined():
    assert_identical(launch(freeze_before_a_join, replace=True))


def with_step_counter(samples, steps, optimizer_state):
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    optimizer.state[next(model.parameters())].update(optimizer_state)
    for step, batch in enumerate(islice(flock.loader(samples, 2), steps)):
        if (flock.rank, step) == (1, 3):
            die()
        await_joiner(flock, 2)
        train(model, optimizer, [batch])
    flock.leave()
    return step


def test_a_late_joiner_that_cannot_follow_fails_alone():
    first, late = launch(with_step_counter, classification(), 12, {}, replace=True, may_fail=True)
    assert first == 11
    assert "joined late and cannot follow" in late


def test_a_late_joiner_rejects_optimizer_state_that_cannot_be_copied():
    state = {"history": np.zeros(3)}
    first, late = launch(with_step_counter, classification(40), None, state, replace=True, may_fail=True)
    assert isinstance(first, int)
    assert "cannot copy the state of SGD" in late


def churn():
    """Replace one worker after another, and record the size that this rank sees at each step."""
    model = mlp().bfloat16()
    optimizer = torch.optim.NAdam(model.parameters())  # Part of its state is float32.
    flock = dunlin.join(model, optimizer)
    sizes = []
    for points, *rest in flock.loader(classification(400), 2):
        if 3 <= flock.rank < 9 and len(sizes) == 2:
            die()
        await_joiner(flock, 4, repeatedly=True)
        train(model, optimizer, [(points.bfloat16(), *rest)])
        sizes.append(flock.size)
    flock.leave()
    return [model.state_dict(), optimizer.state_dict()["state"]], sizes


def test_all_ranks_see_each_membership_change_at_the_same_step():
    states, sizes = zip(*launch(churn, ranks=4, replace=True), strict=True)
    assert_identical(states)
    assert sizes[0] == sizes[1] == sizes[2]
    assert sizes[0].count(3) >= 3


def double_failure():
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer, timeout=5)
    seen = []
    for batch in flock.loader(classification(), 4):
        if flock.rank > 0:
            die()
        train(model, optimizer, [batch])
        seen += batch[2].tolist()
    flock.leave()
    return seen


def test_training_survives_simultaneous_failures():
    assert sorted(launch(double_failure, ranks=3)[0]) == list(range(96))


def failure_in_an_uneven_batch():
    logging.getLogger("dunlin").addHandler(logging.StreamHandler(log := io.StringIO()))
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    for step, batch in enumerate(flock.loader(classification(19), 4, shuffle=False)):
        if step == 1:
            await_all_ranks()
            if flock.rank == 1:
                die()
        train(model, optimizer, [batch])
    flock.leave()
    return model.state_dict(), log.getvalue()


def test_a_failure_in_an_uneven_batch_is_logged_and_matches_a_single_process():
    state, log = launch(failure_in_an_uneven_batch, ranks=3)[0]
    assert log.count("rank 1 failed") == 1
    model, data = mlp(), classification(19)
    train(model, sgd(model), [data[:12], data[[12, 13, 16, 17, 18]], data[14:16]])
    torch.testing.assert_close(state, model.state_dict())


def count_samples(seed, width, workers):
    """Count the steps in which each sample has a gradient, while ranks 2 and 3 are killed at arbitrary moments."""
    marks = nn.Embedding(960, width)
    optimizer = torch.optim.SGD(marks.parameters(), lr=0)
    flock = dunlin.join(marks, optimizer, timeout=20)  # Also limits the wait if both die at once.
    counts = torch.zeros(960)

    def step():
        optimizer.step()
        counts.add_(marks.weight.grad[:, 0] != 0)
        optimizer.zero_grad(set_to_none=False)

    for count, samples in enumerate(flock.loader(range(960), 4, num_workers=workers), 1):
        if flock.rank >= 2 and count == 5 * flock.rank:
            threading.Timer(random.Random(seed + flock.rank).random() / 100, die).start()
        if flock.rank >= 2 and count == 50:
            die()
        with flock.no_sync() if count % 3 else nullcontext():
            marks(samples).mean().backward()
        if count % 3 == 0:
            step()
    step()
    flock.leave()
    return counts


@pytest.mark.parametrize("seed", range(6))
def test_failures_at_any_moment_lose_no_accumulated_sample(seed):
    width, address = (300, REMOTE) if seed % 2 else (1, "127.0.0.1")
    counts = launch(count_samples, seed, width, int(seed == 0), ranks=4, address=address)
    assert_identical([torch.ones(960), *counts[:2]])
