"""Decides whether the leader keeps a copy of the model, which avoids rollbacks but needs the most memory."""

from math import inf

from .._core import memory_limit
from .._optimizer_state import has_evaluation_weights
from .._tensor_memory import gpu_memory_bytes
from .gradients import hooks
from .model import Model
from .step_hooks import script_hooks

#: The leader's peak memory with a copy, as multiples of the size of the trainable and of the frozen weights.
_TRAINABLE_FACTOR, _FROZEN_FACTOR = 9, 3
#: The part of the host's memory that the leader may use by default, since workers may share the host.
_MAX_MEMORY_FRACTION = 0.5
#: The same for a GPU. The first worker of the leader's host shares it, and its stage is planned for all of it.
_MAX_GPU_FRACTION = 0.1


def keeps_copy(
    model: Model, requested: bool | None, *, has_run_directory: bool, has_callbacks: bool, optimizer: object = None
) -> bool:
    """Returns `requested`, or else whether a copy fits or is needed. Callbacks may need it after any step."""
    obstacles = {
        "needs out=, because a failure may return the run to a checkpoint": not has_run_directory,
        "does not support hooks on parameters, which run on the leader": any(
            hooks(parameter) for parameters in model.parameters for parameter in parameters
        ),
        "does not support optimizer step hooks, which run on the leader": any(script_hooks(optimizer)),
        "does not support schedule-free optimizers, whose eval() needs their state": has_evaluation_weights(optimizer),
    }
    obstacle = next((text for text, applies in obstacles.items() if applies), None)
    if requested is None:
        needed = sum(
            (_TRAINABLE_FACTOR if weight.requires_grad else _FROZEN_FACTOR) * weight.numel() * weight.element_size()
            for layer in model.layers
            for weight in layer.parameters()
        )
        return obstacle is not None or has_callbacks or needed <= _available_bytes(model)
    if obstacle and not requested:
        raise ValueError(f"leader_copy=False {obstacle}")
    return requested


def _available_bytes(model: Model) -> float:
    """Returns the memory that the copy may take by default, on the device that holds it."""
    if model.device.type == "cuda":
        return _MAX_GPU_FRACTION * gpu_memory_bytes(model.device)
    return inf if (limit := memory_limit()) is None else _MAX_MEMORY_FRACTION * limit
