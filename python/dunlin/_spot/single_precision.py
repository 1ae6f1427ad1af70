"""Runs a model with 16-bit weights in single precision, whose rounding cannot hide a loss that is slightly wrong."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch import Tensor, nn

from .devices import is_half
from .model import Model
from .paging import is_paged

#: The most 16-bit weights that are converted. Their copies take 1 GiB.
_MAX_ELEMENTS = 1 << 28


@contextmanager
def single_precision(model: Model) -> Iterator[bool]:
    """Converts the 16-bit weights and buffers of a model temporarily if memory allows, and yields whether it has."""
    root = nn.ModuleList(
        module for module in [*model.roots, *model.layers, model.loss] if isinstance(module, nn.Module)
    )
    weights = list(filter(is_half, root.parameters()))
    fits = sum(map(Tensor.numel, weights)) <= _MAX_ELEMENTS
    if not (weights and fits and all(weight.is_cpu and not is_paged(weight) for weight in weights)):
        yield False
        return
    with ExitStack() as undo:
        # Training must not reuse what a module caches meanwhile, such as its rotary embeddings.
        for module in root.modules():
            for attributes in (vars(module), module._buffers):
                undo.callback(attributes.update, dict(attributes))
                undo.callback(attributes.clear)
        for tensor in [*weights, *filter(is_half, root.buffers())]:
            undo.callback(setattr, tensor, "data", tensor.data)
            tensor.data = tensor.data.float()
        yield True
