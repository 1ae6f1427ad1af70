"""Training on Ray. All ranks reserve their CPUs together, and a rank other than 0 is restarted if it fails.

With data on the driver, rank 0 runs there and the other ranks are tasks. With a Ray dataset, every rank is an actor,
and the driver handles only references to the blocks.
"""

from __future__ import annotations

import os
import signal
import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from ._cleanup import Cleaner
from ._partitions import Result, Spool, describe, rank_failure, reserve_port
from ._subprocess import INTERRUPTED, CliProcess, InputLostError, find_cli

#: The number of times that a failed rank is restarted.
_MAX_RESTARTS = 3
#: The time in seconds that the tasks have to finish after rank 0, before they are canceled.
_CANCEL_DELAY = 2.0
#: The time in seconds that a canceled task or a terminated actor has to end.
_CANCEL_TIMEOUT = 30.0
#: The time in seconds that the actors have to finish once the outcome is known. One that waits to rejoin never does.
_EXIT_TIMEOUT = 10.0
#: The value of a null key in the name of a ``key=value`` directory. Ray reads it as text.
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
#: The Arrow extension type in which Ray stores the values that Arrow cannot represent.
_PICKLED_TYPE = "ray.data.arrow_pickled_object"

#: The index of each block and a reference to it, by the name of the dataset.
_Blocks = dict[str, list[tuple[int, Any]]]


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


def _drain(calls: list[Any], timeout: float) -> dict[Any, Exception]:
    """Waits up to `timeout` seconds for `calls`, and returns their errors. Ray logs every error that is not fetched."""
    ended, _ = ray.wait(calls, num_returns=len(calls), timeout=timeout) if calls else ([], [])
    errors = {}
    for call in ended:
        try:
            ray.get(call)
        except ray.exceptions.RayError as error:
            errors[call] = getattr(error, "cause", error)
    return errors


def leader_variables() -> dict[str, str]:
    """Returns the environment variables that place rank 0 on this node."""
    host = ray.util.get_node_ip_address()
    return {"MASTER_ADDR": host, "DUNLIN_PORT": str(reserve_port(host))}


def _run_rank(arguments: list[str], variables: dict[str, str]) -> None:
    """Runs the CLI, and raises `RuntimeError` if it is killed or fails in a way that a restart may fix."""
    with Cleaner(None, grace_period=0) as cleaner:
        process = CliProcess([find_cli(), *arguments], variables, cleaner, [], verbose=False)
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
            # Canceling a task just as it finishes can crash the driver of Ray 2.61.
            _, running = ray.wait(ranks, num_returns=len(ranks), timeout=_CANCEL_DELAY) if ranks else ([], [])
            for rank in running:  # They may be waiting to rejoin.
                ray.cancel(rank)
            for rank, error in _drain(ranks, _CANCEL_TIMEOUT).items():
                # Rank 0 reports invalid input itself.
                if not isinstance(error, ray.exceptions.TaskCancelledError | ValueError):
                    warnings.warn(f"rank {ranks.index(rank) + 1} failed: {error}", RuntimeWarning, stacklevel=1)


def _prepare_block(block: Any) -> Any:
    """Replaces `_NULL_PARTITION` with null, as Dunlin's own reader does, and rejects pickled values."""
    import pyarrow as pa
    import pyarrow.compute as pc

    for position, field in enumerate(block.schema if isinstance(block, pa.Table) else []):
        if getattr(field.type, "extension_name", None) == _PICKLED_TYPE:
            raise ValueError(
                f"column {field.name!r} has Python objects, such as numbers mixed with text; convert it to one type, "
                "or remove it with drop_columns"
            )
        if field.type in (pa.string(), pa.large_string()):
            is_null = pc.equal(block[position], _NULL_PARTITION)
            if pc.any(is_null).as_py():
                block = block.set_column(position, field.name, pc.if_else(is_null, None, block[position]))
    return block


class _Rank:
    """The actor of one rank. If it or its node fails, Ray may construct it again and repeat the call to `train`.

    The calls receive the blocks, because Ray logs an error if a restartable actor is constructed with references.
    """

    def __init__(self, rank: int) -> None:
        # Removing the placement group sends SIGTERM twice. Ray's handler raises `SystemExit`, which prints a traceback
        # if it interrupts a finalizer.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._rank = rank
        self._is_written = False

    def write(self, blocks: _Blocks) -> None:
        """Fetches and stores this rank's blocks, one at a time, unless it already has."""
        if self._is_written:
            return
        self._spool = Spool(self._rank, term="block")
        for name, references in blocks.items():
            self._spool.write(name, ((index, _prepare_block(ray.get(reference))) for index, reference in references))
        if failure := self._spool.failure:
            self._spool.close()
            raise rank_failure(self._rank, describe(failure)) from failure
        self._is_written = True

    def address(self) -> dict[str, str]:
        """Returns the environment variables that make this rank the leader."""
        return leader_variables()

    def train(self, blocks: _Blocks, restarts: int, *arguments: Any) -> Result | None:
        """Calls `Spool.train`, and calls it again up to `restarts` times if the CLI is killed or fails."""
        self.write(blocks)
        with closing(self):
            for _ in range(restarts):
                with suppress(RuntimeError):
                    return self._spool.train(*arguments)
            return self._spool.train(*arguments)

    def close(self) -> None:
        """Removes this rank's blocks, if it has stored them."""
        if self._is_written:
            self._is_written = False
            self._spool.close()


@contextmanager
def _start_actors(restarts: list[int], timeout: float) -> Iterator[tuple[list[Any], list[Any]]]:
    """Starts an actor for each limit in `restarts`. Yields the actors, and a list for their calls that may be pending.

    Afterwards, the actors get time to finish those calls, unless the driver was interrupted, and are then terminated.
    """
    actor = ray.remote(num_cpus=1)(_Rank)
    ranks: list[Any] = []
    calls: list[Any] = []
    closings: list[Any] = []
    try:
        with _reserve_cpus(len(restarts), timeout) as placements:
            for rank, (placement, limit) in enumerate(zip(placements, restarts, strict=True)):
                options = {"scheduling_strategy": placement, "max_restarts": limit, "max_task_retries": limit}
                ranks.append(actor.options(**options).remote(rank))
            exit_timeout = _EXIT_TIMEOUT
            try:
                yield ranks, calls
            except KeyboardInterrupt:
                exit_timeout = 0
                raise
            finally:
                # Without retries, such a call ends once its actor has either cleaned up or exited.
                closings = [rank.close.options(max_task_retries=0).remote() for rank in ranks]
                _drain(calls + closings, exit_timeout)
    finally:
        # Wait until the actors have ended, so that their CPUs are free and Ray logs no errors of these calls.
        _drain(closings, _CANCEL_TIMEOUT)
        for rank in ranks:
            ray.kill(rank)  # Otherwise, Ray keeps trying to restart it.


def _compute_blocks(datasets: dict[str, Any], timeout: float) -> _Blocks:
    """Returns the index of each Arrow block of the `datasets` and a reference to it, once all exist."""
    # The datasets are computed first, because their tasks need the CPUs that the ranks reserve.
    blocks = {name: list(enumerate(dataset.to_arrow_refs())) for name, dataset in datasets.items()}
    # So do the tasks that convert pandas blocks, which `to_arrow_refs` only submits.
    pending = list({block for indexed in blocks.values() for _, block in indexed})
    while pending:
        converted, pending = ray.wait(pending, num_returns=len(pending), timeout=timeout, fetch_local=False)
        if not converted:
            raise RuntimeError(f"Ray converted no block in {timeout:g} seconds; free a CPU, or raise placement_timeout")
    return blocks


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
    blocks = _compute_blocks(datasets, timeout)
    shares = [{name: indexed[rank::workers] for name, indexed in blocks.items()} for rank in range(workers)]
    restarts = [0, *[_MAX_RESTARTS] * (workers - 1)]

    def attempt() -> Result:
        try:
            with _start_actors(restarts, timeout) as (ranks, calls):
                calls += [rank.write.remote(share) for rank, share in zip(ranks, shares, strict=True)]
                ray.get(calls)
                variables = {"WORLD_SIZE": str(workers), **ray.get(ranks[0].address.remote()), **token}
                runs = [
                    ranks[rank].train.remote(
                        shares[rank], restarts[rank], arguments, {**variables, "RANK": str(rank)}, out, resume, verbose
                    )
                    for rank in range(workers)
                ]
                calls += runs[1:]
                # Rank 0 recovers from the failure of another rank, or reports it.
                result: Result = ray.get(runs[0])
        except ray.exceptions.ActorDiedError as error:
            raise RuntimeError(
                "the actor of rank 0 has failed, or another one too often; with `out`, continue with resume=True"
            ) from error
        except ray.exceptions.RayTaskError as error:
            # Ray replaces the `KeyboardInterrupt` of an interrupted run.
            if isinstance(error.cause, ray.exceptions.TaskCancelledError):
                raise KeyboardInterrupt("the run was interrupted by a signal to one of its ranks") from None
            raise error.cause from None
        return result

    for _ in range(_MAX_RESTARTS):
        with suppress(InputLostError):
            return attempt()
        warnings.warn("a rank failed before its blocks had a copy; restarting all ranks", RuntimeWarning, stacklevel=1)
    return attempt()
