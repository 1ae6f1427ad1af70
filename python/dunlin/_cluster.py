"""Where `train` has its workers, if not in threads of this process."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from os import PathLike
from typing import TYPE_CHECKING

from . import _core
from ._paths import local_path

if TYPE_CHECKING:
    from pathlib import Path

    from ._core import Labelled, TestData
#: Is told of every evaluation, as JSON; true ends the run.
Watch = Callable[[str], bool]

#: All ranks have the data of the first.
_ELSEWHERE = "--train=as-rank-0"
#: Seconds that processes have to come for the model, or to hear that there is none.
_PATIENCE = 120.0
#: The same where the first may have the end of an epoch to train before.
_LONG = 3600.0


class Cluster:
    """Where `train` has its workers; `processes`, `ssh`, `slurm`, `from_env` and `ray` make one."""

    #: Where the folder for data and run is made; `None` for that of temporary files.
    scratch: str | None = None

    def __init__(self, workers: int, out: str | PathLike[str] | None, resume: bool) -> None:
        if workers < 1:
            raise ValueError(f"workers: {workers}; 1 or more")
        if resume and out is None:
            raise ValueError("resume: name by `out` the folder of the run to go on with")
        self.workers = workers
        self.out = None if out is None else local_path(out, "out")
        self.resume = resume

    def __repr__(self) -> str:
        return f"<dunlin.Cluster {type(self).__name__.strip('_').lower()}, {self.workers} workers>"

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        """The command that runs `dunlin` with these `words` on all ranks, and its variables."""
        raise NotImplementedError

    def again(self) -> Cluster:
        """Where the end of a run is trained that was broken off."""
        return self

    def fit(
        self, options: _core.Options, train: Labelled, test: TestData | None, watch: Watch | None, verbose: bool
    ) -> _core.Trained:
        """`_core.train` there."""
        from . import _program  # which takes long to import, and is for few

        if options["workers"] not in (1, self.workers):
            raise ValueError(f"workers={options['workers']}, but the cluster has {self.workers}")
        return _program.fit(self, {**options, "workers": self.workers}, train, test, watch, verbose)


def _program() -> str:
    from ._program import program

    return program()


def _rank(words: list[str], variables: dict[str, str]) -> int:
    """Another rank than the first, wherever Ray has put it."""
    import subprocess

    return subprocess.run([_program(), *words], env={**os.environ, **variables}, capture_output=True).returncode


class _Processes(Cluster):
    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        yield [_program(), *words, "--cluster=processes", f"--workers={self.workers}"], {}


def processes(workers: int, *, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """So many processes on this machine, of which each holds its part of the data; for `train`.

    Parameters
    ----------
    workers
        How many there are.
    out
        Keeps the run in this folder, as ``dunlin train --out`` does. Without it nothing is left but the model.
    resume
        Goes on with the run in `out`, which was interrupted.

    >>> import dunlin
    >>> dunlin.train("softmax", "sample:digits", epochs=2, cluster=dunlin.processes(2)).epochs
    2
    """
    return _Processes(workers, out, resume)


class _Ssh(Cluster):
    def __init__(self, hosts: list[str], ssh: str | None, out: str | PathLike[str] | None, resume: bool) -> None:
        super().__init__(len(hosts), out, resume)
        self._hosts, self._ssh = hosts, ssh

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        hosts = folder / "hosts.txt"
        hosts.write_text("\n".join(self._hosts) + "\n")
        ssh = [] if self._ssh is None else [f"--ssh={self._ssh}"]
        yield [_program(), "run", f"--hosts={hosts}", *ssh, "--", *words], {}


def ssh(
    hosts: str | PathLike[str] | Iterable[str],
    *,
    ssh: str | None = None,
    out: str | PathLike[str] | None = None,
    resume: bool = False,
) -> Cluster:
    """Machines that `ssh` reaches without a password, a worker on each; nothing needs to be installed there.

    Parameters
    ----------
    hosts
        ``NAME``, ``USER@NAME`` or either with ``:PORT``, at which they reach each other; or a file with one a line.
        A machine that is named several times has as many workers.
    ssh
        Another command to log in, such as ``ssh -p 2222``.
    out, resume
        As for `processes`.
    """
    if isinstance(hosts, str | os.PathLike):
        with open(hosts) as file:
            hosts = file.read().splitlines()
    names = [name for host in hosts if (name := host.split("#")[0].strip())]
    if not names:
        raise ValueError("hosts: there is none; one name for each worker is wanted")
    return _Ssh(names, ssh, out, resume)


def _token() -> dict[str, str]:
    """The word that the ranks of a run share."""
    import secrets

    return {"DUNLIN_TOKEN": os.environ.get("DUNLIN_TOKEN") or secrets.token_hex(16)}


class _Slurm(Cluster):
    scratch = "."  # the other nodes have temporary files of their own

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        # Those that are left go on after a loss, and srun is to let them.
        srun = ["srun", "--overlap", f"--ntasks={self.workers}", "--kill-on-bad-exit=0", "--wait=0"]
        yield [*srun, _program(), *words, "--cluster=env"], _token()


def slurm(workers: int | None = None, *, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """The nodes that Slurm has given: for a script that ``sbatch`` or ``salloc`` has started.

    The current folder, where data and model lie meanwhile, is one that all nodes see.

    Parameters
    ----------
    workers
        How many there are; otherwise as many as the tasks that were asked for, or one a node.
    out, resume
        As for `processes`.
    """
    if _core.started() is not None:
        return from_env(out=out, resume=resume)  # srun has started this script several times
    asked = workers or os.environ.get("SLURM_NTASKS") or os.environ.get("SLURM_JOB_NUM_NODES")
    if "SLURM_JOB_ID" not in os.environ or asked is None:
        raise ValueError("slurm: this is no job of Slurm; start the script by sbatch, or in salloc")
    return _Slurm(int(asked), out, resume)


class _Env(Cluster):
    def __init__(self, rank: int, ranks: int, out: str | PathLike[str] | None, resume: bool) -> None:
        super().__init__(ranks, out, resume)
        self._rank = rank

    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        yield [_program(), *words, "--cluster=env"], {}

    def again(self) -> Cluster:
        return _Processes(self.workers, None, False)  # the others have ended theirs

    def fit(
        self, options: _core.Options, train: Labelled, test: TestData | None, watch: Watch | None, verbose: bool
    ) -> _core.Trained:
        if self._rank == 0:
            try:
                trained = super().fit(options, train, test, watch, verbose)
            except BaseException:
                with suppress(Exception):  # others may have gone already
                    _core.share(None, 1.0)
                raise
            _core.share(trained, _PATIENCE)
            return trained
        # All do what rank 0 was told, with its data.
        from . import _program

        run = _program.Run(
            [_program.program(), "train", options["model"], _ELSEWHERE, "--cluster=env", "--quiet"], {}, [], verbose
        )
        run.follow(None)
        if run.code not in (0, _program.INTERRUPTED):
            raise run.error()
        shared = _core.share(None, _LONG)
        if shared is None:
            raise KeyboardInterrupt("the run was interrupted; the first process says why")
        return shared


def from_env(*, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """The processes that torchrun, Kubernetes, MPI, ``srun`` or ``dunlin run -n`` have started, of which this is one.

    All call `train`, and all get the model. What counts are the arguments and data of the first; callbacks are told
    there. On several machines ``DUNLIN_TOKEN`` has a word of 16 characters or more that they share.

    Parameters
    ----------
    out, resume
        As for `processes`; the folder is on the machine of the first.
    """
    started = _core.started()
    if started is None:
        text = "set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT, or start it by torchrun, srun or mpirun"
        raise ValueError(f"from_env: no launcher has started this process; {text}")
    return _Env(*started, out, resume)


class _Ray(Cluster):
    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        import socket

        import ray

        if not ray.is_initialized():
            ray.init()
        here = ray.util.get_node_ip_address()
        with socket.create_server((here, 0)) as free:
            port = free.getsockname()[1]
        variables = {"WORLD_SIZE": str(self.workers), "MASTER_ADDR": here, "MASTER_PORT": str(port), **_token()}
        spread = ray.remote(num_cpus=1, max_retries=3, scheduling_strategy="SPREAD")
        ray.get(spread(_program).remote())  # says at once if the package is not there
        words_there = ["train", words[1], _ELSEWHERE, "--cluster=env", "--quiet"]
        ranks = [spread(_rank).remote(words_there, {**variables, "RANK": str(rank)}) for rank in range(1, self.workers)]
        try:
            yield [_program(), *words, "--cluster=env"], {**variables, "RANK": "0"}
        finally:
            for rank in ranks:
                ray.cancel(rank)  # one that has not begun


def ray(workers: int, *, out: str | PathLike[str] | None = None, resume: bool = False) -> Cluster:
    """Workers on the nodes of a Ray cluster, to which this process belongs; the first is on this machine.

    The package is installed on all nodes. Ray starts the others as tasks of one processor each.

    Parameters
    ----------
    workers
        How many there are.
    out, resume
        As for `processes`.
    """
    return _Ray(workers, out, resume)
