"""The cluster for `dunlin.train(out=...)`. Only the CLI writes run directories, so even threads run in it."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from os import PathLike
from pathlib import Path

from ._cluster import Cluster
from ._subprocess import find_cli


class _Threads(Cluster):
    @contextmanager
    def launched(self, words: list[str], folder: Path) -> Iterator[tuple[list[str], dict[str, str]]]:
        yield [find_cli(), *words, "--cluster=threads", f"--workers={self.workers}"], {}


def with_run_dir(cluster: Cluster | None, workers: int, out: str | PathLike[str] | None, resume: bool) -> Cluster:
    """Returns a copy of `cluster`, or else a cluster of `workers` threads, that stores its run in `out`."""
    if cluster is not None and cluster.out is not None:
        raise ValueError("the cluster already has `out`; pass `out` and `resume` either to the cluster or to `train`")
    threads = _Threads(workers, out, resume)
    if cluster is None:
        return threads
    cluster = copy.copy(cluster)
    cluster.out, cluster.resume = threads.out, resume
    return cluster
