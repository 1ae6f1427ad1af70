"""Averages gradients of any type and layout over the workers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from .._torch_state import dumps, loads
from .group import Group, Header
from .replica import Slot

#: A bucket is closed once it has this many values (1 MiB of float32).
BUCKET_VALUES = 256 << 10


class Bucket:
    """A flat host copy of several gradients. 16-bit gradients are summed in float32."""

    def __init__(self, slots: list[Slot]) -> None:
        self.slots, self._layout = slots, _layout(slots)
        self._offsets = np.cumsum([_value_count(slot) for slot in slots])
        self.values: NDArray[Any] = np.empty(self._offsets[-1], _wire_type(slots[0]))
        #: Each slot's values in the shape of its parameter.
        self.views: dict[Slot, Tensor] = {}
        for slot, part in self.split(self.values).items():
            typed = part.view(np.result_type(part.dtype, np.complex64)) if slot.parameter.is_complex() else part
            with torch.inference_mode(False):  # Later rounds write to the views too.
                self.views[slot] = torch.from_numpy(typed).view(slot.parameter.shape)

    @classmethod
    def of(cls, slots: list[Slot], *, contributes: bool = True) -> Bucket:
        """Copy the gradients of `slots`. This overwrites the previous bucket of the same slots, if there is one."""
        bucket: Bucket | None = slots[0].bucket
        if bucket is None or bucket.slots != slots or bucket._layout != _layout(slots):
            bucket = cls(slots)
            for slot in slots:
                slot.bucket = bucket
        for slot, view in bucket.views.items():
            gradient = slot.parameter.grad
            if gradient is None or not contributes:
                view.zero_()
            else:
                view.copy_(gradient.detach().to_dense() if gradient.is_sparse or gradient.requires_grad else gradient)
        return bucket

    def split(self, values: NDArray[Any]) -> dict[Slot, NDArray[Any]]:
        """Return each slot's part of an array that is laid out like this bucket."""
        return dict(zip(self.slots, np.split(values, self._offsets[:-1]), strict=True))


def partition(slots: list[Slot]) -> Iterator[list[Slot]]:
    """Split `slots` into consecutive buckets of one wire type each."""
    bucket: list[Slot] = []
    count = 0
    for slot in slots:
        if bucket and (count >= BUCKET_VALUES or _wire_type(slot) != _wire_type(bucket[0])):
            yield bucket
            bucket, count = [], 0
        bucket.append(slot)
        count += _value_count(slot)
    if bucket:
        yield bucket


def describe(slots: list[Slot], pending: list[Slot], *, quantizes: bool) -> Header:
    """Return the header fields that `Reduction` needs from this worker."""
    pending_slots = set(pending)
    gradients = {index: slot.parameter.grad for index, slot in enumerate(slots) if slot.parameter.grad is not None}
    dense = {index: gradient for index, gradient in gradients.items() if not gradient.is_sparse}
    return {
        "pending": [index for index in gradients if slots[index] in pending_slots],
        "dense": list(dense),
        # Do not quantize non-finite gradients, because that would hide an overflow from GradScaler.
        "quantizes": quantizes and all(bool(gradient.isfinite().all()) for gradient in dense.values()),
    }


class Reduction:
    """The sums of the gradients that are pending on any worker. Other gradients, including ``None``, are left alone."""

    def __init__(self, group: Group, slots: list[Slot], headers: list[Header], summed: dict[Slot, Tensor]) -> None:
        """Sum the gradients of the workers in `headers`, except those that are already `summed`."""
        self._group = group
        self._divisor = len(headers)
        self._contributes = any(header["rank"] == group.rank for header in headers)
        pending = {index for header in headers for index in header["pending"]}
        dense = pending & {index for header in headers for index in header["dense"]}
        self._sums = {slots[index]: summed[slots[index]] for index in dense if slots[index] in summed}
        self._residuals: dict[Slot, NDArray[Any]] = {}
        remaining = [slots[index] for index in sorted(dense) if slots[index] not in summed]
        quantizes = all(header["quantizes"] for header in headers)
        for bucket in partition(remaining):
            self._sum_dense(Bucket.of(bucket, contributes=self._contributes), quantizes)
        if pending - dense:
            self._sum_sparse([slots[index] for index in sorted(pending - dense)])

    def apply(self) -> None:
        """Replace the local gradients with the means."""
        # PyTorch would convert a Python number to a tensor again for each parameter.
        divisor = torch.tensor(self._divisor, dtype=torch.float32, device="cpu")
        for slot, total in self._sums.items():
            parameter, gradient = slot.parameter, slot.parameter.grad
            if total.is_sparse:
                parameter.grad = total.div_(self._divisor).to(parameter.device, parameter.dtype)
            elif gradient is None or gradient.is_sparse:
                parameter.grad = torch.empty_like(parameter).copy_(total.div_(self._divisor))
            elif (gradient.dtype, gradient.device) == (total.dtype, total.device):
                torch.div(total, divisor, out=gradient.data)
            else:
                gradient.data.copy_(total.div_(self._divisor))
            slot.local_version, slot.is_averaged = None, True
            slot.residual = self._residuals.get(slot, slot.residual)

    def _sum_dense(self, bucket: Bucket, quantizes: bool) -> None:
        if quantizes and bucket.values.dtype == np.float32:
            residuals = np.zeros_like(bucket.values)
            for slot, part in bucket.split(residuals).items():
                if slot.residual is not None:
                    part[:] = slot.residual
            self._group.sum(bucket.values, residuals)
            self._residuals |= bucket.split(np.nan_to_num(residuals, copy=False, posinf=0, neginf=0))
        else:
            self._group.sum(bucket.values)
        self._sums |= bucket.views

    def _sum_sparse(self, slots: list[Slot]) -> None:
        local = {}
        for slot in slots:
            if self._contributes and slot.parameter.grad is not None:
                gradient = slot.parameter.grad.detach().coalesce()
                local[slot.name] = [gradient.indices(), gradient.values()]
        gathered = [loads(data) for data in self._group.gather(dumps(local))]
        for slot in slots:
            parts = [worker[slot.name] for worker in gathered if slot.name in worker]
            parts = [part for part in parts if part[1].numel()] or parts[:1]
            indices, values = torch.cat([part[0] for part in parts], 1), torch.cat([part[1] for part in parts])
            values = values.to(torch.promote_types(values.dtype, torch.float32))
            # PyTorch 1.13 always checks the indices; later versions do so only on request.
            with getattr(torch.sparse, "check_sparse_tensor_invariants", nullcontext)():
                total = torch.sparse_coo_tensor(indices, values, slot.parameter.shape, device="cpu")
            self._sums[slot] = total.coalesce()


def _layout(slots: list[Slot]) -> list[tuple[torch.Size, torch.dtype]]:
    return [(slot.parameter.shape, slot.parameter.dtype) for slot in slots]


def _wire_type(slot: Slot) -> type:
    return np.float64 if slot.parameter.dtype in (torch.float64, torch.complex128) else np.float32


def _value_count(slot: Slot) -> int:
    return int(slot.parameter.numel()) * (2 if slot.parameter.is_complex() else 1)
