"""Records *local state*: the changes to modules and `external_state` that stay in the process that made them.

Most of it is harmless, such as a statistic for logging or a table that only grows. `local_state_check` tests that.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .._references import Named
from .external_state import ExternalState
from .module_state import Entry, ModuleState
from .nested import differentiable, map_tensors
from .watchers import Watcher, Write

#: The size up to which a container is compared after every pass, and the number of objects that are.
MAX_WATCHED_ITEMS, _MAX_WATCHERS = 1 << 10, 1 << 11


class Change(NamedTuple):
    """An entry of a module that a pass has changed."""

    module: nn.Module
    #: The qualified name of the attribute or buffer.
    name: str
    #: See `ModuleState.label`.
    label: str
    #: The first write, whose old value is the one that a new process has.
    entry: Entry


class LocalState:
    """The local state of a process. It excludes what the first passes initialize, because every process runs them."""

    def __init__(self) -> None:
        self._changes: dict[tuple[nn.Module, str], Change] = {}
        self._initialization_flags: set[tuple[nn.Module, str]] | None = None
        self._watchers: list[Watcher] = []
        self._is_in_pass = False
        #: The first write to each external variable, by its watcher and name.
        self._writes: dict[Watcher, dict[str, Write]] = {}

    def start(
        self, initialization_flags: Iterable[tuple[nn.Module, str]], roots: list[Named], states: list[ModuleState]
    ) -> None:
        """Marks the end of the first passes. Training sets their flags again. Later calls have no effect."""
        if self._initialization_flags is None:
            self._initialization_flags = set(initialization_flags)
            current = (ModuleState(state.module, state.name, state.has_state_buffers) for state in states)
            self._watchers = watch_external_state(roots, current)

    @contextmanager
    def watching(self, *, is_pass: bool) -> Iterator[None]:
        """Records the changes to external state if the context `is_pass`. Callbacks and datasets may change it too."""
        previous = self._is_in_pass
        self._switch(is_pass)
        try:
            yield
        finally:
            self._switch(previous)

    def _switch(self, is_in_pass: bool) -> None:
        if is_in_pass != self._is_in_pass:
            self.poll()
            self._is_in_pass = is_in_pass

    def poll(self) -> None:
        """Looks for changes to external state. Call it within a pass to find those that the rest of it undoes."""
        for watcher, writes in [(watcher, writes) for watcher in self._watchers if (writes := watcher.poll())]:
            for write in writes if self._is_in_pass else []:
                if not differentiable([write.old, write.read()]):
                    self._writes.setdefault(watcher, {}).setdefault(write.name, write)
            # A log, or a cache with ever new keys, would take longer after every pass.
            if max(watcher.size(), len(self._writes.get(watcher, ()))) > MAX_WATCHED_ITEMS:
                self._watchers.remove(watcher)

    def external_writes(self) -> list[Write]:
        """Returns the first change of each external variable."""
        return [write for writes in self._writes.values() for write in writes.values()]

    def record(self, states: Iterable[ModuleState]) -> None:
        """Adds the changes since some snapshots."""
        if self._initialization_flags is None:
            return
        for state in states:
            for entry in state.changes():
                key = state.module, entry.name
                if key in self._changes or key in self._initialization_flags or entry.has_identical_tensors():
                    continue
                # A later pass cannot use a tensor with a graph, such as an auxiliary loss.
                if not differentiable([entry.old, entry.new]):
                    name, first = f"{state.name}.{entry.owner or entry.key}", entry._replace(new=None, in_place=None)
                    self._changes[key] = Change(state.module, name, state.label(entry), first)

    def within(self, modules: Iterable[nn.Module]) -> list[Change]:
        """Returns the changes of some modules."""
        wanted = set(modules) if self._changes else set()
        return [change for change in self._changes.values() if change.module in wanted]


def watch_external_state(roots: list[Named], states: Iterable[ModuleState]) -> list[Watcher]:
    """Returns watchers for what the `roots` can reach and the `states` do not cover."""
    covered = [value for state in states for value in state.covered_objects()]
    return list(islice(ExternalState(roots).watch(MAX_WATCHED_ITEMS, covered), _MAX_WATCHERS))


def restored(writes: list[Write]) -> ExitStack:
    """Returns a context that restores the current values of some variables when it closes."""
    undo = ExitStack()
    for write in writes:
        undo.callback(write.assign, write.read())
    return undo


def revert(changes: list[Change], writes: list[Write]) -> None:
    """Assigns copies of the values that a new process has."""
    for change in changes:
        change.entry.assign(map_tensors(torch.clone, change.entry.old))
    for write in writes:
        write.assign(map_tensors(torch.clone, write.old))


def copy_tensors(changes: list[Change]) -> None:
    """Gives the changed modules copies of their constant tensors, so that a pass cannot write to the originals."""
    for module in {change.module for change in changes}:
        for namespace in vars(module), module._buffers:
            for key, value in namespace.items():
                if type(value) is Tensor and not value.requires_grad:
                    namespace[key] = value.clone()
