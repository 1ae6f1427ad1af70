"""Training on Ray. All ranks reserve their CPUs together, and a rank other than 0 is restarted if it fails.

With data on the driver, rank 0 runs there and the other ranks are tasks. With a Ray dataset, every rank is an actor,
and the driver handles only references to the blocks.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ._partitions import Result, Spool, describe, rank_failure, reserve_port
from ._subprocess import INTERRUPTED, CliProcess, find_cli

#: The number of times that a failed rank is restarted.
_MAX_RESTARTS = 3
#: The time in seconds that a canceled task has to end its CLI process.
_CANCEL_TIMEOUT = 30.0
#: The time in seconds that the other actors have to finish after rank 0. One that is waiting to rejoin never does.
_EXIT_TIMEOUT = 10.0


def connect() -> None:
    """Connects to Ray unless the caller has. A Ray instance that this starts reports no usage statistics."""
    if not ray.is_initialized():
        os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
        ray.init()


@contextmanager
def _reserve_cpus(count: int, timeout: float) -> Iterator[list[Any]]:
    """Reserves `count` CPUs, all or none, and yields a scheduling strategy for each."""
    if count == 0:
        yield []
        return
    group = placement_group([{"CPU": 1}] * count, strategy="SPREAD")
    try:
        if not group.wait(timeout):
            free, total = (cpus.get("CPU", 0) for cpus in (ray.available_resources(), ray.cluster_resources()))
            raise RuntimeError(
                f"{count} workers need one CPU each, but only {free:g} of Ray's {total:g} were free after {timeout:g} "
                "seconds; use fewer workers, add nodes, or raise placement_timeout to wait for an autoscaler"
            )
        yield [PlacementGroupSchedulingStrategy(group, index) for index in range(count)]
    finally:
        remove_placement_group(group)  # This also ends its tasks and actors.


def leader_variables() -> dict[str, str]:
    """Returns the environment variables that place rank 0 on this node."""
    host = ray.util.get_node_ip_address()
    return {"MASTER_ADDR": host, "DUNLIN_PORT": str(reserve_port(host))}


def _run_rank(arguments: list[str], variables: dict[str, str]) -> None:
    """Runs the CLI, and raises `RuntimeError` if it is killed or fails in a way that a restart may fix."""
    process = CliProcess([find_cli(), *arguments], variables, [], verbose=False)
    process.wait(None)
    if process.exit_code not in (0, INTERRUPTED):
        raise process.error()


@contextmanager
def worker_tasks(arguments: list[str], variables: dict[str, str], workers: int, timeout: float) -> Iterator[None]:
    """Runs the CLI with `arguments` as ranks 1 to `workers` - 1, while the body runs rank 0."""
    with _reserve_cpus(workers - 1, timeout) as placements:
        check = ray.remote(find_cli)  # Fails early if the package is missing on a node.
        ray.get([check.options(scheduling_strategy=placement).remote() for placement in placements])
        task = ray.remote(max_retries=_MAX_RESTARTS, retry_exceptions=[RuntimeError])(_run_rank)
        ranks = [
            task.options(scheduling_strategy=placement).remote(arguments, {**variables, "RANK": str(rank)})
            for rank, placement in enumerate(placements, 1)
        ]
        try:
            yield
        finally:
            _end_tasks(ranks)


def _end_tasks(ranks: list[Any]) -> None:
    """Cancels the tasks of ranks 1 and up, which may be waiting to rejoin, and warns about those that failed."""
    for task in ranks:
        ray.cancel(task)
    ended, _ = ray.wait(ranks, num_returns=len(ranks), timeout=_CANCEL_TIMEOUT) if ranks else ([], [])
    for task in ended:
        try:
            ray.get(task)
        except ray.exceptions.RayError as error:
            cause = getattr(error, "cause", error)
            # Rank 0 reports invalid input itself.
            if not isinstance(cause, ray.exceptions.TaskCancelledError | ValueError):
                warnings.warn(f"rank {ranks.index(task) + 1} failed: {cause}", RuntimeWarning, stacklevel=1)


class _Rank:
    """The actor of one rank. If it or its node fails, Ray may construct it again and repeat the call to `train`."""

    def __init__(self, rank: int, blocks: dict[str, list[tuple[int, Any]]]) -> None:
        self._rank, self._blocks = rank, blocks
        self._is_written = False

    def write(self) -> None:
        """Fetches and stores this rank's blocks, one at a time, unless it already has."""
        if self._is_written:
            return
        self._spool = Spool(self._rank, term="block")
        for name, references in self._blocks.items():
            self._spool.write(name, ((index, ray.get(reference)) for index, reference in references))
        if failure := self._spool.failure:
            self._spool.close()
            raise rank_failure(self._rank, describe(failure)) from failure
        self._is_written = True

    def address(self) -> dict[str, str]:
        """Returns the environment variables that make this rank the leader."""
        return leader_variables()

    def train(self, restarts: int, *arguments: Any) -> Result | None:
        """Calls `Spool.train`, and calls it again up to `restarts` times if the CLI is killed or fails."""
        self.write()
        with self._spool:
            for _ in range(restarts):
                with suppress(RuntimeError):
                    return self._spool.train(*arguments)
            return self._spool.train(*arguments)


def _wait_for_runs(runs: list[Any]) -> None:
    """Waits for rank 0 and then for the others, which removing the placement group would interrupt in their cleanup."""
    ray.wait(runs[:1])
    ended, _ = ray.wait(runs, num_returns=len(runs), timeout=_EXIT_TIMEOUT)
    for run in set(ended) - {runs[0]}:
        # The other ranks repeat the error of rank 0, and Ray logs every error that is not fetched.
        with suppress(ray.exceptions.RayError):
            ray.get(run)


def fit(
    datasets: dict[str, Any],
    arguments: list[str],
    workers: int,
    token: dict[str, str],
    out: str | None,
    resume: bool,
    verbose: bool,
    timeout: float,
) -> Result:
    """Runs the CLI with `arguments` on the training and test `datasets`. Block i goes to rank i modulo `workers`."""
    # The datasets are computed first, because their tasks need the CPUs that the ranks reserve.
    blocks = {name: list(enumerate(dataset.to_arrow_refs())) for name, dataset in datasets.items()}
    # So do the tasks that convert pandas blocks, which `to_arrow_refs` only submits.
    pending = list({block for indexed in blocks.values() for _, block in indexed})
    while pending:
        converted, pending = ray.wait(pending, num_returns=len(pending), timeout=timeout, fetch_local=False)
        if not converted:
            raise RuntimeError(f"Ray converted no block in {timeout:g} seconds; free a CPU, or raise placement_timeout")
    with _reserve_cpus(workers, timeout) as placements:
        actor, ranks = ray.remote(num_cpus=1)(_Rank), []
        restarts = [0, *[_MAX_RESTARTS] * (workers - 1)]
        for rank, (placement, limit) in enumerate(zip(placements, restarts, strict=True)):
            share = {name: indexed[rank::workers] for name, indexed in blocks.items()}
            options = {"scheduling_strategy": placement, "max_restarts": limit, "max_task_retries": limit}
            ranks.append(actor.options(**options).remote(rank, share))
        try:
            ray.get([rank.write.remote() for rank in ranks])
            variables = {"WORLD_SIZE": str(workers), **ray.get(ranks[0].address.remote()), **token}
            runs = [
                ranks[rank].train.remote(
                    restarts[rank], arguments, {**variables, "RANK": str(rank)}, out, resume, verbose
                )
                for rank in range(workers)
            ]
            _wait_for_runs(runs)
            # Rank 0 recovers from the failure of another rank, or reports it.
            result: Result = ray.get(runs[0])
        except ray.exceptions.RayTaskError as error:
            # Ray replaces the `KeyboardInterrupt` of an interrupted run.
            if isinstance(error.cause, ray.exceptions.TaskCancelledError):
                raise KeyboardInterrupt("the run was interrupted by a signal to one of its ranks") from None
            raise error.cause from None
        return result
