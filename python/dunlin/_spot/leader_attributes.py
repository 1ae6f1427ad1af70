"""Updates the attributes of the leader's modules that training passes maintain. With workers, it runs no such passes.

A pass may discard what an evaluation has cached, such as a merged weight. It may also store a function of the weights,
as `torch.nn.utils.prune` does. Validation, callbacks and the returned model would otherwise keep using old weights.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple

from torch import Tensor, nn

from .local_state import MAX_WATCHED_ITEMS, watch_external_state
from .model import Model
from .module_state import ModuleState
from .nested import detached, tensors
from .repeated_pass import StageBatch, undone
from .watchers import Watcher, Write


class _Change(NamedTuple):
    """A variable's new value."""

    #: The module or the watcher of the object that has the variable.
    owner: object
    write: Write
    new: Any

    @property
    def key(self) -> tuple[object, str]:
        return self.owner, self.write.name


class LeaderAttributes:
    """Applies some of the effects of a training pass over a number of `samples`. The leader must have the weights."""

    def __init__(self, model: Model, samples: int) -> None:
        self._model, self._samples = model, samples
        # The startup checks have left such attributes with a gradient. A later evaluation may not.
        modules = [module for root in model.roots for module in root.modules() if _has_derived_attribute(module)]
        self._has_derived, self._has_derived_weights = bool(modules), any(map(_has_weight_hook, modules))
        #: The keys of the variables that a training pass has not cleared. They do not cause another pass.
        self._kept: set[tuple[object, str]] = set()

    @cached_property
    def _watchers(self) -> list[Watcher]:
        return watch_external_state(self._model.code_roots(), self._model.save_modules())

    def recompute(self) -> None:
        """Updates the attributes that depend on the weights."""
        for change in self._training_changes() if self._has_derived else []:
            if isinstance(change.owner, nn.Module) and _is_derived(change.new):
                change.write.assign(detached(change.new))

    def recompute_for_callbacks(self) -> None:
        """Does the same only if such an attribute is itself a weight, because that takes a pass in every step."""
        if self._model.is_distributed and self._has_derived_weights:
            self.recompute()

    @contextmanager
    def clearing_caches(self) -> Iterator[None]:
        """Provides the context for validation and callbacks."""
        if not self._model.is_distributed:
            yield
            return
        states = self._start_watching()
        yield
        written = {change.key for change in self._changes(states) if _may_fill_cache(change)}
        if written <= self._kept:
            return
        changes = self._training_changes()
        cleared = {change.key for change in changes if change.key in written and not _has_values(change.new)}
        owners = {owner for owner, _ in cleared}
        for change in changes:
            if change.owner in owners:  # a table and its length must change together
                change.write.assign(detached(change.new))
        self._kept |= written - cleared

    def _training_changes(self) -> list[_Change]:
        """Returns what a training pass changes, and undoes it."""
        model, layers = self._model, range(len(self._model))
        with undone(model, []):
            states = self._start_watching()
            StageBatch(layers, *model.load(0, 0, list(range(self._samples))), 0, 0).outputs(model, layers)
            return self._changes(states)

    def _start_watching(self) -> list[ModuleState]:
        # A log would take longer to compare after every step.
        self._watchers[:] = [watcher for watcher in self._watchers if watcher.size() <= MAX_WATCHED_ITEMS]
        for watcher in self._watchers:
            watcher.poll()
        return self._model.save_modules()

    def _changes(self, states: list[ModuleState]) -> list[_Change]:
        """Returns the changes since `_start_watching`, except for numbers that change in every pass."""
        return [
            _Change(state.module, entry.as_write(), entry.new)
            for state in states
            for entry in state.changes()
            if type(entry.new) not in (int, float) or state.label(entry) not in self._model.running_attributes
        ] + [_Change(watcher, write, write.read()) for watcher in self._watchers for write in watcher.poll()]


def _is_derived(value: Any) -> bool:
    return type(value) is Tensor and bool(value.requires_grad)


def _has_derived_attribute(module: nn.Module) -> bool:
    return any(map(_is_derived, vars(module).values()))


def _has_weight_hook(module: nn.Module) -> bool:
    """Returns whether PyTorch computes a weight of the module before each pass, as for pruning."""
    return any(type(hook).__module__.startswith("torch.nn.utils.") for hook in module._forward_pre_hooks.values())


def _may_fill_cache(change: _Change) -> bool:
    """Returns whether to follow a change. Outside modules, numbers are more likely to be the script's metrics."""
    return isinstance(change.owner, nn.Module) or isinstance(change.new, bool) or _has_values(change.new)


def _has_values(value: Any) -> bool:
    return any(tensor.numel() for tensor in tensors(value))
