"""Combines an ordinary model and its loss into one module that maps a batch to a scalar."""

import inspect
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from .nested import binds, call


class Objective(nn.Module):
    """The loss of `model` on a batch: from `compute_loss`, from `loss`, or else from the model itself."""

    def __init__(
        self,
        model: nn.Module,
        loss: Callable[..., Tensor] | None,
        compute_loss: Callable[[Any, Any], Tensor] | None,
        autocast: torch.dtype | None,
    ) -> None:
        super().__init__()
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"model must be a torch.nn.Module, got {type(model).__name__}; a list of layers needs `loss`, and "
                "does not support `compute_loss`, `autocast` or `split`"
            )
        if loss is not None and compute_loss is not None:
            raise TypeError("pass either loss(output, target) or compute_loss(model, batch), not both")
        if autocast not in (None, torch.bfloat16):
            raise ValueError(f"autocast must be torch.bfloat16 or None, got {autocast!r}; there is no loss scaling")
        self.model, self.loss, self.compute_loss, self.autocast = model, loss, compute_loss, autocast
        self._device_type = next((parameter.device.type for parameter in model.parameters()), "cpu")

    def forward(self, batch: Any) -> Tensor:
        """Returns the loss of a collated batch."""
        with nullcontext() if self.autocast is None else torch.autocast(self._device_type, self.autocast):
            if self.compute_loss is not None:
                return self.compute_loss(self.model, batch)
            if self.loss is None:
                return self._own_loss(batch)
            if not isinstance(batch, list | tuple) or len(batch) != 2:
                raise ValueError(
                    f"loss(output, target) needs samples that are pairs (input, target), but the batch is a "
                    f"{type(batch).__name__}; pass compute_loss=lambda model, batch: ... instead"
                )
            return call(self.loss, call(self.model, batch[0]), batch[1])

    def _own_loss(self, batch: Any) -> Tensor:
        takes_keywords = isinstance(batch, Mapping) and binds(inspect.signature(self.model.forward), **batch)
        output = self.model(**batch) if takes_keywords else call(self.model, batch)
        loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", output)
        if isinstance(loss, list | tuple) and loss:
            loss = loss[0]
        if not isinstance(loss, Tensor) or loss.ndim != 0:
            raise ValueError(
                f"{type(self.model).__name__} returned no scalar loss; add labels to the batch, or pass "
                "loss(output, target) or compute_loss(model, batch)"
            )
        return loss
