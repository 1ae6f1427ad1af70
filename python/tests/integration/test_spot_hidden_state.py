"""Local state that cannot be watched must be reported by its effect, and only if it has one."""

import sys
from argparse import Namespace
from functools import cache, lru_cache, partial
from io import StringIO
from itertools import count

import numpy as np
import pytest
import torch
from dunlin._spot.local_state_check import LocalStateCheck
from dunlin._spot.replica import Replica
from spot_support import classifier, launch
from test_spot_caches import build, program
from test_spot_external_state import Shift
from test_spot_local_state import HARMLESS, LENGTHS, FilledBuffer
from torch import nn

FINDING = "layers .* no longer give the same output"
pytestmark = pytest.mark.filterwarnings(f"error:{FINDING}", "ignore:could not compare")


def in_library_object():
    log = StringIO()
    return lambda: log.write("x") and log.tell()


def in_large_array():
    counts = np.zeros(100_000)
    return lambda: np.add(counts, 1, out=counts)[0]


COUNTERS = {
    "iterator": lambda: partial(next, count()),
    "generator": lambda: partial(next, (number for number in range(10**6))),
    "library": in_library_object,
    "large array": in_large_array,
}


def train_with_warmup(name, passes, **options):
    counter = COUNTERS[name]()
    return classifier(Shift(lambda _: counter() > passes)).train(micro_batches=8, steps=33, **options)


@pytest.mark.parametrize("name", COUNTERS)
def test_a_counter_is_reported_once_it_has_an_effect(name):
    assert len(train_with_warmup(name, 10**5)) == 33
    with pytest.warns(UserWarning, match=FINDING):
        train_with_warmup(name, 150)


@pytest.mark.parametrize("samples", [24, 25, 26])
def test_a_change_shortly_before_the_end_is_reported(samples):
    def train(passes):
        counter = COUNTERS["iterator"]()
        job = classifier(Shift(lambda _: counter() > passes))
        job.train(data=[job.data[0]] * samples, global_batch=8, micro_batches=2, epochs=5, steps=None)
        return counter()

    total_passes = train(10**5)
    with pytest.warns(UserWarning, match=FINDING):
        train(total_passes - 6)


def test_it_is_an_error_with_workers():
    assert "no longer give the same output" in launch(__file__, "iterator", workers=1, status=1).stderr


@pytest.mark.parametrize(("last_step", "has_changed"), [(10, False), (25, True)])
def test_a_change_shortly_before_an_early_stop_is_reported(last_step, has_changed):
    stderr = launch(__file__, "iterator", last_step, workers=1).stderr
    assert "stopping, because" in stderr
    assert ("no longer give the same output" in stderr) == has_changed


@pytest.mark.parametrize("text", ["", "x"])
def test_a_change_shortly_before_a_new_layout_is_reported(text):
    log = StringIO()
    model = build(classifier(Shift(lambda _: log.tell())))
    check = LocalStateCheck(model, exact=True, is_strict=False, checks_hidden_state=True, total_steps=100)
    replica = Replica(model, local_state_check=check)
    for step in range(3):
        replica.begin_step(b"")
        replica.forward((step, 0, np.arange(4, dtype=np.uint32), 1.0), 0, len(model), None, False)
        replica.backward((step, 0, 1.0), 0, len(model), None)
    log.write(text)
    replica.retain_layers(2, len(model))
    assert ("no longer give the same output" in (check.finding or "")) == bool(text)


class Memoized(nn.Module):
    """A layer that caches a table, which it derives from a buffer, for the latest length."""

    def __init__(self):
        super().__init__()
        self.register_buffer("frequency", torch.tensor(0.3))
        self.table = lru_cache(maxsize=1)(lambda length: (torch.arange(length) * self.frequency).sin())

    def forward(self, x):
        """Adds the table."""
        return x + self.table(x.shape[1])[:, None]


@pytest.mark.parametrize("layer", [*HARMLESS, FilledBuffer, Memoized])
def test_harmless_state_is_neither_reported_nor_damaged(layer):
    found, expected = (program(layer(), [*LENGTHS, 4, 7, 5, 13], is_inside=True) for _ in range(2))
    torch.testing.assert_close(found.train(), expected.train_plain(), rtol=1e-5, atol=1e-5)


def test_a_collate_function_may_configure_the_model():
    def collate(samples):
        settings.length = len(samples[0][0])
        return torch.utils.data.default_collate(samples)

    settings, layer, lengths = Namespace(), Shift(lambda _: settings.length), range(3, 13)
    assert program(layer, lengths).train(collate=collate) == program(Shift(int), lengths).train()


class Selecting(nn.Linear):
    """A layer that caches a value, which it derives from a buffer, by a count that depends on its weights."""

    def __init__(self, memoize):
        super().__init__(8, 800)
        self.register_buffer("frequency", torch.tensor(0.25))
        self.phase = memoize(lambda count: count * self.frequency)

    def forward(self, x):
        """Adds the value."""
        scores = super().forward(x)
        return scores[:, :8] + self.phase(int((scores[0] > 0).sum())).sin()


def in_dict(function):
    results = {}
    return lambda key: results.setdefault(key, function(key))


@pytest.mark.parametrize("memoize", [cache, in_dict])
def test_no_cache_keeps_values_from_synthetic_state(memoize, tmp_path):
    torch.manual_seed(0)
    layer = Selecting(memoize)
    classifier(layer).train(out=tmp_path, micro_batches=1, steps=9)
    assert [float(layer.phase(count)) for count in range(801)] == [count / 4 for count in range(801)]


class Viewing(nn.Linear):
    """A layer that stores a view of a parameter."""

    def __init__(self, kind):
        torch.manual_seed(0)
        super().__init__(8, 8)
        if kind == "transpose":
            self.apply_view = partial(torch.matmul, other=self.weight.t())
        else:
            self.apply_view = torch.distributions.Normal(self.bias[None], 1.0).cdf

    def forward(self, x):
        """Uses the parameters and the view."""
        return self.apply_view(super().forward(x))


@pytest.mark.parametrize("kind", ["transpose", "distribution"])
def test_a_stored_view_of_a_parameter_trains_but_cannot_be_loaded(kind, tmp_path):
    found, expected = (classifier(Viewing(kind)) for _ in range(2))
    losses = expected.train_plain()
    assert found.train(out=tmp_path, steps=9)[: len(losses)] == pytest.approx(losses, rel=1e-5)
    with pytest.raises(ValueError, match=r"shares the memory of layers\[1\]\.(weight|bias)"):
        classifier(Viewing(kind)).train(out=tmp_path, steps=10)


def test_a_stored_view_is_an_error_with_workers():
    assert "shares the memory of layers[1].weight" in launch(__file__, "transpose", workers=1, status=1).stderr


if __name__ == "__main__":
    if len(sys.argv) > 2:
        train_with_warmup(sys.argv[1], 150, callbacks=[lambda progress: progress.step >= int(sys.argv[2])])
    elif sys.argv[1] in COUNTERS:
        train_with_warmup(sys.argv[1], 150)
    else:
        classifier(Viewing(sys.argv[1])).train()
