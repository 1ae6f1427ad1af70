"""Clears what a module caches during an evaluation and discards in its next training pass, such as a merged weight.

With workers, the leader runs no training passes, so later evaluations and the result would keep using old weights.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from .model import Model
from .module_state import Entry
from .nested import detached, tensors
from .repeated_pass import StageBatch, undone

#: A module and the name of one of its entries.
_Key = tuple[nn.Module, str]


class EvaluationCaches:
    """Repeats the effect of a training pass over some `samples` on the modules that the leader has evaluated."""

    def __init__(self, model: Model, samples: int) -> None:
        self._model, self._samples = model, samples
        #: The entries that a training pass has not cleared. They do not cause another pass.
        self._kept: set[_Key] = set()

    @contextmanager
    def cleared(self) -> Iterator[None]:
        """Provides the context for validation and callbacks. The leader must have the weights."""
        model = self._model
        states = model.save_modules() if model.is_distributed else []
        yield
        written = {
            (state.module, entry.name)
            for state in states
            for entry in state.changes()
            if state.label(entry) not in model.running_attributes
        }
        if written <= self._kept:
            return
        for module, entries in self._training_changes().items():
            if any((module, entry.name) in written and not tensors(entry.new) for entry in entries):
                for entry in entries:  # a table and its length must change together
                    entry.assign(detached(entry.new))
                    written.discard((module, entry.name))
        self._kept |= written

    def _training_changes(self) -> dict[nn.Module, list[Entry]]:
        """Returns what a training pass changes in each module, and undoes it."""
        model, layers = self._model, range(len(self._model))
        with undone(model, []):
            states = model.save_modules()
            StageBatch(layers, *model.load(0, 0, list(range(self._samples))), 0, 0).outputs(model, layers)
            return {state.module: state.changes() for state in states}
