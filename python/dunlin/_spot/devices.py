"""Properties of the devices that workers train on."""

import os
import resource

import torch

from .._core import memory_limit
from .._tensor_memory import gpu_memory_bytes
from .allocator import memory_counters
from .model import Model
from .paging import is_paged
from .placeholders import is_placeholder

#: The memory that a leader without workers of its own assumes until others report theirs.
UNKNOWN_MEMORY_GIB = 2.0**20
#: The part of a memory limit that is always assumed to be available to a stage.
_MIN_STAGE_FRACTION = 0.25


def is_autocast_enabled() -> bool:
    """Returns whether this thread is inside `torch.autocast` for the CPU or CUDA."""
    try:
        return bool(torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"))
    except TypeError:  # before PyTorch 2.4
        return bool(torch.is_autocast_cpu_enabled() or torch.is_autocast_enabled())


def rounds_matrix_products() -> bool:
    """Returns whether the script allows TF32 or bfloat16 in products of float32 matrices."""
    try:
        return bool(torch.get_float32_matmul_precision() != "highest")
    except RuntimeError:  # the script has lowered a backend's `fp32_precision`, the setting since PyTorch 2.9
        return True


def is_half(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor has floats of fewer than 32 bits."""
    return bool(tensor.is_floating_point() and tensor.element_size() < 4)


def release_gpu_cache() -> None:
    """Lets other processes use the GPU memory that PyTorch keeps for later tensors. It does not initialize CUDA."""
    torch.cuda.empty_cache()


def workers_per_gpu(workers: int) -> int:
    """Returns the largest number of this host's `workers` to which the launcher assigns the same GPU."""
    gpus = max(int(os.environ.get("DUNLIN_SPOT_GPUS", "1")), 1)
    return max(-(-workers // gpus), 1)


def worker_memory_gib(model: Model, workers: int) -> float:
    """Returns the memory that remains for the stage of each of this host's `workers`.

    On a CPU, that excludes what this process uses besides the weights, for example for PyTorch and the dataset.
    """
    if model.device.type == "cuda":
        return gpu_memory_bytes(model.device) / workers_per_gpu(workers) / 2**30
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
