"""The log that each process of `dunlin.join` writes for `dunlin ui`. `crates/report/src/join_log.rs` reads it.

Every process writes its own file, so logging needs no communication and survives the failure of any other process.
"""

from __future__ import annotations

import json
import logging
import math
import os
import resource
import socket
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, SupportsFloat

_FORMAT = 1
#: The shortest time between two records, in seconds. It grows with the age of the run up to the second value.
_INTERVAL = (0.25, 5.0)
_INTERVAL_PER_SECOND = 1 / 2000
_LOG = logging.getLogger("dunlin")


class Stopwatch:
    """A context manager that accumulates the time spent in it. Nested uses count once."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._depth = 0
        self._start = 0.0

    def __enter__(self) -> None:
        if self._depth == 0:
            self._start = time.perf_counter()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            self.seconds += time.perf_counter() - self._start


#: The time that this process has spent waiting for the others or communicating, and loading batches.
waiting, loading = Stopwatch(), Stopwatch()

#: A function that returns this process's rank, the ranks in its group, and the group's steps if it counts them.
Membership = Callable[[], tuple[int, list[int], int | None]]


def prepare_directory(out: str | os.PathLike[str]) -> Path:
    """Creates and returns the directory for the logs in the run directory `out`."""
    if "://" in os.fspath(out):
        raise ValueError(f"join: out={out!r}; expected a local or shared directory, not a URL")
    if any(Path(out, name).exists() for name in ("events.jsonl", "ledger.jsonl")):
        raise ValueError(f"join: out={os.fspath(out)!r} contains another kind of run; choose another directory")
    directory = Path(out, "workers").absolute()
    directory.mkdir(parents=True, exist_ok=True)
    return directory


class WorkerLog:
    """The log of this process. A failure to write it never stops training."""

    def __init__(
        self, directory: Path, membership: Membership, total_steps: int | None, settings: Mapping[str, object]
    ) -> None:
        self._directory, self._membership = directory, membership
        self._description = {
            "format": _FORMAT,
            "host": socket.gethostname(),
            "total_steps": total_steps,
            "settings": {name: str(value) for name, value in settings.items()},
        }
        self._values: defaultdict[str, list[Any]] = defaultdict(list)
        self._steps = 0
        self._has_warned = False
        self._start(membership()[0])

    def _start(self, rank: int) -> None:
        self._rank, self._origin = rank, (waiting.seconds, loading.seconds)
        self._members: list[int] | None = None
        self._started_at = self._written_at = time.monotonic()
        self._write(event="joined", rank=rank, **self._description)

    def add_metrics(self, metrics: Mapping[str, SupportsFloat]) -> None:
        """Adds values to the next record. Tensors are read only then, so that a GPU need not wait in every step."""
        for name, value in metrics.items():
            self._values[name].append(value.detach() if hasattr(value, "detach") else value)
        self._write_if_due()

    def count_step(self) -> None:
        """Records an optimizer step."""
        self._steps += 1
        self._write_if_due()

    def close(self) -> None:
        """Records that this process has finished."""
        self._write(event="left")

    def _write_if_due(self) -> None:
        now = time.monotonic()
        interval = min(max(_INTERVAL[0], (now - self._started_at) * _INTERVAL_PER_SECOND), _INTERVAL[1])
        if now - self._written_at >= interval:
            self.write_progress()

    def write_progress(self) -> None:
        """Writes the totals so far, and the mean of each metric since the last record."""
        rank, members, steps = self._membership()
        if rank != self._rank:  # The process has rejoined after an eviction.
            self._start(rank)
        means = {name: sum(map(float, values)) / len(values) for name, values in self._values.items()}
        self._values.clear()
        self._written_at = time.monotonic()
        peak_rss = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        self._write(
            event="progress",
            steps=self._steps if steps is None else steps,
            wait_seconds=waiting.seconds - self._origin[0],
            load_seconds=loading.seconds - self._origin[1],
            peak_rss_mb=peak_rss / (2**20 if sys.platform == "darwin" else 2**10),
            members=None if members == self._members else members,  # A large group would dominate the log.
            metrics={name: mean if math.isfinite(mean) else None for name, mean in means.items()},
        )
        self._members = None if self._has_warned else list(members)

    def _write(self, **record: object) -> None:
        # An earlier process with this rank may have been killed in the middle of a line.
        start = "\n" if record["event"] == "joined" else ""
        try:
            # Closing the file makes the record visible to other hosts on NFS.
            with open(self._directory / f"rank-{self._rank}.jsonl", "a", encoding="utf-8") as file:
                file.write(start + json.dumps({**record, "at": time.time()}) + "\n")
        except OSError as error:
            if not self._has_warned:
                _LOG.warning("dunlin.join: cannot write the log for the dashboard: %s; training continues", error)
            self._has_warned = True
