"""Averages the gradient buckets of ``DistributedDataParallel`` in a compressed format, with error feedback."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.group import Header
from .job import Job
from .process_group import ElasticProcessGroup


class Compression:
    """The ``allreduce`` strategy with ``--compression``."""

    def __init__(self, job: Job, process_group: ElasticProcessGroup, is_counted: Callable[[], bool]) -> None:
        #: Returns whether this rank counts toward the divisor of the mean.
        self._is_counted = is_counted
        self._job, self._process_group = job, process_group
        #: The quantization error of each parameter. It is not kept by bucket, because DDP rebuilds its buckets.
        self._residuals = WeakIdKeyDictionary()

    def reduce_bucket(self, bucket: Any) -> Tensor:
        """Return the mean of the gradients in `bucket` over the surviving ranks."""
        gradients, parameters = bucket.buffer(), bucket.parameters()
        if gradients.is_sparse or gradients.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            raise NotImplementedError(
                f"dunlin: --compression needs dense gradients of at most 32 bits, not {gradients.layout} "
                f"{gradients.dtype}; convert the model, or remove the flag"
            )
        previous = [self._residuals.get(each, np.zeros(each.numel(), np.float32)) for each in parameters]

        def average(headers: list[Header]) -> tuple[Tensor, NDArray[np.float32]]:
            total, residuals = gradients.to("cpu", torch.float32, copy=True), np.concatenate(previous)
            # Do not quantize non-finite gradients, because that would hide an overflow from GradScaler.
            self._job.group.sum(total.numpy(), residuals if all(header["is_finite"] for header in headers) else None)
            total.div_(max(1, sum(header["is_counted"] for header in headers)))
            return total, np.nan_to_num(residuals, copy=False, posinf=0, neginf=0)

        operation = f"the all_reduce of {gradients.numel()} gradients"
        is_finite = bool(gradients.isfinite().all())
        mean, residuals = self._process_group.run(
            operation, average, is_finite=is_finite, is_counted=self._is_counted()
        )
        parts = np.split(residuals, np.cumsum([len(part) for part in previous[:-1]], dtype=int))
        for parameter, part in zip(parameters, parts, strict=True):
            self._residuals[parameter] = part
        return gradients.copy_(mean)
