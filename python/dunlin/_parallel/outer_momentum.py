"""Stores the outer momentum of DiLoCo in the script's checkpoints, as an attribute of each optimizer's state dict."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial, wraps
from typing import Any
from weakref import ref

import torch
from torch import Tensor
from torch.optim import Optimizer

from .hooks import eager
from .replica import optimized_parameters
from .state import has_trained

#: The attribute, which maps the indices of parameters to tensors. `torch.save` keeps it, like the ``_metadata`` of a
#: module's state dict. An entry would break code that expects certain keys, such as ``torch.distributed.checkpoint``.
_ATTRIBUTE = "dunlin_outer_momentum"

#: The momentum as of the latest outer step or load, by the ID of its parameter. The weak reference removes the entry
#: with the parameter. PyTorch 1.13 has no ``WeakIdKeyDictionary``.
_values: dict[int, tuple[Tensor, ref[Tensor]]] = {}


@cache
def install() -> None:
    """Make all optimizers save and load the momentum. PyTorch's own hooks receive a copy without the attribute."""
    save, load = Optimizer.state_dict, Optimizer.load_state_dict

    @wraps(save)
    def state_dict(self: Optimizer) -> dict[str, Any]:
        result: dict[str, Any] = save(self)
        keys = enumerate(map(id, optimized_parameters(self)))
        if saved := {index: _values[key][0] for index, key in keys if key in _values}:
            result = OrderedDict(result)
            setattr(result, _ATTRIBUTE, saved)
        return result

    @wraps(load)
    def load_state_dict(self: Optimizer, state_dict: dict[str, Any]) -> None:
        load(self, state_dict)  # If this rejects the checkpoint, the script may start from scratch.
        saved = getattr(state_dict, _ATTRIBUTE, {})
        for index, parameter in enumerate(optimized_parameters(self)):
            if index in saved and saved[index].shape == parameter.shape and saved[index].isfinite().all():
                record({parameter: saved[index].to("cpu", torch.float32)})

    for method in (state_dict, load_state_dict):
        setattr(Optimizer, method.__name__, eager(method))


def record(values: Mapping[Tensor, Tensor]) -> None:
    """Record the momentum of some parameters."""
    for parameter, value in values.items():
        _values[id(parameter)] = (value, ref(parameter, partial(_values.pop, id(parameter))))


def discard(parameters: Iterable[Tensor]) -> None:
    """Forget the momentum of `parameters`."""
    for parameter in parameters:
        _values.pop(id(parameter), None)


def serialize(parameters: Collection[Tensor]) -> bytes:
    """Return the concatenated momentum of `parameters`, or no bytes if none is known."""
    if _values.keys().isdisjoint(map(id, parameters)):
        return b""
    return b"".join(
        _values[id(parameter)][0].numpy().tobytes() if id(parameter) in _values else bytes(4 * parameter.numel())
        for parameter in parameters
    )


def is_missing(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has state from earlier training, but its parameters have no momentum."""
    return _values.keys().isdisjoint(map(id, optimized_parameters(optimizer))) and has_trained(optimizer)
