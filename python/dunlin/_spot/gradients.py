"""Lays out the gradients of all layers as one flat vector, which the pipeline sums over micro-batches.

Each parameter has a slot: its dense gradient, then the number of micro-batches that produced a dense gradient. The slot
of a sparse embedding also counts the sparse gradients and the uses of each row. The counts preserve `None` and sparse
gradients, which optimizers treat differently from zeros.

Hooks on parameters, such as gradient clamping, run once per step on the leader, with the gradient of the global batch.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from .model import Model

Floats = NDArray[np.float32]


@dataclass(frozen=True)
class Slot:
    """The range of one parameter in the vector."""

    parameter: nn.Parameter
    start: int
    elements: int
    counters: int

    @property
    def end(self) -> int:
        """The start of the next slot."""
        return self.start + self.elements + self.counters

    def take(self) -> list[Floats]:
        """Removes the parameter's gradient and returns the contents of the slot."""
        gradient, self.parameter.grad = self.parameter.grad, None
        counts = np.zeros(self.counters, np.float32)
        if gradient is None:
            return [np.zeros(self.elements, np.float32), counts]
        if gradient.is_sparse and self.counters > 1:
            counts[1] = 1
            counts[2 + gradient.coalesce().indices()[0].cpu().numpy()] = 1
        else:
            counts[0] = 1
        return [gradient.detach().to_dense().float().cpu().numpy().ravel(), counts]

    def decode(self, contents: Floats, scale: float) -> Tensor | None:
        """Returns the gradient in the summed `contents` of the slot, which it scales in place."""
        values, counts = contents[: self.elements], contents[self.elements :]
        if not counts.any():
            return None
        if scale != 1:
            values *= scale
        gradient = torch.from_numpy(values.reshape(self.parameter.shape))
        if not counts[0]:
            used_rows = torch.from_numpy(counts[2:]).unsqueeze(1).expand_as(gradient)
            return gradient.sparse_mask(used_rows.to_sparse(1)).to(self.parameter)
        if not self.parameter.is_contiguous():  # fused optimizers assume that the strides match
            return torch.empty_like(self.parameter).copy_(gradient)
        return gradient.to(self.parameter)


def hooks(parameter: Tensor) -> dict[Any, Any]:
    """Returns the registry of `parameter.register_hook`."""
    return parameter._backward_hooks or {}


class GradientLayout:
    """The slots of all layers."""

    def __init__(self, model: Model) -> None:
        modules = (module for layer in model.layers for module in layer.modules())
        sparse = {
            module.weight for module in modules if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse
        }
        for group in model.ties.groups:
            copies = {model.parameters[layer][position] for layer, position in group}
            if copies & sparse:
                sparse |= copies
        self._layers: list[list[Slot]] = [[] for _ in model.layers]
        end = 0
        for slots, parameters in zip(self._layers, model.parameters, strict=True):
            for parameter in parameters:
                slots.append(Slot(parameter, end, parameter.numel(), 2 + len(parameter) if parameter in sparse else 1))
                end = slots[-1].end
        #: The slots of each parameter whose gradient the leader completes. The first slot holds the original.
        self._completed_by_leader = [
            [self._layers[layer][position] for layer, position in group] for group in model.ties.groups
        ]
        tied = {slot.start for slots in self._completed_by_leader for slot in slots}
        self._hooked = [slot for slot in self._slots(0, len(model)) if hooks(slot.parameter) and slot.counters == 1]
        self._completed_by_leader += [[slot] for slot in self._hooked if slot.start not in tied]

    @contextmanager
    def hooks_deferred(self) -> Iterator[None]:
        """Disables the parameter hooks that `finish` runs."""
        saved = [(hooks(slot.parameter), hooks(slot.parameter).copy()) for slot in self._hooked]
        for registered, _ in saved:
            registered.clear()
        try:
            yield
        finally:
            for registered, contents in saved:
                registered.update(contents)

    def take(self, first: int, last: int) -> list[Floats]:
        """Removes the gradients of a range of layers and returns their part of the vector, in chunks."""
        return [chunk for slot in self._slots(first, last) for chunk in slot.take()]

    def finish(self, vector: Floats, scale: float) -> list[Tensor]:
        """Sums each tied parameter's gradients in its first slot and runs hooks. Returns the slots that changed."""
        for first, *others in self._completed_by_leader:
            for other in others:
                vector[first.start : first.end] += vector[other.start : other.end]
                vector[other.start : other.end] = 0
        for slot in self._hooked:
            if (gradient := slot.decode(vector[slot.start : slot.end].copy(), scale)) is not None:
                for hook in list(hooks(slot.parameter).values()):
                    gradient = gradient if (result := hook(gradient)) is None else result
                vector[slot.start : slot.start + slot.elements] = gradient.float().cpu().numpy().ravel() / scale
        return [torch.from_numpy(vector[first.start : first.end]) for first, *_ in self._completed_by_leader]

    def norm(self, vector: Floats) -> float:
        """Returns the Euclidean norm of the gradient, without the counts."""
        slots = self._slots(0, len(self._layers))
        parts = (torch.from_numpy(vector[slot.start : slot.start + slot.elements]) for slot in slots)
        return float(sum(float(torch.linalg.vector_norm(part, dtype=torch.float64)) ** 2 for part in parts) ** 0.5)

    def assign(self, first: int, last: int, part: Floats, tied: list[Tensor], scale: float) -> None:
        """Sets the gradients of a range of layers from their `part` of the vector and the result of `finish`."""
        shared = {
            slot.start: total for slots, total in zip(self._completed_by_leader, tied, strict=True) for slot in slots
        }
        for slot in self._slots(first, last):
            contents, part = part[: slot.end - slot.start], part[slot.end - slot.start :]
            if slot.start in shared:
                contents[:] = shared[slot.start].numpy()
            slot.parameter.grad = slot.decode(contents, scale)

    def _slots(self, first: int, last: int) -> list[Slot]:
        return [slot for slots in self._layers[first:last] for slot in slots]
