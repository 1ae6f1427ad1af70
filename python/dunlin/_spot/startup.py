"""Runs the leader's checks before training, and decides which findings are errors and which only restrict the run."""

import inspect
import warnings
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from .caches import CacheMonitor
from .dependencies import find_dependencies
from .late_buffers import BufferKey, LateBufferMonitor
from .loss_monitor import LossMonitor, Trigger, warn_not_compared
from .loss_policy import Gather, LossPolicy
from .model import INITIALIZATION_ADVICE, Model
from .profiling import LayerProfile, estimate_update_ms, profile
from .running_parameters import find_running_parameter
from .step_hooks import without_global_hooks
from .verification import Findings, verify, verify_micro_batches

#: The relative error of a loss in low precision above which it may not be due to rounding alone.
_MAX_UNREPORTED_ERROR = 1e-4


class Plan(NamedTuple):
    """What the checks determined about a model."""

    profiles: list[LayerProfile]
    #: The duration of each layer's optimizer update, or an empty list if it is unknown or irrelevant.
    update_ms: list[float]
    #: The maximum number of values per sample that pass between layers.
    width: int
    stages: int | None
    loss_monitor: LossMonitor
    cache_monitor: CacheMonitor
    buffer_monitor: LateBufferMonitor
    #: Raises or warns if a worker has found that its local state affects training.
    report_local_state: Callable[[str], None]


def prepare(
    model: Model,
    container: Iterable[nn.Module],
    *,
    micro_batch: int,
    lanes: int,
    stages: int | None,
    exact: bool,
    strict: bool,
    has_copy: bool,
    optimizer: object = None,
) -> Plan:
    """Profiles the model. Raises `ValueError` if it would not train as it does in plain PyTorch."""
    is_distributed = model.is_distributed
    _check_optimizers(model)
    dependencies = find_dependencies(model, micro_batch)
    if dependencies.replaced:
        raise ValueError(
            f"the forward pass replaces the parameter {dependencies.replaced}, so no optimizer would train it; compute "
            "a temporary tensor instead, or keep a moving average in a persistent buffer"
        )
    _check_running_parameters(model, micro_batch, lanes, strict)
    if dependencies.mutation and is_distributed:
        raise ValueError(
            f"{dependencies.mutation}, so workers would diverge; constrain the layer's output instead. "
            f"{INITIALIZATION_ADVICE}"
        )
    if dependencies.written and is_distributed:
        warnings.warn(
            f"the forward pass writes to the parameter {dependencies.written}. Once that changes a value, workers can "
            "diverge and be rejected; constrain a copy instead, as in `weight.clamp(max=1)`",
            stacklevel=3,
        )
    if dependencies.alias and is_distributed:
        raise ValueError(dependencies.alias)
    model.load_obstacle = model.load_obstacle or dependencies.alias
    # The segments of an ordinary model read earlier layers' tensors only in code whose results they discard.
    if dependencies.cross_layer and is_distributed and model.objective is None:
        if stages not in (None, 1):
            raise ValueError(
                f"{dependencies.cross_layer}, which is impossible with stages={stages}. Use stages=1, or pass the "
                "tensor through the layers' outputs; for a weight penalty, use the optimizer's weight_decay"
            )
        if stages is None:
            warnings.warn(f"{dependencies.cross_layer}, so every worker holds all layers (stages=1)", stacklevel=3)
        stages = 1
    if dependencies.external_state:
        _report(dependencies.external_state, strict)
    if dependencies.counter:
        warnings.warn(
            f"{dependencies.counter} changes in every forward pass, but passes are repeated and spread over workers. "
            "If it affects the result, training differs from plain PyTorch; store it in a buffer",
            stacklevel=3,
        )
    if dependencies.initialized:
        warnings.warn(
            f"{dependencies.initialized} is initialized from the first batch, but that is a micro-batch of the startup "
            "checks, so training differs from plain PyTorch; call the model on a batch of your choice before train()",
            stacklevel=3,
        )
    # Even a constraint such as renormalizing can round differently when a pass applies it again.
    is_repeatable = not (dependencies.mutation or model.has_running_parameters)
    profiles, width = profile(model, micro_batch, exact and is_repeatable, is_distributed)
    container = container if model.objective is None else model.objective

    def compared_model() -> AbstractContextManager[Model]:
        return nullcontext(model) if has_copy else model.without_large_gradients()

    with without_global_hooks(), compared_model() as compared:
        activation_mib = sum(cost.activation_mib for cost in profiles)
        findings = verify(compared, container, optimizer, micro_batch, lanes, exact, activation_mib)
    for difference in findings.differences:
        _report(difference, strict)
    if findings.skip_reasons:
        warnings.warn(f"could not compare a training step with plain PyTorch: {findings.skip_reasons[0]}", stacklevel=3)
    _warn_if_imprecise(findings)

    def compare_again(trigger: Trigger, policy: LossPolicy) -> LossPolicy | None:
        with compared_model() as compared:
            found = verify_micro_batches(compared, micro_batch, lanes, exact, activation_mib, trigger, policy)
        if trigger.is_postponed and not trigger.trait:  # a step that needs more chunked sites has its own trigger
            found.policy = replace(found.policy, chunked=found.policy.chunked & policy.chunked)
        if trigger.is_postponed and not found.policy.has_same_effect(policy):
            found.differences.append("earlier steps were computed incorrectly; start a new run with leader_copy=True")
        is_known_obstacle = trigger.origin[0] == 0 and findings.skip_reasons
        if found.differences or not is_known_obstacle:
            _report_later_findings(found, trigger, strict)
        return None if found.differences else found.policy

    compare = compare_again if lanes > 1 and not findings.differences else None
    monitor = LossMonitor(findings.policy, findings.coverage, compare, exact=exact, has_copy=has_copy)

    def compare_buffers(trigger: Trigger) -> set[BufferKey]:
        if not has_copy or findings.differences:  # those would be found again
            return set()
        found = verify_micro_batches(model, micro_batch, lanes, exact, activation_mib, trigger, monitor.policy)
        for difference in found.differences:
            _report(f"{trigger.trait} first changes in step {trigger.origin[0] + 1}, and {difference}", strict)
        return set() if found.skip_reasons else found.changed_buffers

    if model.objective is not None:
        stages = _check_split(model, model.objective, stages, is_distributed)
    if lanes > 1 and (index := _first_batch_norm(model, dependencies.batch_norm, findings.policy)) is not None:
        warnings.warn(
            f"{model.label(index)} computes batch normalization statistics per micro-batch (size {micro_batch}), so "
            "training differs from plain PyTorch on the global batch; use micro_batches=1, LayerNorm or GroupNorm",
            stacklevel=3,
        )
    with without_global_hooks():
        update_ms = estimate_update_ms(model) if is_distributed and stages != 1 else []
    caches, late_buffers = CacheMonitor(dependencies.recomputed_caches), LateBufferMonitor(model, compare_buffers)
    # One process keeps its local state, as plain PyTorch does, so its result may be the intended one.
    report_local_state = partial(_report, strict=strict) if is_distributed else partial(warnings.warn, stacklevel=1)
    return Plan(profiles, update_ms, width, stages, monitor, caches, late_buffers, report_local_state)


def _check_running_parameters(model: Model, micro_batch: int, lanes: int, strict: bool) -> None:
    """Reports a parameter that each forward pass updates, unless a step consists of exactly one such pass."""
    if (name := find_running_parameter(model, micro_batch)) is None:
        return
    model.has_running_parameters = True
    text = f"every forward pass updates the parameter {name}, as for a moving average"
    if model.is_distributed:
        raise ValueError(f"{text}, so workers would diverge; keep it in a persistent buffer")
    if lanes > 1 or (model.objective is not None and len(model) > 1):
        fix = "micro_batches=1" + " and split=False" * (model.objective is not None)
        _report(f"{text}, but a step has several passes; keep it in a persistent buffer, or use {fix}", strict)


def _warn_if_imprecise(findings: Findings) -> None:
    if findings.tolerated_error > _MAX_UNREPORTED_ERROR and not findings.differences:
        warnings.warn(
            f"with micro-batches, the loss differs from plain PyTorch by more than {_MAX_UNREPORTED_ERROR:.2%}. If all "
            "its terms are means or sums over samples or tokens, that is rounding in low precision, which computing "
            "the loss in float32 reduces. Otherwise use micro_batches=1",
            stacklevel=1,
        )


def _report_later_findings(findings: Findings, trigger: Trigger, strict: bool) -> None:
    """Reports a comparison during training that has found a difference or was incomplete."""
    trait = trigger.trait
    _warn_if_imprecise(findings)
    if findings.differences:
        change = f"now depends on {trait}" if trait else "has changed since the start"
        _report(f"the loss {change}, and {findings.differences[0]}", strict)
    elif findings.skip_reasons and not trait:
        warnings.warn(f"could not compare the loss with plain PyTorch again: {findings.skip_reasons[0]}", stacklevel=1)
    elif findings.policy.gather is not Gather.ALWAYS and (
        findings.skip_reasons or trait not in findings.coverage.weights
    ):
        warn_not_compared(trigger)


def _check_split(model: Model, objective: nn.Module, stages: int | None, is_distributed: bool) -> int | None:
    """Warns about an ordinary model's limitations, and returns the number of stages that it allows."""
    name = type(objective.model).__name__
    if not objective.model.training:
        warnings.warn(f"{name} is in evaluation mode, so dropout is off; call model.train() first", stacklevel=4)
    reason = f", because {model.split_obstacle}" if model.split_obstacle else ""
    exceeds_layers = stages is not None and stages > len(model)
    if exceeds_layers or (reason and is_distributed and stages is None):
        limit = "is not split and trains data-parallel" if len(model) == 1 else f"has at most {len(model)} stages"
        effect = f"; stages={stages} is reduced to {len(model)}" if exceeds_layers else ""
        warnings.warn(f"{name} {limit}{reason}{effect}", stacklevel=4)
    return len(model) if exceeds_layers else stages


def _first_batch_norm(model: Model, observed: int | None, policy: LossPolicy) -> int | None:
    """Returns a layer that normalizes each micro-batch, with a standard module or in a call that was `observed`."""
    for index, layer in enumerate(model.layers):
        for module in layer.modules():
            if isinstance(module, nn.modules.batchnorm._BatchNorm) and (module.training or module.running_mean is None):
                return index
    return None if observed == len(model) and policy.gather is Gather.ALWAYS else observed


def _check_optimizers(model: Model) -> None:
    groups: list[dict[str, Any]] = []
    for optimizer in (model.make_optimizer(index) for index in range(len(model)) if model.optimized(index)):
        groups += optimizer.param_groups
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is closure.empty:
            raise ValueError(f"the optimizer {type(optimizer).__name__} needs a closure, which is not supported")
    if groups and not any(group["params"] for group in groups):
        raise ValueError(
            "the optimizer has none of the model's trainable parameters, so nothing would be trained; create it after "
            "adding adapters or replacing layers"
        )
    if any(map(_has_too_small_epsilon, groups)):
        warnings.warn(
            "the model has trainable float16 weights, and the optimizer's eps is too small for that precision, so the "
            "loss may become NaN at any learning rate; load the model in float32 or bfloat16",
            stacklevel=1,
        )


def _has_too_small_epsilon(group: dict[str, Any]) -> bool:
    """Returns whether Adam or a similar optimizer would divide by almost zero where a squared gradient underflows."""
    is_half = any(parameter.dtype == torch.float16 for parameter in group["params"])
    return is_half and isinstance(eps := group.get("eps"), float) and eps < torch.finfo(torch.float16).tiny


def _report(difference: str, strict: bool) -> None:
    text = f"training would differ from plain PyTorch: {difference}"
    if strict:
        raise ValueError(f"{text}. Pass strict=False to train anyway")
    warnings.warn(text, stacklevel=4)
