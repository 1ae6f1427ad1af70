"""The caches of modules must not make the result of `spot.train` depend on a process's earlier passes."""

from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from dunlin._spot.building import build_model
from dunlin._spot.replica import Replica
from dunlin._spot.startup import prepare
from spot_support import Program, assert_matches_plain, classifier, layer_state
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

# The startup comparison is skipped where the default collator cannot mix the lengths.
pytestmark = pytest.mark.filterwarnings("error:.*is a cache", "ignore:could not compare")


class Rescaled(nn.Module):
    """A layer that replaces a buffer for its longest input so far, as dynamic rotary embeddings in Transformers do."""

    def __init__(self):
        super().__init__()
        self.length, self.plain, self.named = 2, torch.ones(4), {"scale": torch.ones(4)}
        self.register_buffer("scale", torch.ones(4), persistent=False)

    def forward(self, x):
        """Updates the scale if necessary, and applies it."""
        if x.shape[1] > self.length:
            self.length = x.shape[1]
            self.store(torch.full((4,), 2 / self.length))
        return x * (self.scale * self.plain * self.named["scale"])

    def store(self, scale):
        """Keeps the new scale."""
        self.scale = scale


class InPlace(Rescaled):
    """It overwrites the buffer."""

    def store(self, scale):
        """Keeps the new scale."""
        self.scale.copy_(scale)


class InAttribute(Rescaled):
    """It uses an ordinary attribute."""

    def store(self, scale):
        """Keeps the new scale."""
        self.plain = scale


class InDict(Rescaled):
    """It uses a dict."""

    def store(self, scale):
        """Keeps the new scale."""
        self.named["scale"] = scale


class Minimum(Rescaled):
    """It assigns a new tensor in every pass."""

    def forward(self, x):
        """Applies the smallest scale so far."""
        self.plain = self.plain.clamp(max=2 / x.shape[1])
        return x * self.plain


HISTORY_DEPENDENT = [Rescaled, InPlace, InAttribute, InDict, Minimum]


class GrowingTable(nn.Module):
    """Positional encodings that are extended on demand, which does not change the earlier ones."""

    def __init__(self):
        super().__init__()
        self.length = 0
        self.register_buffer("table", torch.zeros(0, 1), persistent=False)

    def forward(self, x):
        """Adds the encodings."""
        if x.shape[1] > self.length:
            self.length, self.table = x.shape[1], torch.arange(x.shape[1]).sin()[:, None]
        return x + self.table[: x.shape[1]]


class Net(nn.Module):
    """Two blocks. The `cache` runs outside them, or inside the second with activation checkpointing."""

    def __init__(self, cache, is_inside):
        super().__init__()
        self.outer = nn.Identity() if is_inside else cache
        inner = [nn.Identity(), cache if is_inside else nn.Identity()]
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), module, nn.Tanh()) for module in inner)
        self.head = nn.Linear(4, 4)

    def forward(self, x):
        """Classifies a sequence."""
        hidden = positions = self.outer(x)
        for block in self.blocks:
            hidden = checkpoint(block, hidden + positions, use_reentrant=False)
        return self.head(hidden.mean(1))


def program(cache, lengths, is_inside=False):
    """Returns a problem with one step for each of the `lengths`."""
    torch.manual_seed(0)
    data = [(x, index) for length in lengths for index, x in enumerate(torch.randn(4, length, 4))]
    return Program(Net(cache, is_inside), F.cross_entropy, data, global_batch=4, micro_batches=2)


def build(task):
    settings = {"compute_loss": None, "collate": None, "optimizer": task.optimizer, "autocast": None, "seed": 0}
    return build_model(task.model, task.loss, task.data, micro_batch=2, may_split=True, **settings)


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("cache", HISTORY_DEPENDENT)
def test_a_micro_batch_gives_the_result_of_a_new_model_in_any_layout(cache, is_inside):
    def make():
        return program(cache(), [5, 9, 3], is_inside)

    def run(bounds, recompute):
        """Returns the loss and gradient of the shortest samples, with longer ones before them and in flight."""
        stages = [(Replica(build(make())), first, last) for first, last in pairwise(bounds)]
        for stage, first, last in stages:
            for layer in range(first, last):
                stage.restore(layer, layer_state(leader, layer))
        for lanes in ([1], [0, 2]):
            for lane in lanes:
                value, batch = None, (0, lane, np.arange(4 * lane, 4 * lane + 4, dtype=np.uint32), 1.0)
                for stage, first, last in stages:
                    value = stage.forward(batch, first, last, value, recompute)
            for lane in lanes:
                gradient, chunks = None, []
                for stage, first, last in reversed(stages):
                    own, gradient = stage.backward((0, lane, 1.0), first, last, gradient)
                    chunks.insert(0, own.flatten())
        return value, torch.cat(chunks).tolist()

    model, plain = build(make()), make()
    prepare(model, [], micro_batch=2, lanes=1, stages=None, exact=True, strict=True, has_copy=True)
    leader = Replica(model)
    loss, gradient = run([0, 3], False)
    assert run([0, 1, 2, 3], True) == (loss, gradient)
    expected = F.cross_entropy(plain.model(torch.stack([x for x, _ in plain.data[8:]])), torch.arange(4))
    assert loss == pytest.approx(expected.item())


@pytest.mark.parametrize("cache", HISTORY_DEPENDENT)
def test_a_cache_that_plain_pytorch_would_carry_over_is_a_warning(cache):
    with pytest.warns(UserWarning, match=r"model\.outer\.\S+ is a cache whose values differ between micro-batches"):
        program(cache(), [5, 2]).train(micro_batches=1)


@pytest.mark.parametrize("options", [{}, {"split": False}])
@pytest.mark.parametrize("cache", [Rescaled, InPlace])
def test_samples_of_one_length_match_plain_pytorch(cache, options):
    assert_matches_plain(lambda: program(cache(), [5, 5]), **options)


def test_a_list_of_layers_keeps_a_buffer_consistent_with_its_length():
    assert_matches_plain(lambda: classifier(nn.Unflatten(1, (8, 1)), Rescaled(), nn.Flatten(), nn.Linear(32, 8)))


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_table_that_only_grows_matches_plain_pytorch(is_inside):
    found, expected = (program(GrowingTable(), [5, 9, 3], is_inside) for _ in range(2))
    torch.testing.assert_close(found.train(), expected.train_plain(), rtol=1e-5, atol=1e-5)


class Recorder(nn.Module):
    """A layer that keeps statistics for logging, and creates a random tensor in its first pass."""

    def __init__(self):
        super().__init__()
        self.latest, self.rows, self.noise = torch.zeros(0), torch.zeros(()), None

    def forward(self, x):
        """Adds the noise."""
        self.noise = torch.randn(8) if self.noise is None else self.noise
        self.latest = x.detach()
        self.rows += len(x)
        return x + self.noise


def test_statistics_and_lazily_created_tensors_are_kept():
    recorder, seen = Recorder(), []
    task = classifier(recorder, micro_batches=1)
    task.train(callbacks=[lambda _: seen.append((len(recorder.latest), int(recorder.rows), recorder.noise))])
    latest, rows, noises = zip(*seen, strict=True)
    assert latest == (12, 12, 12, 7)
    assert np.diff(rows).tolist() == [12, 12, 7]
    assert all(noise is noises[0] for noise in noises)


class RunningMaximum(nn.Module):
    """A layer that divides by the largest magnitude so far."""

    def __init__(self):
        super().__init__()
        self.register_buffer("largest", torch.ones(()), persistent=False)

    def forward(self, x):
        """Updates the maximum and applies it."""
        self.largest.copy_(torch.maximum(self.largest, x.detach().abs().max()))
        return x / self.largest.clone()


def test_a_running_maximum_in_a_non_persistent_buffer_matches_plain_pytorch():
    assert_matches_plain(lambda: classifier(RunningMaximum(), micro_batches=1))


class DataDependentInit(nn.Module):
    """A layer that centers its bias on the first batch."""

    def __init__(self, flag):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(8))
        if isinstance(flag, torch.Tensor):
            self.register_buffer("is_ready", flag.clone(), persistent=False)
        else:
            self.is_ready = flag
        self.register_buffer("first_mean", torch.zeros(8), persistent=False)

    def forward(self, x):
        """Initializes the bias if necessary, and adds it."""
        if not self.is_ready:
            self.is_ready |= True
            self.bias.data.copy_(-self.first_mean.copy_(x.detach().mean(0)))
        return x + self.bias


@pytest.mark.parametrize("flag", [0, torch.tensor(False), torch.tensor(0)])
def test_an_initialization_runs_only_once(flag):
    assert_matches_plain(lambda: classifier(DataDependentInit(flag), micro_batches=1))


class ConfiguredTable(GrowingTable):
    """It keeps its length in another object."""

    def __init__(self):
        self.config = SimpleNamespace()
        super().__init__()

    length = property(lambda self: self.config.length, lambda self, length: vars(self.config).update(length=length))


def test_a_growing_table_stays_consistent_with_a_length_in_another_object():
    found, expected = (program(ConfiguredTable(), [5, 9, 3]) for _ in range(2))
    torch.testing.assert_close(found.train(), expected.train_plain(), rtol=1e-5, atol=1e-5)


class MovingAverage(Rescaled):
    """It updates the buffer in every pass."""

    def forward(self, x):
        """Divides by the average magnitude."""
        return x / self.scale.lerp_(x.abs().mean((0, 1)), 0.5).clone()


def test_a_statistic_between_the_blocks_matches_plain_pytorch():
    found, expected = (program(MovingAverage(), [5, 5, 5]) for _ in range(2))
    torch.testing.assert_close(found.train(micro_batches=1), expected.train_plain(), rtol=1e-5, atol=1e-5)
