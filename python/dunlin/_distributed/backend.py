"""Connects the backend to PyTorch, by wrapping the few functions through which every script reaches it."""

from __future__ import annotations

import inspect
import logging
import os
import re
import sys
import warnings
from collections.abc import Callable
from datetime import timedelta
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import device_mesh, distributed_c10d
from torch.distributed import utils as dist_utils
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, fp16_compress_hook
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrize, prune
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm
from torch.optim import Optimizer

from .._parallel import outer_momentum
from .._parallel.group import Group
from .._parallel.hooks import Closure, StepHooks, eager
from .._parallel.replica import is_sharded
from .._parallel.session import Session
from . import accelerate_state
from .checkpoint import CHECKPOINT_MODULE, CheckpointGather
from .compression import Compression
from .connection import connect
from .job import Job
from .local_sgd import LocalSgd
from .process_group import NAME, ElasticProcessGroup, is_called_from, unsupported
from .settings import Settings

_LOG = logging.getLogger("dunlin")
_REPLICATE_MODULE = "torch.distributed._composable.replicate"
#: The methods with which PEFT computes frozen weights from adapters. Those are never averaged, so the adapters must be
#: first. `merge_and_unload` may replace other layers before it calls the `merge` of a layer. The function
#: `convert_to_lora` calls `supports_lora_conversion` before it reads any weight.
_MERGE_METHODS = re.compile("merge|merge_and_unload|add_weighted_adapter|supports_lora_conversion")
#: The methods that return such weights, such as `get_delta_weight`. They request no average, because a script may
#: call them in every step, for a penalty or a log.
_DELTA_METHODS = re.compile(r"get_\w*(delta|merged)\w*")


class Backend:
    """Replaces the process groups of this process, and applies the strategy to ``DistributedDataParallel``."""

    def __init__(self, settings: Settings, group: Group) -> None:
        self._settings = settings
        #: The current job. A script that initializes its process group again starts another.
        self.job = Job(settings, group)
        #: Whether the script has called ``init_process_group``.
        self.is_used = False
        self._local_sgd: LocalSgd | None = None
        self._compressions = WeakSet[Compression]()
        #: Under local SGD: the models that still broadcast their buffers in every forward pass.
        self._new_models = WeakSet[DistributedDataParallel]()
        self._model_count = 0
        #: The model behind each wrapper that the composable `replicate` has created for a list of its parameters.
        self._replicated = WeakKeyDictionary[DistributedDataParallel, Callable[[], nn.Module | None]]()
        self._watches_accelerate = False
        #: Under local SGD: the script's optimizers, including those that have not taken a step.
        self._optimizers = WeakSet[Optimizer]()
        #: Under local SGD: the classes that have been searched for `_MERGE_METHODS` and `_DELTA_METHODS`.
        self._module_types = WeakSet[type]()
        #: The backend that the script has asked for, for each process group.
        self._requested_names = WeakKeyDictionary[Any, str]()
        dist.Backend.register_backend(NAME, self._create_group, devices=["cpu", "cuda"])
        # These modules have each imported the functions by name.
        modules = [distributed_c10d, dist, device_mesh]
        _wrap(modules, "init_process_group", self._init_process_group)
        _wrap(modules, "new_group", self._new_group)
        _wrap([dist], "get_backend", self._get_backend)
        _wrap([distributed_c10d, dist], "monitored_barrier", _monitored_barrier)
        # The function `spawn` hides the module with that name.
        spawners = [sys.modules["torch.multiprocessing.spawn"], torch.multiprocessing]
        _wrap(spawners, "start_processes", self._start_processes)
        checkpoints = CheckpointGather()
        _wrap([dist], "gather_object", partial(self._gather_objects, checkpoints.gather))
        _wrap([dist], "all_gather_object", partial(self._gather_objects, checkpoints.all_gather))
        _wrap([DistributedDataParallel], "__init__", self._init_ddp)
        _call_before(DistributedDataParallel, "forward", self._before_forward)
        _call_before(Join, "__init__", self._before_join)
        _wrap([DistributedDataParallel], "_match_all_reduce_for_bwd_pass", self._reduce_without_data)
        _wrap([DistributedDataParallel], "_find_common_rank", self._choose_source)
        _wrap([DistributedDataParallel], "_register_builtin_comm_hook", _register_builtin_hook)
        if settings.replaces_reduction:
            _call_before(DistributedDataParallel, "register_comm_hook", _reject_second_hook)
        if settings.options.interval:
            for name in ("state_dict", "load_state_dict", "__getstate__"):
                _call_before(nn.Module, name, self._before_use)
            _call_before(_NormBase, "reset_running_stats", self._before_use)  # New statistics must suit the average.
            # Lightning copies the weights of rank 0 to the other ranks before it validates, tests or predicts.
            _call_before(dist_utils, "_sync_module_states", lambda module, *_, **__: self._before_use(module))
            _call_before(torch.export, "export", lambda mod, *_, **__: self._before_use(mod))
            # These compute a weight before they delete its parameters, so a hook on the deletion would be too late.
            _call_before(parametrize, "remove_parametrizations", lambda module, *_, **__: self._before_use(module))
            for owner in (WeightNorm, SpectralNorm, prune.BasePruningMethod):
                _call_before(owner, "remove", lambda _, module: self._before_use(module))
            _call_before(DistributedDataParallel, "_post_forward", self._after_forward)
            _call_before(nn.Module, "train", self._before_mode_change)
            _call_before(Optimizer, "__init__", lambda optimizer, /, *_, **__: self._optimizers.add(optimizer))
            scaler_type = getattr(torch.amp, "GradScaler", torch.cuda.amp.GradScaler)  # PyTorch 2.3
            _wrap([scaler_type], "_maybe_opt_step", self._step_unless_overflowed)
            outer_momentum.install()
        StepHooks(self._before_step, self._after_step)
        Session.conflict = "--strategy and --compression are for scripts without dunlin.join; pass them to join()"

    def finish(self) -> None:
        """Make the replicas identical and leave the job, unless that has happened."""
        if not self.job.has_left:
            self.job.leave(self._local_sgd.finish if self._local_sgd else lambda: None)

    def _init_process_group(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if dist.is_initialized():
            original(*args, **kwargs)  # This raises PyTorch's usual error.
            return
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        position = {name: int(os.environ[name.upper()]) for name in ("rank", "world_size")}
        for name, value in position.items():
            if arguments.get(name, -1) not in (-1, value):
                raise ValueError(
                    f"dunlin: init_process_group({name}={arguments[name]}) contradicts the launcher's "
                    f"{name.upper()}={value}; the script must not start processes of its own"
                )
        if self.job.has_left:
            if self.job.failed_ranks:
                raise NotImplementedError("dunlin: init_process_group() cannot be called again after a rank has failed")
            self.job, self._local_sgd = Job(self._settings, connect(self._settings)), None
        if timeout := arguments.get("timeout"):
            self.job.set_timeout(timeout)
        self.is_used = True
        self.job.start()
        original(NAME, store=dist.HashStore(), **position)
        default_name = "nccl" if torch.cuda.is_available() else "gloo"
        self._requested_names[dist.group.WORLD] = arguments.get("backend") or default_name

    def _get_backend(self, original: Callable[..., str], group: Any = None) -> str:
        """Return the name that the script expects. Ignite, for example, uses DDP only with the built-in backends."""
        name = original(group)
        return self._requested_names.get(group or dist.group.WORLD, name).lower()

    def _new_group(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        ranks, arrange = arguments.get("ranks"), sorted if arguments.get("sort_ranks", True) else list
        if ranks is not None and arrange(ranks) != list(range(dist.get_world_size())):
            unsupported(f"a subgroup, here of ranks {list(ranks)},")
        group = original(backend=NAME)
        group.timeout = arguments.get("timeout")
        self._requested_names[group] = arguments.get("backend") or dist.get_backend()
        return group

    def _start_processes(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self.is_used:
            warnings.warn(
                "dunlin: --strategy and --compression do not apply to the processes that the script starts with "
                "torch.multiprocessing. If those train the model, call their function directly instead, with the RANK "
                "and WORLD_SIZE that dunlin run -n sets",
                RuntimeWarning,
                stacklevel=1,
            )
        return original(*args, **kwargs)

    def _gather_objects(
        self, for_checkpoints: Callable[..., None], original: Callable[..., None], *args: Any, **kwargs: Any
    ) -> None:
        if sys._getframe(2).f_globals.get("__name__") == CHECKPOINT_MODULE:
            return for_checkpoints(self.job, *args, **kwargs)
        # PyTorch gathers the sizes and then the bytes. After a failure in between, they belong to different objects.
        while True:
            participants = self.job.group.participants
            try:
                original(*args, **kwargs)
            except Exception:
                if self.job.failure is not None or self.job.group.participants == participants:
                    raise
            if self.job.group.participants == participants:
                return None

    def _create_group(self, *_: Any) -> ElasticProcessGroup:
        is_default_group = not dist.is_initialized()
        return ElasticProcessGroup(self.job, self.finish if is_default_group else lambda: None)

    def _init_ddp(self, original: Callable[..., None], ddp: Any, *args: Any, **kwargs: Any) -> None:
        if self._local_sgd is not None:  # DDP overwrites any layers of earlier models with those of rank 0.
            self._local_sgd.synchronize()
        original(ddp, *args, **kwargs)
        if (caller := sys._getframe(2)).f_globals.get("__name__") == _REPLICATE_MODULE:
            self._adopt_replicated(ddp, caller.f_locals["module"])
        job, model = self.job, self._model_of(ddp)
        if getattr(ddp, "_use_python_reducer", False) and self._settings.replaces_reduction:
            raise NotImplementedError(
                'dunlin: --compression, local SGD and DiLoCo do not support optimize_ddp="python_reducer"; remove '
                "that setting of torch._dynamo.config, or use only --strategy allreduce"
            )
        for name, parameter in model.named_parameters():
            if name in ddp.parameters_to_ignore and parameter.requires_grad:
                unsupported(f"parameter {name}, which DistributedDataParallel does not reduce in its buckets,")
        self._model_count += 1
        job.training.models.setdefault(model, self._model_count)
        self._watch_accelerate()
        if interval := self._settings.options.interval:
            if self._local_sgd is None:
                self._local_sgd = LocalSgd(job, interval)
            ignored = set(ddp.parameters_to_ignore) if getattr(ddp, _buffer_option(ddp)) else None
            self._local_sgd.add_model(model, ignored)
            self._watch_merges()
            self._new_models.add(ddp)
            _register_hook(ddp, partial(self._local_sgd.reduce_bucket, ref(model)))
        elif self._settings.compression != "f32":
            compression = Compression(job, ddp)
            self._compressions.add(compression)
            _register_hook(ddp, compression.reduce_bucket)

    def _adopt_replicated(self, ddp: Any, model: nn.Module) -> None:
        """Treat `ddp`, which `replicate` has created and whose `forward` never runs, as a wrapper of `model`."""
        ignored = set(model.parameters()).difference(ddp.parameters())
        if self._settings.options.interval and any(parameter.requires_grad for parameter in ignored):
            unsupported("replicate() with trainable parameters in ignored_modules")
        self._replicated[ddp] = ref(model)
        setattr(ddp, _buffer_option(ddp), False)  # It has none of the model's buffers.
        _call_before(ddp, "_pre_forward", partial(self._before_forward, ddp))

    def _model_of(self, ddp: Any) -> nn.Module:
        model = self._replicated[ddp]() if ddp in self._replicated else None
        return ddp.module if model is None else model

    def _watch_accelerate(self) -> None:
        """Wrap the function behind ``Accelerator.load_state``, if the script has imported it."""
        module = sys.modules.get("accelerate.accelerator")
        if hasattr(module, "load_accelerator_state") and not self._watches_accelerate:
            self._watches_accelerate = True
            _wrap([module], "load_accelerator_state", accelerate_state.load)

    def _watch_merges(self) -> None:
        """Wrap the methods of all PEFT classes that compute weights, because DDP may wrap only a part of the model."""
        for module_type in _subclasses(nn.Module):
            if any(base.__module__.startswith("peft.") for base in module_type.__mro__):
                for owner in set(module_type.__mro__).difference(self._module_types):
                    self._module_types.add(owner)
                    for name in [name for name, member in vars(owner).items() if inspect.isfunction(member)]:
                        if _MERGE_METHODS.fullmatch(name):
                            _call_outside_forward(owner, name, self._before_use)
                        elif _DELTA_METHODS.fullmatch(name):
                            _call_outside_forward(owner, name, self._before_delta)

    def _before_delta(self, module: nn.Module) -> None:
        if self._local_sgd is not None:
            self._local_sgd.before_derived_weight(module)

    def _before_join(self, /, *_: Any, **__: Any) -> None:
        self.job.training.may_be_uneven = True

    def _reduce_without_data(self, original: Callable[..., None], ddp: Any) -> None:
        """Contribute zeros within ``ddp.join()``. DDP leaves the choice of the divisor to a communication hook."""
        has_script_hook = bool(ddp._comm_hooks) and self._settings.compression == "f32"
        self.job.has_data, self.job.is_counted = False, ddp._divide_by_initial_world_size or has_script_hook
        try:
            original(ddp)
        finally:
            self.job.has_data = self.job.is_counted = True

    def _choose_source(self, _: Callable[..., int], ddp: Any, rank: int, is_candidate: bool) -> int:
        """Return the rank whose state the others adopt within ``ddp.join()``, even if all candidates have failed."""
        batches = self.job.training.progress.batches
        priority = [is_candidate, 0 if is_candidate else batches, rank]
        headers = ddp.process_group.run("the choice of a rank in ddp.join()", list, priority=priority)
        has_candidate, batches, source = max(header["priority"] for header in headers)
        if not has_candidate and self.job.group.rank == 0:
            _LOG.warning(
                "dunlin: the last rank with data in ddp.join() has failed, so all ranks adopt the weights that rank %d "
                "had after its %d batches; later steps are lost",
                source,
                batches,
            )
        return int(source)

    def _before_forward(self, ddp: Any, /, *args: Any, **kwargs: Any) -> None:
        model = self._model_of(ddp)
        if self._local_sgd is not None:
            self._local_sgd.write_average(model)
        if not self.job.has_left and torch.is_grad_enabled():
            self.job.training.count_batch((args, kwargs), ddp.dim, is_training=model.training)
            if self._local_sgd is not None and model.training:
                self._local_sgd.before_forward(model)

    def _after_forward(self, ddp: Any, output: Any) -> None:
        if self._local_sgd is not None:
            self._local_sgd.await_backward(self._model_of(ddp), output)

    def _before_use(self, module: nn.Module, /, *_: Any, **__: Any) -> None:
        if self._local_sgd is not None:
            self._local_sgd.request_average(module)

    def _before_mode_change(self, module: nn.Module, mode: bool = True) -> None:
        if not mode and self._local_sgd is not None:
            self._local_sgd.before_evaluation(module)

    def _before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        job = self.job
        if job.has_left or not self.is_used:
            return closure
        if is_sharded(optimizer):
            unsupported("ZeroRedundancyOptimizer")
        if not self._model_count and job.world_size > 1:
            self._check_step_without_ddp()
        # Local SGD averages only the model's own parameters, and a wrapper saves the optimizer that it steps.
        if not job.training.track(optimizer, accepts_masters=self._local_sgd is None and not job.is_stepping):
            if self._local_sgd is not None:
                self._local_sgd.reject_master_weights(optimizer, self._optimizers)
            return closure
        job.check()
        job.is_stepping = True
        for compression in self._compressions:
            compression.before_step(optimizer)
        while self._new_models:  # Further broadcasts would make the ranks wait for each other in every step.
            ddp = self._new_models.pop()
            setattr(ddp, _buffer_option(ddp), False)
        return closure if self._local_sgd is None else self._local_sgd.before_step(optimizer, closure)

    def _step_unless_overflowed(
        self, original: Callable[..., Any], scaler: object, optimizer: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Count a step that `scaler` skips as one without an update, because local gradients overflow independently."""
        steps = self.job.training.progress.steps
        result = original(scaler, optimizer, *args, **kwargs)
        if self.job.training.progress.steps == steps and self._local_sgd is not None:
            # A wrapper such as Lookahead shares its groups with the optimizer whose steps are counted.
            known = [*self.job.training.optimizers, *self._optimizers]
            sharing = (each for each in known if getattr(each, "param_groups", None) is optimizer.param_groups)
            if isinstance(inner := next(sharing, optimizer), Optimizer):
                self._before_step(inner, None)
                self._after_step(inner)
        return result

    def _check_step_without_ddp(self) -> None:
        """Accept a local step, such as a warm-up, but not one with gradients that the script may have averaged."""
        if self.job.has_reduced_floats:
            raise NotImplementedError(
                "dunlin: an optimizer has stepped after an all_reduce, but before the script created a "
                "DistributedDataParallel model. --strategy and --compression do not support training without "
                "DistributedDataParallel, as with FSDP or DeepSpeed; create it before the first step, or remove those "
                "flags"
            )
        self.job.group.warn_once(
            "no DDP",
            "an optimizer has stepped before the script created a DistributedDataParallel model. --strategy and "
            "--compression do not apply to such steps, so each rank trains on its own until then",
        )

    def _after_step(self, optimizer: Optimizer) -> None:
        job = self.job
        # The step of an optimizer that wraps or extends another may run these hooks twice.
        if job.has_left or not job.is_stepping or optimizer not in job.training.optimizers:
            return
        job.training.count_step()
        for compression in self._compressions:
            compression.after_step(optimizer)
        if self._local_sgd is None:
            job.training.count_contributions(job.group.participants)
        else:
            self._local_sgd.after_step(optimizer)
        job.is_stepping = False
        job.check()


def _buffer_option(ddp: Any) -> str:
    """Return the attribute that makes a forward pass broadcast the buffers."""
    return "forward_sync_buffers" if hasattr(ddp, "forward_sync_buffers") else "broadcast_buffers"


def _subclasses(base: type) -> set[type]:
    """Return the direct and indirect subclasses of `base`."""
    direct: list[type] = type.__subclasses__(base)
    return set(direct).union(*map(_subclasses, direct))


def _register_hook(ddp: Any, reduce: Callable[[Any], Any]) -> None:
    """Make `ddp` call `reduce` for each bucket. It must return a future."""
    ddp.register_comm_hook(reduce, _run_hook)
    # This list is copied and pickled with the wrapper. As with any hook, a copy uses the plain all-reduce.
    ddp._comm_hooks[-1] = _run_hook, None


def _run_hook(reduce: Callable[[Any], Any], bucket: Any) -> Any:
    return reduce(bucket)


# DistributedDataParallel rejects a hook whose annotations are strings.
_run_hook.__annotations__ = {}


def _monitored_barrier(
    _: object, /, group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> None:
    """Replace PyTorch's function, which accepts only Gloo."""
    timeout = timedelta(seconds=timeout) if isinstance(timeout, int | float) else timeout
    (group or distributed_c10d._get_default_group()).monitored_barrier(timeout, wait_all_ranks)


def _register_builtin_hook(_: object, ddp: Any, comm_hook_type: Any) -> None:
    """Register the Python equivalent of a native hook, which cannot read the results of a group written in Python."""
    hooks = {"ALLREDUCE": allreduce_hook, "FP16_COMPRESS": fp16_compress_hook}
    ddp.register_comm_hook(None, hooks[comm_hook_type.name])


def _reject_second_hook(ddp: Any, /, *_: Any, **__: Any) -> None:
    if ddp._comm_hooks:
        raise NotImplementedError(
            "dunlin: --compression, local SGD and DiLoCo cannot be combined with the script's own communication hook "
            "or with mixed_precision=; remove that, or use only --strategy allreduce"
        )


def _wrap(owners: list[Any], name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the function `name` of `owners` with `wrapper`, which receives the original as its first argument."""
    original = getattr(owners[0], name)

    @wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    for owner in owners:
        setattr(owner, name, wrapped)


def _call_before(owner: object, name: str, hook: Callable[..., None]) -> None:
    """Make the function `name` call `hook` first. Unlike a module's hooks, this is not pickled with a model."""
    hook = eager(hook)

    def call_both(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        hook(*args, **kwargs)
        return original(*args, **kwargs)

    _wrap([owner], name, call_both)


def _call_outside_forward(owner: type, name: str, hook: Callable[[nn.Module], None]) -> None:
    """Make a module's method call `hook` first, except in a forward pass, where many PEFT layers use such methods."""
    is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)  # PyTorch 2.3

    def call_both(original: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        # A compiled pass must not reach the inspection of the stack, which would break its graph.
        if not is_compiling() and not is_called_from("_call_impl"):
            hook(module)
        return original(module, *args, **kwargs)

    _wrap([owner], name, call_both)
