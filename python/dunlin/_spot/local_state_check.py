"""Detects local state that affects training, such as a window that shrinks for good after a small image.

Other workers and resumed runs lack that state, so the result would depend on the layout and on failures. A stage that
has local state therefore runs micro-batches twice more: as it is, and with the values of a new process.
The state may also be meant for later stages, so a few checks continue through those, with synthetic weights.
Some checks are repeated in evaluation mode, because validation and the returned model would lack that state too.
"""

import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from torch import Tensor, nn

from .autograd_graph import graph_nodes
from .hidden_state import HiddenStateCheck
from .inert_state import are_statistics, without_tables
from .local_state import Change, copy_tensors, restored, revert
from .model import Model
from .module_state import ModuleState
from .nested import tensors
from .placeholders import is_placeholder, synthetic_state
from .repeated_pass import StageBatch, relative_difference, tolerance, undone
from .segment import Segment
from .watchers import Write

#: The most micro-batches between two checks.
_MAX_INTERVAL = 64
#: The number of input shapes, sizes of the autograd graph and external variables that cause a check when they appear.
_MAX_KINDS = 32
#: The factor by which an effect must exceed the difference between two repetitions.
_MIN_NOISE_RATIO = 10
#: The number of times that it must do so, because a random loss can do so by chance.
_TRIALS = 8
_MAX_NAMES = 3


class LocalStateCheck:
    """One process's check.

    It samples the micro-batches, most densely after a variable has first changed. If it `is_strict` and `exact`,
    it also covers every micro-batch of a stage whose state is not `inert_state`. A module's own random generator
    counts as state only in an `exact` run.
    """

    def __init__(
        self, model: Model, *, exact: bool, is_strict: bool, checks_hidden_state: bool, total_steps: int
    ) -> None:
        self._model, self._exact, self._is_strict = model, exact, is_strict
        self._hidden_state, self._checks_hidden_state = HiddenStateCheck(model, total_steps), checks_hidden_state
        self._names: set[str] = set()
        self._shapes: set[Hashable] = set()
        self._graph_sizes: set[Hashable] = set()
        self._micro_batches = 0
        #: The sets of variables that `are_statistics` has tested, and whether it has failed.
        self._tested: set[Hashable] = set()
        self._is_exhaustive = False
        #: Whether `before_forward` has checked the current micro-batch.
        self._is_checked = False
        #: The description of an effect, once one has been found.
        self.finding: str | None = None
        self._is_reported = False

    def report(self) -> str | None:
        """Returns `finding` for a report to the leader."""
        self._is_reported = self.finding is not None
        return self.finding

    def finish(self) -> None:
        """Checks the steps since the last check, and warns of a finding for which no further report will be sent."""
        self.set_stage(range(0))
        if self.finding is not None and not self._is_reported:
            warnings.warn(self.finding, stacklevel=3)

    def set_stage(self, stage: range) -> None:
        """Notes the layers that this process keeps, before it releases the others, and updates `finding`."""
        self.finding = self.finding or self._hidden_state.set_stage(stage)

    def begin_step(self) -> None:
        """Checks for hidden state if that is due, and updates `finding`."""
        self.finding = self.finding or self._hidden_state.run_if_due()

    def before_forward(self, states: list[ModuleState], batch: StageBatch) -> None:
        """Sees a micro-batch before a layer can change it in place, and updates `finding`."""
        if self._checks_hidden_state:
            self._hidden_state.observe(batch)
        is_enabled = self._is_strict and self._exact and self.finding is None
        self._is_checked = is_enabled and self._may_have_rare_effect(states, batch)
        if self._is_checked:
            self.run(states, batch, batch.stage)

    def layers_to_check(self, states: list[ModuleState], batch: StageBatch, outputs: Any) -> range:
        """Returns the layers, if any, for checking the micro-batch whose forward pass has just ended."""
        changes, writes = self._local_state(states)
        if self.finding is not None or not (changes or writes):
            return range(0)
        names = {change.name for change in changes} | {write.name for write in writes[:_MAX_KINDS]}
        if has_new_variables := not names <= self._names:
            self._names, self._shapes, self._graph_sizes, self._micro_batches = self._names | names, set(), set(), 0
        self._micro_batches += 1
        has_new_shapes = _add_if_new(self._shapes, tuple(tensor.shape for tensor in tensors(batch.inputs)))
        has_new_branch = _add_if_new(self._graph_sizes, len(graph_nodes(outputs)))
        is_power_of_two = self._micro_batches.bit_count() == 1
        is_routine = is_power_of_two or self._micro_batches % _MAX_INTERVAL == 0
        if is_power_of_two and (writes or self._rare(changes)):
            layers = range(batch.stage.start, len(self._model))
        else:
            layers = batch.stage if has_new_shapes or has_new_branch or is_routine else range(0)
        is_redundant = self._is_checked and layers == batch.stage and not has_new_variables
        return range(0) if is_redundant else layers

    def run(self, states: list[ModuleState], batch: StageBatch, layers: range) -> None:
        """Checks a micro-batch through `layers`, which start with its stage, and updates `finding`."""
        model, stage, (changes, writes) = self._model, batch.stage, self._local_state(states)
        variables = [*(change.entry.as_write() for change in self._rare(changes)), *writes]

        def revert_at_stage_start(index: int) -> None:
            # With several stages, any layer may be the first in its process.
            if index == stage.start or len(stage) < len(model):
                revert(changes, writes)

        def outputs(is_reverted: bool) -> list[Tensor]:
            with (
                undone(model, writes),
                synthetic_state(model.layers[stage.stop : layers.stop], is_placeholder),
                _carried_across_cuts(model.layers, [] if is_reverted else variables),
            ):
                copy_tensors(changes)
                return batch.outputs(model, layers, revert_at_stage_start if is_reverted else None)

        if self._has_effect(outputs):
            self.finding = self._describe(changes, writes, "later passes or layers")
        elif self._micro_batches.bit_count() == 1:
            with _evaluation_mode(model):
                if self._has_effect(outputs):
                    self.finding = self._describe(changes, writes, "the results in evaluation mode")

    def _may_have_rare_effect(self, states: list[ModuleState], batch: StageBatch) -> bool:
        changes, writes = self._local_state(states)
        attributes = (change.entry.as_write()._replace(name=change.name) for change in changes)
        running = {change.name for change in changes} - {change.name for change in self._rare(changes)}
        variables = without_tables([*attributes, *writes], running)
        names = frozenset(variable.name for variable in variables)
        if names and not self._is_exhaustive and _add_if_new(self._tested, names):
            self._is_exhaustive = not are_statistics(self._model, batch, variables)
            if self._is_exhaustive:
                warnings.warn(
                    f"later passes may depend on {_list(sorted(names))}, which a pass has changed outside persistent "
                    "buffers. Every micro-batch is now checked for that, so steps take at least twice as long. Keep "
                    "such state in a persistent buffer, or pass strict=False, which makes all differences from plain "
                    "PyTorch warnings",
                    stacklevel=1,
                )
        return self._is_exhaustive and bool(variables)

    def _local_state(self, states: list[ModuleState]) -> tuple[list[Change], list[Write]]:
        recorded = self._model.local_state
        writes = [write for write in recorded.external_writes() if self._exact or not write.is_generator]
        return recorded.within(state.module for state in states), writes

    def _rare(self, changes: list[Change]) -> list[Change]:
        """Omits the counters and statistics that every pass changes."""
        return [change for change in changes if change.label not in self._model.running_attributes]

    def _has_effect(self, outputs: Callable[[bool], list[Tensor]]) -> bool:
        def exceeds_noise() -> bool:
            current = outputs(False)
            effect = relative_difference(current, outputs(True))
            is_large = effect > tolerance(self._model, current)
            return is_large and effect > _MIN_NOISE_RATIO * relative_difference(current, outputs(False))

        # A pass can fail if a reverted table no longer matches a length that is stored elsewhere.
        with suppress(Exception):
            return all(exceeds_noise() for _ in range(_TRIALS))
        return False

    def _describe(self, changes: list[Change], writes: list[Write], affected: str) -> str:
        rare = [change.name for change in self._rare(changes)]
        external = [write.name for write in writes if write.name.rpartition(".")[0] not in rare]
        names = list(dict.fromkeys([*rare, *external, *(change.name for change in changes)]))
        return (
            f"a forward pass has changed {_list(names)}, which affects {affected}, but passes are repeated and "
            "spread over workers. Keep such state in a persistent buffer, or return it from the layer; if it "
            "follows the size of the input, as the windows of Swin do, give all samples one size"
        )


def _list(names: list[str]) -> str:
    return ", ".join(names[:_MAX_NAMES]) + ", ..." * (len(names) > _MAX_NAMES)


@contextmanager
def _evaluation_mode(model: Model) -> Iterator[None]:
    """Clears only the flags, because an override of `train` may change the weights."""
    training = [module for root in model.roots for module in root.modules() if module.training]
    try:
        for module in training:
            module.training = False
        yield
    finally:
        for module in training:
            module.training = True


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
