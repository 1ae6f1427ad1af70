"""Detects local state that affects training, such as a window that shrinks for good after a small image.

Other workers and resumed runs lack that state, so the result would depend on the layout and on failures. A stage that
has local state therefore runs some micro-batches twice more: as it is, and with the values of a new process.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from math import inf
from typing import Any

import torch
from torch import Tensor

from .devices import is_half
from .local_state import Change, copy_tensors, revert
from .model import Model
from .module_state import ModuleState
from .nested import detached, map_tensors, tensors
from .preservation import preserved

#: The most micro-batches between two checks, and the number of input shapes that are checked when they first occur.
_MAX_INTERVAL, _MAX_SHAPES = 64, 32
#: The relative difference that counts as rounding, in 32 and in 16 bits. A table's rounding can depend on its length.
_TOLERANCE, _HALF_TOLERANCE = 1e-5, 1e-2
#: The factor by which an effect must exceed the difference between two repetitions.
_MIN_NOISE_RATIO = 10
_MAX_NAMES = 3


class LocalStateCheck:
    """One process's check. It is most frequent after an attribute has first changed."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._names: set[str] = set()
        self._shapes: set[Hashable] = set()
        self._micro_batches = 0
        #: The description of an effect, once one has been found.
        self.finding: str | None = None

    def run_if_due(
        self, states: list[ModuleState], layers: range, inputs: Any, target: Any, origin: tuple[int, int]
    ) -> None:
        """Repeats a finished micro-batch, whose step and lane are `origin`, and updates `finding`."""
        modules = [state.module for state in states]
        changes = self._model.local_state.within(modules)
        if self.finding is None and changes and self._is_due(changes, inputs):

            def outputs(reverted: list[Change]) -> list[Tensor]:
                with self._model.dry_run(restores_all=True), preserved(modules):
                    copy_tensors(changes)
                    revert(reverted)
                    return self._run(layers, inputs, target, origin)

            if self._has_effect(outputs, changes):
                self.finding = self._describe(changes)

    def _is_due(self, changes: list[Change], inputs: Any) -> bool:
        if new_names := {change.name for change in changes} - self._names:
            self._names, self._shapes, self._micro_batches = self._names | new_names, set(), 0
        self._micro_batches += 1
        shapes = tuple(tensor.shape for tensor in tensors(inputs))
        if shapes not in self._shapes and len(self._shapes) < _MAX_SHAPES:
            self._shapes.add(shapes)
            return True
        return self._micro_batches.bit_count() == 1 or self._micro_batches % _MAX_INTERVAL == 0

    def _run(self, layers: range, value: Any, target: Any, origin: tuple[int, int]) -> list[Tensor]:
        """Returns the outputs of all `layers`, because a loss alone is not sensitive enough."""
        outputs = []
        for index in layers:
            outputs.append(value := detached(self._model.run_layer(index, detached(value), *origin)))
        if layers.stop == len(self._model):
            outputs.append(self._model.run_loss(*map_tensors(torch.clone, [value, target])))
        return [tensor.detach() for tensor in tensors(outputs)]

    def _has_effect(self, outputs: Callable[[list[Change]], list[Tensor]], changes: list[Change]) -> bool:
        # A pass can fail if a reverted table no longer matches a length that is stored elsewhere.
        with suppress(RuntimeError):
            current = outputs([])
            uses_autocast = getattr(self._model.objective, "autocast", None) is not None
            tolerance = _HALF_TOLERANCE if uses_autocast or any(map(is_half, current)) else _TOLERANCE
            effect = _relative_difference(current, outputs(changes))
            return effect > tolerance and effect > _MIN_NOISE_RATIO * _relative_difference(current, outputs([]))
        return False

    def _describe(self, changes: list[Change]) -> str:
        suspects = sorted(changes, key=lambda change: change.label in self._model.running_attributes)
        names = list(dict.fromkeys(change.name for change in suspects))
        return (
            f"a forward pass has changed {', '.join(names[:_MAX_NAMES])}{', ...' * (len(names) > _MAX_NAMES)}, which "
            "affects later passes, but passes are repeated and spread over workers. Keep such state in a persistent "
            "buffer; if it follows the size of the input, as the windows of Swin do, give all samples one size"
        )


def _relative_difference(first: list[Tensor], second: list[Tensor]) -> float:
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
