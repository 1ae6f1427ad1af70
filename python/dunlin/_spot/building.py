"""Turns the arguments of `dunlin.spot.train` into a `Model`."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from .ignored_writes import stop_ignoring_writes
from .model import Model
from .objective import Objective
from .optimizers import as_factory
from .quantization import find_trainable_wrapper
from .shared_memory import find_shared_memory
from .splitting import split


def build_model(
    given: Any,
    loss: Callable[..., Tensor] | None,
    dataset: Any,
    *,
    compute_loss: Callable[[Any, Any], Tensor] | None,
    collate: Callable[[list[Any]], Any] | None,
    optimizer: Any,
    autocast: torch.dtype | None,
    seed: int,
    micro_batch: int,
    may_split: bool,
    is_distributed: bool = False,
) -> Model:
    """Uses a sequence of layers as it is, and splits any other module into layers."""
    stop_ignoring_writes()
    make = partial(
        Model,
        dataset=dataset,
        optimizer=as_factory(optimizer),
        seed=seed,
        collate=collate,
        is_distributed=is_distributed,
    )
    if loss is not None and compute_loss is None and autocast is None and may_split and _is_sequence(given):
        model = make(given, loss)
    else:
        objective = Objective(given, loss, compute_loss, autocast)
        whole = make([objective], _last_output, objective=objective)
        layers, obstacle = split(whole, micro_batch) if may_split else (whole.layers, None)
        model = make(layers, _last_output, objective=objective)
        model.split_obstacle, model.initial_slots = obstacle, whole.initial_slots
    with model.ties.restored():
        module = nn.ModuleList(model.layers) if model.objective is None else model.objective
        model.load_obstacle = find_shared_memory(module) or find_trainable_wrapper(module)
    if model.load_obstacle and is_distributed:
        model.ties.restore()
        raise ValueError(model.load_obstacle)
    return model


def _is_sequence(given: Any) -> bool:
    """Returns whether `given` consists of layers. A module may also be indexed by name, as `nn.ModuleDict` is."""
    if not isinstance(given, nn.Module):
        return hasattr(type(given), "__iter__") or hasattr(type(given), "__getitem__")
    try:
        return all(isinstance(layer, nn.Module) for layer in given)
    except (TypeError, KeyError):
        return False


def _last_output(output: Tensor, _target: object) -> Tensor:
    return output
