"""Compare `dunlin.spark` with MLlib on the same cached DataFrame, at equal quality.

usage: python bench/spark.py [--rows N] [--workers N] [--repeat N] [--master URL] [--only MODEL,...]

The target is the loss of MLlib with its default number of iterations, plus `TOLERANCE`. One function computes the loss
of both libraries, and each gets the fewest iterations from `ITERATIONS` that reach the target. That search also warms
them up. They are then timed alternately, and the table has the medians. CPU time is that of the whole
machine, so it covers the executors only without `--master`. The executors generate the synthetic data.
"""

from __future__ import annotations

import argparse
import bisect
import functools
import os
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import dunlin.spark
import numpy as np
import pyarrow as pa
from pyspark.ml import classification, clustering, recommendation
from pyspark.ml.feature import CountVectorizerModel
from pyspark.ml.functions import array_to_vector
from pyspark.sql import DataFrame, SparkSession, functions

ITERATIONS = (1, 2, 3, 4, 5, 7, 10, 15, 20, 30, 50, 100, 200)
TOLERANCE = 0.001
FEATURES, CLUSTERS, RANK, TOPICS, WORDS, TOKENS_PER_DOCUMENT = 50, 20, 10, 20, 2000, 100
PENALTY = 0.001
#: The maximum number of rows on which the losses of k-means and LDA are computed.
MAX_SCORED_ROWS = 5000
BATCH_ROWS = 10_000

#: A function that returns the columns of a batch, given a generator and the number of rows.
MakeColumns = Callable[[np.random.Generator, int], dict[str, Any]]


@dataclass(frozen=True)
class Task:
    """A training set, the two estimators, and a loss for the models of either."""

    train: DataFrame
    mllib: Any
    dunlin: Any
    metric: str
    loss: Callable[[Any], float]


def make_batch(make: MakeColumns, index: int) -> dict[str, Any]:
    """Returns the columns of one batch of a dataset."""
    return make(np.random.default_rng([1, index]), BATCH_ROWS)


def generate(ids: DataFrame, schema: str, make: MakeColumns) -> DataFrame:
    """Returns one batch per ID. The rows of a matrix become arrays."""

    def to_arrow(values: Any) -> Any:
        if values.ndim == 1:
            return pa.array(values)
        return pa.ListArray.from_arrays(np.arange(len(values) + 1, dtype=np.int32) * values.shape[1], values.ravel())

    def batches(inputs: Iterator[Any]) -> Iterator[Any]:
        for index in (index for batch in inputs for index in batch[0].to_pylist()):
            yield pa.record_batch({name: to_arrow(values) for name, values in make_batch(make, index).items()})

    return ids.mapInArrow(batches, schema)


def logistic(ids: DataFrame, rows: int) -> Task:
    """Returns binary classification with correlated features."""
    random = np.random.default_rng(0)
    mixing, weights = np.eye(FEATURES) + 0.2 * random.normal(size=(FEATURES, FEATURES)), random.normal(size=FEATURES)

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        x = random.normal(size=(count, FEATURES)) @ mixing
        return {"features": x, "label": 1.0 * (0.2 * x @ weights > random.logistic(size=count))}

    train = generate(ids, "features array<double>, label double", make)
    train = train.withColumn("features", array_to_vector("features")).cache()
    batches = [make_batch(make, index) for index in range(rows // BATCH_ROWS)]

    def loss(model: Any) -> float:
        coefficients, intercept = model.coefficients.toArray(), model.intercept
        margins = [(batch["features"] @ coefficients + intercept) * (2 * batch["label"] - 1) for batch in batches]
        log_loss = np.logaddexp(0, -np.concatenate(margins)).mean()
        return float(log_loss + PENALTY / 2 * model.coefficients.norm(2) ** 2)

    options = {"regParam": PENALTY, "standardization": False}
    estimators = classification.LogisticRegression(**options), dunlin.spark.LogisticRegression(**options)
    return Task(train, *estimators, "objective", loss)


def als(ids: DataFrame, rows: int) -> Task:
    """Returns noisy ratings of a low rank, about 100 per user."""
    random = np.random.default_rng(0)
    users, items = (random.normal(size=(max(50, rows // per_id), RANK)) for per_id in (100, 500))

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        user, item = random.integers(len(users), size=count), random.integers(len(items), size=count)
        rating = 3 + (users[user] * items[item]).sum(axis=1) / np.sqrt(RANK) + 0.5 * random.normal(size=count)
        return {"user": user, "item": item, "rating": rating, "is_test": random.random(count) < 0.1}

    ratings = generate(ids, "user long, item long, rating double, is_test boolean", make)
    train, test = ratings.where("not is_test").cache(), ratings.where("is_test").cache()

    def loss(model: Any) -> float:
        return float(model.transform(test).selectExpr("sqrt(avg(pow(prediction - rating, 2)))").first()[0])

    # MLlib needs one more factor for the mean, so both get it.
    options = {"rank": RANK + 1, "regParam": 0.05, "coldStartStrategy": "drop", "seed": 1}
    # One block per worker is faster than MLlib's default of ten.
    mllib = recommendation.ALS(**options).setNumBlocks(ids.rdd.getNumPartitions())
    return Task(train, mllib, dunlin.spark.ALS(**options), "test RMSE", loss)


def kmeans(ids: DataFrame, rows: int) -> Task:
    """Returns overlapping Gaussian clusters."""
    means = 0.5 * np.random.default_rng(0).normal(size=(CLUSTERS, FEATURES))

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        return {"features": means[random.integers(CLUSTERS, size=count)] + random.normal(size=(count, FEATURES))}

    train = generate(ids, "features array<double>", make).select(array_to_vector("features").alias("features")).cache()
    points = make_batch(make, 0)["features"][:MAX_SCORED_ROWS]

    def loss(model: Any) -> float:
        distances = [np.square(points - center).sum(axis=1) for center in model.clusterCenters()]
        return float(np.min(distances, axis=0).mean())

    return Task(train, clustering.KMeans(k=CLUSTERS, seed=1), dunlin.spark.KMeans(k=CLUSTERS), "squared distance", loss)


def lda(ids: DataFrame, rows: int) -> Task:
    """Returns documents from a topic model, one for every ten rows."""
    topics = np.random.default_rng(0).dirichlet(np.full(WORDS, 0.05), TOPICS)

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        mixtures = random.dirichlet(np.full(TOPICS, 0.1), count // 10) @ topics
        return {"words": np.array([random.choice(WORDS, TOKENS_PER_DOCUMENT, p=mixture) for mixture in mixtures])}

    words = generate(ids, "words array<long>", make).select(functions.col("words").cast("array<string>"))
    counter = CountVectorizerModel.from_vocabulary(list(map(str, range(WORDS))), "words", "features")
    train = counter.transform(words).select("features").cache()
    random = np.random.default_rng(2)
    mixtures = random.dirichlet(np.full(TOPICS, 0.1), min(rows // 10, MAX_SCORED_ROWS)) @ topics
    observed, held_out = (random.multinomial(TOKENS_PER_DOCUMENT // 2, mixtures) for _ in range(2))

    def loss(model: Any) -> float:
        """Fits the topic proportions of new documents to half of their tokens, and scores the other half."""
        learned = model.topicsMatrix().toArray()
        learned = learned / learned.sum(axis=0)
        proportions = np.full((len(observed), TOPICS), 1 / TOPICS)
        for _ in range(30):
            proportions = proportions * ((observed / (proportions @ learned.T)) @ learned) + 1 / TOPICS
            proportions /= proportions.sum(axis=1, keepdims=True)
        return float(-(held_out * np.log(proportions @ learned.T)).sum() / held_out.sum())

    return Task(train, clustering.LDA(k=TOPICS, seed=1), dunlin.spark.LDA(k=TOPICS), "held-out nats per token", loss)


def lda_online(ids: DataFrame, rows: int) -> Task:
    """Returns the same task, in which Dunlin uses MLlib's algorithm instead of its default Gibbs sampler."""
    return replace(lda(ids, rows), dunlin=dunlin.spark.LDA(k=TOPICS, optimizer="online"))


TASKS = {task.__name__: task for task in (logistic, als, kmeans, lda, lda_online)}


def cpu_seconds() -> float:
    """Returns the CPU time of this Linux machine.

    A sum over processes would drop whenever Spark ends an idle Python worker, because nothing waits for those.
    """
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def timed_fit(estimator: Any, train: DataFrame) -> tuple[Any, float, float]:
    """Returns the fitted model, and the wall time and the CPU time of `fit` in seconds."""
    cpu, start = cpu_seconds(), time.perf_counter()
    model = estimator.fit(train)
    return model, time.perf_counter() - start, cpu_seconds() - cpu


def compare(task: Task, repeat: int) -> str:
    """Returns the cells of one row of the result table."""
    task.train.count()

    @functools.cache
    def loss(estimator: Any, iterations: int) -> float:
        model, wall, cpu = timed_fit(estimator.setMaxIter(iterations), task.train)
        name, value = f"{type(estimator).__module__}.{type(estimator).__name__}", task.loss(model)
        print(f"{name}, {iterations} iterations: {value:.5g} in {wall:.1f} s, CPU {cpu:.1f} s", file=sys.stderr)
        return value

    def fewest_iterations(estimator: Any, limit: int) -> int:
        """Bisects the iterations below `limit`, and returns `limit` if none of them reaches the target."""
        choices = [*(count for count in ITERATIONS if count < limit), limit]
        return choices[bisect.bisect(choices, False, hi=len(choices) - 1, key=lambda n: loss(estimator, n) <= target)]

    default = task.mllib.getMaxIter()
    target = loss(task.mllib, default) * (1 + TOLERANCE)
    estimators = task.mllib, task.dunlin
    counts = fewest_iterations(task.mllib, default), fewest_iterations(task.dunlin, ITERATIONS[-1])
    losses = list(map(loss, estimators, counts))
    for estimator, count in zip(estimators, counts, strict=True):
        estimator.setMaxIter(count)
    times = np.median([[timed_fit(each, task.train)[1:] for each in estimators] for _ in range(repeat)], axis=0)
    cells = [f"{task.metric} ≤ {target:.5g}", "{:.5g}, {:.5g}".format(*losses), "{}, {}".format(*counts)]
    for theirs, ours in times.T:
        cells += [f"{theirs:.2f}, {ours:.2f}", f"{theirs / ours:.1f}" if losses[1] <= target else "target not reached"]
    return " | ".join(cells)


def main() -> None:
    """Prints the comparison as a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows or ratings; LDA gets a tenth as documents")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--repeat", type=int, default=3, help="timed fits per library and model")
    parser.add_argument("--master", help="the Spark master; the default starts one local executor per worker")
    parser.add_argument("--only", default=",".join(TASKS))
    arguments = parser.parse_args()
    if unknown := set(arguments.only.split(",")) - TASKS.keys():
        parser.error(f"unknown model {min(unknown)}; expected {', '.join(TASKS)}")
    if arguments.rows < BATCH_ROWS or arguments.rows % BATCH_ROWS:
        parser.error(f"invalid value {arguments.rows} for --rows: expected a multiple of {BATCH_ROWS}")
    options = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false"}
    options["spark.sql.shuffle.partitions"] = str(arguments.workers)
    # The lineage of MLlib's ALS can overflow the default stack.
    options.update({f"spark.{role}.extraJavaOptions": "-Xss16m" for role in ("driver", "executor")})
    if arguments.master is None:
        os.environ.update(SPARK_LOCAL_IP="127.0.0.1", SPARK_LOCAL_HOSTNAME="127.0.0.1", PYSPARK_PYTHON=sys.executable)
        options.update({"spark.driver.host": "127.0.0.1", "spark.executor.memory": "3g"})
    master = arguments.master or f"local-cluster[{arguments.workers},1,3072]"
    warnings.simplefilter("ignore", dunlin.ConvergenceWarning)
    with SparkSession.builder.master(master).config(map=options).getOrCreate() as spark:
        spark.sparkContext.setLogLevel("ERROR")
        print("Pairs are MLlib, Dunlin.\n")
        print("| Model | Target | Loss | Iterations | Wall time (s) | Speedup | CPU time (s) | CPU ratio |")
        print("|---" * 8 + "|")
        for name in arguments.only.split(","):
            ids = spark.range(arguments.rows // BATCH_ROWS, numPartitions=arguments.workers)
            task = TASKS[name](ids, arguments.rows)
            task.dunlin.setNumWorkers(arguments.workers)
            print(f"| {name} | {compare(task, arguments.repeat)} |", flush=True)
            spark.catalog.clearCache()


if __name__ == "__main__":
    main()
