"""Finds the sums of a loss that share a divisor, such as the chunks of a mean over tokens.

They have one global denominator, which includes the micro-batches that compute only some of them. Micro-batches alone
cannot always show this: if each has one sum from another iteration of a loop, the sums may be chunks of one mean or
separate tasks. An unsplit batch has both sums, so `LossPolicy` stores what it has shown.
"""

from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from math import isnan

from .loss_terms import Term

#: Sums that share a divisor, by the index of their micro-batch.
SumGroup = dict[int, list[Term]]


def group_sums(batches: Sequence[list[Term]], chunked: Container[str]) -> list[SumGroup]:
    """Groups the sums that each micro-batch divides by one count. All sums at a `chunked` site belong together."""
    sums = [[term for term in terms if _has_scalar_divisor(term)] for terms in batches]
    parents: dict[Hashable, Hashable] = {}

    def root(key: Hashable) -> Hashable:
        while (parent := parents.setdefault(key, key)) != key:
            parents[key], key = parents[parent], parent
        return key

    # A loop over several chunked means repeats one call. Its sums are matched by the order of their divisors.
    ordinals: dict[Hashable, dict[int, dict[tuple[int, ...], int]]] = {}
    for index, terms in enumerate(sums):
        for term in terms:
            seen = ordinals.setdefault(term.call, {}).setdefault(index, {})
            seen.setdefault(term.divisor_ids, len(seen))
            if term.site in chunked:
                parents[root((index, term.divisor_ids))] = root(term.site)
    for call, by_batch in ordinals.items():
        can_match = len(set(map(len, by_batch.values()))) == 1
        for index, seen in by_batch.items():
            for divisor_ids, ordinal in seen.items():
                parents[root((index, divisor_ids))] = root((call, ordinal if can_match else 0))

    groups: dict[Hashable, SumGroup] = {}
    for index, terms in enumerate(sums):
        for term in terms:
            groups.setdefault(root((index, term.divisor_ids)), {}).setdefault(index, []).append(term)
    return [group for group in groups.values() if _is_one_mean(group, chunked)]


def _is_one_mean(group: SumGroup, chunked: Container[str]) -> bool:
    return any(terms[0].is_scaled for terms in group.values()) and all(
        _all_equal(term.divisor for term in terms)
        and _all_equal(term.divisor_ids for term in terms if term.site not in chunked)
        for terms in group.values()
    )


def chunked_sites(terms: list[Term]) -> frozenset[str]:
    """Returns the sites at which a batch computes sums in several iterations, and divides all by the same count."""
    return _sites_with_one(terms, lambda term: term.divisor_ids) - _sites_with_one(terms, lambda term: term.iteration)


def sites_with_equal_divisors(batches: Sequence[list[Term]]) -> frozenset[str]:
    """Returns the sites whose divisors have one value in each batch, as when each chunk recomputes the count."""
    computed = frozenset(term.site for terms in batches for term in terms)
    return computed.difference(*map(sites_with_unequal_divisors, batches))


def sites_with_unequal_divisors(terms: list[Term]) -> set[str]:
    """Returns the sites of a batch that cannot be chunks of one mean."""
    return {term.site for term in terms} - _sites_with_one(terms, lambda term: term.divisor)


def independent_sites(terms: list[Term]) -> frozenset[str]:
    """Returns the sites of a batch whose denominators depend on the data, and are not shared with another site."""
    by_divisor: dict[tuple[int, ...], set[str]] = {}
    for term in filter(_has_scalar_divisor, terms):
        by_divisor.setdefault(term.divisor_ids, set()).add(term.site)
    shared = {site for sites in by_divisor.values() if len(sites) > 1 for site in sites}
    return frozenset(term.site for term in terms if term.has_variable_denominator) - shared


def _sites_with_one(terms: list[Term], key: Callable[[Term], Hashable]) -> frozenset[str]:
    """Returns the sites whose terms are all sums that are divided by a count, and have the same `key`."""
    keys: dict[str, set[Hashable]] = {}
    for term in terms:
        keys.setdefault(term.site, set()).add(key(term) if term.is_scaled and _has_scalar_divisor(term) else None)
    return frozenset(site for site, found in keys.items() if len(found) == 1 and None not in found)


def _has_scalar_divisor(term: Term) -> bool:
    return bool(term.divisor_ids) and not isnan(term.divisor)


def _all_equal(values: Iterable[Hashable]) -> bool:
    return len(set(values)) <= 1
