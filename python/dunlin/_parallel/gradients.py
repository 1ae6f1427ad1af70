"""Averages gradients of any type and layout over the workers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import groupby
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from .._tensor_memory import record_gpu_work
from .._tensor_summary import magnitude
from .._torch_state import dumps, loads
from .error_feedback import mark_as_averaged
from .group import Group, Header, Segment
from .replica import Slot

#: A bucket is closed once it has this many values (1 MiB of float32).
BUCKET_VALUES = 256 << 10


def partition(slots: list[Slot], bucket_values: int = BUCKET_VALUES) -> Iterator[list[Slot]]:
    """Split `slots` into consecutive buckets of one wire type each."""
    bucket: list[Slot] = []
    count = 0
    for slot in slots:
        if bucket and (count >= bucket_values or _wire_type(slot) != _wire_type(bucket[0])):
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
        "quantizes": quantizes,
        "magnitude": float(np.max(list(map(magnitude, dense.values())), initial=0)) if quantizes else 0,
    }


class Reduction:
    """The means of the gradients that are pending on any worker. Others, including ``None``, are left alone."""

    def __init__(self, group: Group, slots: list[Slot], headers: list[Header], averaged: set[Slot]) -> None:
        """Average over the workers in `headers`. The buffers of the `averaged` slots already hold their means."""
        self._group = group
        self._divisor = len(headers)
        self._contributes = any(header["rank"] == group.rank for header in headers)
        pending = {index for header in headers for index in header["pending"]}
        dense = pending & {index for header in headers for index in header["dense"]}
        self._dense = [slots[index] for index in sorted(dense)]
        self._sparse_sums: dict[Slot, Tensor] = {}
        # Quantization would hide an overflow from GradScaler, whose lower scale would then inflate the residuals.
        self._bound = sum(header["magnitude"] for header in headers)
        quantizes = np.isfinite(self._bound) and all(header["quantizes"] for header in headers)
        self._overflowed = [] if np.isfinite(self._bound) else slots
        self._residuals: dict[Slot, NDArray[Any]] = {}
        for wire_type, remaining in groupby((slot for slot in self._dense if slot not in averaged), _wire_type):
            if wire_type is np.float32 and quantizes:
                for bucket in partition(list(remaining)):
                    self._average_quantized(bucket)
            else:
                self._average_exactly(list(remaining))
        if pending - dense:
            self._sum_sparse([slots[index] for index in sorted(pending - dense)])

    def apply(self) -> None:
        """Replace the local gradients with the means."""
        for slot in self._dense:
            slot.buffer.store(slot.parameter)
        record_gpu_work(slot.parameter for slot in self._dense)()
        for slot, residual in self._residuals.items():
            slot.feedback.residual = residual
        for slot in self._overflowed:
            slot.feedback.reset()
        for slot, total in self._sparse_sums.items():
            slot.parameter.grad = total.div_(self._divisor).to(slot.parameter.device, slot.parameter.dtype)
        for slot in [*self._dense, *self._sparse_sums]:
            slot.local_version, slot.is_averaged = None, True

    def _load(self, slots: list[Slot]) -> list[Segment]:
        segments = [slot.buffer.load(slot.parameter, contributes=self._contributes, copies=False) for slot in slots]
        record_gpu_work(slot.parameter for slot in slots)()
        return segments

    def _average_exactly(self, slots: list[Slot]) -> None:
        all_contribute = self._divisor == len(self._group.members)
        self._group.reduce(self._load(slots), is_mean=all_contribute)
        for slot in [] if all_contribute else slots:
            self._divide(slot.buffer.values, slot)

    def _average_quantized(self, slots: list[Slot]) -> None:
        parts = [output if source is None else source for source, output in self._load(slots)]
        values, sizes = np.concatenate(parts), list(map(len, parts))
        residuals = self._group.sum_quantized(values, sizes, [slot.feedback.residual for slot in slots], self._bound)
        self._residuals.update(zip(slots, residuals, strict=True))
        for slot, total in zip(slots, np.split(values, np.cumsum(sizes[:-1], dtype=int)), strict=True):
            self._divide(total, slot)
            mark_as_averaged(slot.buffer.values)

    def _divide(self, total: NDArray[Any], slot: Slot) -> None:
        with np.errstate(all="ignore"):
            np.divide(total, self._divisor, out=slot.buffer.values)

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
            self._sparse_sums[slot] = total.coalesce()


def _wire_type(slot: Slot) -> type:
    return np.float64 if slot.parameter.dtype in (torch.float64, torch.complex128) else np.float32


def _value_count(slot: Slot) -> int:
    return int(slot.parameter.numel()) * (2 if slot.parameter.is_complex() else 1)
