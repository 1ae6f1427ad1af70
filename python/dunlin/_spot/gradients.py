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
        #: The layer and slot of each copy of each tied parameter. The first slot holds the original.
        self._ties = [
            [(layer, self._layers[layer][position]) for layer, position in group] for group in model.ties.groups
        ]
        #: For the start of each further copy's slot, the start of the original's slot.
        self._originals = {slot.start: first.start for (_, first), *others in self._ties for _, slot in others}
        self._hooked = [slot for slot in self._slots(0, len(model)) if hooks(slot.parameter) and slot.counters == 1]

    @property
    def has_hooks(self) -> bool:
        """Whether `run_hooks` has anything to run."""
        return bool(self._hooked)

    @contextmanager
    def hooks_deferred(self) -> Iterator[None]:
        """Disables the parameter hooks that `run_hooks` runs."""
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

    def tied_parameters(self, first: int, last: int) -> list[list[tuple[int, int, int]]]:
        """Returns each copy's layer and, if that is within a range of layers, its slot in their part of the vector."""
        offset = next((slot.start for slot in self._slots(first, last)), 0)
        return [
            [
                (layer, slot.start - offset, slot.end - offset) if first <= layer < last else (layer, 0, 0)
                for layer, slot in copies
            ]
            for copies in self._ties
        ]

    def run_hooks(self, vector: Floats, scale: float) -> list[Tensor]:
        """Runs the parameter hooks on the whole gradient, and returns the slots that they have changed."""
        for slot in self._hooked:
            if (gradient := slot.decode(vector[slot.start : slot.end].copy(), scale)) is not None:
                for hook in list(hooks(slot.parameter).values()):
                    gradient = gradient if (result := hook(gradient)) is None else result
                vector[slot.start : slot.start + slot.elements] = gradient.float().cpu().numpy().ravel() / scale
        return [torch.from_numpy(vector[slot.start : slot.end]) for slot in self._hooked]

    def squared_norms(self, first: int, last: int, part: Floats) -> dict[int, float]:
        """Returns the squared gradient norm of each parameter in a range of layers, by slot. A tied one counts once."""
        slots, norms = self._slots(first, last), {}
        for slot in slots:
            if slot.start not in self._originals:
                values = torch.from_numpy(part[slot.start - slots[0].start :][: slot.elements])
                norms[slot.start] = float(torch.linalg.vector_norm(values, dtype=torch.float64)) ** 2
        return norms

    def assign(self, first: int, last: int, part: Floats, hooked: list[Tensor], scale: float) -> None:
        """Sets the gradients of a range of layers from their `part` of the vector and the result of `run_hooks`."""
        replaced = {slot.start: contents for slot, contents in zip(self._hooked, hooked, strict=True)}
        for slot in self._slots(first, last):
            contents, part = part[: slot.end - slot.start], part[slot.end - slot.start :]
            if (replacement := replaced.get(self._originals.get(slot.start, slot.start))) is not None:
                contents[:] = replacement.numpy()
            slot.parameter.grad = slot.decode(contents, scale)

    def _slots(self, first: int, last: int) -> list[Slot]:
        return [slot for slots in self._layers[first:last] for slot in slots]
