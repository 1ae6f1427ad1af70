"""Loads the state of a PyTorch optimizer into another one, by parameter name and without changing its types."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from itertools import chain
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


def names_by_group(optimizer: Optimizer, names: Mapping[Tensor, str]) -> list[list[str]]:
    """Return the names of the parameters in each group of `optimizer`."""
    return [[names.get(parameter, "") for parameter in group["params"]] for group in optimizer.param_groups]


def match_by_name(state_dict: dict[str, Any], saved: list[list[str]], current: list[list[str]]) -> dict[str, Any]:
    """Rearrange a `state_dict` for other parameters or another order of them. PyTorch matches them by position.

    `saved` and `current` are the results of `names_by_group` for the optimizers that saved and will load it.
    """
    if saved == current:
        return state_dict
    groups, states = state_dict["param_groups"], state_dict["state"]
    if len(groups) != len(current):
        raise ValueError(f"it has {len(groups)} parameter groups, not {len(current)}")
    names = dict(zip(chain(*(group["params"] for group in groups)), chain(*saved), strict=True))
    keys = {name: key for key, name in enumerate(chain(*current))}
    matched = {keys[name]: states[key] for key, name in names.items() if name in keys and key in states}
    return state_dict | {
        "state": {key: value for key, value in states.items() if key not in names} | matched,
        "param_groups": [
            group | {"params": [keys[name] for name in members]} for group, members in zip(groups, current, strict=True)
        ],
    }


def load_exactly(optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
    """Call `load_state_dict`, but do not convert the state to the type of its parameter, which may have 16 bits."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=".*casts non-step state tensors")
        optimizer.load_state_dict(state_dict)
    keys = [key for group in state_dict.get("param_groups", []) for key in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    loaded = getattr(optimizer, "state", {})
    for key, parameter in zip(keys, parameters, strict=False):
        if parameter in loaded:
            loaded[parameter] = _restore_types(loaded[parameter], state_dict.get("state", {}).get(key))


def _restore_types(loaded: Any, saved: Any) -> Any:
    """Return `loaded` with the saved value of each tensor whose type has changed, at any depth."""
    if isinstance(saved, str) and isinstance(loaded, str):  # PyTorch replaces it with the repr of a generator.
        return saved
    if isinstance(loaded, Tensor) and isinstance(saved, Tensor) and loaded.dtype != saved.dtype:
        return saved.to(loaded.device)
    if isinstance(loaded, dict) and isinstance(saved, dict):
        loaded.update({name: _restore_types(loaded[name], saved[name]) for name in loaded.keys() & saved.keys()})
    elif type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(map(_restore_types, loaded, saved))
    return loaded


def has_evaluation_weights(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` can swap in other weights for evaluation, as schedule-free optimizers do."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))
