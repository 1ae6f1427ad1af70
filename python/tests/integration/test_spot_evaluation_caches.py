"""With workers, the leader's model must not keep what it has cached from earlier weights in evaluation mode."""

import json
import sys

import pytest
import torch
from dunlin import spot
from spot_support import classifier, launch
from torch import nn
from torch.nn import functional as F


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


def evaluate(task):
    with torch.no_grad():
        loss = task.loss(task.model.eval()(task.data[:][0]), task.data[:][1]).item()
    task.model.train()
    return loss


def make_task():
    torch.manual_seed(0)
    return classifier(Normalized(), Flagged(), optimizer=spot.SGD(lr=1.0))


def main(mode, out):
    """Prints the losses after steps 1 to 3, and that of the result."""
    task, losses = make_task(), []
    settings = {**vars(task), "shuffle": False, "out": out, "leader_copy": mode != "no copy"}
    if mode == "callback":
        settings["callbacks"] = [lambda progress: progress.step < 4 and losses.append(evaluate(task))]
    else:
        settings |= {"validation": task.data, "validate_every": 1}
    result = spot.train(settings.pop("model"), settings.pop("loss"), settings.pop("data"), **settings)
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
    found = json.loads(launch(__file__, mode, tmp_path, workers=2).stdout.splitlines()[-1])
    assert found == pytest.approx(expected, rel=1e-5)


if __name__ == "__main__":
    main(*sys.argv[1:])
