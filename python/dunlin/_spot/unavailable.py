"""Detects a forward pass that needs values which its segment does not have.

The cuts are chosen from one micro-batch, but a later one may take another branch. The stand-ins for other segments'
weights and activations are NaN, which a comparison or `nan_to_num` would hide. For the duration of a pass, they are
therefore marked with a tensor subclass. Operations on other tensors have no overhead.
"""

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

import torch
from torch import Tensor

from .dataflow import observe_call
from .interception import function_name

_without_subclasses = getattr(torch._C, "DisableTorchFunctionSubclass", torch._C.DisableTorchFunction)


class Unavailable:
    """The marked tensors of one pass.

    `fail` creates the error for a use of one, given the parameter from which it derives, or `None` for an activation.
    """

    def __init__(self, is_replaying: Callable[[], bool], fail: Callable[[Tensor | None], Exception]) -> None:
        self._is_replaying, self._fail = is_replaying, fail
        #: Each marked tensor, with the argument for `fail`, by ID.
        self._marked: dict[int, tuple[weakref.ref[Tensor], Tensor | None]] = {}

    @contextmanager
    def tracking(self, parameters: Iterable[Tensor | None]) -> Iterator[None]:
        """Marks `parameters`, and removes all marks on exit."""
        token = _CURRENT.set(self)
        try:
            for parameter in parameters:
                if parameter is not None:
                    self.mark(parameter, parameter)
            yield
        finally:
            _CURRENT.reset(token)
            for reference, _ in self._marked.values():
                if (tensor := reference()) is not None:
                    tensor.__class__ = type(tensor).__bases__[1]

    def mark(self, tensor: Tensor, source: Tensor | None = None) -> None:
        """Marks a stand-in for an activation, or a tensor that derives from the parameter `source`."""
        if not is_stand_in(tensor):
            self._marked[id(tensor)] = weakref.ref(tensor), source
            tensor.__class__ = _marked_class(tensor.__class__)

    def mark_written(self, tensor: Tensor, source: Tensor | None = None) -> None:
        """Marks a tensor that is changed in place. A write to a view changes its base too."""
        with _without_subclasses():
            base = tensor._base
        self.mark(tensor, source)
        if base is not None:
            self.mark(base, source)

    def call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Performs a call with a marked argument. Only replayed code may use its values, to compute more stand-ins."""
        call = observe_call(function_name(function), function, args, kwargs)
        if used := list(filter(is_stand_in, call.operands)):
            _, source = self._marked[id(used[0])]
            if call.is_read or not self._is_replaying():
                raise self._fail(source)
            for tensor in call.produced:
                (self.mark_written if tensor in set(call.operands) else self.mark)(tensor, source)
        return call.result


def is_stand_in(tensor: Tensor) -> bool:
    """Returns whether a tensor is marked, so that its values are meaningless."""
    return isinstance(tensor, _MarkedTensor)


#: The pass that this thread is running.
_CURRENT = ContextVar[Unavailable | None]("unavailable", default=None)


class _MarkedTensor(Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        current, kwargs = _CURRENT.get(), kwargs or {}
        with _without_subclasses():
            return func(*args, **kwargs) if current is None else current.call(func, args, kwargs)

    def as_subclass(self, cls: Any) -> Any:
        # PyTorch does not dispatch this method to `__torch_function__`.
        return self.__torch_function__(Tensor.as_subclass, (), (self, cls))


@cache
def _marked_class(original: type) -> type:
    return type(original.__name__, (_MarkedTensor, original), {})
