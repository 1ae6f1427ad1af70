"""Averages the gradient buckets of ``DistributedDataParallel`` in a compressed format, with error feedback."""

from __future__ import annotations

from math import isfinite
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.gradients import magnitude
from .._parallel.group import Header
from .job import Job
from .process_group import ElasticProcessGroup


class Compression:
    """The ``allreduce`` strategy with ``--compression``."""

    def __init__(self, job: Job, process_group: ElasticProcessGroup) -> None:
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
        sizes = [parameter.numel() for parameter in parameters]

        def average(headers: list[Header]) -> tuple[Tensor, dict[Tensor, NDArray[np.float32]] | None]:
            total = gradients.to("cpu", torch.float32, copy=True)
            divisor = max(1, sum(header["is_counted"] for header in headers))
            bounds = np.sum([header["magnitudes"] for header in headers], axis=0)
            if not isfinite(bounds.max()):  # Quantization would hide an overflow from GradScaler.
                self._job.group.sum(total.numpy())
                return total.div_(divisor), None
            # DDP discards the result for a parameter that no rank has used, so its residual must wait.
            used = {index: parameter for index, parameter in enumerate(parameters) if bounds[index] > 0}
            previous = [self._residuals.get(used[index]) if index in used else None for index in range(len(sizes))]
            residuals = self._job.group.sum_quantized(total.numpy(), sizes, previous, bounds.max())
            return total.div_(divisor), {parameter: residuals[index] for index, parameter in used.items()}

        operation = f"the all_reduce of {gradients.numel()} gradients"
        magnitudes = list(map(magnitude, gradients.split(sizes)))
        mean, residuals = self._process_group.run(operation, average, magnitudes=magnitudes)
        if residuals is None:
            self._residuals.clear()  # GradScaler now lowers its scale, which would inflate them.
        else:
            self._residuals.update(residuals)
        return gradients.copy_(mean)
