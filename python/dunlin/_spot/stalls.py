"""Watches user code, and reports a stall to the leader."""

import math
from collections.abc import Callable

from .._watchdog import Watchdog


class StallMonitor:
    """A watchdog and the destination of its reports. The engine arms it during every call into the model."""

    def __init__(self, timeout: float, host: str, log: Callable[[str], None]) -> None:
        self.watchdog = Watchdog(timeout, self._on_stall, self._on_progress)
        #: Sends the seconds and stack of a stall, or `None` at its end. The engine sets it in a worker.
        self.notify_leader: Callable[[tuple[float, str] | None], None] | None = None
        self.timeout, self._host, self._log = timeout, host, log
        self._is_stalled = False
        self._logged_stacks: set[str] = set()

    def _on_stall(self, seconds: float, stack: str) -> None:
        self._is_stalled = True
        if self.notify_leader is not None:
            self.notify_leader((seconds, stack))
        elif stack not in self._logged_stacks:  # a slow operation may stall in every step
            self._logged_stacks.add(stack)
            limit = f", and will exit after {self.timeout:g} s (timeout=)" if math.isfinite(self.timeout) else ""
            self._log(
                f"this process on {self._host} has made no progress for {seconds:.0f} s{limit}:\n{stack.rstrip()}"
            )

    def _on_progress(self) -> None:
        if self._is_stalled and self.notify_leader is not None:
            self.notify_leader(None)
        self._is_stalled = False
