"""Normalizes the loss over the global batch.

Averaging micro-batch losses by sample count is wrong for a term whose denominator depends on the data. A micro-batch
with denominator `d` and a fraction `share` of the samples needs the factor `d / (D * share)`, but the global
denominator `D` is known only after the step.

Each micro-batch therefore weights its loss in proportion to `d`, and the leader rescales the summed gradient. If the
terms need different factors, no single scale is right, and the step is computed again with the exact factors.

A *summed* term adds over the samples instead of averaging them, and needs the factor `1 / share`.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import combinations
from math import isclose
from typing import Any, NamedTuple

from torch import Tensor

from .loss_policy import LossPolicy
from .loss_terms import Term, magnitude, trace
from .shared_divisors import group_sums

#: Factors that differ by less than this are equal up to float32 rounding.
_TOLERANCE = 1e-6


class UnalignedTerms(ValueError):
    """The terms of one micro-batch cannot be matched with those of another."""

    def __init__(self, site: str) -> None:
        super().__init__(
            f"the loss cannot be normalized over the global batch: its calls of {site} differ between micro-batches. "
            "Compute every term for every batch (a term without samples counts as 0), or use micro_batches=1"
        )


@dataclass
class LaneLoss:
    """The composition of the loss of one *lane*, which is the pipeline's name for a micro-batch within a step."""

    #: The micro-batch's share of the samples.
    share: float
    #: The factor that was applied to the whole loss.
    weight: float
    #: The fraction of the loss that its terms do not account for.
    remainder: float
    terms: list[Term]

    @property
    def has_remainder(self) -> bool:
        """Whether the loss contains anything besides its terms."""
        return not self.remainder <= _TOLERANCE

    @property
    def is_single_function(self) -> bool:
        """Whether the loss is just the mean that one of PyTorch's loss functions returns."""
        is_plain = all(term.is_function and term.coefficient == 1 and not term.is_sum for term in self.terms)
        return is_plain and len(self.terms) == 1 and not self.has_remainder

    def normalized(self, value: float, factors: list[float]) -> float:
        """Returns what the loss `value` becomes when each term is multiplied by its factor."""
        pairs = zip(self.terms, factors, strict=True)
        return value + sum((factor - 1) * term.coefficient * term.value for term, factor in pairs)

    def encode(self) -> list[Any]:
        """Returns the fields as plain data."""
        return [self.share, self.weight, self.remainder, [list(vars(term).values()) for term in self.terms]]

    @staticmethod
    def decode(fields: list[Any]) -> "LaneLoss":
        """Reverses `encode`."""
        share, weight, remainder, terms = fields
        return LaneLoss(share, weight, remainder, [Term(*term) for term in terms])


def step_magnitude(lanes: list[LaneLoss]) -> float:
    """Returns the loss of a step if no terms canceled. They do in `1 - x.mean()`, but their rounding errors remain."""
    return sum(lane.share * magnitude(lane.terms) for lane in lanes)


def first_attempt(
    loss: Callable[[], Tensor], samples: int, share: float, is_detached: bool = False
) -> tuple[Tensor, LaneLoss]:
    """Evaluates a micro-batch's loss and chooses its weight, without knowing the global denominators."""
    value, traced = trace(loss, samples, is_detached=is_detached)
    terms = [each.term for each in traced]
    total, sum_of_terms = float(value.detach()), sum(term.coefficient * term.value for term in terms)
    lane = LaneLoss(share, 1.0, abs(total - sum_of_terms) / (max(abs(total), abs(sum_of_terms)) or 1), terms)
    first_term = next((term for term in terms if not term.is_empty), None)
    if first_term and first_term.has_variable_denominator and not lane.has_remainder and share < 1:
        # The weight is exactly 1 for an ordinary mean.
        lane.weight = _denominator(first_term, first_term.is_scaled) / (first_term.full_size or samples)
    return value, lane


def second_attempt(loss: Callable[[], Tensor], samples: int, factors: list[float]) -> Tensor:
    """Evaluates a micro-batch's loss with each term multiplied by its factor."""
    # A coefficient may be learned, and its own gradient then needs the normalized term.
    value, traced = trace(loss, samples, create_graph=True)
    if len(traced) != len(factors):
        raise ValueError("the loss computed different terms for the same input and seed; make it deterministic")
    for (term, output, coefficient), factor in zip(traced, factors, strict=True):
        weight = coefficient.float() if coefficient.requires_grad else term.coefficient
        value = value + (factor - 1) * weight * output.float()
    return value


def global_factors(lanes: list[LaneLoss], policy: LossPolicy) -> list[list[float]]:
    """Returns the factor that each term of each micro-batch needs."""
    factors: dict[int, float] = {}
    for parts in _global_means(lanes, policy) if policy.normalize and len(lanes) > 1 else []:
        total = sum(part.denominator for part in parts if not part.terms[0].is_empty)
        for lane, denominator, terms in parts:
            factors |= dict.fromkeys(map(id, terms), (denominator / total if total else 1.0) / lanes[lane].share)
    return [
        [1 / lane.share if term.site in policy.summed else factors.get(id(term), 1.0) for term in lane.terms]
        for lane in lanes
    ]


def common_scale(lanes: list[LaneLoss], factors: list[list[float]]) -> float | None:
    """Returns the scale that corrects the first attempt, or `None` if a second attempt is needed."""
    scales = [1 / lane.weight for lane in lanes if lane.has_remainder]
    for lane, lane_factors in zip(lanes, factors, strict=True):
        pairs = zip(lane.terms, lane_factors, strict=True)
        scales += [factor / lane.weight for term, factor in pairs if term.value != 0 or not term.is_empty]
    for candidate in [1.0, *scales[:1]]:
        if all(isclose(scale, candidate, rel_tol=_TOLERANCE) for scale in scales):
            return candidate
    return None


def possible_alternatives(lanes: list[LaneLoss], independent: Iterable[frozenset[str]] = ()) -> list[tuple[str, str]]:
    """Returns the pairs of sites that may be two branches for the same term, because no batch has computed both."""
    seen = {frozenset(term.site for term in lane.terms) for lane in lanes}.union(independent)
    pairs = combinations(sorted(_normalized_sites(lanes)), 2)
    return [pair for pair in pairs if not any(sites.issuperset(pair) for sites in seen)]


def _normalized_sites(lanes: list[LaneLoss]) -> set[str]:
    return {term.site for lane in lanes for term in lane.terms if term.has_variable_denominator}


class _Part(NamedTuple):
    """What one micro-batch contributes to a mean over the global batch."""

    lane: int
    #: Its denominator, up to a factor that is the same for all parts of the mean.
    denominator: float
    terms: list[Term]


def _global_means(lanes: list[LaneLoss], policy: LossPolicy) -> Iterator[list[_Part]]:
    """Yields the parts of each mean whose denominator depends on the data."""
    if alternatives := possible_alternatives(lanes, policy.independent):
        variable = (term for lane in lanes for term in lane.terms if term.has_variable_denominator)
        if any(term.size != term.full_size or term.is_scaled or term.is_empty for term in variable):
            raise UnalignedTerms(" and ".join(alternatives[0]))
        return
    grouped: set[int] = set()
    for group in group_sums([lane.terms for lane in lanes], policy.chunked):
        # Different calls may have different weights, so their coefficients cannot be compared.
        if len({tuple(term.call for term in terms) for terms in group.values()}) > 1:
            grouped.update(id(term) for terms in group.values() for term in terms)
            yield [_Part(lane, terms[0].divisor, terms) for lane, terms in group.items()]
    # Every other call has its own denominator. The loss may skip it in a micro-batch that has no samples for it.
    sites = _normalized_sites(lanes)
    calls: dict[tuple[str, int], dict[int, list[Term]]] = {}
    for index, lane in enumerate(lanes):
        for term in (term for term in lane.terms if term.site in sites and id(term) not in grouped):
            calls.setdefault(term.call, {}).setdefault(index, []).append(term)
    chunk_lanes: dict[str, list[int]] = {}
    for (site, _), by_lane in calls.items():
        lacks_chunk = site in policy.chunked and chunk_lanes.setdefault(site, list(by_lane)) != list(by_lane)
        if lacks_chunk or len(set(map(len, by_lane.values()))) > 1:
            raise UnalignedTerms(site)
        for terms in zip(*by_lane.values(), strict=True):
            if any(term.has_variable_denominator for term in terms):
                is_scaled = any(term.is_scaled for term in terms)
                pairs = zip(by_lane, terms, strict=True)
                yield [_Part(lane, _denominator(term, is_scaled), [term]) for lane, term in pairs]


def _denominator(term: Term, is_scaled: bool) -> float:
    return term.size / abs(term.coefficient) if is_scaled else term.size
