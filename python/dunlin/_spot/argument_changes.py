"""Repeats a skipped block's changes to the Python objects in its arguments, such as a flag for later blocks.

This covers the dicts, lists, sets and attributes that a pass creates. Objects that outlive it are `local_state`.
"""

from collections.abc import Callable, Container
from contextlib import suppress
from typing import Any

import numpy as np
from torch import Tensor

from .codec import describe
from .module_state import MISSING
from .watchers import assign_item, has_same_items, replace_items

_IMMUTABLE = (Tensor, int, float, str, type(None))
#: The number of levels that are searched in each argument, and the size up to which a container is searched.
_MAX_DEPTH, _MAX_SEARCHED_ITEMS = 3, 64

#: The positional and keyword arguments of a call.
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class ArgumentSnapshot:
    """Shallow copies of the containers in some arguments, except for those whose `id` is in `long_lived`."""

    def __init__(self, arguments: Arguments, long_lived: Container[int]) -> None:
        self._saved = {
            path: (live, dict(live) if isinstance(live, dict) else list(live))
            for path, live in _containers(arguments, long_lived).items()
        }

    def describe_changes(self) -> list[Any]:
        """Returns the changes as JSON data. It omits new values that are neither scalars, tensors nor containers."""
        changes: list[list[Any]] = []
        for path, (live, saved) in self._saved.items():
            if isinstance(saved, dict):
                changes += [[path, key] for key in saved if key not in live]
                changes += [[path, key, new] for key, new in live.items() if saved.get(key, MISSING) is not new]
            elif not has_same_items(saved, live):
                kept = len(saved) if has_same_items(saved, list(live)[: len(saved)]) and isinstance(live, list) else 0
                changes.append([path, kept, list(live)[kept:]])
        described = []
        for change in changes:
            with suppress(TypeError):
                described.append(describe([it.item() if isinstance(it, np.generic) else it for it in change], []))
        return described


def apply_changes(
    changes: list[Any], arguments: Arguments, long_lived: Container[int], construct: Callable[[Any], Any]
) -> None:
    """Applies the result of `describe_changes`. `construct` reverses `codec.describe`."""
    containers = _containers(arguments, long_lived) if changes else {}
    for path, key, *new in map(construct, changes):
        if isinstance(live := containers.get(path), dict):
            assign_item(live, key, new[0] if new else MISSING)
        elif live is not None:
            replace_items(live, list(live)[:key] + new[0])


def _containers(arguments: Arguments, long_lived: Container[int]) -> dict[str, Any]:
    """Returns the mutable containers by their paths. An argument that is an object counts as its attributes."""
    found = {}

    def search(path: str, value: Any, depth: int) -> None:
        if isinstance(value, _IMMUTABLE) or id(value) in long_lived or depth == _MAX_DEPTH:
            return
        if isinstance(value, dict | list | set):
            found[path] = value
        if isinstance(value, dict | list | tuple) and len(value) <= _MAX_SEARCHED_ITEMS:
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                search(f"{path}/{key}", item, depth + 1)
        elif depth == 0 and not callable(value):
            search(path, getattr(value, "__dict__", None), depth)

    for name, argument in [*enumerate(arguments[0]), *arguments[1].items()]:
        search(str(name), argument, 0)
    return found
