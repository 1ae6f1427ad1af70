"""Strategies in which each worker steps on its own gradients and the parameters are averaged from time to time.

The *engine*, which is the Rust extension module, decides when to average and performs the communication.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import filterfalse

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from .._tensor_memory import is_wrapper, unwrap
from .._torch_state import dumps, loads
from .._worker_log import waiting
from . import buffer_sync, consistency, outer_momentum, state
from .flat_parameters import FlatParameters, split
from .group import Group, Header, Options
from .hooks import Closure, eager
from .load_detector import LoadDetector
from .rate_check import RateCheck
from .replica import Replica, Slot, has_values
from .sampler import Epoch, Sampler
from .strategy import Strategy
from .weight_copies import WeightCopyCheck


def check_supported(model: nn.Module, strategy: str) -> None:
    """Reject trainable parameters that are not float32."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.dtype != torch.float32:
            raise ValueError(
                f"join: parameter {name} is {parameter.dtype}, but strategy {strategy!r} needs torch.float32; "
                "use strategy='allreduce', or float32 parameters with torch.autocast"
            )


class Averaging(Strategy):
    """Passes a flat copy of the parameters to the engine after every optimizer step."""

    def __init__(self, group: Group, replica: Replica, sampler: Sampler, options: Options) -> None:
        super().__init__(group, replica, sampler, options)
        self._flat = FlatParameters([])
        #: Whether the engine has yet to see the current `_flat`, from which it initializes its state.
        self._has_new_layout = True
        #: Parameters that have required a gradient at some point. Averaging the others would only add rounding errors.
        self._trained_slots: set[Slot] = set()
        #: On a late joiner: the names of those parameters in the other workers.
        self._trained_elsewhere: set[str] = set()
        self._loads = LoadDetector()
        #: The parameters that the script changed before the current step, if the load detector has compared them.
        self._detected_changes: list[Slot] | None = None
        self._has_stepped = False
        self._was_reset = False
        self._weight_copies = WeightCopyCheck(group, options.strategy)
        self._is_between_steps = False
        self._rates = RateCheck(group, replica, options)

    @property
    def _views(self) -> dict[Slot, Tensor]:
        return self._flat.views

    def snapshot(self) -> state.State:
        trained = [slot.name for slot in self._trained_slots]
        return super().snapshot() | {"trained": trained, "total_rate": self._rates.total}

    def catch_up(self, snapshot: state.State) -> None:
        super().catch_up(snapshot)
        self._trained_elsewhere = set(snapshot["trained"])
        self._loads = LoadDetector()
        self._has_stepped = self._is_between_steps = False
        self._rates = RateCheck(self.group, self.replica, self.options, snapshot["total_rate"])

    def models_changed(self) -> None:
        # A frozen parameter of an optimizer may be unfrozen later, unless it is quantized.
        optimized = {
            slot
            for optimizer in self.replica.optimizers.values()
            for slot in self.replica.slots_of(optimizer)
            if not is_wrapper(slot.parameter)
        }
        slots = [
            slot
            for slot in self.replica.slots
            if slot.parameter.requires_grad or slot in optimized or slot in self._views
        ]
        self._flat = FlatParameters(slots, is_needed_in_every_step=self.options.interval is None)
        self._has_new_layout = True

    def reset(self) -> None:
        """Reset local SGD. All workers must call this at the same step, while their replicas are identical."""
        self.group.member.reset_strategy()
        self.steps, self._has_stepped, self._trained_slots, self._loads = 0, False, set(), LoadDetector()
        self._was_reset = True

    def update_layout(self) -> None:
        """Continue local SGD with the current parameters. All workers must call this between the same two averages."""
        self.models_changed()
        self._trained_slots &= self._views.keys()
        if self.steps:
            self._read_parameters()
            self.skip_outer_step(self._views)

    def skip_outer_step(self, slots: Iterable[Slot]) -> None:
        """Make the next average of `slots` exact and reset their outer momentum, as after a load."""
        self._loads.record(slots, self.steps)

    def covers(self, optimizer: Optimizer) -> bool:
        """Return whether all parameters that `optimizer` trains in the replica are being averaged."""
        return all(slot in self._views for slot in self.replica.slots_of(optimizer) if slot.parameter.requires_grad)

    def describe_setup(self) -> list[str]:
        return [*super().describe_setup(), f"{self._flat.array.size} trainable values"]

    def broadcast_initial_state(self) -> None:
        source, replica = self.group.leader, self.replica

        def broadcast() -> bytes | None:
            headers = self.group.gather_headers(operation="join()", steps=0, setup=self.describe_setup(), source=source)
            consistency.check(self.group, headers)
            return self.group.broadcast(
                source, lambda: dumps([state.model_state(replica), state.optimizer_states(replica, replica.optimizers)])
            )

        if (data := self.group.transaction(broadcast)) is not None:
            models, optimizers = loads(data)
            state.load_model_state(replica, models)
            # Optimizer states differ between workers, so each may have loaded its own.
            fresh = {key: each for key, each in replica.optimizers.items() if not state.has_trained(each)}
            state.load_optimizer_states(replica, optimizers, fresh)

    def before_batch(self, epoch: Epoch) -> None:
        if epoch in self.sampler.current and self._is_between_steps:
            self._is_between_steps = False
            self.group.member.admit()
            self.group.refresh()

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        self._detected_changes = None
        if closure is None:
            self._prepare(optimizer)
            return None
        calls = 0

        def prepared_closure() -> object:
            nonlocal calls
            calls += 1
            if calls > 1:
                self.group.fail("an optimizer that calls its closure several times per step needs strategy='allreduce'")
            loss = closure()
            self._prepare(optimizer)
            return loss

        return eager(prepared_closure)

    def after_step(self, optimizer: Optimizer) -> None:
        self._weight_copies.after_step(optimizer)
        if self.options.is_diloco and not self.steps:
            self._broadcast_outer_momentum()
            self._check_inner_momentum(optimizer)
        self._loads.after_step(self._views, self.steps)
        self._read_parameters()
        tensors = [(slot.parameter.numel(), self._loads.steps_since_load(slot, self.steps + 1)) for slot in self._views]
        may_average = (self.steps + 1) % (self.options.interval or 1) == 0
        if may_average:
            self._flat.to_host()
        with self._communicating():
            self.group.member.stepped(self._flat.array, tensors)
        if may_average:
            self._flat.from_host()
            self._write_parameters()
        self.steps += 1
        self._has_stepped = self._is_between_steps = True
        if interval := self.options.is_diloco and self.options.interval:
            loaded = [slot for slot in self._views if self._loads.steps_since_load(slot, self.steps) == 1]
            outer_momentum.reset(slot.parameter for slot in loaded)
            if self.steps % interval == 0:
                self._record_outer_momentum()
        self.group.refresh()
        members = self.group.members_at_step if self.options.splits_batches else sorted(self.group.members)
        self.sampler.commit(members)
        # A late joiner's schedule may have state that was not copied. Gossip has no barrier at which to check.
        if may_average and self.options.interval and self.group.late_joiners.intersection(members):
            fields = self._rates.describe(self.steps)
            self._rates.compare(self.group.transaction(lambda: self.group.gather_headers(**fields)))
        if not self.sampler.current:
            self._can_admit()  # Called for its warning: without a loader, a waiting worker cannot be admitted.

    def synchronize(self, *, is_leaving: bool) -> None:
        # Weight constraints may change a few parameters in only some workers, whereas a swap changes most of them.
        changed_share = len(self.changed_slots()) / max(1, len(self._trained_slots)) if self._has_stepped else None
        self._detect_loads()
        self._read_parameters()
        buffers = self.replica.buffers()
        averaged_buffers = self.average(buffers, changed_share)
        self._write_parameters()
        self._warn_about_buffers(buffers, averaged_buffers)
        state.load_tensors(buffers, averaged_buffers)
        self._synchronize_unaveraged()

    def trained_values(self) -> dict[Slot, Tensor]:
        """Return the copies of the trained parameters, as of the latest step or average."""
        return {slot: view for slot, view in self._views.items() if slot in self._trained_slots}

    def parameters(self) -> dict[str, Tensor]:
        """Return the parameters by name, in the engine's order."""
        return {slot.name: slot.parameter for slot in self._views}

    def changed_slots(self) -> list[Slot]:
        """Return the parameters that differ from `trained_values`."""
        return [slot for slot, view in self.trained_values().items() if not has_values(slot.parameter, view)]

    def changed_before_step(self) -> list[Slot]:
        """Return the parameters that the script has changed since the latest step. Call this after `before_step`."""
        return self.changed_slots() if self._detected_changes is None else self._detected_changes

    def average(self, buffers: dict[str, Tensor], changed_share: float | None = None) -> dict[str, Tensor]:
        """Average `trained_values` in place, and return the new values of `buffers`. The model does not change."""

        def average() -> tuple[NDArray[np.float32], dict[str, Tensor], list[Header]]:
            # After a failure, the engine repeats the mean on the workers that have not finished it. The others repeat
            # it with them because it is the first collective of the transaction.
            with self._communicating():
                mean = self.group.member.mean(self._flat.array)
            self.group.refresh()
            datasets = self.datasets.pending(self.sampler.datasets)
            averaged_buffers = self._average_buffers(buffers)
            return mean, averaged_buffers, self.group.gather_headers(datasets=datasets, changed_share=changed_share)

        self._flat.to_host()
        self._flat.array[:], averaged_buffers, headers = self.group.transaction(average)
        self._flat.from_host()
        self.datasets.compare(headers)
        self._warn_about_swaps(headers)
        return averaged_buffers

    def _synchronize_unaveraged(self) -> None:
        """Copy the leader's frozen parameters, and warn if those or the learning rates differ."""
        frozen = unwrap({slot.name: slot.parameter for slot in self.replica.slots if slot not in self._trained_slots})
        fields = self._rates.describe(self.steps) | buffer_sync.describe(frozen)

        def broadcast() -> tuple[list[Header], Callable[[], None]]:
            headers = sorted(self.group.gather_headers(**fields), key=lambda header: header["rank"])
            return headers, buffer_sync.broadcast(self.group, frozen, headers)

        headers, load = self.group.transaction(broadcast)
        load()
        if names := buffer_sync.differing(headers):
            self.group.warn_once(
                "frozen",
                f"frozen parameter {names[0]} differed between the processes, because strategy "
                f"{self.options.strategy!r} does not average it. mean() and leave() copy the leader's value. If the "
                "loss uses it, as with a momentum encoder, call flock.mean() regularly or use strategy='allreduce'",
            )
        self._rates.compare(headers)

    def _warn_about_buffers(self, own: dict[str, Tensor], leaders: dict[str, Tensor]) -> None:
        """Warn if this worker has trained with other buffers than the leader. Caches may differ in shape."""
        names = own.keys() & leaders.keys() - self.replica.running_statistics().keys() if self._has_stepped else ()
        for name in sorted(names):
            if own[name].shape == leaders[name].shape and not has_values(own[name], leaders[name]):
                self.group.warn_once(
                    "buffer",
                    f"buffer {name} differed from the leader's, because strategy {self.options.strategy!r} copies "
                    "buffers only in mean() and leave(). If the model reads it, call flock.mean() after changing it, "
                    "or regularly if training changes it",
                )

    def _warn_about_swaps(self, headers: list[Header]) -> None:
        shares = {header["rank"]: header["changed_share"] for header in headers if header["changed_share"] is not None}
        if 0 in shares.values() and (ranks := [rank for rank, share in shares.items() if share > 0.5]):
            self.group.warn_once(
                "swap",
                f"flock.rank {ranks[0]} has changed its weights since the last optimizer step, and they were averaged "
                "with the trained weights of other processes. Call mean() or leave() before you load other weights, "
                "such as a moving average for an evaluation",
            )

    @contextmanager
    def _communicating(self) -> Iterator[None]:
        """Add a likely cause to the engine's errors, since these strategies exchange no headers that reveal it."""
        try:
            with waiting:
                yield
        except RuntimeError as error:
            if not self.options.splits_batches:
                raise
            self.group.fail(
                f"{error}. Strategy {self.options.strategy!r} needs equally many optimizer steps in all processes; "
                "with uneven inputs or GradScaler, use 'allreduce'"
            )

    def _average_buffers(self, buffers: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the means of the running statistics, and the leader's values of the other buffers."""
        statistics = self.replica.running_statistics()
        floats = [
            name
            for name, buffer in buffers.items()
            if name in statistics and buffer.is_floating_point() and buffer.layout == torch.strided
        ]
        others = {name: buffer.detach() for name, buffer in buffers.items() if name not in floats}
        data = self.group.broadcast(self.group.leader, lambda: dumps(others))
        result: dict[str, Tensor] = {} if data is None else loads(data)
        for name in floats:
            values = buffers[name].detach().to("cpu", torch.float64, copy=True).flatten().numpy()
            self.group.sum(values)
            result[name] = torch.from_numpy(values / len(self.group.members)).view_as(buffers[name]).to(buffers[name])
        return result

    def _prepare(self, optimizer: Optimizer) -> None:
        """Start the engine's step, once the gradients are complete."""
        self.sampler.begin_backward(accumulates=True)
        self._check_step(optimizer)
        self._detect_loads()
        # Only `auto` reads gradients. Other strategies read the parameters here only to initialize their state.
        reads_gradients = self.options.strategy == "auto"
        if reads_gradients or not self._has_stepped:
            self._read_parameters()
        if self._has_new_layout or not self._has_stepped:
            self._flat.to_host()
            self._has_new_layout = False
        flat = np.zeros(self._flat.array.size if reads_gradients else 0, np.float32)
        views = split(torch.from_numpy(flat), list(self._views) if reads_gradients else [])
        for slot, view in views.items():
            if slot.parameter.grad is not None:
                view.copy_(slot.parameter.grad.detach().to_dense())
        # The engine expects a count of samples, which is at least 1 for a batch that is not padding.
        with self._communicating():
            self.group.member.gradients(self._flat.array, flat, self.sampler.weight * len(self.sampler.members))
        if self.options.is_diloco and not (self.steps or self._was_reset) and self.group.rank == self.group.leader:
            self._warn_about_missing_momentum(optimizer)
        for slot, view in views.items():
            parameter = slot.parameter
            if parameter.grad is not None and parameter.grad.is_sparse:
                self.group.fail(f"strategy 'auto' does not support the sparse gradient of {slot.name}; use 'allreduce'")
            if parameter.grad is not None or view.any():
                parameter.grad = torch.empty_like(parameter).copy_(view)

    def _check_step(self, optimizer: Optimizer) -> None:
        for slot in self.replica.slots_of(optimizer):
            if slot.parameter.grad is not None and (slot not in self._views or slot.parameter.dtype != torch.float32):
                self.group.fail(
                    f"parameter {slot.name} was added, unfrozen or converted during training, which strategy "
                    f"{self.options.strategy!r} does not support; give it to the optimizer from the start, as "
                    "float32, or use strategy='allreduce'"
                )
        self._rates.record(optimizer, self.sampler.current, self.schedulers)

    def _detect_loads(self) -> None:
        if self.options.averages_changes:
            self._detected_changes = self._loads.before_step(self.trained_values()) if self._has_stepped else []

    def _warn_about_missing_momentum(self, optimizer: Optimizer) -> None:
        """Warn if a job resumes without its outer momentum. With ``momentum=0``, the engine allocates none."""
        if outer_momentum.is_missing(optimizer) and len(self.group.member.outer_momentum()):
            self.group.warn_once(
                "momentum",
                f"this {type(optimizer).__name__} has state from earlier training, but not the outer momentum of "
                "DiLoCo, which therefore starts from zero. To keep it in checkpoints, save optimizer.state_dict() with "
                "torch.save; torch.distributed.checkpoint drops the momentum",
            )

    def _check_inner_momentum(self, optimizer: Optimizer) -> None:
        """Warn if the default outer momentum of DiLoCo, which suits AdamW, adds to that of SGD."""
        has_momentum = isinstance(optimizer, SGD) and any(group["momentum"] for group in optimizer.param_groups)
        if has_momentum and "momentum=" not in self.options.strategy:
            self.group.warn_once(
                "inner momentum",
                "the default outer momentum of DiLoCo suits AdamW, and can overshoot if SGD has momentum too. Use the "
                f"strategy '{self.options.strategy},momentum=0.5' or 'local:{self.options.interval}'",
            )

    def _broadcast_outer_momentum(self) -> None:
        """Start from the momentum that the leader has loaded. The engine allocates its buffer in `_prepare`."""
        own = outer_momentum.serialize(self.parameters().values())
        received = self.group.transaction(lambda: self.group.broadcast(self.group.leader, lambda: own))
        if momentum := own if received is None else received:
            self.group.member.set_outer_momentum(np.frombuffer(momentum, np.float32))
        self._record_outer_momentum()  # A checkpoint from before the first outer step is complete too.

    def _record_outer_momentum(self) -> None:
        if len(flat := torch.from_numpy(self.group.member.outer_momentum())):
            outer_momentum.record({slot.parameter: part for slot, part in split(flat, list(self._views)).items()})

    def _read_parameters(self) -> None:
        for slot, view in self._views.items():
            view.copy_(slot.parameter.detach())
            if slot.parameter.requires_grad or slot.name in self._trained_elsewhere:
                self._trained_slots.add(slot)

    def _write_parameters(self) -> None:
        for slot in self._trained_slots:
            slot.parameter.data.copy_(self._views[slot])


class Diloco(Averaging):
    """DiLoCo in `dunlin.join`. It starts from the outer momentum that the leader has loaded."""

    def __init__(self, group: Group, replica: Replica, sampler: Sampler, options: Options) -> None:
        super().__init__(group, replica, sampler, options)
        outer_momentum.install_late()

    def broadcast_initial_state(self) -> None:
        super().broadcast_initial_state()
        # Any other momentum comes from an earlier session.
        outer_momentum.discard(filterfalse(outer_momentum.is_loaded, self.parameters().values()))

    def _prepare(self, optimizer: Optimizer) -> None:
        super()._prepare(optimizer)
        if self.steps and not self._has_stepped:  # A late joiner has newer momentum than its script has loaded.
            self._record_outer_momentum()
