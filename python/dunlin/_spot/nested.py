"""Helpers for tensors that are nested in tuples, named tuples, lists and mappings."""

import inspect
from collections import UserDict
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from typing import Any

import numpy as np
from torch import Tensor, nn

#: The usual leaves. Checking for them first avoids most of the slow checks for `Mapping`.
LEAF_TYPES = (Tensor, int, float, str, type(None))
_SEQUENCE_TYPES = (list, tuple)


def leaves(value: Any) -> list[Any]:
    """Returns everything in `value` that is not a container."""
    found: list[Any] = []
    _collect_leaves((value,), found)
    return found


def _collect_leaves(items: Iterable[Any], found: list[Any]) -> None:
    for item in items:
        if isinstance(item, LEAF_TYPES):
            found.append(item)
        elif isinstance(item, _SEQUENCE_TYPES):
            _collect_leaves(item, found)
        elif isinstance(item, Mapping):
            _collect_leaves(item.values(), found)
        else:
            found.append(item)


def tensors(value: Any) -> list[Tensor]:
    """Returns the tensors in `value`."""
    return [value] if isinstance(value, Tensor) else [leaf for leaf in leaves(value) if isinstance(leaf, Tensor)]


def differentiable(value: Any) -> list[Tensor]:
    """Returns the tensors in `value` that require a gradient."""
    return [tensor for tensor in tensors(value) if tensor.requires_grad]


def rebuild(kind: Any, items: list[Any] | dict[Any, Any]) -> Any:
    """Creates a container of type `kind`, or returns `items` if that type has an unusual constructor."""
    try:
        return kind(*items) if hasattr(kind, "_fields") else kind(items)
    except TypeError:
        return items


def map_tensors(function: Callable[[Any], Any], value: Any) -> Any:
    """Returns a copy of `value` with `function` applied to each tensor."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, Mapping):
        return rebuild(type(value), {key: map_tensors(function, item) for key, item in value.items()})
    if isinstance(value, list | tuple):
        return rebuild(type(value), [map_tensors(function, item) for item in value])
    return value


def copied(value: Any) -> Any:
    """Returns `value` with new containers, tensors and arrays. Unlike `deepcopy`, it omits the base of a view."""
    if isinstance(value, Tensor):
        return value.clone()
    if isinstance(value, np.ndarray):
        return value.copy(order="K")
    if isinstance(value, dict | UserDict):
        result = copy(value)  # this keeps the attributes of a subclass, such as a tokenizer's word IDs
        for key, item in value.items():
            result[key] = copied(item)
        return result
    if type(value) is list and value and isinstance(value[0], int | float):
        return value.copy()  # much faster for token IDs
    if type(value) in _SEQUENCE_TYPES or (isinstance(value, tuple) and hasattr(value, "_fields")):
        return rebuild(type(value), [copied(item) for item in value])
    return value


def detached(value: Any) -> Any:
    """Cuts `value` from its autograd graph, as a stage boundary does."""
    return map_tensors(lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), value)


def call(function: Callable[..., Any], value: Any, *extra: Any) -> Any:
    """Calls a layer or loss on `value`, which is unpacked into arguments if the signature asks for that."""
    if isinstance(value, Tensor):
        return function(value, *extra)
    is_sequence = isinstance(value, list | tuple)
    try:
        signature = inspect.signature(function.forward if isinstance(function, nn.Module) else function)
    except ValueError:  # built-in and TorchScript functions
        return function(*value, *extra) if is_sequence else function(value, *extra)
    if is_sequence and binds(signature, *value, *extra):
        return function(*value, *extra)
    names = list(signature.parameters)
    if isinstance(value, Mapping) and not extra:
        names_first_argument = len(names) > 1 and names[0] in value
        if names_first_argument or not binds(signature, value):
            return function(**value)
    return function(value, *extra)


def binds(signature: inspect.Signature, /, *arguments: Any, **keywords: Any) -> bool:
    """Returns whether a function accepts these arguments."""
    try:
        signature.bind(*arguments, **keywords)
    except TypeError:
        return False
    return True
