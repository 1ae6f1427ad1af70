"""Averages the gradient buckets of ``DistributedDataParallel`` in a compressed format, with error feedback."""

from __future__ import annotations

from collections.abc import Iterable
from math import isfinite
from typing import Any
from weakref import ref

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.error_feedback import ErrorFeedback, can_quantize, mark_as_averaged
from .._parallel.gradients import magnitude
from .._parallel.group import Header
from .job import Job
from .process_group import ElasticProcessGroup


class Compression:
    """The ``allreduce`` strategy with ``--compression``."""

    def __init__(self, job: Job, process_group: ElasticProcessGroup) -> None:
        self._job, self._process_group = job, process_group
        #: The `ErrorFeedback` of each parameter. It is not kept by bucket, because DDP rebuilds its buckets.
        self._feedback = WeakIdKeyDictionary()

    def before_step(self, parameters: Iterable[Tensor]) -> None:
        """Prepare an optimizer step for `parameters`, which may belong to other models."""
        for parameter in filter(self._feedback.__contains__, parameters):
            self._feedback[parameter].undo_if_discarded(parameter.grad)

    def after_step(self, parameters: Iterable[Tensor]) -> None:
        """Finish that step."""
        for parameter in filter(self._feedback.__contains__, parameters):
            self._feedback[parameter].record_step()

    def reduce_bucket(self, bucket: Any) -> Tensor:
        """Return the mean of the gradients in `bucket` over the surviving ranks."""
        gradients, parameters = bucket.buffer(), bucket.parameters()
        if gradients.is_sparse or gradients.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            raise NotImplementedError(
                f"dunlin: --compression needs dense gradients of at most 32 bits, not {gradients.layout} "
                f"{gradients.dtype}; convert the model, or remove the flag"
            )
        sizes = [parameter.numel() for parameter in parameters]
        feedback = list(map(self._feedback_of, parameters))

        def average(headers: list[Header]) -> tuple[Tensor, dict[int, NDArray[np.float32]] | None]:
            total = gradients.to("cpu", torch.float32, copy=True)
            divisor = max(1, sum(header["is_counted"] for header in headers))
            bounds = np.sum([header["magnitudes"] for header in headers], axis=0)
            overflows = not isfinite(bounds.max())  # Quantization would hide that from GradScaler.
            if overflows or not all(header["quantizes"] for header in headers):
                self._job.group.sum(total.numpy())
                return total.div_(divisor), None if overflows else {}
            # DDP discards the result for a parameter that no rank has used, so its residual must wait.
            used = bounds > 0
            previous = [each.residual if is_used else None for each, is_used in zip(feedback, used, strict=True)]
            residuals = self._job.group.sum_quantized(total.numpy(), sizes, previous, bounds.max())
            for part in total.div_(divisor).split(sizes):
                mark_as_averaged(part.numpy())
            return total, {index: residual for index, residual in enumerate(residuals) if used[index]}

        operation = f"the all_reduce of {gradients.numel()} gradients"
        magnitudes = list(map(magnitude, gradients.split(sizes)))
        quantizes = can_quantize(self._job.group, self._job.settings.compression, feedback)
        mean, residuals = self._process_group.run(operation, average, magnitudes=magnitudes, quantizes=quantizes)
        if residuals is None:
            for each in self._feedback.values():
                each.reset()  # GradScaler now lowers its scale, which would inflate the residuals.
        else:
            for index, residual in residuals.items():
                feedback[index].residual = residual
        return gradients.copy_(mean)

    def _feedback_of(self, parameter: Tensor) -> ErrorFeedback:
        """Return the feedback of `parameter`, which watches its gradient from the first call on."""
        if parameter not in self._feedback:
            if not parameter.requires_grad:  # It is frozen for this pass.
                return ErrorFeedback()
            new, reference = ErrorFeedback(), ref(parameter)

            def before_accumulation(_: object) -> None:
                new.undo_if_discarded(getattr(reference(), "grad", None))

            # DDP keeps this node alive. Unlike a hook on the parameter, it is not pickled with the model.
            with torch.enable_grad():
                torch.autograd.graph.get_gradient_edge(parameter).node.register_prehook(before_accumulation)
            self._feedback[parameter] = new
        feedback: ErrorFeedback = self._feedback[parameter]
        feedback.undo_if_discarded(parameter.grad)  # This rank's pass may not have reached the parameter.
        return feedback
