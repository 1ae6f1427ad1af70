"""Decides when the leader must compare the loss with plain PyTorch again.

The comparison at startup says nothing about a term that is still zero or tiny, as in a warmup or for a rare task, nor
about a function such as ``abs`` or ``clamp`` that is linear only around the initial values.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from .normalization import LaneLoss

#: The factor by which the weight of a term may grow before it is compared again.
_MAX_WEIGHT_GROWTH = 10
#: The fraction of a loss from which the part outside its terms cannot be due to rounding, even with 16 bits.
_MIN_REMAINDER = 3e-2
#: Routine comparisons happen at the powers of two between these steps, and then at every multiple of the second.
_FIRST_ROUTINE_STEP, _MAX_ROUTINE_INTERVAL = 8, 1024


class Trigger(NamedTuple):
    """The reason for a comparison, and what it needs to reproduce that."""

    #: The *trait* of the loss that is new or has grown, or `None` for a routine comparison.
    trait: str | None
    #: The step and the lane of the micro-batch that has shown it.
    origin: tuple[int, int]
    #: The samples of the step, starting with that micro-batch.
    samples: list[int]


class LossMonitor:
    """Tracks the traits of a loss, such as its terms. It only records them until `compare` is set."""

    def __init__(self) -> None:
        self.compare: Callable[[Trigger], None] | None = None
        #: The weight with which each trait was compared, by its description.
        self.weights: dict[str, float] = {}
        self._latest_step = 0

    def record(self, losses: list[LaneLoss]) -> dict[str, int]:
        """Marks the traits of some micro-batches as compared. Returns the new ones, each with a lane that has it."""
        changed: dict[str, int] = {}
        for trait, weight, lane in _traits(losses):
            if weight > _MAX_WEIGHT_GROWTH * self.weights.get(trait, 0):
                self.weights[trait], changed[trait] = weight, lane
        return changed

    def observe(self, step: int, losses: list[LaneLoss], samples: list[list[int]]) -> None:
        """Inspects the micro-batches of a step, and calls `compare` if necessary."""
        changed = self.record(losses)
        previous, self._latest_step = self._latest_step, step
        if self.compare is None:
            return
        # A resumed run has passed such a step too, and lacks what the earlier comparisons have found.
        is_due = previous < _latest_routine_step(step) and not all(loss.is_single_function for loss in losses)
        if changed or is_due:
            lanes = list(dict.fromkeys([*changed.values(), *range(len(samples))]))
            ordered = [sample for lane in lanes for sample in samples[lane]]
            self.compare(Trigger(next(iter(changed), None), (step, lanes[0]), ordered))


def _latest_routine_step(step: int) -> int:
    if step < _FIRST_ROUTINE_STEP:
        return 0
    return step - step % min(1 << step.bit_length() - 1, _MAX_ROUTINE_INTERVAL)


def _traits(losses: list[LaneLoss]) -> Iterator[tuple[str, float, int]]:
    """Yields the description and the weight of each trait of a step's loss, and a micro-batch that shows it."""
    signs: dict[str, dict[int, set[bool]]] = {}
    may_be_skipped = set()
    for lane, loss in enumerate(losses):
        if loss.remainder > _MIN_REMAINDER:
            yield "a part that is neither a mean nor a sum", 1, lane
        for term in loss.terms:
            signs.setdefault(term.site, {}).setdefault(lane, set()).add(term.coefficient > 0)
            if term.is_weighted or term.is_scaled:
                may_be_skipped.add(term.site)
            # A zero reveals nothing, and a weight that depends on a count varies widely between micro-batches.
            if term.value or term.is_empty:
                yield f"the term `{term.site}`", 1 if term.is_scaled else abs(term.coefficient), lane
    for site, by_lane in signs.items():
        lanes = list(by_lane if site in may_be_skipped else range(len(losses)))
        for lane in lanes:
            if by_lane.get(lane) != by_lane.get(lanes[0]):
                yield f"a sign or condition of `{site}` that differs between micro-batches", 1, lane
