"""Local SGD and DiLoCo for a script that does not say when its training ends.

The strategy of `dunlin.join` averages the replicas at fixed intervals. In between, a rank that is about to save or
evaluate the model *requests* an average. The others learn of the request in their next collective, whatever that is. If
all ranks have then taken the same number of steps, as they have after the last one, the replicas are averaged.
Otherwise the others have trained on, and the rank continues with its own replica.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from .._checksum import checksum
from .._parallel import averaging, buffer_sync, outer_momentum
from .._parallel.error_feedback import check_momentum
from .._parallel.group import Header, Mismatch
from .._parallel.hooks import Closure
from .._parallel.replica import Replica, digest, optimized_parameters
from .._parallel.sampler import Sampler
from .idle import IdleParameters
from .job import AVERAGE_REQUEST, Job
from .process_group import completed
from .swaps import TrainedWeights

#: The share of a model's trained weights from which evaluating a module counts as evaluating the model.
_MIN_CORE_SHARE = 0.99
#: The steps within which three calls of its `eval()` count as part of the training loop.
_ROUTINE_STEPS = 6


class LocalSgd:
    """Averages the replicas of the models that the script is training."""

    def __init__(self, job: Job, interval: int) -> None:
        self._job, self._interval = job, interval
        self._replica = Replica(includes_extras=False)  # As with DDP, other parameters belong to each rank alone.
        sampler = Sampler(job.group.rank, job.group.members)
        self._strategy = averaging.Averaging(job.group, self._replica, sampler, job.settings.options)
        self._weights = TrainedWeights(self._replica, self._strategy)
        #: The optimizer steps after which the script last wrapped a new model.
        self._added_at = 0
        #: For the ID of each model that an optimizer has trained since then, the steps before its latest one.
        self._trained_at: dict[int, int] = {}
        #: For each model that was set aside, those that were set aside with it and that no optimizer had trained, such
        #: as its moving average.
        self._followers = WeakKeyDictionary[nn.Module, list[nn.Module]]()
        #: For the ID of each model, the size of each parameter that has been trained, by its `id`.
        self._trained_sizes = defaultdict[int, dict[int, int]](dict)
        #: For each module with nearly all trained weights of a model, the steps before its latest calls of `eval()`.
        self._evaluated_at = WeakKeyDictionary[nn.Module, list[int]]()
        #: The optimizer steps after which such a call left the replicas different, until the model's own `eval()`.
        self._skipped_at: int | None = None
        self._idle = IdleParameters(interval)
        #: The optimizer steps after which the replicas were last identical, and before which a request is pointless.
        self._identical_at, self._next_request = 0, 1
        #: The optimizer steps after which another rank's pass last prevented an average that this rank had requested.
        self._refused_at: int | None = None
        #: The optimizer steps after which the script last read a replica that differed from others, and how it did.
        self._local_read: tuple[int, str] | None = None
        #: The checksums of the frozen parameters at the latest requested average. Later changes are the script's own.
        self._frozen_checksums: dict[str, int] = {}
        #: The process and thread that train. Others, such as a background checkpoint writer, must not communicate.
        self._trainer: tuple[int, int] | None = None
        self._has_gradients = False
        #: For each model, a hook of each autograd graph that awaits its backward pass. Only the graph keeps it alive.
        self._pending_graphs = WeakKeyDictionary[nn.Module, WeakSet[Callable[..., None]]]()
        #: For each model that has run a training pass since the last step, whether a pass may still be running.
        self._is_in_pass = WeakKeyDictionary[nn.Module, bool]()
        job.answer_requests, job.needs_weights = self._answer_requests, self._needs_weights

    @property
    def _steps(self) -> int:
        return self._job.training.progress.steps

    @property
    def _model_steps(self) -> int:
        return self._steps - self._added_at

    @property
    def _can_communicate(self) -> bool:
        """Whether this is the thread that trains, and not a signal handler that has interrupted a collective."""
        return self._trainer == (os.getpid(), threading.get_ident()) and not self._job.is_communicating

    @property
    def _is_between_steps(self) -> bool:
        return self._can_communicate and not (self._job.is_stepping or self._job.failure)

    def synchronize(self) -> None:
        """Make the replicas identical before all ranks wrap a model."""
        with self._job.communicating():
            self._job.barrier(f"DistributedDataParallel() after {self._steps} optimizer steps")
            self._make_identical()

    def add_model(self, model: nn.Module, ignored_buffers: set[str] | None) -> None:
        """Start averaging `model`, while the replicas are identical. With `ignored_buffers`, DDP broadcasts all others.

        Models from earlier steps are set aside until they train again, so that the folds of a
        cross-validation do not accumulate.
        """
        try:
            averaging.check_supported(model, self._job.settings.strategy)
        except ValueError as error:
            raise NotImplementedError(f"dunlin: {str(error).removeprefix('join: ')}") from None
        if ignored_buffers is not None:
            self._weights.broadcasting_models[model] = ignored_buffers
        if self._has_model(model):
            return
        if self._model_steps:
            self._warn_about_unaveraged(differing=())
            self._added_at, self._idle = self._steps, IdleParameters(self._interval)
            outer_momentum.discard(self._replica.parameters().values())
            self._strategy.reset()
            self._set_models_aside()
        self._replica.add(model, None)
        self._strategy.update_layout()  # A GAN has frozen some of these parameters by its first step.

    def before_forward(self, model: nn.Module) -> None:
        """Record the start of a forward pass in training mode."""
        if self._is_training(model):
            self._is_in_pass[model] = True

    def await_backward(self, model: nn.Module, output: Any) -> None:
        """Track the graph of a forward pass until a backward pass reaches `model`, or the script discards the graph."""
        steps, identical_at = self._steps, self._identical_at
        pending = self._pending_graphs.setdefault(model, WeakSet())
        reference = ref(model)  # The model may hold its graph, and the garbage collector cannot free such a cycle.

        def on_backward(_: Any) -> None:
            pending.clear()
            self._track_backward(reference())
            # The gradient needs the weights of the forward pass. `before_step` writes the average again.
            if steps == self._steps and identical_at != self._identical_at:
                self._weights.undo_average(reference())

        pending.add(on_backward)
        for tensor in tree_leaves(output):
            if isinstance(tensor, Tensor) and tensor.grad_fn is not None:
                tensor.grad_fn.register_prehook(on_backward)
                self._set_in_pass(model, False)  # For an output of an unknown type, `reduce_bucket` ends the pass.

    def reduce_bucket(self, model: ref[nn.Module], bucket: Any) -> Any:
        """Return a future with the unchanged gradients in a bucket of ``DistributedDataParallel``."""
        self._has_gradients = True
        self._track_backward(model())
        return completed(bucket.buffer())

    def reject_master_weights(self, optimizer: Optimizer, all_optimizers: Iterable[Optimizer]) -> None:
        """Raise if `optimizer`, which has no parameter of the model, trains it through master weights."""
        training = self._job.training
        # A copy of the model looks like master weights, but then the model has an optimizer of its own.
        if not self._has_gradients or self._trainer or any(map(training.trains_model, all_optimizers)):
            return
        if training.trains_masters(optimizer):
            raise NotImplementedError(
                f"dunlin: this {type(optimizer).__name__} trains master weights, which --strategy "
                f"{self._job.settings.strategy} cannot average; train the model's own parameters, or use "
                "--strategy allreduce"
            )

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        """Prepare an optimizer step, and return the closure that it must use."""
        self._weights.write_average()
        for model in self._job.training.models:
            if not self._has_model(model) and self._resumes(optimizer, model):
                for resumed in [model, *self._followers.pop(model, [])]:
                    if not self._has_model(resumed):
                        self._replica.add(resumed, None)
        self._replica.track(optimizer)
        if not self._model_steps or not self._strategy.covers(optimizer):
            self._strategy.update_layout()
        trained = {slot for slot in self._replica.slots_of(optimizer) if slot.parameter.requires_grad}
        self._idle.record_training(trained, self._steps)
        for slot in trained:
            for model_id in slot.models:
                self._trained_at[model_id] = self._steps
                self._trained_sizes[model_id][id(slot.parameter)] = slot.parameter.numel()
        self._trainer = (os.getpid(), threading.get_ident())
        self._pending_graphs.clear()
        closure = self._strategy.before_step(optimizer, closure)
        if self._model_steps == 1 or self._model_steps % self._interval == 0:  # This may read all parameters.
            self._weights.find_constraints()
        return closure

    def after_step(self, optimizer: Optimizer) -> None:
        """Finish an optimizer step, which has been counted, and average the parameters if that is due."""
        self._is_in_pass.clear()
        is_due = self._model_steps % self._interval == 0
        with self._job.communicating():
            if is_due:
                self._wait_for_ranks(f"the average after {self._steps} optimizer steps")
                self._strategy.skip_outer_step(self._idle.take_finished(self._steps))
            elif self._model_steps == 1 and self._strategy.options.is_diloco:  # It broadcasts the outer momentum.
                self._wait_for_ranks(f"the start of DiLoCo in optimizer step {self._steps}")
            self._strategy.after_step(optimizer)
            self._weights.record_step()
            if is_due:
                self._job.training.count_contributions(self._job.group.members)
        if self._job.settings.compression == "top":
            check_momentum(self._job.group, optimizer, self._replica)

    def before_evaluation(self, module: nn.Module) -> None:
        """Request an average if the script is about to evaluate a model."""
        # While they train, scripts also put single layers or a teacher in evaluation mode.
        models = self._replica.models.items()
        evaluated = [model for model_id, model in models if self._stands_for(module, model_id)]
        pending = (model for model, graphs in self._pending_graphs.items() if graphs)
        if not evaluated or any(model in evaluated or self._is_training(model) for model in pending):
            return
        optimized = {tensor for each in self._job.training.optimizers for tensor in optimized_parameters(each)}
        if module.training or not self._job.training.optimizers or not optimized.isdisjoint(module.parameters()):
            self.request_average(module)

    def before_derived_weight(self, module: nn.Module) -> None:
        """Record that a weight is computed from `module`, which gives a warning if no step follows."""
        self._record_local_read(module, "computed an adapter's weight, as with get_delta_weight(),")

    def request_average(self, module: nn.Module) -> None:
        """Make the replicas identical if `module` overlaps a model and all ranks are at the same step."""
        job = self._job
        if not self._can_communicate:
            self._record_local_read(module, "saved or evaluated the model in another thread or a signal handler")
        if self._steps >= self._next_request and self._is_between_steps and not job.has_left and self._overlaps(module):
            job.barrier(AVERAGE_REQUEST)
        self.write_average(module)

    def write_average(self, module: nn.Module) -> None:
        """Write the latest average to those weights of `module` that the script has swapped back in since."""
        if self._is_between_steps:
            self._weights.write_average(module)

    def finish(self) -> None:
        """Make the replicas identical. All ranks must have ended, after equally many steps."""
        if self._has_gradients and not self._steps:
            raise NotImplementedError(
                f"the replicas were never averaged, because --strategy {self._job.settings.strategy} saw no "
                "optimizer step; train the model's own parameters, not master weights, with a subclass of "
                "torch.optim.Optimizer, or use --strategy allreduce"
            )
        if self._refused_at == self._steps and self._model_steps % self._interval:
            self._job.group.warn_once(
                "refused",
                f"rank {self._job.group.rank} saved or evaluated its own replica after the last step, because another "
                "rank awaited a backward pass. Compute outputs that need none under torch.no_grad()",
            )
        elif self._local_read and self._local_read[0] == self._steps:
            self._job.group.warn_once(
                "local read",
                f"the script {self._local_read[1]} before the last average of the replicas, so the result has only the "
                f"values of rank {self._job.group.rank}. To use the averaged model, first call model.eval()",
            )
        elif self._skipped_at == self._steps and self._model_steps % self._interval:
            self._job.group.warn_once(
                "skipped",
                "the last eval() of a module inside the model averaged nothing, because the script calls it every few "
                "steps. To evaluate the averaged model, call eval() on the whole model",
            )
        self._make_identical()
        self._warn_about_differences()

    def _record_local_read(self, module: nn.Module, action: str) -> None:
        is_local = self._identical_at != self._steps and self._model_steps % self._interval
        if is_local and self._local_read != (self._steps, action) and self._overlaps(module):
            self._local_read = self._steps, action

    def _has_model(self, module: nn.Module) -> bool:
        return any(module is model for model in self._replica.models.values())

    def _stands_for(self, module: nn.Module, model_id: int) -> bool:
        """Return whether `eval()` on `module` starts an evaluation of a model, and record the call."""
        model = self._replica.models[model_id]
        if module is model:
            self._skipped_at = None
            return True
        if self._is_in_pass.get(model) or not self._is_core(module, model_id):
            return False
        calls = self._evaluated_at[module] = sorted({*self._evaluated_at.get(module, ()), self._steps})[-3:]
        is_routine = len(calls) == 3 and self._steps - calls[0] <= _ROUTINE_STEPS
        if is_routine and self._identical_at != self._steps:
            self._skipped_at = self._steps
        return not is_routine

    def _is_core(self, module: nn.Module, model_id: int) -> bool:
        """Return whether `module` has nearly all trained weights of a model, as inside a wrapper that adds a loss."""
        sizes = self._trained_sizes[model_id]
        parameters = nn.Module.named_parameters(module)  # Some classes override `parameters`.
        return sum(sizes.get(id(parameter), 0) for _, parameter in parameters) > _MIN_CORE_SHARE * sum(sizes.values())

    def _overlaps(self, module: nn.Module) -> bool:
        """Return whether `module` is part of a model or contains such a part, as a ``PeftModel`` around it does."""
        parts = set(module.modules())
        return any(not parts.isdisjoint(model.modules()) for model in self._replica.models.values())

    def _is_training(self, model: nn.Module) -> bool:
        """Return whether an optimizer has trained `model` within one interval, unlike a teacher."""
        recent = (model_id for model_id, steps in self._trained_at.items() if self._steps - steps <= self._interval)
        return any(self._replica.models[model_id] is model for model_id in recent)

    def _set_in_pass(self, model: nn.Module | None, is_in_pass: bool) -> None:
        if model is not None and model in self._is_in_pass:
            self._is_in_pass[model] = is_in_pass

    def _track_backward(self, model: nn.Module | None) -> None:
        """Keep `model` in a pass until the current backward pass ends, because that may run collectives."""
        if torch._C._current_graph_task_id() != -1:  # `ddp.join()` also reduces buckets outside a backward pass.
            self._set_in_pass(model, True)
            torch.autograd.Variable._execution_engine.queue_callback(lambda: self._set_in_pass(model, False))

    def _needs_weights(self) -> bool:
        """Return whether this rank is between the start of a forward pass and the end of its backward pass, or steps.

        Finished gradients do not prevent an average, because gradient accumulation may never apply the last ones.
        """
        return any(
            is_in_pass or self._job.is_stepping or self._pending_graphs.get(model)
            for model, is_in_pass in self._is_in_pass.items()
        )

    def _make_identical(self) -> None:
        if self._identical_at != self._steps:
            self._average()
        self._weights.write_average()

    def _set_models_aside(self) -> None:
        models = dict(self._replica.models)
        followers = [model for model_id, model in models.items() if model_id not in self._trained_at]
        for model_id, model in models.items():
            self._replica.remove(model_id)
            self._trained_sizes.pop(model_id, None)
            if model_id in self._trained_at:
                self._followers[model] = followers
        self._trained_at.clear()

    def _resumes(self, optimizer: Optimizer, model: nn.Module) -> bool:
        """Return whether `optimizer` has a parameter of `model` that no current model shares."""
        tracked = {slot.parameter for slot in self._replica.slots}
        return not (set(optimized_parameters(optimizer)) - tracked).isdisjoint(model.parameters())

    def _wait_for_ranks(self, operation: str) -> None:
        """Wait until all ranks are in `operation`, because the strategy's own collectives exchange no headers.

        It also copies the buffers of rank 0, as DDP would in the next forward pass.
        """
        buffers = self._weights.broadcast_buffers()

        def broadcast(headers: list[Header]) -> Callable[[], None]:
            if len({header["layout"] for header in headers}) > 1:
                raise Mismatch("the ranks train different parameters; unfreeze the same layers in all of them")
            return buffer_sync.broadcast(self._job.group, buffers, headers)

        layout = digest(list(self._strategy.parameters()))
        self._job.run(operation, broadcast, layout=layout, **buffer_sync.describe(buffers))()

    def _differing(self, checksums: dict[str, int]) -> list[str]:
        """Return the names whose checksums differ between the ranks that have them."""
        return self._compare(checksums, [])[0]

    def _compare(self, checksums: dict[str, int], overwritten: list[str]) -> tuple[list[str], list[str]]:
        """Return the result of `_differing`, and those of its names that all ranks have `overwritten`."""
        headers = self._job.run("the comparison of the replicas", list, checksums=checksums, overwritten=overwritten)
        others = [header["checksums"] for header in headers]  # Another rank may have freed a model.
        names = [name for name, value in checksums.items() if any(each.get(name, value) != value for each in others)]
        return names, [name for name in names if all(name in header["overwritten"] for header in headers)]

    def _warn_about_differences(self) -> None:
        group, parameters = self._job.group, self._replica.parameters()
        # A parameter that never trained and was identical at the last average cannot give a warning, so it is not read.
        frozen = self._differing(self._frozen_checksums)
        suspects = {*frozen, *(slot.name for slot in self._strategy.trained_values())}
        checksums = {name: checksum(tensor) for name, tensor in parameters.items() if name in suspects}
        # A parameter that only some ranks have overwritten gives no warning, because one may have loaded a checkpoint.
        current, overwritten = self._compare(checksums, self._weights.overwritten())
        set_aside = self._differing(
            {
                f"{name} of DistributedDataParallel model {number}": checksum(parameter)
                for model, number in self._job.training.models.items()
                if not self._has_model(model)
                for name, parameter in model.named_parameters()
            }
        )
        frozen = [name for name in frozen if name in current]
        has_warned = self._warn_about_unaveraged(current)
        if not has_warned and group.rank == 0 and overwritten:
            group.warn_once(
                "overwritten",
                f"every rank has replaced the average of parameter {overwritten[0]} with values of its own, such as a "
                "moving average of its replica, so a model that was saved afterward lacks the latest steps of the "
                "other ranks. Average those values with all_reduce, or use --strategy allreduce",
            )
        if not has_warned and group.rank == 0 and frozen:
            group.warn_once(
                "frozen",
                f"parameter {frozen[0]} differs between the ranks, because --strategy {self._job.settings.strategy} "
                "does not average frozen parameters, such as those of a momentum encoder. Average it with all_reduce, "
                "or use --strategy allreduce. If the script has merged an adapter into it, call model.eval() first",
            )
        if group.rank == 0 and set_aside:
            group.warn_once(
                "set aside",
                f"parameter {set_aside[0]} differs between the ranks. It has not been averaged since the script "
                "wrapped a later model, because no optimizer trains it. Wrap all models before training, or average it "
                "with all_reduce",
            )

    def _warn_about_unaveraged(self, differing: Container[str]) -> bool:
        """Warn about a parameter that the last average has not replaced, and return whether there is one."""
        group, is_between_averages = self._job.group, self._model_steps % self._interval
        if is_between_averages and (removed := self._weights.removed()):
            group.warn_once(
                "removed",
                f"the script removed or replaced parameter {removed[0]} before the last average of the replicas, so "
                f"any weights computed from it have only the values of rank {group.rank}. To change the averaged "
                "model, first call model.eval()",
            )
            return True
        if swapped := [name for name in self._weights.unaveraged() if is_between_averages or name in differing]:
            group.warn_once(
                "swap",
                f"the script changed parameter {swapped[0]} after the last optimizer step, so rank {group.rank} "
                "keeps that value instead of the average of the replicas. To change the averaged model, first call "
                "model.eval()",
            )
        return bool(swapped)

    def _answer_requests(self, headers: list[Header]) -> bool:
        requests = {header["rank"]: header["steps"] for header in headers if header["operation"] == AVERAGE_REQUEST}
        steps = {header["steps"] for header in headers}
        # The parameters must not change between a forward pass and its backward pass.
        if len(steps) == 1 and all(header["rank"] in requests or not header["needs_weights"] for header in headers):
            self._average()
            return self._job.group.rank in requests
        # Ranks that are further ahead keep waiting, since the released ones may still request at the same step.
        if requests.get(self._job.group.rank) != min(requests.values()):
            return False
        self._next_request = max(*steps, self._steps + 1)
        if len(steps) == 1:
            self._refused_at = self._steps
        return True

    def _average(self) -> None:
        self._weights.average()
        self._idle.record_use(self._replica.slots)
        self._weights.write_average()
        parameters = self._replica.parameters().items()
        self._frozen_checksums = {name: checksum(tensor) for name, tensor in parameters if not tensor.requires_grad}
        self._identical_at, self._next_request = self._steps, self._steps + 1
        self._job.training.count_contributions(self._job.group.participants)
