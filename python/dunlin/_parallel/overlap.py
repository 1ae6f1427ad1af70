"""Sums gradients in a background thread while the backward pass computes the remaining ones.

The order of the gradients is predicted from an earlier pass. If the workers predict differently, or a gradient changes
after it was sent, the sums are discarded. Values are summed independently, so overlap never changes the result.
"""

from __future__ import annotations

from collections import deque
from queue import SimpleQueue
from threading import Thread

from torch import Tensor

from .._worker_log import waiting
from .gradients import Bucket, partition
from .group import Group, Interrupted
from .replica import Slot, digest

#: The operation in the header with which a worker proposes overlap.
PROPOSAL = "overlap"


class Overlap:
    """The background sums of one backward pass. They are the first collectives of the next transaction."""

    def __init__(self, group: Group, order: list[Slot]) -> None:
        self._group = group
        self._unsent = deque(partition(order))
        self._ready: set[Slot] = set()
        self._sent: dict[Slot, tuple[int, int] | None] = {}
        self._queue = SimpleQueue[Bucket | None]()
        self._summed: list[Bucket] = []
        self._error: Exception | None = None
        plan = digest([f"{slot.name} {slot.parameter.shape} {slot.parameter.dtype}" for slot in order])
        self._thread = Thread(target=self._sum_buckets, args=(plan,), name="dunlin-overlap", daemon=True)
        self._thread.start()

    def gradient_ready(self, slot: Slot) -> None:
        """Send every bucket that is now complete."""
        self._ready.add(slot)
        while self._unsent and self._ready.issuperset(self._unsent[0]):
            self._send()

    def finish(self) -> dict[Slot, Tensor]:
        """Send the remaining buckets and return the sums, or nothing if they cannot be used."""
        while self._unsent:
            self._send()
        self._queue.put(None)
        with waiting:
            self._thread.join()
        if self._error is not None:
            raise self._error
        if any(_version(slot) != version for slot, version in self._sent.items()):
            return {}
        return {slot: view for bucket in self._summed for slot, view in bucket.views.items()}

    def _send(self) -> None:
        slots = self._unsent.popleft()
        self._sent |= {slot: _version(slot) for slot in slots}
        self._queue.put(Bucket.of(slots))

    def _sum_buckets(self, plan: int) -> None:
        try:
            headers = self._group.gather_headers(operation=PROPOSAL, plan=plan)
            if all(header.get("plan") == plan for header in headers):
                while (bucket := self._queue.get()) is not None:
                    self._group.sum(bucket.values)
                    self._summed.append(bucket)
        except Interrupted:
            self._summed.clear()
        except Exception as error:
            self._error = error


def _version(slot: Slot) -> tuple[int, int] | None:
    gradient = slot.parameter.grad
    return None if gradient is None else (id(gradient), gradient._version)
