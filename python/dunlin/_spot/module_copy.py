"""Copies a module that several layers share, and keeps the copies' settings up to date."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

from torch import Tensor, nn

from .dataflow import version_of
from .external_state import ExternalState
from .local_state import watch_external_state
from .module_state import MODULE_INTERNALS, ModuleState
from .watchers import watch_dict


class ModuleCopies:
    """The copies of `source`. Each has the same parameters and its own buffers."""

    def __init__(self, source: nn.Module) -> None:
        self._source = source
        self._originals = [module for module in source.modules() if has_tensors(module)]
        #: For each copy, the counterpart of each submodule that was copied.
        self._counterparts: list[dict[nn.Module, nn.Module]] = []

    def add(self) -> nn.Module:
        """Returns a new copy."""
        module = deepcopy(self._source, {id(part): part for part in _uncopied_parts(self._source)})
        pairs = zip(self._source.modules(), module.modules(), strict=True)
        self._counterparts.append({original: copy for original, copy in pairs if copy is not original})
        return module

    @contextmanager
    def following_changes(self) -> Iterator[None]:
        """Updates the copies if the source's attributes, hooks or non-persistent buffers change in the context."""
        states = [ModuleState(module, "", has_state_buffers=True) for module in self._originals]
        watchers, versions = watch_external_state([("", self._source)], states), self._tensor_versions()
        watchers += [watch_dict("", table) for module in self._originals for table in _hook_tables(module)]
        yield
        has_changed = any(state.changes() for state in states) or any(watcher.poll() for watcher in watchers)
        if has_changed or versions != self._tensor_versions():
            for counterparts in self._counterparts:
                self._update(counterparts)

    def _tensor_versions(self) -> list[object]:
        """Notices changes in place to the tensors that are too large to compare."""
        values = (value for each in self._originals for value in [*vars(each).values(), *each._buffers.values()])
        return [version_of(value) for value in values if isinstance(value, Tensor)]

    def _update(self, counterparts: dict[nn.Module, nn.Module]) -> None:
        """Copies all but the training state, because a length and its table must change together."""
        modules = [value for value in _reachable(self._source) if isinstance(value, nn.Module)]
        unrelated = [module for module in modules if counterparts.keys().isdisjoint(module.modules())]
        memo = {id(part): part for part in [*_uncopied_parts(self._source), *unrelated]}
        for original, copy in counterparts.items():
            state = (copy._parameters.keys() | copy._buffers.keys()) - copy._non_persistent_buffers_set
            memo |= {id(original): copy} | {id(getattr(original, name)): getattr(copy, name) for name in state}
        for original, copy in counterparts.items():
            attributes = {name: _copy_if_possible(value, memo) for name, value in vars(original).items()}
            copy._buffers.update(deepcopy(original._buffers, memo))
            attributes |= {"_parameters": copy._parameters, "_buffers": copy._buffers}  # segments refer to these
            vars(copy).clear()
            vars(copy).update(attributes)


def has_tensors(module: nn.Module) -> bool:
    """Returns whether a module or a submodule has parameters or buffers."""
    return any(part._parameters or part._buffers for part in module.modules())


def _uncopied_parts(module: nn.Module) -> list[object]:
    """Returns what the copies of a module have in common: its parameters, and objects such as a configuration."""
    parts: list[object] = [*module.parameters(), *(part for part in module.modules() if not has_tensors(part))]
    # A result with a graph, such as a pruned weight, cannot be copied. The next pass replaces it.
    parts += [value for value in _reachable(module) if isinstance(value, Tensor) and not value.is_leaf]
    for owner in module.modules():
        attributes = [value for name, value in vars(owner).items() if name not in MODULE_INTERNALS]
        # An attribute may describe a table, of which each copy has its own.
        for value in [*owner._forward_hooks.values(), *([] if owner._non_persistent_buffers_set else attributes)]:
            if not any(isinstance(each, nn.Module | Tensor) for each in _reachable(value, nn.Module)):
                parts.append(value)
    return parts


def _reachable(root: object, *boundaries: type) -> list[object]:
    return [value for _, value in ExternalState([("", root)], boundaries).objects.values()]


def _hook_tables(module: nn.Module) -> list[dict[Any, Any]]:
    return [vars(module)[name] for name in MODULE_INTERNALS if name.endswith("_hooks")]


def _copy_if_possible(value: object, memo: dict[int, Any]) -> object:
    try:
        return deepcopy(value, memo)
    except TypeError:  # it contains a file or a lock
        return value
