"""The ways in which the leader can combine the losses of micro-batches. `step_loss` implements them."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from .loss_terms import Term
from .shared_divisors import chunked_sites, independent_sites, sites_with_unequal_divisors


class Gather(Enum):
    """When the leader evaluates the loss on the global batch."""

    NEVER = auto()
    IF_NEEDED = auto()
    ALWAYS = auto()


@dataclass(frozen=True)
class LossPolicy:
    """How the leader combines micro-batches. `verification` selects it."""

    #: Whether to normalize loss terms over the global batch, or only to average micro-batches by their sizes.
    normalize: bool = True
    gather: Gather = Gather.NEVER
    #: The sites of the terms that are sums over the samples.
    summed: frozenset[str] = frozenset()
    #: The sites whose sums are all chunks of one mean.
    chunked: frozenset[str] = frozenset()
    #: Sets of sites that one batch has computed with separate denominators. They are not alternatives of one term.
    independent: frozenset[frozenset[str]] = frozenset()

    @property
    def is_mean(self) -> bool:
        """Whether the loss is a mean over samples or tokens, as far as is known."""
        return self.gather is not Gather.ALWAYS and not self.summed

    def learned_from(self, terms: list[Term]) -> "LossPolicy":
        """Returns this policy, updated with the denominators of the `terms` of an unsplit batch."""
        sites, independent = independent_sites(terms), self.independent
        if len(sites) > 1 and not any(sites <= known for known in independent):
            independent |= {sites}
        chunked = (self.chunked | chunked_sites(terms)) - sites_with_unequal_divisors(terms)
        return replace(self, chunked=chunked, independent=independent)

    def candidates(self, fallback: "LossPolicy", guess_chunked: Callable[[], frozenset[str]]) -> Iterator["LossPolicy"]:
        """Yields the policies to check against an unsplit batch, in order of preference. The guess may be slow."""
        yield self
        yield fallback
        if (guessed := replace(self, normalize=True, chunked=self.chunked | guess_chunked())) != self:
            yield guessed

    def has_same_effect(self, other: "LossPolicy") -> bool:
        """Returns whether both policies give the same result for all steps that both accept."""
        return replace(self, independent=other.independent) == other

    def encode(self) -> list[Any]:
        """Returns the fields as JSON data. Checkpoints store it."""
        structure = [sorted(self.chunked), sorted(map(sorted, self.independent))]
        return [self.normalize, self.gather.name, sorted(self.summed), *(structure if any(structure) else [])]

    @staticmethod
    def decode(fields: list[Any]) -> "LossPolicy":
        """Reverses `encode`."""
        normalize, gather, summed, *structure = fields
        chunked, independent = structure or ([], [])
        return LossPolicy(
            normalize, Gather[gather], frozenset(summed), frozenset(chunked), frozenset(map(frozenset, independent))
        )
