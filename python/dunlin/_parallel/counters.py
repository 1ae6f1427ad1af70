"""Finds the script's own step counters, which lag on a late joiner because its loops have skipped batches."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator

from .._references import NAMESPACES, Named, is_library, package_of
from .replica import Replica

#: The search follows this many attributes or keys, as in ``self.state.step``, and skips larger objects.
_MAX_DEPTH, _MAX_ITEMS = 2, 256

Integers = dict[str, int]


def find_integers(replica: Replica) -> Integers:
    """Return the integers in the variables of the script's active functions and in the joined models, by path."""
    found: list[tuple[str, int]] = []
    frame = inspect.currentframe()
    while frame is not None:
        if _belongs_to_script(frame.f_globals.get("__name__")):
            found += [pair for name, value in list(frame.f_locals.items()) for pair in _integers(name, value)]
        frame = frame.f_back
    for name, module in replica.modules().items():
        found += _integers(f"model.{name}".removesuffix("."), module, depth=1)
    return dict(reversed(found))  # The innermost function wins if several use a name.


def find_lagging(own: Integers, others: Integers, counts: Collection[int]) -> list[str]:
    """Return the variables that are behind those of the `others`, and follow one of their `counts` of steps."""
    # A count can start at 0, at 1, or at the value that the script has loaded from a checkpoint.
    values = {*counts, *(count - 1 for count in counts)}
    lags = {path: value - own.get(path, -1) for path, value in others.items()}
    return sorted(path for path, lag in lags.items() if lag > 0 and (lag in counts or others[path] in values))


def _integers(path: str, value: object, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, int]]:
    if type(value) is int:
        yield path, value
    elif depth > 0:
        for member in _members(path, value):
            yield from _integers(*member, depth - 1)


def _members(path: str, value: object) -> list[Named]:
    """Return the items of a dict, or the attributes of a script's object. This calls none of the script's code."""
    if type(value) is dict:
        members, form = value, "{}[{!r}]"
    elif type(value) in NAMESPACES or (_belongs_to_script(type(value).__module__) and type(value).__dictoffset__):
        members, form = object.__getattribute__(value, "__dict__"), "{}.{}"
    else:
        return []
    items = list(members.items()) if len(members) <= _MAX_ITEMS else []
    return [(form.format(path, key), member) for key, member in items if type(key) is str and key[:2] != "__"]


def _belongs_to_script(module: object) -> bool:
    return not is_library(module) and package_of(module) != "tqdm"
