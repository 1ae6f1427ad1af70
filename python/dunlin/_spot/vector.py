"""The flat float32 vectors that the pipeline sums and sends. They implement the `Tensor` trait of `crates/pipeline`."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from .codec import Bytes, pack, raw_bytes, unpack
from .factored_gradient import FactoredGradient
from .sparse_rows import SparseRows

_Compact: TypeAlias = SparseRows | FactoredGradient
Chunk: TypeAlias = Tensor | _Compact

_LENGTH_BYTES = 8


class Vector:
    """A concatenation of one-dimensional tensors, which stay where PyTorch has allocated them."""

    def __init__(self, chunks: Iterable[Chunk]) -> None:
        self._chunks: list[Chunk] = []
        self._offsets = [0]
        for chunk in chunks:
            if length := chunk.numel():
                self._chunks.append(chunk)
                self._offsets.append(self._offsets[-1] + length)

    def __len__(self) -> int:
        return self._offsets[-1]

    def slice(self, start: int, end: int) -> "Vector":
        """Returns a view of a range."""
        return Vector(self._views(start, end))

    def dense(self) -> "Vector":
        """Switches all chunks to dense storage, and returns a view of it."""
        return Vector(map(_dense, self._chunks))

    def flatten(self, start: int = 0, end: int | None = None) -> Tensor:
        """Returns a range of the values as one tensor. It is a view if they are in one chunk, and otherwise a copy."""
        chunks = list(map(_dense, self._views(start, len(self) if end is None else end)))
        if len(chunks) <= 1:
            return chunks[0] if chunks else torch.empty(0, dtype=torch.float32)
        device = max(chunks, key=Tensor.numel).device
        return torch.cat([chunk.to(device) for chunk in chunks])

    def copy(self) -> "Vector":
        """Returns a vector that shares no memory with this one."""
        return Vector(_dense(chunk).clone() for chunk in self._chunks)

    def add(self, other: "Vector") -> None:
        """Adds a vector of the same length in place."""
        for target, source in self._aligned_with(other):
            if isinstance(target, _Compact) and target.add_compact(source):
                continue
            values, start = _dense(target), 0
            if not isinstance(source, _Compact):
                values.add_(source if values.is_cpu and source.is_cpu else source.to(values.device))
                continue
            for block in source.blocks():
                values[start : start + len(block)].add_(block.to(values.device))
                start += len(block)

    def overwrite(self, other: "Vector") -> None:
        """Copies the values of a vector of the same length."""
        for target, source in self._aligned_with(other):
            _dense(target).copy_(_dense(source))

    def append(self, other: "Vector") -> None:
        """Appends a view of another vector."""
        length = len(self)
        self._offsets += [length + offset for offset in other._offsets[1:]]
        self._chunks += other._chunks

    def encode(self) -> list[Bytes]:
        """Returns the parts of a message: the dense values, the packed sparse chunks, and the size of the latter."""
        parts, sparse, position = [], [], 0
        for chunk in self._chunks:
            if isinstance(chunk, SparseRows) and (fields := chunk.fields()):
                sparse.append([position, *fields])
            else:
                parts.append(raw_bytes(_dense(chunk)))
                position += chunk.numel()
        packed = pack(sparse) if sparse else np.zeros(0, np.uint8)
        return [*parts, packed, np.frombuffer(len(packed).to_bytes(_LENGTH_BYTES, "little"), np.uint8)]

    @staticmethod
    def decode(message: Bytes) -> "Vector":
        """Reverses `encode`, without copying the dense values. An empty message gives an empty vector."""
        dense_end = len(message) - _LENGTH_BYTES - int.from_bytes(message[-_LENGTH_BYTES:].tobytes(), "little")
        values = (
            torch.from_numpy(message[:dense_end].view(np.float32)) if dense_end > 0 else torch.empty(0, device="cpu")
        )
        packed = message[dense_end:-_LENGTH_BYTES].copy()  # the copy is aligned
        chunks: list[Chunk] = []
        start = 0
        for position, *fields in unpack(packed) if len(packed) else []:
            chunks += [values[start:position], SparseRows(*fields)]
            start = position
        return Vector([*chunks, values[start:]])

    def _views(self, start: int, end: int) -> list[Chunk]:
        first, last = bisect_right(self._offsets, start) - 1, bisect_left(self._offsets, end)
        views = self._chunks[first:last]
        if len(views) == 1 and end - start < self._offsets[last] - self._offsets[first]:
            return [_dense(views[0])[start - self._offsets[first] : end - self._offsets[first]]]
        if views and end < self._offsets[last]:
            views[-1] = _dense(views[-1])[: end - self._offsets[last - 1]]
        if views and start > self._offsets[first]:
            views[0] = _dense(views[0])[start - self._offsets[first] :]
        return views

    def _aligned_with(self, other: "Vector") -> Iterator[tuple[Chunk, Chunk]]:
        if self._offsets == other._offsets:
            return zip(self._chunks, other._chunks, strict=True)
        ranges = pairwise(sorted({*self._offsets, *other._offsets}))
        return ((self._views(*bounds)[0], other._views(*bounds)[0]) for bounds in ranges)


def _dense(chunk: Chunk) -> Tensor:
    return chunk.dense() if isinstance(chunk, _Compact) else chunk
