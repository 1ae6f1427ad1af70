"""Stores the weight gradient of a linear layer as its two factors, which are smaller if a micro-batch has few rows.

The pipeline sums four micro-batches as ``(a + b) + (c + d)``. If `c` and `d` stay factored until the last addition,
their sum exists for only one weight at a time. The products and additions are those of dense gradients, so the result
is bitwise the same, and the representation may differ between layouts.
"""

from collections.abc import Iterator

import torch
from torch import Tensor


class FactoredGradient:
    """A flattened matrix product, or a sum of such products, which is computed when its values are needed."""

    def __init__(self, left: Tensor, right: Tensor) -> None:
        self._elements = int(left.shape[0] * right.shape[1])
        self._stored: list[tuple[Tensor, Tensor]] | Tensor = [(left, right)]

    def numel(self) -> int:
        """Returns the number of values in the product."""
        return self._elements

    def dense(self) -> Tensor:
        """Switches to dense storage, and returns it."""
        self._stored = values = next(self.blocks())
        return values

    def blocks(self) -> Iterator[Tensor]:
        """Yields the values, which the caller must not change. Smaller blocks of a product could round differently."""
        if not isinstance(self._stored, list):
            yield self._stored
            return
        total = torch.mm(*self._stored[0])
        for left, right in self._stored[1:]:
            total.add_(torch.mm(left, right))
        yield total.view(-1)

    def add_compact(self, other: object) -> bool:
        """Adds a matrix of the same shape if both are single products. Returns whether they were."""
        ours, theirs = self._stored, other._stored if isinstance(other, FactoredGradient) else None
        if not isinstance(ours, list) or not isinstance(theirs, list) or len(ours) > 1 or len(theirs) > 1:
            return False
        self._stored = ours + theirs
        return True
