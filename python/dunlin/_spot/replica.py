"""One process's copy of the model. It implements the `TensorModel` trait of `crates/pipeline`."""

import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import permutations
from math import isclose
from operator import itemgetter
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from .. import _torch_state
from .._tensor_memory import is_wrapper, overwrite
from . import buffers, codec, fused_adam
from .allocator import MemoryBudget, release_free_memory
from .caches import CacheMonitor, Changes
from .callbacks import AfterStep
from .codec import Bytes, pack, pack_on, unpack
from .constants import Constants, Origin
from .data_plane import DataPlane, Link
from .dataset_digest import warn_about_other_samples
from .devices import is_autocast_enabled, release_gpu_cache
from .divergence import Checksums
from .fingerprint import Fingerprint
from .gradients import GradientLayout, take_gradient
from .late_buffers import BufferKey, LateBufferMonitor
from .local_state_check import LocalStateCheck
from .loss_monitor import LossMonitor
from .migration import migrate_tied_parameters
from .model import OPTIMIZER_STREAM, Model, is_cast
from .nested import differentiable, map_tensors, tensors
from .optimizers import OptimizerVariables, Restriction, Schedule
from .paging import is_paged, load_on_demand, page_out, paged_copy
from .pass_snapshot import Buffers, PassSnapshot
from .placeholders import is_placeholder, placeholder
from .repeated_pass import StageBatch
from .split_backward import SplitBackward
from .step_hooks import StepHooks, without_global_hooks
from .step_loss import LaneResult, StepLoss, step_and_samples
from .vector import Vector
from .weight_files import WeightFiles

#: The relative difference allowed between the learning rates on two hosts, whose math libraries may differ.
_RATE_TOLERANCE = 1e-6

#: A micro-batch's step, lane (its index within the step), sample indices, and share of the step's samples.
MicroBatch = tuple[int, int, NDArray[np.uint32], float]
#: A step, and the learning rate of each parameter group in it as a multiple of the initial one.
LastUpdate = tuple[int, list[float]]


@dataclass
class _InFlight:
    """A micro-batch between its forward and backward passes."""

    batch: StageBatch
    snapshot: PassSnapshot
    recomputed: set[int] = field(default_factory=set)
    output: Any = None
    loss: LaneResult | None = None
    #: The layers through which `LocalStateCheck` repeats it after the backward pass.
    checked_layers: range = range(0)
    #: After `Replica.backward_input`: the rest of the backward pass, and the parameter gradients so far.
    postponed: tuple[SplitBackward, list[Tensor | None]] | None = None

    def roots(self, received: Vector | None, device: torch.device) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the tensors at which the backward pass starts, and their gradients."""
        if self.loss is not None:
            outputs, gradients = self.loss.roots, self.loss.gradients
        else:
            outputs, gradients = differentiable(self.output), unpack(cast(Vector, received).flatten(), device)
        pairs = [(out, grad.to(out.device)) for out, grad in zip(outputs, gradients, strict=True) if grad is not None]
        return [output for output, _ in pairs], [gradient for _, gradient in pairs]

    def input_gradients(self) -> list[Tensor | None]:
        """Returns the message for the previous stage."""
        return [tensor.grad for tensor in differentiable(self.batch.inputs)]


class Replica:
    """The training state of the layers that this process holds."""

    def __init__(
        self,
        model: Model,
        *,
        schedule: Schedule | None = None,
        clip: float | None = None,
        exact: bool = True,
        loss_monitor: LossMonitor | None = None,
        cache_monitor: CacheMonitor | None = None,
        buffer_monitor: LateBufferMonitor | None = None,
        local_state_check: LocalStateCheck | None = None,
        report_local_state: Callable[[str], None] | None = None,
        fingerprint: Fingerprint | None = None,
        constants: Constants | None = None,
        has_stopped_early: Callable[[], bool] | None = None,
        after_step: AfterStep | None = None,
        step_hooks: StepHooks | None = None,
        has_copy: bool = True,
        data_plane: str = "dunlin",
        budget: MemoryBudget | None = None,
        stage_memory_mib: int | None = None,
    ) -> None:
        self._model, self._schedule, self._clip, self._fingerprint = model, schedule, clip, fingerprint
        self._loss_monitor, self._cache_monitor = loss_monitor or LossMonitor(), cache_monitor
        self._buffer_monitor = buffer_monitor
        self._local_state_check, self._report_local_state = local_state_check, report_local_state
        #: The state of the leader's monitor at the latest update. It is saved and transferred with the last layer.
        self._monitor_state = ""
        self.loss = StepLoss(model, self._loss_monitor)
        self._layout, self._checksums = GradientLayout(model), Checksums(model, exact, has_copy)
        self._after_step, self._data_plane, self._budget = after_step, data_plane, budget
        self._step_hooks, self._constants = step_hooks, constants
        #: How the run started, for each layer. It is saved and transferred with the layer.
        self._origins: dict[int, Origin | None] = {
            index: constants.origin(index) if constants else None for index in range(len(model))
        }
        #: On the leader: whether a callback has ended this run, and whether one ended the run that it resumes.
        self._has_stopped_early, self._resumes_stopped_run = has_stopped_early, False
        #: The memory that a worker reports to the leader.
        self.stage_memory_mib = stage_memory_mib
        #: Whether this is the leader's copy, with which the workers are compared. It is idle during most of a step.
        self._is_reference = has_copy and after_step is not None and model.is_distributed
        self._files = WeightFiles(model.roots)
        #: The parameters that stay in temporary files when they are restored.
        self._paged = {parameter for layer in model.layers for parameter in layer.parameters() if is_paged(parameter)}
        self._optimizers: dict[int, Optimizer] = {}
        self._variables = defaultdict[int, OptimizerVariables](OptimizerVariables)
        #: The step and the learning rate multipliers of each layer's last update.
        self._last_updates: dict[int, LastUpdate] = {}
        self._has_compared_schedule = False
        self._spans = lru_cache(maxsize=1)(model.spans)
        self._in_flight: dict[int, _InFlight] = {}
        self._report: list[Any] = []
        # The results of `review`, for `prepare_update` and `apply`.
        self._scale, self._step_loss = 1.0, 0.0
        self._changed_buffers: list[tuple[float, Buffers]] = []
        #: The layer and name of each buffer that has ever changed in a forward pass of this process.
        self.active_buffers: set[BufferKey] = set()

    decode_tensor = staticmethod(Vector.decode)

    def open_data_plane(self, link: Link) -> DataPlane | None:
        """Returns the data plane for a new layout, or `None` to use Dunlin's transport."""
        return None if self._data_plane == "dunlin" else DataPlane(self._data_plane, self._model.device, link)

    def begin_step(self, correction: Bytes) -> None:
        """Starts an attempt at a step."""
        if self._resumes_stopped_run:
            self._resumes_stopped_run = False
            warnings.warn(
                "a callback stopped this run, but training now continues from its checkpoint; to only load the result, "
                "pass its number of completed steps as steps=",
                stacklevel=1,
            )
        self._model.check_frozen()
        self._model.ties.share()
        if self._local_state_check:
            self._local_state_check.begin_step()
        self.loss.begin(unpack(correction) if len(correction) else {})
        self._checksums.invalidate()
        if self._is_reference:
            self._checksums.precompute()

    def forward(
        self, batch: MicroBatch, first: int, last: int, received: Vector | None, recompute: bool
    ) -> Vector | float:
        """Runs a micro-batch through a range of layers. Returns their output, or the loss in the last stage."""
        model, (step, lane, samples, share) = self._model, batch
        needs_samples = first == 0 or (last == len(model) and model.objective is None)
        value, target = model.load(step, lane, samples.tolist()) if needs_samples else (None, ())
        if received is not None:
            value = unpack(received.flatten(), model.device)
        snapshot = model.snapshot(range(first, last))
        in_flight = self._in_flight[lane] = _InFlight(
            StageBatch(range(first, last), value, target, step, lane), snapshot
        )
        if self._local_state_check:
            self._local_state_check.before_forward(snapshot.modules, in_flight.batch)
        runs_last_layer = last == len(model) and self.loss.runs_last_layer
        with torch.enable_grad(), self._undone_on_error(in_flight), model.local_state.watching(is_pass=True):
            for span in self._spans(range(first, last - runs_last_layer), recompute):
                value = model.run_span(span, value, step, lane, recompute)
                # The next replay may reset a variable that a block has changed.
                if model.objective is not None and span.layers.stop < last:
                    model.local_state.poll()
                    model.local_state.record(snapshot.changed_without_caches(span.module))
                if recompute:
                    in_flight.recomputed.update(span.layers)
            if last == len(model):
                indices = torch.from_numpy(samples.astype(np.int64))
                in_flight.loss = self.loss.evaluate((step, lane, indices, share), value, target)
        in_flight.output = value
        result = self._encode(value) if in_flight.loss is None else in_flight.loss.value
        snapshot.rewind()
        for index, changed in snapshot.changed_buffers.items():
            self.active_buffers.update((index, name) for name in changed)
        if share < 1 and (tables := snapshot.filled_tables()):
            warnings.warn(
                f"buffer {tables[0].attribute} of {type(tables[0].module).__name__} is restored after each "
                "micro-batch, but an integer attribute that changed with it is not. Register a table that is filled "
                "on demand with persistent=False, and keep any other count in a buffer too",
                stacklevel=1,
            )
        model.local_state.record(snapshot.changed_modules)
        if check := self._local_state_check:
            outputs = in_flight.loss.roots if in_flight.loss else value
            in_flight.checked_layers = check.layers_to_check(snapshot.modules, in_flight.batch, outputs)
        return result

    def backward_input(self, lane: int, first: int, last: int, received: Vector | None) -> Vector | None:
        """Returns the gradient of the stage's input and postpones those of its weights, or does nothing."""
        in_flight = self._in_flight[lane]
        outputs, gradients = in_flight.roots(received, self._model.device)
        if (split := self._split_backward(in_flight, outputs)) is None:
            return None
        with self._backward_state(in_flight, lane, last):
            split.run_for_inputs(gradients)
        in_flight.postponed = split, list(map(take_gradient, self._parameters(first, last)))
        return self._encode(in_flight.input_gradients())

    def backward(
        self,
        batch: tuple[int, int, float],
        first: int,
        last: int,
        received: Vector | None,
        total: Vector | None = None,
        is_temporary: bool = False,
    ) -> tuple[Vector, Vector | None]:
        """Returns the gradients of the stage's parameters and, unless `backward_input` has, of its input.

        If `total` is given, the former are added to it, and it is returned in their place. If the result
        `is_temporary`, the pipeline adds it to another sum once it covers two micro-batches.
        """
        _, lane, share = batch
        in_flight = self._in_flight.pop(lane)
        self._trim_heap()
        roots, gradients = ([], []) if in_flight.postponed else in_flight.roots(received, self._model.device)
        factored = set() if is_autocast_enabled() else self._layout.worth_factoring(first, last, is_temporary)
        split = self._split_backward(in_flight, roots, factored) if factored else None
        summation = self._layout.collecting(total, first, last, roots)
        with self._backward_state(in_flight, lane, last), summation as (result, captured):
            if in_flight.postponed is not None:
                split, gradients_so_far = in_flight.postponed
                for parameter in reversed(self._parameters(first, last)):
                    parameter.grad = gradients_so_far.pop()  # `take_gradient` would copy a shared tensor
            elif split is not None:
                split.run_for_inputs(gradients)
            elif roots:
                torch.autograd.backward(roots, gradients)
            if split is not None:
                captured.update(split.take_factors(factored) if factored else {})
                split.run_for_weights()
        loss, snapshot = in_flight.loss, in_flight.snapshot
        if (check := self._local_state_check) and in_flight.checked_layers:
            check.run(snapshot.modules, in_flight.batch, in_flight.checked_layers)
        self._report = [lane, share, snapshot.changed_buffers, loss and loss.report, loss.value if loss else 0.0]
        self._report.append((in_flight.batch.step, self._monitor_state) if loss and lane == 0 else None)
        self._report += [snapshot.changed_caches(), check and check.report()]
        upstream = self._encode(in_flight.input_gradients()) if first > 0 and in_flight.postponed is None else None
        return result, upstream

    def lane_report(self) -> Bytes:
        """Returns the changed buffers and caches and the loss terms of the last micro-batch."""
        return pack(self._report)

    def review(self, reports: list[Bytes]) -> Bytes | float:
        """Returns the scale that normalizes the step's loss, or the correction with which to repeat the step."""
        lanes: dict[int, tuple[float, Buffers]] = {}
        caches = defaultdict[int, Changes](dict)
        losses, total = [], 0.0
        for report in sorted(map(unpack, reports), key=itemgetter(0)):
            lane, share, changed, loss, value, state, cached, local_state = report
            if local_state is not None and self._report_local_state is not None:
                self._report_local_state(local_state)
                self._report_local_state = None
            caches[lane].update(cached)
            if state is not None:
                self._loss_monitor.load(*state)
            total += share * value
            lanes.setdefault(lane, (share, {}))[1].update(changed)
            if loss is not None:
                losses.append(loss)
        if self._buffer_monitor is not None and losses:
            changed_buffers = [changed for _, changed in lanes.values()]
            self._buffer_monitor.review(changed_buffers, *step_and_samples(losses))
        outcome = self.loss.review(losses)
        if isinstance(outcome, dict):
            return pack(outcome)
        if self._cache_monitor is not None:
            self._cache_monitor.review(list(caches.values()))
        self._scale, self._step_loss, self._changed_buffers = outcome, outcome * total, list(lanes.values())
        return outcome

    def tied_parameters(self, first: int, last: int) -> list[list[tuple[int, int, int]]]:
        """Returns the copies of each tied parameter, whose gradients the pipeline sums."""
        self._trim_heap()  # the exchange of their weights follows
        return self._layout.tied_parameters(first, last)

    def tied_weights(self, parameter: int) -> Vector:
        """Returns the weights of a tied parameter, for the stages that borrow them."""
        return Vector([self._model.ties.flat_weights(parameter)])

    def set_borrowed_weights(self, parameter: int, weights: Vector | None) -> None:
        """Loads the result of `tied_weights`, or releases it."""
        self._model.ties.set_borrowed(parameter, None if weights is None else weights.flatten())

    def borrowed_weight_bytes(self) -> list[int]:
        """Returns the size, in float32, of the tied parameters that each layer borrows."""
        owners = self._model.ties.owners
        return [4 * sum(each.numel() for each in layer if each in owners) for layer in self._model.parameters]

    def sparse_gradient_bytes(self) -> list[int]:
        """Returns the size of each layer's gradients that are usually sparse in a sum."""
        return self._layout.sparse_bytes()

    def prepare_update(self, _step: int, gradient: Vector) -> Bytes:
        """Returns what every stage needs for its update: the scale, hooked gradients, buffers and monitor state."""
        self._compare_schedule(self._last_updates)
        hooked = self._layout.run_hooks(gradient, self._scale)
        return self._shared_update(self._squared_norms(0, len(self._model), gradient), hooked)

    def summarize(self, step: int, first: int, last: int, gradient: Vector) -> Bytes:
        """Returns what a leader without a copy of the model needs to know about a range of layers."""
        current = [
            (index, name, self._model.layers[index].get_buffer(name).detach())
            for index, name in sorted(self.active_buffers)
            if first <= index < last
        ]
        rates = {index: self._learning_rates(index, step) for index in range(first, last)}
        updates = {index: update for index, update in self._last_updates.items() if first <= index < last}
        return pack([self._squared_norms(first, last, gradient), current, rates, updates])

    def prepare_update_from_summaries(self, step: int, summaries: list[Bytes]) -> Bytes:
        """Like `prepare_update`, but on a leader without a copy of the model."""
        squared_norms, last_updates = {}, {}
        for norms, current, rates, updates in map(unpack, summaries):
            last_updates.update(updates)
            squared_norms.update(norms)
            for index, name, value in current:
                overwrite(self._model.layers[index].get_buffer(name), value)
            for index, found in rates.items():
                if not np.allclose(found, expected := self._learning_rates(index, step), rtol=_RATE_TOLERANCE, atol=0):
                    raise ValueError(
                        f"in step {step}, a worker has the learning rates {found} and the leader {expected}; "
                        "use the same schedule on every host"
                    )
        self._compare_schedule(last_updates)
        return self._shared_update(squared_norms, [])

    def _compare_schedule(self, last_updates: dict[int, LastUpdate]) -> None:
        """In the leader's first step, warns if its schedule contradicts the last update of the run that it resumes."""
        if self._has_compared_schedule:
            return
        self._has_compared_schedule = True
        for index, (step, saved) in sorted(last_updates.items()):
            if not self._model.optimized(index):
                continue
            self._learning_rates(index, step)
            for old, new in zip(saved, self._multipliers(self._optimizer(index)), strict=False):
                if not isclose(old, new, rel_tol=_RATE_TOLERANCE):
                    warnings.warn(
                        f"resuming with a different learning rate schedule: step {step + 1} used {old:.6g} times the "
                        f"initial rate, but this schedule gives {new:.6g}",
                        stacklevel=1,
                    )
                    return

    def _multipliers(self, optimizer: Optimizer) -> list[float]:
        """Returns the factors that the schedule has last applied. Without one, the optimizer may set its own rates."""
        rates = [(group["lr"], group["initial_lr"]) for group in optimizer.param_groups]
        return [float(rate / initial) if self._schedule and initial else 1.0 for rate, initial in rates]

    def _squared_norms(self, first: int, last: int, gradient: Vector) -> dict[int, float]:
        return {} if self._clip is None else self._layout.squared_norms(first, last, gradient)

    def _learning_rates(self, index: int, step: int) -> list[float]:
        if self._schedule is None or not self._model.optimized(index):
            return []
        self._schedule(self._optimizer(index), step)
        return [float(group["lr"]) for group in self._optimizer(index).param_groups]

    def _shared_update(self, squared_norms: dict[int, float], hooked: list[Tensor]) -> Bytes:
        scale, new_buffers = self._scale, {}
        if self._clip is not None:
            norm = sum(squared_norms[slot] for slot in sorted(squared_norms)) ** 0.5
            scale *= min(1.0, self._clip / (scale * norm + 1e-6))
        for index in sorted({index for _, changed in self._changed_buffers for index in changed}):
            results = [(share, changed.get(index, {})) for share, changed in self._changed_buffers]
            new_buffers[index] = buffers.average(self._model.layers[index], results)
        return pack([float(scale), hooked, new_buffers, self._loss_monitor.encode()])

    def assign(self, first: int, last: int, gradient: Vector, shared_update: Bytes) -> None:
        """Sets gradients and buffers to their values after a forward and backward pass over the global batch."""
        scale, hooked, new_buffers, self._monitor_state = unpack(shared_update)
        self._layout.assign(first, last, gradient, hooked, scale)
        for index in range(first, last):
            for name, value in new_buffers.get(index, {}).items():
                overwrite(self._model.layers[index].get_buffer(name), value)

    def apply(self, step: int, first: int, last: int, gradient: Vector, shared_update: Bytes) -> None:
        """Updates a range of layers with their part of the gradient."""
        if not self._model.is_distributed:  # otherwise, passes must not change any parameter
            self._model.check_ties()
        self.assign(first, last, gradient, shared_update)
        optimizers = {index: self._optimizer(index) for index in range(first, last) if self._model.optimized(index)}
        parts, variables = list(optimizers.values()), [self._variables[index] for index in optimizers]
        hooks = self._step_hooks.around_update(step, parts, variables) if self._step_hooks else nullcontext()
        with hooks, without_global_hooks():
            for index, optimizer in optimizers.items():
                self._model.reseed(step, OPTIMIZER_STREAM, index)
                if self._schedule is not None:
                    self._schedule(optimizer, step)
                self._last_updates[index] = step, self._multipliers(optimizer)
                parameters = self._model.optimized(index)
                with self._model.ties.originals(parameters), self._variables[index].recording(optimizer):
                    fused_adam.step(optimizer)
            self._model.ties.share()
        self._model.zero_grad()
        self.after_step(step + 1, self._step_loss, has_weights=True)

    def evaluation_interval(self) -> int | None:
        """Returns the number of steps after which a leader without a copy needs the weights, if it does."""
        return None if self._after_step is None else self._after_step.evaluation_interval

    def after_step(self, steps: int, loss: float, has_weights: bool) -> None:
        """Runs the leader's validation and callbacks."""
        if self._after_step is not None:
            self._after_step(steps, loss, has_weights)

    def has_postponed_checks(self, steps: int) -> bool:
        """Returns whether a leader without a copy needs the weights after `steps` steps to compare the loss."""
        return bool(self._loss_monitor.postponed(steps))

    def run_postponed_checks(self, steps: int) -> None:
        """Runs those comparisons, once the weights are loaded."""
        self._loss_monitor.compare_postponed(steps)

    def check_trained_model(self, steps: int) -> None:
        """Runs the remaining comparisons. If the run was already complete, its checkpoint lists them."""
        self._loss_monitor.load(steps, self._monitor_state)
        self.run_postponed_checks(steps)

    def has_optimizer_state(self) -> bool:
        """Returns whether an optimizer of this process has state, such as momentum."""
        return any(tensors(list(optimizer.state.values())) for optimizer in self._optimizers.values())

    def return_optimizer_state(self, given: Optimizer) -> None:
        """Gives the state of the layers' optimizers to the script's, of which they are a `Restriction`."""
        for index in filter(self._model.optimized, range(len(self._model))):
            part = self._optimizer(index)
            attributes, *entries = self._variables[index].values(part)
            vars(given).update(attributes)
            given.state.update(part.state)
            for group, values in zip(given.param_groups, entries, strict=True):
                group.update(values)

    def use_evaluation_weights(self) -> None:
        """Calls `eval` on copies of schedule-free optimizers. The caller must restore the weights exactly."""
        for index in filter(self._model.optimized, range(len(self._model))):
            with self._model.ties.originals(self._model.optimized(index)) as parameters:
                Restriction(self._optimizer(index))(parameters).eval()
        self._model.ties.share()

    def serialize(self, index: int) -> list[Bytes]:
        """Returns a layer's parameters, buffers and optimizer state, in chunks that are valid until it changes."""
        layer = self._model.layers[index]
        parameters = self._model.owned_parameters(index)
        stored = {name: found for name, parameter in parameters.items() if (found := self._files.find(parameter))}
        optimizer = self._optimizer(index) if self._model.optimized(index) else None
        names = self._model.parameter_names(index)
        state = {
            "parameters": {name: parameter.data for name, parameter in parameters.items() if name not in stored},
            "stored": stored,
            "buffers": {name: buffer.data for name, buffer in layer.named_buffers()},
            "quantization": self._model.quantization[index],
            "running": self._model.mutable_buffers[index],
            "running_attributes": sorted(self._model.running_attributes),
            "origin": self._origins[index],
            "last_update": self._last_updates.get(index),
            "optimizer": None if optimizer is None else optimizer.state_dict(),
            "optimizer_variables": {} if optimizer is None else self._variables[index].state(optimizer, names),
        }
        if index == len(self._model) - 1:
            state["loss_monitor"] = self._monitor_state
            is_stopping = self._has_stopped_early is not None and self._has_stopped_early()
            state["has_stopped_early"] = is_stopping or self._resumes_stopped_run
        page_out(parameters.values())
        state = map_tensors(Tensor.cpu, state)
        # A NumPy view prevents a tensor from being resized, so buffers and state of other shapes are copied.
        shapes = {parameter.shape for parameter in parameters.values()}
        candidates = tensors([state["parameters"], state["optimizer"]])
        file = codec.ChunkWriter(shared=(tensor for tensor in candidates if tensor.shape in shapes))
        _torch_state.dump(state, file)
        return file.chunks

    def restore(self, index: int, encoded: Bytes) -> None:
        """Loads the result of `serialize`."""
        if self._model.load_obstacle:
            raise ValueError(self._model.load_obstacle)
        state = _torch_state.loads(encoded.data)
        migrate_tied_parameters(self._model, index, state, with_optimizer=True)
        self._load_layer(index, state, self._paged, copies=False)
        if state["optimizer"] is not None and self._model.optimized(index):
            names, variables = self._model.parameter_names(index), state.get("optimizer_variables", {})
            self._variables[index].load(self._optimizer(index), names, state["optimizer"], variables)

    def restore_weights(self, index: int, encoded: Bytes) -> None:
        """Loads a layer without its optimizer."""
        self._load_weights(index, encoded, self._paged)

    def restore_temporary_weights(self, index: int, encoded: Bytes) -> None:
        """Like `restore_weights`, but keeps all large CPU parameters in files."""
        paged = {weight for weight in self._model.layers[index].parameters() if weight.is_cpu}
        self._load_weights(index, encoded, paged)

    def _load_weights(self, index: int, encoded: Bytes, paged: set[Tensor]) -> None:
        state = load_on_demand(encoded.data)
        migrate_tied_parameters(self._model, index, state, with_optimizer=False)
        self._load_layer(index, state, paged, copies=True)

    def _load_layer(self, index: int, state: dict[str, Any], paged: set[Tensor], *, copies: bool) -> None:
        """Loads the parameters and buffers. Unless it `copies` them, they may share the memory of `state`."""
        parameters = self._model.owned_parameters(index)
        local = parameters | dict(self._model.layers[index].named_buffers())
        for parameter in parameters.values():
            self._files.forget(parameter)
        for name, reference in state.get("stored", {}).items():
            state["parameters"][name] = self._files.read(reference, local[name]) if name in local else torch.empty(0)
        # Clone the buffers, because they must be resizable and loaded tensors are not.
        saved = state["parameters"] | {name: buffer.clone() for name, buffer in state["buffers"].items()}
        both = [parameters, state["parameters"]]
        shapes = [{name: tuple(tensor.shape) for name, tensor in named.items()} for named in both]
        # A layer that the startup checks have not reached may cast its parameter later.
        frozen = {name: parameter for name, parameter in parameters.items() if not parameter.requires_grad}
        cast = {name for name in frozen.keys() & saved.keys() if is_cast(saved[name], frozen[name])}
        types = [{name: tensor.dtype for name, tensor in named.items() if name not in cast} for named in both]
        for expected, found in [(sorted(local), sorted(saved)), shapes, types]:
            if expected != found:
                if isinstance(expected, dict) and isinstance(found, dict):
                    expected, found = (dict(sorted(a.items() - b.items())) for a, b in permutations([expected, found]))
                raise ValueError(
                    f"{self._model.label(index)} has {expected}, but its saved state has {found}; "
                    "resume with the same model, `split`, `autocast` and `compute_loss`, or choose another `out`"
                )
        if state.get("quantization") not in (None, self._model.quantization[index]):
            raise ValueError(
                f"{self._model.label(index)} has other quantized weights than in its saved state, "
                "which does not contain them; resume with the same base model, or choose another `out`. Quantization "
                "can depend on the device, so save the quantized model once and load that"
            )
        self._model.mutable_buffers[index] = state["running"]
        self._model.running_attributes.update(state.get("running_attributes", ()))
        # A view would keep the whole saved layer alive.
        kept, self._origins[index] = set[str](), map_tensors(torch.clone, state.get("origin"))
        if self._constants is not None:
            kept, self._origins[index] = self._constants.compare_layer(index, saved, self._origins[index])
        for name in kept | self._model.local_buffers(index):
            local.pop(name, None)
        for name, tensor in local.items():
            if tensor.layout != torch.strided:
                overwrite(tensor, saved[name])
            else:
                tensor.data = paged_copy(saved[name]) if tensor in paged else saved[name].to(tensor.device, copy=copies)
        self._model.ties.share()
        self._optimizers.pop(index, None)
        self._last_updates.pop(index, None)
        if state.get("last_update"):
            self._last_updates[index] = state["last_update"]
        if index == len(self._model) - 1:
            self._monitor_state = state.get("loss_monitor", "")
            self._resumes_stopped_run = self._has_stopped_early is not None and state.get("has_stopped_early", False)

    def retain_layers(self, first: int, last: int) -> None:
        """Frees the memory of all layers outside a range."""
        self._in_flight.clear()
        if self._local_state_check:
            self._local_state_check.set_stage(range(first, last))
        needed = {parameter for layer in self._model.layers[first:last] for parameter in layer.parameters()}
        has_freed = False
        for index, layer in enumerate(self._model.layers):
            if not first <= index < last:
                self._optimizers.pop(index, None)
                for parameter in set(layer.parameters()) - needed:
                    if parameter.layout == torch.strided and not (is_wrapper(parameter) or is_placeholder(parameter)):
                        parameter.data, has_freed = placeholder(parameter), True
        if has_freed:
            release_free_memory()
            release_gpu_cache()

    def fingerprint(self) -> Bytes:
        """Returns the description of this process's script and dataset."""
        return pack(vars(self._fingerprint))

    def compare_fingerprint(self, encoded: Bytes) -> str | None:
        """Returns the reason to reject a worker, if any."""
        return None if self._fingerprint is None else self._fingerprint.compare(encoded)

    def compare_stored_fingerprint(self, encoded: Bytes) -> str | None:
        """Describes how the script has changed since an earlier leader stored its fingerprint."""
        if (current := self._fingerprint) is None:
            return None

        def check(stored: Fingerprint) -> None:
            warn_about_other_samples(self._model, current, stored)
            if self._constants is not None:
                self._constants.compare_description(stored.initial_values)

        return current.compare_stored(encoded, check)

    def checksum(self, first: int, last: int) -> Bytes:
        """Returns the checksums of a range of layers."""
        return self._checksums.encode(first, last)

    def compare_checksum(self, encoded: Bytes) -> str | None:
        """Describes how a worker has diverged, if it has."""
        return self._checksums.compare(encoded)

    find_damage = staticmethod(codec.find_damage)

    @contextmanager
    def _undone_on_error(self, in_flight: _InFlight) -> Iterator[None]:
        """Undoes a failed pass's changes, so that a retry gives the fault-free result."""
        try:
            yield
        except BaseException:
            in_flight.snapshot.discard_pass()
            self._model.zero_grad()
            raise

    @contextmanager
    def _backward_state(self, in_flight: _InFlight, lane: int, last: int) -> Iterator[None]:
        """Seeds a backward pass, and reapplies the changes to caches, and to the buffers of layers not recomputed."""
        self._model.reseed_backward(in_flight.batch.step, lane, last - 1)
        in_flight.snapshot.replay(in_flight.recomputed)
        with self._layout.hooks_deferred(), self._undone_on_error(in_flight):
            yield
        in_flight.snapshot.undo_replay()

    def _split_backward(
        self, in_flight: _InFlight, roots: list[Tensor], only_factors_of: set[Tensor] | None = None
    ) -> SplitBackward | None:
        """Returns the backward pass from `roots`, if it can be split."""
        if in_flight.recomputed or self._model.has_backward_hooks:
            return None
        split = SplitBackward(roots, only_factors_of)
        return split if split.postpones_work else None

    def _trim_heap(self) -> None:
        """Makes room for large tensors, which cannot reuse the heap's free memory."""
        if self._budget is not None:
            self._budget.trim_if_tight()

    def _encode(self, value: Any) -> Vector:
        return Vector([pack_on(self._model.device, value).view(torch.float32)])

    def _parameters(self, first: int, last: int) -> list[nn.Parameter]:
        return [parameter for parameters in self._model.parameters[first:last] for parameter in parameters]

    def _optimizer(self, index: int) -> Optimizer:
        if index not in self._optimizers:
            self._optimizers[index] = self._model.make_optimizer(index)
        return self._optimizers[index]
