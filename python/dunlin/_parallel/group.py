"""The process group of `dunlin.join`. Its collectives run in transactions that are retried if a worker fails."""

from __future__ import annotations

import json
import logging
import math
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any, ClassVar, NoReturn, TypeVar

import numpy as np
from numpy.typing import NDArray

from .._core import Member
from .._messages import translate
from .._worker_log import waiting
from . import forks, stalls
from .background import BackgroundThread
from .launcher import report_leader, reported_as_connecting

T = TypeVar("T")

#: A worker's description of the operation that it is about to perform. It always has a ``rank``.
Header = dict[str, Any]
#: The input and the output of a reduction. Without an input, the output is reduced in place.
Segment = tuple[NDArray[Any] | None, NDArray[Any]]

_MAX_TIMEOUT = 365 * 24 * 3600
#: The exit code after which a launcher replaces a process.
FAILURE_EXIT_CODE = 4
_LOG = logging.getLogger("dunlin")
#: The exponent of the largest power of two in half precision.
_MAX_F16_EXPONENT = 15


@dataclass(frozen=True)
class Options:
    """The arguments of `dunlin.join`."""

    strategy: str
    transfer: str
    min_workers: int
    seed: int
    timeout: float
    check_every: int
    coordinator: str | None

    def __post_init__(self) -> None:
        if not isinstance(self.timeout, int | float) or not 0 < self.timeout <= _MAX_TIMEOUT:
            raise ValueError(f"join: timeout={self.timeout!r}; expected a positive number of seconds, at most a year")
        if not isinstance(self.check_every, int) or self.check_every < 0:
            raise ValueError(f"join: check_every={self.check_every!r}; expected a number of steps, or 0 for no checks")
        if not isinstance(self.coordinator, str | None):
            raise ValueError(f"join: coordinator={self.coordinator!r}; expected a URL such as 'etcd://HOST:2379/NAME'")

    @cached_property
    def splits_batches(self) -> bool:
        """Whether the workers must take equally many steps, and therefore split every global batch."""
        return Member.describe_strategy(self.strategy)[0]

    @cached_property
    def interval(self) -> int | None:
        """The optimizer steps between two averages of local SGD or DiLoCo, or ``None`` for other strategies."""
        return Member.describe_strategy(self.strategy)[1]

    @cached_property
    def is_diloco(self) -> bool:
        """Whether the strategy is local SGD with an outer optimizer."""
        return self.interval is not None and not self.strategy.startswith("local:")

    @cached_property
    def averages_changes(self) -> bool:
        """Whether the strategy averages the changes since its latest round, which must not include a load."""
        return self.is_diloco or self.strategy == "auto" or (self.interval is not None and self.transfer != "f32")


class Interrupted(Exception):
    """A membership change has interrupted the current transaction."""


class Mismatch(Exception):
    """The workers disagree. Every worker raises this at the same point of a transaction."""


class Group:
    """The connection to the other workers."""

    #: The words with which messages name the interface and a process, and describe a failure.
    name: ClassVar[str] = "dunlin.join"
    rank_name: ClassVar[str] = "flock.rank"
    failure_consequence: ClassVar[str] = (
        "failed or exited without leave(); training continues without it. "
        "Its remaining samples are skipped unless they come from flock.loader"
    )

    _count: ClassVar[int] = 0

    def __init__(self, member: Member, timeout: float) -> None:
        #: The number of groups that this process joined before this one. A replacement process starts again from 0.
        self.ordinal, Group._count = Group._count, Group._count + 1
        #: The Rust object that performs the communication.
        self.member = member
        self.rank = member.id()
        self.error: str | None = None
        self._warned: set[str] = set()
        #: The ranks in the group.
        self.members: list[int] = []
        #: The number of memberships so far.
        self.generation = 0
        self._resources = ExitStack()
        #: Runs the collectives that overlap with a backward pass.
        self.background = BackgroundThread("dunlin-overlap")
        self._resources.callback(self.background.stop)
        self.watchdog = stalls.StallReporter(f"{self.rank_name} {self.rank}", timeout)
        self._resources.enter_context(self.watchdog)
        self.watchdog.arm()
        forks.end_loader_workers_with_parent()
        member.set_stall_warning(self._warn_about_stall)
        self.refresh()
        #: The participants of the latest transaction. All workers agree on them, whereas a worker that was slow to
        #: commit may already see the next change in `members`.
        self.participants = self.members

    @classmethod
    def connect(cls, options: Options, snapshot: Callable[[], bytes]) -> Group | None:
        """Connect to the workers that a launcher has started. Late joiners receive one worker's `snapshot()`."""
        timeout = timedelta(seconds=options.timeout)
        settings = (options.strategy, options.transfer, options.seed, options.min_workers, timeout, options.coordinator)
        try:
            with reported_as_connecting():
                member = Member.join(*settings, snapshot)
        except ValueError as error:
            error.args = (translate(str(error), compression="transfer", coordinator="coordinator"),)
            raise
        return None if member is None else cls(member, options.timeout)

    def rejoin(self) -> None:
        """Join again after an eviction, as a late joiner with a new rank. Exit if that is impossible."""
        try:
            self.member.rejoin()
        except RuntimeError as error:
            _LOG.error("%s: %s %d cannot rejoin: %s", self.name, self.rank_name, self.rank, error)
            raise SystemExit(FAILURE_EXIT_CODE) from None
        previous, self.rank, self.members, self.generation = self.rank, self.member.id(), [], 0
        _LOG.warning("%s: %s %d has rejoined as %d", self.name, self.rank_name, previous, self.rank)
        self.watchdog.rename(f"{self.rank_name} {self.rank}")
        self.refresh()
        self.participants = self.members

    @property
    def leader(self) -> int:
        """The lowest rank, which has been in the group longest."""
        return min(self.members)

    def refresh(self) -> None:
        """Read the membership, which any communication may have changed."""
        # Each view is one membership: the step from which it applies, and its ranks.
        step, views = self.member.views()
        failed, self.members = sorted(set(self.members) - set(views[-1][1])), views[-1][1]
        if self.generation != len(views):
            self.generation = len(views)
            self.watchdog.introduce()
            report_leader(self.ordinal, self.rank, self.leader)
        for rank in failed if self.rank == self.leader else []:
            _LOG.warning("%s: %s %d %s", self.name, self.rank_name, rank, self.failure_consequence)
        self.has_had_peers = any(len(members) > 1 for _, members in views)
        self.late_joiners = {rank for _, members in views for rank in members} - set(views[0][1])
        # Workers that do not communicate at every step apply a change at an agreed later step.
        self.members_at_step = sorted([members for since, members in views if since <= step][-1])

    def transaction(self, collectives: Callable[[], T]) -> T:
        """Repeat `collectives` until it completes on all surviving workers. Apply its result only afterwards."""
        if self.error is not None:
            raise RuntimeError(self.error)
        while True:
            try:
                with waiting:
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
        self.error = f"{self.name}: {reason}"
        self.close()
        raise RuntimeError(self.error) from None

    def close(self) -> None:
        """Disconnect without waiting. Unless this worker has left, the others treat that as a failure."""
        self.member.abort()
        self._resources.close()

    def warn_once(self, topic: str, message: str, *, even_if_alone: bool = False) -> None:
        """Issue the first warning about `topic`, by default only if there are other workers."""
        if (even_if_alone or len(self.participants) > 1) and topic not in self._warned:
            self._warned.add(topic)
            warnings.warn(f"{self.name}: {message}", RuntimeWarning, stacklevel=1)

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

    def sum(self, values: NDArray[Any]) -> None:
        """Sum `values` in place."""
        self.reduce([(None, values)], is_mean=False)

    def sum_quantized(
        self, values: NDArray[np.float32], sizes: list[int], previous: list[NDArray[np.float32] | None], bound: float
    ) -> list[NDArray[np.float32]]:
        """Sum `values`, which are tensors of these `sizes`, in place and in the transfer format.

        Adds the `previous` residual of each tensor, and returns the new ones. All workers pass the same `bound` on
        the sum.
        """
        residuals = np.zeros_like(values)
        parts = np.split(residuals, np.cumsum(sizes[:-1], dtype=int))
        for part, residual in zip(parts, previous, strict=True):
            if residual is not None:
                part[:] = residual
        # ``f16`` would clamp the gradients that GradScaler has scaled. Scaling by a power of two is exact.
        excess = math.frexp(bound)[1] - _MAX_F16_EXPONENT
        scaled = [values, residuals] if excess > 0 else []
        for array in scaled:
            array *= 2.0**-excess
        if not self.member.sum_quantized(values, residuals):
            raise Interrupted
        for array in scaled:
            array *= 2.0**excess
        np.nan_to_num(residuals, copy=False, posinf=0, neginf=0)
        return parts

    def reduce(self, segments: list[Segment], *, is_mean: bool) -> None:
        """Sum or average `segments` of one type in a single collective."""
        reduce = self.member.reduce_f64 if segments[0][1].dtype == np.float64 else self.member.reduce_f32
        if not reduce(segments, is_mean):
            raise Interrupted

    def _warn_about_stall(self, warning: str) -> None:
        """Log a warning that every waiting worker receives, on the leader unless that has stalled itself."""
        if self.rank == self.leader or stalls.describe(f"{self.rank_name} {self.leader}") in warning:
            _LOG.warning("%s: %s", self.name, warning)

    def _commit(self) -> bool:
        with waiting:
            committed = self.member.commit()
        self.participants = self.members
        self.refresh()
        return committed
