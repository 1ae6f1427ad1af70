"""The interface between a session and its synchronization strategy."""

from __future__ import annotations

import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from .consistency import DatasetComparison
from .group import Group, Options
from .hooks import Closure
from .replica import Replica
from .sampler import Epoch, Sampler
from .schedulers import Scheduler
from .state import State


class Strategy(ABC):
    """Decides when and what the workers synchronize."""

    def __init__(self, group: Group, replica: Replica, sampler: Sampler, options: Options) -> None:
        self.group, self.replica, self.sampler, self.options = group, replica, sampler, options
        self.datasets = DatasetComparison(group, sampler)
        #: The number of optimizer steps so far.
        self.steps = 0
        #: Whether this is a late joiner whose script has not yet reached the position of the others.
        self.is_catching_up = False
        #: Whether the others have continued without this worker, which rejoins before its next batch.
        self.is_evicted = False
        #: On a late joiner: its learning rate schedulers, each with whether it is at the position of the others.
        self.schedulers = WeakKeyDictionary[Scheduler, bool]()

    @property
    def size(self) -> int:
        """The number of workers, as reported to the script."""
        return len(self.group.members)

    def snapshot(self) -> State:
        """Return what a late joiner needs to know about this strategy."""
        return {"steps": self.steps}

    def catch_up(self, snapshot: State) -> None:
        """Start as a late joiner, from another worker's `snapshot`."""
        self.steps, self.is_catching_up, self.is_evicted = snapshot["steps"], True, False

    @contextmanager
    def surviving_eviction(self) -> Iterator[None]:
        """Let an evicted worker finish its step alone instead of exiting, if it can rejoin afterwards.

        The leader always exits, because its script might save the outdated model.
        """
        try:
            yield
        except SystemExit:
            can_rejoin = self.sampler.is_position_known and self.group.rank != self.group.leader
            if not (can_rejoin and self.group.member.is_evicted()):
                raise
            self.is_evicted = self.is_catching_up = True

    @abstractmethod
    def models_changed(self) -> None:
        """Adapt to a model that was added to the replica or removed from it."""

    @abstractmethod
    def broadcast_initial_state(self) -> None:
        """Check that all workers have joined the same model, and copy the leader's state."""

    @abstractmethod
    def before_batch(self, epoch: Epoch) -> None:
        """Prepare for the next batch of `epoch`, or for its end. Late joiners are admitted here."""

    @abstractmethod
    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        """Prepare an optimizer step, and return the closure that it must use."""

    @abstractmethod
    def after_step(self, optimizer: Optimizer) -> None:
        """Finish an optimizer step."""

    @abstractmethod
    def synchronize(self, *, is_leaving: bool) -> None:
        """Make the replicas identical."""

    def describe_setup(self) -> list[str]:
        """Describe everything that must be the same in all workers at the start."""
        arguments = [f"{name}={getattr(self.options, name)!r}" for name in ("strategy", "transfer", "check_every")]
        # The classes of containers may differ, for example if only some processes wrap a module for profiling.
        leaves = [module for module in self.replica.modules().values() if next(module.children(), None) is None]
        layers = [f"a {type(module).__name__} as layer {index}" for index, module in enumerate(leaves)]
        return [f"left {self.group.ordinal} times before", *arguments, *self.replica.layout(), *layers]

    def _can_admit(self) -> bool:
        """Return whether a worker is waiting to join and could find its position in the script."""
        if not self.group.member.has_pending_join():
            return False
        if not self.sampler.is_position_known:
            warnings.warn(
                "dunlin.join: a process is waiting to join, but can be admitted only while the training loop takes "
                "one batch at a time from flock.loader",
                RuntimeWarning,
                stacklevel=1,
            )
        return self.sampler.is_position_known
