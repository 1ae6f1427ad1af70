"""Tracks the models, optimizers and progress of the script, and saves them if the job cannot continue."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._parallel.replica import has_values, optimized_parameters


@dataclass(frozen=True)
class Progress:
    """The work that one process has done."""

    steps: int = 0
    batches: int = 0
    samples: int = 0

    def __add__(self, other: Progress) -> Progress:
        return Progress(self.steps + other.steps, self.batches + other.batches, self.samples + other.samples)


class Training:
    """The training state of this process."""

    def __init__(self) -> None:
        #: The modules that ``DistributedDataParallel`` has wrapped, each with a number on which all ranks agree.
        self.models = WeakKeyDictionary[nn.Module, int]()
        #: Their optimizers, as an ordered set.
        self.optimizers = WeakKeyDictionary[Optimizer, None]()
        self.progress = Progress()
        #: The batches since the latest step, unless one ran in training mode. Some scripts train in evaluation mode.
        self._in_evaluation_mode: Progress | None = Progress()
        #: Whether the script uses ``ddp.join()``, so that the ranks may have different numbers of batches.
        self.may_be_uneven = False
        #: For each rank, this process's progress when that rank last contributed to the model.
        self._contributions: dict[int, Progress] = {}

    def track(self, optimizer: Optimizer, *, accepts_masters: bool) -> bool:
        """Track `optimizer` if it trains one of the models or its master weights, and return whether it does."""
        if optimizer not in self.optimizers:
            if not self.trains_model(optimizer) and not (accepts_masters and self.trains_masters(optimizer)):
                return False
            self.optimizers[optimizer] = None
        return True

    def trains_model(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` has a parameter of one of the models."""
        return not self._model_parameter_ids().isdisjoint(map(id, optimized_parameters(optimizer)))

    def trains_masters(self, optimizer: Optimizer) -> bool:
        """Return whether the parameters of `optimizer` appear to be the master weights of one of the models."""
        return any(_are_master_weights(optimized_parameters(optimizer), model) for model in self.models)

    def count_batch(self, inputs: Any, dim: int, *, is_training: bool) -> None:
        """Count a forward pass. The size of its first tensor along `dim` is taken as the number of samples."""
        batch = Progress(0, 1, _batch_size(inputs, dim))
        if is_training:
            self.progress, self._in_evaluation_mode = self.progress + batch, None
        elif self._in_evaluation_mode is not None:
            self._in_evaluation_mode += batch

    def count_step(self) -> None:
        """Count an optimizer step."""
        self.progress += Progress(steps=1) + (self._in_evaluation_mode or Progress())
        self._in_evaluation_mode = Progress()

    def count_contributions(self, ranks: Iterable[int]) -> None:
        """Record that the model includes all work of `ranks` so far."""
        self._contributions |= dict.fromkeys(ranks, self.progress)

    def describe_skipped(self, rank: int) -> str:
        """Describe the work that the failed `rank` has not contributed, assuming that it equals this process's."""
        if self.may_be_uneven:
            return f"the remaining batches of rank {rank} were skipped; with ddp.join(), their number is unknown"
        last, done = self._contributions.get(rank, Progress()), self.progress
        samples = f" (about {done.samples - last.samples} of {done.samples} samples)" if done.samples else ""
        return (
            f"rank {rank} contributed to {last.steps} of {done.steps} optimizer steps; "
            f"{done.batches - last.batches} of its batches were skipped{samples}"
        )

    def save(self, path: Path) -> bool:
        """Save the state unless another rank is saving or has saved to `path`, and return whether this one did."""
        partial = path.with_suffix(".partial")
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            file = partial.open("xb")
        except FileExistsError:
            return False
        try:
            with file:
                if path.exists():
                    return False
                torch.save(self._state(), file)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)
        return True

    def _state(self) -> dict[str, Any]:
        in_models = self._model_parameter_ids()
        return {
            "models": [model.state_dict() for model in self.models],
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
            "optimizer_parameters": [
                [tensor.detach() for tensor in optimized_parameters(optimizer) if id(tensor) not in in_models]
                for optimizer in self.optimizers
            ],
            "steps": self.progress.steps,
        }

    def _model_parameter_ids(self) -> set[int]:
        return {id(parameter) for model in self.models for parameter in model.parameters()}


def _are_master_weights(tensors: list[Tensor], model: nn.Module) -> bool:
    """Return whether `tensors` are copies of parameters of `model`, or flat buffers with the size of all of them."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not tensors or not parameters:
        return False
    # Small tensors, such as biases of zeros, may be equal by chance.
    largest = max(tensors, key=Tensor.numel).detach()
    if any(has_values(parameter, largest) for parameter in parameters):
        return True
    return len(tensors) < len(parameters) and sum(map(Tensor.numel, tensors)) == sum(map(Tensor.numel, parameters))


def _batch_size(inputs: Any, dim: int) -> int:
    if isinstance(inputs, Tensor):
        return int(inputs.size(dim)) if inputs.dim() > dim else 0
    items = inputs.values() if isinstance(inputs, Mapping) else inputs if isinstance(inputs, list | tuple) else []
    return next((size for item in items if (size := _batch_size(item, dim))), 0)
