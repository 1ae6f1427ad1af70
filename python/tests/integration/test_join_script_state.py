"""Scripts whose own variables and modules make a replacement or a smaller group train differently."""

import copy
import os
import time
import warnings
from pathlib import Path
from types import SimpleNamespace

import dunlin
import numpy as np
import pytest
import torch
from join_support import Failure, await_all_ranks, await_joiner, classification, die, launch, mlp, sgd, train
from torch import nn
from tqdm import tqdm

SAMPLES = 96


def is_replacement():
    return Path(os.environ["LAUNCH_DIRECTORY"], "killed").exists()


def replace_rank_1(flock):
    """Kills rank 1, and makes the other rank wait for its replacement."""
    if flock.rank == 1:
        Path(os.environ["LAUNCH_DIRECTORY"], "killed").touch()
        die()
    await_joiner(flock, 2)


def train_in_phases():
    model, trained = mlp(), set()
    flock = dunlin.join(model, optimizer := sgd(model))
    loader = flock.loader(classification(SAMPLES), batch=4)
    for phase in ("pretrain", "finetune"):
        for epoch in range(2):
            loader.set_epoch(epoch)
            for batch in loader:
                if (phase, epoch) == ("finetune", 0):
                    replace_rank_1(flock)
                train(model, optimizer, [batch])
                trained.add((phase, epoch))
    flock.leave()
    return sorted(trained)


def test_a_replacement_finds_an_epoch_whose_number_repeats():
    assert launch(train_in_phases, replace=True)[1] == [("finetune", 0), ("finetune", 1)]


def resume_from_a_checkpoint(sets_epoch):
    model, trained, start = mlp(), set(), 1 if is_replacement() else 0
    flock = dunlin.join(model, optimizer := sgd(model))
    loader = flock.loader(classification(SAMPLES), batch=4)
    for epoch in range(start, 4):
        if sets_epoch:
            loader.set_epoch(epoch)
        for step, batch in enumerate(loader):
            if epoch == 2 and step < 4:
                replace_rank_1(flock)
            train(model, optimizer, [batch])
            trained.add(epoch)
    flock.leave()
    return sorted(trained)


@pytest.mark.parametrize("sets_epoch", [True, False])
def test_a_replacement_never_trains_under_another_epoch_number(sets_epoch):
    survivor, replacement = launch(resume_from_a_checkpoint, sets_epoch, replace=True, may_fail=True)
    assert survivor == [0, 1, 2, 3]
    if sets_epoch:
        assert replacement == [2, 3]
    else:
        assert isinstance(replacement, Failure)
        assert "epoch=2" in replacement


def train_with_an_average(is_joined):
    messages = []
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    model = mlp()
    average, constant = copy.deepcopy(model).requires_grad_(False), nn.LayerNorm(3)
    flock = dunlin.join(nn.ModuleList([model, average]) if is_joined else model, optimizer := sgd(model))
    for step, batch in enumerate(flock.loader(classification(SAMPLES), batch=4)):
        if step >= 3:
            replace_rank_1(flock)
        train(model, optimizer, [batch])
        with torch.no_grad():
            for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
                mean.lerp_(weight, 0.1 * constant.weight[0])
    flock.leave()
    return any("outside the joined models" in message for message in messages)


@pytest.mark.parametrize("is_joined", [True, False])
def test_a_replacement_warns_about_an_outdated_moving_average(is_joined):
    assert launch(train_with_an_average, is_joined, replace=True) == [False, not is_joined]


class CountingLayer(nn.Identity):
    """Counts its calls in a plain attribute, as a layer with an annealed temperature may."""

    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, inputs):
        """Returns the inputs."""
        self.calls += 1
        return inputs


def train_with_counters(strategy):
    messages = []
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    model, resumed_step, progress = mlp(CountingLayer()), 1000, SimpleNamespace(counts={"updates": 0})
    flock = dunlin.join(model, optimizer := sgd(model), strategy)
    loader = flock.loader(classification(SAMPLES), batch=4)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
    for epoch in range(3):
        for index, batch in enumerate(tqdm(loader, mininterval=0)):
            if epoch == 1 and index >= 3:
                replace_rank_1(flock)
            train(model, optimizer, [batch])
            scheduler.step()
            resumed_step += 1
            progress.counts["updates"] += 1
    flock.leave()
    return [message.split(": ")[2].split(". ")[0].split(", ") for message in messages if "counters lag" in message]


@pytest.mark.parametrize("strategy", ["allreduce", "local:2"])
def test_a_replacement_names_the_counters_that_lag(strategy):
    counters = ["index", "model.1.calls", "progress.counts['updates']", "resumed_step"]
    assert launch(train_with_counters, strategy, replace=True) == [[], [counters]]


def train_with_indirect_counters():
    messages = []
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    model, trainer, ticks = mlp(), SimpleNamespace(callbacks=[SimpleNamespace(step=0)]), torch.tensor(0)
    flock = dunlin.join(model, optimizer := sgd(model))
    loader = flock.loader(classification(SAMPLES), batch=4)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
    # The scheduler of another optimizer is not copied.
    trainer.annealing = torch.optim.lr_scheduler.ExponentialLR(sgd(nn.Linear(1, 1).requires_grad_(False)), 0.9)
    for epoch in range(3):
        for batch in loader:
            if epoch == 1 and scheduler.last_epoch >= 15:
                replace_rank_1(flock)
            train(model, optimizer, [batch])
            scheduler.step()
            trainer.annealing.step()
            trainer.callbacks[0].step += 1
            ticks += 1
            position = scheduler.last_epoch  # It is not carried from one step to the next.
            assert position > 0
    flock.leave()
    return [message.split(": ")[2].split(". ")[0] for message in messages if "counters lag" in message]


def test_a_replacement_finds_counters_in_lists_tensors_and_schedulers_that_were_not_copied():
    counters = "ticks, trainer.annealing.last_epoch, trainer.callbacks[0].step"
    assert launch(train_with_indirect_counters, replace=True) == [[], [counters]]


def train_with_schedules():
    messages = []
    warnings.showwarning = lambda message, *_: messages.append(str(message))
    model, temperature, weights, total_loss, started = mlp(), 2.0, {"kl": 0}, 0.0, time.time()
    model.momentum = 0.9
    flock = dunlin.join(model, optimizer := sgd(model))
    loader = flock.loader(classification(SAMPLES), batch=4)
    for epoch in range(3):
        epoch_weight = 0.5**epoch
        for (inputs, labels, _), beta in zip(loader, np.linspace(0.5, 1, 100), strict=False):
            if epoch == 1 and temperature < 1.7:
                replace_rank_1(flock)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs) / temperature, labels) * epoch_weight * beta
            loss.backward()
            optimizer.step()
            temperature *= np.exp(-0.01)
            weights["kl"] = min(0.1, weights["kl"] + 0.01)
            model.momentum = 1 - (1 - model.momentum) * 0.999
            total_loss, started = total_loss + loss.item(), max(started, time.time())
    flock.leave()
    return [message.split(": ")[2].split(". ")[0] for message in messages if "counters lag" in message]


def test_a_replacement_names_scheduled_floats_but_not_losses_and_times():
    original, replacement = launch(train_with_schedules, replace=True)
    assert (original, replacement) == ([], ["model.momentum, temperature, weights['kl']", "beta"])


def find_last_batch():
    model, is_last = mlp(), []
    flock = dunlin.join(model, optimizer := sgd(model))
    loader = flock.loader(classification(SAMPLES), batch=4)
    for step, batch in enumerate(loader):
        if step == 5:
            await_all_ranks()
            if flock.rank == 1:
                die()
        train(model, optimizer, [batch])
        is_last.append(step + 1 == len(loader))
    flock.leave()
    return is_last, len(loader)


def test_the_length_of_a_loader_identifies_the_last_batch_after_a_failure():
    (is_last, length), _ = launch(find_last_batch)
    assert is_last == [False] * 18 + [True]
    assert length == SAMPLES // 4
