"""Detects gradient clipping, which the compression ``top`` does not support.

``top`` delivers a gradient in bursts that are larger than the true gradient, so clipping cuts off too much. Returning
that part to the residual does not help: the threshold limits what each step can deliver, so the residual would grow
without bound. An outlier would also stay in the residual, and be applied over many steps.

Clipping is detected from the calls of PyTorch's functions. The values cannot tell it apart from scaling, and would
reveal it only after the residual holds the gradients of many steps. The parameters of a call are ignored, because they
may be master weights.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, wraps
from math import inf
from types import ModuleType
from typing import Any

import torch

from .error_feedback import ErrorFeedback

#: The functions of ``torch.nn.utils`` that clip, each with the name of its second argument, the threshold.
_FUNCTIONS = {"clip_grad_norm_": "max_norm", "clip_grads_with_norm_": "max_norm", "clip_grad_value_": "clip_value"}


@cache
def watch_clipping() -> None:
    """Make PyTorch's clipping functions notify `ErrorFeedback`, even in modules that have imported them by name."""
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
            ErrorFeedback.record_clipping()
        return result

    return wrapped
