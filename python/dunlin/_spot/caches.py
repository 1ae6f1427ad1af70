"""Handles what a forward pass leaves in a module besides its training state, such as dynamic rotary frequencies.

A *cache* is a small floating-point vector or matrix, in an attribute, a small dict or a non-persistent buffer, that a
pass overwrites and a repetition of that pass leaves alone. Processes do not share it, so every micro-batch starts from
the same values, and no result depends on the passes that a process has run before. Plain PyTorch instead keeps one
cache for all samples and steps. That makes no difference if the micro-batches agree, which `CacheMonitor` checks.

Whatever the same pass changes in that module, such as a recorded length, is restored with the cache. All other changes
are kept, because they may depend on state that is not restored: a flag may guard an initialization of the weights, and
the length of a growing table may be stored elsewhere.
"""

import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from operator import is_
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .buffers import MAX_CHECKED_ELEMENTS, identical, overwrite

#: The size above which a dict is taken for data, such as a vocabulary.
_MAX_DICT_ITEMS = 64
#: The approximate number of values of a tensor that are compared between micro-batches, and their tolerance.
_COMPARED_VALUES, _TOLERANCE = 1024, 1e-5
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
_MISSING = object()

#: A sample of the values of each changed cache before and after a pass, by its qualified name.
Changes = dict[str, tuple[Tensor, Tensor]]


class Repetition(NamedTuple):
    """What a module does when a pass is repeated. Entries are named by class, as in `Router.load`."""

    #: The entries that are counters or statistics.
    running: set[str]
    #: The qualified names of the buffers that get the same values again, and so do not depend on earlier passes.
    recomputed: set[str]


class _Entry(NamedTuple):
    """An entry that a pass has changed. A tensor that was changed in place has copies as its values."""

    name: str
    namespace: dict[Any, Any]
    key: Any
    old: Any
    new: Any
    in_place: Tensor | None = None

    def assign(self, value: Any) -> None:
        if self.in_place is not None:
            overwrite(self.in_place, value)
        elif value is _MISSING:
            self.namespace.pop(self.key, None)
        else:
            self.namespace[self.key] = value

    def is_cache(self) -> bool:
        """Returns whether a small table of floats has new values, but the same shape."""
        return is_table(self.old) and is_table(self.new) and self.old.shape == self.new.shape


class _ModuleState:
    """A shallow copy of a module's attributes, with copies of its small tensors."""

    def __init__(self, module: nn.Module, has_state_buffers: bool) -> None:
        self.module, self.has_state_buffers = module, has_state_buffers
        #: The buffers that are training state, which `buffers.Snapshot` handles.
        self._state = module._buffers.keys() - module._non_persistent_buffers_set if has_state_buffers else set()
        attributes = vars(module)
        namespaces: dict[str, dict[Any, Any]] = {"": attributes}
        candidates = [("", module._buffers, key) for key in module._buffers if key not in self._state]
        for name in attributes.keys() - _MODULE_INTERNALS:
            if type(value := attributes[name]) is dict and len(value) <= _MAX_DICT_ITEMS:
                namespaces[name] = value
                candidates += [(name, value, key) for key in value]
            elif isinstance(value, Tensor):
                candidates.append(("", attributes, name))
        self._saved = [(owner, live, live.copy()) for owner, live in [*namespaces.items(), ("", module._buffers)]]
        self._tensors = [
            (owner, live, key, tensor, tensor.clone(), _version(tensor))
            for owner, live, key in candidates
            if _is_small_constant(tensor := live[key])
        ]

    def writes(self) -> Iterator[_Entry]:
        """Yields the entries that have been written, even if with equal values."""
        for owner, live, saved in self._saved:
            if len(live) != len(saved) or not all(map(is_, live.values(), saved.values())):
                for key in saved | live:
                    old, new = saved.get(key, _MISSING), live.get(key, _MISSING)
                    if old is not new and key not in _MODULE_INTERNALS and not self._is_state(live, key):
                        yield _Entry(_entry_name(owner, key), live, key, old, new)
        for owner, live, key, tensor, old, version in self._tensors:
            if _version(tensor) != version or not identical(tensor, old):
                yield _Entry(_entry_name(owner, key), live, key, old, tensor.detach().clone(), tensor)

    def label(self, entry: _Entry) -> str:
        """Returns the name of an entry in all modules of this class."""
        return f"{type(self.module).__name__}.{entry.name}"

    def changed_cache(self, running: Collection[str]) -> list[_Entry]:
        """Returns all changed entries if one is a cache, because a table and its length must be restored together."""
        entries = [entry for entry in self.writes() if self.label(entry) not in running and _differs(entry)]
        if not any(entry.is_cache() for entry in entries):
            return []
        # The pass may have initialized the training state, unless it has only recorded a new length.
        has_state = bool(self.module._parameters or self._state)
        has_length = any(type(entry.old) is int and entry.old > 0 for entry in entries)
        return [] if any(_is_flag(entry.new) for entry in entries) or (has_state and not has_length) else entries

    def _is_state(self, namespace: dict[Any, Any], key: Any) -> bool:
        module = self.module
        is_new = key not in module._non_persistent_buffers_set and key not in self._saved[-1][2]
        return namespace is module._buffers and (key in self._state or is_new)


class CacheSnapshot:
    """The saved caches of some modules, which are given with their names.

    The entries in `running` are left alone. No layer holds the `unowned` modules, so any buffer may be a cache.
    """

    def __init__(
        self, modules: Mapping[nn.Module, str], running: Collection[str], unowned: Collection[nn.Module]
    ) -> None:
        self._states = {
            name: _ModuleState(module, module not in unowned) for module, name in modules.items() if _has_table(module)
        }
        self._running = running
        self._undone: dict[str, list[_Entry]] = {}

    def rewind(self) -> None:
        """Restores the caches."""
        changed = {name: state.changed_cache(self._running) for name, state in self._states.items()}
        self._undone = {name: entries for name, entries in changed.items() if entries}
        self.undo_replay()

    def replay(self) -> None:
        """Reapplies what `rewind` undid, because the backward pass may read it or recompute a block."""
        for entries in self._undone.values():
            for entry in entries:
                entry.assign(entry.new)

    def undo_replay(self) -> None:
        """Restores the entries that `rewind` has found, without searching for others."""
        for entries in self._undone.values():
            for entry in entries:
                entry.assign(entry.old)

    def changes(self) -> Changes:
        """Describes the caches that `rewind` restored."""
        return {
            f"{name}.{entry.name}": (_sample(entry.old), _sample(entry.new))
            for name, entries in self._undone.items()
            for entry in entries
            if entry.is_cache()
        }

    def repetition(self, was_read: Callable[[Tensor], bool]) -> Repetition:
        """Classifies the writes since the snapshot, which must lie between two identical passes.

        `was_read` returns whether the second pass used the values that a tensor had at its start.
        """
        found = Repetition(set(), set())
        for name, state in self._states.items():
            has_weights = next(state.module.parameters(), None) is not None
            for entry in state.writes():
                is_same_tensor = _are_identical_tensors(entry.old, entry.new)
                is_buffer = entry.namespace is state.module._buffers
                if is_same_tensor and was_read(entry.old if entry.in_place is None else entry.in_place):
                    # A value such as the maximum so far depends on earlier passes. Only a layer's buffer can keep it.
                    if is_buffer and state.has_state_buffers:
                        found.running.add(state.label(entry))
                elif is_same_tensor and is_buffer and not has_weights:
                    found.recomputed.add(f"{name}.{entry.name}")
                elif type(entry.new) is not int or _differs(entry):
                    found.running.add(state.label(entry))
        return found


class CacheMonitor:
    """The leader's check that restoring the caches does not change what plain PyTorch would compute."""

    def __init__(self, recomputed: Collection[str]) -> None:
        self._recomputed = recomputed
        self._previous: Changes | None = None
        self._has_warned = False

    def review(self, micro_batches: list[Changes]) -> None:
        """Warns once if a micro-batch of a step disagrees with the one before it."""
        for lane, changes in enumerate([] if self._has_warned else micro_batches):
            previous, self._previous = self._previous, changes
            names = [] if previous is None else _disagreements(previous, changes)
            if names := [name for name in names if lane > 0 or name not in self._recomputed]:
                self._has_warned = True
                warnings.warn(
                    f"{names[0]} is a cache whose values differ between micro-batches. Each one computes it from its "
                    "own samples, whereas plain PyTorch uses the whole batch and keeps it for later steps. If that "
                    "affects the result, as with dynamic or LongRoPE rotary embeddings, training differs from plain "
                    "PyTorch; pad all samples to one length, or keep the state in a persistent buffer",
                    stacklevel=1,
                )
                return


def _disagreements(first: Changes, second: Changes) -> list[str]:
    """Returns the caches that two micro-batches have left with different values."""
    names = []
    for name, (initial, _) in sorted((first | second).items()):
        one, other = (changes[name][1] if name in changes else initial for changes in (first, second))
        if one.shape != other.shape or not torch.allclose(one, other, _TOLERANCE, _TOLERANCE, equal_nan=True):
            names.append(name)
    return names


def _sample(table: Tensor) -> Tensor:
    """Returns evenly spaced values of a table."""
    return table.detach().flatten()[:: 1 + table.numel() // _COMPARED_VALUES].to("cpu", torch.float32, copy=True)


def _has_table(module: nn.Module) -> bool:
    """Returns whether a module may have a cache. Most have none, and need no snapshot."""
    values = [value for name, value in vars(module).items() if name not in _MODULE_INTERNALS]
    values += [
        item for value in values if type(value) is dict and len(value) <= _MAX_DICT_ITEMS for item in value.values()
    ]
    return any(map(is_table, [*values, *module._buffers.values()]))


def is_table(value: Any) -> bool:
    """Returns whether `value` has the size and the type of a cache."""
    return _is_small_constant(value) and value.is_floating_point() and value.ndim > 0


def _is_flag(value: object) -> bool:
    return isinstance(value, bool) or (isinstance(value, Tensor) and value.dtype == torch.bool and value.numel() == 1)


def _differs(entry: _Entry) -> bool:
    if entry.in_place is not None:
        return not identical(entry.old, entry.new)
    return not (type(entry.old) is type(entry.new) and type(entry.new) in (int, float) and entry.old == entry.new)


def _are_identical_tensors(first: Any, second: Any) -> bool:
    return _is_small_constant(first) and _is_small_constant(second) and identical(first, second)


def _is_small_constant(value: Any) -> bool:
    if type(value) is not Tensor or value.requires_grad or value.is_meta or value.is_quantized or value.is_nested:
        return False
    return bool(value.layout == torch.strided and value.numel() <= MAX_CHECKED_ELEMENTS)


def _version(tensor: Tensor) -> int | None:
    return None if tensor.is_inference() else tensor._version


def _entry_name(owner: str, key: object) -> str:
    return f"{owner}[{key!r}]" if owner else str(key)
