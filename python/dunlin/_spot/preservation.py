"""Undoes an extra pass's effects on the Python objects that modules can reach.

This goes further than `module_state`, which must be fast, because a pass with a reverted length rebuilds its table
wherever that is. It leaves the objects of other packages alone, such as a logger that another thread uses.
"""

import random
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from operator import is_
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from .module_state import DICT_TYPES, MISSING

#: The size above which a container is taken for data, and the size up to which its items are searched too.
_MAX_SAVED_ITEMS, _MAX_SEARCHED_ITEMS = 1 << 16, 1 << 8


@contextmanager
def preserved(modules: Collection[nn.Module]) -> Iterator[None]:
    """On exit, restores the attributes, containers, global variables and random generators that `modules` use."""
    packages = {"__main__", *(_package(kind) for module in modules for kind in type(module).__mro__)}
    packages -= {"builtins", "dunlin", "torch"}
    pending: list[Any] = list(modules)
    visited: dict[int, object] = {}
    with ExitStack() as restorations:
        while pending:
            if id(value := pending.pop()) not in visited:
                visited[id(value)] = value
                pending += _save(value, packages, restorations)
        yield


def _save(value: Any, packages: set[str], restorations: ExitStack) -> Iterable[Any]:
    """Schedules the restoration of one object, and returns the objects that it refers to."""
    if type(value) in (*DICT_TYPES, list, deque, set, tuple):
        return _save_container(value, restorations) if len(value) <= _MAX_SAVED_ITEMS else ()
    if isinstance(value, torch.Generator | np.random.RandomState):
        restorations.callback(value.set_state, value.get_state())
    elif isinstance(value, np.random.Generator):
        restorations.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
    elif type(value) is random.Random:
        restorations.callback(value.setstate, value.getstate())
    elif isinstance(value, FunctionType) and _package(value) in packages:
        variables = {name: value.__globals__[name] for name in value.__code__.co_names if name in value.__globals__}
        restorations.callback(value.__globals__.update, variables)
        return [*variables.values(), getattr(value, "__wrapped__", None)]
    elif isinstance(value, type) and _package(value) in packages:
        restorations.callback(_restore_class, value, dict(vars(value)))
        return [*vars(value).values(), *value.__bases__]
    elif isinstance(value, nn.Module | SimpleNamespace) or _package(type(value)) in packages:
        return [getattr(value, "__dict__", None), type(value)]
    return ()


def _save_container(container: Any, restorations: ExitStack) -> Iterable[Any]:
    items = list(container.values() if isinstance(container, dict) else container)
    if isinstance(container, dict):
        restorations.callback(_restore_dict, container, dict(container))
    elif not isinstance(container, tuple):
        restorations.callback(_restore_items, container, items)
    return items if len(items) <= _MAX_SEARCHED_ITEMS else ()


def _package(definition: type | FunctionType) -> str:
    return str(definition.__module__).partition(".")[0]


def _restore_class(live: type, saved: dict[str, Any]) -> None:
    for name, value in saved.items():
        if vars(live).get(name, MISSING) is not value:
            setattr(live, name, value)


def _restore_dict(live: dict[Any, Any], saved: dict[Any, Any]) -> None:
    for key in live.keys() - saved.keys():
        del live[key]
    for key, value in saved.items():
        if live.get(key, MISSING) is not value:
            live[key] = value


def _restore_items(live: list[Any] | deque[Any] | set[Any], saved: list[Any]) -> None:
    if len(live) != len(saved) or not all(map(is_, live, saved)):
        live.clear()
        (live.update if isinstance(live, set) else live.extend)(saved)
