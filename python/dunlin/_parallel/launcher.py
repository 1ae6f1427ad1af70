"""The files in which a process reports its state to ``dunlin run``. `crates/runtime/src/launcher/local/` reads them."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def report_leader(group: int, rank: int, leader: int, *, has_left: bool = False) -> None:
    """Report the `leader` of the group with this ordinal, in which this process has `rank`."""
    if path := os.environ.get("DUNLIN_LEADER_REPORT_FILE"):
        with suppress(OSError):
            draft = Path(f"{path}.draft")
            draft.write_text(json.dumps({"group": group, "rank": rank, "leader": leader, "has_left": has_left}))
            draft.replace(path)


@contextmanager
def reported_as_connecting() -> Iterator[None]:
    """Report that this process waits for the other ranks, so that the launcher stops it if one of them has failed."""
    path = os.environ.get("DUNLIN_CONNECTING_FILE", "")
    with suppress(OSError), open(path, "w"):
        pass
    try:
        yield
    finally:
        with suppress(OSError):
            os.remove(path)
