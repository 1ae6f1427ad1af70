"""Stores the weight gradient of a linear layer as its two factors, which are smaller if a micro-batch has few rows.

The pipeline sums four micro-batches as ``(a + b) + (c + d)``. If `c` and `d` stay factored until the last addition,
their sum exists for only one weight at a time. The products and additions are those of dense gradients, so the result
is bitwise the same, and the representation may differ between layouts.

A very large product, such as that of a language model's head, is computed in blocks of rows if that changes no bit. It
can then be added to a sum without a temporary copy.
"""

from collections.abc import Iterator
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor

from .allocator import MAX_HEAP_BYTES, release_free_memory

#: The approximate size of a block.
_BLOCK_ELEMENTS = 1 << 19
#: The width of a block and its first row are multiples of this, which suits the tiles of matrix kernels.
_TILE = 64

#: The shape and the strides of a matrix.
_Layout = tuple[tuple[int, ...], tuple[int, ...]]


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
        if not isinstance(products := self._stored, list):
            return products
        if 4 * self._elements > MAX_HEAP_BYTES:
            release_free_memory()  # the result cannot reuse what the activations have freed
        blocks, (left, right) = _exact_blocks(products), products[0]
        values = left.new_empty(len(left), right.shape[1])
        for rows in blocks:
            _sum(products, rows, values[rows])
        self._stored = flat = values.view(-1)
        return flat

    def blocks(self) -> Iterator[Tensor]:
        """Yields the values in consecutive parts, which the caller must not change."""
        if not isinstance(products := self._stored, list):
            yield products
            return
        for rows in _exact_blocks(products):
            yield _sum(products, rows).view(-1)

    def add_compact(self, other: object) -> bool:
        """Adds a matrix of the same shape if both are single products. Returns whether they were."""
        ours, theirs = self._stored, other._stored if isinstance(other, FactoredGradient) else None
        if not isinstance(ours, list) or not isinstance(theirs, list) or len(ours) > 1 or len(theirs) > 1:
            return False
        self._stored = ours + theirs
        return True


def _sum(products: list[tuple[Tensor, Tensor]], rows: slice, out: Tensor | None = None) -> Tensor:
    """Returns some rows of the sum of `products`."""
    (left, right), *others = products
    total = torch.mm(left[rows], right, out=out)
    for left, right in others:
        total.add_(torch.mm(left[rows], right))
    return total


def _exact_blocks(products: list[tuple[Tensor, Tensor]]) -> list[slice]:
    """Returns the ranges of rows in which to compute `products`."""
    height, width = len(products[0][0]), products[0][1].shape[1]
    if 4 * height * width > MAX_HEAP_BYTES and width % _TILE == 0:
        layouts = (tuple((factor.shape, factor.stride()) for factor in factors) for factors in products)
        if all(_are_blocks_exact(pair, torch.get_num_threads()) for pair in layouts):
            return _row_blocks(height, width)
    return [slice(None)]


def _row_blocks(height: int, width: int) -> list[slice]:
    """Splits the rows of a matrix. The last block includes the remainder, for which another kernel might be chosen."""
    step = _TILE * (_BLOCK_ELEMENTS // (_TILE * width) + 1)
    return [slice(*bounds) for bounds in pairwise([0, *range(step, height - step + 1, step), height])]


@cache
def _are_blocks_exact(layouts: tuple[_Layout, ...], _threads: int) -> bool:
    """Returns whether the blocks of a product of random factors are bitwise those of the whole product.

    A kernel's order of additions depends on the layouts and the number of threads, but not on the values.
    """
    generator = torch.Generator().manual_seed(0)
    left, right = (torch.empty_strided(*layout, dtype=torch.float32, device="cpu") for layout in layouts)
    left.uniform_(-1, 0, generator=generator)
    right.uniform_(-1, 1, generator=generator)
    right[:, 0] = 0  # reveals the sign of a sum of negative zeros
    whole = torch.mm(left, right).view(torch.int32)
    return all(
        torch.equal(torch.mm(left[rows], right).view(torch.int32), whole[rows]) for rows in _row_blocks(*whole.shape)
    )
