"""Notices changes in single Python objects, such as a dict or a random generator, and provides a way to undo them."""

import pickle
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from operator import is_
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from .._references import MISSING
from .._tensor_memory import overwrite
from .buffers import identical
from .dataflow import version_of

#: The types that count as dicts. Other subclasses may run code when they are read.
DICT_TYPES = (dict, defaultdict, OrderedDict, Counter)
#: Code reaches these through bound methods, as after `from random import random`.
_GLOBAL_GENERATORS = (
    torch.default_generator,
    *(getattr(module.random, "__self__", None) for module in (random, np.random)),
)


class Write(NamedTuple):
    """A changed variable, with functions that return and replace its value."""

    name: str
    old: Any
    read: Callable[[], Any]
    assign: Callable[[Any], None]
    is_generator: bool = False


class Watcher(Protocol):
    """A saved state of one object."""

    def poll(self) -> list[Write]:
        """Returns the changes since the previous call."""

    def size(self) -> int:
        """Returns the number of Python objects that `poll` compares."""


class MappingWatcher:
    """Watches the items of a mapping separately. `read` returns the mapping, and `assign` sets or deletes an item."""

    def __init__(self, name: str, read: Callable[[], Mapping[Any, Any]], assign: Callable[[Any, Any], None]) -> None:
        self._name, self._read, self._assign = name, read, assign
        self._saved = dict(read())

    def poll(self) -> list[Write]:
        """Returns the items that are new, replaced or gone."""
        saved, live = self._saved, self._read()
        if not (keys := changed_keys(saved, live)):
            return []
        self._saved = dict(live)
        return [
            Write(join(self._name, key), saved.get(key, MISSING), partial(self._get, key), partial(self._assign, key))
            for key in keys
        ]

    def size(self) -> int:
        """Returns the number of items."""
        return len(self._saved)

    def _get(self, key: object) -> Any:
        return self._read().get(key, MISSING)


class ValueWatcher:
    """Watches an object as a whole. `read` returns a copy of its state."""

    def __init__(
        self,
        name: str,
        read: Callable[[], Any],
        assign: Callable[[Any], None],
        is_same: Callable[[Any, Any], bool],
        is_generator: bool = False,
    ) -> None:
        self._saved, self._is_same = Write(name, read(), read, assign, is_generator), is_same

    def poll(self) -> list[Write]:
        """Returns the object if it has changed."""
        saved = self._saved
        if self._is_same(saved.old, current := saved.read()):
            return []
        self._saved = saved._replace(old=current)
        return [saved]

    def size(self) -> int:
        """Returns the number of items of a collection, and otherwise 1."""
        return len(self._saved.old) if isinstance(self._saved.old, list) else 1


class TensorWatcher(ValueWatcher):
    """Watches a tensor. It compares the values only after PyTorch has counted an operation in place."""

    def __init__(self, name: str, tensor: Tensor) -> None:
        self._tensor, self._version = tensor, version_of(tensor)
        super().__init__(name, lambda: tensor.detach().clone(), partial(overwrite, tensor), identical)

    def poll(self) -> list[Write]:
        """Returns the tensor if it has changed."""
        previous, self._version = self._version, version_of(self._tensor)
        return [] if previous == self._version else super().poll()


def watch_dict(name: str, live: dict[Any, Any], keys: Collection[Any] | None = None) -> Watcher:
    """Watches a dict, or some of its keys."""

    def read() -> dict[Any, Any]:
        if keys is not None:
            return {key: live.get(key, MISSING) for key in keys}
        return live if type(live) in DICT_TYPES else dict(dict.items(live))

    return MappingWatcher(name, read, partial(assign_item, live))


def watch_attributes(name: str, live: object, read: Callable[[], Mapping[str, Any]]) -> Watcher:
    """Watches the attributes that `read` returns, if they are not in an ordinary dict."""
    return MappingWatcher(name, read, partial(assign_attribute, live))


def watch_items(name: str, live: list[Any] | deque[Any] | set[Any]) -> Watcher:
    """Watches which objects a collection holds."""
    return ValueWatcher(name, partial(list, live), partial(replace_items, live), has_same_items)


def watch_array(name: str, live: NDArray[Any]) -> Watcher:
    """Watches the values of a NumPy array."""
    return ValueWatcher(name, live.copy, partial(np.copyto, live), lambda old, new: old.tobytes() == new.tobytes())


def watch_generator(name: str, live: Any) -> Watcher | None:
    """Watches `live` if it is a random generator, other than the global ones, which are seeded for every pass."""
    if any(live is generator for generator in _GLOBAL_GENERATORS):
        return None
    watch = partial(ValueWatcher, name, is_same=_is_same_generator_state, is_generator=True)
    if type(live) is torch.Generator or type(live) is np.random.RandomState:
        return watch(live.get_state, live.set_state)
    if type(live) is np.random.Generator:
        return watch(partial(getattr, live.bit_generator, "state"), partial(setattr, live.bit_generator, "state"))
    return watch(live.getstate, live.setstate) if type(live) is random.Random else None


def _is_same_generator_state(old: Any, new: Any) -> bool:
    return identical(old, new) if isinstance(old, Tensor) else pickle.dumps(old) == pickle.dumps(new)


def changed_keys(old: Mapping[Any, Any], new: Mapping[Any, Any]) -> list[Any]:
    """Returns the keys whose items are new, replaced or gone."""
    if has_same_items(old.values(), new.values()):
        return []
    return [key for key in {**old, **new} if old.get(key, MISSING) is not new.get(key, MISSING)]


def has_same_items(old: Collection[Any], new: Collection[Any]) -> bool:
    """Returns whether two collections hold the same objects in the same order."""
    return len(old) == len(new) and all(map(is_, old, new))


def assign_item(live: dict[Any, Any], key: object, value: Any) -> None:
    """Sets an item, or deletes it if `value` is `MISSING`."""
    if value is MISSING:
        live.pop(key, None)
    else:
        live[key] = value


def assign_attribute(live: object, name: str, value: Any) -> None:
    """Sets an attribute, or deletes it if `value` is `MISSING`."""
    if value is not MISSING:
        setattr(live, name, value)
        return
    with suppress(AttributeError):
        delattr(live, name)


def replace_items(live: list[Any] | deque[Any] | set[Any], items: list[Any]) -> None:
    """Replaces the contents of a collection."""
    live.clear()
    (live.update if isinstance(live, set) else live.extend)(items)


def join(name: str, key: object) -> str:
    """Returns the name of an attribute or item."""
    if isinstance(key, str):
        return f"{name}.{key}".removeprefix(".")
    # Other keys, such as modules, may be expensive to format.
    return f"{name}[{key}]" if isinstance(key, int | float) else f"{name}[{type(key).__name__} #{hash(key):x}]"
