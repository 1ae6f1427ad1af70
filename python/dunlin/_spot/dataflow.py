"""Observes one forward pass to find where a model can be cut, and which weights each part uses.

A *position* is the number of unit calls that have finished, so a cut at position `p` follows call `p - 1`. A later
stage can recompute whatever depends only on the batch, such as attention masks. Every other tensor must reach it as the
output of the block before the cut.
"""

import sys
import weakref
from collections import defaultdict
from collections.abc import Callable
from traceback import walk_stack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .interception import Interceptor
from .nested import differentiable, map_tensors, tensors
from .units import intercept_calls

#: Functions that read only the shape, type or device of the arguments after the first.
_CONVERSIONS = {"to", "type_as", "expand_as", "view_as", "reshape_as"}
#: Functions that turn the values of a tensor into Python objects.
_READS = {"item", "tolist", "numpy", "array", "bool", "int", "float", "index", "equal", "allclose", "contains"}


class ObservedCall(NamedTuple):
    """The flow of values through a call of a PyTorch function."""

    result: Any
    #: The tensors whose values it used.
    operands: list[Tensor]
    #: The tensors that it created or changed.
    produced: list[Tensor]
    #: Whether it turned values into Python objects.
    is_read: bool


def observe_call(name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ObservedCall:
    """Performs a call, given the arguments of `Interceptor.intercept`."""
    versions = {tensor: version_of(tensor) for tensor in tensors([args, kwargs])}
    result = function(*args, **kwargs)
    outputs = tensors(args[0] if name == "setitem" else result)
    is_read = not outputs and name in _READS
    if not (outputs or is_read) or name.startswith("new_") or name.endswith("_like"):
        operands = []
    else:
        operands = tensors(args[:1]) if name in _CONVERSIONS else list(versions)
    # A call that has nothing to do may return its operand.
    produced = [output for output in outputs if versions.get(output) != version_of(output)]
    return ObservedCall(result, operands, produced, is_read)


def version_of(tensor: Tensor) -> object:
    """Returns a value that differs after a call that may have changed the tensor in place."""
    if not tensor.is_inference():
        return tensor._version
    # Such a tensor has no version counter, and can change only in inference mode.
    return object() if torch.is_inference_mode_enabled() else 0


class Dataflow(Interceptor):
    """The record of a forward pass of `objective`."""

    def __init__(self, objective: nn.Module, units: dict[nn.Module, bool], batch: Any) -> None:
        super().__init__()
        #: The units in the order of their calls.
        self.calls: list[nn.Module] = []
        #: The output of each unit, with zeros that take no memory in place of its tensors.
        self.blank_outputs: dict[nn.Module, Any] = {}
        #: The positions at which each parameter and buffer is used.
        self.uses: dict[Tensor, set[int]] = defaultdict(set)
        #: The buffers that are used outside the units.
        self.free_buffers: set[Tensor] = set()
        #: For each position at which a cut is impossible, the reason.
        self.obstacles: dict[int, str] = {}
        self._names: dict[nn.Module, str] = {
            module: name.removeprefix("model.") for name, module in objective.named_modules()
        }
        self._state = {*objective.parameters(), *objective.buffers()}
        #: The position from which each tensor exists that a later stage could not recompute.
        self._origins: dict[int, tuple[weakref.ref[Tensor], int]] = {}
        self._is_in_unit = False
        #: The position at which the values of such a tensor first reach Python code outside the units.
        self._first_read: int | None = None
        with intercept_calls(units, self._run_unit), self.active():
            self._use(tensors(objective(batch)))
        if self._first_read is not None:
            self.forbid(self._first_read, len(self.calls), "the code between its blocks reads the values of a tensor")

    def name(self, module: nn.Module) -> str:
        """Returns the name of a submodule in the user's model."""
        return self._names[module]

    def forbid(self, start: int, end: int, reason: str) -> None:
        """Rules out the cuts that would separate two positions."""
        for position in range(start + 1, end + 1):
            self.obstacles.setdefault(position, reason)

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Propagates origins from the operands of a call to its results."""
        call = observe_call(name, function, args, kwargs)
        if self._use(call.operands) or self._is_in_unit:
            self._mark(call.produced)
            if call.is_read and not self._is_in_unit and self._first_read is None:
                self._first_read = len(self.calls)
        return call.result

    def _use(self, operands: list[Tensor]) -> bool:
        """Records a use of some tensors. Returns whether a later stage would be unable to recompute any of them."""
        position, depends_on_weights = len(self.calls), False
        for operand in operands:
            if operand in self._state:
                self.uses[operand].add(position)
                if isinstance(operand, nn.Parameter):
                    depends_on_weights = True
                elif not self._is_in_unit:
                    self.free_buffers.add(operand)
            elif (origin := self._origin(operand)) is not None:
                depends_on_weights = True
                reason = f"a tensor of shape {tuple(operand.shape)} bypasses the blocks' outputs"
                self.forbid(origin, position, reason)
        return depends_on_weights

    def _origin(self, tensor: Tensor) -> int | None:
        entry = self._origins.get(id(tensor))
        return entry[1] if entry and entry[0]() is tensor else None

    def _mark(self, produced: list[Tensor]) -> None:
        for tensor in produced:
            self._origins[id(tensor)] = weakref.ref(tensor), len(self.calls)

    def _run_unit(self, unit: nn.Module, arguments: Any, run: Callable[[], Any]) -> Any:
        self._check_checkpointing(unit, arguments)
        self._is_in_unit = True
        # Clone the output, to distinguish it from other references to the same tensors.
        output = map_tensors(torch.clone, run())
        self._is_in_unit = False
        self.calls.append(unit)
        self.blank_outputs[unit] = map_tensors(lambda tensor: tensor.new_zeros(()).expand(tensor.shape), output)
        self._mark(tensors(output))
        return output

    def _check_checkpointing(self, unit: nn.Module, arguments: Any) -> None:
        """Raises `ValueError` if the backward pass would rerun code around the unit, which a stage cannot reproduce."""
        modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_stack(sys._getframe()))
        callers = [module for module in modules if not module.startswith("dunlin.")]
        if "torch.utils.checkpoint" in callers and callers[0] != "torch.utils.checkpoint":
            raise ValueError(f"activation checkpointing covers more than {self.name(unit)}; pass it one block directly")
        if not torch.is_grad_enabled() and differentiable([arguments, list(unit.parameters())]):
            raise ValueError(
                f"{self.name(unit)} runs without gradients; freeze it, or checkpoint it with use_reentrant=False"
            )
