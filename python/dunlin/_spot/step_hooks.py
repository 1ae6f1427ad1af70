"""Runs a script's optimizer step hooks once per step, although each layer has its own optimizer.

The hooks of the script's optimizer, and the global ones, run on the leader around the update of its copy. Hooks that an
optimizer factory registers belong to each layer's optimizer, and run wherever and whenever that takes a step.
"""

import warnings
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from .._checksum import checksum
from .._parallel.replica import optimized_parameters
from .model import Model
from .optimizers import HOOK_ATTRIBUTES, OptimizerVariables, Schedule, changed_names
from .reachable_state import changed_paths
from .ties import trainable

Hook = Callable[..., Any]
#: Returns the context in which the hooks get an optimizer, given the number of completed steps.
Guard = Callable[[Optimizer, int], AbstractContextManager[object]]

#: PyTorch's tables of global pre-hooks and post-hooks.
_GLOBAL_TABLES: list[dict[int, Hook]] = [
    getattr(import_module("torch.optim.optimizer"), f"_global_optimizer_{kind}_hooks", OrderedDict())
    for kind in ("pre", "post")
]


def is_from_script(code: object) -> bool:
    """Returns whether a hook or a class belongs to neither PyTorch nor Dunlin."""
    return not str(getattr(code, "__module__", "")).startswith(("torch.", "dunlin."))


def _own_hooks(optimizer: object) -> list[list[Hook]]:
    """Returns the pre-hooks and the post-hooks of an optimizer."""
    return [list(getattr(optimizer, name, {}).values()) for name in HOOK_ATTRIBUTES]


def describe_custom_code(optimizer: Optimizer) -> str | None:
    """Names the code other than PyTorch's that a step of a layer's optimizer runs, if there is any."""
    has_own_step = is_from_script(type(optimizer)) or "step" in vars(optimizer)
    parts = [f"{type(optimizer).__name__}.step"] * has_own_step + ["a step hook"] * any(_own_hooks(optimizer))
    return " or ".join(parts) or None


def script_hooks(optimizer: object) -> tuple[list[Hook], list[Hook]]:
    """Returns the pre-hooks and post-hooks that run on the leader, in PyTorch's order."""
    pre, post = _own_hooks(optimizer)
    global_pre, global_post = (list(filter(is_from_script, table.values())) for table in _GLOBAL_TABLES)
    return global_pre + pre, post + global_post


@contextmanager
def without_global_hooks() -> Iterator[None]:
    """Suspends the script's global hooks."""
    saved = [(table, dict(table)) for table in _GLOBAL_TABLES if table]
    for table, hooks in saved:
        for key in [key for key, hook in hooks.items() if is_from_script(hook)]:
            del table[key]
    try:
        yield
    finally:
        for table, hooks in saved:
            table.update(hooks)


@contextmanager
def _overriding(values: dict[str, Any], changes: dict[str, Any]) -> Iterator[None]:
    """Applies `changes` to `values` within the context."""
    previous = {name: values[name] for name in changes if name in values}
    values.update(changes)
    try:
        yield
    finally:
        for name in changes.keys() - previous.keys():
            values.pop(name, None)
        values.update(previous)


class _RemoteState(dict[str, Any]):
    """The optimizer state of a parameter, on a leader that has none."""

    def __missing__(self, name: str) -> Any:
        raise KeyError(f"{name}: only workers have the optimizer's state; pass leader_copy=True to read it")


def _entry_ids(parts: list[Optimizer]) -> set[tuple[int, str, int]]:
    """Identifies the parameter, the name and the value of each entry in the state, without keeping the value alive."""
    states = [(key, entries) for part in parts for key, entries in part.state.items() if isinstance(entries, dict)]
    return {(id(key), name, id(value)) for key, entries in states for name, value in entries.items()}


class StepHooks:
    """The hooks that run on the leader, and the optimizer as they and the callbacks see it."""

    def __init__(
        self,
        model: Model,
        optimizer: object,
        schedule: Schedule | None,
        make_guard: Callable[["StepHooks"], Guard],
        has_callbacks: bool,
    ) -> None:
        self._model, self._given, self.schedule = model, optimizer, schedule
        self._has_callbacks = has_callbacks
        #: The optimizer that the hooks receive. It never takes a step.
        self._whole = optimizer if isinstance(optimizer, Optimizer) else None
        self._next_step = 0
        #: The optimizers of the layers in the latest update. A leader without a copy has none.
        self._parts: list[Optimizer] = []
        #: What the steps of each of them have changed outside its `state`.
        self._variables: list[OptimizerVariables] = []
        #: The names of those variables that the script cannot see, and has been warned about.
        self._stale_variables: set[str] = set()
        #: The script's entries for tensors that no layer's optimizer has, such as frozen parameters.
        self._unsaved: dict[Tensor, Any] = {}
        self._guard = make_guard(self)

    @property
    def has_state(self) -> bool:
        """Whether this process has the optimizer's state."""
        return bool(self._parts)

    @contextmanager
    def around_update(self, step: int, parts: list[Optimizer], variables: list[OptimizerVariables]) -> Iterator[None]:
        """Runs the hooks before and after the context, in which the optimizers of all layers take a step."""
        pre, post = script_hooks(self._given)
        if (pre or post) and step != self._next_step:
            warnings.warn(
                f"the optimizer's step hooks start after step {step} in this process, and checkpoints omit their "
                "state, such as a moving average",
                stacklevel=1,
            )
        self._next_step, self._parts, self._variables = step + 1, parts, variables
        self._run(pre, step, is_before=True)
        if pre:  # a pre-hook may register or remove post-hooks
            _, post = script_hooks(self._given)
        watched = parts if pre or post or self._has_callbacks else []
        before = _entry_ids(watched)
        yield
        self._model.optimizer_entries.update(name for _, name, _ in _entry_ids(watched) - before)
        self._run(post, step, is_before=False)

    def _run(self, hooks: list[Hook], step: int, is_before: bool) -> None:
        if not hooks or not self._parts:
            return
        with self.whole_optimizer(step) as optimizer, self._guard(optimizer, step if is_before else step + 1):
            before = self._checksums(is_before)
            results = [hook(optimizer, (optimizer,), {}) for hook in hooks]
            changes = changed_paths(before, self._checksums(is_before))
            if is_before and any(result not in (None, ((optimizer,), {})) for result in results):
                changes.append("the arguments of step()")
            if changes:
                raise ValueError(
                    f"an optimizer step hook changed {changes[0]}, but it runs only on the leader. Use clip= to clip "
                    "gradients, or pass a function as `optimizer` that registers the hook on each layer's optimizer"
                )

    def _checksums(self, has_gradients: bool) -> dict[str, Any]:
        """Covers all values, because a hook that clamps may change only a few."""
        checksums: dict[str, Any] = {}
        for index, layer in enumerate(self._model.layers):
            for name, weight in layer.named_parameters():
                if weight.requires_grad:
                    label = f"{name} of {self._model.label(index).removesuffix(',')}"
                    checksums[label] = checksum(weight)
                    if has_gradients and weight.grad is not None:
                        checksums[f"the gradient of {label}"] = checksum(weight.grad)
        return checksums

    @contextmanager
    def whole_optimizer(self, step: int) -> Iterator[Optimizer]:
        """Yields an optimizer of all parameters, with the hyperparameters of a step and the state of the layers."""
        if self._whole is None:
            with self._model.ties.restored():
                self._whole = self._model.optimizer_factory(trainable(nn.ModuleList(self._model.layers)))
        whole = self._whole
        scheduled: Any = SimpleNamespace(param_groups=list(map(dict, whole.param_groups)))
        if self.schedule is not None:
            for settings in scheduled.param_groups:
                settings.setdefault("initial_lr", settings["lr"])
            self.schedule(scheduled, step)
        state = defaultdict[Tensor, Any](dict, {key: value for it in self._parts for key, value in it.state.items()})
        state.update(self._unsaved)
        if not self._parts:  # empty entries show whether the script removes the state that only workers have
            state.update({parameter: _RemoteState() for parameter in optimized_parameters(whole)})
        attributes, *entries = self._shared_variables() or [{}]
        for settings, values in zip(scheduled.param_groups, entries, strict=False):
            settings.update(values)
        with ExitStack() as undo:
            undo.enter_context(_overriding(vars(whole), attributes))
            undo.callback(vars(whole).update, param_groups=whole.param_groups, state=whole.state)
            whole.param_groups, whole.state = list(whole.param_groups), state
            # The groups are changed in place, because the script may hold references to them.
            for group, settings in zip(whole.param_groups, scheduled.param_groups, strict=True):
                changes = {name: it for name, it in settings.items() if name not in group or it is not group[name]}
                undo.enter_context(_overriding(group, changes))
            yield whole
            self._keep_entries(dict(whole.state))  # `load_state_dict` replaces the dictionary

    def _shared_variables(self) -> list[dict[str, Any]]:
        """Returns the `OptimizerVariables.values` on which all layers agree, and warns about the others."""
        if self._whole is not self._given:  # a factory may give each layer other groups
            return []
        if not self._parts:
            self._warn_about_initial_values(self._model.optimizer_variables, "the leader has no copy of the model")
        layers = [variables.values(part) for part, variables in zip(self._parts, self._variables, strict=True)]
        shared = []
        for values in zip(*layers, strict=True):
            merged = {name: value for layer in values for name, value in layer.items()}
            differing = {name for layer in values for name in changed_names(merged, layer)}
            self._warn_about_initial_values(differing, "each layer has its own value")
            shared.append({name: value for name, value in merged.items() if name not in differing})
        return shared

    def _warn_about_initial_values(self, names: set[str], reason: str) -> None:
        if new := sorted(names - self._stale_variables):
            self._stale_variables.update(new)
            warnings.warn(
                "callbacks and step hooks do not see the current value of the optimizer's "
                f"{', '.join(map(repr, new))}, because {reason}",
                stacklevel=1,
            )

    def _keep_entries(self, state: dict[Any, Any]) -> None:
        """Stores the state in which the script may have added, replaced or removed entries of its own."""
        for part in self._parts:
            for parameter in optimized_parameters(part):
                entries = state.pop(parameter, {})
                if parameter in part.state or entries:
                    part.state[parameter] = entries
        others = state.keys() - {key for part in self._parts for key in part.state}
        unsaved = {key: state[key] for key in others if isinstance(key, Tensor) and state[key]}
        if unsaved and not self._unsaved:
            warnings.warn(
                "checkpoints omit the entries that the script keeps in optimizer.state for untrained parameters",
                stacklevel=1,
            )
        self._unsaved = unsaved
