"""The ways in which the leader can combine the losses of micro-batches. `step_loss` implements them."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any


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

    @property
    def is_mean(self) -> bool:
        """Whether the loss is a mean over samples or tokens, as far as is known."""
        return self.gather is not Gather.ALWAYS and not self.summed

    def encode(self) -> list[Any]:
        """Returns the fields as JSON data. Checkpoints store it."""
        return [self.normalize, self.gather.name, sorted(self.summed)]

    @staticmethod
    def decode(fields: list[Any]) -> "LossPolicy":
        """Reverses `encode`."""
        normalize, gather, summed = fields
        return LossPolicy(normalize, Gather[gather], frozenset(summed))
