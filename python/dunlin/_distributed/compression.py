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
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from .._parallel.clipping import watch_clipping
from .._parallel.error_feedback import ErrorFeedback, can_quantize, check_optimizer, check_updates, mark_as_averaged
from .._parallel.group import Header
from .._parallel.replica import optimized_parameters
from .._tensor_memory import host_copy
from .._tensor_summary import magnitude
from .job import Job
from .process_group import ElasticProcessGroup

#: The mean of a bucket, and the new residuals by the position of their parameter, or ``None`` after an overflow.
_Mean = tuple[Tensor, dict[int, NDArray[np.float32]] | None]


class Compression:
    """The ``allreduce`` strategy with ``--compression``."""

    def __init__(self, job: Job, ddp: Any) -> None:
        self._job = job
        self._process_group: ElasticProcessGroup = ddp.process_group
        #: The `ErrorFeedback` of each parameter. It is not kept by bucket, because DDP rebuilds its buckets.
        self._feedback = WeakIdKeyDictionary()
        #: The IDs of the parameters that a backward pass has reached since their last reduction.
        self._reached: set[int] = set()
        #: The index of the latest bucket, and whether a bucket of its backward pass has had an infinite gradient.
        self._latest_bucket, self._has_overflowed = 0, False
        self._may_skip_parameters = ddp.find_unused_parameters
        for parameter in ddp.module.parameters():
            self._feedback[parameter] = ErrorFeedback()
            if parameter.requires_grad:
                self._watch(parameter)
        if job.settings.compression == "top":
            watch_clipping()

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare a step of `optimizer`, which may belong to other models."""
        for parameter in self._parameters_of(optimizer):
            self._feedback[parameter].undo_if_discarded(parameter.grad)
            self._feedback[parameter].clipping.before_step(parameter.grad)

    def after_step(self, optimizer: Optimizer) -> None:
        """Finish that step."""
        feedback = {parameter: self._feedback[parameter] for parameter in self._parameters_of(optimizer)}
        for parameter, each in feedback.items():
            each.record_step()
            each.clipping.after_step(parameter.grad, optimizer)
        if feedback and self._job.settings.compression == "top":
            check_optimizer(self._job.group, optimizer, feedback)

    def reduce_bucket(self, bucket: Any) -> Any:
        """Return a future for the mean of the gradients in `bucket` over the surviving ranks."""
        gradients, parameters, is_last = bucket.buffer(), bucket.parameters(), bucket.is_last()
        if bucket.index() <= self._latest_bucket:  # A new backward pass has begun.
            self._has_overflowed = False
        self._latest_bucket = bucket.index()
        dtype = parameters[0].dtype  # The buffer of complex gradients is real.
        if gradients.is_sparse or dtype not in (torch.float32, torch.float16, torch.bfloat16):
            raise NotImplementedError(
                f"dunlin: --compression needs dense gradients of at most 32 bits, not {gradients.layout} "
                f"{dtype}; convert the model, or remove the flag"
            )
        sizes = [parameter.numel() for parameter in parameters]
        feedback = [self._feedback.setdefault(parameter, ErrorFeedback()) for parameter in parameters]
        reached = [id(parameter) in self._reached for parameter in parameters]
        self._reached.difference_update(map(id, parameters))
        for parameter, each, is_reached in zip(parameters, feedback, reached, strict=True):
            if not is_reached:
                each.undo_if_discarded(parameter.grad)
        carried = [each.residual for each in feedback]

        def average(headers: list[Header]) -> _Mean:
            total = host_copy(gradients, torch.float32)
            divisor = max(1, sum(header["is_counted"] for header in headers))
            bounds = np.sum([header["magnitudes"] for header in headers], axis=0)
            overflows = not isfinite(bounds.max())  # Quantization would hide that from GradScaler.
            # DDP discards the result for a parameter that no rank has used, so its residual must wait. If the bucket
            # has its gradient from an earlier pass, that must stay as it is.
            used = bounds > 0
            is_stale = used & ~np.any([header["reached"] for header in headers], axis=0)
            is_exact = not all(header["quantizes"] for header in headers)
            if overflows or is_exact or (self._may_skip_parameters and is_stale.any()):
                self._job.group.sum(total.numpy())
                return total.div_(divisor), None if overflows else {}
            previous = [residual if is_used else None for residual, is_used in zip(carried, used, strict=True)]
            residuals = self._job.group.sum_quantized(total.numpy(), sizes, previous, bounds.max())
            for part in total.div_(divisor).split(sizes):
                mark_as_averaged(part.numpy())
            return total, {index: residual for index, residual in enumerate(residuals) if used[index]}

        def finish(result: _Mean) -> Tensor:
            mean, residuals = result
            self._has_overflowed |= residuals is None
            for index, residual in (residuals or {}).items():
                feedback[index].residual = residual
            for each in self._feedback.values() if self._has_overflowed else []:
                each.reset()  # GradScaler now lowers its scale, which would inflate the residuals.
            gradients.copy_(mean)
            if self._job.settings.compression == "top":
                for each, part in zip(feedback, gradients.split(sizes), strict=True):
                    each.clipping.record_mean(part)
                if is_last:
                    check_updates(self._job.group, list(self._feedback.values()))
            return gradients

        operation = f"the all_reduce of {gradients.numel()} gradients"
        magnitudes = list(map(magnitude, gradients.split(sizes)))
        quantizes = can_quantize(self._job.group, self._job.settings.compression, feedback)
        return self._process_group.run_for_bucket(
            operation, average, finish, magnitudes=magnitudes, quantizes=quantizes, reached=reached
        )

    def _parameters_of(self, optimizer: Optimizer) -> Iterable[Tensor]:
        return filter(self._feedback.__contains__, optimized_parameters(optimizer))

    def _watch(self, parameter: Tensor) -> None:
        """Look at the gradient of `parameter` before a backward pass adds to it."""
        feedback, reached, reference = self._feedback[parameter], self._reached, ref(parameter)

        def before_accumulation(_: object) -> None:
            if (live := reference()) is not None:
                feedback.undo_if_discarded(live.grad)
                reached.add(id(live))

        # DDP keeps this node alive. Unlike a hook on the parameter, it is not pickled with the model.
        with torch.enable_grad():
            torch.autograd.graph.get_gradient_edge(parameter).node.register_prehook(before_accumulation)
