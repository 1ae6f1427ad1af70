"""A base class for observing or replacing the PyTorch calls that user code makes."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from traceback import walk_stack
from typing import Any

import torch
from torch.nn.functional import l1_loss
from torch.overrides import TorchFunctionMode


def function_name(function: Any) -> str:
    """Returns the name that a PyTorch function shares with its in-place and operator forms."""
    return getattr(function, "__name__", "").strip("_")


class Interceptor(TorchFunctionMode):
    """A function mode that passes each call to `intercept`. It does not see calls nested in PyTorch functions."""

    def intercept(self, name: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Returns the result of a call."""
        raise NotImplementedError

    @contextmanager
    def active(self) -> Iterator[None]:
        """Enables the mode. Compiled functions run eagerly meanwhile, so that their calls are visible."""
        can_compile = "torch._dynamo" in sys.modules and hasattr(getattr(torch, "compiler", None), "set_stance")
        with torch.compiler.set_stance("force_eager") if can_compile else nullcontext(), self:
            yield

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is l1_loss and "weight" not in kwargs:
            # `l1_loss` does not forward `weight` to function modes (PyTorch 2.16).
            caller = next(frame for frame, _ in walk_stack(sys._getframe()) if frame.f_code is func.__code__)
            if caller.f_locals.get("weight") is not None:
                kwargs["weight"] = caller.f_locals["weight"]
        return self.intercept(function_name(func), func, args, kwargs)
