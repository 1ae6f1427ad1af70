"""Summaries of an optimizer's state and settings, whose comparison shows what a script has changed."""

from collections.abc import Mapping
from numbers import Number
from types import FunctionType

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from .._checksum import checksum
from .codec import is_dense
from .reachable_state import changed_paths, sampled_values

#: For each path in an optimizer's state: its name if it is an entry of a parameter, and a summary of its value.
StateSummaries = dict[str, tuple[str | None, object]]

#: Hashing larger tensors around every callback would slow a step down.
_MAX_HASHED_ELEMENTS = 1 << 14


class _LargeTensor:
    """A sample of a tensor, which also detects in-place operations. A replacement is compared in full."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor, self._sample = tensor, sampled_values(tensor)
        self._version = None if tensor.is_inference() else tensor._version

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _LargeTensor) or self._sample != other._sample:
            return False
        if self._tensor is other._tensor:
            return self._version == other._version
        return checksum(self._tensor) == checksum(other._tensor)

    def __hash__(self) -> int:
        return hash(self._sample)


def state_summaries(optimizer: Optimizer, by_entry: bool = True) -> StateSummaries:
    """Describes the state of an optimizer. Unless it does so `by_entry`, the state of a parameter is one value."""
    paths = {
        parameter: f"state[param_groups[{index}]['params'][{position}]]"
        for index, group in enumerate(optimizer.param_groups)
        for position, parameter in enumerate(group["params"])
    }
    summaries: StateSummaries = {}
    for key, value in optimizer.state.items():
        path = paths.get(key) or (f"state[tensor #{id(key):x}]" if isinstance(key, Tensor) else f"state[{key!r}]")
        if by_entry and isinstance(key, Tensor) and isinstance(value, dict):
            summaries |= {f"{path}[{name!r}]": (name, summarize(entry)) for name, entry in value.items()}
        elif key in paths or not isinstance(value, dict) or value:  # reading a missing key adds an empty dictionary
            summaries[path] = None, summarize(value)
    return summaries


def changed_entries(old: StateSummaries, new: StateSummaries) -> dict[str, str | None]:
    """Returns the name for each path that was added, changed or removed."""
    return {path: (new.get(path) or old[path])[0] for path in changed_paths(old, new)}


def summarize(value: object) -> object:
    """Describes the plain data, dense tensors and functions in a value, in a way that is the same for a copy."""
    if isinstance(value, Tensor):
        if not is_dense(value):
            return None
        return checksum(value) if value.numel() <= _MAX_HASHED_ELEMENTS else _LargeTensor(value)
    if isinstance(value, Mapping):
        return [(summarize(key), summarize(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return list(map(summarize, value))
    if isinstance(value, np.ndarray):
        return value.tobytes()
    if isinstance(value, float | np.floating) and np.isnan(value):
        return "NaN"  # which must equal itself
    if isinstance(value, set):
        return frozenset(value)
    return value if isinstance(value, Number | str | range | FunctionType) else None
