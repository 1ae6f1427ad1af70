"""Compares one training step with plain PyTorch before training starts.

1. One micro-batch, with dropout and batch normalization enabled: loss, gradients and buffers.
2. The update of the per-layer optimizers, against one optimizer with the same gradients. Their state is saved and
   loaded halfway. Their steps must not change any state that they share.
3. Several micro-batches against one batch, in `comparison_mode`. This selects the `LossPolicy`, and `loss_monitor`
   has it repeated during training.

Every comparison leaves the model unchanged.
"""

import random
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate, cycle, islice, pairwise
from math import hypot, isfinite, sqrt
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .._core import squared_norm
from .._module_buffers import buffers_of
from .._optimizer_state import has_evaluation_weights, load_exactly
from .._tensor_memory import overwrite
from . import fused_adam
from .buffers import MAX_CHECKED_ELEMENTS
from .codec import is_dense
from .comparison_mode import ComparisonMode, comparison_mode
from .late_buffers import BufferKey
from .loss_monitor import MAX_COMPARED_SAMPLES, Coverage, LossMonitor, Trigger, is_custom
from .loss_policy import Gather, LossPolicy
from .loss_structure import find_nonlinear_site, find_sums, guess_chunked_sites, unsplit_terms
from .loss_terms import Term
from .mentions import method_mentions
from .model import DATA_STREAM, OPTIMIZER_STREAM, Model
from .nested import call, map_tensors, tensors
from .normalization import LaneLoss, UnalignedTerms, step_magnitude
from .optimizer_summaries import changed_entries, state_summaries
from .optimizers import HOOK_ATTRIBUTES, OptimizerVariables, Restriction, changed_names, plain_values
from .reachable_state import ReachableState, changed_paths
from .replica import Replica
from .step_hooks import describe_custom_code
from .step_loss import can_check
from .ties import trainable
from .vector import Vector

#: Further bounds on the compared batch. Three samples are the fewest that can be split unevenly.
_MIN_SAMPLES, _MAX_ACTIVATION_MIB = 3, 256
#: The largest intermediate tensor of a comparison with repeated samples. Frozen layers create these but save none.
_MAX_INTERMEDIATE_ELEMENTS = 2**24
#: The largest output of a global batch that the leader gathers.
_MAX_GATHERED_MIB = 256
#: Relative tolerances for values, and for the gradient or the update of each layer.
_VALUE_TOLERANCE, _GRADIENT_TOLERANCE = 1e-5, 1e-4
_LOW_PRECISION_VALUE_TOLERANCE, _LOW_PRECISION_GRADIENT_TOLERANCE = 3e-2, 2e-1
_ABSOLUTE_TOLERANCE = 1e-7
#: Rounding can have much larger effects, for example by flipping a ReLU. A difference therefore counts only if it is
#: `_NOISE_MARGIN` times larger than the effect of changing the weights by the fraction `_JITTER`.
_JITTER, _NOISE_MARGIN = 1e-5, 4
#: PyTorch adds some gradients serially over all pixels or tokens, with errors of up to a few percent. Those change only
#: if the terms change as much, so the jittered steps also scale the loss, and unscale the gradients.
_JITTER_LOSS_SCALES = (1.031, 0.983)
#: The gradient scales of the compared optimizer steps. They expose thresholds and statistics over all parameters.
_UPDATE_SCALES = (1.0, 1e3, 1e-3, 1.0)
#: How long gradients keep their sign in the comparisons for a statistic that takes effect slowly, such as the step size
#: estimate of Prodigy. Short ones come first, because such an estimate can grow exponentially.
_FLIP_INTERVALS = (8, 24, 64)
_BACKWARD_BUFFERS = ". Only the forward pass may change buffers; for a gradient hook that does, use dunlin.join"
_POSITIONAL_DIFFERENCE = (
    "the optimizer has lists in its parameter groups, and works differently when it is created per layer and without "
    "frozen parameters; it must treat each parameter independently of the others, or use dunlin.join"
)


@dataclass
class Findings:
    """The result of the comparison."""

    #: How training would differ from plain PyTorch.
    differences: list[str] = field(default_factory=list)
    #: Why a comparison was impossible.
    skip_reasons: list[str] = field(default_factory=list)
    policy: LossPolicy = field(default_factory=LossPolicy)
    coverage: Coverage = field(default_factory=Coverage)
    #: The buffers that the compared micro-batches have changed.
    changed_buffers: set[BufferKey] = field(default_factory=set)
    #: For each policy, the largest relative error of a custom loss that was tolerated because of low precision.
    tolerated_errors: dict[LossPolicy, float] = field(default_factory=dict)
    #: The number of elements in the largest intermediate tensor of the compared batch.
    largest_intermediate: int = 1

    @property
    def tolerated_error(self) -> float:
        """That error for the selected policy. It is 0 if the leader evaluates the loss on the global batch."""
        if self.policy.gather is Gather.ALWAYS:
            return 0.0
        return self.tolerated_errors.get(replace(self.policy, gather=Gather.NEVER), 0.0)

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Skips a comparison that raises, because a valid program may support only its own micro-batch size."""
        try:
            yield
        except Exception as error:
            self.skip_reasons.append(f"{type(error).__name__}: {error}")


@dataclass
class _Step:
    """The result of a forward and backward pass, with gradients and buffers by layer."""

    loss: float
    gradients: list[list[Tensor | None]]
    buffers: list[dict[str, Tensor]]
    #: The size of the last layer's output and the target.
    output_bytes: int = 0
    #: The terms of each micro-batch's loss, in a pipeline step.
    lanes: list[LaneLoss] = field(default_factory=list)
    #: The buffers that its micro-batches have changed.
    changed_buffers: set[BufferKey] = field(default_factory=set)


def _gradients(model: Model) -> list[list[Tensor | None]]:
    """Returns the gradients. Small ones are copied, because they may be views of a cache that a dry run restores."""
    keep = partial(map_tensors, lambda tensor: tensor.clone() if tensor.numel() <= MAX_CHECKED_ELEMENTS else tensor)
    return [[keep(parameter.grad) for parameter in trainable(layer)] for layer in model.layers]


def _buffers(model: Model) -> list[dict[str, Tensor]]:
    return [
        {buffer.name: buffer.tensor.detach().clone() for buffer in buffers_of(layer) if buffer.is_persistent}
        for layer in model.layers
    ]


def verify(
    model: Model,
    container: Iterable[nn.Module],
    optimizer: object,
    micro_batch: int,
    lanes: int,
    exact: bool,
    activation_mib: float,
) -> Findings:
    """Runs all comparisons. A step has `lanes` micro-batches, each with `activation_mib` MiB of activations."""
    findings = Findings()
    model = _with_fixed_samples(model, micro_batch, activation_mib)
    single_batch_size = min(micro_batch, len(model.dataset))
    with findings.attempt():
        findings.differences += _compare_container(model, container, single_batch_size)
        reference = _Reference(model, single_batch_size, is_split=False)
        if mismatch := reference.compare([single_batch_size], findings):
            advice = "check for modules or parameters that layers share, or a loss that reads tied weights"
            advice += ", or pass split=False" * (model.objective is not None and len(model) > 1)
            findings.differences.append(f"{mismatch}; {advice}" + _BACKWARD_BUFFERS * mismatch.startswith("buffer"))
        findings.differences += _compare_updates(model, reference.step)
        findings.differences += _find_shared_changes(model, optimizer, reference)
    if findings.skip_reasons and not model.optimizer_entries:  # the optimizer may have taken no step
        with suppress(Exception):
            gradients: Any = [list(map(torch.ones_like, trainable(layer))) for layer in model.layers]
            _update(model, _Step(0, gradients, []), [[scale] for scale in _UPDATE_SCALES], is_per_layer=False)
    if lanes > 1 and not findings.differences:
        findings.coverage = Coverage()  # one micro-batch has shown nothing about how several are combined
        _compare_micro_batches(model, micro_batch, lanes, exact, activation_mib, findings)
    return findings


def verify_micro_batches(
    model: Model, micro_batch: int, lanes: int, exact: bool, activation_mib: float, trigger: Trigger, policy: LossPolicy
) -> Findings:
    """Runs the last comparison of `verify` before the update of a step, starting from the current `policy`."""
    # The monitored steps are too large to be checked, even if the compared ones are not.
    findings = Findings(policy=policy if policy.gather is Gather.ALWAYS else replace(policy, gather=Gather.NEVER))
    with findings.attempt():  # a failure to load a sample must not end the run
        model = _with_fixed_samples(model, micro_batch, activation_mib, trigger.samples)
        model.shared_streams = trigger.origin
        leading = trigger.sizes if trigger.trait else ()
        _compare_micro_batches(model, micro_batch, lanes, exact, activation_mib, findings, leading)
    if findings.policy.gather is not Gather.ALWAYS:
        findings.policy = replace(findings.policy, gather=policy.gather)
    return findings


def _max_samples(micro_batch: int, activation_mib: float) -> int:
    """Returns the size of the largest batch whose activations a comparison may hold."""
    return int(_MAX_ACTIVATION_MIB * micro_batch / max(activation_mib, 1e-9))


def _with_fixed_samples(model: Model, micro_batch: int, activation_mib: float, preferred: Sequence[int] = ()) -> Model:
    """Returns `model` with a dataset of the samples to compare: the `preferred` ones, repeated, or else random ones."""
    sample_count = max(_MIN_SAMPLES, min(MAX_COMPARED_SAMPLES, _max_samples(micro_batch, activation_mib)))
    model.reseed(0, 0, DATA_STREAM)
    indices = preferred or random.Random(0).choices(range(len(model.dataset)), k=sample_count)
    # Plain PyTorch and the pipeline must see the same augmented samples, and make the same per-batch random choices.
    model = copy(model)
    model.dataset = [model.sample(index) for index in islice(cycle(indices), sample_count)]
    model.shared_streams, model.has_random_backward = (0, 0), False
    return model


def _compare_micro_batches(
    model: Model,
    micro_batch: int,
    lanes: int,
    exact: bool,
    activation_mib: float,
    findings: Findings,
    leading: Sequence[int] = (),
) -> None:
    """Compares several splits of the dataset. One of them has the `leading` sizes, as far as there are samples."""
    sample_count, model = len(model.dataset), copy(model)
    # In a random order, every micro-batch might be padded to the same length, which would hide the effects of padding.
    sizes = _sample_sizes(model)
    kept = min(sum(leading), sample_count)
    order = [*range(kept), *sorted(range(kept, sample_count), key=sizes.__getitem__)]
    model.dataset = [model.dataset[index] for index in order]
    # Unequal sizes expose a wrong weighting even if the data are uniform.
    splits = [
        [sample_count // 4, sample_count // 3, sample_count - sample_count // 4 - sample_count // 3]
        if sample_count >= 8
        else [sample_count // 3, sample_count - sample_count // 3]
    ]
    if 2 * micro_batch <= sample_count:
        splits.append([micro_batch] * min(lanes, sample_count // micro_batch))
    bounds = sorted({0, *(min(end, kept) for end in accumulate(leading))})
    if len(bounds) > 2 and (original := [end - start for start, end in pairwise(bounds)]) not in splits:
        splits.append(original)
    batch = micro_batch * lanes
    with findings.attempt():
        _compare_splits(model, splits, batch, exact, findings)
        # A loss may combine samples only in large batches, as the mean of the 256 largest errors does.
        limit = sample_count * _MAX_INTERMEDIATE_ELEMENTS // findings.largest_intermediate
        size = min(batch, limit, _max_samples(micro_batch, activation_mib))
        is_decided = findings.differences or findings.skip_reasons or findings.policy.gather is Gather.ALWAYS
        if size > sample_count and not is_decided:
            model.dataset = list(islice(cycle(model.dataset), size))
            large_split = [first := min(micro_batch, size // 2), size - first]
            if _Reference(model, size, is_split=True).compare(large_split, findings):
                _compare_splits(model, [*splits, large_split], batch, exact, findings)


class _Reference:
    """A step of plain PyTorch on the first samples. With `is_split`, all steps run in `comparison_mode`.

    They then avoid autocast, whose rounding would hide a loss that is wrong by a few percent.
    """

    def __init__(self, model: Model, samples: int, is_split: bool) -> None:
        self._model, self._samples, self._is_split = model, samples, is_split
        #: Whether a pipeline step has shown that the loss is more than one mean from PyTorch.
        self.has_custom_loss = False
        self._avoids_autocast, self._draws_low = is_split, False
        try:
            self.step, self._step_mode = self.run()
        except RuntimeError:
            if not is_split:
                raise
            self._avoids_autocast = False  # the script may rely on the types that autocast returns
            self.step, self._step_mode = self.run()
        if is_split and not isfinite(self.step.loss):  # a random mask may have selected nothing
            self._draws_low = True
            self.step, self._step_mode = self.run()

    def run(self) -> tuple[_Step, ComparisonMode | None]:
        """Runs the step in the current state of the script, and also returns the mode that has observed it."""
        with self.mode() as mode:
            return _plain_step(self._model, self._samples), mode

    def largest_intermediate(self) -> int:
        """Returns the number of elements in the step's largest tensor, ignoring views and copies of weights."""
        return self._step_mode.largest_intermediate(self._model.layers) if self._step_mode else 1

    def compare(self, sizes: list[int], findings: Findings) -> str | None:
        """Describes how micro-batches of the given sizes differ from this step, if that can be determined."""
        if not isfinite(self.step.loss):
            findings.skip_reasons.append(
                f"the loss of the compared batch is {self.step.loss}, as it is if the first samples have no labels"
            )
            return None
        try:
            mismatch = self.mismatch(sizes, findings.policy, findings)
        except UnalignedTerms:  # typically a loop over samples, whose means are meant to be per sample
            findings.policy = replace(findings.policy, normalize=False)
            mismatch = self.mismatch(sizes, findings.policy, findings)
        if mismatch and self.is_random:
            findings.skip_reasons.append(
                f"{mismatch}, but the model or the loss uses randomness that cannot be disabled"
                + (". If it combines the samples of a batch, use micro_batches=1" if self._is_split else "")
            )
            return None
        return mismatch

    def mismatch(self, sizes: list[int], policy: LossPolicy, findings: Findings) -> str | None:
        """Describes how a pipeline step differs from this step by more than rounding."""
        with self.mode():
            step = _pipeline_step(self._model, sizes, policy)
            findings.coverage.record(step.lanes)
            findings.changed_buffers |= step.changed_buffers
            self.has_custom_loss |= is_custom(step.lanes)
            if mismatch := self.difference(step):
                return mismatch
        # The tolerance of low precision would hide a small function of the batch, such as a square root. Gathering
        # handles that, unless the last layer computes it.
        is_averaged = policy.gather is not Gather.ALWAYS or self._model.last_layer_reduces
        if is_averaged and self.has_custom_loss and self._nonlinear_site:
            return f"the weight of `{self._nonlinear_site}` changes"
        if self._is_split and self.has_custom_loss and self.is_low_precision:
            error = abs(step.loss - self.step.loss) / (_loss_scale(self.step, step) or 1)
            findings.tolerated_errors[policy] = max(error, findings.tolerated_errors.get(policy, 0))
        return None

    @cached_property
    def _nonlinear_site(self) -> str | None:
        # The search uses all samples, so a reference for fewer would only repeat it.
        if not (self._is_split and self._samples == len(self._model.dataset) and self.is_low_precision):
            return None
        with self.mode():
            return find_nonlinear_site(self._model)

    def difference(self, actual: _Step) -> str | None:
        """Describes how `actual` differs from this step by more than rounding."""
        if not _mismatch(self._model, self.step, actual):
            return None
        return _mismatch(self._model, self.step, actual, self._jittered, self.is_low_precision)

    @cached_property
    def is_random(self) -> bool:
        """Whether repeating the step in plain PyTorch changes the result. A split batch is repeated with new seeds."""
        reseeded = copy(self._model)
        for offset in [1, 2] if self._is_split else [0]:
            reseeded.seed = self._model.seed + offset
            with self.mode():
                found = _plain_step(reseeded, self._samples)
            if _mismatch(self._model, self.step, found, is_low_precision=self._model.device.type != "cpu"):
                return True
        return False

    @cached_property
    def is_low_precision(self) -> bool:
        """Whether any operation uses fewer than 24 significant bits."""
        if (mode := self._step_mode) is None:
            with comparison_mode(self._model, keeps_support=True) as mode:
                _plain_step(self._model, self._samples)
        return bool(mode.is_low_precision)

    @cached_property
    def _jittered(self) -> list[_Step]:
        if self.is_random:  # the effect of randomness must not be mistaken for rounding noise
            return []
        with self.mode():
            return [
                _plain_step(self._model, self._samples, jitter=jitter, loss_scale=scale)
                for jitter, scale in zip((_JITTER, -_JITTER), _JITTER_LOSS_SCALES, strict=True)
            ]

    def mode(self) -> AbstractContextManager[ComparisonMode | None]:
        """Returns the context for any step that is compared with this one."""
        if not self._is_split:
            return nullcontext()
        return comparison_mode(
            self._model, avoids_autocast=self._avoids_autocast, keeps_support=True, draws_low=self._draws_low
        )


def _compare_container(model: Model, container: Iterable[nn.Module], samples: int) -> list[str]:
    """Checks that a module passed as `layers`, or the model before it was split, equals the layers in sequence."""
    if not isinstance(container, nn.Module) or container is model.layers[0]:
        return []
    has_hooks = container._forward_hooks or container._forward_pre_hooks
    if type(container).forward in (nn.Sequential.forward, nn.Module.forward) and not has_hooks:
        return []
    chained = _Reference(model, samples, is_split=True)
    with chained.mode():
        container_step = _plain_step(model, samples, [container])
    if not (mismatch := chained.difference(container_step)) or chained.is_random:
        return []
    if container is model.objective:
        return [f"if the model is not split, {mismatch}; pass split=False to train it data-parallel"]
    name = type(container).__name__
    return [f"`layers` is a {name} whose own forward method or hooks would be skipped; move that code into a layer"]


def _compare_splits(model: Model, splits: list[list[int]], batch: int, exact: bool, findings: Findings) -> None:
    """Selects a policy with which all `splits` match plain PyTorch, or records a difference."""
    references = {total: _Reference(model, total, is_split=True) for total in set(map(sum, splits))}
    first = references[sum(splits[0])]
    findings.largest_intermediate = first.largest_intermediate()
    # Gathering needs `exact`, because the repeated forward pass must reproduce the outputs that the leader has
    # differentiated.
    restriction = None if exact else "with exact=False"
    if first.step.output_bytes / sum(splits[0]) * batch > _MAX_GATHERED_MIB * 2**20:
        restriction = f"for outputs above {_MAX_GATHERED_MIB} MiB per global batch"

    def matches(policy: LossPolicy, sizes: list[int]) -> bool:
        with suppress(Exception):  # for example, the batch is not the first dimension of the output
            is_allowed = policy.gather is Gather.NEVER or not restriction
            return is_allowed and not references[sum(sizes)].mismatch(sizes, policy, findings)
        return False

    def guess_chunked() -> frozenset[str]:
        with suppress(Exception), first.mode():
            return guess_chunked_sites(model, unsplit or unsplit_terms(model))
        return frozenset()

    unsplit: list[Term] = []
    initial, learned = findings.policy, LossPolicy()
    gathering, is_gathering = LossPolicy(gather=Gather.ALWAYS), initial.gather is Gather.ALWAYS
    for sizes in splits:
        mismatch = references[sum(sizes)].compare(sizes, findings)
        if sizes is splits[0] and first.has_custom_loss and not is_gathering:
            with first.mode():
                unsplit = unsplit_terms(model)
            learned = learned.learned_from(unsplit)
            with suppress(Exception):  # for example, the model accepts no batch of one sample
                sums, inspected = find_sums(model, first.mode)
                learned = replace(learned, summed=frozenset(sums))
                findings.coverage.record(inspected)
            extended = replace(initial.learned_from(unsplit), summed=initial.summed | learned.summed)
            if extended != initial:
                findings.policy = extended
                mismatch = first.compare(sizes, findings)
        if not mismatch:
            continue
        # Gathering an ordinary model's losses would average them and hide the terms.
        fallback = gathering if model.objective is None else LossPolicy(normalize=False)
        for policy in [] if is_gathering else learned.candidates(fallback, guess_chunked):  # `initial` may be obsolete
            if policy != findings.policy and all(matches(policy, split) for split in splits):
                findings.policy = policy
                return
        findings.policy = LossPolicy(normalize=False)
        index = None
        with suppress(Exception):  # the difference must be reported even if its cause remains unknown
            index = _first_batch_dependent_layer(model, sizes, first)
        if model.objective is not None and index in (None, len(model) - 1):  # that layer includes the loss
            cause = (
                f"with micro-batches, {mismatch}. The model must treat samples independently, and the loss cannot be a "
                "function of the whole batch. Use means or sums over samples or tokens, and count tokens with "
                "mask.sum() over all dimensions, or use micro_batches=1"
            )
        elif index is not None:
            cause = f"{model.label(index)} combines the samples of a batch, so {mismatch}; use micro_batches=1"
        else:
            restriction = (
                restriction or "if it uses parameters directly, or if the batch is not the output's first dimension"
            )
            cause = (
                f"with micro-batches, {mismatch}. Layers and buffer updates must treat samples independently. A loss "
                f"that is a function of the whole batch is not supported {restriction}. "
                "Use means or sums over samples or tokens, or micro_batches=1"
            )
        if len(set(_sample_sizes(model))) > 1:
            cause += ". If padding affects the result, as in question answering, pad all samples to one length"
        if model.has_backward_hooks:
            cause += (
                ". A hook that changes gradients in the backward pass sees one micro-batch at a time; use "
                "Parameter.register_hook, which sees the whole step"
            )
        findings.differences.append(cause)
        return
    if can_check(model) and isfinite(first.step.loss) and matches(gathering, splits[0]):
        findings.policy = replace(findings.policy, gather=Gather.IF_NEEDED)


def _sample_sizes(model: Model) -> list[int]:
    """Returns the number of values in each collated sample, or zeros if a sample cannot be collated alone."""
    with suppress(Exception):
        return [sum(map(Tensor.numel, tensors(model.load(0, 0, [index])))) for index in range(len(model.dataset))]
    return [0] * len(model.dataset)


def _plain_step(
    model: Model, samples: int, layers: list[nn.Module] | None = None, jitter: float = 0, loss_scale: float = 1
) -> _Step:
    """Runs plain PyTorch. With `jitter`, each weight first changes by up to that fraction, as if by rounding."""
    with model.dry_run(changes_weights=bool(jitter)) as saved, model.ties.restored():
        generator = torch.Generator().manual_seed(0)
        for parameter in nn.ModuleList(model.layers).parameters() if jitter else []:
            if parameter.is_floating_point() and parameter in saved:
                # Use `randint`, because `comparison_mode` replaces continuous random values with a constant.
                signs = torch.randint(-1, 2, parameter.shape, generator=generator).to(parameter)
                parameter.data.mul_(1 + jitter * signs)
        value, target = model.load(0, 0, list(range(samples)))
        for index, layer in enumerate(layers or model.layers):
            model.reseed(0, 0, index)
            value = call(layer, value)
        size = sum(tensor.numel() * tensor.element_size() for tensor in tensors([value, target]))
        loss = model.run_loss(value, target)
        buffers = _buffers(model)  # activation checkpointing would update them a second time
        if loss.requires_grad:
            loss.backward(torch.full_like(loss, loss_scale))
        for parameter in trainable(nn.ModuleList(model.layers)) if loss_scale != 1 else []:
            parameter.grad = None if parameter.grad is None else parameter.grad / loss_scale
        return _Step(float(loss.detach()), _gradients(model), buffers, size)


def _pipeline_step(model: Model, sizes: list[int], policy: LossPolicy) -> _Step:
    """Drives a replica through one step as `crates/pipeline` does, up to the optimizer."""
    replica = Replica(model, loss_monitor=LossMonitor(policy))
    outcome: Any = np.zeros(0, np.uint8)
    with model.dry_run():
        while isinstance(outcome, np.ndarray):
            replica.begin_step(outcome)
            loss, reports = 0.0, []
            gradient = Vector([])
            for lane, (start, end) in enumerate(pairwise(accumulate(sizes, initial=0))):
                share = (end - start) / sum(sizes)
                batch = 0, lane, np.arange(start, end, dtype=np.uint32), share
                loss += share * cast(float, replica.forward(batch, 0, len(model), None, False))
                gradient, _ = replica.backward((0, lane, share), 0, len(model), None, gradient if lane else None)
                reports.append(replica.lane_report())
            outcome = replica.review(reports)
        for copies in replica.tied_parameters(0, len(model)):
            total, *others = (gradient.slice(start, end) for _, start, end in copies)
            for other in others:
                total.add(other)
            others[-1].overwrite(total)
        replica.assign(0, len(model), gradient, replica.prepare_update(0, gradient))
        lanes, changed = replica.loss.lane_losses, replica.active_buffers
        return _Step(loss * outcome, _gradients(model), _buffers(model), lanes=lanes, changed_buffers=changed)


def _mismatch(
    model: Model, expected: _Step, actual: _Step, jittered: Sequence[_Step] = (), is_low_precision: bool = False
) -> str | None:
    """Describes the first difference that exceeds both the tolerance and the deviation of the `jittered` steps."""

    def exceeds(select: Callable[[_Step], list[Any]], limit: float) -> bool:
        error, *noise = (hypot(*map(_distance, select(expected), select(step))) for step in [actual, *jittered])
        return error > limit + _NOISE_MARGIN * max(noise, default=0) + _ABSOLUTE_TOLERANCE

    def buffer(index: int, name: str, step: _Step) -> list[Any]:
        return [step.buffers[index].get(name)]

    def gradient(index: int, step: _Step) -> list[Any]:
        return step.gradients[index]

    tolerance = _LOW_PRECISION_VALUE_TOLERANCE if is_low_precision else _VALUE_TOLERANCE
    for index, buffers in enumerate(expected.buffers):
        for name, value in buffers.items():
            if exceeds(partial(buffer, index, name), tolerance * _norm(value)):
                return f"buffer {model.buffer_name(index, name)} gets a different value"
    # The values within a mean may cancel too, but they are unknown.
    scale = max(_loss_scale(expected, actual), 1 if is_low_precision else 0)
    loss_differs = exceeds(lambda step: [torch.tensor(step.loss, dtype=torch.float64)], tolerance * scale)
    if loss_differs or isfinite(actual.loss) != isfinite(expected.loss):
        return f"the loss is {actual.loss:.7g} instead of {expected.loss:.7g}"
    norms = [hypot(*map(_norm, tensors(gradients))) for gradients in expected.gradients]
    total = hypot(*norms)
    for index in reversed(range(len(model))):
        limit = (
            _LOW_PRECISION_GRADIENT_TOLERANCE * total
            if is_low_precision
            else _GRADIENT_TOLERANCE * (norms[index] + total / 100)
        )
        if exceeds(partial(gradient, index), limit):
            return f"the gradient of {model.label(index)} differs"
    return None


def _loss_scale(expected: _Step, actual: _Step) -> float:
    """Returns the size to which the rounding error of a loss is proportional."""
    return max(abs(expected.loss), step_magnitude(actual.lanes))


def _norm(tensor: Tensor) -> float:
    """Returns the norm of the finite values, computed in float64."""
    if _is_plain_float32(tensor) and isfinite(squares := squared_norm(tensor.detach().contiguous().view(-1).numpy())):
        return sqrt(squares)
    return float(_as_float64(tensor).nan_to_num(0, 0, 0).norm())


def _distance(first: Tensor | None, second: Tensor | None) -> float:
    if first is None or second is None or first.shape != second.shape:
        return sum(map(_norm, tensors([first, second])))
    if _is_plain_float32(first) and _is_plain_float32(second):
        return _norm(first - second)  # the difference of close values is exact
    wide = _as_float64(first)
    return _norm(wide - _as_float64(second).to(wide.device))


def _as_float64(tensor: Tensor) -> Tensor:
    """Returns the real parts in float64, which other accelerators than CUDA's may lack."""
    values = tensor.detach().to_dense().real
    return (values if values.is_cuda else values.cpu()).double()


def _is_plain_float32(tensor: Tensor) -> bool:
    return bool(is_dense(tensor) and tensor.is_cpu and tensor.dtype == torch.float32)


def _first_batch_dependent_layer(model: Model, sizes: list[int], reference: _Reference) -> int | None:
    """Returns the first layer whose output values depend on how the batch is split, in whichever dimension."""

    def outputs(start: int, end: int) -> list[list[Tensor]]:
        value, by_layer = model.load(0, 0, list(range(start, end)))[0], []
        with model.dry_run(), reference.mode():
            for index in range(len(model)):
                value = model.run_layer(index, value)
                by_layer.append([tensor.detach().real.flatten().float().clone() for tensor in tensors(value)])
        return by_layer

    tolerance = _LOW_PRECISION_VALUE_TOLERANCE if reference.is_low_precision else _GRADIENT_TOLERANCE
    split_outputs = [outputs(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]
    for index, expected in enumerate(outputs(0, sum(sizes))):
        for unsplit, *parts in zip(expected, *(split_output[index] for split_output in split_outputs), strict=False):
            joined = torch.cat(parts)
            if len(unsplit) == 1 and len(joined) == len(sizes):  # a mean, such as an auxiliary loss
                joined = (joined * joined.new_tensor(sizes)).sum(0, keepdim=True) / sum(sizes)
            limit = tolerance * _norm(unsplit)
            if len(joined) == len(unsplit) and _distance(joined.sort()[0], unsplit.sort()[0]) > limit:
                return index
    return None


class _LayerOptimizer:
    """The optimizer of one layer or, with `index=None`, of the whole model."""

    def __init__(self, model: Model, index: int | None) -> None:
        self._model, self._index, self._variables = model, index, OptimizerVariables()
        self.optimizer = self._create()
        self._initial = deepcopy(self.optimizer.state_dict())

    def step(self) -> None:
        parameters = [] if self._index is None else self._model.optimized(self._index)
        with self._model.ties.originals(parameters), self._variables.recording(self.optimizer):
            fused_adam.step(self.optimizer)
        if self._index is not None:
            self._model.ties.share()

    def variables(self) -> list[dict[str, Any]]:
        return self._variables.values(self.optimizer)

    def move(self) -> None:
        """Continues with a new optimizer, as a worker does that receives the layer."""
        names = {} if self._index is None else self._model.parameter_names(self._index)
        state = self.optimizer.state_dict(), self._variables.state(self.optimizer, names)
        self.reset()
        self.optimizer = self._create()
        self._variables.load(self.optimizer, names, *state)

    def reset(self) -> None:
        """Restores the initial state, because the factory may return the same object again."""
        load_exactly(self.optimizer, deepcopy(self._initial))

    def _create(self) -> Optimizer:
        if self._index is not None:
            return self._model.make_optimizer(self._index)
        layers = nn.ModuleList(self._model.layers)
        parameters = trainable(layers)
        if _is_positional(self._model):
            parameters += [each for each in layers.parameters() if not each.requires_grad and each.grad is None]
        return self._model.optimizer_factory(parameters)


def _is_positional(model: Model) -> bool:
    return isinstance(model.optimizer_factory, Restriction) and model.optimizer_factory.is_positional


@dataclass
class _Update:
    """The result of some optimizer steps."""

    #: The change of each layer's weights.
    changes: list[list[Tensor]]
    #: What each optimizer keeps outside of its `state`.
    variables: list[list[dict[str, Any]]]
    #: Whether the optimizer of the whole model then had other weights for evaluation, which the script cannot get.
    swaps_weights: bool

    def first_difference(self, other: "_Update") -> int | None:
        """Returns the first layer that `other` has changed differently."""
        for index, (reference, actual) in enumerate(zip(self.changes, other.changes, strict=True)):
            if hypot(*map(_distance, reference, actual)) > _GRADIENT_TOLERANCE * hypot(*map(_norm, reference)):
                return index
        return None

    def has_same_variables(self, per_layer: "_Update") -> bool:
        return not any(any(map(changed_names, self.variables[0], layer)) for layer in per_layer.variables)


def _update(
    model: Model, step: _Step, scales: list[list[float]], is_per_layer: bool, is_moved: bool = False, seed: int = 0
) -> _Update:
    """Takes an optimizer step for each list of `scales`, whose factors the optimized layers apply in turn to `step`."""
    with (
        model.dry_run(changes_weights=True) as saved,
        nullcontext() if is_per_layer else model.ties.restored(),
        ComparisonMode().active(),
    ):
        model.reseed(seed, OPTIMIZER_STREAM, 0)
        indices = list(filter(model.optimized, range(len(model))))
        optimizers = [_LayerOptimizer(model, index) for index in (indices if is_per_layer else [None])]
        with nullcontext() if is_per_layer else _recording_entries(model, optimizers[0].optimizer):
            for position, factors in enumerate(scales):
                for index, (layer, gradients) in enumerate(zip(model.layers, step.gradients, strict=True)):
                    scale = factors[bisect_left(indices, index) % len(factors)]
                    for parameter, gradient in zip(trainable(layer), gradients, strict=True):
                        parameter.grad = None if gradient is None else gradient * scale
                for optimizer in optimizers:
                    if is_moved and position == len(scales) // 2:
                        optimizer.move()
                    optimizer.step()
        variables = [optimizer.variables() for optimizer in optimizers]
        is_given = isinstance(model.optimizer_factory, Restriction)  # then the script's optimizer receives the state
        swaps_weights = not (is_per_layer or is_given) and _swaps_weights(optimizers[0].optimizer)
        for optimizer in optimizers:
            optimizer.reset()
        changes = [[weight.detach().cpu() - saved[weight] for weight in trainable(layer)] for layer in model.layers]
        return _Update(changes, variables, swaps_weights)


@contextmanager
def _recording_entries(model: Model, optimizer: Optimizer) -> Iterator[None]:
    """Adds the entries of the state that a new optimizer has created, or writes within the context, to `model`."""
    initial = state_summaries(optimizer)
    # The script may have added initial entries too, so only those count that the optimizer's methods mention.
    classes = [kind for kind in type(optimizer).__mro__ if kind is not Optimizer]
    mentioned = method_mentions(classes, {name for kind in classes for name in vars(kind)}).strings
    model.optimizer_entries.update(name for name, _ in initial.values() if name in mentioned)
    yield
    model.optimizer_entries.update(filter(None, changed_entries(initial, state_summaries(optimizer)).values()))


def _swaps_weights(optimizer: Any) -> bool:
    if not has_evaluation_weights(optimizer):
        return False
    weights = [
        weight.detach() for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad
    ]
    # Both sets of weights are still equal if the first steps have a rate of 0, as those of RAdam do.
    for weight in weights:
        weight.mul_(2)
    before = list(map(_norm, weights))
    optimizer.eval()
    after = list(map(_norm, weights))
    optimizer.train()
    for weight in weights:
        weight.div_(2)
    return before != after


def _compare_updates(model: Model, step: _Step) -> list[str]:
    """Compares the optimizers on identical gradients, because Adam would amplify rounding differences."""
    update = partial(_update, model, step, [[scale] for scale in _UPDATE_SCALES])
    expected = update(is_per_layer=False)
    model.optimizer_variables.update(*expected.variables[0])
    try:
        moved = update(is_per_layer=True, is_moved=True)
    except Exception:
        if _is_positional(model):
            return [_POSITIONAL_DIFFERENCE]
        raise
    if expected.swaps_weights:
        return [
            "validation and the result would lack the weights that optimizer.eval() swaps in, because each layer has "
            "its own optimizer; pass an optimizer of the whole model instead of a function, or use dunlin.join"
        ]
    # Differing variables may be only for logging. To reveal an effect, the layers' gradients flip at different rates.
    for interval in () if expected.has_same_variables(moved) else _FLIP_INTERVALS:
        if expected.first_difference(moved) is None:
            signs = [[(-1.0) ** (position // interval), (-1.0) ** position] for position in range(2 * interval)]
            update = partial(_update, model, step, signs)
            expected, moved = update(is_per_layer=False), update(is_per_layer=True, is_moved=True)
    if expected.first_difference(moved) is None:
        return []
    per_layer = update(is_per_layer=True)
    if per_layer.first_difference(moved) is not None:
        return [
            "the optimizer has state that its state_dict omits, so a new worker or a resumed run would lose it; keep "
            "that in optimizer.state"
        ]
    index = expected.first_difference(per_layer)
    # An optimizer with stochastic rounding also disagrees with itself.
    if index is None or expected.first_difference(update(is_per_layer=False, seed=1)) is not None:
        return []
    if _is_positional(model):
        return [_POSITIONAL_DIFFERENCE]
    return [
        f"the optimizer updates {model.label(index)} differently when it is created per layer; it must treat "
        "each parameter independently of the others (use `clip` to limit the global gradient norm), or the model must "
        "train data-parallel with split=False"
    ]


def _find_shared_changes(model: Model, given: object, reference: _Reference) -> list[str]:
    """Checks that the step of a layer's optimizer changes nothing that another optimizer or the forward pass uses."""
    indices = filter(model.optimized, range(len(model)))
    custom = {index: code for index in indices if (code := describe_custom_code(model.make_optimizer(index)))}
    if not custom:
        return []
    attributes: dict[str, Any] = {}
    with model.dry_run(changes_weights=True):
        for index, code in custom.items():
            find_changes = partial(_shared_changes, model, index, reference.step.gradients[index], ReachableState())
            stepped = _LayerOptimizer(model, index)
            # A path that only the second step reaches looks new. In a repetition, both snapshots include it.
            if find_changes(stepped) and (changed := find_changes(_LayerOptimizer(model, index))):
                if code == "a step hook":
                    return [
                        f"{code} changes {changed[0]}, but the function `optimizer` registers it for every layer, in "
                        "every process and in the startup checks. To run it once per step, register it on an optimizer "
                        "of the whole model, and pass that"
                    ]
                return [
                    f"{code} changes {changed[0]}, which the optimizers of all layers share, but it runs for every "
                    "layer, in every process and in the startup checks. Keep that in optimizer.state, or move the code "
                    "to a step hook of an optimizer of the whole model"
                ]
            attributes |= plain_values(vars(stepped.optimizer))
    if not isinstance(given, Optimizer):
        return []
    for name in changed_names(plain_values(vars(given)), attributes):
        with _attribute_changed(given, name, attributes[name]):
            found, _ = reference.run()
        if reference.difference(found) and not reference.is_random:
            return [
                f"{type(given).__name__}.step changes optimizer.{name}, which the model or the loss uses, but each "
                "layer's optimizer changes only its own copy. To anneal a value, derive it from a buffer that the "
                "forward pass increments"
            ]
    return []


def _shared_changes(
    model: Model, index: int, gradients: list[Tensor | None], reachable: ReachableState, stepped: _LayerOptimizer
) -> list[str]:
    """Takes steps with the optimizer of a layer, and returns the changed paths that a second optimizer can reach."""
    layer, other = model.layers[index], model.make_optimizer(index)
    roots: list[tuple[str, object]] = [(type(other).__qualname__, type(other))]
    # If only one layer is trainable, the factory may return the same object again.
    for name in HOOK_ATTRIBUTES if other is stepped.optimizer else vars(other):
        roots.append((f"optimizer.{name}", getattr(other, name, None)))
    # `_compare_updates` covers the trainable parameters.
    ignored = {*tensors(model.parameters), *layer.parameters(), *layer.buffers()}
    snapshots = []
    for scale in (1.0, 0.5):  # the first step shows which code runs
        for parameter, gradient in zip(model.parameters[index], gradients, strict=True):
            parameter.grad = None if gradient is None else gradient * scale
        with reachable.recording():
            stepped.step()
        snapshots.append(reachable.snapshot(roots, ignored))
    stepped.reset()
    model.zero_grad()
    return changed_paths(*snapshots)


@contextmanager
def _attribute_changed(optimizer: Optimizer, name: str, value: Any) -> Iterator[None]:
    """Sets an attribute temporarily. A tensor is changed in place, because the model may share it."""
    attributes = vars(optimizer)
    with ExitStack() as undo:
        if isinstance(current := attributes.get(name), Tensor) and isinstance(value, Tensor):
            undo.callback(overwrite, current, current.detach().clone())
            overwrite(current, value)
        else:
            undo.callback(attributes.update, dict(attributes))
            undo.callback(attributes.pop, name)
            attributes[name] = value
        yield
