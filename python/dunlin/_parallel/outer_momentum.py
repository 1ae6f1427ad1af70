"""Stores the outer momentum of DiLoCo in the script's checkpoints, as an attribute of each parameter group."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial, wraps
from typing import Any, NamedTuple
from weakref import WeakSet, ref

import torch
from torch import Tensor
from torch.optim import Optimizer

from .hooks import eager
from .replica import optimized_parameters
from .state import find_script_objects, has_trained

#: The attribute, which maps the indices of a group's parameters to tensors. `torch.save` keeps it, like the
#: ``_metadata`` of a module's state dict, and so does PyTorch's own `load_state_dict`. An entry would break code that
#: expects certain keys, such as ``torch.distributed.checkpoint``.
_ATTRIBUTE = "dunlin_outer_momentum"


class _Entry(NamedTuple):
    """The momentum of a parameter, as of the latest outer step or load."""

    value: Tensor
    #: The optimizer that has loaded the value, unless it comes from training.
    loader: ref[Optimizer] | None
    #: Removes the entry with the parameter.
    parameter: ref[Tensor]


#: The entries by the ID of their parameter. PyTorch 1.13 has no ``WeakIdKeyDictionary``.
_entries: dict[int, _Entry] = {}
#: The optimizers whose state may come from a checkpoint, and not only from local steps such as a warm-up.
_resumed = WeakSet[Optimizer]()


@cache
def install() -> None:
    """Make all optimizers save and load the momentum. PyTorch 1.13 has no hooks for that."""
    save, load = Optimizer.state_dict, Optimizer.load_state_dict

    @wraps(save)
    def state_dict(self: Optimizer) -> dict[str, Any]:
        result: dict[str, Any] = save(self)
        groups = result.get("param_groups", [])
        for number, group in enumerate(self.param_groups[: len(groups)]):
            keys = enumerate(map(id, group["params"]))
            if saved := {index: _entries[key].value for index, key in keys if key in _entries}:
                groups[number] = OrderedDict(groups[number])
                setattr(groups[number], _ATTRIBUTE, saved)
        return result

    @wraps(load)
    def load_state_dict(self: Optimizer, state_dict: dict[str, Any]) -> None:
        load(self, state_dict)  # If this rejects the checkpoint, the script may start from scratch.
        _resumed.add(self)
        _take_loaded(self)

    for method in (state_dict, load_state_dict):
        setattr(Optimizer, method.__name__, eager(method))


@cache
def install_late() -> None:
    """Call `install` while the script is running, and record the momentum that its optimizers have already loaded."""
    install()
    for optimizer in find_script_objects().optimizers:
        _take_loaded(optimizer)
        if has_trained(optimizer):  # A checkpoint without momentum cannot be told from local steps.
            _resumed.add(optimizer)


def _take_loaded(optimizer: Optimizer) -> None:
    for group in getattr(optimizer, "param_groups", []):
        saved = getattr(group, "__dict__", {}).pop(_ATTRIBUTE, {})
        for index, parameter in enumerate(group["params"]):
            if index in saved and saved[index].shape == parameter.shape and saved[index].isfinite().all():
                record({parameter: saved[index].to("cpu", torch.float32)}, ref(optimizer))


def record(values: Mapping[Tensor, Tensor], loader: ref[Optimizer] | None = None) -> None:
    """Record the momentum of some parameters."""
    for parameter, value in values.items():
        _entries[id(parameter)] = _Entry(value, loader, ref(parameter, partial(_entries.pop, id(parameter))))


def reset(parameters: Iterable[Tensor]) -> None:
    """Set the known momentum of `parameters` to zero."""
    record({each: torch.zeros(each.shape, device="cpu", dtype=torch.float32) for each in _known(parameters)})


def discard(parameters: Iterable[Tensor]) -> None:
    """Forget the momentum of `parameters`."""
    for parameter in parameters:
        _entries.pop(id(parameter), None)


def is_loaded(parameter: Tensor) -> bool:
    """Return whether the momentum of `parameter` comes from a load into an optimizer that still exists."""
    loader = _entries[id(parameter)].loader if id(parameter) in _entries else None
    return loader is not None and loader() is not None


def serialize(parameters: Collection[Tensor]) -> bytes:
    """Return the concatenated momentum of `parameters`, or no bytes if none is known."""
    if not _known(parameters):
        return b""
    return b"".join(
        _entries[id(each)].value.numpy().tobytes() if id(each) in _entries else bytes(4 * each.numel())
        for each in parameters
    )


def is_missing(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has loaded state from earlier training, but its parameters have no momentum."""
    return optimizer in _resumed and not _known(optimized_parameters(optimizer)) and has_trained(optimizer)


def _known(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [parameter for parameter in parameters if id(parameter) in _entries]
