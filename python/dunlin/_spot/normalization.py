"""Normalizes the loss over the global batch.

Averaging micro-batch losses by sample count is wrong for a term whose denominator depends on the data. A micro-batch
with denominator `d` and a fraction `share` of the samples needs the factor `d / (D * share)`, but the global
denominator `D` is known only after the step.

Each micro-batch therefore weights its loss in proportion to `d`, and the leader rescales the summed gradient. If the
terms need different factors, no single scale is right, and the step is computed again with the exact factors.

A *summed* term adds over the samples instead of averaging them, and needs the factor `1 / share`.

Sums that share a divisor, such as the chunks of a mean over tokens, have one global denominator. It includes the
micro-batches that have only some of them.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass, replace
from math import isclose, isnan
from typing import Any

from torch import Tensor

from .loss_terms import Term, trace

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


def first_attempt(loss: Callable[[], Tensor], samples: int, share: float) -> tuple[Tensor, LaneLoss]:
    """Evaluates a micro-batch's loss and chooses its weight, without knowing the global denominators."""
    value, traced = trace(loss, samples)
    terms = [each.term for each in traced]
    total, sum_of_terms = float(value.detach()), sum(term.coefficient * term.value for term in terms)
    lane = LaneLoss(share, 1.0, abs(total - sum_of_terms) / (max(abs(total), abs(sum_of_terms)) or 1), terms)
    first_term = next((term for term in terms if not term.is_empty), None)
    if first_term and (first_term.is_weighted or first_term.is_scaled) and not lane.has_remainder and share < 1:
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


def global_factors(lanes: list[LaneLoss], normalize: bool, summed: Container[str] = ()) -> list[list[float]]:
    """Returns the factor that each term of each micro-batch needs, given the sites of the `summed` terms."""
    factors = _factors(lanes) if normalize and len(lanes) > 1 else {}
    return [
        [1 / lane.share if term.site in summed else factors.get(id(term), 1.0) for term in lane.terms] for lane in lanes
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


def _factors(lanes: list[LaneLoss]) -> dict[int, float]:
    """Returns the factors of the terms with data-dependent denominators, by the `id` of the term."""
    candidates = [term for lane in lanes for term in lane.terms if term.is_weighted or term.is_scaled]
    sites = sorted({term.site for term in candidates})
    if not any({term.site for term in lane.terms}.issuperset(sites) for lane in lanes):
        # The sites may be alternative branches that compute the same term.
        if all(term.size == term.full_size and not (term.is_scaled or term.is_empty) for term in candidates):
            return {}
        raise UnalignedTerms(" and ".join(sites))
    factors: dict[int, float] = {}
    for calls in _linked_calls(lanes):
        factors |= _shared_divisor_factors(lanes, calls)
    others = [replace(lane, terms=[term for term in lane.terms if id(term) not in factors]) for lane in lanes]
    return factors | _aligned_factors(others, sites)


def _linked_calls(lanes: list[LaneLoss]) -> list[set[object]]:
    """Groups the calls of sums that have a common division, or the same divisors in some micro-batch."""
    groups: dict[object, set[object]] = {}
    for index, lane in enumerate(lanes):
        for term in (term for term in lane.terms if term.division):
            # Divisions in different iterations stay apart. Linking them would pass the comparison with PyTorch, but
            # fail in a later step whose micro-batches have no iteration in common.
            iteration = term.iteration if term.division == term.call else None
            keys = term.call, term.division, (index, iteration, term.divisor_ids)
            *others, largest = sorted((groups.setdefault(key, {key}) for key in keys), key=len)
            for other in (other for other in others if other is not largest):
                largest |= other
                groups |= dict.fromkeys(other, largest)
    return list({id(group): group for group in groups.values()}.values())


def _shared_divisor_factors(lanes: list[LaneLoss], calls: Container[object]) -> dict[int, float]:
    """Returns the factors of these `calls`, if they differ between micro-batches but have one divisor in each."""
    parts = [(lane.share, [term for term in lane.terms if term.division and term.call in calls]) for lane in lanes]
    parts = [(share, terms) for share, terms in parts if terms]
    is_shared = all(term.divisor_ids == terms[0].divisor_ids for _, terms in parts for term in terms)
    is_aligned = len({tuple(term.call for term in terms) for _, terms in parts}) == 1
    total = sum(terms[0].divisor for _, terms in parts if not terms[0].is_empty)
    if is_aligned or not is_shared or isnan(total) or not any(terms[0].is_scaled for _, terms in parts):
        return {}
    return {id(term): (term.divisor / total if total else 1.0) / share for share, terms in parts for term in terms}


def _aligned_factors(lanes: list[LaneLoss], sites: Container[str]) -> dict[int, float]:
    """Returns the factors of the terms at these `sites`, which each have their own denominator."""
    # The loss may skip a term that has no samples.
    groups: dict[tuple[str, int], dict[int, list[tuple[float, Term]]]] = {}
    for index, lane in enumerate(lanes):
        for term in (term for term in lane.terms if term.site in sites):
            groups.setdefault(term.call, {}).setdefault(index, []).append((lane.share, term))
    factors = {}
    for (site, _), by_lane in groups.items():
        calls = by_lane.values()
        if len(set(map(len, calls))) > 1:
            raise UnalignedTerms(site)
        for instances in zip(*calls, strict=True):
            is_scaled = any(term.is_scaled for _, term in instances)
            if is_scaled or any(term.is_weighted for _, term in instances):
                total = sum(_denominator(term, is_scaled) for _, term in instances if not term.is_empty)
                for share, term in instances:
                    factors[id(term)] = (_denominator(term, is_scaled) / total if total else 1.0) / share
    return factors


def _denominator(term: Term, is_scaled: bool) -> float:
    return term.size / abs(term.coefficient) if is_scaled else term.size
