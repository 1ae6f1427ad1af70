"""Detects changes to the training state that only one process would see."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .buffers import buffers_of
from .codec import checksum
from .model import Model
from .optimizers import changed_names, plain_values

#: The approximate number of values per tensor that are compared, because training waits for the comparison.
_SAMPLED_VALUES = 1024


def numeric_attributes(model: Model) -> dict[str, Any]:
    """Returns the numbers that the modules hold as ordinary attributes, by their qualified names."""
    return {
        f"{prefix}.{name}": value
        for root_name, root in _named_roots(model)
        for prefix, module in root.named_modules(prefix=root_name)
        for name, value in vars(module).items()
        if type(value) in (int, float)
    }


@contextmanager
def read_only(model: Model, optimizer: object) -> Iterator[None]:
    """Gives callbacks the user's model. Raises `ValueError` if they change it or the optimizer's settings."""
    with model.as_given():
        tensors, settings, attributes = _tensor_summaries(model), _settings(optimizer), numeric_attributes(model)
        yield
        if name := _first_change(tensors, _tensor_summaries(model)):
            raise ValueError(
                f"a callback changed or froze {name}, but callbacks run only on the leader and must not change the "
                "model; call model.eval() before a forward pass, or use a copy of the model"
            )
        if name := _first_change(settings, _settings(optimizer)):
            raise ValueError(
                f"a callback changed {name} of the optimizer, which would have no effect; pass schedule= instead"
            )
        if name := _first_change(attributes, numeric_attributes(model)):  # it may be only a cache or a statistic
            warnings.warn(f"a callback changed {name}, which workers do not see and checkpoints omit", stacklevel=1)


def _first_change(old: dict[str, Any], new: dict[str, Any]) -> str | None:
    return next((name for name in changed_names(old, new) if name in old), None)


def _named_roots(model: Model) -> list[tuple[str, nn.Module]]:
    if model.objective is not None:
        return list(model.objective.named_children())
    return [(f"layers[{index}]", layer) for index, layer in enumerate(model.layers)]


def _tensor_summaries(model: Model) -> dict[str, Any]:
    summaries = {}
    for prefix, root in _named_roots(model):
        buffers = [(buffer.name, buffer.tensor) for buffer in buffers_of(root) if buffer.is_persistent]
        for name, tensor in [*root.named_parameters(), *buffers]:
            if tensor.layout == torch.strided:
                summaries[f"{prefix}.{name}"] = tensor.requires_grad, _sampled_checksum(tensor)
    return summaries


def _sampled_checksum(tensor: Tensor) -> int:
    stride = tensor.numel() // _SAMPLED_VALUES | 1  # an odd stride reaches all columns of most matrices
    return checksum(tensor.detach().flatten()[::stride].contiguous())


def _settings(optimizer: object) -> dict[str, Any]:
    groups = optimizer.param_groups if isinstance(optimizer, Optimizer) else []
    return {
        f"param_groups[{index}][{name!r}]": value
        for index, group in enumerate(groups)
        for name, value in plain_values(group).items()
    }
