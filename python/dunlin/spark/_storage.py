"""The form in which Spark transfers and saves a model: a NumPy archive, divided into the rows of a DataFrame."""

from __future__ import annotations

import io
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

Arrays = dict[str, NDArray[Any]]

SCHEMA = "index int, chunk binary"
_CHUNK_BYTES = 8 << 20


def to_rows(arrays: dict[str, Any]) -> list[tuple[int, bytes]]:
    """Serializes `arrays` as rows of `SCHEMA`."""
    archive = io.BytesIO()
    np.savez(archive, **arrays)
    archive.seek(0)
    return list(enumerate(iter(lambda: archive.read(_CHUNK_BYTES), b"")))


def from_rows(rows: Iterable[Any]) -> Arrays:
    """Restores the arrays from their rows, which may be in any order."""
    data = b"".join(chunk for _, chunk in sorted(rows, key=lambda row: row[0]))
    return dict(np.load(io.BytesIO(data), allow_pickle=False)) if data else {}
