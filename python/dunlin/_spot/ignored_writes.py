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
#: The functions that treat subclasses differently.
_CONVERSIONS = {"__format__", "__reduce_ex__"}
_GUARDED = WeakValueDictionary[int, Tensor]()


class _Guarded(Tensor):
    """A placeholder, or a view of one."""

    #: PyTorch counts a tensor of a subclass as an `nn.Parameter` if this is true.
    _is_param = False

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], _types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name, kwargs = getattr(function, "__name__", ""), kwargs or {}
        target = kwargs.get("out", args[0] if args else kwargs.get("tensor"))  # `nn.init` passes it by name
        with torch._C.DisableTorchFunctionSubclass():
            if not isinstance(target, _Guarded):
                return function(*args, **kwargs)
            if name in _CONVERSIONS:
                return getattr(target.like(target.data), name)(*args[1:])
            if (_is_write(name) or "out" in kwargs) and is_placeholder(target):
                return target
            result = function(*args, **kwargs)
            parts = [part for part in (result if isinstance(result, tuple) else [result]) if type(part) is Tensor]
            # The constructor of `nn.Parameter` requires that `detach` keeps the class.
            ignore_writes(part for part in parts if name == "detach" or is_placeholder(part))
            return result

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        with torch._C.DisableTorchFunctionSubclass():
            copy = self.like(placeholder(self) if is_placeholder(self) else self.data.clone())
        ignore_writes([copy])
        return copy

    def like(self, values: Tensor) -> Tensor:
        """Returns `values` as a parameter if this is one."""
        return nn.Parameter(values, self.requires_grad) if self._is_param else values


def _is_write(name: str) -> bool:
    return name == "__setitem__" or (name.endswith("_") and not name.endswith("__") and name not in _METADATA_UPDATES)


def ignore_writes(placeholders: Iterable[Tensor]) -> None:
    """Makes in-place operations on some placeholders, and on their views, do nothing."""
    for tensor in placeholders:
        vars(tensor)["_is_param"] = isinstance(tensor, nn.Parameter)
        tensor.__class__, _GUARDED[id(tensor)] = _Guarded, tensor


def stop_ignoring_writes() -> None:
    """Turns all those tensors into ordinary ones again. Training needs that, because it avoids unknown subclasses."""
    while _GUARDED:
        _, tensor = _GUARDED.popitem()
        tensor.__class__ = nn.Parameter if vars(tensor).pop("_is_param", False) else Tensor
