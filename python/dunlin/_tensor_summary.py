"""Summaries with which processes compare tensors up to rounding.

Spot runs store such summaries in their fingerprint, so the results of these functions must not change.
"""

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor

_CHUNK_ELEMENTS = 1 << 20


def magnitude(tensor: Tensor) -> float:
    """Returns the largest absolute value, or NaN if there is one."""
    return float(tensor.detach().abs().max()) if tensor.numel() else 0.0


def synthetic_values(like: Tensor, seed: int = 0) -> Tensor:
    """Returns values in [-1, 1) that are the same on every platform."""
    values = torch.from_numpy(np.random.default_rng(seed).random(like.numel(), np.float32))
    return values.mul_(2).sub_(1).reshape(like.shape).to(like.device, like.dtype)


def norm_and_projection(tensors: Iterable[Tensor]) -> list[float]:
    """Returns the norm and a fixed projection of the finite values of all `tensors`."""
    squared_norm = projection = 0.0
    for tensor in tensors:
        flat = tensor.detach().to_dense().real.flatten()
        for seed, chunk in enumerate(flat.split(_CHUNK_ELEMENTS)):
            finite = chunk.cpu().double().nan_to_num(0, 0, 0)
            squared_norm += float(finite.square().sum())
            projection += float((finite * synthetic_values(finite, seed)).sum())
    return [squared_norm**0.5, projection]
