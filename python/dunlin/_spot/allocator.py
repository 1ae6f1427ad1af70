"""Controls when glibc returns memory to the OS. With other C libraries, these functions do nothing.

``dunlin spot run`` makes glibc keep freed tensors of up to 33 MB in its heap, where the next step reuses them. That
memory is wasted where allocations do not repeat, and it cannot serve larger tensors.
"""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager

#: A parameter of mallopt(3): the size from which an allocation gets a mapping of its own.
_M_MMAP_THRESHOLD = -3
_DEFAULT_MMAP_THRESHOLD = 128 << 10


def release_free_memory() -> None:
    """Returns the free part of the heap to the OS."""
    _call("malloc_trim", ctypes.c_size_t(0))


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


def _call(name: str, *arguments: object) -> None:
    if (function := getattr(ctypes.CDLL(None), name, None)) is not None:
        function(*arguments)
