"""Computes the loss on a validation set, with the leader's copy of the model or the weights of a checkpoint."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from . import normalization
from .buffers import Snapshot
from .loss_monitor import LossMonitor
from .loss_policy import Gather, LossPolicy
from .model import Model
from .nested import call
from .paging import paged_out_after_use
from .run_hooks import RunHooks

#: The size above which autograd does not keep a tensor. The terms of a loss are combined as scalars or short vectors.
_MAX_SAVED_ELEMENTS = 1 << 8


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
        self.losses[step] = self._dataset_loss()
        self._hooks.log(f"step {step} · validation loss {self.losses[step]:.4f}")
        return self.losses[step]

    def _dataset_loss(self) -> float:
        samples, values, losses = len(self._model.dataset), [], []
        policy = self._monitor.policy
        batch = self._micro_batch if policy.is_mean and policy.gather is Gather.NEVER else self._global_batch
        # As in training, a single leftover sample joins the previous batch.
        is_merged = batch > 1 and samples > 1
        bounds = [*range(0, samples - is_merged, batch), samples]
        # The terms of the loss are found through autograd.
        with (
            self._model.as_given() as layers,
            _buffers_restored(layers),
            paged_out_after_use(layers),
            torch.enable_grad(),
        ):
            for layer in layers:
                layer.eval()
            for start, end in pairwise(bounds):
                value, loss = self._traced_loss(layers, list(range(start, end)))
                values.append(value.item())
                losses.append(loss)
                del value  # free the activations
        averaging = LossPolicy(normalize=False)
        try:
            factors = normalization.global_factors(losses, policy if policy.is_mean else averaging)
        except normalization.UnalignedTerms:
            warnings.warn(
                f"the validation loss is an average over batches of {batch} samples, because they compute different "
                "terms. For the loss of the whole dataset, compute every term for every batch",
                stacklevel=1,
            )
            factors = normalization.global_factors(losses, averaging)
        return sum(
            loss.share * loss.normalized(value, loss_factors)
            for loss, value, loss_factors in zip(losses, values, factors, strict=True)
        )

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


def _save_if_small(tensor: Tensor) -> Tensor | None:
    return tensor.detach() if tensor.numel() <= _MAX_SAVED_ELEMENTS else None


def _load_saved(tensor: Tensor | None) -> Tensor:
    if tensor is None:
        raise RuntimeError("validation has discarded an activation that a backward pass needs")
    return tensor


@contextmanager
def _buffers_restored(layers: list[nn.Module]) -> Iterator[None]:
    """Undoes updates that also happen in evaluation mode, as in quantization observers, since workers miss them."""
    snapshots = [Snapshot(layer) for layer in layers]
    yield
    for snapshot in snapshots:
        snapshot.rewind()
