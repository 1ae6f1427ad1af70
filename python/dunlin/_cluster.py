"""Cluster backends, which run the workers of `train` outside the calling process."""

from __future__ import annotations

import itertools
import os
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from os import PathLike
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _core
from ._messages import TOO_MANY_LANES, translate, warn
from ._partitions import Partitions, Result, Spool, is_ray_dataset
from ._paths import absolute, run_location

if TYPE_CHECKING:
    from pathlib import Path

    from ._core import LabeledInput, TestData
#: A function that receives each evaluation as JSON and returns true to stop training.
JsonCallback = Callable[[str], bool]
#: A model, and the checksums of the training and test data of rank 0. Each is 0 if it is unknown.
_Delivery = tuple[_core.Trained, tuple[int, int]]

#: The CLI argument that makes a rank use the training data of rank 0.
_USE_RANK_0_DATA = "--train=as-rank-0"
#: The time in seconds that rank 0 waits for the other ranks to fetch the result.
_SEND_TIMEOUT = 120.0
#: The time in seconds that the other ranks wait for rank 0, which may first have to finish an epoch.
_RECEIVE_TIMEOUT = 3600.0
#: The environment variable with the number of a call of `train`. Only ranks with the same number connect, because all
#: calls use one port, and the ranks leave a failed call at different times. The broadcast of the model that follows
#: training has the next number.
_CALL_VARIABLE = "DUNLIN_CALL"
_call_numbers = itertools.count(0, 2)


class Cluster:
    """A cluster backend for `train`. Create one with `processes`, `ssh`, `slurm`, `from_env` or `ray`."""

    #: The parent of the temporary directory for the data and the run, or `None` for the system default.
    scratch: str | None = None
    #: The time in seconds that the CLI has to write a checkpoint and exit if this process dies.
    _grace_period = 30

    def __init__(self, workers: int, out: str | PathLike[str] | None, resume: bool) -> None:
        if workers < 1:
            raise ValueError(f"workers={workers}: expected at least 1")
        if resume and out is None:
            raise ValueError("resume=True requires `out`, the directory of the run to resume")
        self.workers = workers
        self.out = None if out is None else run_location(out, "out")
        self.resume = resume

    def __repr__(self) -> str:
        return f"<dunlin.Cluster {type(self).__name__.strip('_').lower()}, {self.workers} workers>"

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        """Yields the command and environment variables that run `dunlin` on all ranks.

        `words` are the command-line arguments, and `folder` is a temporary directory.
        """
        raise NotImplementedError

    def _begin_call(self) -> None:
        """Notes a call of `train`, before anything in it can fail."""

    def again(self) -> Cluster:
        """Returns the cluster on which to finish a run that was stopped in the middle of an epoch."""
        return self

    def fit(
        self,
        options: _core.Options,
        train: LabeledInput,
        test: TestData | None,
        watch: JsonCallback | None,
        verbose: bool,
    ) -> _core.Trained:
        """Trains on this cluster, like `_core.train`."""
        from . import _subprocess  # Imported lazily, because it is slow to import and rarely needed.

        self._check_workers(options)
        return _subprocess.fit(self, {**options, "workers": self.workers}, train, test, watch, verbose)

    def _check_workers(self, options: _core.Options) -> None:
        if options["workers"] not in (1, self.workers):
            raise ValueError(f"workers={options['workers']}, but the cluster has {self.workers}")

    def _fit_distributed(self, options: _core.Options, datasets: dict[str, Any], verbose: bool) -> Result:
        """Trains on the training and test `datasets`, which are spread over the ranks."""
        raise ValueError(
            "a Ray dataset needs cluster=dunlin.ray(workers), and dunlin.Partitions needs cluster=dunlin.from_env(); "
            "the training and test data must be of the same type"
        )


def _find_cli() -> str:
    from ._subprocess import find_cli

    return find_cli()


class _Processes(Cluster):
    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        yield [_find_cli(), *words, "--cluster=processes", f"--workers={self.workers}"], {}


def processes(workers: int, *, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """Returns a cluster of local processes for `train`, each of which holds one shard of the data.

    Parameters
    ----------
    workers
        The number of workers.
    out
        The run directory, as for ``dunlin train --out``. By default, only the returned model is kept.
    resume
        Whether to resume the interrupted run in `out`.

    >>> import dunlin
    >>> dunlin.train("softmax", "sample:digits", epochs=2, cluster=dunlin.processes(2)).epochs
    2
    """
    return _Processes(workers, out, resume)


class _Ssh(Cluster):
    _grace_period = 0  # SIGTERM would stop the job, but one with `out` outlives its launcher.

    def __init__(self, hosts: list[str], ssh: str | None, out: str | PathLike[str] | None, resume: bool) -> None:
        super().__init__(len(hosts), out, resume)
        self._hosts, self._ssh = hosts, ssh

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        hosts = folder / "hosts.txt"
        hosts.write_text("\n".join(self._hosts) + "\n")
        ssh = [] if self._ssh is None else [f"--ssh={self._ssh}"]
        variables = {} if self.out else {"DUNLIN_TEMPORARY_OUT": "1"}  # the job must then end with its launcher
        yield [_find_cli(), "run", f"--hosts={hosts}", *ssh, "--", *words], variables


def ssh(
    hosts: str | PathLike[str] | Iterable[str],
    *,
    ssh: str | None = None,
    out: str | PathLike[str] | None = None,
    resume: bool = False,
) -> Cluster:
    """Returns a cluster with one worker per host, started over passwordless SSH. The hosts need no installation.

    Parameters
    ----------
    hosts
        A list of hosts, or a file with one host per line. A host is ``NAME`` or ``USER@NAME``, optionally followed by
        ``:PORT``, the port on which the workers connect to each other. Repeat a host to run several workers on it.
    ssh
        A custom login command, such as ``ssh -p 2222``.
    out, resume
        As for `processes`.
    """
    if isinstance(hosts, str | os.PathLike):
        with open(hosts) as file:
            hosts = file.read().splitlines()
    names = [name for host in hosts if (name := host.split("#")[0].strip())]
    if not names:
        raise ValueError("hosts is empty; pass one host name for each worker")
    return _Ssh(names, ssh, out, resume)


def new_token() -> dict[str, str]:
    """Returns the environment variable with the authentication token that the ranks of a run share."""
    import secrets

    return {"DUNLIN_TOKEN": os.environ.get("DUNLIN_TOKEN") or secrets.token_hex(16)}


class _Slurm(Cluster):
    scratch = "."  # The temporary directory is not shared between nodes.

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        # The surviving workers continue after a task or a node fails, so srun must not kill them.
        srun = ["srun", "--overlap", f"--ntasks={self.workers}", "--no-kill", "--kill-on-bad-exit=0", "--wait=0"]
        yield [*srun, _find_cli(), *words, "--cluster=env"], new_token()


def slurm(workers: int | None = None, *, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """Returns a cluster on the current Slurm allocation, for a script started by ``sbatch`` or ``salloc``.

    The working directory holds the data and the model during training, so it must be shared by all nodes.

    Parameters
    ----------
    workers
        The number of workers. The default is the number of allocated tasks, or else one per node.
    out, resume
        As for `processes`.
    """
    if _core.rank_and_world_size() is not None:
        return from_env(out=out, resume=resume)  # srun started one copy of this script per task.
    count = workers or os.environ.get("SLURM_NTASKS") or os.environ.get("SLURM_JOB_NUM_NODES")
    if "SLURM_JOB_ID" not in os.environ or count is None:
        raise ValueError("slurm: not running in a Slurm job; start the script with sbatch or inside salloc")
    return _Slurm(int(count), out, resume)


def _data_checksum(data: LabeledInput) -> int:
    """Returns a checksum of the data, or 0 if it names paths that this host lacks.

    Files count by their size, because their paths may differ between hosts. Directories, patterns and URLs count by
    their names, because hosts may hold different parts.
    """
    if not isinstance(data[0], str):
        return _checksum(data)
    names = data[0].split("\n")
    if all(map(os.path.isfile, names)):
        return _checksum(list(map(os.path.getsize, names)))
    is_available = all(os.path.exists(name) or not set(name).isdisjoint(":*?[") for name in names)
    return _checksum(list(map(os.path.normpath, names))) if is_available else 0


def _caching_conversion(test: TestData | None) -> TestData | None:
    """Returns test data that is not converted again for the same names."""
    if not callable(test):
        return test
    latest: list[tuple[tuple[Any, ...], LabeledInput]] = []

    def convert(*names: Any) -> LabeledInput:
        if not latest or latest[0][0] != names:
            latest[:] = [(names, test(*names))]
        return latest[0][1]

    return convert


def _test_checksum(test: TestData | None, trained: _core.Trained) -> int:
    """Returns the `_data_checksum` of the test data, converted with the names of the `trained` model."""
    if callable(test):
        names = trained.row_names(), trained.column_names(), trained.class_names()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Rank 0 has issued them before training.
            try:
                test = test(*names, trained.is_hashed(), trained.text_columns())
            except (TypeError, ValueError):
                return _checksum("invalid")
    return _checksum(None) if test is None else _data_checksum(test)


def _checksum(data: object) -> int:
    """Returns a checksum of nested containers of arrays and plain values."""
    if isinstance(data, np.ndarray):
        return _core.hash_bytes(np.ascontiguousarray(data).reshape(-1).view(np.uint8))
    if isinstance(data, dict):
        return _checksum(list(data.values()))
    if isinstance(data, tuple | list) and any(isinstance(item, np.ndarray | dict | tuple | list) for item in data):
        return _checksum(np.array([_checksum(item) for item in data], np.uint64))
    return _checksum(np.frombuffer(repr(data).encode(), np.uint8))


class _Env(Cluster):
    def __init__(self, rank: int, ranks: int, out: str | PathLike[str] | None, resume: bool) -> None:
        super().__init__(ranks, out, resume)
        self._rank, self._call = rank, 0

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        yield [_find_cli(), *words, "--cluster=env"], self._variables()

    def _variables(self) -> dict[str, str]:
        return {_CALL_VARIABLE: str(self._call)}

    def _begin_call(self) -> None:
        self._call = next(_call_numbers)

    def again(self) -> Cluster:
        return _Processes(self.workers, None, False)  # The other ranks have already exited.

    def fit(
        self,
        options: _core.Options,
        train: LabeledInput,
        test: TestData | None,
        watch: JsonCallback | None,
        verbose: bool,
    ) -> _core.Trained:
        if self._rank == 0:
            with self._reporting_failure():
                checksum, test = _data_checksum(train), _caching_conversion(test)
                trained = super().fit(options, train, test, watch, verbose)
                checksums = checksum, _test_checksum(test, trained)
            self._broadcast((trained, checksums), _SEND_TIMEOUT)
            return trained
        # The other ranks use the options and the data of rank 0.
        from . import _subprocess
        from ._cleanup import Cleaner

        command = [_find_cli(), "train", options["model"], _USE_RANK_0_DATA, "--cluster=env", "--quiet"]
        with Cleaner(None, self._grace_period) as cleaner:
            run = _subprocess.CliProcess(command, self._variables(), cleaner, [], verbose)
            run.wait(None)
        if run.exit_code not in (0, _subprocess.INTERRUPTED):
            raise run.error()
        trained, (checksum, test_checksum) = self._receive_model()
        if checksum and _data_checksum(train) not in (0, checksum):
            warn(
                f"rank {self._rank} has passed other training data than rank 0, or another path, but only that of rank "
                "0 was used; if the ranks hold different shares, wrap each in dunlin.Partitions"
            )
        elif test is not None and test_checksum and _test_checksum(test, trained) not in (0, test_checksum):
            warn(
                f"rank {self._rank} has passed other test data than rank 0, or another path, but only that of rank 0 "
                "was used; pass the same test data on all ranks, or wrap both kinds of data in dunlin.Partitions"
            )
        return trained

    def _fit_distributed(self, options: _core.Options, datasets: dict[str, Any], verbose: bool) -> Result:
        from ._subprocess import cli_arguments

        if not all(isinstance(dataset, Partitions) for dataset in datasets.values()):
            return super()._fit_distributed(options, datasets, verbose)
        self._check_workers(options)
        with self._reporting_failure(), Spool(self._rank) as spool:
            for name, dataset in datasets.items():
                spool.write(name, dataset._read(self._rank))
            result = spool.train(cli_arguments(options), self._variables(), self.out, self.resume, verbose)
        if result is None:
            return Result(self._receive_model()[0], [])
        self._broadcast((result.trained, (0, 0)), _SEND_TIMEOUT)
        return result

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        """Notifies the other ranks that there will be no model if the body fails on rank 0."""
        try:
            yield
        except BaseException:
            if self._rank == 0:
                with suppress(Exception):  # The other ranks may already have exited.
                    self._broadcast(None, 1.0)
            raise

    def _receive_model(self) -> _Delivery:
        received = self._broadcast(None, _RECEIVE_TIMEOUT)
        if received is None:
            raise KeyboardInterrupt("the run was interrupted; see the output of rank 0 for the reason")
        return received

    def _broadcast(self, delivery: _Delivery | None, timeout: float) -> _Delivery | None:
        """Returns the model of rank 0, which it sends only to the ranks that are in the same call."""
        return _core.broadcast_model(delivery, self._call + 1, timeout)


def from_env(*, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """Returns the cluster of processes started by torchrun, Kubernetes, MPI, ``srun`` or ``dunlin run -n``.

    Every process calls `train` and receives the model. The arguments and data of rank 0 are used, and callbacks run
    only there. A process warns if it has passed other training or test data. With `Partitions`, every process supplies
    its own share of the data instead. On several machines, set ``DUNLIN_TOKEN`` to a shared secret of at least 16
    characters. All processes must make the same calls, with valid arguments, or the others wait until a timeout. They
    may call `train` again after it has failed.

    Parameters
    ----------
    out, resume
        As for `processes`; the directory is on the machine of rank 0.
    """
    launch = _core.rank_and_world_size()
    if launch is None:
        text = "set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT, or start it with torchrun, srun or mpirun"
        raise ValueError(f"from_env: this process was not started by a launcher; {text}")
    return _Env(*launch, out, resume)


class _Ray(Cluster):
    def __init__(self, workers: int, out: str | PathLike[str] | None, resume: bool, placement_timeout: float) -> None:
        super().__init__(workers, out, resume)
        if not 0 < placement_timeout < float("inf"):
            raise ValueError(f"placement_timeout={placement_timeout}: expected a positive number of seconds")
        self._timeout = placement_timeout

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        from . import _ray_data

        _ray_data.connect()
        variables = {"WORLD_SIZE": str(self.workers), **_ray_data.leader_variables(), **new_token()}
        worker_arguments = ["train", words[1], _USE_RANK_0_DATA, "--cluster=env", "--quiet"]
        with _ray_data.worker_tasks(worker_arguments, variables, self.workers, self._timeout):
            yield [_find_cli(), *words, "--cluster=env"], {**variables, "RANK": "0"}

    def fit(
        self,
        options: _core.Options,
        train: LabeledInput,
        test: TestData | None,
        watch: JsonCallback | None,
        verbose: bool,
    ) -> _core.Trained:
        with _naming_workers(options):
            return super().fit(options, train, test, watch, verbose)

    def _fit_distributed(self, options: _core.Options, datasets: dict[str, Any], verbose: bool) -> Result:
        if not all(map(is_ray_dataset, datasets.values())):
            return super()._fit_distributed(options, datasets, verbose)
        from . import _ray_data
        from ._subprocess import cli_arguments

        self._check_workers(options)
        out = self.out and absolute(self.out)
        _ray_data.connect()
        with _naming_workers(options):
            return _ray_data.fit(
                datasets, cli_arguments(options), self.workers, new_token(), out, self.resume, verbose, self._timeout
            )


@contextmanager
def _naming_workers(options: _core.Options) -> Iterator[None]:
    """Reports too many lanes as too many workers, unless the caller chose the number of lanes."""
    try:
        yield
    except ValueError as error:
        if options["lanes"] is None and (match := TOO_MANY_LANES.search(str(error))):
            error.args = (translate(match[0], lanes="workers"),)
        raise


def ray(
    workers: int, *, out: str | PathLike[str] | None = None, resume: bool = False, placement_timeout: float = 30.0
) -> Cluster:
    """Returns a cluster on the Ray cluster that this process belongs to, or on a new local Ray instance.

    The package must be installed on all nodes. Rank 0 runs on this machine, and the other ranks run as Ray tasks with
    one CPU each. If the data is a Ray dataset, all ranks run on the cluster, and `out` must be on shared storage.

    Parameters
    ----------
    workers
        The number of workers.
    out, resume
        As for `processes`.
    placement_timeout
        The time in seconds to wait for the workers' CPUs. Raise it if an autoscaler must first add nodes.
    """
    return _Ray(workers, out, resume, placement_timeout)
