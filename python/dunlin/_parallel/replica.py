"""Tracks the models that this process has passed to `dunlin.join`, with their parameters and optimizers."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._checksum import checksum
from .._module_buffers import Buffer, buffers_of
from .error_feedback import ErrorFeedback
from .gradient_buffer import GradientBuffer


@dataclass(eq=False)
class Slot:
    """A parameter and the synchronization state of its gradient."""

    parameter: Tensor
    name: str = ""
    models: set[int] = field(default_factory=set)
    #: The gradient's version counter after a backward pass, until the gradient is averaged.
    local_version: int | None = None
    #: The identity of that gradient tensor.
    local_id: int | None = None
    #: Its norm, if the pass was inside ``no_sync()``. A change through ``.data`` leaves the version counter as it is.
    local_norm: Tensor | None = None
    #: Whether the gradient has been averaged since the parameter's last optimizer step.
    is_averaged: bool = False
    #: The latest gradient that ``torch.autograd.grad`` returned in this step, and its version counter at that time.
    autograd_result: tuple[Tensor, int] | None = None
    #: The checksum of that gradient when it was returned.
    autograd_checksum: int | None = None
    #: The parts of the unaveraged gradient that come from uneven batches, each with the weights of all ranks.
    uneven_parts: list[tuple[dict[int, float], Tensor]] = field(default_factory=list)
    feedback: ErrorFeedback = field(default_factory=ErrorFeedback)
    #: Where the gradient is averaged.
    buffer: GradientBuffer = field(default_factory=GradientBuffer)


class Replica:
    """This process's copy of everything that is trained."""

    def __init__(self, *, includes_extras: bool = True) -> None:
        #: Whether it includes the optimizers' parameters that are outside the models.
        self._includes_extras = includes_extras
        self.models: dict[int, nn.Module] = {}
        self.slots: list[Slot] = []
        #: The most recently used optimizer for each `optimizer_key`.
        self.optimizers = WeakValueDictionary[str, Optimizer]()
        self._by_id: dict[int, Slot] = {}
        #: For each model, the parameters outside the model that its optimizers train, such as those of a loss.
        self._extra_parameters: dict[int, list[Tensor]] = {}
        self._next_model_id = 0
        self._paused: list[int] = []

    def __contains__(self, parameter: object) -> bool:
        return id(parameter) in self._by_id

    def add(self, model: nn.Module, optimizer: Optimizer | None) -> int:
        """Track `model` and the parameters of `optimizer`, and return the model's ID."""
        model_id, self._next_model_id = self._next_model_id, self._next_model_id + 1
        self.models[model_id], self._extra_parameters[model_id] = model, []
        if optimizer is None:
            self.refresh()
        else:
            self.track(optimizer, model_id)
        return model_id

    def remove(self, model_id: int) -> None:
        """Stop tracking a model."""
        del self.models[model_id], self._extra_parameters[model_id]
        self.refresh()

    def track(self, optimizer: Optimizer, model_id: int | None = None) -> bool:
        """Track all parameters of `optimizer` if it trains a joined model, and return whether it does."""
        self.refresh()
        if model_id is None:
            if not (slots := self.slots_of(optimizer)):
                return False
            model_id = min(slots[0].models)
        extras = [parameter for parameter in optimized_parameters(optimizer) if id(parameter) not in self._by_id]
        if extras and self._includes_extras:
            self._extra_parameters[model_id] += extras
            self.refresh()
        self.optimizers[self.optimizer_key(optimizer)] = optimizer
        return True

    def refresh(self) -> None:
        """Find the current parameters, since a script may add or replace some. Tied parameters share a slot."""
        slots_by_id: dict[int, Slot] = {}
        for model_id, model in self.models.items():
            extras = [
                (f"optimizer parameter {index}", extra) for index, extra in enumerate(self._extra_parameters[model_id])
            ]
            for name, parameter in [*model.named_parameters(), *extras]:
                if id(parameter) not in slots_by_id:
                    slot = slots_by_id[id(parameter)] = self._by_id.get(id(parameter)) or Slot(parameter)
                    slot.name, slot.models = _qualified_name(model_id, name), set()
                slots_by_id[id(parameter)].models.add(model_id)
        self._by_id, self.slots = slots_by_id, list(slots_by_id.values())

    def slots_of(self, optimizer: Optimizer) -> list[Slot]:
        """Return the tracked parameters that `optimizer` updates."""
        return [
            self._by_id[id(parameter)] for parameter in optimized_parameters(optimizer) if id(parameter) in self._by_id
        ]

    def optimizer_key(self, optimizer: Optimizer) -> str:
        """Return a name for `optimizer` that is the same in all processes."""
        return f"{type(optimizer).__name__} {digest(sorted(slot.name for slot in self.slots_of(optimizer)))}"

    def parameters(self) -> dict[str, Tensor]:
        """Return all parameters by name."""
        return {slot.name: slot.parameter for slot in self.slots}

    def buffers(self) -> dict[str, Tensor]:
        """Return all buffers by name."""
        models = self.models.items()
        return {_qualified_name(key, name): buffer for key, model in models for name, buffer in model.named_buffers()}

    def persistent_buffers(self) -> list[str]:
        """Return the names of the buffers that a ``state_dict`` would include."""
        return [name for name, buffer in self._registered_buffers() if buffer.is_persistent]

    def replace_buffer(self, old: Tensor, new: Tensor) -> None:
        """Register `new` wherever `old` is registered."""
        for _, buffer in self._registered_buffers():
            if buffer.tensor is old:
                setattr(buffer.module, buffer.attribute, new)

    def running_statistics(self) -> dict[str, nn.Module]:
        """Return the names of the buffers in which normalization layers keep statistics, each with its layer."""
        return {
            name: buffer.module
            for name, buffer in self._registered_buffers()
            if buffer.attribute.endswith(("running_mean", "running_var", "num_batches_tracked"))
        }

    def _registered_buffers(self) -> list[tuple[str, Buffer]]:
        """Return the buffers with their names. Unlike `buffers`, this lists a shared one in each of its modules."""
        models = self.models.items()
        return [(_qualified_name(key, buffer.name), buffer) for key, model in models for buffer in buffers_of(model)]

    def modules(self) -> dict[str, nn.Module]:
        """Return all modules by name."""
        models = self.models.items()
        return {_qualified_name(key, name): module for key, model in models for name, module in model.named_modules()}

    def layout(self) -> list[str]:
        """Describe each parameter's name, shape and type."""
        return [f"{slot.name} {list(slot.parameter.shape)} {slot.parameter.dtype}" for slot in self.slots]

    @contextmanager
    def no_sync(self, model_id: int) -> Iterator[None]:
        """Pause the synchronization of a model's gradients."""
        self._paused.append(model_id)
        try:
            yield
        finally:
            self._paused.remove(model_id)

    def is_paused(self, slot: Slot) -> bool:
        """Return whether `slot` belongs to a model that is inside `no_sync`."""
        return not slot.models.isdisjoint(self._paused)


def check_supported(model: nn.Module, optimizer: Optimizer) -> None:
    """Reject arguments of the wrong type, and a model whose parameters cannot be replicated."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"join: model is a {type(model).__name__}; expected an nn.Module, such as an nn.ModuleList")
    if not (hasattr(optimizer, "step") and hasattr(optimizer, "param_groups")):
        raise TypeError(
            f"join: optimizer is a {type(optimizer).__name__}; expected one optimizer of the model. "
            "Further optimizers are detected when they step"
        )
    for name, parameter in model.named_parameters():
        if isinstance(parameter, nn.UninitializedParameter) or parameter.is_meta:
            raise ValueError(
                f"join: parameter {name} is lazy or on the meta device; initialize it first, "
                "for example with one forward pass"
            )
        if parameter.layout != torch.strided or hasattr(parameter, "device_mesh"):
            raise ValueError(f"join: parameter {name} is sparse or sharded; only dense, whole parameters are supported")


def check_batch_norm(model: nn.Module) -> None:
    """Reject ``SyncBatchNorm`` without a process group, where it would silently use the local batch."""
    for name, module in model.named_modules():
        if isinstance(module, nn.SyncBatchNorm) and torch_world_size() == 1:
            raise ValueError(
                f"join: layer {name} is a SyncBatchNorm, which is unsupported without torch.distributed; "
                "call torch.distributed.init_process_group() first, or use BatchNorm or GroupNorm"
            )


def is_sharded(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` is a ``ZeroRedundancyOptimizer``, without importing that class."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def has_module_parameters(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` trains an ``nn.Parameter``, rather than only plain tensors."""
    return any(isinstance(parameter, nn.Parameter) for parameter in optimized_parameters(optimizer))


def torch_world_size() -> int:
    """Return the size of the default process group of ``torch.distributed``, or 1 if there is none."""
    distributed = torch.distributed
    return distributed.get_world_size() if distributed.is_available() and distributed.is_initialized() else 1


def has_values(tensor: Tensor, values: Tensor) -> bool:
    """Return whether `tensor` equals `values`, after those are converted to its device and type.

    A NaN equals its copy.
    """
    if tensor.layout != torch.strided or tensor.is_quantized:
        return checksum(tensor) == checksum(values)
    if tensor.shape != values.shape or tensor.is_meta:
        return False
    values = values.to(tensor)
    return torch.equal(tensor, values) or (bool(values.isnan().any()) and checksum(tensor) == checksum(values))


def digest(lines: list[str]) -> int:
    """Return a checksum of `lines`."""
    return zlib.crc32("\n".join(lines).encode())


def optimized_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups of `optimizer`."""
    return [parameter for group in getattr(optimizer, "param_groups", []) for parameter in group["params"]]


def _qualified_name(model_id: int, name: str) -> str:
    return f"{name} of model {model_id + 1}" if model_id else name
