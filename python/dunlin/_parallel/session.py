"""The life cycle of a process in a job: joining, joining late, and leaving.

A late joiner runs the script from its start. Its loaders skip the epochs that the others have finished, and it loads
another worker's snapshot when it reaches the epoch that they are in. A worker that was evicted after a pause or a
disconnection becomes a late joiner at its next batch.
"""

from __future__ import annotations

import atexit
import logging
import os
from threading import current_thread
from typing import Any, ClassVar, NoReturn

from torch import nn
from torch.optim import Optimizer

from .._stdio import flush_or_discard
from .._torch_state import dumps, loads
from . import averaging, consistency, counters, dataset_summary, loops, outside_modules, replica, schedulers, state
from .allreduce import AllReduce
from .group import FAILURE_EXIT_CODE, Group, Options
from .hooks import Closure, StepHooks
from .launcher import report_leader
from .sampler import Cursor, Epoch, EpochKey, Sampler
from .strategy import Strategy

_POSITION_NOT_FOUND = (
    "this process joined late and did not reach the epoch that the others are in, with {}; "
    "it must iterate over flock.loader with the same dataset and seed, in the same sequence as they did, "
    "loop over epochs instead of counting steps, and call set_epoch() if it starts from a checkpoint"
)
_AMBIGUOUS_OPTIMIZERS = (
    "several {} optimizers have the same parameters, so this late joiner has given all of them the state of the one "
    "that stepped last. That is wrong if the script uses more than one; keep each in a variable of the training loop"
)
_UNMATCHED_BUFFER = (
    "this process joined late, and the others have created or removed buffer {} during training. That is not copied, "
    "so it trains differently unless the script repeats the change exactly. Register the buffer as a tensor from the "
    "start, and keep it"
)
_OUTDATED_MODULE = (
    "this process joined late, and its layer {} outside the joined models has other weights than on the other "
    "processes. If the loss uses that module, or the script saves it, as with a teacher or a moving average, the "
    "result is wrong; join an nn.ModuleList that holds it and the model"
)
_LAGGING_COUNTERS = (
    "this process joined late, so its counters lag behind those of the other processes: {}. If the loss depends on "
    "one of them, the result is wrong; keep it in a buffer of the model"
)
_SHARDED_OPTIMIZER = (
    "ZeroRedundancyOptimizer is unsupported, because every process needs the whole optimizer state to survive the "
    "failure of another; use its optimizer_class directly"
)
#: The variables in which launchers count the restarts of a process or job.
_RESTART_VARIABLES = ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT")


def _warn_if_restarted() -> None:
    """Log a warning if a launcher has restarted this process. Call it if no other process has sent its state."""
    if counts := [f"{name}={os.environ[name]}" for name in _RESTART_VARIABLES if os.environ.get(name, "0") != "0"]:
        logging.getLogger("dunlin").warning(
            "dunlin.join: the job has been restarted (%s), and no process holds its training state; training starts "
            "from scratch unless the script loads a checkpoint",
            ", ".join(counts),
        )


def _warn_if_lagging(group: Group, paths: list[str]) -> None:
    if names := ", ".join(paths):
        group.warn_once(f"lagging {names}", _LAGGING_COUNTERS.format(names))


class Session:
    """The state that all joined models of a process share. It has no strategy while the process is alone."""

    #: The reason why this process cannot join, if another mechanism already synchronizes it.
    conflict: ClassVar[str | None] = None
    _connected_session: ClassVar[Session | None] = None

    def __init__(self, options: Options) -> None:
        self.options = options
        self.replica = replica.Replica()
        self._strategy: Strategy | None = None
        #: The thread of the training loop: the caller of `join`, and later of the optimizer.
        self.thread = current_thread()
        # On a late joiner: the others' state, the epochs to skip, and the epochs to resume.
        self._snapshot: state.State = {}
        self._skipped_epochs: set[EpochKey] = set()
        self._cursors: dict[EpochKey, Cursor] = {}
        self._schedules = counters.ScheduleDetector({}, {})
        #: The description of the first model and the options, with which late joiners must agree.
        self._setup: list[str] = []
        self._was_leader = True
        #: The loops around `join`, which may differ between processes.
        self._outer_loops = loops.active_loops()
        group = Group.connect(options, self._take_snapshot)
        if group is None:
            if (size := replica.torch_world_size()) > 1:
                raise RuntimeError(
                    f"dunlin.join: torch.distributed has {size} processes, but no launcher was detected, so each "
                    "would train alone; set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT in every process"
                )
            self.sampler = Sampler(0, [0])
            _warn_if_restarted()
            return
        self.sampler = Sampler(group.rank, self._batch_members(group))
        averaging_class = averaging.Diloco if options.is_diloco else averaging.Averaging
        strategy_class = AllReduce if options.strategy == "allreduce" else averaging_class
        self._strategy = strategy_class(group, self.replica, self.sampler, options)
        self._receive_snapshot(self._strategy)
        if group.ordinal == 0 and self.is_leader and not self._strategy.is_catching_up:
            _warn_if_restarted()
        self._step_hooks = StepHooks(self._before_step, self._after_step)
        Session._connected_session = self
        atexit.register(self._fail_if_evicted)

    @classmethod
    def join(cls, model: nn.Module, optimizer: Optimizer, options: Options) -> tuple[Session, int]:
        """Add `model` to this process's session, connecting if necessary. Return the session and the model's ID."""
        if cls.conflict is not None:
            raise RuntimeError(f"dunlin.join: {cls.conflict}")
        replica.check_supported(model, optimizer)
        if options.strategy != "allreduce":
            averaging.check_supported(model, options.strategy)
        if cls._connected_session is not None and cls._connected_session._has_failed:
            cls._connected_session._close()
        if cls._connected_session is not None:
            cls._connected_session._check_shareable(options)
        session = cls._connected_session or cls(options)
        return session, session._add(model, optimizer)

    @property
    def size(self) -> int:
        """The number of connected workers."""
        return 1 if self._strategy is None else self._strategy.size

    @property
    def is_leader(self) -> bool:
        """Whether this is the lowest rank in the group, or was when it left."""
        return self._was_leader if self._strategy is None else self._strategy.group.leader == self.sampler.rank

    def membership(self) -> tuple[int, list[int], int | None]:
        """Return this process's rank, the ranks in the group, and the group's optimizer steps unless it is alone."""
        if self._strategy is None:
            return self.sampler.rank, [self.sampler.rank], None
        return self.sampler.rank, self._strategy.group.members, self._strategy.steps

    def check_dataset(self, stream: str, dataset: Any) -> None:
        """Record the first dataset of `stream` for comparisons. A late joiner fails if the others have another one."""
        if self._strategy is None or stream in self.sampler.datasets:
            return
        summary = self.sampler.datasets[stream] = dataset_summary.summarize(dataset)
        if path := dataset_summary.difference(self._snapshot.get("datasets", {}).get(stream, {}), summary):
            self._strategy.group.fail(
                f"this process joined late, and its {path} differs from that of the others. {consistency.SAME_DATASET}"
            )

    def script_position(self) -> str:
        """Describe the loops that the script has entered since `join`."""
        return "" if self._strategy is None else loops.describe_position(self._outer_loops)

    def begin_epoch(self, epoch: Epoch) -> None:
        """On a late joiner, move `epoch` to the position of the other workers."""
        if epoch.key in self._cursors and self.options.splits_batches:
            epoch.cursor = self._cursors[epoch.key].copy()
        elif epoch.key in self._cursors or epoch.key in self._skipped_epochs:
            epoch.cursor.position, epoch.cursor.requeued = epoch.cursor.length, []
        if epoch.key in self._cursors and self._strategy is not None and self._strategy.is_catching_up:
            self._finish_catching_up(self._strategy)

    def before_batch(self, epoch: Epoch) -> None:
        """Prepare for the next training batch of `epoch`."""
        if self._strategy is None:
            epoch.in_flight.clear()
            return
        if not self._strategy.is_catching_up:
            _warn_if_lagging(self._strategy.group, self._schedules.observe(self.replica))
            with self._strategy.surviving_eviction():
                self._strategy.before_batch(epoch)
        if self._strategy.is_evicted:
            self._rejoin(self._strategy)

    def before_background_batch(self, epoch: Epoch) -> None:
        """Stop tracking `epoch`, since a background thread's batches cannot be matched with backward passes."""
        self.sampler.close(epoch)
        self.sampler.is_in_background = True
        if (strategy := self._strategy) is not None:
            strategy.group.warn_once(
                "thread",
                "flock.loader is iterated in a background thread, so it acts like a DataLoader with a "
                "DistributedSampler: it does not weight uneven batches, detect torch.no_grad() or recover from a "
                "worker failure. To prefetch, pass num_workers= instead",
            )

    def mean(self, model_id: int) -> None:
        """Make the replicas identical."""
        if self._strategy is not None and model_id in self.replica.models and not self._strategy.is_catching_up:
            with self._strategy.surviving_eviction():
                self._strategy.synchronize(is_leaving=False)

    def leave(self, model_id: int) -> None:
        """Remove a model, and disconnect if it was the last one."""
        strategy = self._strategy
        if strategy is None or model_id not in self.replica.models:
            return
        is_last = len(self.replica.models) == 1
        try:
            if not strategy.is_catching_up or strategy.is_evicted:  # It is too late to rejoin, so that exits.
                strategy.synchronize(is_leaving=True)
            elif is_last:
                self._fail_to_catch_up(strategy.group)
            if is_last:
                strategy.group.member.leave()
        finally:
            self.replica.remove(model_id)
            strategy.models_changed()
            if is_last:
                self._close()
        if is_last:
            report_leader(strategy.group.ordinal, strategy.group.rank, strategy.group.leader, has_left=True)

    @property
    def _is_distributed(self) -> bool:
        """Whether the group has ever had several workers. A peer may exit on an error before this one detects it."""
        return self._strategy is not None and self._strategy.group.has_had_peers

    @property
    def _has_failed(self) -> bool:
        return self._strategy is not None and self._strategy.group.error is not None

    def _batch_members(self, group: Group) -> list[int]:
        return group.members_at_step if self.options.splits_batches else sorted(group.members)

    def _receive_snapshot(self, strategy: Strategy) -> None:
        """Start to catch up, if this process has joined a running group."""
        if (data := strategy.group.member.take_received_state()) is None:
            return
        self._snapshot = loads(data)
        if self._snapshot["ordinal"] != strategy.group.ordinal:
            strategy.group.fail("joining late is unsupported once the other processes have left and joined again")
        self._skipped_epochs = {EpochKey(*key) for key in self._snapshot["skip"]}
        self._cursors = {EpochKey(*key): Cursor(**fields) for key, fields in self._snapshot["cursors"].items()}
        strategy.catch_up(self._snapshot)

    def _finish_catching_up(self, strategy: Strategy) -> None:
        """Load the snapshot, and warn about the script's state that it does not contain."""
        snapshot, objects = self._snapshot, state.find_script_objects()
        self.replica.refresh()
        try:
            ambiguous = state.load_training_state(self.replica, objects, snapshot)
        except ValueError as error:
            strategy.group.fail(str(error))
        copied = schedulers.load_states(self.replica, objects.schedulers, snapshot["schedulers"])
        strategy.schedulers.update({each: each in copied for each in objects.schedulers})
        if ambiguous:
            strategy.group.warn_once("optimizers", _AMBIGUOUS_OPTIMIZERS.format(type(ambiguous[0]).__name__))
        # Creating a buffer here could make the script skip an initialization that sets other attributes too.
        if names := set(snapshot["persistent"]).symmetric_difference(self.replica.persistent_buffers()):
            strategy.group.warn_once("buffers", _UNMATCHED_BUFFER.format(min(names)))
        outside = outside_modules.summarize(self.replica, objects.modules)
        if layer := outside_modules.find_outdated(outside, snapshot["outside"]):
            strategy.group.warn_once("outside", _OUTDATED_MODULE.format(layer))
        numbers = counters.find_numbers(self.replica)
        _warn_if_lagging(strategy.group, counters.find_lagging(numbers, snapshot["numbers"], snapshot["counts"]))
        self._schedules = counters.ScheduleDetector(numbers, snapshot["numbers"])
        self._snapshot, strategy.is_catching_up = {}, False

    def _rejoin(self, strategy: Strategy) -> None:
        strategy.group.rejoin()
        open_epochs = self.sampler.restart(strategy.group.rank, self._batch_members(strategy.group))
        self._receive_snapshot(strategy)
        state.load_model_state(self.replica, self._snapshot)
        for epoch in open_epochs:
            self.begin_epoch(epoch)

    def _fail_if_evicted(self) -> None:
        """At exit, report failure if the script ended before this worker could rejoin, since its model is outdated."""
        if self._strategy is not None and self._strategy.is_evicted:
            flush_or_discard()
            os._exit(FAILURE_EXIT_CODE)  # `atexit` ignores `SystemExit`.

    def _fail_to_catch_up(self, group: Group) -> NoReturn:
        epochs = {key.stream + f" ({key.script_position})" * bool(key.script_position) for key in self._cursors}
        group.fail(_POSITION_NOT_FOUND.format(" and ".join(sorted(epochs))))

    def _check_shareable(self, options: Options) -> None:
        if options.coordinator != self.options.coordinator:
            raise ValueError("join: coordinator= differs from that of an earlier join(); pass the same value")
        if {options.strategy, self.options.strategy} != {"allreduce"}:
            raise ValueError(
                "join: several joined models need strategy='allreduce'; "
                "call leave() first, or join one nn.ModuleList that holds all models"
            )
        for name in ("transfer", "min_workers", "timeout", "check_every"):
            first, second = getattr(self.options, name), getattr(options, name)
            if first != second:
                raise ValueError(f"join: {name}={second!r}, but an earlier join() has {first!r}; pass the same value")

    def _add(self, model: nn.Module, optimizer: Optimizer) -> int:
        if self._is_distributed:
            replica.check_batch_norm(model)
            if replica.is_sharded(optimizer):
                raise ValueError(f"join: {_SHARDED_OPTIMIZER}")
        model_id = self.replica.add(model, optimizer)
        if self._strategy is not None:
            self._step_hooks.wrap_step(optimizer)
            try:
                self._strategy.models_changed()
            except Exception:
                self.replica.remove(model_id)  # It would break later calls for other models.
                raise
            self._setup = self._setup or self._strategy.describe_setup()
            if self._strategy.is_catching_up:
                consistency.check_setup(self._strategy.group, self._snapshot["setup"], self._setup)
                state.load_model_state(self.replica, self._snapshot)
            else:
                self._strategy.broadcast_initial_state()
        return model_id

    def _close(self) -> None:
        assert self._strategy is not None
        for model_id in list(self.replica.models):
            self.replica.remove(model_id)
        self._strategy.models_changed()
        self._was_leader = self.is_leader
        self._strategy.group.close()
        self._step_hooks.remove()
        atexit.unregister(self._fail_if_evicted)
        self.sampler.members = [self.sampler.rank]
        self._strategy = Session._connected_session = None

    def _before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if self._strategy is None:
            return closure
        if not self.replica.track(optimizer):
            if replica.has_module_parameters(optimizer):  # An optimizer of input tensors needs no warning.
                self._strategy.group.warn_once(
                    "optimizer",
                    f"this {type(optimizer).__name__} optimizer has no parameter of a joined model, so each process "
                    "trains its parameters separately; to synchronize them, call dunlin.join() for their module",
                )
            return closure
        if self._is_distributed and replica.is_sharded(optimizer):
            self._strategy.group.fail(_SHARDED_OPTIMIZER)
        self.thread = current_thread()
        self._strategy.group.watchdog.arm()
        if not self._strategy.is_catching_up:
            with self._strategy.surviving_eviction():
                return self._strategy.before_step(optimizer, closure)
        self.sampler.begin_backward()
        if self.sampler.current and not self._strategy.is_evicted:
            self._fail_to_catch_up(self._strategy.group)
        return closure

    def _after_step(self, optimizer: Optimizer) -> None:
        if self._strategy is not None and not self._strategy.is_catching_up and self.replica.slots_of(optimizer):
            with self._strategy.surviving_eviction():
                self._strategy.after_step(optimizer)

    def _take_snapshot(self) -> bytes:
        assert self._strategy is not None
        objects, cursors = state.find_script_objects(), self.sampler.cursors()
        # If this process joined late too, it has not trained on the earlier epochs itself.
        finished = (self.sampler.trained | self._skipped_epochs | self._cursors.keys()) - cursors.keys()
        delivered = [epoch.delivered for epoch in self.sampler.current if epoch.delivered]
        script = {
            "ordinal": self._strategy.group.ordinal,
            "setup": self._setup,
            "skip": [tuple(key) for key in finished],
            "cursors": {tuple(key): vars(cursor) for key, cursor in cursors.items()},
            "datasets": self.sampler.datasets,
            "outside": outside_modules.summarize(self.replica, objects.modules),
            "persistent": self.replica.persistent_buffers(),
            "schedulers": schedulers.states(self.replica, objects.schedulers),
            "numbers": counters.find_numbers(self.replica),
            "counts": [self._strategy.steps, self.sampler.batches, *delivered],
        }
        return dumps(state.training_state(self.replica, objects) | self._strategy.snapshot() | script)
