"""Stand-ins for the weights that a process does not hold.

A *placeholder* has the shape, type and device of a parameter, but only one element of memory. That element is NaN, so
an accidental use cannot go unnoticed. Where a process must run layers without their weights, it uses synthetic values.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import nan, prod
from typing import Any

import torch
from torch import Tensor, nn

from .._tensor_memory import is_wrapper
from .._tensor_summary import synthetic_values

#: Synthetic parameters up to this size have values of their own, which reveals a script that confuses two of them.
MAX_UNSHARED_ELEMENTS = 1 << 14


def placeholder(like: Tensor, device: torch.device | str | None = None) -> Tensor:
    """Returns a placeholder for a tensor, by default on the same device."""
    value = nan if like.is_floating_point() else 0
    return torch.full((), value, dtype=like.dtype, device=device or like.device).expand(like.shape)


def is_placeholder(tensor: Tensor) -> bool:
    """Returns whether a tensor is a result of `placeholder`."""
    if tensor.layout != torch.strided or tensor.numel() == 0 or any(tensor.stride()):
        return False
    return bool(tensor.detach()[(0,) * tensor.ndim].isnan())


def _synthetic_weight(like: Tensor, seed: int, is_offset: bool) -> Tensor:
    if not like.is_floating_point():
        # Zero is a valid index, but would hide the scales of quantized weights.
        return torch.full_like(like, isinstance(like, nn.Parameter) and like.dtype in (torch.int8, torch.uint8))
    if like.element_size() == 1:  # PyTorch has no arithmetic for float8
        return _synthetic_weight(torch.empty_like(like, dtype=torch.float32), seed, is_offset).to(like.dtype)
    if like.ndim > 1:
        return synthetic_values(like, seed).mul_((3 / max(prod(like.shape[1:]), 1)) ** 0.5)
    return synthetic_values(like, seed) / 4 + (0 if is_offset else 1)  # scales and variances must be positive


@contextmanager
def synthetic_state(layers: Sequence[nn.Module], select: Callable[[Tensor], bool] = lambda _: True) -> Iterator[None]:
    """Replaces the selected tensors of `layers` without writing to their memory, which the dataset may share.

    Large parameters of the same shape share their values, so repeated blocks need the memory of only one.
    """
    saved: dict[Tensor, Tensor] = {}
    shared: dict[Any, Tensor] = {}
    try:
        for layer in layers:
            named = [*layer.named_parameters(), *layer.named_buffers()]
            for seed, (name, tensor) in enumerate([(name, tensor) for name, tensor in named if select(tensor)], 1):
                if tensor.layout != torch.strided or tensor.is_quantized or is_wrapper(tensor) or tensor in saved:
                    continue
                saved[tensor], is_offset = tensor.data, "bias" in name or "mean" in name
                if isinstance(tensor, nn.Parameter) and tensor.numel() > MAX_UNSHARED_ELEMENTS:
                    key = tensor.shape, tensor.dtype, tensor.device, is_offset
                    if key not in shared:
                        shared[key] = _synthetic_weight(tensor, seed, is_offset)
                    tensor.data = shared[key]
                else:
                    tensor.data = _synthetic_weight(tensor, seed, is_offset)
        yield
    finally:
        for tensor, data in saved.items():
            tensor.data = data
