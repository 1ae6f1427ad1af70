"""Detects gradient clipping, which the compression ``top`` does not support.

``top`` delivers a gradient in bursts that are larger than the true gradient, so clipping cuts off too much. Returning
that part to the residual does not help: the threshold limits what each step can deliver, so the residual would grow
without bound. An outlier would also stay in the residual, and be applied over many steps.

A call of one of PyTorch's clipping functions is noticed at once. Its parameters are ignored, because they may be master
weights. Other clipping shows only when the bursts have grown large: it then changes a gradient by another factor in
each step. Scaling counts too if its factor changes often, because the residual keeps the previous scale.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, wraps
from math import inf, isclose
from types import ModuleType
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._tensor_summary import magnitude

#: The functions of ``torch.nn.utils`` that clip, each with the name of its second argument, the threshold.
_FUNCTIONS = {"clip_grad_norm_": "max_norm", "clip_grads_with_norm_": "max_norm", "clip_grad_value_": "clip_value"}
#: A factor varies if it has changed this many times, and at least this often per step. That of `GradScaler` does not.
_MIN_CHANGES, _MIN_CHANGE_RATE = 8, 0.01
#: The relative difference up to which two factors are equal. It covers the rounding of bfloat16.
_FACTOR_TOLERANCE = 0.02


class _Flag:
    """A shared boolean. ``torch.compile`` can trace its assignment, whereas a counter would cause recompilations."""

    is_set = False


class ClippingDetector:
    """Watches the gradient of one parameter. Clipping of any parameter counts for all that exist at the time."""

    #: The flag that the next clipping sets. All objects that were created since the previous one share it.
    _next_flag: ClassVar[_Flag] = _Flag()

    def __init__(self) -> None:
        if ClippingDetector._next_flag.is_set:
            ClippingDetector._next_flag = _Flag()
        self._flag = ClippingDetector._next_flag
        #: The largest absolute value in the mean for the next step, or 0 if it is unknown.
        self._peak = 0.0
        #: That value just before the step.
        self._peak_before_step = 0.0
        #: The factor by which the script has changed it in the previous step.
        self._factor = 1.0
        self._steps = self._changes = 0

    @classmethod
    def record_call(cls) -> None:
        """Note that the script has called a clipping function."""
        cls._next_flag.is_set = True

    @property
    def is_clipped(self) -> bool:
        """Whether the script has clipped gradients since this object was created."""
        return self._flag.is_set

    def record_mean(self, gradient: Tensor | None) -> None:
        """Note the gradient that the script receives."""
        self._peak = 0.0 if self.is_clipped else _peak(gradient)

    def before_step(self, gradient: Tensor | None) -> None:
        """Note the gradient that an optimizer is about to use."""
        self._peak_before_step = self._peak and _peak(gradient)

    def after_step(self, gradient: Tensor | None, optimizer: Optimizer) -> None:
        """Compare the gradient with the mean. A closure, a hook or the optimizer may have clipped it in the step."""
        # SGD may add Nesterov momentum to the gradient in place.
        is_intact = self._peak and not any(group.get("nesterov") for group in optimizer.param_groups)
        used = (is_intact and _peak(gradient)) or self._peak_before_step
        if used and self._peak:
            previous, self._factor = self._factor, used / self._peak
            self._changes += not isclose(previous, self._factor, rel_tol=_FACTOR_TOLERANCE)
        self._peak = self._peak_before_step = 0.0
        self._steps += 1
        if self._changes >= max(_MIN_CHANGES, _MIN_CHANGE_RATE * self._steps):
            self._flag.is_set = True


def _peak(gradient: Tensor | None) -> float:
    """Return the largest absolute value of a dense gradient, or 0 if it has no finite one."""
    if gradient is None or gradient.layout != torch.strided:
        return 0.0
    peak = magnitude(gradient)
    return peak if peak < inf else 0.0


@cache
def watch_clipping() -> None:
    """Make PyTorch's clipping functions notify `ClippingDetector`, even in modules that have imported them by name."""
    wrappers = {
        id(function): _wrap(function, threshold)
        for name, threshold in _FUNCTIONS.items()
        if (function := getattr(torch.nn.utils, name, None))
    }
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            namespace = object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module.
            for name, value in list(namespace.items()):
                if id(value) in wrappers:
                    namespace[name] = wrappers[id(value)]


def _wrap(clip: Callable[..., Any], threshold: str) -> Callable[..., Any]:
    @wraps(clip)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        result = clip(*args, **kwargs)
        limit = args[1] if len(args) > 1 else kwargs[threshold]
        # An infinite threshold only measures the norm, as Trainer does for its log. Reading a tensor would break the
        # graph of `torch.compile`.
        if isinstance(limit, torch.Tensor) or float(limit) < inf:
            ClippingDetector.record_call()
        return result

    return wrapped
