"""Connects a run to its process: logs its events, and turns signals into stop and drain requests."""

import json
import math
import os
import signal
import sys
import threading
import time
import warnings
from contextlib import suppress
from typing import Any

from .launcher import Launcher

#: The variable with the last event of a leader that had finished training when it was killed.
FINISHED_VARIABLE = "DUNLIN_SPOT_FINISHED"
#: The time between progress lines.
_PROGRESS_SECONDS = 2.0

#: Prefixes of the log messages that are always printed. They may explain why a run ends, so no filter may hide them.
_REJECTION_PREFIXES = ("rejected a worker", "the leader rejected")
#: Prefixes of the log messages that are warnings if the run is not verbose.
_WARNING_PREFIXES = (
    "skipped damaged checkpoint",
    "failed to save a checkpoint",
    "failed to download a checkpoint",
    "failed to write the ledger",
    "retrying micro-batch",
    "lost the step",
    "resuming a checkpoint of a different script",
    "stepping down",
)


def print_message(text: str) -> None:
    """Prints a message, unless the terminal is closed or the log's disk is full."""
    with suppress(OSError):
        print(f"dunlin: {text}", file=sys.stderr, flush=True)


class RunHooks:
    """Receives a run's events and supplies its stop and drain requests. As a context manager, it handles signals."""

    def __init__(self, is_worker: bool, verbose: bool, total_steps: int, steps_per_epoch: int) -> None:
        self._is_worker, self._verbose = is_worker, verbose
        self.total_steps, self.steps_per_epoch = total_steps, steps_per_epoch
        #: The loss of each step that this process has committed, unless it was rolled back.
        self.losses: dict[int, float] = {}
        self.has_resigned = self.has_stopped_early = False
        #: Identifies this call of `train` among those of the script, once the leader knows its dataset.
        self.call_id = ""
        self._has_started = False
        self._is_leader_elected = "DUNLIN_SPOT_ELECTED" in os.environ
        self._requests: list[tuple[str, float | None]] = []
        self._previous_handlers: dict[int, Any] = {}
        self._last_progress, self._samples, self._layout = time.monotonic(), 0, ""

    def __enter__(self) -> None:
        self._launcher = Launcher()
        if threading.current_thread() is threading.main_thread():
            is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
            for signum in [signal.SIGTERM, signal.SIGINT] + ([] if is_nohup else [signal.SIGHUP]):
                self._previous_handlers[signum] = signal.signal(signum, self._handle_signal)
            # Slurm sends this signal to every process, but only the launcher acts on it.
            self._previous_handlers[signal.SIGUSR1] = signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)
        self._launcher.close()

    def _handle_signal(self, signum: int, _: object) -> None:
        if not self._is_worker:
            self.has_resigned = self._is_leader_elected and signum != signal.SIGINT
            self._requests.append(("leave" if self.has_resigned else "stop", None))
        elif signum != signal.SIGINT:  # only the leader acts on Ctrl-C
            self._requests.append(("leave", None))

    def stop_early(self, reason: str) -> None:
        """Ends the run successfully after the step in progress."""
        if not self.has_stopped_early:
            # This ignores `verbose`, because the request may be an accident: `tqdm.update` returns `True`.
            print_message(f"stopping, because {reason}")
        self.has_stopped_early = True
        self._requests.append(("stop", None))

    def finished_steps(self) -> int | None:
        """Returns the steps with which an earlier leader finished this call, if it was then killed and restarted."""
        event = json.loads(os.environ.get(FINISHED_VARIABLE, "{}"))
        return int(event["step"]) if event.get("call_id") == self.call_id else None

    def next_request(self) -> tuple[str, float | None] | None:
        """Returns the oldest pending control request, if any."""
        if not self._requests:
            return None
        request = self._requests.pop(0)
        if not self._is_worker:
            return request
        status = self._launcher.status()  # it says what the signal means
        return ("stay", None) if status.get("is_notice_withdrawn") else ("leave", status.get("seconds_left"))

    def find_leader(self) -> str | None:
        """Returns the leader's last known address, and asks the launcher to look it up again."""
        if not self._is_leader_elected:
            return None
        self._launcher.send({"request": "find_leader"})
        return self._launcher.status().get("leader")

    def on_training_end(self) -> None:
        """Tells the launcher that the workers are dismissed, and that the leader's script still saves the result."""
        self._launcher.send({"request": "await_result"})

    def on_event(self, encoded: str) -> None:
        """Handles a ledger event in JSON."""
        event = json.loads(encoded)
        if event["event"] == "step":
            # A new leader first records the steps that its predecessor left out of the ledger.
            return self._on_step(event) if self._has_started else None
        if event["event"] in ("layout", "ended"):
            self.losses = {step: loss for step, loss in self.losses.items() if step < event["step"]}
        text = _format_event(event)
        if text is None:
            return None
        if event["event"] == "layout":
            if not self._has_started:
                self.log(f"resuming after step {event['step']}" if event["step"] else "starting from step 0")
            self._has_started = True
            self._layout = f" · {event['pipelines']}x{event['stages']}" if event["workers"] else ""
        if event["event"] == "ended" and event["reason"] == "interrupted" and self.has_stopped_early:
            event["has_stopped_early"] = True
        if event["event"] == "ended":
            event["call_id"] = self.call_id
        if not self._is_worker:
            self._launcher.send({**event, "text": text})
        if text.startswith(_WARNING_PREFIXES) and not self._verbose:
            warnings.warn(text, stacklevel=3)
        return print_message(text) if text.startswith(_REJECTION_PREFIXES) else self.log(text)

    def _on_step(self, event: dict[str, Any]) -> None:
        """Records the loss, and prints progress periodically."""
        if not self.losses:  # exclude the wait for the first workers from the throughput
            self._last_progress = time.monotonic() - event["seconds"]
        loss = self.losses[event["step"]] = math.nan if event["loss"] is None else event["loss"]  # JSON has no NaN
        self._samples += event["samples"]
        now, step, total = time.monotonic(), event["step"] + 1, self.total_steps
        if now - self._last_progress >= _PROGRESS_SECONDS or step == total:
            rate = self._samples / max(now - self._last_progress, 1e-9)
            self.log(f"step {step} of {total} · loss {loss:.4f} · {rate:.0f} samples/s{self._layout}")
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
