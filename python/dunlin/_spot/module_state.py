"""Finds and undoes what a pass writes to a module's attributes, submodules, small dicts and non-persistent buffers."""

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .._references import MISSING
from .._tensor_memory import overwrite
from .buffers import MAX_CHECKED_ELEMENTS, identical
from .dataflow import version_of
from .watchers import DICT_TYPES, Write, assign_item, changed_keys

#: The size above which a dict is taken for data, such as a vocabulary.
_MAX_DICT_ITEMS = 64
#: The attributes that PyTorch manages in every module.
MODULE_INTERNALS = frozenset(vars(nn.Module()))


class Entry(NamedTuple):
    """An entry that a pass has written. A tensor that was changed in place has copies as its values."""

    #: The attribute whose dict has the entry, or "" if the entry is itself an attribute, buffer or submodule.
    owner: str
    namespace: dict[Any, Any]
    key: Any
    old: Any
    new: Any
    in_place: Tensor | None = None

    @property
    def name(self) -> str:
        """The name within the module."""
        return f"{self.owner}[{self.key!r}]" if self.owner else str(self.key)

    def assign(self, value: Any) -> None:
        """Writes `value` in the way that the pass did."""
        if self.in_place is not None:
            overwrite(self.in_place, value)
        else:
            assign_item(self.namespace, self.key, value)

    def as_write(self) -> Write:
        """Returns the entry in the form that watchers use."""
        read = partial(self.namespace.get, self.key, MISSING) if self.in_place is None else self.in_place.clone
        return Write(self.name, self.old, read, self.assign)

    def differs(self) -> bool:
        """Returns whether there is a new object or a new number, or a tensor has new values."""
        if self.in_place is not None:
            return not identical(self.old, self.new)
        return not (type(self.old) is type(self.new) and type(self.new) in (int, float) and self.old == self.new)

    def may_be_length(self) -> bool:
        """Returns whether an integer has increased, other than a flag that has become 1."""
        return type(self.new) is int and self.new > max(1, self.old if type(self.old) is int else 0)

    def has_identical_tensors(self) -> bool:
        """Returns whether a small tensor has been written with the values that it had."""
        return is_small_constant(self.old) and is_small_constant(self.new) and identical(self.old, self.new)


class ModuleState:
    """A shallow copy of a module's attributes, with copies of its small tensors.

    If the module `has_state_buffers`, the persistent ones are left to `buffers.Snapshot`.
    """

    def __init__(self, module: nn.Module, name: str, has_state_buffers: bool) -> None:
        self.module, self.name, self.has_state_buffers = module, name, has_state_buffers
        buffers, attributes = module._buffers, vars(module)
        #: The buffers that are training state.
        self.state_buffers = buffers.keys() - module._non_persistent_buffers_set if has_state_buffers else set()
        namespaces: list[tuple[str, dict[Any, Any]]] = [("", attributes), ("", module._modules)]
        candidates = [("", buffers, key) for key in buffers if key not in self.state_buffers]
        for attribute in attributes.keys() - MODULE_INTERNALS:
            if type(value := attributes[attribute]) in DICT_TYPES and len(value) <= _MAX_DICT_ITEMS:
                namespaces.append((attribute, value))
                candidates += [(attribute, value, key) for key in value]
            elif type(value) is Tensor:
                candidates.append(("", attributes, attribute))
        self._saved = [(owner, live, dict(live)) for owner, live in [*namespaces, ("", buffers)]]
        self._tensors = [
            (owner, live, key, tensor, tensor.clone(), version_of(tensor))
            for owner, live, key in candidates
            if is_small_constant(tensor := live[key])
        ]

    @property
    def has_tensors(self) -> bool:
        """Whether the module has small tensors besides its training state."""
        return bool(self._tensors)

    def covered_objects(self) -> list[object]:
        """Returns the module, and the tensors that this class or `buffers.Snapshot` compares."""
        return [self.module, *self.module._buffers.values(), *(tensor for _, _, _, tensor, _, _ in self._tensors)]

    def retained_tensors(self) -> list[tuple[dict[Any, Any], Any, Tensor]]:
        """Returns the saved tensors that are training state or were not replaced, each with its namespace and key."""
        return [
            (live, key, old)
            for _, live, saved in self._saved
            for key, old in saved.items()
            if type(old) is Tensor and (live.get(key) is old or self._is_state(live, key))
        ]

    def writes(self) -> Iterator[Entry]:
        """Yields the entries that have been written, even if with equal values."""
        for owner, live, saved in self._saved:
            for key in changed_keys(saved, live):
                if key not in MODULE_INTERNALS and not self._is_state(live, key):
                    yield Entry(owner, live, key, saved.get(key, MISSING), live.get(key, MISSING))
        for owner, live, key, tensor, old, version in self._tensors:
            if version_of(tensor) != version or not identical(tensor, old):
                yield Entry(owner, live, key, old, tensor.detach().clone(), tensor)

    def changes(self) -> list[Entry]:
        """Returns the written entries that differ."""
        return [entry for entry in self.writes() if entry.differs()]

    def restore(self) -> None:
        """Undoes all changes."""
        for entry in self.changes():
            entry.assign(entry.old)

    def label(self, entry: Entry) -> str:
        """Returns the name of an entry in all modules of this class."""
        return f"{type(self.module).__name__}.{entry.name}"

    def _is_state(self, namespace: dict[Any, Any], key: Any) -> bool:
        module = self.module
        is_new = key not in module._non_persistent_buffers_set and key not in self._saved[-1][2]
        return namespace is module._buffers and (key in self.state_buffers or is_new)


def is_small_constant(value: Any) -> bool:
    """Returns whether `value` is an ordinary tensor without a gradient that is cheap to copy."""
    if type(value) is not Tensor or value.requires_grad or value.is_meta or value.is_quantized or value.is_nested:
        return False
    return bool(value.layout == torch.strided and value.numel() <= MAX_CHECKED_ELEMENTS)
