"""Computes the loss on a validation set, with the leader's copy of the model or the weights of a checkpoint."""

import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import isclose, isfinite, isnan
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from . import normalization
from .comparison_mode import comparison_mode
from .determinism import allowing_any_kernel
from .fingerprint import discarding_caches
from .loss_ambiguities import Ambiguity, find_ambiguities
from .loss_monitor import LossMonitor
from .loss_policy import Gather, LossPolicy
from .loss_terms import magnitude
from .model import Model
from .nested import call
from .normalization import UnalignedTerms
from .run_hooks import RunHooks
from .shared_divisors import sites_with_equal_divisors

#: The size above which autograd does not keep a tensor. The terms of a loss are combined as scalars or short vectors.
_MAX_SAVED_ELEMENTS = 1 << 8
_AVERAGING = LossPolicy(normalize=False)
#: The maximum number of pairs of batches that are also evaluated together.
_MAX_CHECKED_PAIRS = 8
#: The relative difference from the loss of such a pair that counts as rounding, in full and in low precision.
_TOLERANCE, _LOW_PRECISION_TOLERANCE = 1e-4, 3e-2
#: The relative amount by which the rounding of a 16-bit loss can differ between batches.
_MAX_OFFSET_SPREAD = 1e-2
#: The largest intermediate tensor with which a global batch is evaluated in place of its micro-batches.
_MAX_INTERMEDIATE_ELEMENTS = 1 << 28


class _Batch(NamedTuple):
    """The loss of some validation samples."""

    indices: list[int]
    value: float
    loss: normalization.LaneLoss


class Validation:
    """The validation of a run.

    A mean over tokens covers the tokens of the whole dataset. A loss that is a function of the whole batch is averaged
    over batches of the size of the global batch. So is one whose terms cannot be found, such as a Python number.

    The loss may be another function in evaluation mode, so the policy of training is checked there. The checks undo
    what they change in the script's variables, such as the metrics that the loss collects.
    """

    def __init__(
        self,
        model: Model,
        dataset: Any,
        every: int | None,
        monitor: LossMonitor,
        hooks: RunHooks,
        *,
        micro_batch: int,
        global_batch: int,
    ) -> None:
        self._model = copy(model)
        self._model.dataset = dataset
        self._every, self._monitor, self._hooks = every, monitor, hooks
        self._micro_batch, self._global_batch = micro_batch, global_batch
        self._needs_activations = False
        #: Whether some terms of the loss have no gradient in evaluation mode.
        self._is_detached = False
        #: The size of the batches, once evaluation mode has shown that their losses can only be averaged.
        self._averaged_batch: int | None = None
        #: Swaps in the weights that a schedule-free optimizer has for evaluation.
        self.swap_weights: Callable[[], None] | None = None
        #: The results so far, by the number of completed steps.
        self.losses: dict[int, float] = {}

    @property
    def interval(self) -> int | None:
        """The number of steps between validations, if there is a dataset."""
        return None if self._model.dataset is None else self._every or self._hooks.steps_per_epoch

    def is_due(self, step: int) -> bool:
        """Returns whether the loss is computed after a step."""
        return self.interval is not None and (step % self.interval == 0 or step == self._hooks.total_steps)

    def __call__(self, step: int, has_weights: bool) -> float | None:
        """Returns the loss after a step, if it is due."""
        if not self.is_due(step):
            return None
        if not has_weights:
            warnings.warn(f"skipped the validation after step {step}, because its checkpoint failed", stacklevel=1)
            return None
        return self._record(step)

    def finish(self, step: int) -> None:
        """Validates the final weights, unless that is done. A callback or an earlier process may have ended the run."""
        if self.interval is not None and step not in self.losses:
            self._record(step)

    def _record(self, step: int) -> float:
        self.losses[step] = self._dataset_loss()
        self._hooks.log(f"step {step} · validation loss {self.losses[step]:.4f}")
        return self.losses[step]

    def check(self) -> None:
        """Finds out before training whether the loss is a mean. An unsuitable dataset fails now, not an epoch later."""
        if self.interval is None:
            return
        with self._evaluating() as layers, discarding_caches(self._model):
            (indices, *others), advice = self._batch_indices(), ""
            try:
                first = self._evaluate(layers, indices)
            except Exception as error:
                with suppress(Exception):  # Loading may be what has failed.
                    advice = self._model.collation_advice(self._model.load(0, 0, indices)[0])
                raise RuntimeError(f"the first batch of the validation set failed: {error}{advice}") from error
            if others and self._monitor.policy.is_mean:
                with suppress(Exception):  # validation reports a batch that fails
                    pair = [first, self._evaluate(layers, others[-1])]
                    if any(batch.loss.has_remainder for batch in pair):
                        pair = self._with_detached_terms(layers, pair)
                    is_doubtful = _doubtful_pairs(pair, find_ambiguities([batch.loss for batch in pair]))
                    if _is_opaque(pair) or not (is_doubtful or self._combines(layers, pair, self._monitor.policy)):
                        self._start_averaging(layers)

    def _with_detached_terms(self, layers: list[nn.Module], batches: list[_Batch]) -> list[_Batch]:
        """Evaluates `batches` again to find terms without a gradient. If there are any, later evaluations do so too."""
        detached = copy(self)
        detached._is_detached = True
        found = [detached._evaluate(layers, batch.indices) for batch in batches]
        self._is_detached = sum(len(it.loss.terms) for it in found) > sum(len(it.loss.terms) for it in batches)
        return found if self._is_detached else batches

    def _batch_indices(self) -> Iterator[list[int]]:
        samples, policy = len(self._model.dataset), self._monitor.policy
        batch = self._micro_batch if policy.is_mean and policy.gather is Gather.NEVER else self._global_batch
        batch = self._averaged_batch if policy.is_mean and self._averaged_batch else batch
        # As in training, a single leftover sample joins the previous batch.
        is_merged = batch > 1 and samples > 1
        bounds = [*range(0, samples - is_merged, batch), samples]
        return (list(range(start, end)) for start, end in pairwise(bounds))

    @contextmanager
    def _evaluating(self) -> Iterator[list[nn.Module]]:
        # Evaluation mode may change weights and buffers, which workers would miss. The dry run also enables autograd,
        # through which the terms of the loss are found.
        with self._model.dry_run(changes_weights=self.swap_weights is not None):
            if self.swap_weights is not None:
                self.swap_weights()
            with self._model.as_given() as layers, allowing_any_kernel():
                for layer in layers:
                    layer.eval()
                yield layers

    def _dataset_loss(self) -> float:
        with self._evaluating() as layers:
            batches = self._evaluate_all(layers)
            if not self._monitor.policy.is_mean:
                return _average(batches)
            with discarding_caches(self._model):
                if self._averaged_batch is None:
                    if (mean := self._mean(layers, batches)) is not None:
                        return mean
                    self._start_averaging(layers)
                    if list(self._batch_indices()) != [batch.indices for batch in batches]:
                        batches = self._evaluate_all(layers)
                if self._averaged_batch != self._global_batch and any(isfinite(batch.value) for batch in batches):
                    self._check_small_batches(layers, batches)
        return _average(batches)

    def _mean(self, layers: list[nn.Module], batches: list[_Batch]) -> float | None:
        """Returns the loss of the whole dataset, if the terms of its `batches` determine it."""
        if len(batches) == 1:
            return batches[0].value
        if _is_opaque(batches) or (policy := self._best_policy(layers, batches, self._monitor.policy)) is None:
            return None
        try:
            mean = _combine(batches, policy)
        except UnalignedTerms:
            _warn_averaged(self._global_batch)
            return None
        # `check` has covered a linear loss, but another may have seemed linear with the initial weights.
        return mean if _is_linear(batches) or self._combines(layers, _extremes(batches), policy) else None

    def _combines(self, layers: list[nn.Module], pair: list[_Batch], policy: LossPolicy) -> bool:
        """Returns whether the terms of two batches give the loss of their union, as far as that can be determined."""
        indices = [pair[0].indices, pair[1].indices, pair[0].indices + pair[1].indices]
        with suppress(Exception):  # the model may accept only one batch size
            union = self._evaluate(layers, indices[2])
            policy = policy.learned_from(union.loss.terms)
            if _relative_error(pair, union, policy) <= _TOLERANCE:
                return True
            if _is_linear(pair):  # the difference may be due to noise or rounding
                with comparison_mode(self._model, keeps_support=True) as mode:
                    *parts, union = (self._evaluate(layers, each) for each in indices)
                    tolerance = _LOW_PRECISION_TOLERANCE if mode.is_low_precision else _TOLERANCE
                    return _relative_error(parts, union, policy) <= tolerance or self._is_random(layers, union)
        return _is_linear(pair)

    def _start_averaging(self, layers: list[nn.Module]) -> None:
        """Switches to an average over global batches, or over the current ones if those cannot be evaluated."""
        indices, self._is_detached = next(self._batch_indices()), False
        self._averaged_batch = min(len(indices), self._global_batch)
        larger = list(range(min(self._global_batch, len(self._model.dataset))))
        with suppress(Exception):  # the model may accept only one batch size, or the device may lack the memory
            if len(indices) < len(larger):
                with comparison_mode(self._model, keeps_support=True) as mode:
                    self._evaluate(layers, indices)
                if mode.largest_intermediate(layers) * len(larger) > _MAX_INTERMEDIATE_ELEMENTS * len(indices):
                    return
                self._evaluate(layers, larger)
            self._averaged_batch = self._global_batch

    def _check_small_batches(self, layers: list[nn.Module], batches: list[_Batch]) -> None:
        """Warns unless the average of `batches` is also that of global batches, as for a mean over samples."""
        pairs = [_extremes(batches), *map(list, pairwise(batches[:_MAX_CHECKED_PAIRS]))]
        if not all(self._combines(layers, pair, _AVERAGING) for pair in pairs):
            cause = "has no gradient" if _is_opaque(batches) else "is a function of the whole batch"
            warnings.warn(
                f"the validation loss is an average over batches of {self._averaged_batch} samples, and depends on "
                f"micro_batches: in evaluation mode it {cause}, and a batch of {self._global_batch} is too large or "
                "fails. Return a mean over samples or tokens, and compute other metrics in a callback",
                stacklevel=1,
            )

    def _best_policy(self, layers: list[nn.Module], batches: list[_Batch], policy: LossPolicy) -> LossPolicy | None:
        """Adapts the `policy` of training, which may never have combined such batches, and warns if that fails.

        Returns `None` if the batches can only be averaged.
        """
        ambiguities = {each.description: each for each in find_ambiguities([batch.loss for batch in batches])}
        unions = []
        for pair in _doubtful_pairs(batches, ambiguities.values()):
            with suppress(Exception):  # the model may accept only one batch size
                unions.append((pair, self._evaluate(layers, pair[0].indices + pair[1].indices)))
        for _, union in unions:
            policy = policy.learned_from(union.loss.terms)

        def error(candidate: LossPolicy) -> float:
            return max([_TOLERANCE, *(_relative_error(pair, union, candidate) for pair, union in unions)])

        guess_chunked = partial(sites_with_equal_divisors, [union.loss.terms for _, union in unions])
        best = min(policy.candidates(_AVERAGING, guess_chunked), key=error)
        if not unions or (error(best) > _TOLERANCE and any(self._is_random(layers, union) for _, union in unions)):
            if unchecked := ambiguities.keys() - self._monitor.coverage.weights.keys():
                warnings.warn(
                    f"the validation loss depends on {min(unchecked)}, which could not be checked on a larger batch. "
                    "It is exact if every term is a mean over samples or tokens",
                    stacklevel=1,
                )
            return policy
        if error(best) > _TOLERANCE:
            warnings.warn(
                "the validation loss depends on how the samples are batched. Unless that is due to low precision, "
                "compute every term for every batch, as a mean over samples or tokens",
                stacklevel=1,
            )
        elif policy.normalize and not best.normalize and not all(self._is_per_sample(layers, *each) for each in unions):
            _warn_averaged(self._global_batch)
            return None
        return best

    def _is_per_sample(self, layers: list[nn.Module], pair: list[_Batch], union: _Batch) -> bool:
        """Returns whether each sample has its own terms. Two batches of one task each would match an average too."""
        with suppress(Exception):  # the model may reject the batch size
            repeated = self._evaluate(layers, union.indices + pair[0].indices)
            has_more_terms = len(repeated.loss.terms) > len(union.loss.terms)
            return has_more_terms and _relative_error([*pair, pair[0]], repeated, _AVERAGING) <= _TOLERANCE
        return False

    def _is_random(self, layers: list[nn.Module], batch: _Batch) -> bool:
        """Returns whether the loss of a batch depends on the seed, as it does with random masking."""
        reseeded = copy(self)
        reseeded._model = copy(self._model)
        reseeded._model.seed += 1
        return not isclose(reseeded._evaluate(layers, batch.indices).value, batch.value, rel_tol=_TOLERANCE)

    def _evaluate_all(self, layers: list[nn.Module]) -> list[_Batch]:
        return [self._evaluate(layers, indices) for indices in self._batch_indices()]

    def _evaluate(self, layers: list[nn.Module], indices: list[int]) -> _Batch:
        value, loss = self._traced_loss(layers, indices)
        return _Batch(indices, value.item(), loss)

    def _traced_loss(self, layers: list[nn.Module], indices: list[int]) -> tuple[Tensor, normalization.LaneLoss]:
        """Returns the loss of a batch and its terms, if possible without keeping the activations of the whole model."""
        loss, share = partial(self._batch_loss, layers, indices), len(indices) / len(self._model.dataset)
        arguments = loss, len(indices), share, self._is_detached
        if not self._needs_activations:
            # This fails if the model or the loss computes gradients. Any other error recurs below.
            with suppress(RuntimeError), saved_tensors_hooks(_save_if_small, _load_saved):
                return normalization.first_attempt(*arguments)
            self._needs_activations = True
        return normalization.first_attempt(*arguments)

    def _batch_loss(self, layers: list[nn.Module], indices: list[int]) -> Tensor:
        value, target = self._model.load(0, indices[0], indices)
        for layer in layers:
            value = call(layer, value)
        return self._model.run_loss(value, target)


def _is_opaque(batches: list[_Batch]) -> bool:
    """Returns whether the loss has no terms, and not just because it has skipped them."""
    return not any(batch.loss.terms for batch in batches) and any(batch.value != 0 for batch in batches)


def _is_linear(batches: list[_Batch]) -> bool:
    """Returns whether the loss is the weighted sum of its terms, up to a constant. A skipped batch may lack that."""
    counted = [batch for batch in batches if batch.loss.terms or batch.value != 0]
    offsets = [batch.value - sum(term.coefficient * term.value for term in batch.loss.terms) for batch in counted]
    scale = max((max(abs(batch.value), magnitude(batch.loss.terms)) for batch in counted), default=0)
    return all(abs(offset - offsets[0]) <= _MAX_OFFSET_SPREAD * scale for offset in offsets)


def _extremes(batches: list[_Batch]) -> list[_Batch]:
    """Returns the batches with the lowest and the highest loss, for which a nonlinear function matters most."""
    ordered = sorted(batches, key=lambda batch: (isnan(batch.value), batch.value))
    return [ordered[0], ordered[-1]]


def _average(batches: list[_Batch]) -> float:
    """Returns the average of the losses, with the sizes of the batches as weights."""
    undefined = [batch.indices for batch in batches if isnan(batch.value) and not batch.loss.terms]
    if undefined and any(isfinite(batch.value) for batch in batches):
        warnings.warn(
            f"the validation loss is NaN because of samples {undefined[0][0]} to {undefined[0][-1]}. If they have no "
            "labels, return a mean over samples or tokens without item(), so that they can be skipped",
            stacklevel=1,
        )
    return _combine(batches, _AVERAGING)


def _warn_averaged(batch: int) -> None:
    warnings.warn(
        f"the validation loss is an average over batches of {batch} samples, because they compute "
        "different terms. For the loss of the whole dataset, compute every term for every batch",
        stacklevel=1,
    )


def _doubtful_pairs(batches: list[_Batch], ambiguities: Iterable[Ambiguity]) -> list[list[_Batch]]:
    """Returns pairs of batches whose terms alone do not show how to combine them."""
    pairs = [(each.lane, each.other_lane) for each in ambiguities]
    # A loop may go over tasks, which the batches share, or over samples.
    sites = [term.site for term in batches[0].loss.terms if term.has_variable_denominator]
    pairs += [(0, len(batches) - 1)] if len(set(sites)) < len(sites) else []
    distinct = dict.fromkeys((min(pair), max(pair)) for pair in pairs if pair[0] != pair[1])
    return [[batches[first], batches[second]] for first, second in distinct][:_MAX_CHECKED_PAIRS]


def _combine(batches: list[_Batch], policy: LossPolicy) -> float:
    """Returns the loss of the union of `batches`."""
    samples = sum(len(batch.indices) for batch in batches)
    losses = [replace(batch.loss, share=len(batch.indices) / samples) for batch in batches]
    parts = zip(batches, losses, normalization.global_factors(losses, policy), strict=True)
    return sum(loss.share * loss.normalized(batch.value, factors) for batch, loss, factors in parts)


def _relative_error(batches: list[_Batch], union: _Batch, policy: LossPolicy) -> float:
    """Returns how far `_combine` is from the loss of the `union`, from 0 to 1."""
    try:
        difference = abs(_combine(batches, policy) - union.value)
    except UnalignedTerms:
        return 1
    return min(1, difference / (max(abs(union.value), magnitude(union.loss.terms)) or 1))


def _save_if_small(tensor: Tensor) -> Tensor | None:
    return tensor.detach() if tensor.numel() <= _MAX_SAVED_ELEMENTS else None


def _load_saved(tensor: Tensor | None) -> Tensor:
    if tensor is None:
        raise RuntimeError("validation has discarded an activation that a backward pass needs")
    return tensor
