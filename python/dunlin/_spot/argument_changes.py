"""Repeats a skipped block's changes to the Python objects in its arguments, such as a flag for later blocks.

This covers the containers and helper objects that a pass creates. Those that outlive it are `local_state`.
The objects of known libraries are left alone, such as a key-value cache, in which each block has its own entry.
"""

from collections import deque
from collections.abc import Callable, Container
from enum import Enum
from typing import Any

import numpy as np

from .._references import MISSING, NAMESPACES, is_library, slots_of
from .codec import describe
from .nested import LEAF_TYPES
from .watchers import assign_attribute, assign_item, has_same_items, replace_items

_COLLECTIONS = (list, set, deque)
#: The size up to which the items of a container are searched.
_MAX_SEARCHED_ITEMS = 256

#: The positional and keyword arguments of a call.
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class ArgumentSnapshot:
    """Shallow copies of the mutable objects in some arguments, except for those whose `id` is in `long_lived`."""

    def __init__(self, arguments: Arguments, long_lived: Container[int]) -> None:
        self._saved = [(path, live, _contents(live)) for path, live in _find_mutable(arguments, long_lived).items()]

    def describe_changes(self) -> Any:
        """Returns the changes as JSON data. Raises `TypeError` if a new value cannot be sent to another process."""
        changes: list[list[Any]] = []
        for path, live, old in self._saved:
            new = _contents(live)
            if isinstance(old, dict):
                changes += [[path, key] for key in old if key not in new]
                changes += [[path, key, _plain(item)] for key, item in new.items() if old.get(key, MISSING) is not item]
            elif isinstance(old, bytes):
                changes += [] if old == new else [[path, None, live.tolist()]]
            elif not has_same_items(old, new):
                kept = len(old) if not isinstance(live, set) and has_same_items(old, new[: len(old)]) else 0
                changes.append([path, kept, list(map(_plain, new[kept:]))])
        return [describe(change, []) for change in changes]


def apply_changes(
    changes: list[Any], arguments: Arguments, long_lived: Container[int], construct: Callable[[Any], Any]
) -> None:
    """Applies the result of `describe_changes`. `construct` reverses `codec.describe`."""
    objects = _find_mutable(arguments, long_lived) if changes else {}
    for path, key, *new in map(construct, changes):
        if isinstance(live := objects[path], _COLLECTIONS):
            replace_items(live, list(live)[:key] + new[0])
        elif isinstance(live, np.ndarray):
            live[...] = new[0]
        else:
            assign = assign_item if isinstance(live, dict) else assign_attribute
            assign(live, key, new[0] if new else MISSING)


def _find_mutable(arguments: Arguments, long_lived: Container[int]) -> dict[str, Any]:
    """Returns the containers, arrays and helper objects by their paths."""
    found, visited = {}, set()
    pending = deque((str(name), value) for name, value in [*enumerate(arguments[0]), *arguments[1].items()])
    while pending:
        path, value = pending.popleft()
        if isinstance(value, LEAF_TYPES) or id(value) in long_lived or id(value) in visited:
            continue
        visited.add(id(value))
        if isinstance(value, (dict, np.ndarray, *_COLLECTIONS, *NAMESPACES)) or not is_library(type(value).__module__):
            found[path] = value
        elif not isinstance(value, tuple):
            continue
        if not isinstance(value, set | np.ndarray) and len(contents := _contents(value)) <= _MAX_SEARCHED_ITEMS:
            items = contents.items() if isinstance(contents, dict) else enumerate(contents)
            pending += [(f"{path}/{key}", item) for key, item in items]
    return found


def _contents(value: Any) -> Any:
    """Returns a copy of the items or attributes of an object, or the bytes of an array."""
    if isinstance(value, (tuple, *_COLLECTIONS)):
        return list(value)
    if isinstance(value, np.ndarray):
        return value.tobytes()
    return dict(value) if isinstance(value, dict) else {**getattr(value, "__dict__", {}), **slots_of(value)}


def _plain(value: Any) -> Any:
    if isinstance(value, Enum):  # `describe` would take an `IntEnum` for a number
        raise TypeError(f"a {type(value).__name__} cannot be sent to another process")
    return value.item() if isinstance(value, np.generic) else value
