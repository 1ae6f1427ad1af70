"""Stores the gradient of an embedding, in which most rows are zero, without those rows.

Every operation gives bitwise the result of the dense one, so the representation may differ between layouts.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

#: The fraction of nonzero rows above which a matrix is stored densely.
_MAX_DENSITY = 0.25
#: The approximate size of the blocks in which a sparse matrix is expanded.
_BLOCK_ELEMENTS = 1 << 17


class _Rows(NamedTuple):
    #: The positions of the rows, in ascending order.
    indices: Tensor
    values: Tensor

    def expand(self, wanted: Tensor) -> Tensor:
        """Returns the rows at the `wanted` positions, which are ascending and include all stored ones."""
        matrix = self.values.new_zeros(len(wanted), self.values.shape[1])
        return matrix.index_copy_(0, torch.searchsorted(wanted, self.indices), self.values)


class SparseRows:
    """A flattened matrix that stores only its nonzero rows, until `dense` is called."""

    def __init__(self, row_count: int, indices: Tensor, values: Tensor) -> None:
        self._shape = row_count, int(values.shape[1])
        self._stored: _Rows | Tensor = _Rows(indices, values)

    @staticmethod
    def compress(matrix: Tensor) -> "SparseRows | Tensor":
        """Flattens a contiguous float32 matrix on the CPU, and drops its zero rows if that is worthwhile."""
        indices = torch.from_numpy(np.flatnonzero(matrix.numpy().view(np.uint32).max(axis=1)))  # -0.0 is not dropped
        if len(indices) > _MAX_DENSITY * len(matrix):
            return matrix.view(-1)
        return SparseRows(len(matrix), indices, matrix[indices])

    @staticmethod
    def from_rows(row_count: int, indices: Tensor, values: Tensor) -> "SparseRows | Tensor":
        """Like `compress`, for a matrix that is zero except for the rows at the ascending `indices`."""
        matrix = SparseRows(row_count, indices, values)
        return matrix.dense() if len(indices) > _MAX_DENSITY * row_count else matrix

    def numel(self) -> int:
        """Returns the number of values, including the zeros."""
        return self._shape[0] * self._shape[1]

    def fields(self) -> tuple[int, Tensor, Tensor] | None:
        """Returns the arguments of the constructor, unless the storage has become dense."""
        return (self._shape[0], *self._stored) if isinstance(self._stored, _Rows) else None

    def dense(self) -> Tensor:
        """Switches to dense storage, and returns it."""
        if isinstance(self._stored, _Rows):
            self._stored = self._stored.expand(torch.arange(self._shape[0], device="cpu")).view(-1)
        return self._stored

    def blocks(self) -> Iterator[Tensor]:
        """Yields the values in consecutive parts, which the caller must not change."""
        if not isinstance(stored := self._stored, _Rows):
            yield stored
            return
        for wanted in torch.arange(self._shape[0], device="cpu").split(_BLOCK_ELEMENTS // self._shape[1] + 1):
            is_inside = (wanted[0] <= stored.indices) & (stored.indices <= wanted[-1])
            yield _Rows(stored.indices[is_inside], stored.values[is_inside]).expand(wanted).view(-1)

    def add_compact(self, other: object) -> bool:
        """Adds a matrix of the same shape if the sum is sparse too. Returns whether it was."""
        ours, theirs = self._stored, other._stored if isinstance(other, SparseRows) else None
        if not isinstance(ours, _Rows) or not isinstance(theirs, _Rows):
            return False
        indices = torch.cat([ours.indices, theirs.indices]).unique()
        if len(indices) > _MAX_DENSITY * self._shape[0]:
            return False
        self._stored = _Rows(indices, ours.expand(indices).add_(theirs.expand(indices)))
        return True
