"""Detects local state that affects training, such as a window that shrinks for good after a small image.

Other workers and resumed runs lack that state, so the result would depend on the layout and on failures. A stage that
has local state therefore runs some micro-batches twice more: as it is, and with the values of a new process.
External state may also be meant for later stages, so a few checks continue through those, with synthetic weights.
"""

from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from typing import Any

import torch
from torch import Tensor, nn

from .autograd_graph import graph_nodes
from .devices import is_half
from .external_state import preserved
from .local_state import Change, copy_tensors, restored, revert
from .model import Model
from .module_state import ModuleState
from .nested import detached, map_tensors, tensors
from .placeholders import is_placeholder, synthetic_state
from .segment import Segment
from .watchers import Write

#: The most micro-batches between two checks.
_MAX_INTERVAL = 64
#: The number of input shapes, sizes of the autograd graph and external variables that cause a check when they appear.
_MAX_KINDS = 32
#: The relative difference that counts as rounding, in 32 and in 16 bits. A table's rounding can depend on its length.
_TOLERANCE, _HALF_TOLERANCE = 1e-5, 1e-2
#: The factor by which an effect must exceed the difference between two repetitions.
_MIN_NOISE_RATIO = 10
_MAX_NAMES = 3


class LocalStateCheck:
    """One process's check. It is most frequent after a variable has first changed.

    A module's own random generator counts as state only in an `exact` run.
    """

    def __init__(self, model: Model, exact: bool) -> None:
        self._model, self._exact = model, exact
        self._names: set[str] = set()
        self._shapes: set[Hashable] = set()
        self._graph_sizes: set[Hashable] = set()
        self._micro_batches = 0
        #: The description of an effect, once one has been found.
        self.finding: str | None = None

    def layers_to_check(self, states: list[ModuleState], stage: range, inputs: Any, outputs: Any) -> range:
        """Returns the layers, if any, for checking the micro-batch whose forward pass has just ended."""
        changes, writes = self._local_state(states)
        if self.finding is not None or not (changes or writes):
            return range(0)
        names = {change.name for change in changes} | {write.name for write in writes[:_MAX_KINDS]}
        if not names <= self._names:
            self._names, self._shapes, self._graph_sizes, self._micro_batches = self._names | names, set(), set(), 0
        self._micro_batches += 1
        has_new_shapes = _add_if_new(self._shapes, tuple(tensor.shape for tensor in tensors(inputs)))
        has_new_branch = _add_if_new(self._graph_sizes, len(graph_nodes(outputs)))
        is_power_of_two = self._micro_batches.bit_count() == 1
        is_routine = is_power_of_two or self._micro_batches % _MAX_INTERVAL == 0
        if writes and is_power_of_two:
            return range(stage.start, len(self._model))
        return stage if has_new_shapes or has_new_branch or is_routine else range(0)

    def run(
        self, states: list[ModuleState], stage: range, layers: range, batch: tuple[Any, Any], origin: tuple[int, int]
    ) -> None:
        """Repeats a finished micro-batch, given its inputs, target, step and lane, and updates `finding`."""
        model, (changes, writes), (inputs, target) = self._model, self._local_state(states), batch

        def outputs(is_reverted: bool) -> list[Tensor]:
            """Returns the outputs of all `layers`, because a loss alone is not sensitive enough."""
            with (
                model.dry_run(restores_all=True),
                preserved(model.code_roots()),
                restored(writes),  # however large they have become
                synthetic_state(model.layers[stage.stop : layers.stop], is_placeholder),
                _carried_across_cuts(model.layers, [] if is_reverted else writes),
            ):
                copy_tensors(changes)
                value, results = inputs, []
                for index in layers:
                    # With several stages, any layer may be the first in its process.
                    if is_reverted and (index == stage.start or len(stage) < len(model)):
                        revert(changes, writes)
                    results.append(value := detached(model.run_layer(index, detached(value), *origin)))
                if stage.stop == len(model):
                    results.append(model.run_loss(*map_tensors(torch.clone, [value, target])))
                return [tensor.detach() for tensor in tensors(results)]

        if self._has_effect(outputs):
            self.finding = self._describe(changes, writes)

    def _local_state(self, states: list[ModuleState]) -> tuple[list[Change], list[Write]]:
        recorded = self._model.local_state
        writes = [write for write in recorded.external_writes() if self._exact or not write.is_generator]
        return recorded.within(state.module for state in states), writes

    def _has_effect(self, outputs: Callable[[bool], list[Tensor]]) -> bool:
        # A pass can fail if a reverted table no longer matches a length that is stored elsewhere.
        with suppress(Exception):
            current = outputs(False)
            uses_autocast = getattr(self._model.objective, "autocast", None) is not None
            tolerance = _HALF_TOLERANCE if uses_autocast or any(map(is_half, current)) else _TOLERANCE
            effect = _relative_difference(current, outputs(True))
            return effect > tolerance and effect > _MIN_NOISE_RATIO * _relative_difference(current, outputs(False))
        return False

    def _describe(self, changes: list[Change], writes: list[Write]) -> str:
        rare = [change.name for change in changes if change.label not in self._model.running_attributes]
        external = [write.name for write in writes if write.name.rpartition(".")[0] not in rare]
        names = list(dict.fromkeys([*rare, *external, *(change.name for change in changes)]))
        return (
            f"a forward pass has changed {', '.join(names[:_MAX_NAMES])}{', ...' * (len(names) > _MAX_NAMES)}, which "
            "affects later passes or layers, but passes are repeated and spread over workers. Keep such state in a "
            "persistent buffer, or return it from the layer; if it follows the size of the input, as the windows of "
            "Swin do, give all samples one size"
        )


@contextmanager
def _carried_across_cuts(layers: list[nn.Module], writes: list[Write]) -> Iterator[None]:
    """Lets each segment continue with the variables that the previous one had at its cut, as the unsplit model does."""
    segments, saved = [layer for layer in layers if isinstance(layer, Segment)], ExitStack()
    for segment in segments:
        segment.before_cut, segment.after_replay = lambda: saved.push(restored(writes)), saved.close
    try:
        yield
    finally:
        for segment in segments:
            segment.before_cut = segment.after_replay = None


def _add_if_new(seen: set[Hashable], kind: Hashable) -> bool:
    if is_new := kind not in seen and len(seen) < _MAX_KINDS:
        seen.add(kind)
    return is_new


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
