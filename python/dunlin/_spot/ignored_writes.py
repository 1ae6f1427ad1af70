"""Lets a worker's script write to placeholders, for example to initialize a head or to merge an adapter.

The writes have no effect. The leader's script makes them too, and the leader sends every weight that has changed.
"""

from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from .placeholders import is_placeholder, placeholder

#: The functions whose names suggest a write, but which change only metadata.
_METADATA_UPDATES = {"requires_grad_", "detach_", "squeeze_", "unsqueeze_", "t_", "transpose_", "set_"}
_GUARDED = WeakValueDictionary[int, Tensor]()


class _GuardedTensor(Tensor):
    """A placeholder, or a view of one."""

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], _types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        target: Any = args[0] if args else kwargs.get("tensor")  # `nn.init` passes it by name
        with torch._C.DisableTorchFunctionSubclass():
            is_guarded = isinstance(target, _GuardedTensor) and is_placeholder(target)
            if is_guarded and _is_write(getattr(function, "__name__", "")):
                return target
            result = function(*args, **kwargs)
            if is_guarded:
                parts = result if isinstance(result, tuple) else [result]
                ignore_writes(part for part in parts if type(part) is Tensor and is_placeholder(part))
            return result


class _GuardedParameter(_GuardedTensor, nn.Parameter):
    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Parameter:
        values = placeholder(self) if is_placeholder(self) else self.data.clone()
        ignore_writes([copy := nn.Parameter(values, self.requires_grad)])
        return copy


def _is_write(name: str) -> bool:
    return name == "__setitem__" or (name.endswith("_") and not name.endswith("__") and name not in _METADATA_UPDATES)


def ignore_writes(placeholders: Iterable[Tensor]) -> None:
    """Makes in-place operations on some placeholders, and on their views, do nothing."""
    for tensor in placeholders:
        tensor.__class__ = _GuardedParameter if isinstance(tensor, nn.Parameter) else _GuardedTensor
        _GUARDED[id(tensor)] = tensor


def stop_ignoring_writes() -> None:
    """Turns all those tensors into ordinary ones again. Training needs that, because it avoids unknown subclasses."""
    while _GUARDED:
        _, tensor = _GUARDED.popitem()
        tensor.__class__ = nn.Parameter if isinstance(tensor, nn.Parameter) else Tensor
