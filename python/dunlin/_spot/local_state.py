"""Records *local state*: the changes to modules that stay in the process whose passes have made them.

Most of it is harmless, such as a statistic for logging or a table that only grows. `local_state_check` tests that.
"""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .module_state import Entry, ModuleState
from .nested import differentiable, map_tensors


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

    def start(self, initialization_flags: Iterable[tuple[nn.Module, str]]) -> None:
        """Marks the end of the first passes. Training sets their flags again. Later calls have no effect."""
        if self._initialization_flags is None:
            self._initialization_flags = set(initialization_flags)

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


def revert(changes: list[Change]) -> None:
    """Assigns copies of the values that a new process has."""
    for change in changes:
        change.entry.assign(map_tensors(torch.clone, change.entry.old))


def copy_tensors(changes: list[Change]) -> None:
    """Gives the changed modules copies of their constant tensors, so that a pass cannot write to the originals."""
    for module in {change.module for change in changes}:
        for namespace in vars(module), module._buffers:
            for key, value in namespace.items():
                if type(value) is Tensor and not value.requires_grad:
                    namespace[key] = value.clone()
