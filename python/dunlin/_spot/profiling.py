"""Measures each layer for the planner, and checks that it is deterministic."""

import inspect
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median_low
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from . import fused_adam
from .buffers import identical
from .model import Model
from .nested import detached, map_tensors, tensors
from .paging import page_out

_MAX_ROUNDS, _MAX_SECONDS = 8, 2.0
#: The ratio up to which the times of two layers of the same sizes are assumed to differ only by noise.
_MAX_NOISE_RATIO = 2.0
#: The shape of the weight on which the optimizer is timed.
_SCRATCH_SHAPE = 1024, 1024


class LayerProfile(NamedTuple):
    """The cost of a layer for one micro-batch."""

    name: str
    forward_ms: float
    backward_ms: float
    activation_mib: float
    parameters: float
    #: The memory of the parameters and the optimizer state.
    state_bytes: float


def profile(model: Model, samples: int, exact: bool, is_distributed: bool) -> tuple[list[LayerProfile], int]:
    """Returns the cost of each layer, and the maximum number of values per sample that pass between layers.

    With `exact`, raises `ValueError` if a layer does not give bitwise identical results twice.
    """
    with model.dry_run():
        profiles, width = _profile_layers(model, samples, exact)
        deadline = time.monotonic() + _MAX_SECONDS
        # Repeat the measurement and keep the minimum. Workers are starting on the same cores, and one slow measurement
        # would unbalance the stages for the whole run.
        for _ in range(_MAX_ROUNDS - 1 if is_distributed else 0):
            if time.monotonic() < deadline:
                profiles = [
                    old._replace(
                        forward_ms=min(old.forward_ms, new.forward_ms),
                        backward_ms=min(old.backward_ms, new.backward_ms),
                    )
                    for old, new in zip(profiles, _profile_layers(model, samples, False)[0], strict=True)
                ]
    return _pool_repeated_layers(profiles), width


def _pool_repeated_layers(profiles: list[LayerProfile]) -> list[LayerProfile]:
    """Gives repeated blocks their median times, because a large model leaves no time to repeat the measurement."""
    groups = defaultdict[tuple[float, ...], list[int]](list)
    for index, layer in enumerate(profiles):
        groups[layer.activation_mib, layer.parameters, layer.state_bytes].append(index)
    pooled = list(profiles)
    for group in groups.values():
        forward_ms = median_low(profiles[index].forward_ms for index in group)
        backward_ms = median_low(profiles[index].backward_ms for index in group)
        for index in group:
            times = forward_ms + backward_ms, profiles[index].forward_ms + profiles[index].backward_ms
            if max(times) <= _MAX_NOISE_RATIO * min(times):
                pooled[index] = profiles[index]._replace(forward_ms=forward_ms, backward_ms=backward_ms)
    return pooled


def estimate_update_ms(model: Model) -> list[float]:
    """Returns the duration of each layer's update, extrapolated from a scratch weight, or nothing if it is unknown.

    Only PyTorch's own optimizers are timed, because others may have side effects or depend on their parameters.
    """
    sizes = [sum(map(Tensor.numel, model.optimized(index))) for index in range(len(model))]
    if not any(sizes):
        return []
    original = model.make_optimizer(sizes.index(max(sizes)))
    if not getattr(inspect.unwrap(original.step), "__module__", "").startswith("torch.optim."):
        return []
    weight = nn.Parameter(torch.ones(_SCRATCH_SHAPE, device=model.device))
    weight.grad, times = torch.ones_like(weight), []
    try:
        optimizer = type(original)([original.param_groups[0] | {"params": [weight]}])
        for _ in range(3):  # the first update also creates the state
            start = _milliseconds()
            fused_adam.step(optimizer)
            times.append(_milliseconds() - start)
    except Exception:  # for example, `SparseAdam` rejects a dense gradient
        return []
    return [min(times) * size / weight.numel() for size in sizes]


def _profile_layers(model: Model, samples: int, exact: bool) -> tuple[list[LayerProfile], int]:
    value, target = model.load(0, 0, list(range(samples)))
    profiles, width = [], 1
    for index, layer in enumerate(model.layers):
        with _count_saved_bytes() as activation_bytes:
            outputs, results, forward_ms, backward_ms = zip(
                *(_profile_layer(model, index, value, target) for _ in range(2)), strict=True
            )
        if exact and not all(identical(*pair) for pair in zip(*results, strict=True)):
            raise ValueError(
                f"{model.label(index)} gives different results for the same input and seed"
                f"{' (or the loss does)' if index + 1 == len(model) else ''}, so a repeated step would differ; "
                "make it deterministic, keep any tensor that it updates in a persistent buffer, or pass exact=False"
            )
        value = outputs[-1]
        if index + 1 < len(model):
            width = max(
                width, sum(tensor.numel() for tensor in tensors(value) if tensor.is_floating_point()) // samples
            )
        parameters = sum(weight.numel() for weight in layer.parameters())
        # Assume 4 bytes per weight, and 8 bytes of optimizer state per trainable weight.
        state_bytes = 4 * parameters + 8 * sum(weight.numel() for weight in model.parameters[index])
        name = f"{index} {model.name(index)}"
        profiles.append(
            LayerProfile(
                name, min(forward_ms), min(backward_ms), sum(activation_bytes) / 2 / 2**20, parameters, state_bytes
            )
        )
    return profiles, width


def _profile_layer(model: Model, index: int, inputs: Any, target: Any) -> tuple[Any, list[Tensor], float, float]:
    """Runs a layer once. Returns its output, all tensors that must be reproducible, and the time of both passes."""
    inputs, snapshot = detached(inputs), model.snapshot(range(index, index + 1), all_buffers=True)
    start = _milliseconds()
    output = model.run_layer(index, inputs)
    if index + 1 == len(model):
        output = model.run_loss(output, map_tensors(torch.clone, target))
    middle = _milliseconds()
    if model.is_joinable(index):  # a stage replays once, however many layers it has
        start += model.layers[index].replay_ms
    model.trial_backward(output)
    end = _milliseconds()
    gradients = [source.grad for source in [*tensors(inputs), *model.parameters[index]]]
    model.zero_grad()
    page_out(model.layers[index].parameters())
    model.mutable_buffers[index] = snapshot.discard_pass()
    output = detached(output)
    return output, tensors([output, gradients]), middle - start, end - middle


def _milliseconds() -> float:
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return 1e3 * time.perf_counter()


@contextmanager
def _count_saved_bytes() -> Iterator[list[int]]:
    """Collects the sizes of the activations that autograd saves. A transposed weight needs no memory of its own."""
    sizes = []

    def save(tensor: Tensor) -> Tensor:
        if not tensor.is_leaf and not isinstance(tensor._base, nn.Parameter):
            sizes.append(tensor.numel() * tensor.element_size())
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor):
        yield sizes
