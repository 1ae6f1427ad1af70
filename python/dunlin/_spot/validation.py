"""Computes the loss on a validation set, with the leader's copy of the model or the weights of a checkpoint."""

import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import isclose
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from . import normalization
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
#: The relative difference from the loss of such a pair that counts as rounding.
_TOLERANCE = 1e-4


class _Batch(NamedTuple):
    """The loss of some validation samples."""

    indices: list[int]
    value: float
    loss: normalization.LaneLoss


class Validation:
    """The validation of a run.

    A mean over tokens covers the tokens of the whole dataset. A loss that is a function of the whole batch is averaged
    over batches of the size of the global batch.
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
        #: The results so far, by the number of completed steps.
        self.losses: dict[int, float] = {}

    @property
    def interval(self) -> int | None:
        """The number of steps between validations, if there is a dataset."""
        return None if self._model.dataset is None else self._every or self._hooks.steps_per_epoch

    def __call__(self, step: int, has_weights: bool) -> float | None:
        """Returns the loss after a step, if it is due."""
        if self.interval is None or (step % self.interval and step != self._hooks.total_steps):
            return None
        if not has_weights:
            warnings.warn(f"skipped the validation after step {step}, because its checkpoint failed", stacklevel=1)
            return None
        return self._record(step)

    def finish_early(self, step: int) -> None:
        """Validates the final weights of a run that a callback has stopped."""
        if self.interval is not None and step not in self.losses:
            self._record(step)

    def _record(self, step: int) -> float:
        self.losses[step] = self._dataset_loss()
        self._hooks.log(f"step {step} · validation loss {self.losses[step]:.4f}")
        return self.losses[step]

    def check(self) -> None:
        """Evaluates one batch before training, so that an unsuitable dataset does not end the run an epoch later."""
        if self.interval is None:
            return
        with self._evaluating() as layers:
            indices, advice = next(self._batch_indices()), ""
            try:
                self._evaluate(layers, indices)
            except Exception as error:
                with suppress(Exception):  # Loading may be what has failed.
                    advice = self._model.collation_advice(self._model.load(0, 0, indices)[0])
                raise RuntimeError(f"the first batch of the validation set failed: {error}{advice}") from error

    def _batch_indices(self) -> Iterator[list[int]]:
        samples, policy = len(self._model.dataset), self._monitor.policy
        batch = self._micro_batch if policy.is_mean and policy.gather is Gather.NEVER else self._global_batch
        # As in training, a single leftover sample joins the previous batch.
        is_merged = batch > 1 and samples > 1
        bounds = [*range(0, samples - is_merged, batch), samples]
        return (list(range(start, end)) for start, end in pairwise(bounds))

    @contextmanager
    def _evaluating(self) -> Iterator[list[nn.Module]]:
        # Evaluation mode may change weights and buffers, which workers would miss. The dry run also enables autograd,
        # through which the terms of the loss are found.
        with self._model.dry_run(), self._model.as_given() as layers:
            for layer in layers:
                layer.eval()
            yield layers

    def _dataset_loss(self) -> float:
        policy = self._monitor.policy
        with self._evaluating() as layers:
            batches = [self._evaluate(layers, indices) for indices in self._batch_indices()]
            policy = self._best_policy(layers, batches, policy) if policy.is_mean else _AVERAGING
        with suppress(UnalignedTerms):
            return _combine(batches, policy)
        _warn_averaged(batches)
        return _combine(batches, _AVERAGING)

    def _best_policy(self, layers: list[nn.Module], batches: list[_Batch], policy: LossPolicy) -> LossPolicy:
        """Adapts the `policy` of training, which may never have combined such batches, and warns if that fails."""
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
            _warn_averaged(batches)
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

    def _evaluate(self, layers: list[nn.Module], indices: list[int]) -> _Batch:
        value, loss = self._traced_loss(layers, indices)
        return _Batch(indices, value.item(), loss)

    def _traced_loss(self, layers: list[nn.Module], indices: list[int]) -> tuple[Tensor, normalization.LaneLoss]:
        """Returns the loss of a batch and its terms, if possible without keeping the activations of the whole model."""
        arguments = partial(self._batch_loss, layers, indices), len(indices), len(indices) / len(self._model.dataset)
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


def _warn_averaged(batches: list[_Batch]) -> None:
    warnings.warn(
        f"the validation loss is an average over batches of {len(batches[0].indices)} samples, because they compute "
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
