"""Runs PyTorch's Adam and AdamW on slices of large CPU parameters.

Their default implementation makes eight passes over a parameter and allocates two temporary copies of it. Each pass is
elementwise, so slices that fit in the cache give the same result, with a fraction of the memory and of its traffic.
"""

import inspect
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

#: The length of a slice per thread. It is a multiple of every vector width.
_SLICE_ELEMENTS = 1 << 17
#: The lists that `Adam._init_group` fills for the update. If that private method changes, nothing is sliced.
_LISTS = ("params_with_grad", "grads", "exp_avgs", "exp_avg_sqs", "max_exp_avg_sqs", "state_steps")
_OTHER_IMPLEMENTATIONS = ("fused", "foreach", "capturable", "differentiable")

_INIT_GROUP: Any = getattr(torch.optim.Adam, "_init_group", None)
_IS_SUPPORTED = _INIT_GROUP is not None and tuple(inspect.signature(_INIT_GROUP).parameters)[2:] == _LISTS


def step(optimizer: Optimizer) -> None:
    """Calls the `step` of any optimizer. Its hooks and its state still see whole parameters."""
    if not _is_standard_adam(optimizer):
        optimizer.step()
        return

    def init_group(group: dict[str, Any], *lists: list[Tensor]) -> Any:
        result = _INIT_GROUP(optimizer, group, *lists)
        if not any(map(group.get, _OTHER_IMPLEMENTATIONS)):
            _slice_in_place([tensors for tensors in lists[:-1] if tensors], lists[-1])
        return result

    vars(optimizer)["_init_group"] = init_group
    try:
        optimizer.step()
    finally:
        del vars(optimizer)["_init_group"]


def _is_standard_adam(optimizer: Optimizer) -> bool:
    """Returns whether the update is PyTorch's own. That of a subclass may use a tensor's shape or norm."""
    init_group = getattr(getattr(optimizer, "_init_group", None), "__func__", None)
    # The first call of `torch.compile` wraps this method in every optimizer class.
    if not _IS_SUPPORTED or init_group is None or inspect.unwrap(init_group) is not inspect.unwrap(_INIT_GROUP):
        return False
    return inspect.unwrap(optimizer.step) is inspect.unwrap(torch.optim.Adam.step)


def _slice_in_place(lists: list[list[Tensor]], steps: list[Tensor]) -> None:
    """Replaces each large tensor in `lists` by its slices. The update increments each slice's entry in `steps`."""
    length = _SLICE_ELEMENTS * torch.get_num_threads()
    for index in reversed(range(len(steps))):
        if lists[0][index].numel() >= 4 * length and all(_can_slice(tensors[index]) for tensors in lists):
            for tensors in lists:
                slices = tensors[index].detach().view(-1).split(length)
                tensors[index : index + 1] = slices
            steps[index:index] = steps[index].repeat(len(slices) - 1).unbind()


def _can_slice(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.is_contiguous()
    return bool(is_plain and tensor.is_cpu and tensor.dtype == torch.float32)
