"""Recovers how a loss without a gradient depends on its terms, as under `torch.no_grad()` or after `detach()`.

Each term gets a *twin* that requires a gradient, and the arithmetic on terms is repeated on their twins. The script's
own tensors still have no gradient.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from inspect import getattr_static
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from .dataflow import observe_call
from .nested import map_tensors, tensors

#: The calls that are repeated. They draw no random numbers, and any other call hides the terms in its arguments.
_REPEATED = {
    *("add", "radd", "iadd", "sub", "rsub", "isub", "neg", "mul", "multiply", "rmul", "imul"),
    *("div", "divide", "true_divide", "truediv", "itruediv", "idiv", "sum", "mean", "stack", "cat"),
    *("clone", "detach", "to", "type_as", "cpu", "float", "double", "squeeze", "unsqueeze", "reshape", "view"),
    *("getitem", "setitem", "unbind", "flatten", "contiguous", "dot", "matmul", "lerp"),
    *("where", "nan_to_num", "nansum", "nanmean", "clamp", "clamp_min", "clamp_max", "clip"),
}
#: The call that reads `tensor.data`.
_GET_DATA = getattr_static(Tensor, "data").__get__
#: Terms are combined as scalars or short vectors.
_MAX_REPEATED_ELEMENTS = 1 << 8


class DetachedLoss:
    """The twins in one evaluation of a loss."""

    def __init__(self) -> None:
        #: The tensors that would require a gradient if the script had not prevented that, by `id`.
        self._from_weights = WeakValueDictionary[int, Tensor]()
        self._twins: dict[Tensor, Tensor] = {}

    def depends_on_weights(self, tensor: Tensor) -> bool:
        """Returns whether a tensor may be a term or its input, unlike a mask or a count."""
        return tensor.requires_grad or isinstance(tensor, nn.Parameter) or id(tensor) in self._from_weights

    def call(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Returns the result of a call, given the arguments of `Interceptor.intercept`."""
        twins = self._repeat(name, function, args, kwargs)  # first, because the call may work in place
        call = observe_call(name, function, args, kwargs)
        if any(map(self.depends_on_weights, call.operands)):
            self._from_weights.update({id(each): each for each in call.produced if each.is_floating_point()})
        for tensor in call.produced:
            self._twins.pop(tensor, None)
        self._twins.update(zip(tensors(args[0] if name == "setitem" else call.result), twins, strict=False))
        return call.result

    def add_term(self, result: Tensor, term: Tensor) -> Tensor:
        """Returns a new twin for `term`, a copy of the `result` of a reduction, which may include earlier terms."""
        self._from_weights[id(term)] = term
        with _recording():
            self._twins[term] = self.twin_of(result).clone().requires_grad_()
        return self._twins[term]

    def twin_of(self, tensor: Tensor) -> Tensor:
        """Returns the twin of a tensor, or a constant with its value."""
        return self._twins[tensor] if tensor in self._twins else tensor.detach()

    def _repeat(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Tensor]:
        """Returns the twins of the tensors that a call is about to return or assign to."""
        name = "detach" if function == _GET_DATA else name
        is_repeated = name in _REPEATED and function.__name__ != "__float__" and "out" not in kwargs
        operands = tensors(args[:1] if name in ("to", "type_as") else [args, kwargs]) if is_repeated else []
        if self._twins.keys().isdisjoint(operands) or any(each.numel() > _MAX_REPEATED_ELEMENTS for each in operands):
            return []
        with _recording():
            args, kwargs = map_tensors(lambda tensor: self.twin_of(tensor).clone(), (args, kwargs))
            result = args[0] if name == "detach" and args else function(*args, **kwargs)
        return tensors(args[0] if name == "setitem" else result)


@contextmanager
def _recording() -> Iterator[None]:
    with torch.inference_mode(False), torch.enable_grad():
        yield
