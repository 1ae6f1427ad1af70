"""With workers, the attributes of the leader's modules must not be outdated, or differ from those of the workers."""

import json
import sys
from types import SimpleNamespace

import pytest
import torch
from dunlin import spot
from spot_support import classifier, launch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import prune


class Normalized(nn.Linear):
    """A layer that normalizes its weight once per evaluation. A training pass discards the result."""

    def __init__(self):
        super().__init__(8, 8)
        self.cached = None

    def forward(self, x):
        """Applies the normalized weight."""
        if self.training:
            self.cached = None
            return F.linear(x, F.normalize(self.weight), self.bias)
        if self.cached is None:
            self.cached = F.normalize(self.weight).detach()
        return F.linear(x, self.cached, self.bias)


class Flagged(Normalized):
    """It keeps the result, and marks it as outdated."""

    is_current = False

    def forward(self, x):
        """Applies the normalized weight."""
        if not (self.training or self.is_current):
            self.cached = F.normalize(self.weight).detach()
        self.is_current = not self.training
        return F.linear(x, F.normalize(self.weight) if self.training else self.cached, self.bias)


class Indirect(nn.Linear):
    """It keeps one normalized weight in a list, one in another object, and one in place of an empty tensor."""

    def __init__(self):
        super().__init__(8, 8)
        self.items, self.holder, self.tensor = [], SimpleNamespace(weight=None), torch.empty(0)

    def forward(self, x):
        """Applies the mean of the three."""
        weight = F.normalize(self.weight)
        if self.training:
            self.items.clear()
            self.holder.weight, self.tensor = None, torch.empty(0)
            return F.linear(x, weight)
        self.items[:] = self.items or [weight.detach()]
        self.holder.weight = weight.detach() if self.holder.weight is None else self.holder.weight
        self.tensor = self.tensor if self.tensor.numel() else weight.detach()
        return F.linear(x, (self.items[0] + self.holder.weight + self.tensor) / 3)


def evaluate(task):
    with torch.no_grad():
        loss = task.loss(task.model.eval()(task.data[:][0]), task.data[:][1]).item()
    task.model.train()
    return loss


def make_task():
    torch.manual_seed(0)
    return classifier(Normalized(), Flagged(), Indirect(), optimizer=spot.SGD(lr=1.0))


def train(task, out, **options):
    settings = {**vars(task), "shuffle": False, "out": out, **options}
    return spot.train(settings.pop("model"), settings.pop("loss"), settings.pop("data"), **settings)


def print_evaluations(mode, out):
    """Prints the losses after steps 1 to 3, and that of the result."""
    task, losses = make_task(), []
    if mode == "callback":
        options = {"callbacks": [lambda progress: progress.step < 4 and losses.append(evaluate(task))]}
    else:
        options = {"validation": task.data, "validate_every": 1}
    result = train(task, out, leader_copy=mode != "no copy", **options)
    losses = losses or [result.validation_losses[step] for step in (1, 2, 3)]
    print(json.dumps([*losses, evaluate(task)]))


@pytest.mark.parametrize("mode", ["validation", "no copy", "callback"])
def test_evaluations_use_the_current_weights(mode, tmp_path):
    plain, expected = make_task(), []
    optimizer = plain.optimizer(list(plain.model.parameters()))
    for inputs, target in torch.utils.data.DataLoader(plain.data, plain.global_batch):
        optimizer.zero_grad()
        plain.loss(plain.model(inputs), target).backward()
        optimizer.step()
        expected.append(evaluate(plain))
    found = json.loads(launch(__file__, "print_evaluations", mode, tmp_path, workers=2).stdout.splitlines()[-1])
    assert found == pytest.approx(expected, rel=1e-5)


def print_pruned_weight_errors(mode, out):
    """Prints how far the pruned weight is from its definition, in each callback and at the end."""
    task, errors = classifier(), []
    layer = prune.l1_unstructured(task.model[0], "weight", 0.5)

    def record(_=None):
        errors.append((layer.weight - layer.weight_orig * layer.weight_mask).abs().max().item())
        evaluate(task)  # This leaves a weight without a gradient.

    train(task, out, leader_copy=mode != "no copy", callbacks=[record] if mode == "callback" else [])
    record()
    print(json.dumps(errors))


@pytest.mark.parametrize(("mode", "count"), [("no copy", 1), ("callback", 5)])
def test_a_pruned_weight_follows_its_parameter(mode, count, tmp_path):
    output = launch(__file__, "print_pruned_weight_errors", mode, tmp_path, workers=1).stdout
    assert json.loads(output.splitlines()[-1]) == [0] * count


class Windowed(nn.Module):
    """A layer that permanently shrinks its window to the smallest input, as Swin does."""

    def __init__(self):
        super().__init__()
        self.window = 4

    def forward(self, x):
        """Averages the first positions."""
        self.window = min(self.window, x.shape[1])
        return x[:, : self.window].mean(1)


def validate_on_shorter_samples(every, out):
    task = classifier(Windowed())
    task.data = [(x, index % 4) for index, x in enumerate(torch.randn(24, 4, 6))]
    train(task, out, validation=[(x[:2], target) for x, target in task.data], validate_every=int(every))


def test_validation_must_not_change_later_training(tmp_path):
    errors = launch(__file__, "validate_on_shorter_samples", 1, tmp_path / "early", workers=1, status=1).stderr
    assert "validation changed layers[1].window, which affects training" in errors
    launch(__file__, "validate_on_shorter_samples", 2, tmp_path / "last", workers=1)


class Expanded(nn.Linear):
    """A layer that has a buffer when it is new and in evaluation mode, as the convolutions of e2cnn do."""

    def __init__(self):
        super().__init__(8, 8)
        self.register_buffer("expanded", torch.zeros(8, 8))

    def train(self, mode=True):
        """Deletes or fills the buffer."""
        self._buffers.pop("expanded", None)
        if not mode:
            self.register_buffer("expanded", 2 * self.weight.detach())
        return super().train(mode)

    def forward(self, x):
        """Applies twice the weight."""
        return F.linear(x, 2 * self.weight if self.training else self.expanded)


def test_a_module_may_delete_a_buffer_after_validation():
    task = classifier(Expanded())
    result = train(task, None, validation=task.data, validate_every=1)
    assert result.validation_losses[4] == pytest.approx(evaluate(task), rel=1e-5)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
