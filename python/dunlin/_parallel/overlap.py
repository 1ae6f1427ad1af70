"""Averages gradients in a background thread while the backward pass computes the remaining ones.

The order of the gradients is predicted from an earlier pass. If the workers predict differently, or a gradient changes
after it was sent, the means are discarded. Values are summed independently, so overlap never changes the result.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

from torch import Tensor

from .._tensor_memory import record_gpu_work
from .._worker_log import waiting
from .gradients import BUCKET_VALUES, partition
from .group import Group, Interrupted, Segment
from .replica import Slot, digest

#: The operation in the header with which a worker proposes overlap.
PROPOSAL = "overlap"
#: A GPU computes gradients faster than they are sent, so larger buckets (16 MiB) save round trips without a delay.
_GPU_BUCKET_VALUES = 4 << 20


class _Bucket(NamedTuple):
    segments: list[Segment]
    #: Returns once the segments have arrived from the GPU. The backward pass continues meanwhile.
    wait: Callable[[], None]


class Overlap:
    """The background means of one backward pass. They are the first collectives of the next transaction."""

    def __init__(self, group: Group, order: list[Slot]) -> None:
        self._group = group
        bucket_values = _GPU_BUCKET_VALUES if any(slot.parameter.is_cuda for slot in order) else BUCKET_VALUES
        self._unsent = deque(partition(order, bucket_values))
        self._ready: set[Slot] = set()
        #: Each gradient and its version counter, when it was sent.
        self._sent: dict[Slot, tuple[Tensor | None, int]] = {}
        self._queue = SimpleQueue[_Bucket | None]()
        self._buckets: list[_Bucket] = []
        descriptions = [f"{slot.name} {slot.parameter.shape} {slot.parameter.dtype}" for slot in order]
        plan = digest([str(bucket_values), *descriptions])
        self._is_complete = group.background.submit(partial(self._average_buckets, plan))

    def gradient_ready(self, slot: Slot) -> None:
        """Send every bucket that is now complete."""
        if len(getattr(slot.parameter, "_post_accumulate_grad_hooks", None) or ()) > 1:
            return  # A hook of the script may still change the gradient through ``.data``.
        self._ready.add(slot)
        while self._unsent and self._ready.issuperset(self._unsent[0]):
            self._send()

    def finish(self) -> set[Slot]:
        """Send the remaining buckets, and return the slots whose buffers hold valid means."""
        while self._unsent:
            self._send()
        self._queue.put(None)
        with waiting:
            is_complete = self._is_complete.result()
        for bucket in [] if is_complete else self._buckets:
            bucket.wait()  # The buffers are about to be reused.
        is_valid = is_complete and all(
            slot.parameter.grad is gradient and _version(slot) == version
            for slot, (gradient, version) in self._sent.items()
        )
        return set(self._sent) if is_valid else set()

    def _send(self) -> None:
        slots = self._unsent.popleft()
        self._sent |= {slot: (slot.parameter.grad, _version(slot)) for slot in slots}
        segments = [slot.buffer.load(slot.parameter) for slot in slots]
        self._buckets.append(_Bucket(segments, record_gpu_work(slot.parameter for slot in slots)))
        self._queue.put(self._buckets[-1])
        os.sched_yield()  # If all cores are busy, the link would otherwise idle until this thread's time slice ends.

    def _average_buckets(self, plan: int) -> bool:
        """Return whether all buckets were averaged."""
        try:
            headers = self._group.gather_headers(operation=PROPOSAL, plan=plan)
            if any(header.get("plan") != plan for header in headers):
                return False
            while (bucket := self._queue.get()) is not None:
                bucket.wait()
                self._group.reduce(bucket.segments, is_mean=True)
        except Interrupted:
            return False  # The transaction will be repeated.
        return True


def can_send_early(slot: Slot) -> bool:
    """Return whether a gradient is dense and has its own version counter, unlike the views of one flat buffer."""
    gradient = slot.parameter.grad
    return gradient is not None and not gradient.is_sparse and gradient._base is None


def _version(slot: Slot) -> int:
    return 0 if slot.parameter.grad is None else int(slot.parameter.grad._version)
