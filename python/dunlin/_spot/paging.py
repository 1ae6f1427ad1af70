"""Keeps weights in temporary files, so that a leader can check and return a model that exceeds its memory.

A *paged* tensor is an ordinary CPU tensor whose memory is a shared mapping of an unlinked file. The OS reads its pages
on demand, and can reclaim them at any time. In a forked process, it is an ordinary copy-on-write tensor.
"""

import ctypes
import mmap
import os
import sys
import weakref
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from tempfile import TemporaryFile
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn

from .. import _torch_state
from .._tensor_memory import host_bytes
from .allocator import MAX_HEAP_BYTES, map_file, move_mapping, release_mapped_pages, unmap
from .codec import is_dense

#: The size from which a tensor is worth a file of its own.
_MIN_PAGED_BYTES = 1 << 17
_FILE_PREFIX = "dunlin-weights-"
_IS_SUPPORTED = hasattr(getattr(torch, "compiler", None), "is_compiling") and sys.platform == "linux"  # PyTorch 2.3

#: For the address of each shared mapping: its size, and the address of an unused private mapping of the same file. A
#: forked process could not create the latter unless every file stayed open.
_MAPPINGS: dict[int, tuple[int, int]] = {}


def paged_copy(tensor: Tensor) -> Tensor:
    """Returns a paged copy of a tensor. It is an ordinary copy if the tensor is small, or if the disk is full."""
    if _IS_SUPPORTED and tensor.is_cpu and tensor.is_contiguous() and tensor.nbytes >= _MIN_PAGED_BYTES:
        with suppress(OSError), TemporaryFile(prefix=_FILE_PREFIX) as file:
            file.write(host_bytes(tensor).data)  # writing through the mapping would turn a full disk into SIGBUS
            file.flush()
            return torch.frombuffer(_map(file.fileno(), tensor.nbytes), dtype=tensor.dtype).view(tensor.shape)
    return tensor.detach().clone()


def load_on_demand(encoded: memoryview) -> Any:
    """Works like `_torch_state.loads`, but memory-maps the tensors; clone any that you keep."""
    if _IS_SUPPORTED and len(encoded) >= MAX_HEAP_BYTES:
        # PyTorch reports a failed mapping as `RuntimeError`. Any error in the data recurs below.
        with suppress(OSError, RuntimeError), TemporaryFile(prefix=_FILE_PREFIX) as file:
            file.write(encoded)
            file.flush()
            return _torch_state.load(f"/proc/self/fd/{file.fileno()}", mmap=True)
    return _torch_state.loads(encoded)


def is_paged(tensor: Tensor) -> bool:
    """Returns whether a tensor's memory is in a file of `paged_copy`."""
    is_plain = is_dense(tensor) and tensor.is_cpu
    return bool(_MAPPINGS) and is_plain and tensor.untyped_storage().data_ptr() in _MAPPINGS


def load_into_memory(parameters: Iterable[Tensor]) -> None:
    """Replaces the paged parameters, because the OS would write each of their updates to disk."""
    for parameter in filter(is_paged, parameters):
        parameter.data = parameter.data.clone()


def page_out(tensors: Iterable[Tensor]) -> None:
    """Removes those of `tensors` that are paged from the resident memory of this process."""
    _release(_paged_storages(tensors))


@contextmanager
def paged_out_after_use(layers: Iterable[nn.Module]) -> Iterator[None]:
    """Pages out the parameters of each module after its forward pass."""
    with ExitStack() as handles:
        for module in nn.ModuleList(layers).modules():
            if storages := _paged_storages(module.parameters(recurse=False)):
                handles.enter_context(module.register_forward_hook(partial(_release_in_hook, storages)))
        yield


def _map(descriptor: int, size: int) -> "ctypes.Array[ctypes.c_char]":
    """Returns a buffer that owns the mappings of a file."""
    address = map_file(descriptor, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED)
    buffer = (ctypes.c_char * size).from_address(address)
    weakref.finalize(buffer, _unmap, address, size).atexit = False  # other exit handlers may use the weights
    # A read-only mapping does not count toward memory limits.
    _MAPPINGS[address] = size, map_file(descriptor, size, mmap.PROT_READ, mmap.MAP_PRIVATE)
    return buffer


def _unmap(address: int, size: int) -> None:
    if mapping := _MAPPINGS.pop(address, None):
        unmap(mapping[1], size)
    unmap(address, size)


def _make_private() -> None:
    """Replaces the shared mappings of a forked process, whose writes would change the weights of its parent."""
    while _MAPPINGS:
        address, (size, private) = _MAPPINGS.popitem()
        move_mapping(private, address, size)


if _IS_SUPPORTED:
    os.register_at_fork(after_in_child=_make_private)


def _paged_storages(tensors: Iterable[Tensor]) -> list[UntypedStorage]:
    return [tensor.untyped_storage() for tensor in tensors if is_paged(tensor)]


def _release_in_hook(storages: list[UntypedStorage], *_: object) -> None:
    if not torch.compiler.is_compiling():
        _release(storages)


def _release(storages: list[UntypedStorage]) -> None:
    for storage in storages:
        if storage.data_ptr() in _MAPPINGS:  # a copy of a module's hook, or a forked process, has ordinary memory
            release_mapped_pages(storage.data_ptr(), storage.nbytes())
