"""Detects *hidden state*: local state that cannot be watched, such as an iterator or an object of another library.

A stage runs the same micro-batch twice, many steps apart, with synthetic values for its trainable weights. The second
pass gets the buffers and watched variables of the first, so a different output shows that something else has changed.
"""

from contextlib import suppress
from operator import attrgetter

import torch
from torch import Tensor

from .._tensor_summary import norm_and_projection
from .buffers import Snapshot
from .local_state import watch_external_state
from .model import Model
from .nested import detached, map_tensors
from .placeholders import is_placeholder, synthetic_state
from .repeated_pass import StageBatch, relative_difference, tolerance, undone
from .watchers import Write

#: The numbers of steps after which a process runs the passes. It continues at multiples of the last, and also runs
#: them before the last step of the run, before it changes its stage, and if it stops earlier.
_SCHEDULE = (1, 8, 32, 128)


class HiddenStateCheck:
    """One process's check. Its passes run between two steps, when synthetic weights can use the gradient's memory."""

    def __init__(self, model: Model, total_steps: int) -> None:
        self._model, self._steps, self._total_steps = model, 0, total_steps
        self._is_before_last_step = False
        self._batch: StageBatch | None = None
        self._baseline: _Baseline | None = None

    def observe(self, batch: StageBatch) -> None:
        """Keeps a copy of the stage's first micro-batch."""
        self._is_before_last_step = batch.step + 2 == self._total_steps
        if self._batch is None:
            inputs, target = detached(map_tensors(torch.clone, [batch.inputs, batch.target]))
            self._batch = batch._replace(inputs=inputs, target=target)

    def set_stage(self, stage: range) -> str | None:
        """Starts again if this process is about to hold other layers, and describes a change in the current ones."""
        if self._batch is None or self._batch.stage == stage:
            return None
        finding = self._compare(self._batch, renews_baseline=False) if self._baseline else None
        self._batch, self._steps = None, 0
        return finding

    def run_if_due(self) -> str | None:
        """Counts a step. If a check is due, describes a change since the previous baseline, or takes a new one."""
        # Tensors that share the memory of a weight would not get its synthetic values, nor would a frozen average.
        if self._batch is None or self._model.load_obstacle or self._model.has_running_parameters:
            return None
        self._steps += 1
        is_scheduled = self._steps in _SCHEDULE or self._steps % _SCHEDULE[-1] == 0
        if not is_scheduled and not (self._is_before_last_step and self._baseline):
            return None
        return self._compare(self._batch, renews_baseline=not self._is_before_last_step)

    def _compare(self, batch: StageBatch, renews_baseline: bool) -> str | None:
        model, previous, self._baseline = self._model, self._baseline, None
        with suppress(Exception):  # synthetic weights and reverted variables may be invalid for a layer
            # A pass with the real weights comes first, so that no hidden cache is filled from synthetic ones.
            with (
                undone(model, model.local_state.external_writes()),
                synthetic_state(model.layers[batch.stage.start : batch.stage.stop], is_placeholder),
            ):
                batch.outputs(model, batch.stage)
            if previous is not None and previous.has_changed():
                return (
                    f"layers {batch.stage[0]} to {batch.stage[-1]}{' or the loss' * (batch.stage.stop == len(model))} "
                    "no longer give the same output for the same input and weights. They depend on state that other "
                    "workers and checkpoints lack, such as an iterator, a clock or an object of another library; keep "
                    "it in a persistent buffer"
                )
            self._baseline = _Baseline(model, batch) if renews_baseline else None
        return None


class _Baseline:
    """A summary of a stage's outputs, and the watched variables with which it computed them."""

    def __init__(self, model: Model, batch: StageBatch) -> None:
        self._model, self._batch = model, batch
        self._buffers = [Snapshot(model.layers[index]) for index in batch.stage]
        outputs = self._outputs([])
        self._summaries, self._tolerance = _summarize(outputs), tolerance(model, outputs)
        self._modules = model.save_modules()
        self._watchers = watch_external_state(model.code_roots(), self._modules)

    def has_changed(self) -> bool:
        """Repeats the pass. Call this only once, because the watchers then forget the old values."""
        writes = [entry.as_write() for state in self._modules for entry in state.changes()]
        writes += [write for watcher in self._watchers for write in watcher.poll()]
        return relative_difference(self._summaries, _summarize(self._outputs(writes))) > self._tolerance

    def _outputs(self, reverted: list[Write]) -> list[Tensor]:
        model, stage = self._model, self._batch.stage
        with undone(model, model.local_state.external_writes() + reverted):
            for write in reverted:
                write.assign(write.old)
            for snapshot in self._buffers:
                snapshot.rewind()
            with synthetic_state(model.layers[stage.start : stage.stop], attrgetter("requires_grad")):
                return self._batch.outputs(model, stage)


def _summarize(outputs: list[Tensor]) -> list[Tensor]:
    return [torch.tensor(norm_and_projection([output]), device="cpu") for output in outputs]
