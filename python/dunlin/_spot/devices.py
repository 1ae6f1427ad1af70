"""Settings and properties of accelerators and of host memory."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def deterministic_kernels() -> Iterator[None]:
    """Requests reproducible kernels if this process uses CUDA. An operation that has none only warns."""
    if not torch.cuda.is_initialized():
        yield
        return
    was_enabled, was_benchmarking = torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.backends.cudnn.benchmark = False  # processes could otherwise choose different algorithms
    if not was_enabled:
        torch.use_deterministic_algorithms(True, warn_only=True)
    try:
        yield
    finally:
        torch.backends.cudnn.benchmark = was_benchmarking
        if not was_enabled:
            torch.use_deterministic_algorithms(False)


def memory_gib(device: torch.device) -> float | None:
    """Returns the memory of a CUDA device, or `None` for other devices."""
    return float(torch.cuda.get_device_properties(device).total_memory) / 2**30 if device.type == "cuda" else None


def release_free_memory() -> None:
    """Returns the free part of glibc's heap to the OS.

    `dunlin spot run` makes glibc keep it for reuse, but large tensors are allocated outside the heap.
    """
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
