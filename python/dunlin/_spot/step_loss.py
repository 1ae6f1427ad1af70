"""Makes the micro-batches of a step add up to the loss of the global batch.

Most losses consist of means and sums, which `normalization` handles without moving outputs. For all others, the leader
*gathers* the outputs and targets of the step and evaluates the loss on the global batch. The step is then repeated, and
each micro-batch backpropagates its part of the leader's gradient.

Each micro-batch sends the leader a *report* about its loss. If the outputs and targets are small, the report includes
them, so that the leader can check the normalized loss in every step. To repeat a step, the leader sends the workers a
*correction*, which holds the factors of the loss terms, the leader's gradients, or a request to gather.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import isclose, isfinite, isnan
from typing import Any

import torch
from torch import Tensor

from . import normalization
from .autograd_graph import graph_leaves
from .devices import is_half
from .loss_monitor import LossMonitor
from .loss_policy import Gather
from .loss_terms import trace
from .model import Model
from .nested import detached, differentiable, leaves, map_tensors, rebuild, tensors
from .normalization import LaneLoss, UnalignedTerms

#: The maximum size of a micro-batch's output and target for them to be included in every report.
_MAX_CHECKED_BYTES = 1 << 18
#: The relative rounding error of a loss value, with 32 bits and with 16 bits.
_TOLERANCE, _LOW_PRECISION_TOLERANCE = 1e-5, 3e-2
#: The factor by which the tolerance is relaxed in checks that end the run, since the leader's hardware may differ.
_FATAL_TOLERANCE_FACTOR = 20

#: A micro-batch's step, lane (its index within the step), sample indices, and share of the step's samples.
LaneInfo = tuple[int, int, Tensor, float]


@dataclass
class LaneResult:
    """The outcome of a forward pass in the last stage."""

    #: The loss to report for the micro-batch.
    value: float
    #: The tensors at which the backward pass starts, and their gradients.
    roots: list[Tensor]
    gradients: Sequence[Tensor | None]
    #: The fields of a `_Report`, unless this is the final attempt at the step.
    report: list[Any] | None = None


@dataclass
class _Report:
    """What the leader receives about the loss of one micro-batch."""

    info: LaneInfo
    value: float
    tolerance: float
    #: The terms of the loss, or `None` if the micro-batch skipped its backward pass.
    loss: LaneLoss | None
    #: The output of the last layer and the target, if they were sent.
    arguments: Any


class StepLoss:
    """The loss of a step. Workers call `begin` and `evaluate`, and the leader calls `review` on their reports."""

    def __init__(self, model: Model, monitor: LossMonitor) -> None:
        self._model, self._monitor = model, monitor
        #: The key `always` marks a request to gather, and its value says whether to gather in later steps too.
        self._correction: dict[str, Any] = {}
        #: Whether the leader gathers in every step, so that the first backward pass can be skipped.
        self._expects_gather = False
        #: The terms of each micro-batch in the latest reports.
        self.lane_losses: list[LaneLoss] = []

    def begin(self, correction: dict[str, Any]) -> None:
        """Starts an attempt at a step. The correction is empty in the first attempt."""
        self._correction = correction
        self._expects_gather = correction.get("always", self._expects_gather)

    @property
    def runs_last_layer(self) -> bool:
        """Whether `evaluate` expects the input of the last layer, which computes part of the loss and is traced too."""
        return self._model.last_layer_reduces and not self._is_gathering

    @property
    def _is_gathering(self) -> bool:
        return "always" in self._correction or (self._expects_gather and not self._correction)

    def evaluate(self, info: LaneInfo, value: Any, target: Any) -> LaneResult:
        """Computes the loss of a micro-batch."""
        model, (step, lane, samples, share) = self._model, info
        if "gradients" in self._correction:
            return LaneResult(self._correction["loss"], differentiable(value), self._correction["gradients"][lane])
        if self._is_gathering:
            loss = self._lane_loss(info, [value, target])
            return LaneResult(
                loss.item(), [], [], [info, loss.item(), _tolerance([loss, value]), None, [value, target]]
            )
        compute = partial(model.run_reductions, value, target, step, lane)
        weight, report = 1.0, None
        if "factors" in self._correction:
            loss = normalization.second_attempt(compute, len(samples), self._correction["factors"][lane])
        else:
            is_checked = share < 1 and can_check(model) and _is_small([value, target])
            arguments = _copy(detached([value, target])) if is_checked else None
            loss, terms = normalization.first_attempt(compute, len(samples), share)
            weight, report = terms.weight, [info, loss.item(), _tolerance([loss, value]), terms.encode(), arguments]
        roots = differentiable(loss)
        return LaneResult(
            loss.item() * weight, roots, [torch.full_like(root, share * weight) for root in roots], report
        )

    def review(self, encoded: list[list[Any]]) -> float | dict[str, Any]:
        """Returns the scale of the step's loss and gradient, or the correction with which to repeat the step."""
        if not encoded:
            return 1.0
        reports = [
            _Report(info, value, tolerance, loss and LaneLoss.decode(loss), arguments)
            for info, value, tolerance, loss, arguments in encoded
        ]
        losses = self.lane_losses = [report.loss for report in reports if report.loss is not None]
        (step, samples), gather = step_and_samples(encoded), self._monitor.policy.gather
        is_checked = gather is Gather.IF_NEEDED and all(report.arguments is not None for report in reports)
        if gather is not Gather.ALWAYS and not is_checked:
            self._monitor.observe(step, losses, samples)
        elif self._model.last_layer_reduces:  # gathering only averages its scalars, whose terms are not reported
            self._monitor.observe(step, [], samples)
        policy = self._monitor.policy
        gather_request = {"always": policy.gather is Gather.ALWAYS}
        if not losses:
            if not self._is_reproducible(reports, _FATAL_TOLERANCE_FACTOR):
                raise ValueError(
                    "the loss is a function of the whole batch, but also depends on state that the layers set in the "
                    "forward pass; pass that state through the layers' outputs, or use micro_batches=1"
                )
            return gather_request | self._differentiate(reports)
        if gather_request["always"] or len(losses) < len(reports):
            return gather_request
        try:
            factors = normalization.global_factors(losses, policy)
        except UnalignedTerms:
            if policy.gather is Gather.NEVER:
                raise
            return gather_request
        if is_checked and self._differs(reports, losses, factors):
            return gather_request | self._differentiate(reports)
        scale = normalization.common_scale(losses, factors)
        return {"factors": factors} if scale is None else scale

    def _differs(self, reports: list[_Report], losses: list[LaneLoss], factors: list[list[float]]) -> bool:
        """Returns whether the normalized loss is known to differ from the loss of the global batch."""
        parts = [
            loss.share * loss.normalized(report.value, lane_factors)
            for report, loss, lane_factors in zip(reports, losses, factors, strict=True)
        ]
        try:
            expected = self._global_loss(reports).item()
        except Exception:  # a valid loss may support only the micro-batch size
            return False
        limit = reports[0].tolerance * max(sum(map(abs, parts)), normalization.step_magnitude(losses))
        is_close = isfinite(limit) and abs(sum(parts) - expected) <= limit
        return isfinite(expected) and not is_close and self._is_reproducible(reports)

    def _is_reproducible(self, reports: list[_Report], tolerance_factor: float = 1) -> bool:
        """Returns whether the leader gets each micro-batch's loss from its output and target alone."""
        for report in reports:
            value = self._lane_loss(report.info, report.arguments).item()
            is_close = isclose(
                value, report.value, rel_tol=tolerance_factor * report.tolerance, abs_tol=tolerance_factor * 1e-7
            )
            if not is_close and not (isnan(value) and isnan(report.value)):
                return False
        return True

    def _lane_loss(self, info: LaneInfo, arguments: Any) -> Tensor:
        step, lane, samples, _ = info
        self._model.reseed(step, lane, len(self._model))
        with torch.enable_grad():
            return trace(partial(self._model.run_loss, *self._to_device(_copy(arguments))), len(samples))[0]

    def _global_loss(self, reports: list[_Report]) -> Tensor:
        self._model.reseed(reports[0].info[0], 0, len(self._model))
        with torch.enable_grad():
            global_batch = _concatenate(
                [report.arguments for report in reports], [report.info[3] for report in reports]
            )
            return self._model.run_loss(*self._to_device(global_batch))

    def _differentiate(self, reports: list[_Report]) -> dict[str, Any]:
        """Returns the loss of the global batch, and its gradient with respect to each micro-batch's output."""
        loss, outputs = self._global_loss(reports), [differentiable(report.arguments[0]) for report in reports]
        if not set(graph_leaves(loss)) <= set(tensors([report.arguments for report in reports])):
            raise ValueError(
                "the loss is a function of the whole batch, but also uses parameters directly; return them from the "
                "last layer, use the optimizer's weight_decay for a penalty, or use micro_batches=1"
            )
        if loss.requires_grad:
            loss.backward()
        return {"loss": loss.item(), "gradients": [[output.grad for output in lane] for lane in outputs]}

    def _to_device(self, value: Any) -> Any:
        return map_tensors(lambda tensor: tensor.to(self._model.device), value)


def step_and_samples(encoded: list[list[Any]]) -> tuple[int, list[Tensor]]:
    """Returns the step of some reports, and the samples of each micro-batch."""
    infos: list[LaneInfo] = [info for info, *_ in encoded]
    return infos[0][0], [samples for _, _, samples, _ in infos]


def can_check(model: Model) -> bool:
    """Returns whether evaluating the loss on the global batch could reveal an error in its normalization."""
    is_builtin = str(getattr(model.loss, "__module__", "")).startswith("torch.")
    return not is_builtin and not model.last_layer_reduces


def _is_small(value: Any) -> bool:
    is_sendable = all(isinstance(leaf, Tensor | int | float | str | None) for leaf in leaves(value))
    return (
        is_sendable and sum(tensor.numel() * tensor.element_size() for tensor in tensors(value)) <= _MAX_CHECKED_BYTES
    )


def _copy(value: Any) -> Any:
    """Clones the arguments of a loss, which may modify them in place."""
    return map_tensors(torch.clone, value)


def _tolerance(value: Any) -> float:
    return _LOW_PRECISION_TOLERANCE if any(map(is_half, tensors(value))) else _TOLERANCE


def _concatenate(parts: Sequence[Any], shares: list[float]) -> Any:
    """Concatenates micro-batches along their first dimension, and averages scalars."""
    first = parts[0]
    if isinstance(first, Tensor) and first.ndim > 0:
        return torch.cat(list(parts))
    if isinstance(first, Tensor) and first.is_floating_point():
        return sum(share * part for share, part in zip(shares, parts, strict=True))
    if isinstance(first, Mapping):
        return rebuild(type(first), {key: _concatenate([part[key] for part in parts], shares) for key in first})
    if isinstance(first, list | tuple):
        return rebuild(type(first), [_concatenate(items, shares) for items in zip(*parts, strict=True)])
    if any(part != first for part in parts):
        raise ValueError(f"cannot combine the micro-batches for the loss: a {type(first).__name__} differs among them")
    return first
