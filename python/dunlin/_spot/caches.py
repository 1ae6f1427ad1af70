"""Handles what a forward pass leaves in a module besides its training state, such as dynamic rotary frequencies.

A *cache* is a small floating-point vector or matrix, in an attribute, a small dict or a non-persistent buffer, that a
pass overwrites and a repetition of that pass leaves alone. Processes do not share it, so every micro-batch starts from
the same values, and no result depends on the passes that a process has run before. Plain PyTorch instead keeps one
cache for all samples and steps. That makes no difference if the micro-batches agree, which `CacheMonitor` checks.

Whatever the same pass changes in that module, such as a recorded length, is restored with the cache. All other changes
are kept, because they may depend on state that is not restored: a flag may guard an initialization of the weights, and
the length of a growing table may be stored elsewhere. They are `local_state`.
"""

import warnings
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .module_state import Entry, ModuleState, is_small_constant

#: The approximate number of values of a tensor that are compared between micro-batches, and their tolerance.
_COMPARED_VALUES, _TOLERANCE = 1024, 1e-5

#: A sample of the values of each changed cache before and after a pass, by its qualified name.
Changes = dict[str, tuple[Tensor, Tensor]]


class Repetition(NamedTuple):
    """What a module does when a pass is repeated. Entries are named by class, as in `Router.load`."""

    #: The entries that are counters or statistics.
    running: set[str]
    #: The qualified names of the buffers that get the same values again, and so do not depend on earlier passes.
    recomputed: set[str]


def entries_to_restore(state: ModuleState, changes: list[Entry], running: Collection[str]) -> list[Entry]:
    """Returns all `changes` if one is a cache, because a table and its length must be restored together."""
    entries = [entry for entry in changes if state.label(entry) not in running]
    if not any(map(_is_cache, entries)):
        return []
    # The pass may have initialized the training state, unless it has only recorded a new length.
    has_state = bool(state.module._parameters or state.state_buffers)
    has_length = any(type(entry.old) is int and entry.old > 0 for entry in entries)
    return [] if any(_is_flag(entry.new) for entry in entries) or (has_state and not has_length) else entries


def describe(restored: list[tuple[ModuleState, Entry]]) -> Changes:
    """Describes the caches among some entries."""
    return {
        f"{state.name}.{entry.name}": (_sample(entry.old), _sample(entry.new))
        for state, entry in restored
        if _is_cache(entry)
    }


def classify_repetition(states: list[ModuleState], was_read: Callable[[Tensor], bool]) -> Repetition:
    """Classifies the writes since some snapshots, which must lie between two identical passes.

    `was_read` returns whether the second pass used the values that a tensor had at its start.
    """
    found = Repetition(set(), set())
    for state in states:
        for entry in state.writes():
            is_same_tensor, is_buffer = entry.has_identical_tensors(), entry.namespace is state.module._buffers
            if is_same_tensor and was_read(entry.old if entry.in_place is None else entry.in_place):
                # A value such as the maximum so far depends on earlier passes. Only a layer's buffer can keep it.
                if is_buffer and state.has_state_buffers:
                    found.running.add(state.label(entry))
            elif is_same_tensor and is_buffer and next(state.module.parameters(), None) is None:
                found.recomputed.add(f"{state.name}.{entry.name}")
            elif type(entry.new) is not int or entry.differs():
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


def _is_cache(entry: Entry) -> bool:
    """Returns whether a small table of floats has new values, but the same shape."""
    return is_table(entry.old) and is_table(entry.new) and entry.old.shape == entry.new.shape


def is_table(value: Any) -> bool:
    """Returns whether `value` has the size and the type of a cache."""
    return is_small_constant(value) and value.is_floating_point() and value.ndim > 0


def _is_flag(value: object) -> bool:
    return isinstance(value, bool) or (isinstance(value, Tensor) and value.dtype == torch.bool and value.numel() == 1)
