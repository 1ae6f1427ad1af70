"""Adapts a script's optimizer and learning rate scheduler to training with one optimizer per layer."""

import warnings
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import compress, takewhile
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, lr_scheduler

from .._optimizer_state import has_evaluation_weights, load_exactly, match_by_name, names_by_group
from .buffers import identical
from .lazy_imports import StandardOptimizer, undecorated

OptimizerFactory = Callable[[list[Any]], Optimizer]
#: Sets the hyperparameters of a layer's optimizer for a step.
Schedule = Callable[[Optimizer, int], None]

#: The attributes in which an optimizer keeps its step pre-hooks and post-hooks.
HOOK_ATTRIBUTES = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")

_SCALARS = {bool, int, float, str, type(None)}


def as_factory(optimizer: Any) -> OptimizerFactory:
    """Returns a function that creates the optimizer for some parameters, given such a function or an optimizer."""
    if isinstance(optimizer, StandardOptimizer):
        return optimizer.without_compiler
    if callable(optimizer):
        factory: OptimizerFactory = optimizer
        return factory
    is_wrapper = any(map(_holds_optimizer, getattr(optimizer, "__dict__", {}).values()))
    if is_wrapper and has_evaluation_weights(optimizer):
        raise TypeError(
            f"the optimizer {type(optimizer).__name__} wraps another, so it cannot be divided among the layers; pass a "
            "plain one, such as AdamWScheduleFree for schedule-free training, or use dunlin.join"
        )
    if not isinstance(optimizer, Optimizer):
        raise TypeError(
            "optimizer must be a torch.optim.Optimizer, or a function that creates one from a list of parameters, "
            f"such as dunlin.spot.AdamW(lr=3e-4), got {type(optimizer).__name__}"
        )
    if is_wrapper:
        raise TypeError(
            f"the optimizer {type(optimizer).__name__} wraps another, so it cannot be divided among the layers; pass a "
            "function that creates it from a list of parameters"
        )
    if "step" in vars(optimizer) and undecorated(optimizer.step) is not undecorated(type(optimizer).step):
        raise TypeError(
            "the script has replaced optimizer.step, but each layer gets its own optimizer; use "
            "optimizer.register_step_pre_hook or register_step_post_hook instead"
        )
    if any("lr" not in group for group in optimizer.param_groups):
        raise TypeError(f'a parameter group of {type(optimizer).__name__} has no learning rate; set group["lr"]')
    return Restriction(optimizer)


def enter_training_mode(optimizer: Any) -> None:
    """Calls `train` on a schedule-free optimizer in evaluation mode, because checkpoints hold the training weights."""
    groups = getattr(optimizer, "param_groups", [])  # its type has not been checked yet
    if not all(settings.get("train_mode", True) for settings in [vars(optimizer), *groups]):
        optimizer.train()


class Restriction:
    """Creates copies of a script's optimizer that have only some of its parameters."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        # A warmup may start at a rate of 0, with which the startup checks could not compare updates.
        self._settings = [values | {"lr": values.get("initial_lr", values["lr"])} for values in _settings(optimizer)]
        self._lists = [_per_parameter_lists(optimizer, group) for group in optimizer.param_groups]

    @property
    def is_positional(self) -> bool:
        """Whether an update may depend on the position of a parameter in its group, and so on the frozen ones."""
        return any(self._lists)

    def __call__(self, parameters: list[Any]) -> Optimizer:
        optimizer = self._optimizer
        # Constructors do not accept all of their `defaults`, and `copy` would drop the attributes of a subclass.
        part, selected = object.__new__(type(optimizer)), set(parameters)
        vars(part).update(vars(optimizer) | plain_values(vars(optimizer)))
        vars(part).pop("step", None)  # a scheduler binds this attribute to the original optimizer
        vars(part).update({name: OrderedDict() for name in HOOK_ATTRIBUTES})  # `step_hooks` runs them
        part.param_groups = []
        # Hyperparameters such as `betas` may have as many items as a group by chance.
        sequences = (name for name, value in optimizer.defaults.items() if isinstance(value, list | tuple) and value)
        shared = {"betas", *sequences}
        for group, values, lists in zip(optimizer.param_groups, self._settings, self._lists, strict=True):
            is_member = [weight in selected for weight in group["params"]]
            own_values = values | {
                name: list(compress(values[name], is_member)) for name in lists if name not in shared
            }
            part.param_groups.append({**deepcopy(own_values), "params": list(compress(group["params"], is_member))})
        keys = [key for key in optimizer.state if key in selected or not isinstance(key, Tensor)]
        part.state = defaultdict(dict, {key: deepcopy(optimizer.state[key]) for key in keys})
        return part


def _per_parameter_lists(optimizer: Optimizer, group: dict[str, Any]) -> list[str]:
    """Returns the entries of a group that have one item per parameter, and that the optimizer may read."""
    if type(optimizer).__module__.startswith("torch."):
        return []
    lists = {name: value for name, value in group.items() if isinstance(value, list | tuple) and value}
    return [name for name in lists.keys() - {"params", "param_names"} if len(lists[name]) == len(group["params"])]


def _holds_optimizer(value: object) -> bool:
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    return any(isinstance(item, Optimizer) for item in items)


def as_schedule(schedule: Any, optimizer: Any, run_directory: object = None) -> Schedule | None:
    """Converts a function that returns the learning rate multiplier for a step, or a scheduler of `optimizer`."""
    if schedule is None:
        if isinstance(optimizer, Optimizer) and any("initial_lr" in group for group in optimizer.param_groups):
            raise ValueError("the optimizer has a learning rate scheduler; pass it as schedule=scheduler")
        return None
    if callable(schedule):
        return partial(_multiply, schedule)
    if not hasattr(schedule, "optimizer"):
        raise TypeError(
            "schedule must be a learning rate scheduler, or a function from the step to a learning rate multiplier, "
            f"got {type(schedule).__name__}"
        )
    if isinstance(schedule, lr_scheduler.ReduceLROnPlateau):
        raise ValueError("ReduceLROnPlateau is not supported, because a schedule must depend only on the step")
    if schedule.optimizer is not optimizer:
        raise ValueError("the scheduler belongs to another optimizer; pass optimizer=scheduler.optimizer")
    record = _RECORDS.get(schedule)
    if record is None or not record.has_advanced():
        record = _RECORDS[schedule] = _SchedulerRecord(optimizer, run_directory)
    elif run_directory is None or run_directory != record.run_directory:
        raise ValueError(
            "the scheduler has advanced in another run; pass the same `out` to continue that run, or create a new "
            "optimizer and scheduler"
        )
    return partial(record.apply, schedule)


def _multiply(multiplier: Callable[[int], float], part: Optimizer, step: int) -> None:
    for group in part.param_groups:
        group["lr"] = group["initial_lr"] * multiplier(step)


def schedule_parts(schedule: Schedule | None) -> dict[str, Any]:
    """Returns the script's function, or its scheduler and the nested ones, by name, for a result of `as_schedule`."""
    parts = [("schedule", schedule.args[0])] if isinstance(schedule, partial) else []

    def is_scheduler(value: object) -> bool:
        return isinstance(getattr(value, "optimizer", None), Optimizer) and callable(getattr(value, "step", None))

    for path, part in parts:
        for name, value in getattr(part, "__dict__", {}).items() if is_scheduler(part) else ():
            items = takewhile(is_scheduler, value) if isinstance(value, list | tuple) else ()
            nested = [(f"{path}.{name}", value), *((f"{path}.{name}[{at}]", item) for at, item in enumerate(items))]
            parts += [(key, it) for key, it in nested if is_scheduler(it) and all(it is not old for _, old in parts)]
    return dict(parts)


class _SchedulerRecord:
    """Advances a scheduler once per step and records its results, because a run can return to an earlier step."""

    def __init__(self, optimizer: Optimizer, run_directory: object) -> None:
        self.run_directory = run_directory
        self._initial = _settings(optimizer)
        #: For each step and parameter group, the hyperparameters that differ from the initial ones.
        self._changes: list[list[dict[str, Any]]] = [[{} for _ in self._initial]]
        #: The hyperparameters that the scheduler controls. The optimizer may keep its own state in the others.
        self._scheduled = {"lr"}

    def has_advanced(self) -> bool:
        return len(self._changes) > 1

    def apply(self, scheduler: Any, part: Optimizer, step: int) -> None:
        while len(self._changes) <= step:
            self._advance(scheduler)
            groups = zip(self._initial, _settings(scheduler.optimizer), strict=True)
            self._changes.append([{key: new[key] for key in new if new[key] != old.get(key)} for old, new in groups])
            self._scheduled.update(*self._changes[-1])
        for group, initial, changes in zip(part.param_groups, self._initial, self._changes[step], strict=True):
            group.update({key: value for key, value in (initial | changes).items() if key in self._scheduled})

    def _advance(self, scheduler: Any) -> None:
        try:
            with warnings.catch_warnings():  # only the per-layer optimizers take steps
                warnings.filterwarnings("ignore", message=r".*before `optimizer\.step\(\)`")
                scheduler.step()
        except Exception as error:
            raise ValueError(
                f"the scheduler {type(scheduler).__name__} failed after step {len(self._changes)}: {error!r}. "
                "It must cover all steps, and cannot read metrics or the optimizer's state. If its step() needs "
                "arguments, pass a function from the step to a learning rate multiplier as schedule= instead"
            ) from error


#: The record of each scheduler, which a run needs again if the same process resumes it.
_RECORDS = weakref.WeakKeyDictionary[Any, _SchedulerRecord]()


class OptimizerVariables:
    """The entries of an optimizer's parameter groups, and the attributes, that its steps have changed.

    Some optimizers keep a step count or a running statistic there instead of in `state`.
    """

    def __init__(self) -> None:
        self._entries: set[str] = set()
        self._attributes: set[str] = set()
        #: Whether the state was loaded and has not been used yet.
        self._is_loaded = False

    @contextmanager
    def recording(self, optimizer: Optimizer) -> Iterator[None]:
        """Records what changes within the context."""
        watched = [(self._attributes, vars(optimizer)), *((self._entries, group) for group in optimizer.param_groups)]
        before = [plain_values(values) for _, values in watched]
        with _explaining_mismatch(optimizer, KeyError if self._is_loaded else ()):
            yield
        self._is_loaded = False
        for (names, values), old in zip(watched, before, strict=True):
            names.update(changed_names(old, plain_values(values)))

    def values(self, optimizer: Optimizer) -> list[dict[str, Any]]:
        """Returns the recorded attributes, and then the recorded entries of each parameter group that is not empty."""
        groups = [(self._entries, group if group["params"] else {}) for group in optimizer.param_groups]
        return [
            plain_values({name: values[name] for name in names & values.keys()})
            for names, values in [(self._attributes, vars(optimizer)), *groups]
        ]

    def state(self, optimizer: Optimizer, names: dict[Tensor, str]) -> dict[str, Any]:
        """Returns what `load` needs besides the optimizer's `state_dict`, given the names of its parameters."""
        attributes = plain_values(vars(optimizer))
        changed = {name: attributes[name] for name in sorted(self._attributes & attributes.keys())}
        return {"entries": sorted(self._entries), "attributes": changed, "names": names_by_group(optimizer, names)}

    def load(
        self, optimizer: Optimizer, names: dict[Tensor, str], state_dict: dict[str, Any], state: dict[str, Any]
    ) -> None:
        """Restores the state of a new optimizer, which keeps the hyperparameters of the current script."""
        self._entries, self._attributes = set(state.get("entries", ())), set(state.get("attributes", ()))
        restored = {"params", *self._entries}
        current = [{name: group[name] for name in group if name not in restored} for group in optimizer.param_groups]
        current_names, self._is_loaded = names_by_group(optimizer, names), True
        with _explaining_mismatch(optimizer, (KeyError, ValueError)):
            load_exactly(optimizer, match_by_name(state_dict, state.get("names", current_names), current_names))
        for group, settings in zip(optimizer.param_groups, current, strict=True):
            group.update(settings)
        vars(optimizer).update(state.get("attributes", {}))


@contextmanager
def _explaining_mismatch(optimizer: Optimizer, errors: Any) -> Iterator[None]:
    try:
        yield
    except errors as error:
        raise ValueError(
            f"the saved optimizer state does not fit this {type(optimizer).__name__} ({error!r}); resume with the same "
            "optimizer, or choose another `out`"
        ) from error


def plain_values(values: dict[str, Any]) -> dict[str, Any]:
    """Returns copies of those values that are scalars, tuples of scalars, or tensors other than parameters."""
    return {
        name: value.detach().clone() if kind is Tensor else value
        for name, value in values.items()
        if (kind := type(value)) in _SCALARS
        or kind is Tensor
        or (kind is tuple and _SCALARS.issuperset(map(type, value)))
    }


def changed_names(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Returns the names whose values differ between two results of `plain_values`."""

    def is_same(first: Any, second: Any) -> bool:
        if type(first) is not type(second):
            return False
        return identical(first, second) if isinstance(first, Tensor) else bool(first is second or first == second)

    return [name for name, value in new.items() if name not in old or not is_same(old[name], value)]


def _settings(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns the hyperparameters of each parameter group."""
    return [
        {name: deepcopy(value) for name, value in group.items() if name not in ("params", "param_names")}
        for group in optimizer.param_groups
    ]
