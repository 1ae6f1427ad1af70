"""The public interface for data-parallel PyTorch training; `_parallel` implements it."""

from __future__ import annotations

import math
import os
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, SupportsFloat

from ._worker_log import WorkerLog, prepare_directory

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from ._parallel.loader import Loader

_DEFAULT_TIMEOUT = 1800.0
_DEFAULT_CHECK_EVERY = 100


def join(
    model: nn.Module,
    optimizer: Optimizer,
    strategy: str = "allreduce",
    *,
    transfer: str = "f32",
    min_workers: int = 1,
    seed: int = 0,
    timeout: float = _DEFAULT_TIMEOUT,
    check_every: int = _DEFAULT_CHECK_EVERY,
    coordinator: str | None = None,
    out: str | os.PathLike[str] | None = None,
    total_steps: int | None = None,
) -> Flock:
    """Train `model` together with the other processes of this job.

    Launch the script with ``dunlin run -n 4 -- python train.py``, torchrun, Slurm or MPI. Without a launcher it trains
    alone. Every process starts from rank 0's state. Under ``allreduce``, gradients have been averaged when
    ``backward()`` returns, as with ``DistributedDataParallel``, and `join` may be called once for each model.

    ```python
    flock = dunlin.join(model, optimizer)
    loader = flock.loader(dataset, batch=32)
    for epoch in range(10):
        for images, labels in loader:
            optimizer.zero_grad()
            loss(model(images), labels).backward()
            optimizer.step()
    flock.leave()
    ```

    Parameters
    ----------
    model
        The model. It is not wrapped, and its parameters keep their storage.
    optimizer
        An optimizer of the model. Further optimizers are detected when they step.
    strategy
        ``allreduce``, ``local:8`` (local SGD), ``diloco:8`` (the same as ``allreduce:every=8``), ``gossip``,
        ``gossip:pairs``, ``easgd:4``, ``downpour`` or ``auto``.
    transfer
        The wire format: ``f32``, ``bf16``, ``f16``, ``int8``, or for ``allreduce`` also ``top``.
    min_workers
        Training continues after a failure while at least this many processes remain. Without a `coordinator`, rank 0
        must be one of them.
    seed
        The seed of the sample order, the same in all processes.
    timeout
        Seconds for which a process may make no progress while others wait for it. It is then evicted and exits with
        code 4. A loop such as an evaluation makes progress however long it runs; a single call does not.
    check_every
        Under ``allreduce``, compare checksums of the replicas at this interval of optimizer steps and in
        `Flock.leave`. 0 disables the comparison.
    coordinator
        The URL of etcd, a bucket or a shared directory, such as ``etcd://HOST:2379/NAME``, through which the processes
        elect a replacement if rank 0 fails. The default is ``$DUNLIN_COORDINATOR``. See `Flock.is_leader`.
    out
        A directory in which each process logs its timings and the metrics of `Flock.log`, for ``dunlin ui``. On several
        hosts, it must be on a shared file system. If several models are joined, pass it for one of them.
    total_steps
        The planned number of optimizer steps, from which ``dunlin ui`` estimates the remaining time.
    """
    return Flock(
        model,
        optimizer,
        strategy,
        transfer=transfer,
        min_workers=min_workers,
        seed=seed,
        timeout=timeout,
        check_every=check_every,
        coordinator=coordinator,
        out=out,
        total_steps=total_steps,
    )


class Flock:
    """One process's handle on the data-parallel process group that trains a model; see `join`."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        strategy: str,
        *,
        transfer: str,
        min_workers: int,
        seed: int,
        timeout: float = _DEFAULT_TIMEOUT,
        check_every: int = _DEFAULT_CHECK_EVERY,
        coordinator: str | None = None,
        out: str | os.PathLike[str] | None = None,
        total_steps: int | None = None,
    ) -> None:
        # Imported here because `import dunlin` must work without PyTorch.
        from ._parallel.group import Options
        from ._parallel.hooks import StepHooks
        from ._parallel.session import Session

        self._model, self._seed = model, seed
        if coordinator is None:
            coordinator = os.environ.get("DUNLIN_COORDINATOR") or None
        options = Options(strategy, transfer, min_workers, seed, timeout, check_every, coordinator)
        if total_steps is not None and (not isinstance(total_steps, int) or total_steps < 1):
            raise ValueError(f"join: total_steps={total_steps!r}; expected a positive integer")
        directory = None if out is None else prepare_directory(out)
        self._session, self._model_id = Session.join(model, optimizer, options)
        self._log: WorkerLog | None = None
        if directory is not None:
            settings = {"model": type(model).__name__, "optimizer": type(optimizer).__name__, "workers": self.size}
            settings |= {name: value for name, value in getattr(optimizer, "defaults", {}).items() if value}
            settings |= {"strategy": strategy, "transfer": transfer, "seed": seed}
            self._log = log = WorkerLog(directory, self._session.membership, total_steps, settings)
            self._step_hooks = StepHooks(
                lambda _, closure: closure, lambda stepped: log.count_step() if stepped is optimizer else None
            )
            self._step_hooks.wrap_step(optimizer)

    @property
    def rank(self) -> int:
        """The ID of this process, from 0. It changes only if the process rejoins after an eviction."""
        return self._session.sampler.rank

    @property
    def is_leader(self) -> bool:
        """Whether this process should save and log: rank 0 or, once that has failed, the lowest surviving rank.

        It keeps its last value after `leave`.
        """
        return self._session.is_leader

    @property
    def size(self) -> int:
        """The current number of processes; 1 after `leave`."""
        return self._session.size

    def loader(
        self, dataset: Any, batch: int = 32, *, shuffle: bool = True, weighted: bool | None = None, **options: Any
    ) -> Loader:
        """Return a loader that yields this process's `batch` samples of each global batch of `dataset`.

        Each iteration is one epoch. Under ``allreduce`` every sample counts once per epoch, even if a process fails.
        `options` are those of ``DataLoader``, such as ``collate_fn``, ``num_workers`` and ``drop_last``.

        `weighted` applies to a batch that cannot be split evenly. ``True`` weights each process by its number of
        samples, which is exact if the loss is a mean over samples. ``False`` counts the processes equally, as
        ``DistributedDataParallel`` does, for any other loss. ``None`` acts like ``True`` and warns once.
        """
        from ._parallel.loader import Loader

        batch = options.pop("batch_size", batch)
        return Loader(self._session, self._model, dataset, batch, shuffle, weighted, self._seed, options)

    def log(self, **metrics: SupportsFloat) -> None:
        """Record metrics for ``dunlin ui``, such as ``flock.log(loss=loss)``. Without `out`, this does nothing.

        Values are numbers or tensors with one element. The page shows those of the leader, averaged over short periods.
        """
        for name, value in metrics.items():
            if not isinstance(value, SupportsFloat) or math.prod(getattr(value, "shape", ())) != 1:
                raise TypeError(f"flock.log: {name} is not a single number; pass a number or a tensor with one element")
        if self._log is not None:
            self._log.add_metrics(metrics)

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which ``backward()`` accumulates this model's gradients without communication.

        The next ``backward()`` outside the context averages the accumulated gradients.
        """
        return self._session.replica.no_sync(self._model_id)

    def mean(self) -> None:
        """Make the model identical in all processes, for example before an evaluation. All processes must call it.

        Under ``allreduce`` this copies rank 0's buffers. Other strategies average parameters and buffers.
        """
        self._session.mean(self._model_id)

    def leave(self) -> None:
        """Wait for the other processes and stop training together. The model is then identical in all of them."""
        log, self._log = self._log, None
        if log is not None:
            self._step_hooks.remove()
            log.write_progress()
        self._session.leave(self._model_id)
        if log is not None:
            log.close()
