"""Lays out the gradients of all layers as one flat vector, which the pipeline sums over micro-batches.

Each parameter has a slot: its dense gradient, then the number of micro-batches that produced a dense gradient. The slot
of a sparse embedding also counts the sparse gradients and the uses of each row. The counts preserve `None` and sparse
gradients, which optimizers treat differently from zeros. They stay on the CPU, and the gradients on their device.

Hooks on parameters, such as gradient clamping, run once per step on the leader, with the gradient of the global batch.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from .._core import squared_norm
from .._tensor_memory import owns_memory
from .allocator import MAX_HEAP_BYTES
from .autograd_graph import graph_nodes, may_reenter
from .embedding_backward import capturing_rows
from .model import Model
from .sparse_rows import SparseRows
from .vector import Chunk, Vector

_HAS_ACCUMULATION_HOOKS = hasattr(Tensor, "register_post_accumulate_grad_hook")
#: The size from which a gradient is worth adding to a sum, and freeing, before the backward pass ends.
_MIN_EARLY_ELEMENTS = 1 << 18


@dataclass(frozen=True)
class Slot:
    """The range of one parameter in the vector."""

    parameter: nn.Parameter
    start: int
    elements: int
    counters: int
    #: Whether the parameter is a large embedding on the CPU, of which a micro-batch may use only a few rows.
    has_sparse_rows: bool

    @property
    def end(self) -> int:
        """The start of the next slot."""
        return self.start + self.elements + self.counters

    def within(self, vector: Vector, start: int) -> Vector:
        """Returns a view of this slot in a vector that has it at `start`."""
        return vector.slice(start, start + self.elements + self.counters)

    def take(self, captured: Chunk | None) -> tuple[Chunk, Tensor]:
        """Removes the parameter's gradient, unless it was `captured`, and returns the slot's values and counts."""
        return self._encode(take_gradient(self.parameter), captured)

    def take_term(self, captured: Chunk | None) -> tuple[Chunk, Tensor]:
        """Like `take`, but the result may share memory, so it must be added to a sum at once."""
        gradient, self.parameter.grad = self.parameter.grad, None
        return self._encode(
            gradient.detach() if gradient is not None and gradient.requires_grad else gradient, captured
        )

    def _encode(self, gradient: Tensor | None, captured: Chunk | None) -> tuple[Chunk, Tensor]:
        counts = np.zeros(self.counters, np.float32)
        if captured is not None:
            counts[0] = 1
            if gradient is None:
                return captured, torch.from_numpy(counts)
            # The gradient also has a part from outside the graph, for example from a backward pass within `forward`.
            gradient = Vector([captured]).flatten().view_as(self.parameter) + gradient
        if gradient is None:
            gradient = self.parameter.new_zeros(self.elements)
        elif gradient.is_sparse and self.counters > 1:
            counts[1] = 1
            counts[2 + gradient.coalesce().indices()[0].cpu().numpy()] = 1
        else:
            counts[0] = 1
        is_dense_float32 = gradient.layout == torch.strided and gradient.dtype == torch.float32
        values = (gradient if is_dense_float32 else gradient.to_dense().float()).contiguous()
        if self.has_sparse_rows and type(values) is Tensor and values.is_cpu:
            return SparseRows.compress(values.view(len(self.parameter), -1)), torch.from_numpy(counts)
        return values.view(-1), torch.from_numpy(counts)

    def decode(self, vector: Vector, start: int, scale: float) -> Tensor | None:
        """Returns the gradient in a sum that has this slot at `start`. It may overwrite that part of the sum."""
        end = start + self.elements
        counts = vector.flatten(end, end + self.counters).cpu().numpy()
        if not (counts[0] or counts.any()):
            return None
        gradient = vector.flatten(start, end).view_as(self.parameter)
        if scale != 1:
            gradient *= scale
        if not counts[0]:
            used_rows = torch.from_numpy(counts[2:]).unsqueeze(1).expand_as(gradient)
            return gradient.cpu().sparse_mask(used_rows.to_sparse(1)).to(self.parameter)
        if not self.parameter.is_contiguous():  # fused optimizers assume that the strides match
            return torch.empty_like(self.parameter).copy_(gradient)
        return gradient.to(self.parameter)


def take_gradient(parameter: Tensor) -> Tensor | None:
    """Removes a parameter's gradient, and returns it in memory that nothing else uses.

    Autograd can store a view of another gradient, or of a buffer that a custom function overwrites in its next call.
    """
    if parameter.grad is None:
        return None
    gradient, parameter.grad = parameter.grad.data, None
    return gradient if owns_memory(gradient) else gradient.clone()


def _squared_norm(values: Tensor) -> float:
    """Returns the squared norm of a vector, computed in float64."""
    if values.device.type not in ("cpu", "mps"):  # Apple's GPUs lack float64
        return float(torch.linalg.vector_norm(values, dtype=torch.float64)) ** 2
    return squared_norm(values.cpu().numpy())


def hooks(parameter: Tensor) -> dict[Any, Any]:
    """Returns the registry of `parameter.register_hook`."""
    return parameter._backward_hooks or {}


class GradientLayout:
    """The slots of all layers."""

    def __init__(self, model: Model) -> None:
        self._model = model
        modules = (module for layer in model.layers for module in layer.modules())
        embeddings = [module for module in modules if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
        tables = {module._parameters.get("weight") for module in embeddings}
        sparse = {module.weight for module in embeddings if module.sparse}
        for group in model.ties.groups:
            copies = {model.parameters[layer][position] for layer, position in group}
            if copies & sparse:
                sparse |= copies
        self._layers: list[list[Slot]] = [[] for _ in model.layers]
        end = 0
        for slots, parameters in zip(self._layers, model.parameters, strict=True):
            for parameter in parameters:
                elements, counters = parameter.numel(), 2 + len(parameter) if parameter in sparse else 1
                is_large_table = parameter in tables and parameter.is_cpu and elements >= _MIN_EARLY_ELEMENTS
                slots.append(Slot(parameter, end, elements, counters, is_large_table))
                end = slots[-1].end
        #: The layer and slot of each copy of each tied parameter. The first is the original, and the last the owner.
        self._ties = [
            [(layer, self._layers[layer][position]) for layer, position in group] for group in model.ties.groups
        ]
        #: For each owner, the start of the original's slot.
        self._original_starts = {owner.parameter: first.start for (_, first), *_, (_, owner) in self._ties}
        self._hooked = [slot for slot, _ in self._owned(0, len(model)) if self._hooks(slot) and slot.counters == 1]

    @contextmanager
    def hooks_deferred(self) -> Iterator[None]:
        """Disables the parameter hooks that `run_hooks` runs."""
        saved = [(self._hooks(slot), self._hooks(slot).copy()) for slot in self._hooked]
        for registered, _ in saved:
            registered.clear()
        try:
            yield
        finally:
            for registered, contents in saved:
                registered.update(contents)

    def large_parameters(self, first: int, last: int) -> set[Tensor]:
        """Returns the parameters in a range of layers whose gradients are worth extra work to save memory."""
        slots = self._slots(first, last)
        return {
            slot.parameter for slot in slots if slot.elements >= _MIN_EARLY_ELEMENTS and slot.parameter.requires_grad
        }

    def worth_factoring(self, first: int, last: int, is_temporary: bool) -> set[Tensor]:
        """Returns the parameters in a range of layers whose gradients should be a `FactoredGradient` if possible.

        Unless the sum is temporary, factors save only the copy of one gradient at a time. That matters for a very large
        weight that exceeds all others, such as the head of a language model.
        """
        large = self.large_parameters(first, last)
        if is_temporary:
            return large
        dense = [slot for slot in self._slots(first, last) if slot.parameter in large and not slot.has_sparse_rows]
        size = max((slot.elements for slot in dense), default=0)
        largest = {slot.parameter for slot in dense if slot.elements == size}
        return largest if len(largest) == 1 and 4 * size > MAX_HEAP_BYTES else set()

    @contextmanager
    def collecting(
        self, total: Vector | None, first: int, last: int, roots: list[Tensor]
    ) -> Iterator[tuple[Vector, dict[Tensor, Chunk]]]:
        """Moves the gradients of a backward pass from `roots` into a vector for a range of layers.

        Yields that vector, which is complete on exit, and a dictionary for gradients that are not stored in `grad`.

        If `total` is given, the gradients are added to it. Large ones are added during the pass, so that they do not
        all exist at once. That requires each to be complete when autograd first stores it, since adding it in parts
        would round differently.
        """
        slots, result = self._slots(first, last), Vector([]) if total is None else total
        tables = {slot.parameter for slot in slots if slot.has_sparse_rows and slot.parameter.requires_grad}
        large = set() if total is None else self.large_parameters(first, last)
        can_intervene = _HAS_ACCUMULATION_HOOKS and not self._model.has_backward_hooks
        if not (large or tables) or not can_intervene or may_reenter(nodes := graph_nodes(roots)):
            large, nodes = set(), Counter()
        starts = self._starts(first, last) if large else []
        remaining = {slot.parameter: (slot, slot.within(result, start)) for slot, start in starts}

        def add(parameter: Tensor) -> None:
            slot, contents = remaining.pop(parameter)
            contents.add(Vector(slot.take_term(captured.pop(parameter, None))))

        with capturing_rows(nodes, tables) as captured, ExitStack() as handles:
            for parameter in large:
                handles.enter_context(parameter.register_post_accumulate_grad_hook(add))
            yield result, captured
        for parameter in list(remaining):
            add(parameter)
        if not large:
            take, combine = (Slot.take, result.append) if total is None else (Slot.take_term, result.add)
            combine(Vector(chunk for slot in slots for chunk in take(slot, captured.get(slot.parameter))))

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

    def sparse_bytes(self) -> list[int]:
        """Returns the dense size of each layer's gradients that have sparse rows."""
        return [4 * sum(slot.elements for slot in slots if slot.has_sparse_rows) for slots in self._layers]

    def run_hooks(self, vector: Vector, scale: float) -> list[Tensor]:
        """Runs the parameter hooks on the whole gradient, and returns the slots that they have changed."""
        for slot in self._hooked:
            if (gradient := slot.decode(vector.slice(slot.start, slot.end).copy(), 0, scale)) is not None:
                for hook in list(self._hooks(slot).values()):
                    gradient = gradient if (result := hook(gradient)) is None else result
                values = Vector([gradient.detach().float().reshape(-1) / scale])
                vector.slice(slot.start, slot.start + slot.elements).overwrite(values)
        return [vector.flatten(slot.start, slot.end) for slot in self._hooked]

    def squared_norms(self, first: int, last: int, part: Vector) -> dict[int, float]:
        """Returns the squared gradient norm of each parameter in a range of layers, by slot. A tied one counts once."""
        norms = {}
        for slot, start in self._owned(first, last):
            key = self._original_starts.get(slot.parameter, slot.start)
            norms[key] = _squared_norm(part.flatten(start, start + slot.elements))
        return norms

    def assign(self, first: int, last: int, part: Vector, hooked: list[Tensor], scale: float) -> None:
        """Sets the gradients of a range of layers from their `part` of the vector and the result of `run_hooks`."""
        replaced = {slot.start: contents for slot, contents in zip(self._hooked, hooked, strict=True)}
        for slot, start in self._owned(first, last):
            if (replacement := replaced.get(slot.start)) is not None:
                slot.within(part, start).overwrite(Vector([replacement]))
            slot.parameter.grad = slot.decode(part, start, scale)
        for copy, owner in self._model.ties.owners.items():  # step hooks see the original
            copy.grad = owner.grad

    def _hooks(self, slot: Slot) -> dict[Any, Any]:
        return hooks(self._model.ties.original(slot.parameter))

    def _owned(self, first: int, last: int) -> list[tuple[Slot, int]]:
        """Like `_starts`, but without the borrowed copies of tied parameters."""
        owners = self._model.ties.owners
        return [(slot, start) for slot, start in self._starts(first, last) if slot.parameter not in owners]

    def _starts(self, first: int, last: int) -> list[tuple[Slot, int]]:
        """Returns the slots of a range of layers, each with its position in their part of the vector."""
        slots = self._slots(first, last)
        return [(slot, slot.start - slots[0].start) for slot in slots]

    def _slots(self, first: int, last: int) -> list[Slot]:
        return [slot for slots in self._layers[first:last] for slot in slots]
