"""Recognizes local state that `LocalStateCheck` need not check in every micro-batch.

A table that has grown affects all inputs of one shape alike. A statistic for logging has no effect even if its value is
extreme, unlike a threshold that only rare inputs exceed.
"""

from typing import Any

import torch
from torch import Tensor

from .model import Model
from .repeated_pass import StageBatch, relative_difference, tolerance, undone
from .watchers import Write

#: The values that replace all numbers. They fit in 16 bits, and zero is the one that passes `count % period == 0`.
_EXTREMES = (0, 30_000, -30_000)


def without_grown_tables(variables: list[Write]) -> list[Write]:
    """Omits the tensors that have another shape than in a new process, and the integers that may be their lengths."""
    others = [variable for variable in variables if not _is_reshaped(variable.old, variable.read())]
    if len(others) == len(variables):
        return variables
    return [each for each in others if not (type(each.old) is type(new := each.read()) is int and new > each.old)]


def are_statistics(model: Model, batch: StageBatch, variables: list[Write]) -> bool:
    """Returns whether the variables hold only numbers, on which the outputs for a micro-batch do not depend."""

    def outputs(number: int | None) -> list[Tensor]:
        with undone(model, [*model.local_state.external_writes(), *variables]):
            if number is not None:
                for variable in variables:
                    variable.assign(_filled(variable.read(), number))
            return batch.outputs(model, batch.stage)

    try:
        current = outputs(None)
        return all(relative_difference(current, outputs(each)) <= tolerance(model, current) for each in _EXTREMES)
    except Exception:  # a variable is not a number, or the pass has used it.
        return False


def _is_reshaped(old: Any, new: Any) -> bool:
    return isinstance(new, Tensor) and not (isinstance(old, Tensor) and old.shape == new.shape)


def _filled(value: Any, number: int) -> Any:
    if isinstance(value, Tensor):
        return torch.full_like(value, number)
    if type(value) in (list, tuple):
        return type(value)(_filled(item, number) for item in value)
    if type(value) is dict:
        return {key: _filled(item, number) for key, item in value.items()}
    if type(value) in (int, float):
        return type(value)(number)
    raise TypeError(f"a {type(value).__name__} has no extreme values")
