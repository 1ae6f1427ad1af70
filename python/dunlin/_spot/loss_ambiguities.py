"""Finds the micro-batches whose terms do not show how to normalize them. Only an unsplit batch can confirm that."""

from collections import Counter
from collections.abc import Hashable, Iterator
from typing import NamedTuple

from .loss_terms import Term
from .normalization import LaneLoss, possible_alternatives
from .shared_divisors import group_sums


class Ambiguity(NamedTuple):
    """An assumption that normalization makes."""

    #: What the loss depends on. It also identifies the ambiguity across steps.
    description: str
    #: Two micro-batches whose union shows whether the assumption holds.
    lane: int
    other_lane: int


def find_ambiguities(losses: list[LaneLoss]) -> Iterator[Ambiguity]:
    """Yields the ambiguities among some micro-batches."""
    first_calls: dict[str, tuple[int, Term]] = {}
    for lane, loss in enumerate(losses):
        for term in loss.terms:
            first_lane, first = first_calls.setdefault(term.site, (lane, term))
            if term.has_variable_denominator and term.distinct_values != first.distinct_values and lane != first_lane:
                yield Ambiguity(f"the result of `unique` before `{term.site}`", lane, first_lane)
            if term.ambiguous_counts:
                description = f"a division of `{term.site}` by the Python number 1 ({term.ambiguous_counts})"
                yield Ambiguity(description, lane, (lane + 1) % len(losses))
    for site, other in possible_alternatives(losses):
        description = f"a condition under which micro-batches compute either `{site}` or `{other}`"
        yield Ambiguity(description, first_calls[site][0], first_calls[other][0])
    yield from _skipped_means(losses)


def _skipped_means(losses: list[LaneLoss]) -> Iterator[Ambiguity]:
    """Finds the means that only some micro-batches compute. Normalization assumes that the others have no samples."""
    groups = group_sums([loss.terms for loss in losses], chunked=())
    group_of = {id(term): index for index, group in enumerate(groups) for terms in group.values() for term in terms}
    # How often each micro-batch computes a group of sums or another call.
    counts: dict[Hashable, Counter[int]] = {index: Counter(group.keys()) for index, group in enumerate(groups)}
    first_calls: dict[Hashable, tuple[str, int]] = {}
    for lane, loss in enumerate(losses):
        for term in loss.terms:
            key: Hashable = group_of.get(id(term), term.call)
            if id(term) not in group_of:
                counts.setdefault(key, Counter())[lane] += 1
            if term.has_variable_denominator:
                first_calls[key] = min(term.call, first_calls.get(key, term.call))
    sites = [{term.site for term in loss.terms} for loss in losses]
    for key, (site, iteration) in first_calls.items():
        [(fullest, most)] = counts[key].most_common(1)
        for lane in (lane for lane in range(len(losses)) if counts[key][lane] < most):
            skipped = f"`{site}` in iteration {iteration}" if site in sites[lane] else f"`{site}`"
            yield Ambiguity(f"a condition under which some micro-batches skip {skipped}", lane, fullest)
