"""Machines for `spot.py`: each is a launcher with all that it starts, and is taken away as a whole."""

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


def address() -> str:
    """A free one on loopback."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def family(process: int) -> list[int]:
    """A process and all beneath it, the older first."""
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(stat.parent.name)] = int(stat.read_text().rsplit(")", 1)[1].split()[1])
    found = [process]
    for each in found:
        found += sorted(child for child, parent in parents.items() if parent == each)
    return found


def tell(processes: list[int], what: signal.Signals) -> None:
    """Sends a signal to those of them that are left."""
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, what)


def kill(machine: subprocess.Popen[str]) -> None:
    """Without a last word: all stand still before the first ends."""
    processes = family(machine.pid) if machine.poll() is None else []
    tell(processes, signal.SIGSTOP)
    tell(processes, signal.SIGKILL)
    machine.wait()


class Fleet:
    """One machine that stays and others that come and go, which keep `ledger.jsonl` in `out`."""

    def __init__(self, out: Path, first: list[str], other: list[str], environment: dict[str, str]) -> None:
        self.out, self._first, self._other, self._environment = out, first, other, environment
        self._all: list[subprocess.Popen[str]] = []
        self.first = self._start(first, subprocess.PIPE)
        self.others: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Fleet:
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self._all:
            kill(machine)

    def _start(self, command: list[str], stdout: int) -> subprocess.Popen[str]:
        with self.out.with_suffix(".said").open("a") as said:
            self._all.append(subprocess.Popen(command, env=self._environment, stdout=stdout, stderr=said, text=True))
        return self._all[-1]

    def fill(self, machines: int) -> None:
        """Starts machines until there are so many."""
        while 1 + len(self.others) < machines:
            self.others.append(self._start(self._other, subprocess.DEVNULL))

    def revive(self) -> int:
        """Starts those launchers again that have ended by themselves, as a service manager would; says how many."""
        started = len(self._all)
        if self.first.poll() is not None:
            self.first = self._start(self._first, subprocess.PIPE)
        machines, self.others = 1 + len(self.others), [each for each in self.others if each.poll() is None]
        self.fill(machines)
        return len(self._all) - started

    def lines(self, event: str) -> list[dict[str, Any]]:
        """Those of the ledger so far that tell of such an event."""
        return lines(self.out, event)

    def until(self, what: str, is_so: Callable[[], object]) -> None:
        """Waits for something, or for the end of the run."""
        end = time.monotonic() + 300
        while not is_so() and self.first.poll() is None:
            if time.monotonic() > end:
                raise SystemExit(f"no {what} within 300 s:\n{self.out.with_suffix('.said').read_text()}")
            time.sleep(0.05)

    def result(self) -> list[str]:
        """What the program prints in the end."""
        words = self.first.communicate(timeout=3600)[0].split()
        if self.first.returncode != 0:
            raise SystemExit(f"ended with {self.first.returncode}:\n{self.out.with_suffix('.said').read_text()}")
        return words


def lines(out: Path, event: str) -> list[dict[str, Any]]:
    """The whole lines of the ledger in `out` that tell of such an event."""
    ledger = out / "ledger.jsonl"
    whole = ledger.read_text().split("\n")[:-1] if ledger.exists() else []
    return [line for line in map(json.loads, whole) if line["event"] == event]
