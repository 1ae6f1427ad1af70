"""Copies the positions of PyTorch's learning rate schedulers to a late joiner, whose loops have skipped steps."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from .counters import disambiguate
from .replica import Replica
from .state import State, as_number

#: A subclass of ``LRScheduler``, or before PyTorch 2.2 a ``ReduceLROnPlateau``.
Scheduler = Any


def states(replica: Replica, schedulers: list[Scheduler]) -> State:
    """Return the numeric attributes of the `schedulers` that belong to the joined models."""
    return {key: list(map(_numbers, _holders(each))) for key, each in _by_key(replica, schedulers).items()}


def load_states(replica: Replica, schedulers: list[Scheduler], saved: State) -> set[Scheduler]:
    """Load the result of `states`, and return the schedulers that it has."""
    loaded = {key: scheduler for key, scheduler in _by_key(replica, schedulers).items() if key in saved}
    for key, scheduler in loaded.items():
        for holder, numbers in zip(_holders(scheduler), saved[key], strict=False):
            own = _numbers(holder)
            # Settings keep their types, such as tensors.
            vars(holder).update({name: value for name, value in numbers.items() if own.get(name) != value})
    return set(loaded.values())


def positions(schedulers: Iterable[Scheduler], optimizer: Optimizer) -> Mapping[Scheduler, int]:
    """Return the step count of each of the `schedulers` of `optimizer`. The result does not keep them alive."""
    own = (each for each in schedulers if each.optimizer is optimizer and hasattr(each, "last_epoch"))
    return WeakKeyDictionary({each: each.last_epoch for each in own})


def has_advanced_to(rates: list[float | None], earlier: Mapping[Scheduler, int]) -> bool:
    """Return whether a scheduler has set these `rates` by advancing from its `earlier` position."""
    return any(each.last_epoch > earlier[each] and may_have_set(each, rates) for each in earlier)


def may_have_set(scheduler: Scheduler, rates: list[float | None]) -> bool:
    """Return whether `rates` are the scheduler's latest. A subclass that overrides `step` may not record those."""
    return bool(_numbers(scheduler).get("_last_lr", rates) == rates)


def _by_key(replica: Replica, schedulers: list[Scheduler]) -> dict[str, Scheduler]:
    """Name the schedulers alike in all processes. Those that nothing tells apart are left out."""
    parts = {part for scheduler in schedulers for part in _parts(scheduler)}
    keys = {
        each: f"{type(each).__name__} of {replica.optimizer_key(each.optimizer)}"
        for each in schedulers
        if each not in parts and replica.slots_of(each.optimizer)
    }
    return {
        f"{key}, part {index}": part
        for each, key in disambiguate(keys).items()
        for index, part in enumerate([each, *_parts(each)])
    }


def _parts(scheduler: Scheduler) -> list[Scheduler]:
    """Return the schedulers within a ``SequentialLR`` or a ``ChainedScheduler``, at any depth."""
    return [part for inner in getattr(scheduler, "_schedulers", []) for part in [inner, *_parts(inner)]]


def _holders(scheduler: Scheduler) -> list[object]:
    """Return the objects that hold a scheduler's state. The functions of a ``LambdaLR`` may count their calls."""
    return [
        scheduler,
        *(function for function in getattr(scheduler, "lr_lambdas", []) if hasattr(function, "__dict__")),
    ]


def _numbers(holder: object) -> State:
    found = {}
    for name, value in vars(holder).items():
        numbers = [as_number(item) for item in (value if type(value) is list else [value])]
        if None not in numbers:
            found[name] = numbers if type(value) is list else numbers[0]
    return found
