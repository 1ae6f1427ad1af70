"""Controls when glibc returns memory to the OS. With other C libraries, the heap settings have no effect.

``dunlin spot run`` makes glibc keep freed tensors of up to 33 MB in its heap, where the next step reuses them. That
memory is wasted where allocations do not repeat, and it cannot serve larger tensors.
"""

import ctypes
import mmap
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

#: The size above which glibc maps every allocation anew, instead of growing its heap.
MAX_HEAP_BYTES = 32 << 20
#: A parameter of mallopt(3): the size from which an allocation gets a mapping of its own.
_M_MMAP_THRESHOLD = -3
_DEFAULT_MMAP_THRESHOLD = 128 << 10
#: Flags of mremap(2).
_MREMAP_MAYMOVE, _MREMAP_FIXED = 1, 2
#: The part of a `MemoryBudget` up to which the heap keeps freed memory. One pass may need all the rest.
_MAX_RELAXED_FRACTION = 0.5


def release_free_memory() -> None:
    """Returns the free part of the heap to the OS."""
    _call("malloc_trim", ctypes.c_size_t(0))


class MemoryBudget:
    """A limit on the growth of this process's resident memory, in bytes. Near it, memory matters more than speed."""

    def __init__(self, limit: float) -> None:
        self._threshold = _resident_bytes() + _MAX_RELAXED_FRACTION * limit

    def trim_if_tight(self) -> None:
        """Returns the free part of the heap to the OS, if much of the budget is in use."""
        if _resident_bytes() > self._threshold:
            release_free_memory()


def release_mapped_pages(address: int, size: int) -> None:
    """Unmaps the pages of a shared file mapping until their next use. Any other memory would lose its contents."""
    _call("madvise", ctypes.c_void_p(address), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


def map_file(descriptor: int, size: int, protection: int, flags: int) -> int:
    """Maps a file and returns the address. Unlike `mmap.mmap`, this does not keep the file open."""
    function = ctypes.CDLL(None, use_errno=True).mmap
    function.restype = ctypes.c_ssize_t
    address: int = function(None, ctypes.c_size_t(size), protection, flags, descriptor, ctypes.c_long(0))
    if address == -1:
        raise OSError(ctypes.get_errno(), f"cannot map a file of {size} bytes")
    return address


def move_mapping(source: int, target: int, size: int) -> None:
    """Replaces the mapping at `target` with that at `source`, and makes it writable. Only Linux supports this."""
    length, address = ctypes.c_size_t(size), ctypes.c_void_p(target)
    _call("mremap", ctypes.c_void_p(source), length, length, _MREMAP_MAYMOVE | _MREMAP_FIXED, address)
    _call("mprotect", address, length, mmap.PROT_READ | mmap.PROT_WRITE)


def unmap(address: int, size: int) -> None:
    """Removes a mapping."""
    _call("munmap", ctypes.c_void_p(address), ctypes.c_size_t(size))


@contextmanager
def outside_heap() -> Iterator[None]:
    """Suspends the launcher's setting, so that the tensors allocated meanwhile return to the OS when they are freed."""
    threshold = os.environ.get("MALLOC_MMAP_THRESHOLD_", "")
    if not threshold.isdecimal():
        yield
        return
    _call("mallopt", _M_MMAP_THRESHOLD, _DEFAULT_MMAP_THRESHOLD)
    try:
        yield
    finally:
        _call("mallopt", _M_MMAP_THRESHOLD, int(threshold))


def memory_counters() -> dict[str, int]:
    """Returns the sizes in bytes that Linux reports for this process, or nothing on other systems."""
    status = Path("/proc/self/status")
    sizes = re.findall(
        r"^(\w+):\s+(\d+) kB$", status.read_text(errors="replace") if status.exists() else "", re.MULTILINE
    )
    return {name: 1024 * int(size) for name, size in sizes}


def _resident_bytes() -> int:
    return memory_counters().get("VmRSS", 0)


def _call(name: str, *arguments: object) -> None:
    if (function := getattr(ctypes.CDLL(None), name, None)) is not None:
        function(*arguments)
