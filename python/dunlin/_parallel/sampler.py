"""Assigns samples to workers. Every worker computes the whole assignment, so this needs no communication.

A *stream* is a sequence of epochs, identified by a text that describes the dataset's length and how it is shuffled.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakValueDictionary

from .dataset_summary import Summary

#: A global batch: for each rank, positions in the epoch's sample order.
Assignment = dict[int, list[int]]

#: The suffix in the name of a stream that is not shuffled.
UNSHUFFLED = "in order"


@dataclass
class Cursor:
    """A position in an epoch."""

    length: int
    batch: int
    drop_last: bool
    #: Whether a last batch with fewer than two samples per worker is merged into the previous one.
    merges_tail: bool
    #: The cursor covers every `stride`-th sample of the epoch.
    stride: int
    position: int = 0
    #: Samples of failed workers, which are assigned before any new samples.
    requeued: list[int] = field(default_factory=list)

    def copy(self) -> Cursor:
        """Return an independent cursor at the same position."""
        return replace(self, requeued=list(self.requeued))

    @property
    def remaining(self) -> int:
        """The number of unassigned samples."""
        return max(self.length - self.position, 0) + len(self.requeued)

    def batches_left(self, workers: int) -> int:
        """Return the number of remaining global batches."""
        full, tail = divmod(self.remaining, self.batch * workers)
        is_merged = self.merges_tail and full > 0 and tail < 2 * workers
        return full + int(tail > 0 and not self.drop_last and not is_merged)

    def take(self, members: list[int]) -> Assignment:
        """Split the next global batch among `members`."""
        takes_all = self.batches_left(len(members)) == 1 and not self.drop_last
        count = self.remaining if takes_all else self.batch * len(members)
        taken, self.requeued = self.requeued[:count], self.requeued[count:]
        start, self.position = self.position, self.position + count - len(taken)
        taken += range(start, self.position)
        active_workers = min(len(members), max(count // min(self.batch, 2), 1) if self.merges_tail else count)
        offsets = [index * count // active_workers for index in range(len(members) + 1)]
        return {rank: taken[start:end] for rank, (start, end) in zip(members, pairwise(offsets), strict=True)}


class EpochKey(NamedTuple):
    """The identity of an `Epoch`, the same in all processes."""

    stream: str
    origin: int
    number: int
    script_position: str


@dataclass(eq=False)
class Epoch:
    """One iteration over a loader."""

    #: Describes the dataset and its order. Loaders that are recreated for each epoch share a stream.
    stream: str
    #: The number of the loader's first epoch, which distinguishes loaders of the same stream.
    origin: int
    number: int
    cursor: Cursor
    #: Global batches whose gradients have not been synchronized yet.
    in_flight: list[Assignment] = field(default_factory=list)
    #: Each rank's part of the latest global batch, relative to an even split.
    weights: dict[int, float] = field(default_factory=dict)
    #: Whether `weights` assume a mean over samples although the script has not asked for that.
    assumes_mean: bool = False
    #: The number of batches fetched since the last backward pass.
    fetched: int = 0
    is_finished: bool = False
    #: The script's loops around this iteration. Scripts may reuse a `number`, or count from a checkpoint's epoch.
    script_position: str = ""
    #: The number of batches that this process has received, or `None` if the iteration continues a saved one.
    delivered: int | None = 0

    @property
    def key(self) -> EpochKey:
        """The identity of this epoch."""
        return EpochKey(self.stream, self.origin, self.number, self.script_position)

    def record(self, assignment: Assignment, weighted: bool | None) -> None:
        """Note that a global batch was fetched with gradients enabled."""
        sizes = {rank: min(len(part), 1) if weighted is False else len(part) for rank, part in assignment.items()}
        total = sum(sizes.values())
        self.weights = {rank: size * len(sizes) / total for rank, size in sizes.items()}
        self.assumes_mean = weighted is None
        self.in_flight.append(assignment)
        self.fetched += 1
        if self.delivered is not None:
            self.delivered += 1


class Sampler:
    """The state that all loaders of a process share."""

    def __init__(self, rank: int, members: list[int]) -> None:
        self.rank = rank
        #: The workers that receive samples.
        self.members = members
        #: For each stream, the epoch at which a new loader starts.
        self.next_epoch: dict[str, int] = {}
        #: For each stream, the summary of its first training dataset. It is empty if the workers' datasets differ.
        self.datasets: dict[str, Summary] = {}
        #: The keys of the epochs that have supplied a backward pass.
        self.trained: set[EpochKey] = set()
        #: The number of batches that have supplied a backward pass.
        self.batches = 0
        #: The epochs that supplied the latest backward pass.
        self.current: list[Epoch] = []
        #: Each rank's factor for the gradients of the latest backward pass. It is empty if all count equally.
        self.weights: dict[int, float] = {}
        #: Whether any weights so far have assumed a mean over samples; see `Epoch.assumes_mean`.
        self.assumes_mean = False
        #: Whether a background thread fetched the latest batch. Such batches are not tracked.
        self.is_in_background = False
        # This dictionary is replaced rather than modified, because a background thread may close an epoch.
        self._open = WeakValueDictionary[int, Epoch]()
        #: For each stream, how many batches the script fetches ahead of its backward passes.
        self._lookahead: dict[str, int] = {}

    @property
    def weight(self) -> float:
        """This worker's factor for the gradients of the latest backward pass."""
        return self.weights.get(self.rank, 0.0) if self.weights else 1.0

    @property
    def is_uneven(self) -> bool:
        """Whether `weight` differs between workers."""
        return bool(self.weights)

    def restart(self, rank: int, members: list[int]) -> list[Epoch]:
        """Continue with a new `rank`, and return the open epochs. The others have reassigned their latest batches."""
        self.rank, self.members = rank, members
        for epoch in self._open.values():
            epoch.in_flight = []
        return list(self._open.values())

    def open(self, epoch: Epoch) -> None:
        """Track `epoch`. Batches taken from an earlier iteration, such as a preview, do not count as prefetched."""
        self.is_in_background = False
        if id(epoch) in self._open:
            return
        for other in self._open.values():
            if other.stream == epoch.stream:
                other.fetched = min(other.fetched, 1)
        self._open = WeakValueDictionary({**self._open, id(epoch): epoch})

    def close(self, epoch: Epoch) -> None:
        """Stop tracking `epoch`."""
        if id(epoch) in self._open:
            self._open = WeakValueDictionary({key: other for key, other in self._open.items() if other is not epoch})
            self.current = [other for other in self.current if other is not epoch]

    def begin_backward(self, *, accumulates: bool = False) -> None:
        """Attribute a backward pass to the batches fetched since the previous one, and set `weight`.

        If the attribution is ambiguous, all workers count equally, as under DistributedDataParallel.
        A caller that sees only optimizer steps sets `accumulates`: several batches then do not indicate prefetching.
        """
        self.batches += any(epoch.fetched for epoch in self._open.values())
        current = self.current = [epoch for epoch in self._open.values() if epoch.fetched] or self.current
        for epoch in current:
            self._lookahead.setdefault(epoch.stream, 0 if accumulates else epoch.fetched - 1)
            self.trained.add(epoch.key)
            if epoch.fetched > 1 and not accumulates:
                epoch.weights = dict.fromkeys(epoch.weights, 1.0)
            epoch.fetched = 0
        weights = current[0].weights if self.is_position_known else {}
        is_shared = all(epoch.weights == weights for epoch in current)
        self.weights = weights if is_shared and any(weight != 1 for weight in weights.values()) else {}
        self.assumes_mean |= self.is_uneven and any(epoch.assumes_mean for epoch in current)

    @property
    def is_position_known(self) -> bool:
        """Whether the latest backward pass used the latest batch of a `Flock.loader`."""
        return bool(self.current) and not any(self._lookahead[epoch.stream] for epoch in self.current)

    def describe_batches(self) -> list[str]:
        """Describe the global batches of the latest backward pass."""
        return [
            f"position {epoch.cursor.position} of {epoch.stream} (batch={epoch.cursor.batch})"
            + ("" if epoch.stream.endswith(UNSHUFFLED) else f" in epoch {epoch.number}")
            for epoch in self.current
        ]

    def commit(self, contributors: list[int]) -> None:
        """Note that the gradients of `contributors` were synchronized, and requeue the samples of other workers."""
        self.members = contributors
        for epoch in self._open.values():
            for assignment in epoch.in_flight:
                for rank in sorted(assignment.keys() - set(contributors)):
                    epoch.cursor.requeued += assignment.pop(rank)
            lookahead = self._lookahead.get(epoch.stream, 0)
            epoch.in_flight = epoch.in_flight[-lookahead:] if lookahead else []

    def cursors(self) -> dict[EpochKey, Cursor]:
        """Return the positions at which a late joiner must resume."""
        return {epoch.key: epoch.cursor for epoch in self._open.values() if epoch.key in self.trained}
