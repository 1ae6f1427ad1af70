"""Inspects and exposes the memory of tensors, for code that avoids copying them."""

import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_CAN_COUNT_USERS = hasattr(torch._C, "_storage_Use_Count") and hasattr(Tensor, "_use_count")
_COMPRESSED_LAYOUTS = (torch.sparse_csr, torch.sparse_csc, torch.sparse_bsr, torch.sparse_bsc)


def owns_memory(tensor: Tensor, *, is_gradient: bool = False) -> bool:
    """Returns whether a dense tensor's memory is reachable only through this Python object.

    If the tensor `is_gradient`, its parameter may refer to it too.
    """
    if not _CAN_COUNT_USERS or type(tensor) is not Tensor or tensor.layout != torch.strided:
        return False
    if _count_users(tensor) != _users_of_new_tensor(is_gradient):
        return False
    storage = tensor.untyped_storage()
    return storage.resizable() and not (tensor.is_cpu and storage.is_shared())  # NumPy's memory is not resizable


def _count_users(tensor: Tensor) -> tuple[int, int, int]:
    """Returns reference counts that reveal DLPack exports, views, and variables that hold the storage."""
    storage = tensor.untyped_storage()
    return tensor._use_count(), torch._C._storage_Use_Count(storage._cdata), sys.getrefcount(storage)


@cache
def _users_of_new_tensor(is_gradient: bool) -> tuple[int, int, int]:
    parameter, tensor = torch.empty(1, device="cpu"), torch.empty(1, device="cpu")
    parameter.grad = tensor if is_gradient else None
    return _count_users(tensor)


def is_wrapper(tensor: Tensor) -> bool:
    """Returns whether `tensor` is of a subclass that keeps its values in other tensors, as those of torchao do."""
    return type(tensor) is not Tensor and hasattr(tensor, "__tensor_flatten__")


def unwrap(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Replaces each wrapper among the named `tensors` with the plain tensors inside it."""
    plain: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        if is_wrapper(tensor):
            plain |= unwrap({f"{name}.{key}": getattr(tensor, key) for key in tensor.__tensor_flatten__()[0]})
        else:
            plain[name] = tensor
    return plain


def overwrite(tensor: Tensor, value: Tensor) -> None:
    """Sets the contents, shape and type of `tensor` without invalidating autograd graphs that use a dense one."""
    is_alike = (tensor.shape, tensor.dtype) == (value.shape, value.dtype)
    if tensor.layout in _COMPRESSED_LAYOUTS:  # Assigning `data` would have no effect.
        with torch.no_grad():
            value = value.to(tensor.device)
            tensor.resize_as_sparse_(value).copy_(value)
    elif tensor.layout == torch.strided and is_alike and not _is_expanded(tensor):
        tensor.data.copy_(value)
    else:
        tensor.data = value.to(tensor.device, copy=True)


def _is_expanded(tensor: Tensor) -> bool:
    return any(size > 1 and not stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


def gpu_memory_bytes(device: torch.device) -> int:
    """Returns the total memory of a GPU."""
    return int(torch.cuda.get_device_properties(device).total_memory)


def host_buffer(shape: Sequence[int], dtype: torch.dtype, *, for_gpu: bool) -> Tensor:
    """Returns an uninitialized CPU tensor. One `for_gpu` is pinned, which makes copies several times as fast."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=for_gpu)


def host_copy(tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Returns a contiguous copy of a dense tensor on the CPU."""
    return host_buffer(tensor.shape, dtype or tensor.dtype, for_gpu=tensor.is_cuda).copy_(tensor.detach())


def record_gpu_work(tensors: Iterable[Tensor]) -> Callable[[], None]:
    """Returns a function that waits, in any thread, for what has been queued so far on the GPUs of `tensors`."""
    devices = {tensor.device for tensor in tensors if tensor.is_cuda}
    events = [torch.cuda.current_stream(device).record_event() for device in devices]

    def wait() -> None:
        for event in events:
            event.synchronize()

    return wait


def as_floats(tensor: Tensor) -> NDArray[Any]:
    """Returns a flat view of a contiguous real or complex CPU tensor, which must not be resized while the view exists.

    `Tensor.numpy` would forbid resizing permanently, and `owns_memory` could then not recognize the memory.
    """
    parts = 2 if tensor.is_complex() else 1
    return _view(tensor, parts * tensor.numel(), f"=f{tensor.element_size() // parts}")


def host_bytes(tensor: Tensor) -> NDArray[np.uint8]:
    """Returns the values of a dense tensor in row-major order. The result may be a view like that of `as_floats`."""
    if not (count := tensor.numel()):
        return np.empty(0, np.uint8)
    # A "contiguous" tensor with one element can have any stride. This also checks the size of the storage.
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().as_strided([count], [1])
    if type(flat) is not Tensor or not flat.data_ptr():  # It may have no memory of its own.
        return np.asarray(flat.clone().view(torch.uint8).numpy())
    return _view(flat, count * flat.element_size(), "|u1")


def _view(tensor: Tensor, count: int, element_type: str) -> NDArray[Any]:
    interface = {"version": 3, "shape": (count,), "typestr": element_type, "data": (tensor.data_ptr(), False)}
    return np.asarray(SimpleNamespace(__array_interface__=interface, owner=tensor))
