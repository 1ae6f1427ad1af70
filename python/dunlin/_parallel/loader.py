"""`Flock.loader`: a ``DataLoader`` over this process's part of each global batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from threading import current_thread
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from .._worker_log import loading
from .sampler import UNSHUFFLED, Cursor, Epoch
from .session import Session


class Loader:
    """A re-iterable, resumable loader. Each iteration is one epoch."""

    def __init__(
        self,
        session: Session,
        model: nn.Module,
        dataset: Any,
        batch: int,
        shuffle: bool,
        weighted: bool | None,
        seed: int,
        options: dict[str, Any],
    ) -> None:
        _check_arguments(dataset, batch, weighted, options)
        self.dataset, self.batch_size = dataset, int(batch)
        self.drop_last = bool(options.pop("drop_last", False))
        #: Whether the latest batch only repeats other workers' samples, because there were too few for all.
        self.is_padding = False
        self._session, self._shuffle, self._seed, self._options = session, bool(shuffle), int(seed), options
        self._weighted = weighted
        # Merge a tiny last batch into the previous one, because batch normalization cannot train on a single sample.
        self._merges_tail = any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules())
        self._idle_readers = [_Reader(dataset, options)]
        #: The latest epoch, and the one that `set_epoch` or `load_state_dict` has chosen to come next.
        self._latest_epoch: Epoch | None = None
        self._upcoming_epoch: Epoch | None = None
        #: The training epoch whose iteration is in progress.
        self._running_epoch: Epoch | None = None
        self._implicit_iterator: Iterator[Any] | None = None

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch, for the current number of processes.

        During an epoch, this is the number that its loop will have received, so that a script can detect the last one.
        """
        if (epoch := self._running_epoch) is not None and epoch.delivered is not None:
            return epoch.delivered + epoch.cursor.batches_left(len(self._members()))
        return self._new_cursor().batches_left(len(self._members()))

    def __iter__(self) -> Iterator[Any]:
        if self._implicit_iterator is not None:
            iterator, self._implicit_iterator = self._implicit_iterator, None
            return iterator
        epoch = self._start_epoch()
        order = np.arange(len(self.dataset))
        if self._shuffle:
            np.random.default_rng([self._seed, epoch.number]).shuffle(order)
        return self._iterate(epoch, order[self._shard()])

    def __next__(self) -> Any:
        """Return the next batch of one epoch, for scripts that use the loader itself as an iterator."""
        if self._implicit_iterator is None:
            self._implicit_iterator = iter(self)
        return next(self._implicit_iterator)

    def set_epoch(self, epoch: int) -> None:
        """Make the next iteration use the sample order of `epoch`, counted from 0."""
        if not isinstance(epoch, int | np.integer) or epoch < 0:
            raise ValueError(f"set_epoch: epoch={epoch!r}; expected a non-negative integer")
        if self._upcoming_epoch is None or self._upcoming_epoch.number != epoch:
            self._upcoming_epoch = Epoch(self._stream(), 0, int(epoch), self._new_cursor())

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the latest batch. It is valid for any rank and any number of processes."""
        epoch = self._latest_epoch
        if self._upcoming_epoch is not None or epoch is None or epoch.is_finished:
            epoch = self._next_epoch()
        return {
            "stream": epoch.stream,
            "origin": epoch.origin,
            "epoch": epoch.number,
            "position": min(epoch.cursor.position * epoch.cursor.stride, len(self.dataset)),
            "requeued": list(epoch.cursor.requeued),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Make the next iteration continue from the result of `state_dict`."""
        if missing := sorted(self.state_dict().keys() - state.keys()):
            raise ValueError(f"load_state_dict: missing keys {missing}; expected the result of loader.state_dict()")
        if state["stream"] != self._stream():
            raise ValueError(
                f"load_state_dict: the state is for {state['stream']}, but this loader has {self._stream()}; "
                "use the same dataset, shuffle and seed"
            )
        length = len(self.dataset)
        if not 0 <= state["position"] <= length or not all(0 <= sample < length for sample in state["requeued"]):
            raise ValueError(f"load_state_dict: the state has a position outside the dataset of {length} samples")
        cursor = self._new_cursor()
        cursor.position, cursor.requeued = len(range(state["position"])[self._shard()]), list(state["requeued"])
        self._upcoming_epoch = Epoch(state["stream"], state["origin"], state["epoch"], cursor)
        self._upcoming_epoch.delivered = None if state["position"] else 0
        self._implicit_iterator = None

    def _stream(self) -> str:
        return f"{len(self.dataset)} samples " + (f"shuffled with seed {self._seed}" if self._shuffle else UNSHUFFLED)

    def _members(self) -> list[int]:
        """Return the workers among which each batch is split."""
        sampler = self._session.sampler
        return sampler.members if self._session.options.splits_batches else [sampler.rank]

    def _shard(self) -> slice:
        """Return the part of an epoch that `_members` split. Each asynchronous worker has a separate part."""
        sampler = self._session.sampler
        if self._session.options.splits_batches:
            return slice(0, None, 1)
        return slice(sampler.members.index(sampler.rank), None, len(sampler.members))

    def _new_cursor(self) -> Cursor:
        shard = range(len(self.dataset))[self._shard()]
        return Cursor(len(shard), self.batch_size, self.drop_last, self._merges_tail, shard.step)

    def _next_epoch(self) -> Epoch:
        if self._upcoming_epoch is not None:
            return self._upcoming_epoch
        if self._latest_epoch is not None:
            return Epoch(self._stream(), self._latest_epoch.origin, self._latest_epoch.number + 1, self._new_cursor())
        number = self._session.sampler.next_epoch.get(self._stream(), 0)
        return Epoch(self._stream(), number, number, self._new_cursor())

    def _start_epoch(self) -> Epoch:
        counters = self._session.sampler.next_epoch
        if torch.is_grad_enabled():
            epoch = self._latest_epoch = self._next_epoch()
            self._upcoming_epoch = None
            self._session.check_dataset(epoch.stream, self.dataset)
        else:
            # Evaluations must not change the training order, since only some ranks may run them.
            stream = f"{self._stream()}, without gradients"
            number = counters.get(stream, 0) if self._upcoming_epoch is None else self._upcoming_epoch.number
            epoch = Epoch(stream, 0, number, self._new_cursor())
        counters[epoch.stream] = max(counters.get(epoch.stream, 0), epoch.number + 1)
        epoch.script_position = self._session.script_position()
        self._session.begin_epoch(epoch)
        self.batch_size = epoch.cursor.batch  # A late joiner adopts the batch size of the others.
        return epoch

    def _iterate(self, epoch: Epoch, order: NDArray[Any]) -> Iterator[Any]:
        sampler = self._session.sampler
        reader = self._idle_readers.pop() if self._idle_readers else _Reader(self.dataset, self._options)
        planned_for = None
        try:
            while True:
                is_training, is_tracked = torch.is_grad_enabled(), current_thread() is self._session.thread
                if is_tracked:
                    sampler.open(epoch)
                else:
                    self._session.before_background_batch(epoch)
                if is_training and is_tracked:
                    self._session.before_batch(epoch)
                members, cursor = self._members(), epoch.cursor
                if not cursor.batches_left(len(members)):
                    epoch.is_finished = True
                    return
                if planned_for != members:  # A membership change invalidates the prefetched batches.
                    planned_for = members
                    batches = reader.read(partial(_plan, cursor.copy(), members, sampler.rank, order))
                with loading if is_tracked else nullcontext():
                    assignment, batch = cursor.take(members), next(batches)
                self.is_padding = not assignment.get(sampler.rank)
                if is_training and is_tracked:
                    epoch.record(assignment, self._weighted)
                    self._running_epoch = epoch
                if is_training or not self.is_padding:
                    yield batch
        finally:
            if self._running_epoch is epoch:
                self._running_epoch = None
            sampler.close(epoch)
            self._idle_readers.append(reader)


class _BatchSampler:
    """A batch sampler whose plan can be replaced, so that persistent workers can be reused."""

    plan: Callable[[], Iterator[list[int]]]

    def __iter__(self) -> Iterator[list[int]]:
        return self.plan()


class _Reader:
    """A ``DataLoader`` that serves one iteration at a time."""

    def __init__(self, dataset: Any, options: dict[str, Any]) -> None:
        self._sampler = _BatchSampler()
        # A plain TensorDataset can be indexed with a whole batch. A subclass may expect single samples.
        if type(dataset) is TensorDataset and options.get("collate_fn") is None:
            options = {**options, "batch_size": None, "sampler": self._sampler}
        else:
            options = {**options, "batch_sampler": self._sampler}
        self._loader = DataLoader(dataset, **options)

    def read(self, plan: Callable[[], Iterator[list[int]]]) -> Iterator[Any]:
        self._sampler.plan = plan
        batches: Iterator[Any] = iter(self._loader)
        return batches


def _plan(start: Cursor, members: list[int], rank: int, order: NDArray[Any]) -> Iterator[list[int]]:
    """Yield the indices of the remaining batches of `rank`. Without samples, it repeats those of the first worker."""
    cursor = start.copy()
    while cursor.batches_left(len(members)):
        assignment = cursor.take(members)
        yield order[assignment.get(rank) or assignment[members[0]]].tolist()


def _check_arguments(dataset: Any, batch: int, weighted: bool | None, options: dict[str, Any]) -> None:
    advice = "use your own DataLoader with a different shard in each process; the shards may differ in length"
    if isinstance(dataset, IterableDataset) or not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
        raise ValueError(
            f"flock.loader: {type(dataset).__name__} is not a map-style dataset, and an IterableDataset is "
            f"unsupported; {advice}"
        )
    for name in ("sampler", "batch_sampler"):
        if options.get(name) is not None:
            raise ValueError(f"flock.loader: {name}= is unsupported; {advice}")
    if not options.get("in_order", True):
        raise ValueError(f"flock.loader: in_order=False is unsupported; {advice}")
    if not isinstance(batch, int | np.integer) or batch < 1:
        raise ValueError(f"flock.loader: batch={batch!r}; expected a positive integer")
    if not isinstance(weighted, bool | None):
        raise ValueError(f"flock.loader: weighted={weighted!r}; expected True, False or None")
