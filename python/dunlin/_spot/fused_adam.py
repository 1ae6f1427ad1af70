"""Runs PyTorch's Adam and AdamW with their fused CPU kernel, unless the script has chosen an implementation.

The default implementation makes eight passes over a parameter and allocates two temporary copies of it. The fused one
makes a single pass, but can round differently. It is therefore chosen for each parameter and not for each optimizer,
so that the result does not depend on how the parameters are divided among layers.
"""

import inspect
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .codec import is_dense

_IS_SUPPORTED = torch.__version__ >= "2.5"  # this string compares as a version
_MOMENTS = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq")


def step(optimizer: Optimizer) -> None:
    """Calls the `step` of any optimizer. Its hooks and its `state_dict` still see the script's parameter groups."""
    if not _IS_SUPPORTED or not _is_standard_adam(optimizer):
        optimizer.step()
        return
    groups = optimizer.param_groups

    def split(*_: object) -> None:
        optimizer.param_groups = list(_split_groups(optimizer))

    def restore(*_: object) -> None:
        optimizer.param_groups = groups

    with optimizer.register_step_pre_hook(split), optimizer.register_step_post_hook(restore) as handle:
        handle.hooks_dict_ref().move_to_end(handle.id, last=False)
        try:
            optimizer.step()
        finally:
            restore()


def _is_standard_adam(optimizer: Optimizer) -> bool:
    """Returns whether the update is PyTorch's own. That of a subclass may keep state in the parameter groups."""
    # The first call of `torch.compile` wraps `_init_group` in every optimizer class.
    return any(
        isinstance(optimizer, base)
        and inspect.unwrap(optimizer.step) is inspect.unwrap(base.step)
        and inspect.unwrap(type(optimizer)._init_group) is inspect.unwrap(base._init_group)
        for base in (torch.optim.Adam, torch.optim.AdamW)
    )


def _split_groups(optimizer: Optimizer) -> Iterator[dict[str, Any]]:
    """Yields the parameter groups, with the parameters that the fused kernel supports in groups of their own."""
    for group in optimizer.param_groups:
        if (group["fused"], group["foreach"]) != (None, None) or group["capturable"] or group["differentiable"]:
            yield group
            continue
        by_setting: dict[bool | None, list[Tensor]] = {}
        for parameter in group["params"]:
            fused = True if _can_fuse(parameter, optimizer.state.get(parameter, {})) else None
            by_setting.setdefault(fused, []).append(parameter)
        yield from (group | {"params": parameters, "fused": fused} for fused, parameters in by_setting.items())


def _can_fuse(parameter: Tensor, state: dict[str, Any]) -> bool:
    """Returns whether all operands are plain float32 arrays of one shape. The kernel ignores their strides."""
    expected = True, torch.float32, parameter.shape
    operands: list[Any] = [parameter, parameter.grad, *(state[name] for name in _MOMENTS if name in state)]
    return all(
        is_dense(tensor) and (tensor.is_cpu, tensor.dtype, tensor.shape) == expected and tensor.is_contiguous()
        for tensor in operands
    )
