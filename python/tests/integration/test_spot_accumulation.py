"""Adding a micro-batch's gradients to a sum during its backward pass saves memory and changes no bit."""

import sys
from unittest.mock import patch

import numpy as np
import pytest
import torch
from dunlin import spot
from dunlin._spot import factored_gradient
from dunlin._spot.model import Model
from dunlin._spot.replica import Replica
from dunlin._spot.vector import Vector
from spot_support import launch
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


def with_reused_input():
    """Returns a layer whose product reads memory that each forward pass overwrites."""
    scratch = torch.zeros(WIDTH, WIDTH)
    return Block(lambda linear, x: linear(scratch[: len(x)].data.copy_(x)))


def with_accumulator_hook():
    """Returns a layer with a hook on the node that stores its weight's gradient."""
    linear = nn.Linear(WIDTH, WIDTH)
    linear.node = torch.autograd.graph.get_gradient_edge(linear.weight).node
    linear.node.register_prehook(lambda gradients: (2 * gradients[0],))
    return linear


LAYERS = {
    "plain": lambda: nn.Linear(WIDTH, WIDTH),
    "used twice": lambda: Block(lambda linear, x: linear(linear(x))),
    "no bias": lambda: nn.Linear(WIDTH, WIDTH, bias=False),
    "rectangular": lambda: nn.Sequential(nn.Linear(WIDTH, 777), nn.ReLU(inplace=True), nn.Linear(777, WIDTH)),
    "not transposed": lambda: Block(lambda linear, x: torch.addmm(linear.bias, x, linear.weight)),
    "scaled": lambda: Block(lambda linear, x: torch.addmm(linear.bias, x, linear.weight, alpha=0.3)),
    "left operand": lambda: Block(lambda linear, x: (linear.weight @ x.t()).t()),
    "strided input": lambda: Block(lambda linear, x: linear(x.t().contiguous().t())),
    "strided gradient": lambda: Block(lambda linear, x: linear(x).t().contiguous().flatten().view_as(x)),
    "broadcast gradient": lambda: Block(lambda linear, x: x * linear(x).sum()),
    "reused input": with_reused_input,
    "sometimes used": lambda: Block(lambda linear, x: linear(x) if len(x) % 2 else x),
    "autocast": lambda: Block(lambda linear, x: torch.autocast("cpu")(linear)(x).float()),
    "unused": lambda: Block(lambda _, x: 2 * x),
    "bfloat16": lambda: Block(lambda linear, x: linear(x.bfloat16()).float(), torch.bfloat16),
    "reentrant": lambda: Block(checkpointed_twice),
    "accumulator hook": with_accumulator_hook,
    "module hook": lambda: with_hook(nn.Module.register_full_backward_hook),
    "tensor hook": lambda: with_hook(register_on_output),
    "parameter hook": lambda: with_hook(lambda module, hook: module.weight.register_post_accumulate_grad_hook(hook)),
}


def make_replica(layer):
    """Returns a replica of three layers, with `layer` in the middle."""
    layers = [nn.Embedding(WIDTH, WIDTH, sparse=True), layer, nn.Linear(WIDTH, WIDTH)]
    dataset = TensorDataset(torch.arange(WIDTH) % 37, torch.arange(WIDTH))
    return Replica(Model(layers, nn.functional.cross_entropy, dataset, torch.optim.SGD, 0))


def gradient(replica, lane, total=None, postpones=False, samples=80):
    """Runs one of four micro-batches. The sum of the last two is temporary."""
    replica.forward((0, lane, np.arange(lane, samples, 4, dtype=np.uint32), 0.25), 0, 3, None, False)
    if postpones:
        replica.backward_input(lane, 0, 3, None)
    return replica.backward((0, lane, 0.25), 0, 3, None, total, is_temporary=lane >= 2)[0]


@pytest.mark.parametrize("postpones", [False, True])
@pytest.mark.parametrize("name", LAYERS)
def test_the_sum_equals_that_of_separate_gradients(name, postpones):
    torch.manual_seed(0)
    replica = make_replica(LAYERS[name]())
    expected = gradient(replica, 0).flatten() + gradient(replica, 1).flatten()
    found = gradient(replica, 1, gradient(replica, 0), postpones).flatten()
    assert torch.equal(found.view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize("postpones", [False, True])
@pytest.mark.parametrize("name", LAYERS)
def test_factored_gradients_add_up_to_the_bits_of_dense_ones(name, postpones):
    torch.manual_seed(0)
    replica = make_replica(LAYERS[name]())
    for samples in (4, 83, 259):  # with 259, only the last micro-batch is small enough for a square weight
        with patch.object(replica, "_split_backward", return_value=None):
            a, b, c, d = (gradient(replica, lane, samples=samples).flatten() for lane in range(4))
        total, other = (
            gradient(replica, lane + 1, gradient(replica, lane, None, postpones, samples), postpones, samples)
            for lane in (0, 2)
        )
        total.add(other)
        assert torch.equal(total.flatten().view(torch.int32), ((a + b) + (c + d)).view(torch.int32))
        shard = Vector.decode(np.concatenate(other.slice(0, len(other) - 1000).encode()))
        assert torch.equal(shard.flatten().view(torch.int32), (c + d)[:-1000].view(torch.int32))


@pytest.mark.parametrize("postpones", [False, True])
@pytest.mark.parametrize(("lane", "samples", "products"), [(2, 80, 4), (2, WIDTH, 0), (0, 80, 0)])
def test_a_temporary_sum_stays_factored_if_that_is_smaller(lane, samples, products, postpones):
    replica = make_replica(LAYERS["not transposed"]())
    total = gradient(replica, lane + 1, gradient(replica, lane, None, postpones, samples), postpones, samples)
    with patch.object(torch, "mm", wraps=torch.mm) as multiply:
        total.flatten()
    assert multiply.call_count == products


@pytest.mark.parametrize("kernel", ["native", "independent of the height", "dependent on the height"])
def test_a_very_large_gradient_is_computed_in_blocks_only_if_they_are_exact(kernel, request):
    height, heights, native = 16_411, [], torch.mm

    def multiply(left, right, out=None):
        heights.append(len(left))
        if kernel == "native":
            return native(left, right, out=out)
        terms = [column[:, None] * row for column, row in zip(left.t(), right, strict=True)]
        a, b, c = terms[::-1] if kernel == "dependent on the height" and len(left) < height else terms
        return torch.add(a + b, c, out=out)

    factored_gradient._are_blocks_exact.cache_clear()
    request.addfinalizer(factored_gradient._are_blocks_exact.cache_clear)
    factors = [(torch.randn(3, height).t(), torch.randn(3, WIDTH)) for _ in range(3)]
    total, second, third = (Vector([factored_gradient.FactoredGradient(*pair)]) for pair in factors)
    with patch.object(torch, "mm", multiply):
        total.add(second)
        total.add(third)
    if kernel != "native":
        assert heights.count(height) == (4 if kernel == "dependent on the height" else 1), "one is the trial"
    a, b, c = (multiply(*pair).flatten() for pair in factors)
    assert torch.equal(total.flatten().view(torch.int32), (a + b + c).view(torch.int32))


@pytest.mark.parametrize("postpones", [False, True])
def test_a_very_large_weight_is_factored_in_every_sum(postpones):
    replica = make_replica(nn.Sequential(nn.Linear(WIDTH, 16_411), nn.AdaptiveAvgPool1d(WIDTH)))
    with patch.object(replica, "_split_backward", return_value=None):
        a, b, c, d = (gradient(replica, lane, samples=83).flatten() for lane in range(4))
    total, other = (
        gradient(replica, lane + 1, gradient(replica, lane, None, postpones, 83), postpones, 83) for lane in (0, 2)
    )
    assert sum(isinstance(chunk, factored_gradient.FactoredGradient) for chunk in total._chunks) == 1
    total.add(other)
    assert torch.equal(total.flatten().view(torch.int32), ((a + b) + (c + d)).view(torch.int32))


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


def train(**options):
    """Returns the state of a model with a tied embedding after two steps of seven micro-batches."""
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Embedding(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    layers[0].weight = layers[2].weight
    dataset = TensorDataset(torch.arange(56) % 9, torch.arange(56))
    spot.train(list(layers), nn.functional.cross_entropy, dataset, global_batch=28, micro_batches=7, **options)
    return layers.state_dict()


@pytest.mark.parametrize("stages", [1, 2])
def test_two_workers_match_one_process_without_factored_gradients(tmp_path, stages):
    launch(__file__, tmp_path / "result.pt", stages, workers=2)
    with patch.object(Replica, "_split_backward", return_value=None):
        torch.testing.assert_close(torch.load(tmp_path / "result.pt"), train(), rtol=0, atol=0)


if __name__ == "__main__":
    torch.save(train(stages=int(sys.argv[2])), sys.argv[1])
