"""Detects and undoes the assignment of a new `nn.Parameter` in a forward pass."""

from collections.abc import Iterable
from typing import NamedTuple

from torch import nn


class ParameterSlot(NamedTuple):
    """An attribute of a module, and the parameter that it held."""

    module: nn.Module
    attribute: str
    parameter: nn.Parameter

    def is_replaced(self) -> bool:
        """Returns whether it holds another parameter of the same shape. A table that has grown does not count."""
        current = self.module._parameters.get(self.attribute)
        return current is not None and current is not self.parameter and current.shape == self.parameter.shape

    def restore(self) -> None:
        """Assigns the original parameter again."""
        if self.is_replaced():
            setattr(self.module, self.attribute, self.parameter)


def parameter_slots(roots: Iterable[nn.Module]) -> list[ParameterSlot]:
    """Returns the slots of some modules and their descendants."""
    return [
        ParameterSlot(module, attribute, parameter)
        for module in nn.ModuleList(roots).modules()
        if isinstance(module._parameters, dict)  # TorchScript keeps its attributes outside Python
        for attribute, parameter in module._parameters.items()
        if parameter is not None
    ]
