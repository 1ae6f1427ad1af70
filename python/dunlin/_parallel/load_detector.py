"""Detects that the script has overwritten parameters between two optimizer steps, as by loading a checkpoint.

An outer optimizer must not mistake that jump for progress. A mask or a constraint moves a parameter no further than a
step does, and Lookahead no further than a few steps, so such changes count as training.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import isnan

import torch
from torch import Tensor

from .replica import Slot, has_values

#: A change is a load if its norm exceeds that of the following optimizer step by this factor.
_MAX_STEPS = 4
#: The fraction of a parameter's norm up to which a change is due to rounding.
_ROUNDING_ERROR = 1e-6


class LoadDetector:
    """The step at which each parameter was last loaded."""

    def __init__(self) -> None:
        self._loaded_at: dict[Slot, int] = {}
        #: The norms of the script's changes since the latest step.
        self._changes: dict[Slot, float] = {}
        #: For each parameter that the script has ever changed, the norm of its latest update.
        self._updates: dict[Slot, float] = {}

    def before_step(self, copies: dict[Slot, Tensor]) -> list[Slot]:
        """Measure how the parameters differ from their `copies`, update those, and return the changed parameters."""
        changed = []
        for slot, copy in copies.items():
            if change := _distance(slot, copy):
                self._changes[slot] = self._changes.get(slot, 0.0) + change
                self._updates.setdefault(slot, 0.0)
                copy.copy_(slot.parameter.detach())
                changed.append(slot)
        return changed

    def after_step(self, copies: dict[Slot, Tensor], earlier_steps: int) -> None:
        """Compare those changes with the optimizer's update, which `copies` still lack."""
        for slot, previous in self._updates.items():
            if slot in copies:
                self._updates[slot] = _distance(slot, copies[slot]) or previous
        for slot in self._changes.keys() & copies.keys():
            limit = _MAX_STEPS * self._updates[slot] + _ROUNDING_ERROR * float(copies[slot].norm())
            if not self._changes[slot] <= limit:  # The script may have replaced NaN.
                self._loaded_at[slot] = earlier_steps
        self._changes.clear()

    def record(self, slots: Iterable[Slot], steps: int) -> None:
        """Record that `slots` were loaded after this many `steps`."""
        self._loaded_at |= dict.fromkeys(slots, steps)

    def steps_since_load(self, slot: Slot, steps: int) -> int | None:
        """Return how many of the first `steps` followed the latest load of `slot`, or ``None`` without a load."""
        return steps - self._loaded_at[slot] if slot in self._loaded_at else None


def _distance(slot: Slot, copy: Tensor) -> float:
    """Return the norm of the difference. Equal NaNs and infinities, as in an attention mask, do not differ."""
    distance = float(torch.dist(slot.parameter.detach().to(copy.dtype), copy.to(slot.parameter.device)))
    return 0.0 if isnan(distance) and has_values(slot.parameter, copy) else distance
