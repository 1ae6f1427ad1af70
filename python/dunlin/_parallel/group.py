"""The process group of `dunlin.join`. Its collectives run in transactions that are retried if a worker fails."""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, NoReturn, TypeVar

import numpy as np
from numpy.typing import NDArray

from .._core import Member

T = TypeVar("T")

#: A worker's description of the operation that it is about to perform. It always has a ``rank``.
Header = dict[str, Any]

_MAX_TIMEOUT = 365 * 24 * 3600


@dataclass(frozen=True)
class Options:
    """The arguments of `dunlin.join`."""

    strategy: str
    transfer: str
    min_workers: int
    seed: int
    timeout: float
    check_every: int

    def __post_init__(self) -> None:
        if not isinstance(self.timeout, int | float) or not 0 < self.timeout <= _MAX_TIMEOUT:
            raise ValueError(f"join: timeout={self.timeout!r}; expected a positive number of seconds, at most a year")
        if not isinstance(self.check_every, int) or self.check_every < 0:
            raise ValueError(f"join: check_every={self.check_every!r}; expected a number of steps, or 0 for no checks")

    @property
    def splits_batches(self) -> bool:
        """Whether the workers must take equally many steps, and therefore split every global batch."""
        return self.strategy.startswith(("allreduce", "gossip:pairs", "auto"))


class Interrupted(Exception):
    """A membership change has interrupted the current transaction."""


class Mismatch(Exception):
    """The workers disagree. Every worker raises this at the same point of a transaction."""


class Group:
    """The connection to the other workers."""

    _count: ClassVar[int] = 0

    def __init__(self, member: Member) -> None:
        #: The number of groups that this process joined before this one. A replacement process starts again from 0.
        self.ordinal, Group._count = Group._count, Group._count + 1
        #: The Rust object that performs the communication.
        self.member = member
        self.rank = member.id()
        self.error: str | None = None
        self._warned: set[str] = set()
        #: The ranks in the group.
        self.members: list[int] = []
        self.refresh()
        #: The participants of the latest transaction. All workers agree on them, whereas a worker that was slow to
        #: commit may already see the next change in `members`.
        self.participants = self.members

    @classmethod
    def connect(cls, options: Options, snapshot: Callable[[], bytes]) -> Group | None:
        """Connect to the workers that a launcher has started. Rank 0 sends `snapshot()` to late joiners."""
        timeout = timedelta(seconds=options.timeout)
        member = Member.join(options.strategy, options.transfer, options.seed, options.min_workers, timeout, snapshot)
        return None if member is None else cls(member)

    def refresh(self) -> None:
        """Read the membership, which any communication may have changed."""
        # Each view is one membership: the step from which it applies, and its ranks.
        step, views = self.member.views()
        self.generation = len(views)
        failed, self.members = sorted(set(self.members) - set(views[-1][1])), views[-1][1]
        for rank in failed if self.rank == 0 else []:
            logging.getLogger("dunlin").warning(
                "dunlin.join: rank %d failed or exited without leave(); training continues without it. "
                "Its remaining samples are skipped unless they come from flock.loader",
                rank,
            )
        self.late_joiners = {rank for _, members in views for rank in members} - set(views[0][1])
        # Workers that do not communicate at every step apply a change at an agreed later step.
        self.members_at_step = [members for since, members in views if since <= step][-1]

    def transaction(self, collectives: Callable[[], T]) -> T:
        """Repeat `collectives` until it completes on all surviving workers. Apply its result only afterwards."""
        if self.error is not None:
            raise RuntimeError(self.error)
        while True:
            try:
                result = collectives()
            except Interrupted:
                self._commit()
            except Mismatch as mismatch:
                if self._commit():
                    self.member.leave()
                    self.fail(str(mismatch))
            else:
                if self._commit():
                    return result

    def fail(self, reason: str) -> NoReturn:
        """Disconnect and raise. Later transactions raise too, so that catching the error cannot hide it."""
        self.error = f"dunlin.join: {reason}"
        self.member.abort()
        raise RuntimeError(self.error) from None

    def warn_once(self, topic: str, message: str) -> None:
        """Issue the first warning about `topic`, unless this worker is alone."""
        if len(self.participants) > 1 and topic not in self._warned:
            self._warned.add(topic)
            warnings.warn(f"dunlin.join: {message}", RuntimeWarning, stacklevel=1)

    def gather(self, data: bytes) -> list[bytes]:
        """Return every worker's `data`, in the order of `members`."""
        gathered = self.member.all_gather(data)
        if gathered is None:
            raise Interrupted
        return gathered

    def gather_headers(self, **fields: Any) -> list[Header]:
        """Return every worker's `fields` and rank."""
        return [json.loads(data) for data in self.gather(json.dumps({"rank": self.rank, **fields}).encode())]

    def broadcast(self, source: int, produce: Callable[[], bytes]) -> bytes | None:
        """Return the result of `produce()` on rank `source`. That rank itself gets ``None``."""
        if self.rank != source:
            return self.gather(b"")[self.members.index(source)]
        self.gather(produce() if len(self.members) > 1 else b"")
        return None

    def sum(self, values: NDArray[Any], residuals: NDArray[np.float32] | None = None) -> None:
        """Sum `values` in place: exactly, or in the transfer format if there are `residuals` for error feedback."""
        if residuals is not None:
            completed = self.member.sum_quantized(values, residuals)
        elif values.dtype == np.float64:
            completed = self.member.sum_f64(values)
        else:
            completed = self.member.sum_f32(values)
        if not completed:
            raise Interrupted

    def _commit(self) -> bool:
        committed = self.member.commit()
        self.participants = self.members
        self.refresh()
        return committed
