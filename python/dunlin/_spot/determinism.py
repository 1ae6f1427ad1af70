"""Selects CUDA kernels whose results are bitwise reproducible.

PyTorch has two modes for that. In the *strict* one, an operation without such a kernel raises an error. In the other it
only warns, but attention then keeps its irreproducible backward pass. Training therefore prefers the strict mode.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import SimpleNamespace

import torch

from .._deterministic_mode import deterministic_mode
from .model import Model
from .nested import detached, map_tensors
from .placeholders import is_placeholder, synthetic_state

#: Part of PyTorch's error in the strict mode.
_NO_KERNEL_MESSAGE = "use_deterministic_algorithms"


@contextmanager
def deterministic_kernels() -> Iterator[None]:
    """Requests reproducible kernels if this process uses CUDA. An operation that has none only warns."""
    if not torch.cuda.is_initialized():
        yield
        return
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    cudnn, settings = torch.backends.cudnn, getattr(torch.utils, "deterministic", SimpleNamespace())  # since 2.2
    saved = cudnn.benchmark, getattr(settings, "fill_uninitialized_memory", False)
    # With benchmarking, processes could choose different algorithms. Filling costs a pass over every new tensor.
    cudnn.benchmark = settings.fill_uninitialized_memory = False
    try:
        with nullcontext() if torch.are_deterministic_algorithms_enabled() else deterministic_mode(is_strict=False):
            yield
    finally:
        cudnn.benchmark, settings.fill_uninitialized_memory = saved


def strict_if_possible(model: Model, samples: int) -> AbstractContextManager[None]:
    """Returns the strict mode for a model on a GPU, unless a trial pass over the first `samples` lacks a kernel."""
    if model.device.type != "cuda":
        return nullcontext()
    with deterministic_mode(is_strict=True):
        has_all_kernels = _has_all_kernels(model, samples)
    return deterministic_mode(is_strict=True) if has_all_kernels else nullcontext()


def allowing_any_kernel() -> AbstractContextManager[None]:
    """Returns a context outside the strict mode, for code that does not affect training."""
    is_strict = torch.cuda.is_initialized() and torch.are_deterministic_algorithms_enabled()
    return deterministic_mode(is_strict=False) if is_strict else nullcontext()


def _has_all_kernels(model: Model, samples: int) -> bool:
    """Returns whether a forward and a backward pass through each layer and the loss work in the current mode."""
    with model.dry_run(), synthetic_state(model.layers, is_placeholder):
        try:
            value, target = model.load(0, 0, list(range(samples)))
            for index in range(len(model) + 1):
                inputs = map_tensors(torch.clone, detached(value))
                value = model.run_layer(index, inputs) if index < len(model) else model.run_loss(inputs, target)
                model.trial_backward(value)
                model.zero_grad()
        except Exception as error:  # the startup checks report any other error, with its cause
            return _NO_KERNEL_MESSAGE not in str(error)
    return True
