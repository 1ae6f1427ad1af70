"""A checksum that shows whether any value of a tensor has changed."""

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor

from ._core import hash_bytes
from ._tensor_memory import host_bytes, is_wrapper, unwrap


def checksum(tensor: Tensor) -> int:
    """Returns a checksum of the values of `tensor`, independent of its device and memory format."""
    if is_wrapper(tensor):
        return _combine(unwrap({"": tensor}).values())
    if tensor.layout != torch.strided:
        sparse = tensor.detach().cpu().to_sparse().coalesce()
        return _combine([sparse.indices(), sparse.values()])
    return hash_bytes(host_bytes(tensor.cpu().dequantize() if tensor.is_quantized else tensor))


def _combine(parts: Iterable[Tensor]) -> int:
    return hash_bytes(np.array([checksum(part) for part in parts], np.uint64).view(np.uint8))
