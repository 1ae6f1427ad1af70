"""Connects to the other ranks. This does not need PyTorch, so a rank can connect before it spends seconds on imports.

The group starts only with all ranks, and tolerates failures from then on.
"""

from __future__ import annotations

from .._parallel.group import Group
from .settings import Settings


class _Group(Group):
    """A group whose messages refer to the backend."""

    name = "dunlin"
    rank_name = "rank"
    failure_consequence = (
        "failed; training continues without it, and its share of the data is skipped. Sums and gathered scalars now "
        "estimate its values from those of the other ranks"
    )


def connect(settings: Settings) -> Group:
    """Wait for all ranks of the launcher, and return their group."""
    group = _Group.connect(settings.options, bytes)
    if group is None:
        raise RuntimeError("RANK or WORLD_SIZE is not set; start the script with dunlin run")
    if group.rank != 0:  # The other ranks must live long enough to save their state if rank 0 fails.
        group.member.observe_failures()
    return group
