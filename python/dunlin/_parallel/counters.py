"""Finds the script's own step counters, which lag on a late joiner because its loops have skipped batches."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.optim import lr_scheduler

from .._references import NAMESPACES, Named, is_library, package_of
from .loops import loop_variables
from .replica import Replica

#: The search follows this many attributes or keys, as in ``self.callbacks[0].step``, and skips larger objects.
_MAX_DEPTH, _MAX_ITEMS = 3, 256
#: A longer list is taken for data.
_MAX_LIST_ITEMS = 16
#: The value of a counter before its first assignment.
_UNASSIGNED = -1

Integers = dict[str, int]


def find_integers(replica: Replica) -> Integers:
    """Return the integers in the variables of the script's active functions and in the joined models, by path."""
    found: list[tuple[str, int]] = []
    frame = inspect.currentframe()
    while frame is not None:
        if _belongs_to_script(frame.f_globals.get("__name__")):
            for name, value in list(frame.f_locals.items()):
                found += islice(_integers(name, value), _MAX_ITEMS)
                # A scheduler's count matters only to a script that reads it, because its rates are copied.
                if "last_epoch" in frame.f_code.co_names and type(value).__module__ == lr_scheduler.__name__:
                    found += _integers(f"{name}.last_epoch", vars(value).get("last_epoch"))
            found += [(name, _UNASSIGNED) for name in loop_variables(frame.f_code) if name not in frame.f_locals]
        frame = frame.f_back
    for name, module in replica.modules().items():
        found += _integers(f"model.{name}".removesuffix("."), module, depth=1)
    return dict(reversed(found))  # The innermost function wins if several use a name.


def find_lagging(own: Integers, others: Integers, counts: Collection[int]) -> list[str]:
    """Return the variables that are behind those of the `others`, and follow one of their `counts` of steps."""
    # A count can start at 0, at 1, or at the value that the script has loaded from a checkpoint.
    values = {*counts, *(count - 1 for count in counts)}
    # A variable that only a loop's body assigns cannot count, but an attribute or item may be created on first use.
    paths = [path for path in others if path in own or not path.isidentifier()]
    lags = {path: others[path] - own.get(path, _UNASSIGNED) for path in paths}
    return sorted(path for path, lag in lags.items() if lag > 0 and (lag in counts or others[path] in values))


def _integers(path: str, value: Any, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, int]]:
    if type(value) is int:
        yield path, value
    elif type(value) is Tensor:
        if value.ndim == 0 and value.dtype in (torch.int32, torch.int64) and not value.is_meta:
            yield path, int(value)
    elif depth > 0:
        for member in _members(path, value):
            yield from _integers(*member, depth - 1)


def _members(path: str, value: object) -> list[Named]:
    """Return the items of a container, or the attributes of a script's object. This calls none of the script's code."""
    if type(value) is list or type(value) is tuple:
        return [(f"{path}[{index}]", item) for index, item in enumerate(value if len(value) <= _MAX_LIST_ITEMS else [])]
    if type(value) is dict:
        members, form = value, "{}[{!r}]"
    elif type(value) in NAMESPACES or (_belongs_to_script(type(value).__module__) and type(value).__dictoffset__):
        members, form = object.__getattribute__(value, "__dict__"), "{}.{}"
    else:
        return []
    items = list(members.items()) if len(members) <= _MAX_ITEMS else []
    return [(form.format(path, key), member) for key, member in items if _is_searched(key)]


def _is_searched(key: object) -> bool:
    """Return whether to follow an attribute or key. `find_integers` lists the submodules of models by name."""
    return type(key) is str and not key.startswith("__") and key != "_modules"


def _belongs_to_script(module: object) -> bool:
    return not is_library(module) and package_of(module) != "tqdm"
