"""Finds tensors that a module initializes from its first batch, as in `if self.mean is None: self.mean = x.mean(0)`.

The first batch that a model sees is a micro-batch of the startup checks, so the value differs from plain PyTorch.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from .._references import MISSING
from .model import Model
from .module_state import is_small_constant
from .nested import copied
from .repeated_pass import StageBatch, relative_difference, tolerance
from .watchers import assign_item


class _Slot(NamedTuple):
    name: str
    namespace: dict[str, Any]
    key: str
    #: The value before a pass. At first it is `None`, or `MISSING` if the module had no such attribute.
    initial: Any


def find_batch_dependent(model: Model, samples: int, is_used: Callable[[dict[str, Any], str], bool]) -> str | None:
    """Returns the name of a new tensor that a later pass has used, if its value depends on the startup checks.

    That is the case if other samples would initialize it differently, or if it is a buffer that every pass updates.
    """
    slots = [
        _Slot(f"{name}.{key}", namespace, key, None if key in was_none else MISSING)
        for name, namespace, was_none in model.initial_slots
        for key, value in namespace.items()
        if was_none.get(key, True) and is_small_constant(value) and is_used(namespace, key)
    ]
    if not slots:
        return None
    state = model.state_tensors()
    buffers = {slot.name for slot in slots if slot.namespace[slot.key] in state}
    with suppress(Exception):  # the module may have recorded elsewhere that it is initialized
        first, last = (_initialize(model, slots, start, samples) for start in (0, len(model.dataset) - samples))
        filled = [slot._replace(initial=copied(value)) for slot, value in zip(slots, first, strict=True)]
        for slot, one, other, repeated in zip(slots, first, last, _initialize(model, filled, 0, samples), strict=True):
            if _differ(model, one, other) or (slot.name in buffers and _differ(model, one, repeated)):
                return slot.name
    return None


def _differ(model: Model, one: Any, other: Any) -> bool:
    are_set = is_small_constant(one) and is_small_constant(other)
    return are_set and relative_difference([one], [other]) > tolerance(model, [one])


def _initialize(model: Model, slots: list[_Slot], start: int, samples: int) -> list[Any]:
    """Returns the values that a pass on some consecutive samples gives to the `slots`."""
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
