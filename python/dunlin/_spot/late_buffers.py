"""Checks the buffers that first change during training, such as a queue after a warmup.

A buffer becomes the mean of the micro-batches' results. That equals plain PyTorch only for some updates, such as a
moving average, and the startup comparison has seen only those of the first step.
"""

import warnings
from collections.abc import Callable, Collection, Sequence

from torch import Tensor

from .loss_monitor import Trigger
from .model import Model
from .pass_snapshot import Buffers

#: A layer and the name of one of its buffers.
BufferKey = tuple[int, str]


class LateBufferMonitor:
    """The leader's check. `compare` reports any difference from plain PyTorch, and returns the buffers it covered."""

    def __init__(self, model: Model, compare: Callable[[Trigger], Collection[BufferKey]]) -> None:
        self._model, self._compare = model, compare
        self._checked = {(index, name) for index, names in enumerate(model.mutable_buffers) for name in names}

    def review(self, lanes: list[Buffers], step: int, samples: Sequence[Tensor]) -> None:
        """Inspects the changed buffers of each micro-batch, before the step's update."""
        changed = {
            (index, name): lane
            for lane, layers in enumerate(lanes)
            for index, buffers in layers.items()
            for name in buffers
            if (index, name) not in self._checked
        }
        if len(lanes) == 1 or not (late := sorted(changed)):
            return
        self._checked.update(late)
        names = {key: f"buffer {self._model.buffer_name(*key)}" for key in late}
        covered = self._compare(Trigger.starting_with([changed[key] for key in late], names[late[0]], step, samples))
        if missed := [key for key in late if key not in covered]:
            warnings.warn(
                f"{names[missed[0]]} first changes in step {step + 1}, and could not be compared with plain "
                "PyTorch. It becomes the mean over the micro-batches, which suits a moving average; otherwise use "
                "micro_batches=1",
                stacklevel=1,
            )
