"""Undoes a pass's changes to buffers and caches, so that every micro-batch starts from the same values."""

from collections.abc import Collection

from torch import Tensor, nn

from .._module_buffers import Buffer
from . import buffers, caches
from .module_state import Entry, ModuleState

#: The values of some buffers, by layer and name.
Buffers = dict[int, dict[str, Tensor]]


class PassSnapshot:
    """The state of some `modules` and the buffers of some `layers`. The entries in `running` are not caches."""

    def __init__(
        self, modules: list[ModuleState], layers: dict[int, buffers.Snapshot], running: Collection[str]
    ) -> None:
        self.modules, self._layers, self._running = modules, layers, running
        #: After `rewind`: the new values of the buffers that had changed.
        self.changed_buffers: Buffers = {}
        #: After `rewind`: the modules that the pass had changed.
        self.changed_modules: list[ModuleState] = []
        self._caches: list[tuple[ModuleState, Entry]] = []

    def rewind(self) -> None:
        """Restores the caches and the buffers."""
        changes = {state: entries for state in self.modules if (entries := state.changes())}
        self.changed_modules = list(changes)
        self._caches = [
            (state, entry)
            for state, entries in changes.items()
            for entry in caches.entries_to_restore(state, entries, self._running)
        ]
        self._restore_caches()
        self.changed_buffers = {index: new for index, layer in self._layers.items() if (new := layer.rewind())}

    def discard_pass(self) -> list[str]:
        """Like `rewind`, for a pass whose buffers are not applied later. Returns those that are training state.

        A module that fills a table on demand also records its length, which must be restored with it. Such a table is
        local state, unless it is persistent.
        """
        self.rewind()
        local = [buffer for buffer in self.filled_tables() if not buffer.is_persistent]
        for state in {state for state, _ in self._lengths()}:
            for entry in state.changes():
                if entry.may_be_length() or isinstance(entry.old, Tensor):  # the length may belong to another table
                    entry.assign(entry.old)
        return [buffer.name for buffer in self._restored_buffers() if not any(buffer is table for table in local)]

    def changed_without_caches(self, layer: nn.Module) -> list[ModuleState]:
        """During the pass, returns the changed modules of a layer in which `rewind` would restore nothing."""
        modules = set(layer.modules())
        changes = ((state, state.changes()) for state in self.modules if state.module in modules)
        return [state for state, new in changes if new and not caches.entries_to_restore(state, new, self._running)]

    def filled_tables(self) -> list[Buffer]:
        """Returns the buffers that `rewind` has restored although their module has recorded a new length."""
        owners = {state.module for state, entry in self._lengths() if state.label(entry) not in self._running}
        return [buffer for buffer in self._restored_buffers() if buffer.module in owners]

    def replay(self, recomputed: Collection[int]) -> None:
        """Reapplies what `rewind` undid for the backward pass. The `recomputed` layers change their buffers again."""
        for index in self.changed_buffers.keys() - recomputed:
            self._layers[index].replay()
        for _, entry in self._caches:
            entry.assign(entry.new)

    def undo_replay(self) -> None:
        """Restores what `rewind` has found, without searching for other changes."""
        self._restore_caches()
        for index in self.changed_buffers:
            self._layers[index].rewind()

    def changed_caches(self) -> caches.Changes:
        """Describes the caches that `rewind` restored."""
        return caches.describe(self._caches)

    def _restored_buffers(self) -> list[Buffer]:
        return [buffer for index in self.changed_buffers for buffer in self._layers[index].restored]

    def _lengths(self) -> list[tuple[ModuleState, Entry]]:
        """Returns the integers that have increased in the modules of the restored buffers."""
        owners = {buffer.module for buffer in self._restored_buffers()}
        states = (state for state in self.changed_modules if state.module in owners)
        return [(state, entry) for state in states for entry in state.changes() if entry.may_be_length()]

    def _restore_caches(self) -> None:
        for _, entry in self._caches:
            entry.assign(entry.old)
