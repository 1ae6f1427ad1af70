"""A reusable thread. Unlike that of a `ThreadPoolExecutor`, it cannot keep a failed script from exiting."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from threading import Thread
from typing import Any, TypeVar

T = TypeVar("T")
_Queue = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]


class BackgroundThread:
    """Runs functions in order. The thread starts with the first."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue: _Queue | None = None

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Queue a call, and return its future result."""
        if self._queue is None:
            self._queue = SimpleQueue()
            Thread(target=_serve, args=(self._queue,), name=self._name, daemon=True).start()
        self._queue.put((function, future := Future[T]()))
        return future

    def stop(self) -> None:
        """End the thread after the queued calls, without waiting for them."""
        if self._queue is not None:
            self._queue.put(None)
            self._queue = None


def _serve(queue: _Queue) -> None:
    for function, future in iter(queue.get, None):
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)
        del function, future  # They may refer to gradients, which the script expects to be freed.
