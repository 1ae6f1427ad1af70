"""A checksum that shows whether any value of a tensor has changed."""

import torch
from torch import Tensor

from ._core import hash_bytes


def checksum(tensor: Tensor) -> int:
    """Returns a checksum of the values of `tensor`, independent of its device and memory format."""
    values = tensor.detach().cpu()
    if values.is_quantized:
        values = values.dequantize()
    elif values.layout != torch.strided:
        values = values.to_sparse().coalesce().values()
    flat = values.resolve_conj().contiguous().as_strided([values.numel()], [1])
    return hash_bytes(flat.view(torch.uint8).numpy())
