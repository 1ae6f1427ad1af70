"""Buffers whose updates the first step of `spot.train` does not show must train as in plain PyTorch, or be reported."""

import pytest
import torch
from spot_support import assert_matches_plain, classifier
from test_spot_caches import build, program
from torch import nn

pytestmark = pytest.mark.filterwarnings("error", "ignore:could not compare", "ignore:retrying micro-batch")


class Observer(nn.Module):
    """A layer that replaces a buffer with `update(old, inputs)`, from the step `start` on."""

    def __init__(self, update, start=0, width=8):
        super().__init__()
        self.update, self.start = update, start
        self.register_buffer("statistic", torch.zeros(width))
        if start:
            self.register_buffer("steps", torch.tensor(0))

    def forward(self, x):
        """Returns the inputs."""
        if not self.start or self.steps.add_(1) > self.start:
            self.statistic = self.update(self.statistic, x.detach().flatten(0, -2))
        return x


class Stack(nn.Module):
    """Two blocks, of which the second contains `inner`."""

    def __init__(self, inner):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), each) for each in (nn.Identity(), inner))
        self.head = nn.Linear(4, 4)

    def forward(self, x):
        """Classifies a sequence."""
        for block in self.blocks:
            x = block(x)
        return self.head(x.mean(1))


def maximum(old, rows):
    return old.maximum(rows.amax(0))


def first_maximum(old, rows):
    return old if old.any() else rows.amax(0)


def total(old, rows):
    return old + rows.sum(0)


def moving_average(old, rows):
    return old.lerp(rows.mean(0), 0.1)


@pytest.mark.parametrize("update", [maximum, first_maximum])
def test_a_buffer_outside_the_blocks_is_trained_although_a_second_pass_leaves_it_alone(update):
    assert_matches_plain(lambda: program(Observer(update, width=4), [3, 3, 3]), micro_batches=1)


@pytest.mark.parametrize("update", [maximum, moving_average])
def test_a_block_that_replaces_its_buffer_does_not_prevent_a_split(update):
    def make():
        task = program(nn.Identity(), [3, 3, 3])
        task.model = Stack(Observer(update, width=4))
        return task

    assert len(build(make())) == 3
    assert_matches_plain(make, micro_batches=1)


def test_a_complex_moving_average_keeps_its_imaginary_part():
    def make():
        observer = Observer(lambda old, x: 0.5 * old + 0.5 * torch.fft.fft(x).mean(0))
        observer.statistic = torch.ones(8, dtype=torch.cfloat)
        return classifier(observer)

    assert_matches_plain(make)


def test_a_buffer_may_be_a_conjugate_view():
    def make():
        observer = Observer(lambda old, _: old)
        observer.statistic = torch.randn(8, dtype=torch.cfloat).conj()
        return classifier(observer)

    assert_matches_plain(make)


def test_a_sparse_buffer_that_changes_is_an_error():
    observer = Observer(lambda old, _: 2 * old, width=4)
    observer.statistic = torch.ones(4).to_sparse()
    task = program(nn.Identity(), [3, 3, 3])
    task.model = Stack(observer)
    with pytest.raises(ValueError, match="sparse buffer statistic of Observer changes"):
        task.train(micro_batches=1)


def test_a_later_change_of_a_buffer_outside_the_blocks_is_an_error():
    task = program(Observer(lambda old, rows: rows.amax(0) if len(rows) > 12 else old, width=4), [3, 9])
    with pytest.raises(RuntimeError, match=r"modified a buffer outside its blocks \(outer\.statistic\)"):
        task.train(micro_batches=1)


@pytest.mark.parametrize("update", [maximum, total])
def test_an_update_that_starts_later_is_compared_too(update):
    with pytest.raises(
        ValueError, match=r"buffer layers\[1\]\.statistic first changes in step 3, and .*micro_batches=1"
    ):
        classifier(Observer(update, start=2)).train()
    assert_matches_plain(lambda: classifier(Observer(update, start=2)), micro_batches=1)


def test_a_later_count_of_samples_is_compared_although_the_micro_batches_agree():
    with pytest.raises(ValueError, match=r"buffer layers\[1\]\.statistic first changes in step 3"):
        classifier(Observer(lambda old, rows: old + len(rows), start=2)).train(micro_batches=3)


def test_a_moving_average_may_start_later():
    assert_matches_plain(lambda: classifier(Observer(moving_average, start=2)))


class LazyScale(nn.Module):
    """A layer that divides by `compute(inputs)` of its first batch."""

    def __init__(self, compute, is_buffer):
        super().__init__()
        self.compute = compute
        if is_buffer:
            self.register_buffer("scale", None)

    def forward(self, x):
        """Scales the inputs."""
        if getattr(self, "scale", None) is None:
            self.scale = self.compute(x.detach())
        return x / self.scale


@pytest.mark.parametrize("is_buffer", [True, False])
def test_a_tensor_that_is_computed_from_the_first_batch_is_reported(is_buffer):
    def make():
        return classifier(LazyScale(lambda x: 1 + x.std(0), is_buffer))

    def make_initialized():
        (task := make()).model(task.data[:12][0])
        return task

    with pytest.warns(UserWarning, match=r"layers\[1\]\.scale is initialized from the first batch"):
        make().train()
    assert_matches_plain(make_initialized)
    assert_matches_plain(lambda: classifier(LazyScale(lambda x: torch.arange(x.shape[1]) + 1.0, is_buffer)))


class LazyObserver(nn.Module):
    """A layer whose buffer is `None` at first, and then follows `update(old, inputs)`."""

    def __init__(self, create, update):
        super().__init__()
        self.create, self.update = create, update
        self.register_buffer("statistic", None)

    def forward(self, x):
        """Returns the inputs."""
        rows = x.detach()
        self.statistic = self.update(self.create(rows) if self.statistic is None else self.statistic, rows)
        return x


@pytest.mark.parametrize(
    ("create", "update"),
    [
        (lambda rows: rows.mean(0), moving_average),
        (lambda rows: rows[0], maximum),
        (lambda _: torch.zeros(1), lambda old, _: old + 1),
        (lambda _: torch.zeros(1), lambda old, _: old.add_(1)),
    ],
)
def test_a_buffer_that_the_checks_create_and_update_is_reported(create, update):
    def make_initialized():
        (task := classifier(LazyObserver(create, update))).model(task.data[:12][0])
        return task

    with pytest.warns(UserWarning, match=r"layers\[1\]\.statistic is initialized from the first batch"):
        classifier(LazyObserver(create, update)).train(micro_batches=1)
    assert_matches_plain(make_initialized, micro_batches=1)
