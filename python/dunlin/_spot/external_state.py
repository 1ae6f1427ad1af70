"""Finds *external state*: the containers, helper objects, variables and random generators that modules can reach.

The search follows the script's own code and the packages that define its modules. It leaves the objects of other
packages alone, and those that another thread can reach, because undoing their changes would lose its data.
"""

import sys
import threading
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import islice
from operator import is_
from pathlib import Path
from types import CellType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import nn

from .._references import (
    NAMESPACES,
    Named,
    captured_objects,
    cell_contents,
    is_library,
    package_of,
    slots_of,
    wrapped_objects,
)
from . import watchers
from .mentions import mentioned_names
from .module_state import MODULE_INTERNALS, is_small_constant
from .watchers import Watcher, join

#: The size above which a container is taken for data, and the size up to which its items are searched too.
_MAX_SAVED_ITEMS, _MAX_SEARCHED_ITEMS = 1 << 16, 1 << 8
#: The number of objects after which only modules are searched, because the script may refer to a nested dataset.
_MAX_OBJECTS = 1 << 15
_NEVER_SEARCHED = {"dunlin", "torch", *sys.stdlib_module_names}
_SCALARS = (bool, int, float, str, type(None))
_MEMOIZED_FUNCTION = type(cache(abs))
#: The members of a class that passes are not expected to use.
_UNUSED_MEMBERS = {"__annotations__", "__dataclass_fields__", "__init__"}


class ExternalState:
    """The objects that some named `roots` can reach. The search does not continue past the `boundaries`."""

    def __init__(self, roots: Collection[Named], boundaries: tuple[type, ...] = ()) -> None:
        modules = (module for _, root in roots if isinstance(root, nn.Module) for module in root.modules())
        self._packages = {package_of(base.__module__) for kind in set(map(type, modules)) for base in kind.__mro__}
        #: The name of each module with global variables, its namespace and the variables in use, by `id`.
        self._globals: dict[int, tuple[str, dict[str, Any], set[str]]] = {}
        #: The objects with their names, by `id`.
        self.objects: dict[int, Named] = {}
        pending = deque(roots)
        while pending:
            name, value = pending.popleft()
            if id(value) not in self.objects:
                self.objects[id(value)] = name, value
                has_room = len(self.objects) + len(pending) < _MAX_OBJECTS or issubclass(type(value), nn.Module)
                if has_room and not issubclass(type(value), boundaries):
                    pending += [named for named in self._references(name, value) if type(named[1]) not in _SCALARS]

    def watch(self, max_items: int, ignored: Iterable[object] = ()) -> Iterator[Watcher]:
        """Yields watchers for the mutable objects, except for larger containers. The nearest ones come first."""
        concurrent = ExternalState(_other_threads(), boundaries=(nn.Module,))
        skipped = {*map(id, ignored), *concurrent.objects}
        for key, (module, namespace, variables) in self._globals.items():
            _, _, shared = concurrent._globals.get(key, (module, namespace, set()))
            yield watchers.watch_dict(module, namespace, variables - shared)
        for key, (name, value) in self.objects.items():
            if key not in skipped and (watcher := self._watch(name, value, max_items)):
                yield watcher

    def _watch(self, name: str, value: Any, max_items: int) -> Watcher | None:
        kind = type(value)
        if issubclass(kind, dict) and dict.__len__(value) <= max_items:
            return watchers.watch_dict(name, value)
        if kind in (list, deque, set) and len(value) <= max_items:
            return watchers.watch_items(name, value)
        if issubclass(kind, nn.Module):
            return watchers.watch_dict(name, vars(value))
        if is_small_constant(value):
            return watchers.TensorWatcher(name, value)
        if kind is np.ndarray and value.size <= max_items and value.flags.writeable:
            return watchers.watch_array(name, value)
        if kind is CellType:
            assign = partial(setattr, value, "cell_contents")
            return watchers.ValueWatcher(name, partial(cell_contents, value), assign, is_)
        if issubclass(kind, type) and self._has_searched_code(value.__module__):
            return watchers.watch_attributes(value.__qualname__, value, partial(vars, value))
        if hasattr(kind, "__slots__") and self._is_searched(kind.__module__) and slots_of(value):
            return watchers.watch_attributes(name, value, partial(slots_of, value))
        return watchers.watch_generator(name, value)

    def _references(self, name: str, value: Any) -> list[Named]:
        kind = type(value)
        if issubclass(kind, dict | tuple) or kind in (list, deque):
            items = list(
                islice(dict.items(value) if issubclass(kind, dict) else enumerate(value), _MAX_SEARCHED_ITEMS + 1)
            )
            return [(join(name, key), item) for key, item in items] if len(items) <= _MAX_SEARCHED_ITEMS else []
        if kind is FunctionType:
            variables = self._variables(value) if self._has_searched_code(value.__globals__.get("__name__")) else []
            return [*variables, (name, vars(value).get("__wrapped__"))]
        if kind is CellType:
            return [(name, cell_contents(value))]
        if wrapped := wrapped_objects(value):
            return [(name, each) for _, each in wrapped]
        if issubclass(kind, type):
            members = [*vars(value).items(), ("", value.__bases__)] if self._has_searched_code(value.__module__) else []
            return [(join(value.__qualname__, key), each) for key, each in members if key not in _UNUSED_MEMBERS]
        if issubclass(kind, nn.Module):
            own = [(key, each) for key, each in vars(value).items() if key not in MODULE_INTERNALS]
            hooks = [
                ("hook", each) for table in (value._forward_pre_hooks, value._forward_hooks) for each in table.values()
            ]
            return [(name, kind), *((join(name, key), each) for key, each in [*own, *value._modules.items(), *hooks])]
        if issubclass(kind, NAMESPACES) or self._is_searched(kind.__module__):
            attributes = vars(value) if kind.__dictoffset__ else {}
            slots = [(join(name, key), item) for key, item in slots_of(value).items()]
            return [(name, attributes), *slots, (name, kind)]
        return []

    def _variables(self, function: FunctionType) -> list[Named]:
        """Returns the closure, defaults and global variables of a function, including those of imported modules."""
        names = mentioned_names(function.__code__)
        imported = [module for name in names if type(module := function.__globals__.get(name)) is ModuleType]
        found = captured_objects(function)
        for namespace in [
            function.__globals__,
            *(vars(each) for each in imported if self._has_searched_code(each.__name__)),
        ]:
            module = str(namespace.get("__name__")).removeprefix("__main__")
            used = sorted(names & namespace.keys())
            self._globals.setdefault(id(namespace), (module, namespace, set()))[2].update(used)
            found += [(join(module, name), namespace[name]) for name in used]
        return [*found, (function.__name__, vars(function))]

    def _has_searched_code(self, module: object) -> bool:
        return self._is_searched(module) and not is_library(module)

    def _is_searched(self, module: object) -> bool:
        package = package_of(module)
        return package not in _NEVER_SEARCHED and (package in self._packages or not _is_installed(package))


@contextmanager
def preserved(state: ExternalState) -> Iterator[None]:
    """On exit, restores `state`. A pass with a reverted length rebuilds its table wherever it is."""
    saved = list(state.watch(_MAX_SAVED_ITEMS))
    try:
        yield
    finally:
        for watcher in saved:
            for write in watcher.poll():
                write.assign(write.old)


@contextmanager
def discarding_memoized(state: ExternalState) -> Iterator[None]:
    """On exit, clears each `functools.lru_cache` in `state` that has gained an entry."""
    functions = [value for _, value in state.objects.values() if type(value) is _MEMOIZED_FUNCTION]
    misses = {function: function.cache_info().misses for function in functions}
    try:
        yield
    finally:
        for function, previous in misses.items():
            if function.cache_info().misses != previous:
                function.cache_clear()


def _other_threads() -> list[Named]:
    """Returns the other threads with their functions and arguments."""
    threads = [thread for thread in threading.enumerate() if thread is not threading.current_thread()]
    return [("", (thread, *map(vars(thread).get, ["_target", "_args", "_kwargs"]))) for thread in threads]


@cache
def _is_installed(package: str) -> bool:
    """Returns whether a package is a library, and not one of the script's own files."""
    module = sys.modules.get(package)
    path = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
    return package != "__main__" and (
        path is None or not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)
    )
