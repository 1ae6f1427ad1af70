"""Compares one training step with plain PyTorch before training starts.

1. One micro-batch, with dropout and batch normalization enabled: loss, gradients and buffers.
2. The update of the per-layer optimizers, against one optimizer with the same gradients.
3. Several micro-batches against one batch, in `comparison_mode`.

Every comparison leaves the model unchanged.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from copy import copy, deepcopy
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from math import hypot, isclose, isfinite
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .buffers import buffers_of
from .comparison_mode import ComparisonMode, comparison_mode
from .model import DATA_STREAM, Model
from .nested import call, tensors
from .normalization import UnalignedTerms
from .replica import Replica
from .ties import trainable

#: Bounds on the compared batch. Three samples are the fewest that can be split unevenly.
_MIN_SAMPLES, _MAX_SAMPLES, _MAX_ACTIVATION_MIB = 3, 64, 256
#: Relative tolerances. Rounding can flip a ReLU or a maximum, which changes gradients much more than values.
_VALUE_TOLERANCE, _GRADIENT_TOLERANCE = 1e-4, 1e-2
_LOW_PRECISION_VALUE_TOLERANCE, _LOW_PRECISION_GRADIENT_TOLERANCE = 3e-2, 2e-1
_ABSOLUTE_TOLERANCE = 1e-6


@dataclass
class Findings:
    """The result of the comparison."""

    #: How training would differ from plain PyTorch.
    differences: list[str] = field(default_factory=list)
    #: Why a comparison was impossible.
    obstacles: list[str] = field(default_factory=list)
    #: Whether to normalize loss terms over the global batch, or only to average micro-batches by their sizes.
    normalize: bool = True

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Records an exception as an obstacle: a valid program may support only its own micro-batch size."""
        try:
            yield
        except Exception as error:
            self.obstacles.append(f"{type(error).__name__}: {error}")


@dataclass
class _Step:
    """The result of a forward and backward pass, with gradients and buffers by layer."""

    loss: float
    gradients: list[list[Tensor | None]]
    buffers: list[dict[str, Tensor]]


def _gradients(model: Model) -> list[list[Tensor | None]]:
    return [[each.grad for each in trainable(layer)] for layer in model.layers]


def _buffers(model: Model) -> list[dict[str, Tensor]]:
    return [
        {each.name: each.tensor.detach().clone() for each in buffers_of(layer) if each.is_persistent}
        for layer in model.layers
    ]


def verify(model: Model, container: Iterable[nn.Module], micro_batch: int, lanes: int, mib: float) -> Findings:
    """Runs all comparisons. A step has `lanes` micro-batches, each with `mib` MiB of activations."""
    findings = Findings()
    count = max(_MIN_SAMPLES, min(_MAX_SAMPLES, int(_MAX_ACTIVATION_MIB * micro_batch / max(mib, 1e-9))))
    model.reseed(0, 0, DATA_STREAM)
    indices = random.Random(0).choices(range(len(model.dataset)), k=count)
    # Both sides see the same augmented samples, and make the same per-batch random choices.
    model = copy(model)
    model.dataset, model.seeds_lanes = [model.dataset[index] for index in indices], False
    single = min(micro_batch, count)
    with findings.attempt():
        findings.differences += _compare_container(model, container, single)
        findings.differences += _compare_passes(model, [single], findings)
        findings.differences += _compare_updates(model, _plain_step(model, single))
    if lanes == 1 or findings.differences:
        return findings
    # Unequal sizes expose a wrong weighting even if the data are uniform.
    splits = [
        [count // 4, count // 3, count - count // 4 - count // 3] if count >= 8 else [count // 3, count - count // 3]
    ]
    if 2 * micro_batch <= count:
        splits.append([micro_batch] * min(lanes, count // micro_batch))
    with findings.attempt():
        for sizes in splits:
            if differences := _compare_passes(model, sizes, findings):
                findings.differences, findings.normalize = differences, False
                break
    return findings


def _compare_container(model: Model, container: Iterable[nn.Module], samples: int) -> list[str]:
    """Checks that a module passed as `layers` does nothing but call its children in order."""
    if not isinstance(container, nn.Module):
        return []
    has_hooks = container._forward_hooks or container._forward_pre_hooks
    if type(container).forward in (nn.Sequential.forward, nn.Module.forward) and not has_hooks:
        return []
    with comparison_mode(model) as mode:
        whole, chained = _plain_step(model, samples, [container]), _plain_step(model, samples)
        if not _mismatch(model, whole, chained, mode.is_low_precision) or _is_random(model, samples, [1, 2]):
            return []
    name = type(container).__name__
    return [f"`layers` is a {name} whose own forward method or hooks would be skipped; move that code into a layer"]


def _compare_passes(model: Model, sizes: list[int], findings: Findings) -> list[str]:
    """Compares micro-batches of the given sizes with one batch."""
    is_split, samples = len(sizes) > 1, sum(sizes)
    with comparison_mode(model) if is_split else nullcontext():
        expected = _plain_step(model, samples)
        try:
            found = _pipeline_step(model, sizes, findings.normalize)
        except UnalignedTerms:  # typically a loop over samples, whose means are meant to be per sample
            findings.normalize = False
            found = _pipeline_step(model, sizes, False)
        if not isfinite(expected.loss):
            findings.obstacles.append(f"the loss of the compared batch is {expected.loss}")
            return []
        if not _mismatch(model, expected, found, False):
            return []
        with comparison_mode(model) as mode:
            _plain_step(model, samples)
        if not (mismatch := _mismatch(model, expected, found, mode.is_low_precision)):
            return []
        if _is_random(model, samples, [1, 2] if is_split else [0]):
            findings.obstacles.append("the model or the loss uses randomness that cannot be disabled")
            return []
        if not is_split:
            return [f"{mismatch}; check for modules or parameters that several layers or the loss share"]
        index = _first_batch_dependent_layer(model, sizes, mode.is_low_precision)
    if index is not None:
        return [f"{model.label(index)} combines the samples of a batch, so {mismatch}; use micro_batches=1"]
    return [
        f"with micro-batches, {mismatch}. The loss and buffer updates must be means over samples or tokens, not sums "
        "(reduction='sum') or functions of the whole batch; otherwise use micro_batches=1"
    ]


def _plain_step(model: Model, samples: int, layers: list[nn.Module] | None = None) -> _Step:
    with model.trial(), model.ties.restored():
        value, target = model.load(0, 0, list(range(samples)))
        for index, layer in enumerate(layers or model.layers):
            model.reseed(0, 0, index)
            value = call(layer, value)
        loss = model.run_loss(value, target)
        buffers = _buffers(model)  # activation checkpointing would update them a second time
        if loss.requires_grad:
            loss.backward()
        return _Step(float(loss.detach()), _gradients(model), buffers)


def _pipeline_step(model: Model, sizes: list[int], normalize: bool) -> _Step:
    """Drives a replica through one step as `crates/pipeline` does, up to the optimizer."""
    replica = Replica(model, normalize=normalize)
    outcome: Any = np.zeros(0, np.uint8)
    with model.trial():
        while isinstance(outcome, np.ndarray):
            replica.begin_step(outcome)
            loss, reports = 0.0, []
            gradient: Any = 0
            for lane, (start, end) in enumerate(pairwise(accumulate(sizes, initial=0))):
                share = (end - start) / sum(sizes)
                batch = 0, lane, np.arange(start, end, dtype=np.uint32), share
                loss += share * float(replica.forward(batch, 0, len(model), None, False))
                gradient += np.concatenate(replica.backward((0, lane, share), 0, len(model), None)[1])
                reports.append(replica.lane_report())
            outcome = replica.review(reports)
        replica.assign(0, len(model), gradient, replica.settle(0, gradient))
        return _Step(loss * outcome, _gradients(model), _buffers(model))


def _is_random(model: Model, samples: int, seed_offsets: list[int]) -> bool:
    """Returns whether plain PyTorch disagrees with itself when it runs again with these seeds."""
    expected, reseeded = _plain_step(model, samples), copy(model)
    for offset in seed_offsets:
        reseeded.seed = model.seed + offset
        found = _plain_step(reseeded, samples)
        if not isclose(expected.loss, found.loss, rel_tol=1e-6) or _mismatch(model, expected, found, False):
            return True
    return False


def _mismatch(model: Model, expected: _Step, found: _Step, is_low_precision: bool) -> str | None:
    tolerance = _LOW_PRECISION_VALUE_TOLERANCE if is_low_precision else _VALUE_TOLERANCE
    for index, buffers in enumerate(expected.buffers):
        for name, value in buffers.items():
            if _distance(value, found.buffers[index].get(name)) > tolerance * _norm(value) + _ABSOLUTE_TOLERANCE:
                return f"buffer {name} of {model.label(index)} gets a different value"
    if not isclose(expected.loss, found.loss, rel_tol=tolerance, abs_tol=_ABSOLUTE_TOLERANCE):
        return f"the loss is {found.loss:.6g} instead of {expected.loss:.6g}"
    tolerance = _LOW_PRECISION_GRADIENT_TOLERANCE if is_low_precision else _GRADIENT_TOLERANCE
    errors = [hypot(*map(_distance, *pair)) for pair in zip(expected.gradients, found.gradients, strict=True)]
    if hypot(*errors) > tolerance * hypot(*map(_norm, tensors(expected.gradients))) + _ABSOLUTE_TOLERANCE:
        return f"the gradient of {model.label(errors.index(max(errors)))} differs"
    return None


def _norm(tensor: Tensor) -> float:
    return float(tensor.detach().to_dense().real.cpu().double().nan_to_num(0, 0, 0).norm())


def _distance(one: Tensor | None, other: Tensor | None) -> float:
    if one is None or other is None or one.shape != other.shape:
        return sum(map(_norm, tensors([one, other])))
    return _norm(one.to_dense().real.cpu().double() - other.to_dense().real.cpu().double())


def _first_batch_dependent_layer(model: Model, sizes: list[int], is_low_precision: bool) -> int | None:
    """Returns the first layer whose output values depend on how the batch is split, in whichever dimension."""

    def outputs(start: int, end: int) -> list[list[Tensor]]:
        value, by_layer = model.load(0, 0, list(range(start, end)))[0], []
        with model.trial():
            for index in range(len(model)):
                value = model.run_layer(index, value)
                by_layer.append([each.detach().real.flatten().float().clone() for each in tensors(value)])
        return by_layer

    tolerance = _LOW_PRECISION_VALUE_TOLERANCE if is_low_precision else _VALUE_TOLERANCE
    lanes = [outputs(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]
    for index, expected in enumerate(outputs(0, sum(sizes))):
        for whole, *parts in zip(expected, *(lane[index] for lane in lanes), strict=False):
            joined = torch.cat(parts)
            if len(joined) == len(whole) and _distance(joined.sort()[0], whole.sort()[0]) > tolerance * _norm(whole):
                return index
    return None


def _compare_updates(model: Model, step: _Step) -> list[str]:
    """Compares the optimizers on identical gradients, because Adam would amplify rounding differences."""

    def update(optimizers: Callable[[], Iterable[Optimizer]]) -> list[list[Tensor]]:
        with model.trial() as saved, ComparisonMode().active():
            for layer, gradients in zip(model.layers, step.gradients, strict=True):
                for parameter, gradient in zip(trainable(layer), gradients, strict=True):
                    parameter.grad = None if gradient is None else gradient.clone()
            for optimizer in optimizers():
                state = deepcopy(optimizer.state_dict())  # the factory may return the same object again
                optimizer.step()
                optimizer.load_state_dict(state)
            return [[each.detach().cpu() - saved[each] for each in trainable(layer)] for layer in model.layers]

    with model.ties.restored():
        expected = update(lambda: [model.optimizer_factory(trainable(nn.ModuleList(model.layers)))])
    found = update(lambda: (model.make_optimizer(index) for index in range(len(model)) if model.parameters[index]))
    for index, (wanted, actual) in enumerate(zip(expected, found, strict=True)):
        if hypot(*map(_distance, wanted, actual)) > _GRADIENT_TOLERANCE * hypot(*map(_norm, wanted)):
            return [
                f"the optimizer updates {model.label(index)} differently when it is created per layer; it must treat "
                "each parameter independently of the others (use `clip` to limit the global gradient norm)"
            ]
    return []
