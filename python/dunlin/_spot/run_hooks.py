"""Connects a run to its process: logs its events, and turns signals into stop and drain requests."""

import json
import os
import signal
import sys
import threading
import time
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

#: The time between progress lines.
_PROGRESS_SECONDS = 2.0

#: Prefixes of the log messages that are reported even if the run is not verbose.
_WARNING_PREFIXES = (
    "skipped damaged checkpoint",
    "rejected a worker",
    "the leader rejected",
    "failed to save a checkpoint",
    "failed to write the ledger",
    "retrying micro-batch",
    "lost the steps",
    "stepping down",
)


def print_message(text: str) -> None:
    """Prints a message, unless the terminal is closed or the log's disk is full."""
    with suppress(OSError):
        print(f"dunlin: {text}", file=sys.stderr, flush=True)


class RunHooks:
    """Receives a run's events and supplies its stop and drain requests. As a context manager, it handles signals."""

    def __init__(self, is_worker: bool, verbose: bool) -> None:
        self._is_worker, self._verbose = is_worker, verbose
        self.losses: list[float] = []
        self.has_resigned = self.has_stopped_early = False
        self._has_started = False
        # The file in which the launcher writes the leader's address, if the leader is elected.
        self._leader_file = os.environ.get("DUNLIN_SPOT_CHAIR")
        self._requests: list[tuple[str, float | None]] = []
        self._previous_handlers: dict[int, Any] = {}
        self._last_progress, self._samples, self._layout = time.monotonic(), 0, ""
        #: The length of the run, once it has begun.
        self.total_steps = self.steps_per_epoch = 0
        # The file from which the launcher reads events.
        events = os.environ.get("DUNLIN_SPOT_EVENTS")
        self._events_file = None if is_worker or events is None else Path(events)

    def __enter__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
            for signum in [signal.SIGTERM, signal.SIGINT] + ([] if is_nohup else [signal.SIGHUP]):
                self._previous_handlers[signum] = signal.signal(signum, self._handle_signal)
            # Slurm sends this signal to every process, but only the launcher acts on it.
            self._previous_handlers[signal.SIGUSR1] = signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)

    def _handle_signal(self, signum: int, _: object) -> None:
        if not self._is_worker:
            self.has_resigned = self._leader_file is not None and signum != signal.SIGINT
            self._requests.append(("leave" if self.has_resigned else "stop", None))
        elif signum != signal.SIGINT:  # only the leader acts on Ctrl-C
            self._requests.append(_read_preemption_notice())

    def stop_early(self) -> None:
        """Ends the run successfully after the step in progress."""
        self.has_stopped_early = True
        self._requests.append(("stop", None))

    def next_request(self) -> tuple[str, float | None] | None:
        """Returns the oldest pending control request, if any."""
        return self._requests.pop(0) if self._requests else None

    def find_leader(self) -> str | None:
        """Returns the leader's last known address, and asks the launcher to look it up again."""
        if self._leader_file is None:
            return None
        path = Path(self._leader_file)
        path.with_suffix(".missed").touch()
        return path.read_text() if path.exists() else None

    def on_event(self, encoded: str) -> None:
        """Handles a ledger event in JSON."""
        event = json.loads(encoded)
        if event["event"] == "step":
            # A new leader first records the steps that its predecessor left out of the ledger.
            return self._on_step(event) if self._has_started else None
        if event["event"] == "begun":
            self.total_steps, samples, batch = event["steps"], event["samples"], event["batch"]
            # A single leftover sample joins the previous batch.
            self.steps_per_epoch = -(-samples // batch) - (samples > batch > 1 and samples % batch == 1)
        text = _format_event(event)
        if text is None:
            return None
        if event["event"] == "layout":
            if not self._has_started:
                self.log(f"resuming after step {event['step']}" if event["step"] else "starting from step 0")
            self._has_started = True
            self._layout = f" · {event['pipelines']}x{event['stages']}" if event["workers"] else ""
        if self._events_file is not None:
            with suppress(OSError), self._events_file.open("a") as file:
                file.write(json.dumps({**event, "text": text}) + "\n")
        if text.startswith(_WARNING_PREFIXES) and not self._verbose:
            warnings.warn(text, stacklevel=3)
        return self.log(text)

    def _on_step(self, event: dict[str, Any]) -> None:
        """Records the loss, and prints progress periodically."""
        if not self.losses:  # exclude the wait for the first workers from the throughput
            self._last_progress = time.monotonic() - event["seconds"]
        self.losses.append(event["loss"])
        self._samples += event["samples"]
        now, step, total = time.monotonic(), event["step"] + 1, self.total_steps
        if now - self._last_progress >= _PROGRESS_SECONDS or step == total:
            rate = self._samples / max(now - self._last_progress, 1e-9)
            self.log(f"step {step} of {total} · loss {event['loss']:.4f} · {rate:.0f} samples/s{self._layout}")
            self._last_progress, self._samples = now, 0

    def log(self, text: str) -> None:
        """Prints a line of progress, if the run is verbose."""
        if self._verbose:
            print_message(text)


def _format_event(event: dict[str, Any]) -> str | None:
    """Returns the log message for an event, or `None` if the event belongs only in the ledger."""
    worker = f"worker {event.get('worker')}"
    match event["event"]:
        case "came":
            return f"{worker} joined ({event['host']})"
        case "noticed":
            within = event.get("within")
            return f"{worker} will be preempted" + (f" within {within:.0f} s" if within else "")
        case "gone":
            return f"{worker} left: {event['why']}"
        case "layout" if event["workers"]:
            pipelines = "1 pipeline" if event["pipelines"] == 1 else f"{event['pipelines']} pipelines"
            stages = "1 stage" if event["stages"] == 1 else f"{event['stages']} stages"
            pause = f", after {event['paused_seconds']:.2f} s" if event["view"] > 1 else ""
            reused = f"; kept {event['kept_lanes']} of the step's micro-batches" if event["kept_lanes"] else ""
            return f"{pipelines} of {stages}{pause}: {event['why']}{reused}"
        case "layout":
            return f"waiting for workers: {event['why']}"
        case "due" | "wired" | "priced" | "released" | "wanted" | "remark" | "ended":
            return str(event["text"])
    return None


def _read_preemption_notice() -> tuple[str, float | None]:
    """Returns the control request for SIGTERM: a drain with the launcher's deadline, or its cancellation."""
    try:
        notice = json.loads(Path(os.environ["DUNLIN_SPOT_NOTICE"]).read_text())
    except (KeyError, OSError, ValueError):
        return "leave", None
    return ("stay", None) if notice.get("stays") else ("leave", notice.get("within"))
