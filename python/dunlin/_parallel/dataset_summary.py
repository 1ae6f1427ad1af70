"""Summarizes the arrays that a dataset holds, so that workers can tell whether their datasets differ.

No sample is loaded. That could have side effects, such as opening a file that loader workers would then share.
"""

from __future__ import annotations

from collections.abc import Iterator, Sized
from math import dist, prod
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, TensorDataset

from .._tensor_summary import norm_and_projection

#: The norm and a fixed projection of each array, by its path in the dataset.
Summary = dict[str, list[float]]

#: An array is summarized from evenly spaced rows, within these limits.
_MAX_ROWS, _MAX_ELEMENTS = 4096, 1 << 18
#: The relative difference that is attributed to rounding, such as in preprocessing on another CPU type.
_TOLERANCE = 1e-4


def summarize(dataset: Any) -> Summary:
    """Return the summary of `dataset`, which is empty if it holds no numeric arrays."""
    samples = ((path, _sample(array)) for path, array in _arrays("dataset", dataset, set()))
    return {path: norm_and_projection([rows]) for path, rows in samples if rows is not None}


def difference(first: Summary, second: Summary) -> str | None:
    """Return the path of an array that is in both summaries and differs, if there is one."""
    for path, values in first.items():
        if dist(values, second.get(path, values)) > _TOLERANCE * values[0]:
            return path
    return None


def _arrays(path: str, dataset: Any, visited: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the arrays and lists that have an entry for each sample of `dataset`, or of a dataset that it wraps."""
    if id(dataset) in visited or not isinstance(dataset, Sized):
        return
    visited.add(id(dataset))
    if isinstance(dataset, Tensor | np.ndarray):
        yield path, dataset
    elif isinstance(dataset, TensorDataset):
        yield from ((f"{path}.tensors[{index}]", tensor) for index, tensor in enumerate(dataset.tensors))
    elif isinstance(dataset, ConcatDataset):
        for index, part in enumerate(dataset.datasets):
            yield from _arrays(f"{path}.datasets[{index}]", part, visited)
    else:
        for name, value in list(getattr(dataset, "__dict__", {}).items()):
            if isinstance(value, Dataset):
                yield from _arrays(f"{path}.{name}", value, visited)
            elif _is_array(value) and len(value) == len(dataset):
                yield f"{path}.{name}", value


def _is_array(value: Any) -> bool:
    return isinstance(value, list | range) or (isinstance(value, Tensor | np.ndarray) and value.ndim > 0)


def _sample(array: Any) -> Tensor | None:
    """Return some rows of `array`, or ``None`` if they are not real numbers."""
    if isinstance(array, Tensor) and (array.layout != torch.strided or array.is_nested or array.is_quantized):
        return None
    count = min(_MAX_ROWS, _MAX_ELEMENTS // max(prod(getattr(array, "shape", ())[1:]), 1) + 1)
    rows = array[:: len(array) // count + 1]
    if isinstance(rows, list | range):
        rows = np.array(rows if all(isinstance(row, int | float | np.number) for row in rows) else None)
    if isinstance(rows, np.ndarray):
        rows = torch.from_numpy(np.array(rows, np.float64)) if rows.dtype.kind in "biuf" else None
    return None if rows is None or rows.is_complex() or rows.is_meta else rows
