"""`spot.train` must report state that stays in one process and affects training, and leave harmless state alone."""

import json
import random
import sys
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from dunlin._spot.dependencies import find_dependencies
from dunlin._spot.fingerprint import take_fingerprint
from dunlin._spot.local_state_check import LocalStateCheck
from dunlin._spot.replica import Replica
from spot_support import Program, classifier, launch, layer_state
from test_spot_caches import ConfiguredTable, GrowingTable, build, program
from torch import nn
from torch.nn import functional as F

pytestmark = pytest.mark.filterwarnings("error:a forward pass has changed", "ignore:could not compare")


class Halved(nn.Module):
    """A layer that halves a non-persistent buffer in every third step."""

    def __init__(self, shape=()):
        super().__init__()
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("scale", torch.ones(shape), persistent=False)

    def forward(self, x):
        """Applies the scale."""
        if self.steps.add_(1) % 3 == 0:
            self.scale.mul_(0.5)
        return x * self.scale.clone()


@pytest.mark.parametrize("shape", [(), (8,)])
def test_a_buffer_that_changes_in_some_steps_is_a_warning_in_one_process(shape):
    with pytest.warns(UserWarning, match=r"has changed layers\[1\]\.scale, which affects later passes"):
        classifier(Halved(shape)).train()


@pytest.mark.parametrize(("strict", "status"), [(True, 1), (False, 0)])
def test_it_is_an_error_with_workers(strict, status):
    result = launch(__file__, strict, workers=2, status=status)
    assert "differ from plain PyTorch: a forward pass has changed layers[1].scale" in result.stderr


class RunningMean(nn.Module):
    """A layer that keeps a mean in a plain attribute. Only an evaluation that `is_centered` reads it."""

    def __init__(self, is_centered):
        super().__init__()
        self.mean, self.is_centered = torch.zeros(8), is_centered

    def forward(self, x):
        """Updates or subtracts the mean."""
        if self.training:
            self.mean = self.mean.lerp(x.detach().mean(0), 0.1)
        return x - self.mean if self.is_centered and not self.training else x


def test_a_statistic_is_reported_only_if_it_affects_evaluation():
    with pytest.warns(UserWarning, match=r"layers\[1\]\.mean, which affects the results in evaluation mode"):
        classifier(RunningMean(is_centered=True)).train()
    (task := classifier(RunningMean(is_centered=False))).train()
    assert all(module.training for module in task.model.modules())


class Shrinking(nn.Module):
    """A layer whose window is at most as long as its shortest input so far."""

    window = 5

    def forward(self, x):
        """Subtracts the mean of the window."""
        if x.shape[1] < self.window:
            self.window = x.shape[1]
        return x - x[:, : self.window].mean(1, keepdim=True)


class Latch(nn.Module):
    """A layer that clamps all inputs after a short one."""

    def __init__(self):
        super().__init__()
        self.clamps = False

    def forward(self, x):
        """Sets the flag if necessary."""
        self.clamps |= x.shape[1] < 5
        return x.clamp(max=0) if self.clamps else x


class Replacing(nn.Module):
    """A layer that replaces a submodule after a short input, as BigBird does."""

    def __init__(self):
        super().__init__()
        self.inner = nn.Identity()

    def forward(self, x):
        """Applies the submodule."""
        if x.shape[1] < 5:
            self.inner = nn.ReLU()
        return self.inner(x)


class InDefaultDict(nn.Module):
    """A layer that adds the largest padding so far."""

    def __init__(self):
        super().__init__()
        self.seen = defaultdict(int)

    def forward(self, x):
        """Updates the maximum."""
        self.seen["padding"] = max(self.seen["padding"], 5 - x.shape[1])
        return x + self.seen["padding"]


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize(
    ("layer", "name"), [(Shrinking, "window"), (Latch, "clamps"), (Replacing, "inner"), (InDefaultDict, "seen")]
)
def test_an_effect_on_later_inputs_is_reported(layer, name, is_inside):
    with pytest.warns(UserWarning, match=rf"has changed model\.\S+\.{name}, which affects"):
        program(layer(), [5, 3, 5], is_inside).train()


def swin(sizes):
    from transformers import SwinConfig, SwinForImageClassification

    torch.manual_seed(0)
    config = SwinConfig(image_size=16, patch_size=2, embed_dim=8, depths=[2], num_heads=[2], window_size=4)
    data = [(image, index % 2) for size in sizes for index, image in enumerate(torch.randn(4, 3, size, size))]
    model = SwinForImageClassification(config)
    return Program(model, lambda out, y: F.cross_entropy(out.logits, y), data, global_batch=4, micro_batches=2)


def test_swin_is_reported_only_with_images_of_several_sizes():
    assert len(swin([8, 8, 8]).train()) == 3
    with pytest.warns(UserWarning, match=r"has changed .*(shift|window)_size"):
        swin([16, 8, 16]).train()


class LastLength(nn.Module):
    """A layer that stores the length of its input before it uses it."""

    def forward(self, x):
        """Divides by the length."""
        self.length = x.shape[1]
        return x / self.length


class TableInHelper(nn.Module):
    """A layer that keeps a growing table in another object, and its length in an attribute."""

    def __init__(self):
        super().__init__()
        self.length, self.helper = 0, SimpleNamespace()

    def forward(self, x):
        """Adds the table."""
        if x.shape[1] > self.length:
            self.length, self.helper.table = x.shape[1], torch.arange(x.shape[1]).sin()[:, None]
        return x + self.helper.table[: x.shape[1]]


class TableInList(nn.Module):
    """A layer that appends the missing rows of a table to a list."""

    def __init__(self):
        super().__init__()
        self.length, self.rows = 0, []

    def forward(self, x):
        """Adds the table."""
        self.rows += range(self.length, x.shape[1])
        self.length = max(self.length, x.shape[1])
        return x + torch.tensor(self.rows[: x.shape[1]]).sin()[:, None]


class TableInClass(TableInHelper):
    """It keeps that object in a class attribute."""

    helper = SimpleNamespace()

    def __init__(self):
        super().__init__()
        del self.helper


class FilledBuffer(nn.Module):
    """A layer that fills as much of a large buffer as it has needed so far."""

    def __init__(self):
        super().__init__()
        self.length = 0
        self.register_buffer("table", torch.zeros(80_000, 1), persistent=False)

    def forward(self, x):
        """Adds the table."""
        if x.shape[1] > self.length:
            self.length = x.shape[1]
            self.table[: self.length, 0] = torch.arange(self.length).sin()
        return x + self.table[: x.shape[1]]


HARMLESS = [LastLength, GrowingTable, ConfiguredTable, TableInHelper, TableInList, TableInClass]
LENGTHS = [5, 9, 7, 9, 12, 3]


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("layer", HARMLESS)
def test_harmless_state_is_neither_reported_nor_damaged(layer, is_inside):
    found, expected = (program(layer(), LENGTHS, is_inside) for _ in range(2))
    torch.testing.assert_close(found.train(), expected.train_plain(), rtol=1e-5, atol=1e-5)


def test_a_buffer_that_is_filled_on_demand_stays_consistent_with_its_length():
    for is_inside in (False, True):
        found, expected = (program(FilledBuffer(), LENGTHS, is_inside) for _ in range(2))
        torch.testing.assert_close(found.train(split=is_inside), expected.train_plain(), rtol=1e-5, atol=1e-5)
    with pytest.raises(RuntimeError, match=r"modified a buffer outside its blocks.*pass split=False"):
        program(FilledBuffer(), LENGTHS).train()


class CountingTable(nn.Module):
    """A layer that counts its steps in a buffer, and appends the missing rows to a table."""

    def __init__(self):
        super().__init__()
        self.length, self.table = 0, torch.zeros(0)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        """Adds the table."""
        self.steps += 1
        if x.shape[1] > self.length:
            self.length, self.table = x.shape[1], torch.cat([self.table, torch.arange(self.length, x.shape[1]).sin()])
        return x + self.table[: x.shape[1], None]


def test_the_startup_checks_restore_a_length_together_with_its_table():
    found, expected = (program(CountingTable(), LENGTHS, is_inside=True) for _ in range(2))
    torch.testing.assert_close(found.train(micro_batches=1), expected.train_plain(), rtol=1e-5, atol=1e-5)


def test_a_persistent_table_can_grow_only_between_the_blocks():
    def make(is_inside=False):
        table = GrowingTable()
        table.register_buffer("table", table.table)
        return program(table, LENGTHS, is_inside)

    assert len(build(make())) == 3
    torch.testing.assert_close(make().train(), make().train_plain(), rtol=1e-5, atol=1e-5)
    advice = pytest.warns(UserWarning, match="buffer table of GrowingTable .* persistent=False")
    with advice, pytest.raises(RuntimeError, match="must match the size"):
        make(is_inside=True).train()


@pytest.mark.parametrize("layer", [GrowingTable, ConfiguredTable, FilledBuffer])
def test_loading_a_layer_keeps_a_table_that_has_grown_further(layer):
    models = [build(program(layer(), [5, 9], is_inside=True)) for _ in range(2)]
    for model in models:
        take_fingerprint(model, 2, {"exact": True})
    source, worker = map(Replica, models)
    long_samples = 0, 0, np.arange(4, 8, dtype=np.uint32), 1.0
    expected = worker.forward(long_samples, 0, 3, None, False)
    worker.restore(1, layer_state(source, 1))
    assert worker.forward(long_samples, 0, 3, None, False) == expected


class Noisy(nn.Module):
    """A layer with its own random generator, which may also keep its input for logging."""

    def __init__(self, logs):
        super().__init__()
        self.logs, self.generator = logs, torch.Generator().manual_seed(0)

    def forward(self, x):
        """Adds noise."""
        self.latest = x.detach() if self.logs else None
        return x + torch.randn(x.shape, generator=self.generator)


def test_the_check_does_not_advance_a_generator():
    assert classifier(Noisy(logs=True)).train(exact=False) == classifier(Noisy(logs=False)).train(exact=False)


class OutlierClip(nn.Module):
    """A layer that limits its input to a multiple of a running maximum, or only logs that maximum."""

    def __init__(self, clips):
        super().__init__()
        self.clips, self.peak = clips, torch.tensor(1.0)

    def forward(self, x):
        """Updates the maximum."""
        limit, self.peak = 10 * self.peak, 0.9 * self.peak + 0.1 * x.detach().abs().max()
        return x.clamp(-limit, limit) if self.clips else x


class RareLatch(nn.Module):
    """A layer that limits outliers once it has seen a fairly large input."""

    def __init__(self):
        super().__init__()
        self.is_on = False

    def forward(self, x):
        """Sets the flag if necessary."""
        limit, self.is_on = 100 if self.is_on else 1e9, self.is_on or bool(x.abs().max() > 3)
        return x.clamp(max=limit)


class Imputing(nn.Module):
    """A layer that replaces outliers with a running mean."""

    def __init__(self, is_in_place):
        super().__init__()
        self.is_in_place, self.mean, self.linear = is_in_place, torch.zeros(8), nn.Linear(8, 8)

    def forward(self, x):
        """Updates the mean."""
        x = torch.where(x.abs() > 50, self.mean.clone(), x)
        mean = x.detach().mean(0)
        self.mean = self.mean.lerp_(mean, 0.1) if self.is_in_place else self.mean.lerp(mean, 0.1)
        return self.linear(x)


class Periodic(nn.Module):
    """A layer that halves its input in every 23rd pass."""

    def __init__(self):
        super().__init__()
        self.passes = torch.tensor(0)

    def forward(self, x):
        """Counts the pass."""
        self.passes += 1
        return x * (0.5 if self.passes % 23 == 0 else 1.0)


class Logging(nn.Module):
    """A layer that keeps statistics of several types, and draws from a global generator."""

    def __init__(self):
        super().__init__()
        self.total, self.latest, self.draw = np.zeros(8), {}, random.random

    def forward(self, x):
        """Updates them."""
        self.total = self.total + x.detach().numpy().mean(0)
        self.latest = {"name": "input", "shape": x.shape, "std": x.std().item()}
        return x * self.draw()


def with_one_outlier(layer):
    """Returns a problem of 28 steps with a large sample in step 4 and a far larger one in step 21."""
    task = classifier(layer, global_batch=2, micro_batches=1)
    inputs = torch.randn(56, 6)
    inputs[9] = 4
    inputs[43] *= 1000
    task.data = torch.utils.data.TensorDataset(inputs, torch.randint(4, (56,)))
    return task


def finding_of_a_strict_worker(task, exact=True):
    model = build(task)
    find_dependencies(model, 2)
    check = LocalStateCheck(model, exact=exact, is_strict=True, checks_hidden_state=False, total_steps=100)
    replica = Replica(model, local_state_check=check)
    for step, samples in enumerate(np.arange(len(task.data), dtype=np.uint32).reshape(-1, 2)):
        replica.forward((step, 0, samples, 1.0), 0, len(model), None, False)
        replica.backward((step, 0, 1.0), 0, len(model), None)
    return check.finding


def test_an_effect_on_a_single_micro_batch_ends_a_run_with_workers():
    errors = launch(__file__, "outlier", workers=1, status=1).stderr
    assert "a forward pass has changed layers[1].peak, which affects later passes" in errors


@pytest.mark.parametrize(
    ("layer", "name"),
    [(RareLatch, "is_on"), (Periodic, "passes"), (lambda: Imputing(False), "mean"), (lambda: Imputing(True), "mean")],
)
def test_state_with_a_rare_effect_is_checked_in_every_micro_batch(layer, name):
    with pytest.warns(UserWarning, match=rf"later passes may depend on layers\[1\]\.{name}"):
        assert f"has changed layers[1].{name}" in finding_of_a_strict_worker(with_one_outlier(layer()))


@pytest.mark.filterwarnings("ignore:later passes may depend")
def test_no_micro_batch_is_checked_twice(monkeypatch):
    steps = []
    monkeypatch.setattr(LocalStateCheck, "run", lambda _check, _states, batch, _layers: steps.append(batch.step))
    finding_of_a_strict_worker(with_one_outlier(Periodic()))
    assert steps == list(range(28))


@pytest.mark.filterwarnings("error:later passes may depend")
def test_statistics_and_tables_are_not_checked_in_every_micro_batch():
    tables = [program(layer(), LENGTHS, True) for layer in [*HARMLESS, FilledBuffer] if layer is not TableInList]
    for task in [with_one_outlier(OutlierClip(clips=False)), with_one_outlier(Logging()), *tables]:
        assert finding_of_a_strict_worker(task) is None


def test_noise_is_not_mistaken_for_an_effect():
    class Reseeding(nn.Module):
        def forward(self, x):
            self.seed = torch.seed()
            return x + torch.randn(())

    def loss(output, _):
        return output.mean()

    # Each micro-batch has a new shape, which triggers a check, and the only output is a scalar.
    data = [(torch.ones(length, 1), 0) for length in range(1, 33) for _ in range(2)]
    for _ in range(3):
        model = nn.Sequential(nn.Sequential(nn.Linear(1, 1), Reseeding(), nn.Flatten(), nn.AdaptiveAvgPool1d(1)))
        assert finding_of_a_strict_worker(Program(model, loss, data), exact=False) is None


def xglm():
    """Returns a problem whose table of positions grows only after the first micro-batches."""
    from transformers import XGLMConfig, XGLMForCausalLM

    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "d_model": 8, "ffn_dim": 8, "num_layers": 2, "attention_heads": 2}
    model = XGLMForCausalLM(XGLMConfig(**sizes, max_position_embeddings=8, dropout=0, attention_dropout=0))
    data = [(tokens, tokens) for length in (5, 20, 12, 20) for tokens in torch.randint(3, 32, (4, length))]
    return Program(model, lambda out, y: F.cross_entropy(out.logits.mT, y), data, global_batch=4, micro_batches=2)


def test_workers_are_admitted_although_the_startup_checks_have_grown_a_table():
    losses = json.loads(launch(__file__, "xglm", workers=2).stdout.splitlines()[-1])
    torch.testing.assert_close(losses, xglm().train_plain(), rtol=1e-5, atol=1e-5)


class LateBuffer(nn.Module):
    """A layer that registers a buffer in its first pass."""

    def forward(self, x):
        """Adds the buffer."""
        if not hasattr(self, "offset"):
            self.register_buffer("offset", torch.ones(8), persistent=False)
        return x + self.offset


if __name__ == "__main__" and sys.argv[1] == "outlier":
    with_one_outlier(OutlierClip(clips=True)).train()
elif __name__ == "__main__" and sys.argv[1] == "xglm":
    print(xglm().train())
elif __name__ == "__main__":
    # The workers must be admitted although they describe `LateBuffer` after fewer passes than the leader.
    classifier(Halved(), LateBuffer()).train(strict=sys.argv[1] == "True")
