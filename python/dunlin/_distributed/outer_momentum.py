"""Stores the outer momentum of DiLoCo in the script's checkpoints, as an attribute of each optimizer's state dict."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.replica import optimized_parameters

#: The attribute, which maps the indices of parameters to tensors. `torch.save` keeps it, like the ``_metadata`` of a
#: module's state dict. An entry would break code that expects certain keys, such as ``torch.distributed.checkpoint``.
_ATTRIBUTE = "dunlin_outer_momentum"


class OuterMomentum:
    """The outer momentum of each parameter, as of the latest outer step or load."""

    def __init__(self) -> None:
        self._values = WeakIdKeyDictionary()

    def record(self, values: Mapping[Tensor, Tensor]) -> None:
        """Record the momentum of some parameters."""
        self._values.update(values)

    def discard(self, parameters: Iterable[Tensor]) -> None:
        """Forget the momentum of `parameters`."""
        for parameter in parameters:
            self._values.pop(parameter, None)

    def save(self, original: Callable[[Optimizer], dict[str, Any]], optimizer: Optimizer) -> dict[str, Any]:
        """Return the `original` state dict of `optimizer`, with the momentum of its parameters."""
        state_dict, parameters = original(optimizer), enumerate(optimized_parameters(optimizer))
        if saved := {index: self._values[parameter] for index, parameter in parameters if parameter in self._values}:
            state_dict = OrderedDict(state_dict)
            setattr(state_dict, _ATTRIBUTE, saved)
        return state_dict

    def load(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Record the momentum in a `state_dict` of `optimizer`."""
        saved = getattr(state_dict, _ATTRIBUTE, {})
        for index, parameter in enumerate(optimized_parameters(optimizer)):
            if index in saved and saved[index].shape == parameter.shape and saved[index].isfinite().all():
                self._values[parameter] = saved[index].to("cpu", torch.float32)

    def serialize(self, parameters: Iterable[Tensor]) -> bytes:
        """Return the concatenated momentum of `parameters`, or no bytes if none is known."""
        if not self._values:
            return b""
        return b"".join(
            self._values[parameter].numpy().tobytes() if parameter in self._values else bytes(4 * parameter.numel())
            for parameter in parameters
        )
