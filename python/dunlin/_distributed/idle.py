"""Finds the parameters that a script has finished training, which the outer optimizer must leave alone."""

from __future__ import annotations

from collections.abc import Iterable

from .._parallel.replica import Slot


class IdleParameters:
    """The parameters that have not trained since the script saved or evaluated them.

    The models of a GAN take turns, so a parameter counts as finished only after a longer pause than it has had before.
    """

    def __init__(self, interval: int) -> None:
        self._interval = interval
        self._idle: set[Slot] = set()
        #: For each parameter: the optimizer steps up to its latest one, and its longest pause of at most one interval.
        self._activity: dict[Slot, tuple[int, int]] = {}

    def record_use(self, slots: Iterable[Slot]) -> None:
        """Record that the script has received the average of `slots`."""
        self._idle = set(slots)

    def record_training(self, slots: set[Slot], steps: int) -> None:
        """Record that the optimizer step after `steps` others trains `slots`."""
        self._idle -= slots
        for slot in slots:
            trained_at, longest = self._activity.get(slot, (steps, 0))
            pause = steps - trained_at
            self._activity[slot] = steps + 1, (pause if longest < pause <= self._interval else longest)

    def take_finished(self, steps: int) -> set[Slot]:
        """Return the idle parameters that are not expected to train again after `steps`, and forget them."""
        pausing = {slot for slot, (trained_at, longest) in self._activity.items() if steps - trained_at <= longest}
        finished, self._idle = self._idle - pausing, self._idle & pausing
        return finished
