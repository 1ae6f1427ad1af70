"""Recognizes local state that `LocalStateCheck` need not check in every micro-batch.

A table that has grown affects all inputs of one shape alike. A statistic for logging does not flow into the outputs,
and has no effect even if its value is extreme, unlike a threshold that only rare inputs exceed.
"""

from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .dataflow import observe_call
from .interception import Interceptor
from .model import Model
from .nested import leaves, map_tensors, tensors
from .repeated_pass import StageBatch, relative_difference, tolerance, undone
from .watchers import Write

#: The values that replace all numbers. They fit in 16 bits. From -1 or 0, a counter is due for any period.
_EXTREMES = (0, -1, 30_000, -30_000)


def without_tables(variables: list[Write], running: Collection[str]) -> list[Write]:
    """Omits the tables that are filled on demand, and their lengths. Every pass changes the `running` variables."""
    rare = [variable for variable in variables if variable.name not in running]
    lengths = [variable for variable in rare if any(type(leaf) is int for leaf in leaves(variable.read()))]
    tables = [variable for variable in rare if any(tensor.ndim for tensor in tensors(variable.read()))]
    if not lengths:
        tables = [table for table in tables if _shapes(table.old) != _shapes(table.read())]
    omitted = {variable.name for variable in tables + lengths} if tables else set()
    return [variable for variable in variables if variable.name not in omitted]


def are_statistics(model: Model, batch: StageBatch, variables: list[Write]) -> bool:
    """Returns whether the outputs for a micro-batch are independent of the numbers in the variables.

    That says nothing about a flag, which may select code that rarely has an effect.
    """
    if any(type(variable.read()) is bool for variable in variables):
        return False
    writes = [*model.local_state.external_writes(), *variables]

    def outputs(number: int) -> list[Tensor]:
        with undone(model, writes):
            for variable in variables:
                variable.assign(_filled(variable.read(), number))
            return batch.outputs(model, batch.stage)

    try:
        flow = _Flow()
        with undone(model, writes), flow.active():
            for variable in variables:
                # Assigning a copy also reaches a tensor that passes change in place.
                flow.add(tensors(value := map_tensors(torch.clone, variable.read())))
                variable.assign(value)
            current = batch.outputs(model, batch.stage)
        return not flow.reaches(current) and all(
            relative_difference(current, outputs(number)) <= tolerance(model, current) for number in _EXTREMES
        )
    except Exception:  # the pass has used an extreme value, for example as a size
        return False


class _Flow(Interceptor):
    """A record of the memory that is computed from some tensors."""

    def __init__(self) -> None:
        super().__init__()
        #: The tensors by address. They stay alive, so that no other gets the same.
        self._reached: dict[int, Tensor] = {}

    def add(self, sources: list[Tensor]) -> None:
        """Starts to follow more tensors."""
        self._reached.update(_by_address(sources))

    def reaches(self, targets: list[Tensor]) -> bool:
        """Returns whether one of the `targets` depends on those tensors."""
        return not self._reached.keys().isdisjoint(_by_address(targets))

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        call = observe_call(name, function, args, kwargs)
        if self.reaches(call.operands):
            self.add(call.produced)
        return call.result


def _by_address(values: list[Tensor]) -> dict[int, Tensor]:
    dense = (value for value in values if value.layout == torch.strided and value.numel())
    return {value.untyped_storage().data_ptr(): value for value in dense}


def _shapes(value: Any) -> list[torch.Size]:
    return [tensor.shape for tensor in tensors(value)]


def _filled(value: Any, number: int) -> Any:
    """Returns `value` with `number` in place of all its numbers."""
    if isinstance(value, Tensor):
        return torch.full_like(value, number)
    if isinstance(value, np.ndarray | np.number) and value.dtype.kind in "fiu":
        return np.full(value.shape, number).astype(value.dtype)[()]
    if type(value) in (list, tuple):
        return type(value)(_filled(item, number) for item in value)
    if type(value) is dict:
        return {key: _filled(item, number) for key, item in value.items()}
    return type(value)(number) if type(value) in (int, float) else value
