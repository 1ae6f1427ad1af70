"""This process's part in a job: runs collectives as transactions, and leaves or saves its state at the end."""

from __future__ import annotations

import inspect
import json
import logging
import os
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import timedelta
from itertools import chain
from pathlib import Path
from threading import RLock
from types import FrameType
from typing import Any, NoReturn, TypeVar, cast

from .._parallel.group import Group, Header, Interrupted, Mismatch
from .settings import Settings
from .training import Training

T = TypeVar("T")

#: The operation of a rank that asks for the replicas to be averaged. The other ranks may be in any operation.
AVERAGE_REQUEST = "a request to average the replicas"

_LOG = logging.getLogger("dunlin")


class JobFailed(RuntimeError):
    """The job cannot continue because ranks have failed."""


class _Withdrawn(Exception):
    """An exception or a signal has taken this rank to another operation than the others, so it counts as failed."""


class Job:
    """The connection to the other ranks.

    Every operation starts with an exchange of headers, so ranks that are out of step get an error instead of a wrong
    result. A header may carry a ``payload`` of bytes.
    """

    def __init__(self, settings: Settings, group: Group) -> None:
        self.settings, self.group, self.training = settings, group, Training()
        self.world_size = int(os.environ["WORLD_SIZE"])
        #: Handles headers that include an `AVERAGE_REQUEST`, and returns whether this rank's request is answered.
        self.answer_requests: Callable[[list[Header]], bool] = lambda _: True
        #: Returns whether this rank needs its current weights to finish a pass or a step, which prevents an average.
        self.needs_weights: Callable[[], bool] = lambda: False
        #: Whether an optimizer is running, so that the state may be inconsistent.
        self.is_stepping = False
        #: Whether this rank has data, and whether it counts toward the mean of the gradients. Only ``ddp.join()``
        #: changes these.
        self.has_data = self.is_counted = True
        #: Whether a collective has reduced several floats at once, as a script does that averages its own gradients.
        self.has_reduced_floats = False
        #: The number of process groups so far. All ranks create them in the same order.
        self.process_groups = 0
        self.is_communicating = self.has_left = False
        #: Whether all ranks have left together, so that none of them can notice a failure.
        self.has_finished = False
        self.failure: JobFailed | None = None
        # Within one host, communication would only take cores from computation. Compression is meant for several.
        has_network = settings.compression != "f32" or group.member.can_overlap(sys.maxsize)
        #: Whether gradients are reduced during the backward pass.
        self.overlaps = has_network and not settings.options.interval
        self._lock, self._must_stop = RLock(), False
        #: The operations of `run_in_background`, each with the function that receives its result.
        self._unfinished = deque[tuple[Future[Any], Callable[[Any], None]]]()
        self._timeout = timedelta(seconds=settings.options.timeout)
        self._id = f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"

    def start(self) -> None:
        """Wait for the other ranks to start, and adopt rank 0's name for the saved state."""
        self._id = self.run("init_process_group()", lambda headers: headers[0]["id"], id=self._id)

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long this rank waits for a rank that makes no progress."""
        self._timeout = timeout
        self.group.member.set_timeout(timeout)

    @contextmanager
    def waiting_at_least(self, timeout: timedelta | None) -> Iterator[None]:
        """Extend the timeout within the context."""
        usual = self._timeout
        if timeout is None or timeout <= usual:
            yield
            return
        self.set_timeout(timeout)
        yield  # An exception has closed the group.
        self.set_timeout(usual)

    @property
    def failed_ranks(self) -> list[int]:
        """The ranks that are no longer in the group."""
        return sorted(set(range(self.world_size)).difference(self.group.members))

    def run(
        self,
        operation: str,
        collectives: Callable[[list[Header]], T],
        payload: Callable[[], bytes] = bytes,
        **fields: Any,
    ) -> T:
        """Exchange headers, and return the result of `collectives`, which receives them in rank order.

        All ranks must be in the same `operation`. After a failure `collectives` may be called again, so it must not
        change any state. The `payload` is also computed again, because an average in between may change its tensor.
        """
        with self.communicating():
            return self._transact(operation, collectives, payload, fields)

    def run_in_background(
        self, operation: str, collectives: Callable[[list[Header]], T], finish: Callable[[T], None], **fields: Any
    ) -> None:
        """Start `run` in another thread. The next `communicating` waits for it, and calls `finish` or raises.

        Failures and signals are thus still handled in a thread of the script, and operations keep their order.
        """
        with self._lock:
            self.check()
            previous = self._unfinished[-1][0] if self._unfinished else None

            def transact() -> T:
                if previous is not None:
                    previous.result()  # The group is unusable if that has raised.
                return self._transact(operation, collectives, bytes, fields)

            self._unfinished.append((self.group.background.submit(transact), finish))

    def finish_background(self) -> None:
        """Wait for the operations of `run_in_background`."""
        with self.communicating():
            pass

    def barrier(self, operation: str, **fields: Any) -> None:
        """Wait until all ranks are in `operation`."""
        self.run(operation, lambda _: None, **fields)

    @property
    def is_in_collective(self) -> bool:
        """Whether this thread is communicating. If the script runs nevertheless, it is in a signal handler."""
        with self._lock:
            return self.is_communicating

    def run_for_script(
        self,
        operation: str,
        collectives: Callable[[list[Header]], T],
        payload: Callable[[], bytes] = bytes,
        **fields: Any,
    ) -> T:
        """Call `run` for an `operation` of the script, which unlike Dunlin's own must not be nested in another."""
        if self.is_in_collective:
            raise RuntimeError(
                f"dunlin: a signal handler has started {operation} during another collective; set a flag in the "
                "handler, and communicate between two steps"
            )
        return self.run(operation, collectives, payload, **fields)

    @contextmanager
    def communicating(self) -> Iterator[None]:
        """Return a context for using the group. If the group fails in it, the state is saved."""
        with self._lock:
            self.check()
            was_communicating, self.is_communicating = self.is_communicating, True
            handled = _handled_error()
            try:
                while self._unfinished:
                    future, finish = self._unfinished[0]
                    finish(future.result())
                    self._unfinished.popleft()
                yield
            except (RuntimeError, _Withdrawn) as error:
                if was_communicating:
                    raise
                reason = str(error).removeprefix("dunlin: ")
                # The script's exception is probably the real problem, so its traceback must remain.
                raise self._stop(reason, saves=not isinstance(error, _Withdrawn)) from handled
            except BaseException as error:
                # The other ranks would take the next message for the rest of the interrupted collective.
                if isinstance(error, KeyboardInterrupt) or _is_ended_by_signal():
                    self.abort()
                raise
            finally:
                self.is_communicating = was_communicating
            self.check()

    def check(self) -> None:
        """Raise if the job has failed. Call this only while the state is consistent."""
        self._stop_if_requested()
        if self.failure is not None:
            raise self.failure from None

    def request_stop(self) -> None:
        """Save the state as soon as it is consistent, and fail in the next collective or optimizer step.

        A signal handler may call this. It does not raise, because the script may be writing its own checkpoint.
        """
        if not self.has_left and self.failure is None:
            self._must_stop = True
            if not self.is_stepping:
                self._stop_if_requested()

    def fail(self, reason: str) -> NoReturn:
        """Disconnect, save the state and raise. Later collectives raise too, so catching the error cannot hide it."""
        raise self._stop(reason) from None

    def save_state(self) -> None:
        """Save the state, unless there is none or another rank does."""
        # A rank that was cut off earlier has saved under the number of an earlier generation.
        path = Path(self.settings.state_dir, f"dunlin-state-{self._id}-{self.group.generation}.pt")
        steps, batches = self.training.progress.steps, self.training.progress.batches
        # A script may also update its model without a known optimizer.
        try:
            is_saved = (steps or batches > 1) and self.training.save(path)
        except (OSError, RuntimeError) as error:
            _LOG.error("dunlin: rank %d cannot save its state to %s: %s", self.group.rank, path, error)
            return
        if is_saved:
            _LOG.warning("dunlin: rank %d saved its state after %d optimizer steps to %s", self.group.rank, steps, path)
            self._report_skipped()

    def leave(self, finish_training: Callable[[], None]) -> None:
        """Wait for the other ranks to end, call `finish_training` with them, and disconnect.

        Scripts also end while an exception propagates, or in a signal handler. If the others are at another point, this
        rank then counts as failed.
        """
        if self.is_in_collective or (self._unfinished and _is_ended_by_signal()):
            self.abort()
            return
        steps = f" after {self.training.progress.steps} optimizer steps" if self.settings.options.interval else ""
        with self.communicating():
            # The script chose its timeout for its own collectives, not for rank 0 to save or upload the result. Rank 0
            # keeps that timeout, so it still evicts a rank that hangs.
            if self.group.rank != 0:
                self.set_timeout(max(self._timeout, timedelta(seconds=self.settings.options.timeout)))
            is_signaled = _is_ended_by_signal() or is_sigterm_exit(sys.exc_info()[1])
            try:
                self.barrier(f"the end of the script{steps}", is_leaving=True, needs_weights=False)
            except (_Withdrawn, RuntimeError) as error:
                # After a signal, the other ranks may have ended already.
                if isinstance(error, RuntimeError) and not is_signaled:
                    raise
                self.abort()
                return
            finish_training()
        self.has_left = self.has_finished = True
        self.group.member.leave()
        self.group.close()
        if self.group.rank == 0:
            self._report_skipped()

    def abort(self) -> None:
        """Disconnect without waiting. Unless this rank has left, the others treat that as a failure."""
        self.has_left = True
        self.group.close()

    def _transact(
        self, operation: str, collectives: Callable[[list[Header]], T], payload: Callable[[], bytes], fields: Header
    ) -> T:
        def attempt() -> tuple[list[Header], T | None]:
            position = {
                "steps": self.training.progress.steps,
                "needs_weights": self.needs_weights(),
                "has_data": self.has_data,
                "is_counted": self.is_counted,
            }
            headers = self._gather_headers({"operation": operation, **position, **fields}, payload())
            if _has_request(headers):
                return headers, None
            if any(header["operation"] != headers[0]["operation"] for header in headers):
                self._resolve_mismatch(operation, headers)
            return headers, collectives(headers)

        while True:
            headers, result = self.group.transaction(attempt)
            if not _has_request(headers) or self.answer_requests(headers):
                return cast(T, result)

    def _stop_if_requested(self) -> None:
        if self._must_stop and self.failure is None and not self.is_communicating:
            self._stop("rank 0 has failed, or fewer than --min-workers ranks remain")

    def _stop(self, reason: str, *, saves: bool = True) -> JobFailed:
        self.failure = JobFailed(f"dunlin: rank {self.group.rank} cannot continue: {reason}")
        self.group.close()
        if saves:
            self.save_state()
        return self.failure

    def _resolve_mismatch(self, operation: str, headers: list[Header]) -> NoReturn:
        """Exclude the ranks that an exception or a signal has put out of step. Without such ranks, end the job.

        Scripts use collectives while they clean up, as Lightning does for a checkpoint after an exception.
        """
        first = headers[0]
        causes = {each["rank"]: each["cause"] for each in self._gather_headers({"cause": _describe_disruption()}, b"")}
        withdrawn = [
            header["rank"]
            for header in headers
            if causes[header["rank"]] and (header.get("is_leaving") or header["operation"] != first["operation"])
        ]
        if self.group.rank in withdrawn:
            raise _Withdrawn(
                f"it started {operation} while handling {causes[self.group.rank]}, but rank {first['rank']} is in "
                f"{first['operation']}. The other ranks treat it as failed"
            )
        if withdrawn:
            raise Interrupted
        other = next(header for header in headers if header["operation"] != first["operation"])
        explanation = (
            f"Rank {first['rank']} is handling {causes[first['rank']]}"
            if causes[first["rank"]]
            else "All ranks must run the same collectives in the same order, even asynchronous ones in different "
            "process groups, and under local SGD or DiLoCo equally many optimizer steps"
        )
        raise Mismatch(
            f"rank {first['rank']} is in {first['operation']}, but rank {other['rank']} is in {other['operation']}. "
            + explanation
        )

    def _report_skipped(self) -> None:
        for rank in self.failed_ranks:
            _LOG.warning("dunlin: %s", self.training.describe_skipped(rank))

    def _gather_headers(self, fields: Header, payload: bytes) -> list[Header]:
        message = json.dumps({"rank": self.group.rank, **fields}).encode() + b"\n" + payload
        parts = (data.partition(b"\n") for data in self.group.gather(message))
        headers = [{**json.loads(header), "payload": payload} for header, _, payload in parts]
        return sorted(headers, key=lambda header: header["rank"])


def is_sigterm_exit(error: BaseException | None) -> bool:
    """Return whether Lightning has stopped training after ``SIGTERM``, with a `SystemExit` that has no exit code."""
    return isinstance(error, SystemExit) and type(error).__name__ == "SIGTERMException"


def _handled_error() -> BaseException | None:
    """Return the exception that the script is handling, unless that is a successful exit."""
    error = sys.exc_info()[1]
    return None if isinstance(error, GeneratorExit) or (isinstance(error, SystemExit) and not error.code) else error


def _describe_disruption() -> str | None:
    """Name the signal or exception that the script is handling, if any."""
    if _is_ended_by_signal() or is_sigterm_exit(sys.exc_info()[1]):
        return "a signal"
    error = _handled_error()
    return None if error is None else type(error).__name__


def _is_ended_by_signal() -> bool:
    """Return whether a signal handler is running, or has raised the exception that is being handled."""
    frames = chain(traceback.walk_stack(sys._getframe()), traceback.walk_tb(sys.exc_info()[2]))
    return any(_is_signal_handler(frame) for frame, _ in frames)


def _is_signal_handler(frame: FrameType) -> bool:
    """Return whether a call has received the frame that it has interrupted, as a signal handler does."""
    names, extra_name, _, values = inspect.getargvalues(frame)
    extra = values.get(extra_name or "")
    arguments = [*map(values.get, names), *(extra if isinstance(extra, tuple) else ())]
    return frame.f_back is not None and any(argument is frame.f_back for argument in arguments)


def _has_request(headers: list[Header]) -> bool:
    return any(header["operation"] == AVERAGE_REQUEST for header in headers)
