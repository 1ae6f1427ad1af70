"""Finds the repeated blocks of a model, and intercepts the calls to them.

A *unit* is a submodule with weights that a pipeline stage either runs or skips as a whole. The units are the repeated
*blocks*, such as transformer layers, and the largest modules around them, such as the embedding and the head.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from torch import nn

#: Takes a unit, its arguments, and a function that performs the call. Returns the output that the caller gets.
Handler = Callable[[nn.Module, Any, Callable[[], Any]], Any]

_HANDLER = "_dunlin_handler"


class EndOfPass(BaseException):
    """Lets a `Handler` skip the rest of the model's `forward`, even if that catches `Exception`."""


def find_units(module: nn.Module) -> dict[nn.Module, bool]:
    """Returns the units in `module`, each with whether it is a block."""
    children = [child for child in module.children() if _has_state(child)]
    counts = Counter(map(type, children))
    is_list = isinstance(module, nn.ModuleList | nn.Sequential)
    is_list |= isinstance(module, nn.ModuleDict) and len(counts) == 1
    units = {}
    for child in children:
        is_callable = type(child).forward is not nn.Module.forward
        if is_list and is_callable and counts[type(child)] > 1:
            units[child] = True
        else:
            inner = {} if _is_compiled(child) else find_units(child)
            units.update(inner if any(inner.values()) or not is_callable else {child: False})
    return units


def _has_state(module: nn.Module) -> bool:
    return any(part._parameters or isinstance(part, nn.modules.batchnorm._NormBase) for part in module.modules())


def _is_compiled(module: nn.Module) -> bool:
    return "_orig_mod" in module._modules or getattr(module, "_compiled_call_impl", None) is not None


@contextmanager
def intercept_calls(units: Iterable[nn.Module], handler: Handler) -> Iterator[None]:
    """Passes the calls of `units` to `handler`, except for calls from within another unit.

    This replaces `__call__`, because hooks cannot skip a module, and may run inside its activation checkpointing.
    """
    is_in_unit = False

    def dispatch(unit: nn.Module, arguments: Any, run: Callable[[], Any]) -> Any:
        nonlocal is_in_unit
        if is_in_unit:
            return run()
        is_in_unit = True
        try:
            return handler(unit, arguments, run)
        finally:
            is_in_unit = False

    classes: dict[nn.Module, Any] = {unit: type(unit) for unit in units}
    try:
        for unit, original in classes.items():
            vars(unit)[_HANDLER] = dispatch
            object.__setattr__(unit, "__class__", _intercepting_subclass(original))
        yield
    finally:
        for unit, original in classes.items():
            object.__setattr__(unit, "__class__", original)
            vars(unit).pop(_HANDLER, None)


@cache
def _intercepting_subclass(original: type[nn.Module]) -> type:
    def intercepted_call(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        def run() -> Any:
            current = type(self)
            object.__setattr__(self, "__class__", original)  # the module's own code may depend on its class
            try:
                return self(*args, **kwargs)
            finally:
                object.__setattr__(self, "__class__", current)

        # Activation checkpointing may keep this method, and call it again in the backward pass.
        dispatch = vars(self).get(_HANDLER)
        return run() if dispatch is None else dispatch(self, (args, kwargs), run)

    members = {"__call__": intercepted_call, "__module__": original.__module__, "__qualname__": original.__qualname__}
    return type(original.__name__, (original,), members)
