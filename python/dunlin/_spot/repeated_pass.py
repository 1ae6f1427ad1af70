"""Repeats the forward pass of a micro-batch during training, and compares the results."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .devices import is_half
from .external_state import ExternalState, preserved
from .local_state import restored
from .model import Model
from .nested import detached, map_tensors, tensors
from .watchers import Write

#: The relative difference that counts as rounding, in 32 and in 16 bits. A table's rounding can depend on its length.
_TOLERANCE, _HALF_TOLERANCE = 1e-5, 1e-2


class StageBatch(NamedTuple):
    """A micro-batch as a stage has received it."""

    stage: range
    inputs: Any
    target: Any
    step: int
    lane: int

    def outputs(self, model: Model, layers: range, before_layer: Callable[[int], None] | None = None) -> list[Tensor]:
        """Returns the outputs of all `layers`, because a loss alone is not sensitive enough."""
        value, results = self.inputs, []
        for index in layers:
            if before_layer is not None:
                before_layer(index)
            results.append(value := detached(model.run_layer(index, detached(value), self.step, self.lane)))
        if self.stage.stop == len(model):
            results.append(model.run_loss(*map_tensors(torch.clone, [value, self.target])))
        return [tensor.detach() for tensor in tensors(results)]


@contextmanager
def undone(model: Model, writes: list[Write]) -> Iterator[None]:
    """Undoes the passes within the context. It restores the variables of `writes` however large they have become."""
    with model.dry_run(restores_all=True), preserved(ExternalState(model.code_roots())), restored(writes):
        yield


def tolerance(model: Model, outputs: list[Tensor]) -> float:
    """Returns the relative difference in `outputs` that counts as rounding."""
    uses_autocast = getattr(model.objective, "autocast", None) is not None
    return _HALF_TOLERANCE if uses_autocast or any(map(is_half, outputs)) else _TOLERANCE


def relative_difference(first: list[Tensor], second: list[Tensor]) -> float:
    """Returns the largest relative difference among pairs of tensors."""
    if len(first) != len(second):
        return inf
    largest = 0.0
    for pair in zip(first, second, strict=True):
        if pair[0].shape == pair[1].shape:  # a layer may pass a growing table on
            one, other = (tensor.to_dense().float().nan_to_num(0, 0, 0) for tensor in pair)
            if difference := float((one - other).norm()):
                largest = max(largest, difference / float(max(one.norm(), other.norm())))
    return largest
