"""Saves and loads the state of models and optimizers, so that one process can copy it to another."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._optimizer_state import load_exactly, match_by_name, names_by_group
from .._tensor_memory import overwrite, unwrap
from .counters import SCHEDULER_TYPES, disambiguate
from .replica import Replica

State = dict[str, Any]


class ScriptObjects(NamedTuple):
    """Objects that the script need not pass to `join`."""

    modules: list[nn.Module]
    optimizers: list[Optimizer]
    scalers: list[Any]
    schedulers: list[Any]


def find_script_objects() -> ScriptObjects:
    """Scan the heap, which is slow. This runs only for a late joiner, or when DiLoCo first starts."""
    gc.collect()
    scaler_type = getattr(torch.amp, "GradScaler", torch.cuda.amp.GradScaler)
    kinds: tuple[Any, ...] = (nn.Module, Optimizer, scaler_type, SCHEDULER_TYPES)
    found = [each for each in gc.get_objects() if issubclass(type(each), kinds)]
    modules, optimizers, scalers, schedulers = (
        [each for each in found if issubclass(type(each), kind)] for kind in kinds
    )
    schedulers = [each for each in schedulers if hasattr(getattr(each, "optimizer", None), "param_groups")]
    return ScriptObjects(modules, optimizers, [scaler for scaler in scalers if scaler.is_enabled()], schedulers)


def model_state(replica: Replica) -> State:
    """Return the parameters, buffers and extra state of all models."""
    extra = {
        name: module.get_extra_state()
        for name, module in replica.modules().items()
        if type(module).set_extra_state is not nn.Module.set_extra_state
    }
    tensors = unwrap(replica.parameters()) | replica.buffers()
    return {"tensors": {name: tensor.detach() for name, tensor in tensors.items()}, "extra": _drop_unportable(extra)}


def load_model_state(replica: Replica, state: State) -> None:
    """Load the result of `model_state` into the models that have been joined so far."""
    tensors = state["tensors"]
    load_tensors(unwrap(replica.parameters()), tensors)
    for name, buffer in replica.buffers().items():
        if name in tensors and tensors[name].layout != buffer.layout:
            replica.replace_buffer(buffer, tensors[name].to(buffer.device, copy=True))
        elif name in tensors:
            overwrite(buffer, tensors[name])
    for name, module in replica.modules().items():
        if name in state["extra"]:
            module.set_extra_state(state["extra"][name])


def load_tensors(targets: dict[str, Tensor], values: dict[str, Tensor]) -> None:
    """Call `load_tensor` for each name in both dicts."""
    for name in targets.keys() & values.keys():
        load_tensor(targets[name], values[name])


def load_tensor(target: Tensor, value: Tensor) -> None:
    """Call `overwrite`, except that `target` keeps its type unless it is resized. Parameters are never resized."""
    if target.shape == value.shape:
        overwrite(target, value if value.dtype == target.dtype else value.to(target.dtype))
    elif not isinstance(target, nn.Parameter):
        overwrite(target, value)


def optimizer_states(replica: Replica, optimizers: Mapping[str, Optimizer]) -> State:
    """Return the state of each of the `optimizers`, under the same key."""
    return {
        key: _drop_unportable({"state": optimizer.state_dict().get("state"), "groups": hyperparameters(optimizer)})
        | {"names": _names(replica, optimizer)}
        for key, optimizer in optimizers.items()
    }


def load_optimizer_states(replica: Replica, states: State, optimizers: Mapping[str, Optimizer]) -> None:
    """Load the result of `optimizer_states` into the `optimizers` with the same keys."""
    for key in states.keys() & optimizers.keys():
        _load_optimizer_state(replica, states[key], optimizers[key])


def _load_optimizer_state(replica: Replica, state: State, optimizer: Optimizer) -> None:
    if len(state["groups"]) == len(optimizer.param_groups):
        if state.get("state"):
            # A parameter list that comes from a set has another order in each process.
            state_dict = {**optimizer.state_dict(), "state": state["state"]}
            load_exactly(optimizer, match_by_name(state_dict, state["names"], _names(replica, optimizer)))
        load_hyperparameters(optimizer, state["groups"])


def has_trained(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has state from earlier steps."""
    # Adagrad and ``torch.distributed.checkpoint`` create constant tensors before the first step.
    states = (state for state in getattr(optimizer, "state", {}).values() if isinstance(state, Mapping))
    tensors = (value for state in states for value in state.values() if isinstance(value, Tensor))
    return any(
        tensor.layout == torch.strided and tensor.numel() > 1 and (tensor != tensor.flatten()[0]).any()
        for tensor in tensors
    )


def _unique_keys(replica: Replica, optimizers: Iterable[Optimizer]) -> dict[Optimizer, str]:
    """Return a key for each of the `optimizers` that its class, its parameters or a variable tells from the others."""
    return disambiguate({each: replica.optimizer_key(each) for each in optimizers if replica.slots_of(each)})


def _names(replica: Replica, optimizer: Optimizer) -> list[list[str]]:
    return names_by_group(optimizer, {slot.parameter: slot.name for slot in replica.slots})


def as_number(value: object) -> Any:
    """Return a scalar of Python, NumPy or PyTorch as one of Python, and ``None`` for anything else."""
    if isinstance(value, Tensor | np.generic) and value.ndim == 0:
        return value.item()
    return value if isinstance(value, int | float) else None


def hyperparameters(optimizer: Optimizer) -> list[State]:
    """Return the numeric settings of each parameter group, in a form that JSON can represent."""

    def to_json(value: Any) -> Any:
        if isinstance(value, tuple):
            items = [to_json(item) for item in value]
            return None if None in items else items
        return as_number(value)

    return [
        {key: number for key, value in group.items() if (number := to_json(value)) is not None}
        for group in optimizer.param_groups
    ]


def load_hyperparameters(optimizer: Optimizer, groups: list[State]) -> None:
    """Load the result of `hyperparameters`."""
    for group, values in zip(optimizer.param_groups, groups, strict=True):
        for key, value in values.items():
            if isinstance(group.get(key), Tensor):
                group[key].fill_(value)
            else:
                group[key] = tuple(value) if isinstance(value, list) else value


def training_state(replica: Replica, objects: ScriptObjects) -> State:
    """Return everything that a late joiner needs in order to take the same next step."""
    # A scheduler also changes the rates of an optimizer that has not stepped yet.
    optimizers = {key: optimizer for optimizer, key in _unique_keys(replica, objects.optimizers).items()}
    return {
        **model_state(replica),
        "optimizers": optimizer_states(replica, {**replica.optimizers, **optimizers}),
        "gradients": {
            name: parameter.grad.detach()
            for name, parameter in replica.parameters().items()
            if parameter.grad is not None
        },
        "scalers": [scaler.state_dict() for scaler in objects.scalers],
    }


def load_training_state(replica: Replica, objects: ScriptObjects, state: State) -> list[Optimizer]:
    """Load the result of `training_state`.

    Returns the optimizers that differ from another in neither their class, their parameters nor a variable.
    """
    optimizers = list(filter(replica.slots_of, objects.optimizers))
    states, keys = state["optimizers"], _unique_keys(replica, optimizers)
    for optimizer in optimizers:
        if (saved := states.get(keys.get(optimizer)) or states.get(replica.optimizer_key(optimizer))) is None:
            continue
        if "state" not in saved:
            raise ValueError(
                f"cannot copy the state of {type(optimizer).__name__} to a late joiner; keep only tensors, Python "
                "numbers and strings in `optimizer.state`, or lists and dicts of them"
            )
        _load_optimizer_state(replica, saved, optimizer)
    load_model_state(replica, state)
    for name, parameter in replica.parameters().items():
        gradient = state["gradients"].get(name)
        parameter.grad = None if gradient is None else gradient.to(parameter.device)
    if any(other != state["scalers"][0] for other in state["scalers"]):
        raise ValueError("a late joiner does not support several GradScalers with different states; use one")
    for scaler in objects.scalers if state["scalers"] else []:
        scaler.load_state_dict(state["scalers"][0])
    return [optimizer for optimizer in optimizers if optimizer not in keys]


def _drop_unportable(state: State) -> State:
    """Drop the entries that could be loaded only by unpickling arbitrary objects."""

    def is_portable(value: Any) -> bool:
        if isinstance(value, dict):
            return all(map(is_portable, value.items()))
        if type(value) in (list, tuple):
            return all(map(is_portable, value))
        return isinstance(value, Tensor | float) or type(value) in (int, bool, str, type(None))

    return {key: value for key, value in state.items() if is_portable(value)}
