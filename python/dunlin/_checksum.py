"""A checksum that shows whether any value of a tensor has changed."""

import torch
from torch import Tensor

from ._core import hash_bytes
from ._tensor_memory import host_bytes


def checksum(tensor: Tensor) -> int:
    """Returns a checksum of the values of `tensor`, independent of its device and memory format."""
    if tensor.is_quantized:
        tensor = tensor.cpu().dequantize()
    elif tensor.layout != torch.strided:
        tensor = tensor.detach().cpu().to_sparse().coalesce().values()
    return hash_bytes(host_bytes(tensor))
