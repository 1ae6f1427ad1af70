"""Simulated machines for `spot.py`. Each is a launcher and its descendants, which are preempted together."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


def free_address() -> str:
    """Returns an unused loopback address."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def process_tree(process: int) -> list[int]:
    """Returns the IDs of a process and all its descendants, oldest first."""
    listing = subprocess.check_output(["ps", "-A", "-o", "pid=", "-o", "ppid="], text=True, timeout=60)
    parents = {int(pid): int(parent) for pid, parent in map(str.split, listing.splitlines())}
    found = [process]
    for ancestor in found:
        found += sorted(child for child, parent in parents.items() if parent == ancestor)
    return found


def send_signal(processes: list[int], signum: signal.Signals) -> None:
    """Sends a signal to each of the processes that still exists."""
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signum)


def kill(machine: subprocess.Popen[str]) -> None:
    """Kills a machine without notice. All its processes are stopped first, so that none can react."""
    processes = process_tree(machine.pid) if machine.poll() is None else []
    send_signal(processes, signal.SIGSTOP)
    send_signal(processes, signal.SIGKILL)
    machine.wait()


class Fleet:
    """One on-demand machine and any number of preemptible ones, which write `ledger.jsonl` to `out`."""

    def __init__(self, out: Path, first: list[str], other: list[str], environment: dict[str, str]) -> None:
        self.out, self._first, self._other, self._environment = out, first, other, environment
        self._machines: list[subprocess.Popen[str]] = []
        self.first = self._start(first, subprocess.PIPE)
        self.others: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Fleet:
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self._machines:
            kill(machine)

    def _start(self, command: list[str], stdout: int) -> subprocess.Popen[str]:
        with self.out.with_suffix(".stderr").open("a") as log:
            self._machines.append(
                subprocess.Popen(command, env=self._environment, stdout=stdout, stderr=log, text=True)
            )
        return self._machines[-1]

    def scale_to(self, machines: int) -> None:
        """Starts machines until `machines` are running."""
        while 1 + len(self.others) < machines:
            self.others.append(self._start(self._other, subprocess.DEVNULL))

    def restart_exited(self) -> int:
        """Restarts launchers that exited on their own, as a service manager would, and returns their number."""
        started = len(self._machines)
        if self.first.poll() is not None:
            self.first = self._start(self._first, subprocess.PIPE)
        machines, self.others = 1 + len(self.others), [machine for machine in self.others if machine.poll() is None]
        self.scale_to(machines)
        return len(self._machines) - started

    def ledger_entries(self, event: str) -> list[dict[str, Any]]:
        """Returns the ledger entries for `event` so far."""
        return ledger_entries(self.out, event)

    def wait_for(self, description: str, condition: Callable[[], object]) -> None:
        """Waits until `condition` holds or the run ends."""
        deadline = time.monotonic() + 300
        while not condition() and self.first.poll() is None:
            if time.monotonic() > deadline:
                raise SystemExit(f"no {description} within 300 s:\n{self.out.with_suffix('.stderr').read_text()}")
            time.sleep(0.05)

    def result(self) -> list[str]:
        """Waits for the run to end and returns the fields of its output."""
        fields = self.first.communicate(timeout=3600)[0].split()
        if self.first.returncode != 0:
            raise SystemExit(
                f"the run exited with code {self.first.returncode}:\n{self.out.with_suffix('.stderr').read_text()}"
            )
        return fields


def ledger_entries(out: Path, event: str) -> list[dict[str, Any]]:
    """Returns the complete entries for `event` in the ledger in `out`."""
    ledger = out / "ledger.jsonl"
    complete = ledger.read_text().split("\n")[:-1] if ledger.exists() else []
    return [line for line in map(json.loads, complete) if line["event"] == event]
