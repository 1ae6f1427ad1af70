"""Decides when the leader must compare the loss with plain PyTorch again.

The comparison at startup says nothing about a term that is still zero or tiny, as in a warmup or for a rare task, nor
about a function such as ``abs`` or ``clamp`` that is linear only around the initial values.

The policy affects rounding, and depends on the earlier comparisons. The monitor's state is therefore stored with the
last layer, from whose reports a new leader loads it.
"""

import json
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Tensor

from .loss_ambiguities import find_ambiguities
from .loss_policy import LossPolicy
from .normalization import LaneLoss

#: The largest number of distinct samples that are compared with plain PyTorch.
MAX_COMPARED_SAMPLES = 64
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
    #: Samples of the step, starting with that micro-batch.
    samples: list[int]
    #: The sizes of the micro-batches, in that order.
    sizes: list[int]
    #: Whether the step was committed without the comparison, because the leader had no weights.
    is_postponed: bool = False

    @staticmethod
    def starting_with(first_lanes: Iterable[int], trait: str | None, step: int, samples: Sequence[Tensor]) -> "Trigger":
        """Returns the trigger for a step whose micro-batches have these `samples`."""
        lanes = list(dict.fromkeys([*first_lanes, *range(len(samples))]))
        ordered = [sample for lane in lanes for sample in samples[lane].tolist()]
        sizes = [len(samples[lane]) for lane in lanes[:MAX_COMPARED_SAMPLES]]
        return Trigger(trait, (step, lanes[0]), ordered[:MAX_COMPARED_SAMPLES], sizes)


@dataclass
class Coverage:
    """The traits of a loss, such as its terms, and the steps that comparisons have covered."""

    #: The weight with which each trait was compared, by its description.
    weights: dict[str, float] = field(default_factory=dict)
    latest_step: int = 0

    def record(self, losses: list[LaneLoss]) -> dict[str, int]:
        """Marks the traits of some micro-batches as compared. Returns the new ones, each with a lane that has it."""
        changed: dict[str, int] = {}
        for trait, weight, lane in _traits(losses):
            if weight > _MAX_WEIGHT_GROWTH * self.weights.get(trait, 0):
                self.weights[trait], changed[trait] = weight, lane
        return changed

    def advance(self, step: int, losses: list[LaneLoss], samples: Sequence[Tensor]) -> Trigger | None:
        """Records the micro-batches of a step, and returns the comparison that they need, if any."""
        changed = self.record(losses)
        previous, self.latest_step = self.latest_step, step
        if not changed and (previous >= _latest_routine_step(step) or not is_custom(losses)):
            return None
        return Trigger.starting_with(changed.values(), next(iter(changed), None), step, samples)


@dataclass
class LossMonitor:
    """The owner of the leader's policy, which it updates by repeating the comparison."""

    policy: LossPolicy = field(default_factory=LossPolicy)
    #: The coverage of the whole run, including that of earlier leaders.
    coverage: Coverage = field(default_factory=Coverage)
    #: Returns the policy that the loss needs, given the current one, or `None` to end the comparisons.
    compare: Callable[[Trigger, LossPolicy], LossPolicy | None] | None = None
    exact: bool = True
    has_copy: bool = True

    def __post_init__(self) -> None:
        self._initial_policy = self.policy.encode()
        #: The script may have changed since a checkpoint, so each leader also confirms the policy for itself.
        self._own_coverage = deepcopy(self.coverage)
        self._loaded_step: int | None = None
        #: The comparisons for which a leader without a copy awaits the weights, by trait.
        self._postponed: dict[str | None, Trigger] = {}

    def observe(self, step: int, losses: list[LaneLoss], samples: Sequence[Tensor]) -> None:
        """Inspects the micro-batches of a step, and compares the loss if necessary."""
        if self.compare is None:
            return
        scheduled, own = (coverage.advance(step, losses, samples) for coverage in (self.coverage, self._own_coverage))
        if self.has_copy:
            self.compare_postponed(step)  # an earlier leader may have had no copy
            if scheduled:
                self._update_policy(scheduled)
            if own and own != scheduled and self._update_policy(own):
                _warn_policy_changed()
        elif own:
            self._postponed[own.trait] = own._replace(is_postponed=True)
            warn_not_compared(own)

    def postponed(self, steps: int) -> list[Trigger]:
        """Returns the comparisons of the first `steps` steps that wait for the weights."""
        return [trigger for trigger in self._postponed.values() if trigger.origin[0] < steps]

    def compare_postponed(self, steps: int) -> None:
        """Runs the comparisons for which the weights after `steps` steps are recent enough."""
        for trigger in self.postponed(steps):
            self._update_policy(self._postponed.pop(trigger.trait))

    def encode(self) -> str:
        """Returns the state from which another leader can continue. Checkpoints store it."""
        policies = {"initial": self._initial_policy, "current": self.policy.encode(), "exact": self.exact}
        coverage = {"weights": self.coverage.weights, "step": self.coverage.latest_step}
        return json.dumps(policies | coverage | {"postponed": list(self._postponed.values())})

    def load(self, step: int, encoded: str) -> None:
        """Continues from the state before a step, if this leader is new or the run was rolled back."""
        previous, self._loaded_step = self._loaded_step, step
        if not encoded or previous in (step - 1, step):
            return
        state = json.loads(encoded)
        for trait, origin, samples, sizes, _ in state.get("postponed", []):
            if isinstance(sizes, int):  # older checkpoints have only the first size
                sizes = [sizes, len(samples)]
            self._postponed[trait] = Trigger(trait, tuple(origin), samples, sizes, is_postponed=True)
        policy = LossPolicy.decode(state["current"])
        if state["exact"] == self.exact and self._initial_policy in (state["initial"], state["current"]):
            if policy != self.policy:
                self._own_coverage = Coverage()
            self._initial_policy, self.policy = state["initial"], policy
            self.coverage = Coverage(state["weights"], state["step"])
        elif not policy.has_same_effect(self.policy):
            _warn_policy_changed()

    def _update_policy(self, trigger: Trigger) -> bool:
        """Runs a comparison, and returns whether it has changed the policy."""
        old = self.policy
        if self.compare is None or (new := self.compare(trigger, old)) is None:
            self.compare = None
            return False
        if new.normalize != old.normalize or not new.summed >= old.summed:  # terms of other samples may be affected
            self.coverage.weights, self._own_coverage.weights = {}, {}
        self.policy = new
        return not new.has_same_effect(old)


def is_custom(losses: list[LaneLoss]) -> bool:
    """Returns whether the loss of a step may be more than one mean from PyTorch. A gathered step has no `losses`."""
    return not losses or not all(loss.is_single_function for loss in losses)


def warn_not_compared(trigger: Trigger) -> None:
    """Warns about the trait of a trigger, if it has one."""
    if trait := trigger.trait:
        warnings.warn(
            f"the loss now depends on {trait}, which could not be compared with plain PyTorch. Training differs unless "
            "it is a mean over samples or tokens",
            stacklevel=1,
        )


def _warn_policy_changed() -> None:
    warnings.warn(
        "the loss has changed since it was last compared with plain PyTorch, so micro-batches are now combined "
        "differently. The results may differ from an uninterrupted run",
        stacklevel=1,
    )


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
            if term.has_variable_denominator:
                may_be_skipped.add(term.site)
            # A zero reveals nothing, and a weight that depends on a count varies widely between micro-batches.
            if term.value or term.is_empty:
                yield f"the term `{term.site}`", 1 if term.is_scaled else abs(term.coefficient), lane
    for site, by_lane in signs.items():
        lanes = list(by_lane if site in may_be_skipped else range(len(losses)))
        for lane in lanes:
            if by_lane.get(lane) != by_lane.get(lanes[0]):
                yield f"a sign or condition of `{site}` that differs between micro-batches", 1, lane
    for description, lane, other_lane in find_ambiguities(losses):  # the comparison needs both micro-batches
        yield description, 1, lane
        yield f"{description} (other case)", 1, other_lane
