"""Adding a micro-batch's gradients to a sum during its backward pass saves memory and changes no bit."""

import numpy as np
import pytest
import torch
from dunlin._spot.model import Model
from dunlin._spot.replica import Replica
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

WIDTH = 512


class Block(nn.Module):
    """A large linear layer, which `function` applies."""

    def __init__(self, function, dtype=torch.float32):
        super().__init__()
        self.linear, self.function = nn.Linear(WIDTH, WIDTH, dtype=dtype), function

    def forward(self, x):
        """Calls the function."""
        return self.function(self.linear, x)


def checkpointed_twice(linear, x):
    """Makes autograd store the weight's gradient in two parts."""
    return checkpoint(linear, checkpoint(linear, x, use_reentrant=True), use_reentrant=True)


def with_hook(register):
    """Returns three layers. `register` adds a hook to the first, which halves the weight gradient of the last."""

    def halve(*_):
        if layers[2].weight.grad is not None:
            layers[2].weight.grad *= 0.5

    layers = nn.Sequential(nn.PReLU(), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    register(layers[0], halve)
    return layers


def register_on_output(module, hook):
    """Adds a hook to each output of a module."""

    def register(_module, _inputs, output):
        output.register_hook(hook)

    module.register_forward_hook(register)


LAYERS = {
    "plain": lambda: nn.Linear(WIDTH, WIDTH),
    "used twice": lambda: Block(lambda linear, x: linear(linear(x))),
    "unused": lambda: Block(lambda _, x: 2 * x),
    "bfloat16": lambda: Block(lambda linear, x: linear(x.bfloat16()).float(), torch.bfloat16),
    "reentrant": lambda: Block(checkpointed_twice),
    "module hook": lambda: with_hook(nn.Module.register_full_backward_hook),
    "tensor hook": lambda: with_hook(register_on_output),
    "parameter hook": lambda: with_hook(lambda module, hook: module.weight.register_post_accumulate_grad_hook(hook)),
}


def make_replica(layer):
    """Returns a replica of three layers, with `layer` in the middle."""
    layers = [nn.Embedding(WIDTH, WIDTH, sparse=True), layer, nn.Linear(WIDTH, WIDTH)]
    dataset = TensorDataset(torch.arange(8) % 5, torch.arange(8))
    return Replica(Model(layers, nn.functional.cross_entropy, dataset, torch.optim.SGD, 0))


def gradient(replica, lane, total=None, postpones=False):
    """Runs one of two micro-batches."""
    replica.forward((0, lane, np.arange(lane, 8, 2, dtype=np.uint32), 0.5), 0, 3, None, False)
    if postpones:
        replica.backward_input(lane, 0, 3, None)
    return replica.backward((0, lane, 0.5), 0, 3, None, total)[0]


@pytest.mark.parametrize("postpones", [False, True])
@pytest.mark.parametrize("name", LAYERS)
def test_the_sum_equals_that_of_separate_gradients(name, postpones):
    torch.manual_seed(0)
    replica = make_replica(LAYERS[name]())
    expected = gradient(replica, 0).flatten() + gradient(replica, 1).flatten()
    found = gradient(replica, 1, gradient(replica, 0), postpones).flatten()
    assert torch.equal(found.view(torch.int32), expected.view(torch.int32))


def test_a_large_gradient_is_freed_before_the_pass_ends():
    is_freed = []

    def observe(linear, x):
        def unpack(saved):
            is_freed.append(linear.weight.grad is None)
            return saved

        with torch.autograd.graph.saved_tensors_hooks(torch.detach, unpack):
            x = x.tanh()
        return linear(x)

    replica = make_replica(Block(observe))
    gradient(replica, 1, gradient(replica, 0))
    assert is_freed == [False, True]
