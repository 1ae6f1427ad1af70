"""The reports from which ``dunlin run`` learns the leader. `crates/runtime/src/launcher/local/leader.rs` reads them."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path


def report_leader(group: int, rank: int, leader: int, *, has_left: bool = False) -> None:
    """Report the `leader` of the group with this ordinal, in which this process has `rank`."""
    if path := os.environ.get("DUNLIN_LEADER_REPORT_FILE"):
        with suppress(OSError):
            draft = Path(f"{path}.draft")
            draft.write_text(json.dumps({"group": group, "rank": rank, "leader": leader, "has_left": has_left}))
            draft.replace(path)
