"""Finds different tensors that use the same memory."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import combinations
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn

from .codec import is_dense
from .placeholders import is_placeholder


def find_shared_memory(module: nn.Module) -> str | None:
    """Describes a trainable parameter whose memory another tensor uses too. Transfers and checkpoints separate them."""
    for named in by_storage([*module.named_parameters(), *module.named_buffers()]).values():
        for (name, tensor), (other_name, other) in combinations(named, 2):
            if (tensor.requires_grad or other.requires_grad) and overlap(tensor, other):
                return (
                    f"{name} and {other_name} share their memory, which workers and checkpoints cannot preserve; "
                    "assign the same nn.Parameter to both, or clone one"
                )
    return None


def by_storage(tensors: Iterable[tuple[str, Tensor]]) -> dict[int, list[tuple[str, Tensor]]]:
    """Groups the named tensors that have values by their `storage_address`."""
    groups = defaultdict[int, list[tuple[str, Tensor]]](list)
    for name, tensor in tensors:
        if (address := storage_address(tensor)) and not is_placeholder(tensor):
            groups[address].append((name, tensor))
    return groups


def storage_address(tensor: Tensor) -> int:
    """Returns the start of a tensor's storage, or 0 if it has no values in ordinary memory."""
    with suppress(RuntimeError):  # the tensors within `vmap` have no storage
        if is_dense(tensor) and tensor.numel() and tensor.data_ptr():
            return int(tensor.untyped_storage().data_ptr())
    return 0


def overlap(first: Tensor, second: Tensor) -> bool:
    """Returns whether two tensors in the same storage have a byte in common."""
    return np.shares_memory(_addresses(first), _addresses(second))


def _addresses(tensor: Tensor) -> NDArray[Any]:
    """Returns an array with the layout of `tensor`. It must not be read, because the tensor may be on a GPU."""
    size = tensor.element_size()
    interface = {
        "version": 3,
        "data": (tensor.data_ptr(), True),
        "typestr": f"|V{size}",
        "shape": tuple(tensor.shape),
        "strides": tuple(size * stride for stride in tensor.stride()),
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
