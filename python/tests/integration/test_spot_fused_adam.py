"""Adam must equal PyTorch's default update within rounding, without its temporary copies."""

from functools import partial

import pytest
import torch
from dunlin import spot
from dunlin._spot import fused_adam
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


@pytest.mark.parametrize(
    ("factory", "tolerance"),
    [
        (spot.AdamW(lr=0.1).without_compiler, 1e-6),
        (partial(torch.optim.Adam, amsgrad=True, weight_decay=0.1, maximize=True), 1e-6),
        (partial(torch.optim.AdamW, lr=torch.tensor(0.1), betas=(torch.tensor(0.3), torch.tensor(0.9))), 1e-6),
        (partial(torch.optim.AdamW, fused=True), 0),
        (partial(torch.optim.AdamW, fused=False), 0),
        (partial(torch.optim.AdamW, foreach=False), 0),
        (_NormalizedAdam, 0),
    ],
)
def test_weights_and_state_are_those_of_pytorch(factory, tolerance):
    expected = train(factory, lambda optimizer: optimizer.step())
    torch.testing.assert_close(train(factory, fused_adam.step), expected, rtol=tolerance, atol=tolerance)


def test_the_update_does_not_depend_on_the_threads():
    expected, threads = train(torch.optim.AdamW, fused_adam.step), torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        torch.testing.assert_close(train(torch.optim.AdamW, fused_adam.step), expected, rtol=0, atol=0)
    finally:
        torch.set_num_threads(threads)


def test_hooks_see_the_groups_of_the_script_and_may_replace_gradients():
    def with_hooks(parameters):
        optimizer = torch.optim.AdamW(parameters, lr=0.1)

        def hook(*_):
            [group] = optimizer.param_groups
            group["lr"] /= 2
            parameters[3].grad = parameters[3].grad.t().contiguous().t()

        optimizer.register_step_pre_hook(hook)
        optimizer.register_step_post_hook(hook)
        return optimizer

    torch.testing.assert_close(train(with_hooks, fused_adam.step), train(with_hooks, torch.optim.AdamW.step))


def test_the_update_of_a_tied_weight_does_not_depend_on_the_other_parameters_of_its_layer():
    def alone(parameters):
        return torch.optim.AdamW(parameters[3:])

    assert torch.equal(train(alone, fused_adam.step)[0][3], train(torch.optim.AdamW, fused_adam.step)[0][3])


@pytest.mark.parametrize("factory", [spot.AdamW().without_compiler, torch.optim.AdamW, torch.optim.Adam])
@pytest.mark.parametrize("after_compiling", [False, True])
def test_the_update_makes_no_temporary_copy(factory, after_compiling):
    if after_compiling:
        torch.compile(lambda value: value + 1, backend="eager")(torch.ones(1))
    parameter = nn.Parameter(torch.ones(SHAPE))
    parameter.grad = torch.ones(SHAPE)
    with _LargestRoot() as root:
        fused_adam.step(factory([parameter]))
    assert root.elements == 0
    assert parameter.max() < 1
