"""Finds tensors that a module initializes from its first batch, as in `if self.mean is None: self.mean = x.mean(0)`.

The first batch that a model sees is a micro-batch of the startup checks, so the value differs from plain PyTorch.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor

from .._references import MISSING
from .model import Model
from .module_state import is_small_constant
from .repeated_pass import StageBatch, relative_difference, tolerance
from .watchers import assign_item


class _Slot(NamedTuple):
    name: str
    namespace: dict[str, Any]
    key: str
    #: `None`, or `MISSING` if the module had no such attribute.
    initial: Any


def find_batch_dependent(model: Model, samples: int, is_used: Callable[[Tensor], bool]) -> str | None:
    """Returns the name of a tensor that a later pass has used, if other samples would initialize it differently."""
    slots = [
        _Slot(f"{name}.{key}", namespace, key, None if key in was_none else MISSING)
        for name, namespace, was_none in model.initial_slots
        for key, value in namespace.items()
        if was_none.get(key, True) and is_small_constant(value) and is_used(value)
    ]
    if not slots:
        return None
    with suppress(Exception):  # the module may have recorded elsewhere that it is initialized
        first, last = (_initialize(model, slots, start, samples) for start in (0, len(model.dataset) - samples))
        for slot, one, other in zip(slots, first, last, strict=True):
            are_set = is_small_constant(one) and is_small_constant(other)
            if are_set and relative_difference([one], [other]) > tolerance(model, [one]):
                return slot.name
    return None


def _initialize(model: Model, slots: list[_Slot], start: int, samples: int) -> list[Any]:
    """Returns the values that a first pass on some consecutive samples gives to the `slots`."""
    current = [slot.namespace[slot.key] for slot in slots]
    with model.dry_run(restores_all=True):
        try:
            for slot in slots:
                assign_item(slot.namespace, slot.key, slot.initial)
            layers = range(len(model))
            StageBatch(layers, *model.load(0, 0, list(range(start, start + samples))), 0, 0).outputs(model, layers)
            return [slot.namespace.get(slot.key) for slot in slots]
        finally:
            for slot, value in zip(slots, current, strict=True):
                slot.namespace[slot.key] = value
