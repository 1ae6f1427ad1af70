"""The barrier stage that trains a model, with one rank per task."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from pyspark import BarrierTaskContext
from pyspark.sql import DataFrame, functions

from .._cluster import new_token
from .._messages import TOO_MANY_LANES
from .._partitions import TRAIN, Spool, describe, rank_failure
from .._subprocess import cli_arguments
from .._vectors import vector_sizes
from . import _columns, _storage
from ._rendezvous import Group, Rendezvous

if TYPE_CHECKING:
    from ._base import Estimator

#: The part of Spark's error message that distinguishes a failed task from a canceled or rejected job.
_TASK_FAILED = "failed barrier ResultStage"
#: Matches the partition and the row at the start of an error.
_LOCATION = re.compile(r"^(a later batch of )?partition \d+ of the training data: (row \d+: )?")
#: Spark's limit on the bytes of an Arrow batch, and the value that turns it off.
_BATCH_LIMIT, _UNLIMITED = "spark.sql.execution.arrow.maxBytesPerBatch", str(2**31 - 1)
#: The mean size up to which batches need no limit. It is a quarter of the default limit, because rows differ in size.
_SMALL_BATCH_BYTES = 16 << 20
#: The time in seconds to wait for the replacement of an executor, unless `slotTimeout` is set. Spark waits as long.
_REPLACEMENT_TIMEOUT = 600.0


class _TooManyWorkersError(ValueError):
    """The data is too small for the number of workers. It allows `limit`."""

    limit: int


@dataclass
class Statistics:
    """A summary of the training rows, from which estimators derive their settings."""

    rows: int = 0
    #: The sums of the weights and of their squares.
    weight: float = 0.0
    squared_weight: float = 0.0
    #: The weighted mean of the labels, and the weighted sum of their squared deviations from it.
    label_mean: float = 0.0
    label_scatter: float = 0.0
    #: The largest label of a row with a positive weight. As in MLlib, it determines the number of classes.
    max_label: float = 0.0
    #: The sum of `_columns.spread` over the batches, if it is measured, and the feature that contributes most.
    spread: float = 0.0
    widest_feature: int = 0
    #: The distinct sizes of the feature vectors, of which there must be only one.
    sizes: list[int] = field(default_factory=list)

    def add_batch(self, batch: Any, measures_spread: bool = False) -> None:
        """Validates and adds a batch, which may have the columns `features`, `label` and `weight`."""
        names, rows = batch.schema.names, batch.num_rows
        with _columns.checking("weight"):
            weights = _columns.to_training_values(batch["weight"], "weight") if "weight" in names else np.ones(rows)
            if (weights < 0).any():
                raise ValueError(f"the weight {weights.min()} is negative")
        other = Statistics(rows, float(weights.sum()), float(np.square(weights).sum()))
        if "label" in names:
            with _columns.checking("label"):
                labels = _columns.to_training_values(batch["label"], "value")
            other.max_label = float(labels[weights > 0].max(initial=0))
            other.label_mean = float((weights * labels).sum() / (other.weight or 1))
            other.label_scatter = float((weights * np.square(labels - other.label_mean)).sum())
        if "features" in names:
            with _columns.checking("features"):
                _columns.to_training_values(batch["features"].field("values").flatten(), "feature")
                other.sizes = np.unique(vector_sizes(batch["features"])).tolist()
                if measures_spread and len(other.sizes) == 1 and other.sizes[0] > 0:
                    other.spread, other.widest_feature = _columns.spread(batch["features"], other.sizes[0])
        self.add(other)

    def add(self, other: Statistics) -> None:
        """Adds the summary of other rows."""
        share, difference = other.weight / (self.weight + other.weight or 1), other.label_mean - self.label_mean
        self.label_scatter += other.label_scatter + difference**2 * self.weight * share
        self.label_mean += difference * share
        self.rows += other.rows
        self.weight += other.weight
        self.squared_weight += other.squared_weight
        self.max_label = max(self.max_label, other.max_label)
        self.widest_feature = other.widest_feature if other.spread > self.spread else self.widest_feature
        self.spread += other.spread
        self.sizes = sorted({*self.sizes, *other.sizes})
        _columns.check_same_size(self.sizes)

    def check_not_empty(self) -> None:
        """Checks that the summary of all partitions includes rows with a positive weight."""
        if not self.rows:
            raise ValueError("the training data has no rows")
        with _columns.checking("features"):
            if self.sizes == [0]:
                raise ValueError("the feature vectors have the size 0; check the stage that selects or assembles them")
        with _columns.checking("weight"):
            if not self.weight:
                raise ValueError("all weights are zero; at least one must be positive")
            if self.weight < _columns.MIN_SINGLE:
                raise ValueError(
                    f"the weights add up to only {self.weight:g}, which is zero in single precision; "
                    "scale them to a mean of about 1"
                )


def fit(estimator: Estimator, dataset: DataFrame) -> _storage.Arrays:
    """Trains on `dataset`, and returns the arrays of the model."""
    rows = dataset.select(*(value.alias(name) for name, value in estimator._select(dataset).items()))
    workers = _count_workers(estimator, dataset)
    try:
        return _fit_on(workers, estimator, dataset, rows)
    except _TooManyWorkersError as error:
        # Counting the rows, users or documents beforehand would cost every large job a pass.
        if estimator._get("numWorkers"):
            raise
        workers = error.limit
    return _fit_on(workers, estimator, dataset, rows)


def _fit_on(workers: int, estimator: Estimator, dataset: DataFrame, rows: DataFrame) -> _storage.Arrays:
    """Trains on `rows`, which are the selected columns of `dataset`."""
    directory = None if estimator._get("checkpointInterval") == -1 else estimator._get("checkpointDir")
    # The attempts of one stage share a run directory, and no other call of `fit` uses it.
    out = directory and os.path.join(os.path.abspath(directory), f"{estimator.uid}-{uuid.uuid4().hex}")
    task = functools.partial(_run_task, estimator, new_token(), out)
    # Inspecting a DataFrame that is not cached would compute its shuffles a second time.
    is_cached = dataset.storageLevel.useMemory or dataset.storageLevel.useDisk
    steps = _steps_since_shuffle(rows) if is_cached and out is None else []
    # Spark must not see an unsuitable barrier stage, because rejecting it can shut down the Spark context.
    keeps_partitions = steps and all(step.getNumPartitions() == workers and not step.isBarrier() for step in steps)
    if keeps_partitions:
        # The limit also applies to Python functions that compute the rows, so it stays until the cache is filled.
        needs_limit = not (_is_cache_filled(rows, steps) and _has_small_batches(rows))
    else:
        # A shuffle delivers rows in any order. Ordering them by content gives every attempt the same data.
        key = functions.xxhash64(*rows.columns)
        rows, needs_limit = rows.repartition(workers, key).sortWithinPartitions(key), True
    before_retry = functools.partial(_await_replacements, estimator, rows, workers)
    arrays = _storage.from_rows(_run_stage(rows, task, needs_limit, before_retry))
    if not arrays:
        raise ValueError("the training data has no rows")
    if "error" in arrays:
        message = estimator._translate(arrays["error"].item())
        if too_many := TOO_MANY_LANES.search(arrays["error"].item()):
            error = _TooManyWorkersError(message)
            error.limit = int(too_many[2])
            raise error
        # A position after the shuffle does not locate a row of `dataset`.
        raise ValueError(message if keeps_partitions else _LOCATION.sub("", message))
    return arrays


def _run_stage(
    rows: DataFrame, task: Callable[..., Iterator[Any]], needs_limit: bool, before_retry: Callable[[], None]
) -> list[Any]:
    """Runs `task` with a rendezvous and its batches in a barrier stage, and repeats the job if a task fails.

    Spark's own retries would reuse the rendezvous. Python tasks cannot see the number of such an attempt, so they could
    not distinguish their peers from the tasks of an earlier attempt that are still being killed.

    Spark enforces its limit on a batch by measuring the batch after every row, which takes about as long as converting
    the rows. Unless `needs_limit` is set, this job runs without it. A value in the session's settings takes precedence.
    """
    context = rows.sparkSession.sparkContext
    settings = context._jsc.sc().getConf()
    attempts = settings.getInt("spark.stage.maxConsecutiveAttempts", 4)
    timeout = settings.getTimeAsSeconds("spark.barrier.sync.timeout", "1h")
    is_local, driver_host = context.master.startswith("local"), settings.get("spark.driver.host")
    previous_limit = context.getLocalProperty(_BATCH_LIMIT)
    while True:
        attempt = functools.partial(task, Rendezvous.create(is_local, timeout, driver_host))
        try:
            context.setLocalProperty(_BATCH_LIMIT, previous_limit if needs_limit else _UNLIMITED)
            return list(rows.mapInArrow(attempt, _storage.SCHEMA, barrier=True).collect())
        except Exception as error:
            # The failure may have removed a part of the cache.
            attempts, needs_limit = attempts - 1, True
            if attempts <= 0 or _TASK_FAILED not in str(error):
                raise
            before_retry()
        finally:
            context.setLocalProperty(_BATCH_LIMIT, previous_limit)


def _steps_since_shuffle(rows: DataFrame) -> list[Any]:
    """Returns the JVM's RDDs in the stage of `rows`. After `union` or `coalesce`, their partition counts differ."""
    rdd = rows._jdf.queryExecution().toRdd()
    ancestors = rdd.getNarrowAncestors()
    return [rdd, *(ancestors.apply(index) for index in range(ancestors.size()))]


def _is_cache_filled(rows: DataFrame, steps: list[Any]) -> bool:
    """Returns whether the last cached one of `steps` has all its partitions in storage."""
    last = max((step.id() for step in steps if step.getStorageLevel().isValid()), default=None)
    stored = rows.sparkSession.sparkContext._jsc.sc().getRDDStorageInfo()
    return any(info.id() == last and info.numCachedPartitions() == info.numPartitions() for info in stored)


def _has_small_batches(rows: DataFrame) -> bool:
    """Returns whether the limit on the rows of a batch keeps it small, judging by the statistics of the cache."""
    statistics = rows._jdf.queryExecution().optimizedPlan().collectLeaves().head().stats()
    if statistics.rowCount().isEmpty():
        return False
    row_bytes = int(str(statistics.sizeInBytes())) / max(1, int(str(statistics.rowCount().get())))
    return 0 < _columns.max_batch_rows(rows.sparkSession) * row_bytes <= _SMALL_BATCH_BYTES


def _count_workers(estimator: Estimator, dataset: DataFrame) -> int:
    """Returns the number of workers, once there is a task slot for each."""
    context = dataset.sparkSession.sparkContext._jsc.sc()
    if context.getConf().getBoolean("spark.dynamicAllocation.enabled", False) and not context.isLocal():
        raise ValueError("barrier stages do not support dynamic allocation; set spark.dynamicAllocation.enabled=false")
    requested, timeout = estimator._get("numWorkers"), estimator._get("slotTimeout")
    if (slots := _await_slots(dataset, requested or 1, timeout)) < (requested or 1):
        raise ValueError(
            f"numWorkers={requested or 1} needs as many task slots at the same time, but the executors have "
            f"{slots} after slotTimeout={timeout:g} seconds; lower numWorkers or spark.task.cpus, or add executors"
        )
    return requested or slots


def _await_replacements(estimator: Estimator, dataset: DataFrame, workers: int) -> None:
    """Waits until there is a task slot for each worker again, after a task has failed."""
    timeout = estimator._get("slotTimeout") if estimator.isSet("slotTimeout") else _REPLACEMENT_TIMEOUT
    if (slots := _await_slots(dataset, workers, timeout)) < workers:
        raise RuntimeError(
            f"an executor was lost, and after {timeout:g} seconds there are task slots for only {slots} of the "
            f"{workers} workers; raise slotTimeout, or set numWorkers below the number of slots"
        )


def _await_slots(dataset: DataFrame, count: int, timeout: float) -> int:
    """Returns the number of task slots, once it has reached `count` or `timeout` seconds have passed."""
    context, deadline = dataset.sparkSession.sparkContext._jsc.sc(), time.monotonic() + timeout
    profile = context.resourceProfileManager().resourceProfileFromId(0)
    while (slots := int(context.maxNumConcurrentTasks(profile))) < count and time.monotonic() < deadline:
        time.sleep(0.2)
    return slots


def _run_task(
    estimator: Estimator, token: dict[str, str], out: str | None, rendezvous: Rendezvous, batches: Iterator[Any]
) -> Iterator[Any]:
    """Runs one rank. Invalid input is returned as a result, because an exception would cause another attempt."""
    context = BarrierTaskContext.get()
    hosts = [task.address.rsplit(":", 1)[0] for task in context.getTaskInfos()]
    try:
        with rendezvous.open(context.partitionId(), hosts) as group:
            arrays = _train(group, estimator, token, out, batches)
    except ValueError as error:
        arrays = {"error": np.array(str(error))} if context.partitionId() == 0 else None
        if arrays and out is not None:  # No later attempt can use the checkpoints.
            shutil.rmtree(out, ignore_errors=True)
    except RuntimeError as error:
        error.args = (estimator._translate(str(error)),)
        raise
    except KeyboardInterrupt as error:
        raise RuntimeError(f"training was interrupted: {error}") from None
    if arrays is not None:
        for index, chunk in _storage.to_rows(arrays):
            yield pa.record_batch({"index": pa.array([index], pa.int32()), "chunk": [chunk]})


def _train(
    group: Group, estimator: Estimator, token: dict[str, str], out: str | None, batches: Iterator[Any]
) -> _storage.Arrays | None:
    rank, local, message = group.rank, Statistics(), {}

    def prepared() -> Iterator[Any]:
        for batch in batches:
            local.add_batch(batch, estimator._measures_spread)
            yield estimator._prepare(batch)

    with Spool(rank, os.environ.get("SPARK_LOCAL_DIRS", "").split(",")[0] or None) as spool:
        spool.write(TRAIN, [(rank, prepared())])
        if isinstance(spool.failure, ValueError):
            message["error"] = f"partition {rank} of the training data: {spool.failure}"
        elif spool.failure is not None:
            raise rank_failure(rank, describe(spool.failure)) from spool.failure
        gathered = group.all_gather([message, asdict(local)])
        statistics = Statistics()
        for other_message, other in gathered:
            if "error" in other_message:
                raise ValueError(other_message["error"])
            statistics.add(Statistics(**other))
        statistics.check_not_empty()
        # All tasks are restarted when one fails, so the ranks need no recovery of their own.
        arguments = [*cli_arguments(estimator._run_options(statistics)), "--elastic=off"]
        if out is not None:
            arguments += [f"--checkpoint-epochs={estimator._get('checkpointInterval')}", "--exports=off"]
        host, port = group.address
        variables = {"RANK": str(rank), "WORLD_SIZE": str(group.size), "MASTER_ADDR": host, "MASTER_PORT": str(port)}
        result = spool.train(arguments, variables | token, out, out is not None, False)
    if result is None:
        return None
    if out is not None:
        shutil.rmtree(out, ignore_errors=True)
    record = json.loads(result.trained.record)
    record |= {"data_warnings": result.data_warnings, "statistics": asdict(statistics)}
    return {**estimator._extract(result.trained, statistics), "record": np.array(json.dumps(record))}
