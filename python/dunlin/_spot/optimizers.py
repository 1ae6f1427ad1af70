"""Adapts a script's optimizer and learning rate scheduler to training with one optimizer per layer."""

import warnings
from collections import defaultdict
from collections.abc import Callable
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer, lr_scheduler

from .lazy_imports import StandardOptimizer

OptimizerFactory = Callable[[list[Any]], Optimizer]
#: Sets the hyperparameters of a layer's optimizer for a step.
Schedule = Callable[[Optimizer, int], None]


def as_factory(optimizer: Any) -> OptimizerFactory:
    """Returns a function that creates the optimizer for some parameters, given such a function or an optimizer."""
    if isinstance(optimizer, StandardOptimizer):
        return optimizer.without_compiler
    if callable(optimizer):
        factory: OptimizerFactory = optimizer
        return factory
    if not isinstance(optimizer, Optimizer):
        raise TypeError(
            "optimizer must be a torch.optim.Optimizer, or a function that creates one from a list of parameters, "
            f"such as dunlin.spot.AdamW(lr=3e-4), got {type(optimizer).__name__}"
        )
    # A warmup may start at a rate of 0, with which the startup checks could not compare updates.
    settings = [values | {"lr": values.get("initial_lr", values["lr"])} for values in _settings(optimizer)]

    def restrict(parameters: list[Any]) -> Optimizer:
        # Constructors do not accept all of their `defaults`, and `copy` would drop the attributes of a subclass.
        part, selected = object.__new__(type(optimizer)), set(parameters)
        vars(part).update(vars(optimizer))
        vars(part).pop("step", None)  # a scheduler binds this attribute to the original optimizer
        part.param_groups = []
        for group, values in zip(optimizer.param_groups, settings, strict=True):
            members = [weight for weight in group["params"] if weight in selected]
            part.param_groups.append({**deepcopy(values), "params": members})
        part.state = defaultdict(
            dict, {key: deepcopy(optimizer.state[key]) for key in selected & optimizer.state.keys()}
        )
        return part

    return restrict


def as_schedule(schedule: Any, optimizer: Any) -> Schedule | None:
    """Converts a function that returns the learning rate multiplier for a step, or a scheduler of `optimizer`."""
    if schedule is None:
        if isinstance(optimizer, Optimizer) and any("initial_lr" in group for group in optimizer.param_groups):
            raise ValueError("the optimizer has a learning rate scheduler; pass it as schedule=scheduler")
        return None
    if callable(schedule):

        def multiply(part: Optimizer, step: int) -> None:
            for group in part.param_groups:
                group["lr"] = group["initial_lr"] * schedule(step)

        return multiply
    if not hasattr(schedule, "optimizer"):
        raise TypeError(
            "schedule must be a learning rate scheduler, or a function from the step to a learning rate multiplier, "
            f"got {type(schedule).__name__}"
        )
    if isinstance(schedule, lr_scheduler.ReduceLROnPlateau):
        raise ValueError("ReduceLROnPlateau is not supported, because a schedule must depend only on the step")
    if schedule.optimizer is not optimizer:
        raise ValueError("the scheduler belongs to another optimizer; pass optimizer=scheduler.optimizer")
    return _RecordedScheduler(schedule)


class _RecordedScheduler:
    """Advances a scheduler once per step and records its results, because a run can return to an earlier step."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._initial = _settings(scheduler.optimizer)
        #: For each step and parameter group, the hyperparameters that differ from the initial ones.
        self._changes: list[list[dict[str, Any]]] = [[{} for _ in self._initial]]

    def __call__(self, part: Optimizer, step: int) -> None:
        while len(self._changes) <= step:
            with warnings.catch_warnings():  # only the per-layer optimizers take steps
                warnings.filterwarnings("ignore", message=r".*before `optimizer\.step\(\)`")
                self._scheduler.step()
            groups = zip(self._initial, _settings(self._scheduler.optimizer), strict=True)
            self._changes.append([{key: new[key] for key in new if new[key] != old.get(key)} for old, new in groups])
        for group, initial, changes in zip(part.param_groups, self._initial, self._changes[step], strict=True):
            group.update(initial | changes)


def _settings(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns the hyperparameters of each parameter group."""
    return [
        {name: deepcopy(value) for name, value in group.items() if name not in ("params", "param_names")}
        for group in optimizer.param_groups
    ]
