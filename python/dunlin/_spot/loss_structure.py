"""Classifies the terms of a loss by varying the batch. Unlike a comparison, this tolerates noise and low precision."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import cache, partial
from math import isclose
from random import Random

from .loss_terms import Term, magnitude
from .model import Model
from .normalization import LaneLoss, first_attempt
from .shared_divisors import sites_with_equal_divisors

#: The range of ratios that count as doubling. It excludes the square root and the square of a sum.
_MIN_DOUBLING, _MAX_DOUBLING = 1.5, 2.8
#: The relative rounding error of a term's weight.
_WEIGHT_TOLERANCE = 1e-6


def find_sums(
    model: Model, without_noise: Callable[[], AbstractContextManager[object]]
) -> tuple[set[str], list[LaneLoss]]:
    """Returns the sites of the terms that are sums over the samples, and the losses that were inspected.

    Repeating every sample of a batch doubles a sum, but changes neither a mean nor a penalty on the weights.
    """

    def trace_both() -> list[list[LaneLoss]]:
        return [[_trace(model, batch * copies) for batch in _equal_batches(model, 2)] for copies in (1, 2)]

    with without_noise():
        single, doubled = trace_both()
    sums = {site for site in _sites(single) if _is_sum(_calls(site, single), _calls(site, doubled))}
    # Without noise, a random mask may select nothing, and two passes with dropout agree.
    if zeros := {site for site in _sites(single) if not magnitude(_calls(site, single))}:
        single, doubled = trace_both()
        sums |= {site for site in zeros if _is_sum(_calls(site, single), _calls(site, doubled))}
    return sums, single


def unsplit_terms(model: Model) -> list[Term]:
    """Returns the terms of the loss for all samples."""
    return _trace(model, list(range(len(model.dataset)))).terms


def guess_chunked_sites(model: Model, unsplit: list[Term]) -> frozenset[str]:
    """Returns the sites whose sums seem to be chunks of one mean. Counts can agree by chance, so this needs a check."""
    # The dataset may be sorted, or repeat a few samples, so consecutive samples would give similar batches.
    samples, generator = range(len(model.dataset)), Random(0)
    losses = [_trace(model, generator.sample(samples, max(1, len(samples) // 8))) for _ in range(8)]
    return frozenset(
        site
        for site in sites_with_equal_divisors([unsplit, *(loss.terms for loss in losses)])
        # If all samples have one length, their separate means have equal divisors too, but in every batch.
        if sum(term.site == site for term in unsplit) > 1 and len({term.divisor for term in _calls(site, losses)}) > 1
    )


def find_nonlinear_site(model: Model) -> str | None:
    """Returns a site whose weight differs between batches of equal size, although it is divided by no count."""
    batches = _equal_batches(model, min(4, len(model.dataset) // 2))
    losses = [_trace(model, batch) for batch in batches]
    trace_doubled = cache(partial(_trace, model, batches[0] * 2))
    for site in sorted(_sites(losses)):
        calls = [_calls(site, [loss]) for loss in losses]
        counts = set(map(len, calls))
        # A loop over the samples has a number of calls that depends on the batch, unlike several sums on one line.
        if counts != {1} and counts != {len(_calls(site, [trace_doubled()]))}:
            continue
        for terms in zip(*calls, strict=True):
            weights = [term.coefficient for term in terms]
            is_constant = isclose(min(weights), max(weights), rel_tol=_WEIGHT_TOLERANCE)
            if not is_constant and not any(term.is_scaled for term in terms):
                return site
    return None


def _is_sum(single: list[Term], doubled: list[Term]) -> bool:
    # Noise can double the value of a mean too, so the weights must agree: a sum keeps its own, and means that are added
    # up in a loop double theirs.
    factor = 1 if all(term.is_sum for term in single) and len(single) == len(doubled) else 2
    weights_agree = isclose(factor * _weight(single), _weight(doubled), rel_tol=_WEIGHT_TOLERANCE)
    value_doubles = _MIN_DOUBLING * magnitude(single) < magnitude(doubled) < _MAX_DOUBLING * magnitude(single)
    return weights_agree and value_doubles


def _weight(terms: list[Term]) -> float:
    return sum(abs(term.coefficient) for term in terms)


def _sites(losses: Iterable[LaneLoss]) -> set[str]:
    return {term.site for loss in losses for term in loss.terms}


def _calls(site: str, losses: Iterable[LaneLoss]) -> list[Term]:
    return [term for loss in losses for term in loss.terms if term.site == site]


def _equal_batches(model: Model, count: int) -> list[list[int]]:
    size = len(model.dataset) // count
    return [list(range(index * size, (index + 1) * size)) for index in range(count)]


def _trace(model: Model, samples: list[int]) -> LaneLoss:
    """Returns the terms that the last stage would report for a micro-batch."""
    with model.dry_run():
        value, target = model.load(0, 0, samples)
        for index in range(len(model) - model.last_layer_reduces):
            value = model.run_layer(index, value)
        return first_attempt(partial(model.run_reductions, value, target), len(samples), 1)[1]
