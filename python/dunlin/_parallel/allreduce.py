"""The ``allreduce`` strategy: gradients are averaged at the end of every backward pass.

All communication happens in rounds. A round is one transaction that starts with an exchange of headers, so workers that
are out of step get an error instead of a wrong sum. A worker that reaches ``leave()`` early takes part in the others'
rounds without contributing.

A *slot* holds a parameter and the state of its gradient. A *late joiner* is a worker that joined during training.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from math import isnan
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._checksum import checksum
from .._deterministic_mode import deterministic_mode
from .._torch_state import dumps, loads
from . import buffer_sync, consistency, gradients, state
from .clipping import watch_clipping
from .error_feedback import can_quantize, check_optimizer, check_updates
from .group import Group, Header, Options
from .hooks import BackwardHooks, Closure, eager, scaled, watch_assignments
from .overlap import PROPOSAL, Overlap, can_send_early
from .replica import Replica, Slot, digest
from .sampler import Epoch, Sampler
from .strategy import Strategy

# The operations that a round can perform, named as they appear in error messages.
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
        #: The order in which gradients became ready in the current backward pass.
        self._order: list[Slot] = []
        #: The slots whose local gradients come from that pass, or from earlier ones without a change by the script.
        self._accumulated: list[Slot] = []
        #: The orders of earlier passes, keyed by their first slot. They predict the order for `Overlap`.
        self._predicted_orders: dict[Slot, list[Slot]] = {}
        self._overlap: Overlap | None = None
        self._assignment_hooks: list[Any] = []
        #: The sampler's `weight` and `is_uneven` for each backward pass since a closure was last called.
        self._closure_weights: set[tuple[float, bool]] = set()
        #: Parameter checksums for the next round, and the step after which they are next computed.
        self._checksums: dict[str, int] = {}
        self._next_check = 0
        self._is_between_steps = False
        self._is_admission_due = False
        #: On a late joiner: whether its script has set other hyperparameters than the leader's.
        self._is_schedule_behind = False
        #: Restores the script's choice of kernels after an optimizer step.
        self._step_settings = ExitStack()
        if options.transfer == "top":
            watch_clipping()

    @property
    def size(self) -> int:
        return len(self.group.participants)

    def catch_up(self, snapshot: state.State) -> None:
        super().catch_up(snapshot)
        self._checksums, self._is_between_steps, self._is_admission_due = {}, False, False
        for slot in self.replica.slots:
            slot.local_version, slot.is_averaged, slot.uneven_parts = None, False, []
            slot.feedback.reset()
        self._run_round(_ADMIT)

    def models_changed(self) -> None:
        self._hooks.update(self.replica.slots)
        self._predicted_orders.clear()
        for handle in self._assignment_hooks:
            handle.remove()
        self._assignment_hooks = (
            watch_assignments(self.replica, self._hooks.hook_provisionally) if self.replica.models else []
        )

    def broadcast_initial_state(self) -> None:
        self._run_round(_JOIN, setup=self.describe_setup(), source=self.group.leader)

    def before_batch(self, epoch: Epoch) -> None:
        self.replica.refresh()
        self._hook_new_parameters()
        if epoch not in self.sampler.current:
            return
        # Average accumulated gradients before the epoch ends, while a failed worker's samples can still be reassigned.
        is_exhausted = not epoch.cursor.batches_left(len(self.sampler.members))
        if is_exhausted and epoch.in_flight and (pending := self._pending_slots()):
            self._average(pending)
        if self._is_admission_due and self._is_between_steps:
            self._is_admission_due = False
            self.group.member.admit()
            self.group.refresh()
            self._run_round(_ADMIT)
            self._next_check = self.steps

    def begin_backward(self) -> None:
        self._finish_overlap()  # The previous pass may have raised.
        self._step_settings.close()  # So may the previous step.
        self._order, self._accumulated = [], []
        for slot in self.replica.slots:
            slot.feedback.undo_if_discarded(slot.parameter.grad)
            if slot.local_version is not None and getattr(slot.parameter.grad, "_version", None) == slot.local_version:
                self._accumulated.append(slot)
            else:
                slot.uneven_parts = []  # The script has discarded the earlier passes.
        self.sampler.begin_backward()
        self._closure_weights.add((self.sampler.weight, self.sampler.is_uneven))

    def scale_gradient(self, slot: Slot, gradient: Tensor) -> Tensor:
        if self.sampler.is_uneven:
            gradient = scaled(gradient, self.sampler.weight)
            slot.uneven_parts.append((self.sampler.weights, gradient.detach().to("cpu", copy=True)))
        return gradient

    def gradient_ready(self, slot: Slot) -> None:
        slot.autograd_result = None
        if slot.parameter.grad is None or self.is_catching_up:
            return
        _record_local(slot, slot.parameter.grad)
        self._accumulated.append(slot)
        self._is_between_steps = False
        if self.replica.is_paused(slot):
            slot.local_norm = _norm(slot.parameter.grad)
            return
        if not self._order and slot in self._predicted_orders and self.group.error is None:
            order = self._predicted_orders[slot]
            # Within one host, communication would only take cores from computation, unless that runs on a GPU.
            leaves_cores_idle = slot.parameter.is_cuda and self.options.transfer == "f32" and self.size > 1
            if leaves_cores_idle or self.group.member.can_overlap(sum(queued.parameter.numel() for queued in order)):
                self._overlap = Overlap(self.group, order)
        self._order.append(slot)
        if self._overlap is not None:
            self._overlap.gradient_ready(slot)

    def end_backward(self) -> None:
        for slot in self._accumulated:
            if slot.parameter.grad is not None:  # Views of one buffer share their version counter.
                slot.local_version = slot.parameter.grad._version
        self.replica.refresh()
        self._order += [slot for slot in self._hook_new_parameters() if not self.replica.is_paused(slot)]
        if self._order:
            # Predict the order for later passes. Leave out gradients that were accumulated several times, as in
            # checkpointed shared layers, because they cannot be sent early.
            counts = Counter(self._order)
            self._predicted_orders[self._order[0]] = [
                slot for slot in counts if counts[slot] == 1 and can_send_early(slot)
            ]
            with self.surviving_eviction():
                self._average(self._pending_slots(), ends_backward=True)

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if self._hooks.in_backward:
            self.group.fail("optimizer.step() inside a backward hook is unsupported; call it after backward()")
        self._hook_new_parameters(adopts=False)
        if self.group.late_joiners.intersection(self.group.participants):
            self._copy_hyperparameters(optimizer)
        if closure is None:
            self._prepare_update(optimizer)
            return None

        def global_closure() -> Any:
            self._closure_weights.clear()
            loss = closure()
            self._prepare_update(optimizer)
            return self._average_loss(loss, self._loss_weight(optimizer))

        return eager(global_closure)

    def after_step(self, optimizer: Optimizer) -> None:
        self._step_settings.close()
        self.steps += 1
        self._is_between_steps = True
        for slot in self.replica.slots_of(optimizer):
            slot.is_averaged, slot.autograd_result = False, None
            slot.feedback.record_step()
        if self.options.transfer == "top":
            feedback = {slot.parameter: slot.feedback for slot in self.replica.slots_of(optimizer)}
            for parameter, each in feedback.items():
                each.clipping.after_step(parameter.grad, optimizer)
            check_optimizer(self.group, optimizer, feedback)
        if self.steps >= self._next_check:
            self._compute_checksums()

    def synchronize(self, *, is_leaving: bool) -> None:
        operation = _LEAVE if is_leaving else _MEAN
        self.replica.refresh()
        self._compute_checksums()
        fields, missed_rounds = self._describe_replica(), 0
        while self._run_round(operation, missed=missed_rounds, **fields)[0]["operation"] != operation:
            missed_rounds += 1

    def _copy_hyperparameters(self, optimizer: Optimizer) -> None:
        """Give late joiners the leader's hyperparameters, which their script may compute from a counter that lags."""
        groups = state.hyperparameters(optimizer)
        leader = self._run_round(_STEP, groups=groups)[0]
        if leader["rank"] != self.group.rank:
            if self.group.rank in self.group.late_joiners and leader["groups"] != groups:
                self._is_schedule_behind = True
                state.load_hyperparameters(optimizer, leader["groups"])
        elif self._is_schedule_behind:
            self._is_schedule_behind = False
            warnings.warn(
                f"dunlin.join: all initial processes have failed, so the learning rates now come from flock.rank "
                f"{self.group.rank}, whose schedule has missed the steps before it joined. Use a scheduler of "
                "torch.optim.lr_scheduler, or restart from a checkpoint",
                RuntimeWarning,
                stacklevel=1,
            )

    def _pending_slots(self) -> list[Slot]:
        """Return the slots whose gradients have local contributions that may be averaged now."""
        return [
            slot
            for slot in self.replica.slots
            if slot.local_version is not None and slot.parameter.grad is not None and not self.replica.is_paused(slot)
        ]

    def _hook_new_parameters(self, *, adopts: bool = True) -> list[Slot]:
        """Install hooks on new parameters. If `adopts` is true, return the result of `_adopt_gradients` for them."""
        if new_slots := self._hooks.update(self.replica.slots):
            self._predicted_orders.clear()
            self._next_check = self.steps
        return self._adopt_gradients(new_slots) if adopts and not self.is_catching_up else []

    def _adopt_gradients(self, slots: list[Slot]) -> list[Slot]:
        """Treat gradients that no hook has seen as the result of the latest backward pass, and return their slots."""
        adopted = {slot: slot.parameter.grad for slot in slots if slot.parameter.grad is not None}
        weighted = {}
        for slot, gradient in adopted.items():
            slot.uneven_parts = []
            if self.sampler.is_uneven or not _is_writable(slot, gradient):
                weighted[slot] = self.scale_gradient(slot, gradient.detach().clone())
        # Write only after all gradients are scaled, because several parameters may have the same.
        for slot, gradient in adopted.items():
            _record_local(slot, _overwrite_gradient(slot, weighted[slot]) if slot in weighted else gradient)
        return list(adopted)

    def _prepare_update(self, optimizer: Optimizer) -> None:
        """Ensure that `optimizer` makes the same update in all workers."""
        slots = self.replica.slots_of(optimizer)
        self._average_remaining(slots)
        # The sparse momentum of SGD repeats indices, whose values a GPU would add in an arbitrary order.
        is_unordered = any(
            slot.parameter.is_cuda and getattr(slot.parameter.grad, "is_sparse", False) for slot in slots
        )
        if is_unordered and not torch.are_deterministic_algorithms_enabled():
            self._step_settings.enter_context(deterministic_mode(is_strict=False))

    def _average_remaining(self, slots: list[Slot]) -> None:
        """Average gradients that were assigned by the script or accumulated only inside ``no_sync()``."""
        assigned, accumulated, unverified_checksums = [], [], {}
        for slot in slots:
            slot.feedback.undo_if_discarded(slot.parameter.grad)
            if slot.parameter.grad is None:
                continue
            if slot.local_version is None:
                if slot.is_averaged:
                    continue
                if slot.autograd_result is not None and slot.autograd_result[0]._version != slot.autograd_result[1]:
                    self.group.fail(
                        f"the gradient of {slot.name} from torch.autograd.grad was clipped or otherwise modified "
                        "before it was averaged; call torch.autograd.backward(parameters, gradients) instead of "
                        "assigning .grad"
                    )
                assigned.append(slot)
                gradient_checksum = checksum(slot.parameter.grad)
                if slot.autograd_result is None or gradient_checksum != slot.autograd_checksum:
                    unverified_checksums[slot.name] = gradient_checksum
            elif slot.local_version == slot.parameter.grad._version:
                accumulated.append(slot)
                if _has_changed(slot, slot.parameter.grad):
                    unverified_checksums[slot.name] = checksum(slot.parameter.grad)
            else:
                self.group.fail(
                    f"the gradient of {slot.name} was modified before it was averaged; "
                    "run the last backward() of each step outside no_sync()"
                )
        if assigned:
            self.sampler.begin_backward()
            self._adopt_gradients(assigned)
        if assigned or accumulated:
            headers = self._average(assigned + accumulated, unverified=unverified_checksums)
            for name, gradient_checksum in unverified_checksums.items():
                # A gradient left over from an earlier step is equal on all workers and needs no warning.
                if any(header.get("unverified", {}).get(name) != gradient_checksum for header in headers):
                    self.group.warn_once(
                        "gradient",
                        f"the gradient of {name} was computed or changed outside backward(), so it is averaged only "
                        "in step(). Sums and constant factors are exact, but clipping before step() is unsupported "
                        "because it sees local gradients; clip after a backward() outside no_sync(), such as "
                        "torch.autograd.backward(parameters, gradients)",
                    )
        if self.options.transfer == "top":
            for slot in slots:
                slot.feedback.clipping.before_step(slot.parameter.grad)

    def _average(self, pending: list[Slot], *, ends_backward: bool = False, **fields: Any) -> list[Header]:
        """Average the `pending` gradients, and return the headers of the contributors."""
        parts = [(slot, *part) for slot in pending for part in slot.uneven_parts]
        weighted_ranks = sorted({rank for _, weights, _ in parts for rank in weights})
        headers = self._average_once(pending, ends_backward=ends_backward, weighted_ranks=weighted_ranks, **fields)
        ranks = [header["rank"] for header in headers]
        if any(set(header["weighted_ranks"]).difference(ranks) for header in headers):
            # The weights included a worker that has failed or left. Correct the local gradients and average again.
            corrected = {slot: slot.parameter.grad for slot, *_ in parts if slot.parameter.grad is not None}
            for slot, weights, part in parts:
                if slot in corrected and (total := sum(weights.get(rank, 0.0) for rank in ranks)):
                    corrected[slot] = corrected[slot] + part.to(slot.parameter.device) * (len(ranks) / total - 1)
            for slot, values in corrected.items():
                _overwrite_gradient(slot, values)
            if len(self._average_once(pending)) != len(ranks):
                self.group.fail("two successive worker failures within one unevenly split batch are unsupported")
        if parts and self.sampler.assumes_mean:
            self.group.warn_once(
                "weights",
                "a batch of flock.loader was split unevenly, and each process was weighted by its number of samples. "
                "That is exact only if the loss is a mean over samples; pass weighted=True to confirm it. For a sum, "
                "or a mean over tokens or class weights, pass weighted=False to count the processes equally",
            )
        for slot in pending:
            slot.uneven_parts = []
        return headers

    def _average_once(self, pending: list[Slot], *, ends_backward: bool = False, **fields: Any) -> list[Header]:
        quantizes = can_quantize(self.group, self.options.transfer, (slot.feedback for slot in pending))
        # Prepare the header while the last bucket is still in transit.
        fields |= {
            "batches": self.sampler.describe_batches(),
            "datasets": self.datasets.pending(epoch.stream for epoch in self.sampler.current),
            "is_weighted": self.sampler.is_uneven,
            **gradients.describe(self.replica.slots, pending, quantizes=quantizes),
            **self._describe_replica(),
        }
        averaged = self._finish_overlap() if ends_backward else None
        headers = self._run_round(
            _BACKWARD,
            averaged,
            averaged_in=self.group.generation if averaged else None,
            admits=self.group.error is None and self._can_admit(),
            **fields,
        )
        ranks = [header["rank"] for header in headers]
        if self.sampler.is_in_background and set(ranks) != set(self.sampler.members):
            self.group.fail(
                "a process has failed or left, which is unsupported while a background thread iterates over "
                "flock.loader; iterate in the training thread, and pass num_workers= to prefetch"
            )
        if self.options.transfer == "top":
            for slot in pending:
                slot.feedback.clipping.record_mean(slot.parameter.grad)
            check_updates(self.group, [slot.feedback for slot in self.replica.slots])
        self._warn_about_local_buffers(headers)
        self.datasets.compare(headers)
        self._is_admission_due, self._is_between_steps = any(header["admits"] for header in headers), False
        self.sampler.commit(ranks)
        return headers

    def _warn_about_local_buffers(self, headers: list[Header]) -> None:
        """Warn about buffers that differed, since the forward pass may have read them before they were copied."""
        if names := buffer_sync.differing(headers):
            statistics = self.replica.running_statistics()
            for name in names:
                if name not in statistics or not statistics[name].training:  # Training updates them without reading.
                    self.group.warn_once(
                        "buffer",
                        f"buffer {name} differed between the processes, and the leader's value was copied after "
                        "backward(). DistributedDataParallel copies it before the forward pass; if the script changes "
                        "it outside the forward pass and the model reads it, call flock.mean() after the change",
                    )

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
        headers = self._run_round(_CLOSURE, loss=weighted, weight=weight)
        losses = [header["loss"] for header in headers]
        if None in losses:
            return loss
        mean = sum(losses) / (sum(header["weight"] for header in headers) or 1)
        if not isinstance(loss, Tensor):
            return mean
        with torch.enable_grad():
            result = loss.clone()  # Some optimizers call backward() on it.
        result.data.fill_(mean)
        return result

    def _compute_checksums(self) -> None:
        if self.options.check_every:
            self._checksums = {name: checksum(parameter) for name, parameter in self.replica.parameters().items()}
            self._next_check = self.steps + self.options.check_every

    def _describe_replica(self) -> Header:
        return {"layout": digest(self.replica.layout()), **buffer_sync.describe(self.replica.buffers())}

    def _finish_overlap(self) -> set[Slot]:
        overlap, self._overlap = self._overlap, None
        return set() if overlap is None else overlap.finish()

    def _run_round(self, operation: str, averaged: set[Slot] | None = None, **fields: Any) -> list[Header]:
        """Run one round, and return the headers of the workers that contributed, by rank."""
        self._finish_overlap()
        fields |= {"operation": operation, "steps": self.steps, "checksums": self._checksums}
        headers, updates = self.group.transaction(lambda: self._communicate(fields, averaged or set()))
        self._checksums = {}
        for update in updates:
            update()
        if operation in (_JOIN, _ADMIT):
            self.sampler.commit([header["rank"] for header in headers])
        return headers

    def _communicate(self, fields: Header, averaged: set[Slot]) -> tuple[list[Header], list[Update]]:
        """Run the collectives of a round without changing any local state."""
        all_headers = self.group.gather_headers(**fields)
        while any(header["operation"] == PROPOSAL for header in all_headers):
            all_headers = self.group.gather_headers(**fields)
        active = self._select_active(sorted(all_headers, key=lambda header: header["rank"]))
        consistency.check(self.group, active)
        operation = active[0]["operation"]
        if operation == _BACKWARD:
            consistency.check(
                self.group, [{"rank": header["rank"], "layout": header["layout"]} for header in all_headers]
            )
            is_valid = all(header.get("averaged_in") == self.group.generation for header in all_headers)
            reduction = gradients.Reduction(self.group, self.replica.slots, active, averaged if is_valid else set())
            return active, [reduction.apply, self._broadcast_buffers(active)]
        if operation in (_MEAN, _LEAVE) and len(active) == len(all_headers) and self.options.check_every:
            return active, [self._broadcast_buffers(active)]
        if operation in (_JOIN, _MEAN, _LEAVE):
            return active, self._broadcast_state(active[0])
        return active, []

    def _select_active(self, all_headers: list[Header]) -> list[Header]:
        """Return the workers that are still training or, if all are leaving, those that trained longest."""
        active = [header for header in all_headers if header["operation"] != _LEAVE]
        if not active:
            progress = [(-header["missed"], header["steps"]) for header in all_headers]
            furthest = max(progress)
            return [header for header, position in zip(all_headers, progress, strict=True) if position == furthest]
        if active[0] is not all_headers[0] and all(header["rank"] in self.group.late_joiners for header in active):
            consistency.evict(self.group, {header["rank"]: "they have finished training" for header in active})
        return active

    def _broadcast_buffers(self, active: list[Header]) -> Update:
        return buffer_sync.broadcast(self.group, self.replica.buffers(), active)

    def _broadcast_state(self, source: Header) -> list[Update]:
        replica = self.replica
        data = self.group.broadcast(
            source["rank"],
            lambda: dumps([state.model_state(replica), state.optimizer_states(replica, replica.optimizers)]),
        )

        def load() -> None:
            self.steps = self._next_check = source["steps"]
            if data is not None:
                models, optimizers = loads(data)
                state.load_model_state(replica, models)
                state.load_optimizer_states(replica, optimizers, replica.optimizers)

        return [load]


def _overwrite_gradient(slot: Slot, values: Tensor) -> Tensor:
    """Set a gradient and return it. This happens in place if possible, since the script may clear it through a view."""
    gradient = slot.parameter.grad
    if gradient is None or not _is_writable(slot, gradient):
        slot.parameter.grad = values
        return values
    gradient.data.copy_(values.detach())
    return gradient


def _is_writable(slot: Slot, gradient: Tensor) -> bool:
    if gradient.is_sparse or gradient.requires_grad or gradient.is_inference() or 0 in gradient.stride():
        return False
    # A result of ``torch.autograd.grad`` can be another tensor of the script, such as its ``grad_outputs``.
    result = None if slot.autograd_checksum is None or slot.autograd_result is None else slot.autograd_result[0]
    return result is None or result.is_sparse or result.data_ptr() != gradient.data_ptr()


def _record_local(slot: Slot, gradient: Tensor) -> None:
    """Record that `gradient` has local contributions, which have yet to be averaged."""
    slot.local_version, slot.local_id, slot.local_norm = gradient._version, id(gradient), None


def _has_changed(slot: Slot, gradient: Tensor) -> bool:
    """Return whether the script has replaced the local gradient, or changed it through ``.data``."""
    if slot.local_id != id(gradient):
        return True
    if slot.local_norm is None:
        return False
    before, after = float(slot.local_norm), float(_norm(gradient))
    return before != after and not (isnan(before) and isnan(after))


def _norm(gradient: Tensor) -> Tensor:
    """Return the norm on the gradient's device, so that a backward pass need not wait for it."""
    values = (gradient._values() if gradient.is_sparse else gradient).detach()
    norm: Tensor = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm
