"""Reports this worker's progress in its heartbeats, so that waiting workers can tell a long evaluation from a hang.

The engine names a worker that makes no progress while others wait for it, and evicts it after the timeout.
"""

from __future__ import annotations

import math
import socket

from .._core import report_progress, report_status
from .._watchdog import Watchdog

#: The stack is reported after this many seconds, so that it arrives before a waiting worker warns about the stall.
_REPORT_AFTER = 2.0
#: Only the innermost frames are reported, because the length of a status is limited.
_MAX_STACK_CHARACTERS = 3000


def describe(process: str) -> str:
    """Return the words with which the status of the process with this name begins."""
    return f"{process} on host "


class StallReporter(Watchdog):
    """A watchdog that sends its observations to the other workers, and leaves the eviction to them."""

    def __init__(self, process: str, timeout: float) -> None:
        super().__init__(math.inf, self._report_stall, self._report_progress, min(_REPORT_AFTER, timeout / 4))
        self.rename(process)

    def rename(self, process: str) -> None:
        """Set the name with which the status begins."""
        self._name = describe(process) + socket.gethostname()
        self.timer.report_as_status(self._name)

    def introduce(self) -> None:
        """Reset the status to this worker's rank and host."""
        report_status(self._name)

    def _report_progress(self) -> None:
        self.introduce()
        report_progress()

    def _report_stall(self, _seconds: float, stack: str) -> None:
        if len(stack) > _MAX_STACK_CHARACTERS:
            stack = "  ...\n" + stack[-_MAX_STACK_CHARACTERS:].partition("\n")[2]
        report_status(f"{self._name}\nPython stack (most recent call last):\n{stack.rstrip()}")
