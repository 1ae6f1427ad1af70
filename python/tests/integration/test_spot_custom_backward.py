"""Custom autograd functions and hooks in `spot.train`. The file is also the script that workers run."""

import random
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from dunlin._spot.gradients import take_gradient
from spot_support import assert_matches_plain, classifier, launch, ledger
from torch import nn


class ProductIntoBuffer(torch.autograd.Function):
    """A matrix product that writes every weight gradient to the same memory."""

    @staticmethod
    def forward(context, x, weight, buffer):
        """Returns the product."""
        context.save_for_backward(x, weight)
        context.buffer = buffer
        return x @ weight

    @staticmethod
    def backward(context, gradient):
        """Returns a view of the buffer as the weight gradient."""
        x, weight = context.saved_tensors
        result = torch.as_tensor(context.buffer).view(8, 8)
        return gradient @ weight.T, result.copy_(x.T @ gradient).view(8, 8), None


class Buffered(nn.Module):
    """A layer that uses `ProductIntoBuffer`."""

    def __init__(self, buffer):
        super().__init__()
        self.weight, self.buffer = nn.Parameter(torch.randn(8, 8) / 3), buffer

    def forward(self, x):
        """Applies the weight."""
        return ProductIntoBuffer.apply(x, self.weight, self.buffer)


@pytest.mark.parametrize("library", [torch, np])
def test_a_gradient_in_reused_memory(library):
    assert_matches_plain(lambda: classifier(Buffered(library.zeros(64, dtype=library.float32))))


def test_ordinary_gradients_are_not_copied():
    layer = nn.Linear(8, 8)
    layer(torch.ones(3, 8)).sum().backward()
    address = layer.weight.grad.data_ptr()
    assert take_gradient(layer.weight).data_ptr() == address


class NoisyGradients(nn.Linear):
    """A layer that adds noise to the gradients of its input and its output."""

    def forward(self, x):
        """Registers the hooks."""
        x.register_hook(lambda gradient: gradient + 1e-2 * torch.randn_like(gradient))
        y = super().forward(x)
        y.register_hook(lambda gradient: gradient.mul_(1 + random.random() * np.random.rand()))
        return y


def train_with_noise(**options):
    torch.manual_seed(0)
    program = classifier(*(NoisyGradients(8, 8) for _ in range(5)))
    return [program.train(**options), program.model.state_dict()]


def test_random_hooks_give_the_same_result_on_any_number_of_stages(tmp_path):
    launch(__file__, tmp_path, workers=3)
    assert ledger(tmp_path, "layout")[-1]["stages"] == 3
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), train_with_noise(), rtol=0, atol=0)


if __name__ == "__main__":
    torch.save(train_with_noise(stages=3, out=sys.argv[1]), Path(sys.argv[1]) / "result.pt")
