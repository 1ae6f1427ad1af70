"""Settings and properties of the devices that workers train on."""

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from .._core import memory_limit
from .allocator import memory_counters
from .model import Model
from .paging import is_paged
from .placeholders import is_placeholder

#: The memory that a leader without workers of its own assumes until others report theirs.
UNKNOWN_MEMORY_GIB = 2.0**20
#: The part of a memory limit that is always assumed to be available to a stage.
_MIN_STAGE_FRACTION = 0.25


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


def is_half(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor has floats of fewer than 32 bits."""
    return bool(tensor.is_floating_point() and tensor.element_size() < 4)


def worker_memory_gib(model: Model, workers: int) -> float:
    """Returns the memory that remains for the stage of each of this host's `workers`.

    On a CPU, that excludes what this process uses besides the weights, for example for PyTorch and the dataset.
    """
    if model.device.type == "cuda":
        return float(torch.cuda.get_device_properties(model.device).total_memory) / 2**30
    if (host_limit := memory_limit()) is None:
        raise ValueError("cannot detect this host's memory; pass memory= in GiB")
    limits = {"RssAnon": host_limit // max(workers, 1)}
    if (data_limit := resource.getrlimit(resource.RLIMIT_DATA)[0]) != resource.RLIM_INFINITY:
        limits["VmData"] = data_limit
    parameters = {parameter for layer in model.layers for parameter in layer.parameters()}
    resident = [each for each in parameters if not is_paged(each) and not is_placeholder(each)]
    weights = sum(each.numel() * each.element_size() for each in resident)
    usage = memory_counters()
    remaining = min(limit - max(usage.get(counter, 0) - weights, 0) for counter, limit in limits.items())
    # Workers share some of their memory, so let the planner decide even if little seems to remain.
    return max(remaining, _MIN_STAGE_FRACTION * min(limits.values())) / 2**30
