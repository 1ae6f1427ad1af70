"""Local state outside the modules' own attributes: in containers, helper objects, variables and random generators."""

import random
import sys
from argparse import Namespace
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from queue import Queue
from threading import Thread

import numpy as np
import pytest
import torch
from dunlin._spot.external_state import ExternalState
from spot_support import assert_matches_plain, classifier, launch
from test_spot_caches import program
from test_spot_splitting import Net, chain
from torch import nn

pytestmark = pytest.mark.filterwarnings("error:a forward pass has changed", "ignore:could not compare")


class Shift(nn.Module):
    """A layer that adds a function of its input's length."""

    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        """Adds the value."""
        return x + float(self.function(x.shape[1]))


def shortest_in_item(holder, length):
    holder[0] = min(holder[0], length)
    return holder[0]


def shortest_in_attribute(holder, length):
    holder.shortest = min(holder.shortest, length)
    return holder.shortest


def shortest_in_set(seen, length):
    seen.add(length)
    return min(seen)


def in_closure():
    shortest = 5

    def update(length):
        nonlocal shortest
        return (shortest := min(shortest, length))

    return update


def in_global():
    namespace = {"__name__": __name__, "SHORTEST": 5}
    exec("def update(n):\n global SHORTEST\n return (SHORTEST := min(SHORTEST, n))", namespace)
    return namespace["update"]


@dataclass(slots=True)
class Slotted:
    """A helper without a `__dict__`."""

    shortest: int = 5


STATEFUL = {
    "list": lambda: partial(shortest_in_item, [5]),
    "large dict": lambda: partial(shortest_in_item, dict.fromkeys(range(500), 5)),
    "dict subclass": lambda: partial(shortest_in_item, type("Config", (dict,), {})({0: 5})),
    "array": lambda: partial(shortest_in_item, np.array([5])),
    "tensor": lambda: partial(shortest_in_item, torch.tensor([5])),
    "set": lambda: partial(shortest_in_set, set()),
    "namespace": lambda: partial(shortest_in_attribute, Namespace(shortest=5)),
    "slots": lambda: partial(shortest_in_attribute, Slotted()),
    "class": lambda: partial(shortest_in_attribute, type("Settings", (), {"shortest": 5})),
    "closure": in_closure,
    "global": in_global,
}


@pytest.mark.parametrize("name", STATEFUL)
def test_an_effect_on_later_inputs_is_reported(name):
    with pytest.warns(UserWarning, match=r"has changed \S*(function|shortest|SHORTEST)\S*, which affects"):
        program(Shift(STATEFUL[name]()), [5, 3, 5], is_inside=True).train()


@pytest.mark.parametrize("name", STATEFUL)
def test_a_statistic_is_neither_reported_nor_damaged(name):
    update = STATEFUL[name]()
    found, expected = (program(Shift(f), [5, 3, 4], is_inside=True) for f in (lambda n: 0 * update(n), lambda _: 0))
    assert found.train() == expected.train()
    assert update(5) == 3


def test_a_long_log_gets_one_entry_for_each_micro_batch():
    log, sizes = [], []
    task = program(Shift(lambda length: log.extend([length] * (30_000 if sizes else 1)) or 0), [5] * 9)
    task.train(split=False, callbacks=[lambda _: sizes.append(len(log))])
    assert set(np.diff(sizes)) == {2 * 30_000}


def test_the_search_stops_early_in_a_nested_dataset():
    layer = Shift([[[[0] for _ in range(60)] for _ in range(60)] for _ in range(60)])
    assert len(ExternalState([("model", layer)]).objects) < 60**3 / 5


def test_a_callback_and_a_dataset_may_change_the_same_object():
    settings = Namespace(shortest=5, offset=0, batches=0)

    def collate(samples):
        settings.batches = len(samples[0][0])
        return torch.utils.data.default_collate(samples)

    layer = Shift(lambda length: 0 * shortest_in_attribute(settings, length) + settings.offset + settings.batches)
    anneal = partial(setattr, settings, "offset")
    program(layer, [5, 3, 4, 5]).train(collate=collate, callbacks=[lambda progress: anneal(progress.step)])
    assert (settings.shortest, settings.offset) == (3, 4)


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
def test_a_rarely_used_generator_is_reported_only_in_an_exact_run(make):
    def train(**options):
        generator = make(0)
        program(Shift(lambda length: length < 5 and generator.random()), [5, 3]).train(**options)

    train(exact=False)
    with pytest.warns(UserWarning, match="has changed generator, which affects"):
        train()


class RareUse(nn.Module):
    """A layer that uses the number of its passes only in step 21, which no routine check covers."""

    def __init__(self):
        super().__init__()
        self.passes = [0]
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        """Counts the pass."""
        self.passes[0] += 1
        return x / self.passes[0] if self.steps.add_(1) == 21 else x


def test_a_micro_batch_that_takes_a_new_branch_is_checked():
    classifier(RareUse()).train(micro_batches=1, steps=20)
    with pytest.warns(UserWarning, match=r"has changed layers\[1\]\.passes"):
        classifier(RareUse()).train(micro_batches=1, steps=21)


def test_data_from_another_thread_is_kept():
    requests, received, lengths = Queue(), [], set()

    def serve():
        while length := requests.get(timeout=60):
            received.append(length)
            requests.task_done()

    def request(length):
        lengths.add(length)
        requests.put(next(numbers))
        requests.join()
        return 0 * len(received)

    numbers, thread = count(1), Thread(target=serve, daemon=True)
    thread.start()
    program(Shift(request), [5, 3, 4]).train()
    requests.put(0)
    assert received == list(range(1, next(numbers)))


class Writer(nn.Linear):
    """A layer that tells later ones, through a shared object, whether this is step 3."""

    def __init__(self, shared):
        super().__init__(8, 8)
        self.shared = shared
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        """Sets the flag."""
        self.shared.flag = bool(self.steps.add_(1) == 3)
        return super().forward(x)


class Flagged(Writer):
    """It keeps the flag in its own attribute."""

    def __init__(self):
        super().__init__(None)
        vars(self).update(shared=self, flag=False)


def signaling(variable):
    writer = Flagged() if variable == "flag" else Writer(Namespace(flag=False))
    return classifier(writer, nn.Linear(8, 8), Shift(lambda _: writer.shared.flag))


@pytest.mark.parametrize("variable", ["shared.flag", "flag"])
def test_a_signal_between_layers_is_an_error_only_with_stages(variable):
    assert_matches_plain(partial(signaling, variable))
    assert f"has changed layers[1].{variable}" in launch(__file__, variable, workers=6, status=1).stderr


def test_a_flag_of_a_block_that_the_replay_resets_is_reported():
    def forward(net, x):
        net.blocks[0].flag = False
        return net.head(chain(net, x)) * (1 + net.blocks[0].flag)

    task = replace(classifier(), model=Net(forward))
    task.model.blocks = nn.ModuleList(Flagged() for _ in range(3))
    with pytest.warns(UserWarning, match=r"has changed \S*blocks\.0\.flag"):
        task.train()


def test_a_signal_that_the_replay_resets_is_reported():
    def forward(net, x):
        shared.flag = False
        return net.head(chain(net, x)) * (1 + shared.flag)

    shared = Namespace(flag=False)
    task = replace(classifier(), model=Net(forward))
    task.model.blocks = nn.ModuleList(Writer(shared) for _ in range(3))
    with pytest.warns(UserWarning, match=r"has changed \S*shared\.flag, which affects"):
        task.train()


def test_a_context_that_the_model_sets_and_clears_is_not_reported():
    def forward(net, x):
        shared.context = {"offset": 1}
        try:
            return net.head(chain(net, x, lambda block, hidden: block(hidden + len(shared.context))))
        finally:
            shared.context = {}

    shared = Namespace()
    assert_matches_plain(lambda: replace(classifier(), model=Net(forward)))


if __name__ == "__main__":
    signaling(sys.argv[1]).train(stages=6)
