"""Trains PyTorch models on spot or preemptible instances.

The model is a sequence of layers. Dunlin partitions it into pipelines over the available workers, and repartitions it
when workers join or fail. No sample is lost or used twice, and the result is bitwise identical to that of a single
process. Launch the script with ``dunlin spot run -- python train.py``.
"""

from __future__ import annotations

import json
import math
import os
import signal
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ._core import run_spot_leader, run_spot_worker
from ._paths import input_path
from ._spot.stalls import StallMonitor

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

__all__ = ["SGD", "Adam", "AdamW", "Result", "train"]

#: A function that creates the optimizer for the parameters of one layer.
OptimizerFactory = Callable[[list[Any]], "Optimizer"]
#: The earlier name of `OptimizerFactory`.
Make = OptimizerFactory

#: An event that is set once this process has been the leader of a distributed run.
_HAS_BEEN_LEADER = threading.Event()

#: The time between progress lines.
_PROGRESS_SECONDS = 2.0

#: The default number of seconds after which a process of a distributed run exits if it hangs.
_DEFAULT_TIMEOUT = 120.0

#: Prefixes of the log messages that are reported even if the run is not verbose.
_WARNING_PREFIXES = (
    "skipped damaged checkpoint",
    "rejected a worker",
    "the leader rejected",
    "failed to save a checkpoint",
    "failed to write the ledger",
    "retrying micro-batch",
    "lost the steps",
    "stepping down",
)


@dataclass
class Result:
    """The outcome of a run."""

    #: The total number of completed steps, including those before a resume.
    steps: int
    #: The loss of each step that this call completed.
    losses: list[float] = field(default_factory=list)


def train(
    layers: Iterable[nn.Module],
    loss: Callable[..., Tensor],
    dataset: Any,
    *,
    optimizer: OptimizerFactory | None = None,
    global_batch: int = 256,
    micro_batches: int = 8,
    stages: int | None = None,
    epochs: int = 1,
    steps: int | None = None,
    out: str | os.PathLike[str] | None = None,
    schedule: Callable[[int], float] | None = None,
    clip: float | None = None,
    seed: int = 0,
    shuffle: bool = True,
    exact: bool = True,
    interval: float = 60,
    save_every: float = 60,
    memory: float | None = None,
    verbose: bool | None = None,
    strict: bool = True,
    timeout: float | None = None,
) -> Result:
    """Trains `layers` in place, as a sequential model, on all available workers.

    ```python
    layers = [Embedding(...), *[Block(...) for _ in range(6)], Head(...)]
    dunlin.spot.train(layers, loss, dataset, optimizer=dunlin.spot.AdamW(lr=3e-4), global_batch=256, out="run")
    ```

    The call returns only in the leader; workers exit inside it. Without ``dunlin spot run``, one process does all the
    work and gets the same result. If `out` contains a run, training resumes from its latest checkpoint.

    Parameters
    ----------
    layers
        Modules, each of which takes the output of the previous one.
    loss
        Takes the last layer's output and the targets, and returns a scalar. Each step minimizes its value on the
        global batch. Means over samples or tokens are fastest; other losses need a second forward pass.
    dataset
        A map-style dataset of (input, target) pairs, identical on all hosts. Either may be a tensor, tuple or dict.
    optimizer
        Creates an optimizer from a list of parameters, once per layer: `AdamW`, `Adam` or `SGD` from this module, or
        your own function. The default is ``AdamW(lr=3e-4)``.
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
        Returns the learning rate multiplier for a zero-based step, as in `LambdaLR`. It may be called several times
        per step, so it must depend only on its argument.
    clip
        The maximum norm of the global gradient, as in `clip_grad_norm_`.
    seed
        The seed for shuffling, and for random numbers in the dataset, the layers and the loss.
    shuffle
        Whether to shuffle the samples in each epoch.
    exact
        Whether to reject layers whose results are not bitwise reproducible.
    interval
        The time between layout decisions, in seconds. A worker failure triggers one immediately.
    save_every
        The time between checkpoints, in seconds.
    memory
        The memory available to each worker, in GiB. By default, it is detected.
    verbose
        Whether to print progress. The default is true under ``dunlin spot run``.
    strict
        One step is compared with plain PyTorch at startup. A difference raises `ValueError`, or only a warning if this
        is false.
    timeout
        The time in seconds after which a process that is stuck in the dataset, a layer or the optimizer exits with code
        4, so that the others can continue. Slow code that keeps advancing is not stuck. The default is 120 under
        ``dunlin spot run``, and otherwise `math.inf`, which only logs the stack.
    """
    from ._spot.dataset_digest import checkpoint_digest
    from ._spot.fingerprint import take_fingerprint
    from ._spot.model import Model
    from ._spot.replica import Replica
    from ._spot.startup import prepare

    counts = {"global_batch": global_batch, "micro_batches": micro_batches, "epochs": epochs, "stages": stages}
    for name, count in counts.items():
        if count is not None and count < 1:
            raise ValueError(f"{name} must be at least 1, got {count}")
    if clip is not None and not clip >= 0:
        raise ValueError(f"clip must be a non-negative gradient norm or None, got {clip}")
    if timeout is not None and not timeout > 0:
        raise ValueError(f"timeout must be a positive number of seconds or math.inf, got {timeout}")
    if schedule is not None and not callable(schedule):
        raise TypeError(
            f"schedule must be a function from the step to a learning rate multiplier, got {type(schedule).__name__}"
        )
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise TypeError(f"dataset must be map-style, with __len__ and __getitem__, got {type(dataset).__name__}")
    if optimizer is not None and not callable(optimizer):
        raise TypeError(
            "optimizer must be a function that creates an optimizer from a list of parameters, such as "
            f"dunlin.spot.AdamW(lr=3e-4), got {type(optimizer).__name__}"
        )
    samples = len(dataset)
    if samples < 1:
        raise ValueError("the dataset is empty")
    run_directory = None if out is None else _run_location(out)
    env = os.environ
    rendezvous = (
        (env["DUNLIN_SPOT"], env.get("DUNLIN_TOKEN", ""), "DUNLIN_INSECURE" in env) if "DUNLIN_SPOT" in env else None
    )
    host = env.get("DUNLIN_HOST") or socket.gethostname()
    is_worker = env.get("DUNLIN_SPOT_ROLE") == "work"
    if "DUNLIN_SPOT_NOTICE" in env:
        Path(env["DUNLIN_SPOT_NOTICE"]).with_name("called").touch()  # the launcher checks that `train` was called
    if rendezvous is not None and not is_worker:
        if _HAS_BEEN_LEADER.is_set():
            raise RuntimeError("train() can be called only once under `dunlin spot run`, because it ends the workers")
        _HAS_BEEN_LEADER.set()
    hooks = _RunHooks(is_worker, "DUNLIN_SPOT" in env if verbose is None else verbose)
    batch = min(global_batch, samples)
    micro_batch = -(-batch // micro_batches)
    settings = {
        "global_batch": global_batch,
        "micro_batches": micro_batches,
        "clip": clip,
        "seed": seed,
        "shuffle": shuffle,
        "exact": exact,
    }
    monitor = StallMonitor(timeout or (_DEFAULT_TIMEOUT if rendezvous else math.inf), host, _print)
    with hooks, ExitStack() as cleanup:
        cleanup.enter_context(monitor.watchdog).arm()
        model = Model(layers, loss, dataset, optimizer or AdamW(lr=3e-4), seed)
        cleanup.callback(model.ties.restore)
        make_replica = partial(Replica, model, schedule=schedule, clip=clip, exact=exact)
        if is_worker and rendezvous:
            machine = host, env.get("DUNLIN_ZONE"), "DUNLIN_STAYS" in env
            worker = make_replica(fingerprint=take_fingerprint(model, micro_batch, settings))
            sys.exit(run_spot_worker(worker, hooks, monitor, rendezvous, machine, checkpoint_digest(model)))
        workers = int(env.get("DUNLIN_SPOT_WORKERS", "1"))
        plan = prepare(
            model,
            layers,
            micro_batch=micro_batch,
            lanes=min(micro_batches, batch),
            stages=stages,
            exact=exact,
            strict=strict,
            is_distributed=rendezvous is not None,
        )
        fingerprint = take_fingerprint(model, micro_batch, settings) if rendezvous else None
        if fingerprint and (scanned := max(fingerprint.digests)) < samples:
            hooks.log(
                f"the dataset is slow to read; workers are compared on at most {scanned} of its {samples} samples"
            )
        completed, total = run_spot_leader(
            make_replica(policy=plan.policy, fingerprint=fingerprint),
            hooks,
            monitor,
            rendezvous=rendezvous,
            host=host,
            workers=workers,
            samples=samples,
            batch=global_batch,
            lanes=micro_batches,
            epochs=epochs,
            steps=steps,
            seed=seed if shuffle else None,
            dataset_digest=checkpoint_digest(model),
            layers=list(plan.profiles),
            hidden=plan.width,
            memory_gib=memory or _gpu_memory(),
            name=Path(sys.argv[0]).stem or "network",
            stages=plan.stages,
            interval=interval,
            save_every=save_every,
            out=run_directory,
            terms=env.get("DUNLIN_SPOT_TERMS", "{}"),
        )
    if completed is None:
        _print("another leader has finished the run; rerun the command to load the model")
        sys.exit(0)
    if completed < total:
        if hooks.has_resigned:
            _discard_unwritable_output()
            sys.exit(0)
        text = f"stopped after {completed} of {total} steps" + ("; rerun the command to resume" if out else "")
        if rendezvous is None:
            raise KeyboardInterrupt(text)
        _print(text)
        _discard_unwritable_output()
        sys.exit(3)
    if not hooks.losses:
        text = f"{out} already has {completed} completed steps, so nothing was trained; choose another `out` to restart"
        warnings.warn(text, stacklevel=2)
    return Result(completed, hooks.losses)


def AdamW(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.AdamW` with these settings, such as ``lr=3e-4``."""
    return partial(_optimizer, "AdamW", settings)


def Adam(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.Adam` with these settings."""
    return partial(_optimizer, "Adam", settings)


def SGD(**settings: Any) -> OptimizerFactory:
    """Returns a factory for `torch.optim.SGD` with these settings."""
    return partial(_optimizer, "SGD", settings)


def _optimizer(name: str, settings: dict[str, Any], parameters: list[Any]) -> Optimizer:
    import torch

    optimizer: Optimizer = getattr(torch.optim, name)(parameters, **settings)
    return optimizer


def _run_location(out: str | os.PathLike[str]) -> str:
    """Returns the path or URL of a run directory. For a cloud path object, `os.fspath` would return a local cache."""
    return str(out) if "://" in str(out) else input_path(out)


def _gpu_memory() -> float | None:
    """Returns the memory of this host's first GPU in GiB, if it has one."""
    import torch

    return float(torch.cuda.get_device_properties(0).total_memory) / 2**30 if torch.cuda.is_available() else None


def _print(text: str) -> None:
    """Prints a message, unless the terminal is closed or the log's disk is full."""
    with suppress(OSError):
        print(f"dunlin: {text}", file=sys.stderr, flush=True)


def _discard_unwritable_output() -> None:
    """Drops the output for a closed terminal or pipe. Python would otherwise replace the exit code with 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class _RunHooks:
    """Receives a run's events and supplies its stop and drain requests. As a context manager, it handles signals."""

    def __init__(self, is_worker: bool, verbose: bool) -> None:
        self._is_worker, self._verbose = is_worker, verbose
        self.losses: list[float] = []
        self.has_resigned = False
        self._has_started = False
        # The file in which the launcher writes the leader's address, if the leader is elected.
        self._leader_file = os.environ.get("DUNLIN_SPOT_CHAIR")
        self._requests: list[tuple[str, float | None]] = []
        self._previous_handlers: dict[int, Any] = {}
        self._last_progress, self._samples, self._total_steps, self._layout = time.monotonic(), 0, 0, ""
        # The file from which the launcher reads events.
        events = os.environ.get("DUNLIN_SPOT_EVENTS")
        self._events_file = None if is_worker or events is None else Path(events)

    def __enter__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
            for signum in [signal.SIGTERM, signal.SIGINT] + ([] if is_nohup else [signal.SIGHUP]):
                self._previous_handlers[signum] = signal.signal(signum, self._handle_signal)
            # Slurm sends this signal to every process, but only the launcher acts on it.
            self._previous_handlers[signal.SIGUSR1] = signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)

    def _handle_signal(self, signum: int, _: object) -> None:
        if not self._is_worker:
            self.has_resigned = self._leader_file is not None and signum != signal.SIGINT
            self._requests.append(("leave" if self.has_resigned else "stop", None))
        elif signum != signal.SIGINT:  # only the leader acts on Ctrl-C
            self._requests.append(_read_preemption_notice())

    def next_request(self) -> tuple[str, float | None] | None:
        """Returns the oldest pending control request, if any."""
        return self._requests.pop(0) if self._requests else None

    def find_leader(self) -> str | None:
        """Returns the leader's last known address, and asks the launcher to look it up again."""
        if self._leader_file is None:
            return None
        path = Path(self._leader_file)
        path.with_suffix(".missed").touch()
        return path.read_text() if path.exists() else None

    def on_event(self, encoded: str) -> None:
        """Handles a ledger event in JSON."""
        event = json.loads(encoded)
        if event["event"] == "step":
            # A new leader first records the steps that its predecessor left out of the ledger.
            return self._on_step(event) if self._has_started else None
        if event["event"] == "begun":
            self._total_steps = event["steps"]
        text = _format_event(event)
        if text is None:
            return None
        if event["event"] == "layout":
            if not self._has_started:
                self.log(f"resuming after step {event['step']}" if event["step"] else "starting from step 0")
            self._has_started = True
            self._layout = f" · {event['pipelines']}x{event['stages']}" if event["workers"] else ""
        if self._events_file is not None:
            with suppress(OSError), self._events_file.open("a") as file:
                file.write(json.dumps({**event, "text": text}) + "\n")
        if text.startswith(_WARNING_PREFIXES) and not self._verbose:
            warnings.warn(text, stacklevel=3)
        return self.log(text)

    def _on_step(self, event: dict[str, Any]) -> None:
        """Records the loss, and prints progress periodically."""
        if not self.losses:  # exclude the wait for the first workers from the throughput
            self._last_progress = time.monotonic() - event["seconds"]
        self.losses.append(event["loss"])
        self._samples += event["samples"]
        now, step, total = time.monotonic(), event["step"] + 1, self._total_steps
        if now - self._last_progress >= _PROGRESS_SECONDS or step == total:
            rate = self._samples / max(now - self._last_progress, 1e-9)
            self.log(f"step {step} of {total} · loss {event['loss']:.4f} · {rate:.0f} samples/s{self._layout}")
            self._last_progress, self._samples = now, 0

    def log(self, text: str) -> None:
        """Prints a line of progress, if the run is verbose."""
        if self._verbose:
            _print(text)


def _format_event(event: dict[str, Any]) -> str | None:
    """Returns the log message for an event, or `None` if the event belongs only in the ledger."""
    worker = f"worker {event.get('worker')}"
    match event["event"]:
        case "came":
            return f"{worker} joined ({event['host']})"
        case "noticed":
            within = event.get("within")
            return f"{worker} will be preempted" + (f" within {within:.0f} s" if within else "")
        case "gone":
            return f"{worker} left: {event['why']}"
        case "layout" if event["workers"]:
            pipelines = "1 pipeline" if event["pipelines"] == 1 else f"{event['pipelines']} pipelines"
            stages = "1 stage" if event["stages"] == 1 else f"{event['stages']} stages"
            pause = f", after {event['paused_seconds']:.2f} s" if event["view"] > 1 else ""
            reused = f"; kept {event['kept_lanes']} of the step's micro-batches" if event["kept_lanes"] else ""
            return f"{pipelines} of {stages}{pause}: {event['why']}{reused}"
        case "layout":
            return f"waiting for workers: {event['why']}"
        case "due" | "wired" | "priced" | "released" | "wanted" | "remark" | "ended":
            return str(event["text"])
    return None


def _read_preemption_notice() -> tuple[str, float | None]:
    """Returns the control request for SIGTERM: a drain with the launcher's deadline, or its cancellation."""
    try:
        notice = json.loads(Path(os.environ["DUNLIN_SPOT_NOTICE"]).read_text())
    except (KeyError, OSError, ValueError):
        return "leave", None
    return ("stay", None) if notice.get("stays") else ("leave", notice.get("within"))
