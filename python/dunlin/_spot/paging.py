"""Keeps weights in temporary files, so that a leader can check and return a model that exceeds its memory.

A *paged* tensor is an ordinary CPU tensor whose memory is a shared mapping of an unlinked file. The OS reads its pages
on demand, and can reclaim them at any time.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from tempfile import NamedTemporaryFile

import torch
from torch import Tensor, UntypedStorage, nn

from .allocator import make_read_only, release_mapped_pages
from .codec import raw_bytes

#: The size from which a tensor is worth a file of its own.
_MIN_PAGED_BYTES = 1 << 17
_FILE_PREFIX = "dunlin-weights-"
_MAPPINGS = Path("/proc/self/maps")
_IS_SUPPORTED = hasattr(getattr(torch, "compiler", None), "is_compiling") and _MAPPINGS.exists()  # PyTorch 2.3


def paged_copy(tensor: Tensor) -> Tensor:
    """Returns a paged copy of a tensor. It is an ordinary copy if the tensor is small, or if the disk is full."""
    if _IS_SUPPORTED and tensor.is_cpu and tensor.is_contiguous() and tensor.nbytes >= _MIN_PAGED_BYTES:
        _protect_from_forks()
        with suppress(OSError, RuntimeError), NamedTemporaryFile(prefix=_FILE_PREFIX) as file:
            file.write(raw_bytes(tensor).data)  # writing through the mapping would turn a full disk into SIGBUS
            file.flush()
            return torch.from_file(file.name, shared=True, size=tensor.numel(), dtype=tensor.dtype).view(tensor.shape)
    return tensor.detach().clone()


def is_paged(tensor: Tensor) -> bool:
    """Returns whether a tensor's memory is in a file of `paged_copy`."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.is_cpu and tensor.layout == torch.strided
    return _IS_SUPPORTED and is_plain and _FILE_PREFIX in (tensor.untyped_storage().filename or "")


def load_into_memory(layers: Iterable[nn.Module]) -> None:
    """Replaces all paged parameters, because the OS would write each of their updates to disk."""
    for layer in layers:
        for parameter in filter(is_paged, layer.parameters()):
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


@cache
def _protect_from_forks() -> None:
    """Makes paged tensors read-only in forked processes, whose writes would change this process's weights."""

    def protect() -> None:
        for line in _MAPPINGS.read_bytes().splitlines():
            if _FILE_PREFIX.encode() in line:
                start, end = (int(address, 16) for address in line.split()[0].split(b"-"))
                make_read_only(start, end - start)

    os.register_at_fork(after_in_child=protect)


def _paged_storages(tensors: Iterable[Tensor]) -> list[UntypedStorage]:
    return [tensor.untyped_storage() for tensor in tensors if is_paged(tensor)]


def _release_in_hook(storages: list[UntypedStorage], *_: object) -> None:
    if not torch.compiler.is_compiling():
        _release(storages)


def _release(storages: list[UntypedStorage]) -> None:
    for storage in storages:
        if storage.filename:  # a deep copy of a module's hook has ordinary memory
            release_mapped_pages(storage.data_ptr(), storage.nbytes())
