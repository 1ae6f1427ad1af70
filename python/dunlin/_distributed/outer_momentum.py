"""Stores the outer momentum of DiLoCo in the script's checkpoints, as an entry of each optimizer's state dict."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.replica import optimized_parameters

#: The entry, which maps the indices of parameters to tensors. PyTorch ignores it when it loads a state dict.
_KEY = "dunlin_outer_momentum"


class OuterMomentum:
    """The outer momentum of each parameter, as of the latest outer step or load."""

    def __init__(self) -> None:
        self._values = WeakIdKeyDictionary()

    def record(self, values: Mapping[Tensor, Tensor]) -> None:
        """Record the momentum of some parameters."""
        self._values.update(values)

    def save(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Add the momentum of the parameters of `optimizer` to its `state_dict`."""
        parameters = enumerate(optimized_parameters(optimizer))
        if entry := {index: self._values[parameter] for index, parameter in parameters if parameter in self._values}:
            state_dict[_KEY] = entry

    def load(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Record the momentum in a `state_dict` of `optimizer`."""
        entry = state_dict.get(_KEY, {})
        for index, parameter in enumerate(optimized_parameters(optimizer)):
            if index in entry and entry[index].shape == parameter.shape:
                self._values[parameter] = entry[index].to("cpu", torch.float32)

    def serialize(self, parameters: Iterable[Tensor]) -> bytes:
        """Return the concatenated momentum of `parameters`, or no bytes if none is known."""
        if not self._values:
            return b""
        return b"".join(
            self._values[parameter].numpy().tobytes() if parameter in self._values else bytes(4 * parameter.numel())
            for parameter in parameters
        )
