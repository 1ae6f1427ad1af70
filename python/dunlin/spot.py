"""Trains PyTorch models on spot or preemptible instances.

Dunlin partitions the model into pipelines over the available workers, and repartitions it when workers join or fail. No
sample is lost or used twice, and the result is bitwise identical to that of a single process. Launch the script with
``dunlin spot run -- python train.py``.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from ._core import run_spot_leader, run_spot_worker, steps_per_epoch
from ._paths import run_location
from ._spot.callbacks import AfterStep, Progress, checked
from ._spot.lazy_imports import StandardOptimizer, preload
from ._spot.run_hooks import FINISHED_VARIABLE, RunHooks, print_message
from ._spot.stalls import StallMonitor
from ._stdio import flush_or_discard

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn
    from torch.optim import Optimizer
    from torch.optim.lr_scheduler import LRScheduler

__all__ = ["SGD", "Adam", "AdamW", "Progress", "Result", "pretrained", "train"]

#: A function that creates the optimizer for the parameters of one layer.
OptimizerFactory = Callable[[list[Any]], "Optimizer"]
#: The earlier name of `OptimizerFactory`.
Make = OptimizerFactory

#: An event that is set once this process has been the leader of a distributed run.
_HAS_BEEN_LEADER = threading.Event()

#: The script's optimizers for which a call of `train` has built up state, which they did not receive.
_USED_OPTIMIZERS = weakref.WeakSet[Any]()

#: The default number of seconds after which a process of a distributed run exits if it hangs.
_DEFAULT_TIMEOUT = 120.0


@dataclass
class Result:
    """The outcome of a run."""

    #: The total number of completed steps, including those before a resume.
    steps: int
    #: The loss of each step that this call completed.
    losses: list[float] = field(default_factory=list)
    #: The validation losses that this call computed, by the number of completed steps.
    validation_losses: dict[int, float] = field(default_factory=dict)


def train(
    layers: nn.Module | Iterable[nn.Module],
    loss: Callable[..., Tensor] | None = None,
    dataset: Any = None,
    *,
    collate: Callable[[list[Any]], Any] | None = None,
    compute_loss: Callable[[Any, Any], Tensor] | None = None,
    optimizer: Optimizer | OptimizerFactory | None = None,
    global_batch: int = 256,
    micro_batches: int = 8,
    stages: int | None = None,
    epochs: int = 1,
    steps: int | None = None,
    out: str | os.PathLike[str] | None = None,
    schedule: LRScheduler | Callable[[int], float] | None = None,
    clip: float | None = None,
    autocast: torch.dtype | None = None,
    split: bool = True,
    validation: Any = None,
    validate_every: int | None = None,
    callbacks: Iterable[Callable[[Progress], object]] = (),
    seed: int = 0,
    shuffle: bool = True,
    exact: bool = True,
    interval: float = 60,
    save_every: float = 60,
    memory: float | None = None,
    verbose: bool | None = None,
    strict: bool = True,
    timeout: float | None = None,
    leader_copy: bool | None = None,
    data_plane: Literal["dunlin", "gloo", "nccl"] = "dunlin",
) -> Result:
    """Trains a model in place on all available workers.

    ```python
    model = dunlin.spot.pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")  # or any nn.Module
    dunlin.spot.train(model, dataset=dataset, collate=collator, global_batch=64, out="run")
    model.save_pretrained("trained")
    ```

    The call returns only in the leader; workers exit inside it. Without ``dunlin spot run``, one process does all the
    work and gets the same result. If `out` contains a run, training resumes from its latest checkpoint.

    Parameters
    ----------
    layers
        The model. Dunlin splits a module after its repeated blocks, or trains it data-parallel if that is impossible.
        With `loss`, it may also be a list or `nn.Sequential` of layers, each of which takes the previous one's output.
    loss
        Takes the model's output and the targets, and returns a scalar. By default, the model gets the whole batch and
        returns its own loss, as in ``model(**batch).loss``. Each step minimizes the loss of the global batch.
    dataset
        A map-style dataset, identical on all hosts. With `loss`, a batch must be a pair (input, target).
    collate
        Combines a list of samples into a micro-batch, like the `collate_fn` of a `DataLoader`.
    compute_loss
        Takes the model and a batch, and returns a scalar. It replaces `loss`.
    optimizer
        An optimizer of the model's parameters, or a function that creates one from a list of parameters, such as
        `AdamW`, `Adam` or `SGD` from this module. Each layer gets its own optimizer with these settings, so the state
        of a given optimizer does not change, except that a schedule-free one receives the final state for its
        ``eval()``. Its step hooks, and the global ones, run once per step on the leader, with the restrictions of
        `callbacks`. The default is ``AdamW(lr=3e-4)``.
    global_batch
        The number of samples per step, regardless of the number of workers.
    micro_batches
        The number of parts into which each batch is split. Unlike the number of workers, it affects rounding, dropout
        and batch normalization.
    stages
        The number of pipeline stages. By default, the planner chooses the fastest layout.
    epochs, steps
        The length of the run, in passes over the dataset or in steps. `steps` takes precedence.
    out
        The run directory, which holds checkpoints and the ledger that `dunlin show` and `dunlin audit` read. It may be
        the URL of an object store, such as ``s3://bucket/run``.
    schedule
        A scheduler of `optimizer`, which advances once per step. Alternatively, a function that returns the learning
        rate multiplier for a zero-based step, as in `LambdaLR`; it must depend only on its argument.
    clip
        The maximum norm of the global gradient, as in `clip_grad_norm_(model.parameters(), clip)`. It includes the
        trainable parameters that the optimizer lacks.
    autocast
        `torch.bfloat16` runs the model and the loss under `torch.autocast`.
    split
        Whether a module may be split into stages. If not, every worker holds all of it.
    validation, validate_every
        A dataset whose loss the leader computes in evaluation mode: at the end, and after every `validate_every` steps
        or by default after every epoch.
    callbacks
        Functions that the leader calls with a `Progress` after each step. They may read and save the model, but not
        change it or the optimizer. With workers, a change that affects the loss or the dataset is an error too. If one
        returns `True`, training ends after the one or two steps that are under way.
    seed
        The seed for shuffling, and for random numbers in the dataset, the layers and the loss.
    shuffle
        Whether to shuffle the samples in each epoch.
    exact
        Whether to reject layers whose results are not bitwise reproducible, and to request deterministic GPU kernels.
    interval
        The time between layout decisions, in seconds. A worker failure triggers one immediately.
    save_every
        The time between checkpoints, in seconds.
    memory
        The memory for each worker's stage, in GiB. By default, each worker detects and reports its own. If you set it,
        gradients affect where the model is split, but not the minimum number of stages.
    verbose
        Whether to print progress. The default is true under ``dunlin spot run``.
    strict
        One step is compared with plain PyTorch at startup. A difference raises `ValueError`, or only a warning if this
        is false.
    timeout
        The time in seconds after which a process that is stuck in the dataset, a layer or the optimizer exits with code
        4, so that the others can continue. Slow code that keeps advancing is not stuck. The default is 120 under
        ``dunlin spot run``, and otherwise `math.inf`, which only logs the stack.
    leader_copy
        Whether the leader trains a copy of the whole model, from which it replaces a lost stage. Without one, it holds
        the weights only before and after training and receives no gradients, but losing all workers of a stage returns
        the run to its latest checkpoint. `False` needs `out`. Each validation then takes a checkpoint, and callbacks
        can use the model only if `Progress.has_weights` is true. By default, the leader keeps a copy if there are
        callbacks, or if it takes at most half of the host's memory, or a tenth of the GPU's.
    data_plane
        How workers exchange activations and gradients: through Dunlin's encrypted transport, or through a backend
        of `torch.distributed`, which neither encrypts nor authenticates. NCCL has not been tested.
    """
    from ._optimizer_state import has_evaluation_weights
    from ._spot import allocator, determinism, devices, paging
    from ._spot.building import build_model
    from ._spot.constants import Constants, generator_state
    from ._spot.data_plane import check_backend
    from ._spot.dataset_digest import checkpoint_digest, reproducible_digest, scan
    from ._spot.fingerprint import take_fingerprint
    from ._spot.leader_attributes import LeaderAttributes
    from ._spot.leader_copy import keeps_copy
    from ._spot.local_state_check import LocalStateCheck
    from ._spot.optimizers import as_schedule, enter_training_mode
    from ._spot.replica import Replica
    from ._spot.side_effects import SideEffectGuard
    from ._spot.startup import prepare
    from ._spot.step_hooks import StepHooks, script_hooks
    from ._spot.validation import Validation

    counts = {
        "global_batch": global_batch,
        "micro_batches": micro_batches,
        "epochs": epochs,
        "stages": stages,
        "validate_every": validate_every,
    }
    for name, count in counts.items():
        if count is not None and count < 1:
            raise ValueError(f"{name} must be at least 1, got {count}")
    if clip is not None and not clip > 0:
        raise ValueError(f"clip must be a positive gradient norm, got {clip}; pass clip=None to disable clipping")
    if timeout is not None and not timeout > 0:
        raise ValueError(f"timeout must be a positive number of seconds or math.inf, got {timeout}")
    if data_plane not in ("dunlin", "gloo", "nccl"):
        raise ValueError(f'data_plane must be "dunlin", "gloo" or "nccl", got {data_plane!r}')
    if devices.is_autocast_enabled():  # it would keep using its cached copies of the initial weights
        raise ValueError("train() cannot run inside torch.autocast; pass autocast=torch.bfloat16 instead")
    generator = generator_state()
    samples, callbacks = _length("dataset", dataset), checked(callbacks)
    if validation is not None:
        _length("validation", validation)
    elif validate_every is not None:
        raise ValueError("validate_every needs a dataset; pass validation=")
    optimizer = optimizer or AdamW(lr=3e-4)
    is_schedule_free = not callable(optimizer) and has_evaluation_weights(optimizer)
    if is_schedule_free:
        enter_training_mode(optimizer)
    run_directory = None if out is None else run_location(out, "out")
    set_hyperparameters = as_schedule(schedule, optimizer, run_directory)
    env = os.environ
    rendezvous = (
        (env["DUNLIN_SPOT"], env.get("DUNLIN_TOKEN", ""), "DUNLIN_INSECURE" in env) if "DUNLIN_SPOT" in env else None
    )
    host = env.get("DUNLIN_HOST") or socket.gethostname()
    is_worker, workers = _is_worker(), int(env.get("DUNLIN_SPOT_WORKERS", "1"))
    if rendezvous is not None and not is_worker:
        if _HAS_BEEN_LEADER.is_set():
            raise RuntimeError("train() can be called only once under `dunlin spot run`, because it ends the workers")
        _HAS_BEEN_LEADER.set()
    epoch_steps = steps_per_epoch(samples, global_batch)
    total = epochs * epoch_steps if steps is None else steps
    hooks = RunHooks(is_worker, "DUNLIN_SPOT" in env if verbose is None else verbose, total, epoch_steps)
    batch = min(global_batch, samples)
    micro_batch = -(-batch // micro_batches)
    settings = {
        "global_batch": global_batch,
        "micro_batches": micro_batches,
        "clip": clip,
        "seed": seed,
        "shuffle": shuffle,
        "exact": exact,
        "data_plane": data_plane,
    }
    monitor = StallMonitor(timeout or (_DEFAULT_TIMEOUT if rendezvous else math.inf), host, print_message)
    with hooks, ExitStack() as cleanup:
        cleanup.enter_context(monitor.watchdog).arm()
        preload(optimizer)
        if exact:
            cleanup.enter_context(determinism.deterministic_kernels())
        model = build_model(
            layers,
            loss,
            dataset,
            compute_loss=compute_loss,
            collate=collate,
            optimizer=optimizer,
            autocast=autocast,
            seed=seed,
            micro_batch=micro_batch,
            may_split=split,
            is_distributed=rendezvous is not None,
        )
        cleanup.callback(model.ties.restore)
        if data_plane != "dunlin" and (is_worker or workers):  # a leader without workers of its own needs no GPU
            check_backend(data_plane, model.device, devices.workers_per_gpu(workers))
        if exact:
            cleanup.enter_context(determinism.strict_if_possible(model, micro_batch))
        # In one process, callbacks and step hooks may change any state on purpose.
        checks_hidden_state = exact and (is_worker or not (callbacks or any(script_hooks(optimizer))))
        local_state_check = LocalStateCheck(
            model,
            exact=exact,
            is_strict=strict and is_worker,
            checks_hidden_state=checks_hidden_state,
            total_steps=total,
        )
        make_replica = partial(
            Replica,
            model,
            schedule=set_hyperparameters,
            clip=clip,
            exact=exact,
            data_plane=data_plane,
            local_state_check=local_state_check,
        )
        # Measure the memory before the checks enlarge the heap.
        memory_gib = memory or (
            devices.worker_memory_gib(model, workers) if workers or is_worker else devices.UNKNOWN_MEMORY_GIB
        )
        if is_worker and rendezvous:
            machine = host, env.get("DUNLIN_ZONE"), "DUNLIN_STAYS" in env
            probed = take_fingerprint(model, micro_batch, settings)
            probed.digests = scan(model)
            allocator.release_free_memory()  # a stage may never reuse what the passes through all layers have freed
            devices.release_gpu_cache()
            worker = make_replica(
                fingerprint=probed,
                budget=allocator.MemoryBudget(memory * 2**30) if memory else None,
                stage_memory_mib=None if memory else int(1024 * memory_gib),
            )
            status = run_spot_worker(worker, hooks, monitor, rendezvous, machine, checkpoint_digest(model))
            local_state_check.finish()
            sys.exit(status)
        has_copy = keeps_copy(
            model, leader_copy, has_run_directory=out is not None, has_callbacks=bool(callbacks), optimizer=optimizer
        )
        has_copy |= rendezvous is None
        if has_copy:
            paging.load_into_memory(
                each for index in range(len(model)) for each in model.owned_parameters(index).values()
            )
            model.ties.share()
        else:
            cleanup.enter_context(allocator.outside_heap())
        is_compared = rendezvous is not None or out is not None
        # Workers skip the checks, whose passes may grow a table, so the fingerprint comes first.
        fingerprint = take_fingerprint(model, micro_batch, settings) if is_compared else None
        plan = prepare(
            model,
            layers,
            micro_batch=micro_batch,
            lanes=min(micro_batches, batch),
            stages=stages,
            exact=exact,
            strict=strict,
            has_copy=has_copy,
            optimizer=optimizer,
        )
        digest = reproducible_digest(model) if is_compared else checkpoint_digest(model)
        constants = None if out is None else Constants(model, generator, has_copy)
        if fingerprint:
            fingerprint.initial_values = constants.describe() if constants else {}
            with suppress(*([] if rendezvous else [Exception])):  # a short run may never load an invalid sample
                fingerprint.digests = scan(model)
        if fingerprint and (scanned := max(fingerprint.digests, default=samples)) < samples:
            compared = "workers" if rendezvous else "resumed runs"
            hooks.log(
                f"the dataset is slow to read; {compared} are compared on at most {scanned} of its {samples} samples"
            )
        validate = Validation(
            model, validation, validate_every, plan.loss_monitor, hooks, micro_batch=micro_batch, global_batch=batch
        )
        validate.check()
        guard = SideEffectGuard(model, optimizer, micro_batch, fingerprint, plan.report_local_state)
        attributes = LeaderAttributes(model, micro_batch)
        after_step = AfterStep(callbacks, validate, attributes, guard, hooks.stop_early, total)
        step_hooks = StepHooks(model, optimizer, set_hyperparameters, guard.for_step_hooks, bool(callbacks))
        leader = make_replica(
            loss_monitor=plan.loss_monitor,
            cache_monitor=plan.cache_monitor,
            buffer_monitor=plan.buffer_monitor,
            report_local_state=plan.report_local_state,
            fingerprint=fingerprint,
            constants=constants,
            has_stopped_early=lambda: hooks.has_stopped_early,
            after_step=after_step,
            step_hooks=step_hooks,
            has_copy=has_copy,
        )
        if is_schedule_free:
            validate.swap_weights = leader.use_evaluation_weights
        devices.release_gpu_cache()  # the first worker shares this GPU
        hooks.call_id = f"{total} steps of {digest:x} into {run_directory}"
        finished_steps = hooks.finished_steps()  # a callback may have ended training before `total`
        last_step = total if finished_steps is None else finished_steps
        if finished_steps is not None and callbacks:
            warnings.warn(
                "the script was restarted after training, so its callbacks have lost what they kept in variables, such "
                "as the best weights; keep that in files",
                stacklevel=2,
            )
        completed = run_spot_leader(
            leader,
            hooks,
            monitor,
            rendezvous=rendezvous,
            host=host,
            workers=workers,
            samples=samples,
            batch=global_batch,
            lanes=micro_batches,
            steps=last_step,
            seed=seed if shuffle else None,
            dataset_digest=digest,
            layers=list(plan.profiles),
            update_ms=plan.update_ms,
            hidden=plan.width,
            memory_gib=memory_gib,
            counts_gradients=not memory,
            name=Path(sys.argv[0]).stem or "network",
            stages=plan.stages,
            interval=interval,
            save_every=save_every,
            out=run_directory,
            terms=env.get("DUNLIN_SPOT_TERMS", "{}"),
            leader_copy=has_copy,
            was_finished=FINISHED_VARIABLE in env,
        )
        local_state_check.finish()
        if completed and is_schedule_free:
            leader.return_optimizer_state(optimizer)
        if completed is not None and (completed >= last_step or hooks.has_stopped_early):
            leader.check_trained_model(completed)
            if completed:
                validate.finish(completed)
                if model.is_distributed or not hooks.losses:  # this process has not trained
                    attributes.recompute()
    if completed is None:
        print_message("another leader has finished the run; rerun the command to load the model")
        sys.exit(0)
    if completed < last_step and not hooks.has_stopped_early:
        if hooks.has_resigned:
            flush_or_discard()
            sys.exit(0)
        text = f"stopped after {completed} of {total} steps" + ("; rerun the command to resume" if out else "")
        if rendezvous is None:
            raise KeyboardInterrupt(text)
        print_message(text)
        flush_or_discard()
        sys.exit(3)
    if not hooks.losses and finished_steps is None:
        text = f"{out} already has {completed} completed steps, so nothing was trained; choose another `out` to restart"
        warnings.warn(text if total else "steps is 0, so nothing was trained", stacklevel=2)
    elif not (callable(optimizer) or is_schedule_free) and leader.has_optimizer_state():
        if optimizer in _USED_OPTIMIZERS and 0 in hooks.losses:
            warnings.warn(
                "this call of train() started without the state that an earlier one built up for this "
                f"{type(optimizer).__name__}, such as its momentum. Call train() once with epochs= and callbacks=, or "
                "resume with the same `out` and a larger epochs=; to restart on purpose, create a new optimizer",
                stacklevel=2,
            )
        _USED_OPTIMIZERS.add(optimizer)
    return Result(completed, list(hooks.losses.values()), validate.losses)


def pretrained(
    name: str | os.PathLike[str],
    model_class: Any = None,
    *,
    dtype: torch.dtype | str | None = None,
    device: torch.device | str = "cpu",
    revision: str | None = None,
    **settings: Any,
) -> Any:
    """Returns a Transformers model in training mode, of which each worker loads only its own stage.

    The leader, or a single process, gets all weights. Unless the leader trains a copy of the model, it keeps them in
    temporary files, which the OS reads on demand. On a worker, the parameters are NaN and occupy no memory until
    `train` assigns it a stage. Before that, a script may freeze or change them, but not use their values.

    Parameters
    ----------
    name
        A model on the Hugging Face Hub or a local folder, with weights in safetensors files.
    model_class
        A class such as `AutoModelForSequenceClassification`. The default is the architecture in ``config.json``.
    dtype, device
        The type and location of the parameters. The default type is `torch.float32`, whatever the files contain.
        ``"auto"`` selects the checkpoint's type.
    revision
        The branch, tag or commit on the Hub.
    settings
        Changes to the configuration, such as ``num_labels=3``, and these arguments of `from_pretrained`:
        `ignore_mismatched_sizes`, `trust_remote_code`, `token`, `cache_dir`, `subfolder`, `local_files_only`,
        `force_download`, `proxies`, `config`, `add_pooling_layer`, `use_safetensors` and `low_cpu_mem_usage`.
    """
    import torch

    from ._spot.pretrained import load

    weights: Final = "placeholders" if _is_worker() else "paged" if "DUNLIN_SPOT" in os.environ else "in memory"
    former_dtype = settings.pop("torch_dtype", None)  # the name in Transformers 4
    dtype = dtype or former_dtype or torch.float32
    return load(os.fspath(name), model_class, dtype, device, revision, settings, weights)


def AdamW(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.AdamW` with these settings, such as ``lr=3e-4``."""
    return StandardOptimizer("AdamW", settings)


def Adam(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.Adam` with these settings."""
    return StandardOptimizer("Adam", settings)


def SGD(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.SGD` with these settings."""
    return StandardOptimizer("SGD", settings)


def _is_worker() -> bool:
    return os.environ.get("DUNLIN_SPOT_ROLE") == "work"


def _length(name: str, dataset: Any) -> int:
    """Returns the number of samples in a dataset, or raises an error that names the argument."""
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise TypeError(f"{name} must be map-style, with __len__ and __getitem__, got {type(dataset).__name__}")
    if len(dataset) < 1:
        raise ValueError(f"{name} is empty")
    return len(dataset)
