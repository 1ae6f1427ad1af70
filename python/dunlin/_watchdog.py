"""Detects a thread that hangs in user code, without mistaking a long computation for a hang.

A background thread samples the stack of the watched thread. The watched thread makes *progress* if it is at a new
position in the code, or if a variable on its stack has been assigned a different object since it was last seen at that
position. Frames of the standard library are ignored, since its blocking calls poll in loops with deadlines.

A loop over batches therefore makes progress however long it runs. One call that never returns does not, such as a
sleep, a deadlock or a wait for a hung data loader worker, and neither does a polling loop that changes no variable.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from ._core import StallTimer

#: Seconds between two samples of the stack.
_SAMPLE_INTERVAL = 0.5

#: The identity of each frame's code and the frame's current instruction.
_Position = tuple[tuple[int, int], ...]


class Watchdog:
    """A context manager that watches the code between `arm` and `disarm`.

    After `report_after` seconds without progress, or half of `timeout` if that is shorter, it calls
    ``on_stall(seconds, stack)`` once. After `timeout` seconds, which may be infinite, it prints the Python stacks and
    exits with code 4. Time during which the process is suspended does not count, and forked children are not watched.

    `on_progress` is called whenever the watchdog has observed progress, including calls of `arm` and `disarm`. Both
    callbacks run in the background thread and must not block. They cannot run while hung code holds the GIL, so
    `timer` reports such a stall itself.
    """

    def __init__(
        self,
        timeout: float,
        on_stall: Callable[[float, str], None],
        on_progress: Callable[[], None] = lambda: None,
        report_after: float = 5.0,
    ) -> None:
        if not timeout > 0:
            raise ValueError(f"timeout={timeout!r}; expected a positive number of seconds")
        self._on_stall, self._on_progress = on_stall, on_progress
        self._report_after = min(report_after, timeout / 2)
        self._interval = min(_SAMPLE_INTERVAL, self._report_after / 4)
        # Native code raises this signal to get the stacks without the GIL. Schedulers do not send it.
        faulthandler.register(signal.SIGVTALRM, file=StallTimer.stack_descriptor())
        self.timer = StallTimer(timeout, self._report_after)
        self._watched_thread: int | None = None
        #: The number of calls of `arm` and `disarm`.
        self._calls = 0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="dunlin-watchdog", daemon=True)

    def __enter__(self) -> Watchdog:
        self._thread.start()
        # The interpreter's shutdown ends the thread, so a slow shutdown would be reported as a stall.
        atexit.register(self.timer.stop)
        return self

    def __exit__(self, *_: object) -> None:
        atexit.unregister(self.timer.stop)
        self.disarm()
        self._closed.set()
        self._thread.join()

    def arm(self) -> None:
        """Watch the calling thread from now on. This counts as progress."""
        self._watched_thread = threading.get_ident()
        self._calls += 1
        self.timer.start()

    def disarm(self) -> None:
        """Stop watching until the next call of `arm`."""
        self._watched_thread = None
        self._calls += 1
        self.timer.stop()

    def _watch(self) -> None:
        calls, is_reported = 0, False
        seen: dict[_Position, int | None] = {}
        while not self._closed.wait(self._interval):
            try:
                if calls != self._calls:
                    calls = self._calls
                    seen.clear()
                elif not _has_advanced(self._stack(), seen):
                    if (seconds := self.timer.seconds()) >= self._report_after and not is_reported:
                        is_reported = True
                        self._on_stall(seconds, _format(self._stack()))
                    continue
                is_reported = False
                self.timer.reset()
                self._on_progress()
            except Exception:  # Without this thread, the timer would expire during a long computation.
                traceback.print_exc()

    def _stack(self) -> list[FrameType]:
        """Return the frames of the watched thread, innermost first."""
        with _no_collection():
            frame, frames = sys._current_frames().pop(self._watched_thread or 0, None), []
            while frame is not None:
                frames.append(frame)
                frame = frame.f_back
        return frames


@contextmanager
def _no_collection() -> Iterator[None]:
    """Keep the garbage collector from running while another thread's frames are read.

    Before Python 3.12, allocating a frame object can start a collection. A finalizer may then release the GIL, and the
    other thread returns from the frame that is being read.
    """
    must_pause = sys.version_info < (3, 12) and gc.isenabled()
    if must_pause:
        gc.disable()
    try:
        yield
    finally:
        if must_pause:
            gc.enable()


def _has_advanced(stack: list[FrameType], seen: dict[_Position, int | None]) -> bool:
    """Return whether `stack` shows progress, and record it in `seen`, a hash of the variables at each position."""
    frames = [frame for frame in stack if not _is_standard_library(frame)]
    position = tuple((id(frame.f_code), frame.f_lasti) for frame in frames)
    if position not in seen:
        # Before Python 3.13, reading the variables makes the frame hold references to them, so avoid it if possible.
        seen[position] = None
        return True
    # Compare numbers by value, because a new number often reuses the address of an earlier one.
    values = [value for frame in frames for value in list(frame.f_locals.values())]
    previous = seen[position]
    seen[position] = hash(tuple(value if type(value) in (int, float) else id(value) for value in values))
    return seen[position] != previous


def _is_standard_library(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names


def _format(stack: list[FrameType]) -> str:
    """Format `stack` like a traceback, with the most recent call last."""
    return "".join(traceback.StackSummary.extract((frame, frame.f_lineno) for frame in reversed(stack)).format())
