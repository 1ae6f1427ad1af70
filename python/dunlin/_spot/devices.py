"""Settings and properties of the devices that workers train on."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from .._core import memory_limit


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


def is_autocast_enabled() -> bool:
    """Returns whether this thread is inside `torch.autocast` for the CPU or CUDA."""
    try:
        return bool(torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"))
    except TypeError:  # before PyTorch 2.4
        return bool(torch.is_autocast_cpu_enabled() or torch.is_autocast_enabled())


def worker_memory_gib(device: torch.device, workers: int) -> float:
    """Returns the memory of a CUDA device, or else the share of each of this host's `workers` in its memory."""
    if device.type == "cuda":
        return float(torch.cuda.get_device_properties(device).total_memory) / 2**30
    if (limit := memory_limit()) is None:
        raise ValueError("cannot detect this host's memory; pass memory= in GiB")
    return limit / 2**30 / max(workers, 1)
