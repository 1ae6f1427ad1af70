"""Detects that the script has overwritten parameters between two optimizer steps, as by loading a checkpoint.

An outer optimizer must not mistake that jump for progress. A change that recurs every few steps, such as a weight
constraint or Lookahead, is part of the training.
"""

from __future__ import annotations

import torch
from torch import Tensor

from .replica import Slot, has_values

#: A change recurs if the previous one was at most this many optimizer steps earlier.
_MAX_RECURRENCE = 10
#: A load changes nearly all values of a tensor, so about this many are compared.
_SAMPLE_SIZE = 64


class LoadDetector:
    """The steps at which the script has changed each parameter."""

    def __init__(self) -> None:
        self._changed_at: dict[Slot, int] = {}
        self._loaded_at: dict[Slot, int] = {}

    def check(self, trained: dict[Slot, Tensor], steps: int) -> None:
        """Compare the parameters with their `trained` values after this many `steps`."""
        loaded = []
        for slot, values in trained.items():
            if has_values(_sample(slot.parameter.detach()), _sample(values)):
                continue
            previous, self._changed_at[slot] = self._changed_at.get(slot), steps
            if previous is None or not 0 < steps - previous <= _MAX_RECURRENCE:
                loaded.append(slot)
        # The load of a whole model includes its constrained parameters.
        self._loaded_at |= dict.fromkeys(trained if 2 * len(loaded) > len(trained) else loaded, steps)

    def steps_since_load(self, slot: Slot, steps: int) -> int | None:
        """Return how many of the first `steps` followed the latest load of `slot`, or ``None`` without a load."""
        return steps - self._loaded_at[slot] if slot in self._loaded_at else None


def _sample(tensor: Tensor) -> Tensor:
    # An odd stride reaches all columns of a matrix whose width is a power of two.
    return torch.flatten(tensor)[:: tensor.numel() // _SAMPLE_SIZE | 1]
