"""Adam on slices of large parameters must equal PyTorch's update, without its temporary copies."""

from functools import partial

import pytest
import torch
from dunlin import spot
from dunlin._spot import sliced_adam
from torch import nn
from torch.overrides import TorchFunctionMode

SHAPE = (1031, 1021)


class _LargestRoot(TorchFunctionMode):
    elements = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.sqrt:
            self.elements = max(self.elements, args[0].numel())
        return function(*args, **(kwargs or {}))


class _NormalizedAdam(torch.optim.Adam):
    @torch.no_grad()
    def step(self):
        parameters, gradients = [], []
        self._init_group(self.param_groups[0], parameters, gradients, [], [], [], [])
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter -= gradient / gradient.norm()


@pytest.fixture(params=[1, 2])
def threads(request):
    previous = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield
    torch.set_num_threads(previous)


def train(factory, step):
    torch.manual_seed(0)
    values = [torch.randn(5), torch.randn(SHAPE), torch.randn(SHAPE).t(), torch.randn(SHAPE)]
    parameters = list(map(nn.Parameter, values))
    optimizer = factory(parameters)
    for index in range(3):
        for parameter in parameters:
            parameter.grad = torch.randn_like(parameter)
        parameters[index].grad = None
        step(optimizer)
    return parameters, optimizer.state_dict()["state"]


@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize(
    "factory",
    [
        spot.AdamW(lr=0.1).without_compiler,
        partial(torch.optim.Adam, amsgrad=True, weight_decay=0.1, maximize=True),
        partial(torch.optim.AdamW, fused=True),
        _NormalizedAdam,
    ],
)
def test_weights_and_state_are_bitwise_those_of_pytorch(factory):
    expected = train(factory, lambda optimizer: optimizer.step())
    torch.testing.assert_close(train(factory, sliced_adam.step), expected, rtol=0, atol=0)


@pytest.mark.usefixtures("threads")
@pytest.mark.parametrize("factory", [spot.AdamW().without_compiler, torch.optim.AdamW, torch.optim.Adam])
@pytest.mark.parametrize("after_compiling", [False, True])
def test_temporaries_are_smaller_than_the_parameter(factory, after_compiling):
    if after_compiling:
        torch.compile(lambda value: value + 1, backend="eager")(torch.ones(1))
    parameter = nn.Parameter(torch.ones(SHAPE))
    parameter.grad = torch.ones(SHAPE)
    with _LargestRoot() as root:
        sliced_adam.step(factory([parameter]))
    assert 0 < root.elements <= parameter.numel() / 4
