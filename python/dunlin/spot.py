"""Trains PyTorch networks on machines that may be taken away.

The network is a row of layers. It is cut into pipelines over the machines that are there, and moves when they change.
No sample is lost or trained on twice, and the result has the bits that one machine would give. Start it by
``dunlin spot run -- python train.py``.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ._core import spot_lead, spot_work
from ._paths import local_path

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer

__all__ = ["SGD", "Adam", "AdamW", "Result", "train"]

#: Makes an optimiser for the parameters of a layer.
Make = Callable[[list[Any]], "Optimizer"]

#: Not empty once this process has led a run for others.
_LED: list[bool] = []

#: Seconds from one line of progress to the next.
_LINE = 2.0

#: Prefixes of the remarks that are reported even if the run is not verbose.
_WARNINGS = ("skipped damaged checkpoint", "rejected a worker", "the leader rejected", "what was learned is not saved")


@dataclass
class Result:
    """What a run has come to."""

    #: Steps that were done.
    steps: int
    #: Mean loss of each step that was done here.
    losses: list[float] = field(default_factory=list)


def train(
    layers: Iterable[nn.Module],
    loss: Callable[..., Tensor],
    dataset: Any,
    *,
    optimizer: Make | None = None,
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
) -> Result:
    """Trains `layers`, one after the other, on all machines that are there; they have learned when this returns.

    ```python
    layers = [Embedding(...), *[Block(...) for _ in range(6)], Head(...)]
    dunlin.spot.train(layers, loss, dataset, optimizer=dunlin.spot.AdamW(lr=3e-4), global_batch=256, out="run")
    ```

    It returns in the process that leads; the others end here. Alone, as by ``python train.py``, one process does it
    all, with the same result. If there is a run in `out`, it goes on.

    Parameters
    ----------
    layers
        Modules of which each takes what the one before gives.
    loss
        Takes the last layer's output and the targets, and returns a mean over samples or tokens. Class weights,
        ignored targets and masks are normalized over the global batch.
    dataset
        A map-style dataset of (input, target) pairs, identical on all hosts. Either may be a tensor, tuple or dict.
    optimizer
        Makes one for a list of parameters: `AdamW`, `Adam` or `SGD` of this module, or a function of yours.
        ``AdamW(lr=3e-4)`` if left out.
    global_batch
        Samples of a step, whatever machines there are.
    micro_batches
        Into how many parts a step is cut. Machines take these in turns; their number decides the bits.
    stages
        Into how many stages the network is cut on several machines. What is fastest, if left out.
    epochs, steps
        How long it trains: times through the data set, or steps.
    out
        The run folder: `dunlin show` and `dunlin audit` read it, and a run goes on from it.
    schedule
        The learning rate of a step, from 0, is that of the optimiser times ``schedule(step)``.
    clip
        The largest norm of a gradient; larger ones are scaled down.
    seed, shuffle
        Of the order of samples, and of what layers draw.
    exact
        Refuses layers that do not give the same bits twice.
    interval
        Seconds from one decision on the layout to the next, apart from those that a loss asks for.
    save_every
        Seconds from one time that all is saved in `out` to the next.
    memory
        GiB that a machine can hold. What is there, if left out.
    verbose
        Whether to tell of progress. It does under ``dunlin spot run``.
    strict
        One step is compared with plain PyTorch at startup. A difference raises `ValueError`, or only a warning if this
        is false.
    """
    from ._spot.dataset_digest import checkpoint_digest
    from ._spot.fingerprint import take_fingerprint
    from ._spot.model import Model
    from ._spot.replica import Replica
    from ._spot.startup import prepare

    if global_batch < 1 or micro_batches < 1 or epochs < 1 or (stages is not None and stages < 1):
        raise ValueError("global_batch, micro_batches, stages and epochs are at least 1")
    if not hasattr(dataset, "__getitem__") or not hasattr(dataset, "__len__"):
        raise TypeError(
            f"dataset: a {type(dataset).__name__}; wanted is what has a length and gives a pair for a number"
        )
    if optimizer is not None and not callable(optimizer):
        raise TypeError("optimizer: wanted is dunlin.spot.AdamW(lr=3e-4), or a function that makes one of parameters")
    samples = len(dataset)
    if samples < 1:
        raise ValueError("the data set has no sample")
    run_directory = None if out is None else Path(local_path(out, "out"))
    here = os.environ
    place = (
        (here["DUNLIN_SPOT"], here.get("DUNLIN_TOKEN", ""), "DUNLIN_INSECURE" in here)
        if "DUNLIN_SPOT" in here
        else None
    )
    host = here.get("DUNLIN_HOST") or socket.gethostname()
    works = here.get("DUNLIN_SPOT_ROLE") == "work"
    if "DUNLIN_SPOT_NOTICE" in here:
        Path(here["DUNLIN_SPOT_NOTICE"]).with_name("called").touch()  # whoever has started this process looks for it
    if place is not None and not works:
        if _LED:
            raise RuntimeError(
                "a program that `dunlin spot run` has started calls train() once: its workers have ended"
            )
        _LED.append(True)
    watch = _Watch(works, "DUNLIN_SPOT" in here if verbose is None else verbose)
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
    with watch, ExitStack() as cleanup:
        model = Model(layers, loss, dataset, optimizer or AdamW(lr=3e-4), seed)
        cleanup.callback(model.ties.restore)
        replica = partial(Replica, model, schedule=schedule, clip=clip, exact=exact)
        if works and place:
            machine = host, here.get("DUNLIN_ZONE"), "DUNLIN_STAYS" in here
            worker = replica(identity=take_fingerprint(model, micro_batch, settings, is_worker=True))
            sys.exit(spot_work(worker, watch, place, machine, checkpoint_digest(model)))
        workers = int(here.get("DUNLIN_SPOT_WORKERS", "1"))
        plan = prepare(
            model,
            layers,
            micro_batch=micro_batch,
            lanes=min(micro_batches, batch),
            stages=stages,
            exact=exact,
            strict=strict,
            is_distributed=place is not None,
        )
        identity = take_fingerprint(model, micro_batch, settings, is_worker=False) if place else None
        if identity and (scanned := max(identity.digests)) < samples:
            watch.log(
                f"the dataset is slow to read; workers are compared on at most {scanned} of its {samples} samples"
            )
        done, wanted = spot_lead(
            replica(normalize=plan.normalize, identity=identity),
            watch,
            place=place,
            host=host,
            wanted=workers,
            samples=samples,
            batch=global_batch,
            lanes=micro_batches,
            epochs=epochs,
            steps=steps,
            seed=seed if shuffle else None,
            data=checkpoint_digest(model),
            layers=list(plan.profiles),
            hidden=plan.width,
            memory_gib=memory or _memory(workers),
            name=Path(sys.argv[0]).stem or "network",
            stages=plan.stages,
            interval=interval,
            save_every=save_every,
            out=run_directory,
            terms=here.get("DUNLIN_SPOT_TERMS", "{}"),
        )
    if done is None:
        print("dunlin: the run has ended meanwhile; the same again gives what it has learned", file=sys.stderr)
        sys.exit(0)
    if done < wanted:
        if watch.has_resigned:
            sys.exit(0)
        words = f"stopped after {done} of {wanted} steps" + ("; the same again goes on" if out else "")
        if place is None:
            raise KeyboardInterrupt(words)
        print(f"dunlin: {words}", file=sys.stderr)
        sys.exit(3)
    if not watch.losses:
        text = f"{out}: its {done} steps were done before, and nothing was trained; name another folder to begin anew"
        warnings.warn(text, stacklevel=2)
    return Result(done, watch.losses)


def AdamW(**settings: Any) -> Make:
    """`torch.optim.AdamW` with these settings, such as ``lr=3e-4``."""
    return partial(_optimizer, "AdamW", settings)


def Adam(**settings: Any) -> Make:
    """`torch.optim.Adam` with these settings."""
    return partial(_optimizer, "Adam", settings)


def SGD(**settings: Any) -> Make:
    """`torch.optim.SGD` with these settings."""
    return partial(_optimizer, "SGD", settings)


def _optimizer(name: str, settings: dict[str, Any], parameters: list[Any]) -> Optimizer:
    import torch

    made: Optimizer = getattr(torch.optim, name)(parameters, **settings)
    return made


def _memory(workers: int) -> float:
    """GiB that a worker can have, if the others are like this machine."""
    import torch

    if torch.cuda.is_available():
        return float(torch.cuda.get_device_properties(0).total_memory) / 2**30
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30 / max(workers, 1)


class _Watch:
    """Tells of a run, and hears signals while it goes on."""

    def __init__(self, works: bool, verbose: bool) -> None:
        self._works, self._verbose = works, verbose
        self.losses: list[float] = []
        self.has_resigned = False
        # Where whoever has started this process writes who leads, if that may change.
        self._chair = os.environ.get("DUNLIN_SPOT_CHAIR")
        self._asked: list[tuple[str, float | None]] = []
        self._before: dict[int, Any] = {}
        self._said, self._samples, self._steps, self._layout = time.monotonic(), 0, 0, ""
        # Where whoever has started this process wants to read what happens.
        events = os.environ.get("DUNLIN_SPOT_EVENTS")
        self._events = None if works or events is None else Path(events)

    def __enter__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGINT):
                self._before[number] = signal.signal(number, self._hear)
            # Slurm sends it to all processes; whoever has started this one tells what it means.
            self._before[signal.SIGUSR1] = signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    def __exit__(self, *_: object) -> None:
        for number, before in self._before.items():
            signal.signal(number, before)

    def _hear(self, number: int, _: object) -> None:
        if not self._works:
            self.has_resigned = self._chair is not None and number == signal.SIGTERM
            self._asked.append(("leave" if self.has_resigned else "stop", None))
        elif number == signal.SIGTERM:  # a Ctrl-C is for whoever leads
            self._asked.append(_notice())

    def wish(self) -> tuple[str, float | None] | None:
        """What is asked of this process."""
        return self._asked.pop(0) if self._asked else None

    def lead(self) -> str | None:
        """Where whoever leads is, as far as that is known. Has it looked up again: it is missed here."""
        if self._chair is None:
            return None
        chair = Path(self._chair)
        chair.with_suffix(".missed").touch()
        return chair.read_text() if chair.exists() else None

    def tell(self, text: str) -> None:
        """Something has happened."""
        event = json.loads(text)
        if event["event"] == "step":
            return self._step(event)
        if event["event"] == "begun":
            self._steps = event["steps"]
        words = _words(event)
        if words is None:
            return None
        if event["event"] == "layout":
            self._layout = f" · {event['pipelines']}x{event['stages']}" if event["workers"] else ""
        if self._events is not None:
            with self._events.open("a") as file:
                file.write(json.dumps({**event, "text": words}) + "\n")
        if words.startswith(_WARNINGS) and not self._verbose:
            warnings.warn(words, stacklevel=3)
        return self.log(words)

    def _step(self, event: dict[str, Any]) -> None:
        """A line of progress now and then."""
        if not self.losses:
            self._said = time.monotonic() - event["seconds"]  # the wait for the first machines is no slowness
        self.losses.append(event["loss"])
        self._samples += event["samples"]
        now, done = time.monotonic(), event["step"] + 1
        if now - self._said >= _LINE or done == self._steps:
            rate = self._samples / max(now - self._said, 1e-9)
            self.log(f"step {done} of {self._steps} · loss {event['loss']:.4f} · {rate:.0f} samples/s{self._layout}")
            self._said, self._samples = now, 0

    def log(self, text: str) -> None:
        """Prints a line of progress, if the run is verbose."""
        if self._verbose:
            print(f"dunlin: {text}", file=sys.stderr, flush=True)


def _words(event: dict[str, Any]) -> str | None:
    """What has happened, for people; nothing for what only the ledger is interested in."""
    machine = f"machine {event.get('worker')}"
    match event["event"]:
        case "came":
            return f"{machine} is there ({event['host']})"
        case "noticed":
            within = event.get("within")
            return f"{machine} will be taken away" + (f" within {within:.0f} s" if within else "")
        case "gone":
            return f"{machine} is gone: {event['why']}"
        case "layout" if event["workers"]:
            many = "1 pipeline" if event["pipelines"] == 1 else f"{event['pipelines']} pipelines"
            stages = "1 stage" if event["stages"] == 1 else f"{event['stages']} stages"
            pause = f", after {event['paused_seconds']:.2f} s" if event["view"] > 1 else ""
            kept = f"; of the step's micro-batches {event['kept_lanes']} kept" if event["kept_lanes"] else ""
            return f"{many} of {stages}{pause}: {event['why']}{kept}"
        case "layout":
            return f"waiting for machines: {event['why']}"
        case "due" | "wired" | "priced" | "released" | "wanted" | "remark" | "ended":
            return str(event["text"])
    return None


def _notice() -> tuple[str, float | None]:
    """What whoever has started this process knows of why it is to end."""
    try:
        known = json.loads(Path(os.environ["DUNLIN_SPOT_NOTICE"]).read_text())
    except (KeyError, OSError, ValueError):
        return "leave", None
    return ("stay", None) if known.get("stays") else ("leave", known.get("within"))
