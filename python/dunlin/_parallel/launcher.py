"""The file in which a process reports its state to ``dunlin run``; see `crates/runtime/src/launcher/local/`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_report: dict[str, object] = {}


def report_leader(group: int, rank: int, leader: int, *, has_left: bool = False) -> None:
    """Report the `leader` of the group with this ordinal, in which this process has `rank`."""
    _update_report(membership={"group": group, "rank": rank, "leader": leader, "has_left": has_left})


@contextmanager
def reported_as_connecting() -> Iterator[None]:
    """Report that this process waits for the other ranks, so that the launcher stops it if one of them has failed."""
    _update_report(is_connecting=True)
    try:
        yield
    finally:
        _update_report(is_connecting=False)


def _update_report(**fields: object) -> None:
    _report.update(fields)
    if path := os.environ.get("DUNLIN_REPORT_FILE"):
        with suppress(OSError):
            draft = Path(f"{path}.draft")
            draft.write_text(json.dumps(_report))
            draft.replace(path)
