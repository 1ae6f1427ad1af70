"""The ``allreduce`` strategy: gradients are averaged at the end of every backward pass.

All communication happens in rounds. A round is one transaction that starts with an exchange of headers, so workers that
are out of step get an error instead of a wrong sum. A worker that reaches ``leave()`` early takes part in the others'
rounds without contributing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._torch_state import dumps, loads
from . import consistency, gradients, state
from .group import Group, Header, Options
from .hooks import BackwardHooks, Closure, eager, scaled
from .overlap import PROPOSAL, Overlap
from .replica import Replica, Slot, checksum, digest
from .sampler import Epoch, Sampler
from .strategy import Strategy

# The operations of rounds, worded for error messages.
_JOIN = "join()"
_BACKWARD = "backward()"
_STEP = "optimizer.step()"
_CLOSURE = "the closure of optimizer.step()"
_ADMIT = "flock.loader"
_MEAN = "mean()"
_LEAVE = "leave()"

#: A change to the local state, applied once its round has been committed.
Update = Callable[[], None]


class AllReduce(Strategy):
    """Keeps the replicas bitwise identical by giving every optimizer the same gradients."""

    def __init__(self, group: Group, replica: Replica, sampler: Sampler, options: Options) -> None:
        super().__init__(group, replica, sampler, options)
        self._hooks = BackwardHooks(self)
        #: The gradients of the current pass in order, and those of earlier passes by their first gradient.
        self._order: list[Slot] = []
        self._earlier_orders: dict[Slot, list[Slot]] = {}
        self._overlap: Overlap | None = None
        self._passes_since_step = 0
        #: The weights of the backward passes since a closure was last called, and whether each was uneven.
        self._closure_weights: set[tuple[float, bool]] = set()
        #: Parameter checksums for the next round, and the step after which they are next computed.
        self._checksums: dict[str, int] = {}
        self._next_check = 0
        self._is_between_steps = False
        self._is_admission_due = False

    @property
    def size(self) -> int:
        return len(self.group.participants)

    def catch_up(self, steps: int) -> None:
        super().catch_up(steps)
        self._round(_ADMIT)

    def models_changed(self) -> None:
        self._hooks.update(self.replica.slots)
        self._earlier_orders.clear()

    def broadcast_initial_state(self) -> None:
        self._round(_JOIN, setup=self._setup())

    def before_batch(self, epoch: Epoch) -> None:
        self.replica.refresh()
        self._hook_new_parameters()
        if epoch not in self.sampler.current:
            return
        # Finish an accumulation while the samples of a failed worker can still be reassigned.
        is_over = not epoch.cursor.batches_left(len(self.sampler.members))
        if is_over and epoch.in_flight and (pending := self._pending()):
            self._average(pending)
        if self._is_admission_due and self._is_between_steps:
            self._is_admission_due = False
            self.group.member.admit()
            self.group.refresh()
            self._round(_ADMIT)
            self._next_check = self.steps

    def begin_backward(self) -> float:
        self._finish_overlap()  # The previous pass may have raised.
        self._order = []
        self._passes_since_step += 1
        self.sampler.begin_backward()
        self._closure_weights.add((self.sampler.weight, self.sampler.is_uneven))
        return self.sampler.weight

    def gradient_ready(self, slot: Slot) -> None:
        slot.returned = None
        if slot.parameter.grad is None or self.is_catching_up:
            return
        slot.local_version = slot.parameter.grad._version
        self._is_between_steps = False
        if self.replica.is_paused(slot):
            return
        if not self._order and slot in self._earlier_orders and self.group.error is None:
            order = self._earlier_orders[slot]
            if self.group.member.goes_ahead(sum(each.parameter.numel() for each in order)):
                self._overlap = Overlap(self.group, order)
        self._order.append(slot)
        if self._overlap is not None:
            self._overlap.gradient_ready(slot)

    def end_backward(self) -> None:
        self.replica.refresh()
        self._hook_new_parameters()
        if self._order:
            # A gradient that is accumulated several times, as in checkpointed shared layers, cannot be sent early.
            counts = Counter(self._order)
            self._earlier_orders[self._order[0]] = [
                slot for slot in counts if counts[slot] == 1 and not getattr(slot.parameter.grad, "is_sparse", True)
            ]
            self._average(self._pending(), self._finish_overlap())

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if self._hooks.in_backward:
            self.group.fail("optimizer.step() inside a backward hook is unsupported; call it after backward()")
        self._hook_new_parameters()
        if self.group.late_joiners.intersection(self.group.participants):
            # The schedulers of a late joiner have missed steps.
            headers = self._round(_STEP, groups=state.hyperparameters(optimizer))
            if self.group.rank in self.group.late_joiners:
                state.load_hyperparameters(optimizer, headers[0]["groups"])
        if closure is None:
            self._average_remaining(optimizer)
            return None

        def global_closure() -> Any:
            self._closure_weights.clear()
            loss = closure()
            self._average_remaining(optimizer)
            return self._average_loss(loss, self._loss_weight(optimizer))

        return eager(global_closure)

    def after_step(self, optimizer: Optimizer) -> None:
        self.steps += 1
        self._is_between_steps, self._passes_since_step = True, 0
        for slot in self.replica.slots_of(optimizer):
            slot.is_averaged, slot.returned = False, None
        if self.steps >= self._next_check:
            self._compute_checksums()

    def equalize(self, *, is_leaving: bool) -> None:
        operation = _LEAVE if is_leaving else _MEAN
        self.replica.refresh()
        self._compute_checksums()
        fields, missed = self._describe_replica(), 0
        while self._round(operation, missed=missed, **fields)[0]["operation"] != operation:
            missed += 1

    def _pending(self) -> list[Slot]:
        """Return the slots whose gradients have local contributions that may be averaged now."""
        return [
            slot
            for slot in self.replica.slots
            if slot.local_version is not None and slot.parameter.grad is not None and not self.replica.is_paused(slot)
        ]

    def _hook_new_parameters(self) -> None:
        if new := self._hooks.update(self.replica.slots):
            self._adopt_gradients(new)
            self._earlier_orders.clear()
            self._next_check = self.steps

    def _adopt_gradients(self, slots: list[Slot]) -> None:
        """Treat gradients that no hook has seen as the result of the latest backward pass."""
        for slot in slots:
            if slot.parameter.grad is not None:
                slot.parameter.grad = scaled(slot.parameter.grad.detach(), self.sampler.weight)
                slot.local_version = slot.parameter.grad._version

    def _average_remaining(self, optimizer: Optimizer) -> None:
        """Average gradients that were assigned by the script or accumulated only inside ``no_sync()``."""
        assigned, accumulated = [], []
        for slot in self.replica.slots_of(optimizer):
            if slot.parameter.grad is None:
                continue
            if slot.local_version is None:
                if slot.is_averaged:
                    continue
                if slot.returned is not None and slot.returned[0]._version != slot.returned[1]:
                    self.group.fail(
                        f"the gradient of {slot.name} from torch.autograd.grad was clipped or otherwise modified "
                        "before it was averaged; call torch.autograd.backward(parameters, gradients) instead of "
                        "assigning .grad"
                    )
                assigned.append(slot)
            elif slot.local_version == slot.parameter.grad._version:
                accumulated.append(slot)
            else:
                self.group.fail(
                    f"the gradient of {slot.name} was modified before it was averaged; "
                    "run the last backward() of each step outside no_sync()"
                )
        if assigned:
            self.sampler.begin_backward()
            self._adopt_gradients(assigned)
        if assigned or accumulated:
            self._average(assigned + accumulated)

    def _average(self, pending: list[Slot], summed: dict[Slot, Tensor] | None = None) -> None:
        is_accumulated = self._passes_since_step > 1 or any(slot.is_averaged for slot in pending)
        headers = self._round(
            _BACKWARD,
            summed,
            summed_in=self.group.generation if summed else None,
            batches=self.sampler.describe_batches(),
            is_weighted=self.sampler.is_uneven,
            weight=None if is_accumulated else self.sampler.weight,
            admits=self.group.error is None and self._can_admit(),
            **gradients.describe(self.replica.slots, pending, quantizes=self.options.transfer != "f32"),
            **self._describe_replica(),
        )
        self._is_admission_due, self._is_between_steps = headers[0]["admits"], False
        self.sampler.commit([header["rank"] for header in headers])

    def _loss_weight(self, optimizer: Optimizer) -> float:
        """Return this worker's weight in the loss that a closure has just returned."""
        if not self._closure_weights:
            self.sampler.begin_backward()
            return self.sampler.weight
        if len(self._closure_weights) == 1:
            return next(iter(self._closure_weights))[0]
        if any(group.get("line_search_fn") for group in optimizer.param_groups):
            self.group.fail(
                "a line search is unsupported if the closure covers several batches and one is split unevenly; "
                "use one batch, drop_last=True, or a dataset whose length is a multiple of the number of processes"
            )
        return 1.0

    def _average_loss(self, loss: Any, weight: float) -> Any:
        """Return the loss of the global batch, on which optimizers such as L-BFGS base their decisions."""
        value = loss.item() if isinstance(loss, Tensor) and loss.numel() == 1 else loss
        weighted = (value * weight if weight else 0.0) if isinstance(value, float) else None
        losses = [header["loss"] for header in self._round(_CLOSURE, loss=weighted)]
        if None in losses:
            return loss
        mean = sum(losses) / len(losses)
        if not isinstance(loss, Tensor):
            return mean
        with torch.enable_grad():
            result = loss.clone()  # Some optimizers call backward() on it.
        result.data.fill_(mean)
        return result

    def _compute_checksums(self) -> None:
        if self.options.check_every:
            self._checksums = {name: checksum(each) for name, each in self.replica.parameters().items()}
            self._next_check = self.steps + self.options.check_every

    def _describe_replica(self) -> Header:
        buffers = {name: [list(each.shape), checksum(each)] for name, each in self.replica.buffers().items()}
        return {"layout": digest(self.replica.layout()), "buffers": buffers}

    def _finish_overlap(self) -> dict[Slot, Tensor]:
        overlap, self._overlap = self._overlap, None
        return {} if overlap is None else overlap.finish()

    def _round(self, operation: str, summed: dict[Slot, Tensor] | None = None, **fields: Any) -> list[Header]:
        """Run one round, and return the headers of the workers that contributed, by rank."""
        self._finish_overlap()
        fields |= {"operation": operation, "steps": self.steps, "checksums": self._checksums}
        headers, updates = self.group.transaction(lambda: self._communicate(fields, summed or {}))
        self._checksums = {}
        for update in updates:
            update()
        if operation in (_JOIN, _ADMIT):
            self.sampler.commit([header["rank"] for header in headers])
        return headers

    def _communicate(self, fields: Header, summed: dict[Slot, Tensor]) -> tuple[list[Header], list[Update]]:
        """Run the collectives of a round without changing any local state."""
        everyone = self.group.gather_headers(**fields)
        while any(header["operation"] == PROPOSAL for header in everyone):
            everyone = self.group.gather_headers(**fields)
        active = self._select_active(sorted(everyone, key=lambda header: header["rank"]))
        consistency.check(self.group, active)
        operation = active[0]["operation"]
        if operation == _BACKWARD:
            consistency.check(self.group, [{"rank": each["rank"], "layout": each["layout"]} for each in everyone])
            is_summed = all(header.get("summed_in") == self.group.generation for header in everyone)
            reduction = gradients.Reduction(self.group, self.replica.slots, active, summed if is_summed else {})
            return active, [reduction.apply, *self._broadcast_buffers(active)]
        if operation in (_MEAN, _LEAVE) and len(active) == len(everyone) and self.options.check_every:
            return active, self._broadcast_buffers(active)
        if operation in (_JOIN, _MEAN, _LEAVE):
            return active, self._broadcast_state(active[0])
        return active, []

    def _select_active(self, everyone: list[Header]) -> list[Header]:
        """Return the workers that are still training or, if all are leaving, those that trained longest."""
        active = [header for header in everyone if header["operation"] != _LEAVE]
        if not active:
            progress = [(-header["missed"], header["steps"]) for header in everyone]
            furthest = max(progress)
            return [header for header, own in zip(everyone, progress, strict=True) if own == furthest]
        if all(header["rank"] in self.group.late_joiners for header in active):
            consistency.evict(self.group, {header["rank"]: "they have finished training" for header in active})
        return active

    def _broadcast_buffers(self, active: list[Header]) -> list[Update]:
        """Send the first worker's buffers where they differ. Caches that differ in shape stay local."""
        names = []
        for name, (shape, value) in active[0]["buffers"].items():
            shapes, values = zip(*(header["buffers"].get(name, (None, None)) for header in active), strict=True)
            if all(other == shape for other in shapes) and any(other != value for other in values):
                names.append(name)
        if not names:
            return []
        buffers = self.replica.buffers()
        data = self.group.broadcast(active[0]["rank"], lambda: dumps({name: buffers[name].detach() for name in names}))
        return [] if data is None else [lambda: state.load_tensors(buffers, loads(data))]

    def _broadcast_state(self, source: Header) -> list[Update]:
        replica = self.replica
        data = self.group.broadcast(
            source["rank"], lambda: dumps([state.model_state(replica), state.optimizer_states(replica)])
        )

        def load() -> None:
            self.steps = self._next_check = source["steps"]
            if data is not None:
                models, optimizers = loads(data)
                state.load_model_state(replica, models)
                state.load_optimizer_states(replica, optimizers, replica.optimizers.values())

        return [load]
