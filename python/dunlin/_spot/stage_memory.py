"""Determines how much memory the planner may give to a stage's weights, optimizer state and activations."""

from collections.abc import Sequence

from .._core import memory_limit
from .devices import memory_gib
from .model import Model
from .profiling import LayerProfile

_GIB = 2**30


def detect_gib(model: Model, workers: int) -> float:
    """Returns the memory of the model's GPU, or the share of each of this host's `workers` in its memory."""
    if (gib := memory_gib(model.device)) is not None:
        return gib
    if (limit := memory_limit()) is None:
        raise ValueError("cannot detect this host's memory; pass memory= in GiB")
    return limit / _GIB / max(workers, 1)


def gradient_reserve_gib(model: Model, profiles: Sequence[LayerProfile], lanes: int, total_gib: float) -> float:
    """Returns the part of a worker's memory that gradients take, which the planner does not count.

    The gradients of a step's `lanes` are summed in a binary tree, so a stage holds one float32 copy per level. They are
    proportional to the stage's other state, and never more than those of the whole model.
    """
    elements = sum(weight.numel() for weights in model.parameters for weight in weights)
    gradient_bytes = 4 * elements * lanes.bit_length()
    state_bytes = sum(layer.state_bytes for layer in profiles)
    return min(gradient_bytes / _GIB, total_gib * gradient_bytes / max(gradient_bytes + state_bytes, 1))
