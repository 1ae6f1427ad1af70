"""Compare `dunlin.spark` with MLlib on the same cached DataFrame, at equal quality.

usage: python bench/spark.py [--rows N] [--workers N] [--master URL] [--only logistic,als,kmeans,lda]

MLlib trains with its default number of iterations. Dunlin gets the fewest iterations from `ITERATIONS` that reach
MLlib's loss, within `TOLERANCE`. One function computes the loss of both, and each time is that of a second `fit`, so
that neither includes warming up. The data is synthetic, and is generated on the executors.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import dunlin.spark
import numpy as np
import pyarrow as pa
from pyspark.ml import classification, clustering, recommendation
from pyspark.ml.feature import CountVectorizerModel
from pyspark.ml.functions import array_to_vector, vector_to_array
from pyspark.sql import DataFrame, SparkSession, functions

ITERATIONS = (2, 3, 5, 7, 10, 15, 20, 30, 50, 100, 200)
TOLERANCE = 0.001
FEATURES, CLUSTERS, RANK, TOPICS, WORDS, TOKENS_PER_DOCUMENT = 50, 20, 10, 20, 2000, 100
PENALTY = 0.001
#: The maximum number of rows on which the losses of k-means and LDA are computed.
MAX_SCORED_ROWS = 5000


@dataclass(frozen=True)
class Task:
    """A training set, the two estimators, and a loss for the models of either."""

    train: DataFrame
    mllib: Any
    dunlin: Any
    metric: str
    loss: Callable[[Any], float]


def generate(ids: DataFrame, schema: str, make: Callable[[np.random.Generator, int], dict[str, Any]]) -> DataFrame:
    """Returns one row per ID. `make` returns the columns of a batch, given a generator and the number of rows."""

    def batches(inputs: Iterator[Any]) -> Iterator[Any]:
        for batch in inputs:
            yield pa.record_batch(make(np.random.default_rng([1, batch[0][0].as_py()]), len(batch)))

    return ids.mapInArrow(batches, schema)


def logistic(ids: DataFrame, rows: int) -> Task:
    """Returns binary classification with correlated features."""
    random = np.random.default_rng(0)
    mixing, weights = np.eye(FEATURES) + 0.2 * random.normal(size=(FEATURES, FEATURES)), random.normal(size=FEATURES)

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        x = random.normal(size=(count, FEATURES)) @ mixing
        return {"features": list(x), "label": 1.0 * (0.2 * x @ weights > random.logistic(size=count))}

    train = generate(ids, "features array<double>, label double", make)
    train = train.withColumn("features", array_to_vector("features")).cache()

    def loss(model: Any) -> float:
        probability = vector_to_array("probability")[functions.col("label").cast("int")]
        log_loss = model.transform(train).agg(functions.avg(-functions.log(probability))).first()[0]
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
    return Task(train, recommendation.ALS(**options), dunlin.spark.ALS(**options), "test RMSE", loss)


def _sample(frame: DataFrame) -> Any:
    return np.array([row.features.toArray() for row in frame.limit(MAX_SCORED_ROWS).collect()])


def kmeans(ids: DataFrame, rows: int) -> Task:
    """Returns overlapping Gaussian clusters."""
    means = 0.5 * np.random.default_rng(0).normal(size=(CLUSTERS, FEATURES))

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        return {"features": list(means[random.integers(CLUSTERS, size=count)] + random.normal(size=(count, FEATURES)))}

    train = generate(ids, "features array<double>", make).select(array_to_vector("features").alias("features")).cache()
    points = _sample(train)

    def loss(model: Any) -> float:
        distances = [np.square(points - center).sum(axis=1) for center in model.clusterCenters()]
        return float(np.min(distances, axis=0).mean())

    return Task(train, clustering.KMeans(k=CLUSTERS, seed=1), dunlin.spark.KMeans(k=CLUSTERS), "squared distance", loss)


def lda(ids: DataFrame, rows: int) -> Task:
    """Returns documents from a topic model, one for every ten IDs."""
    topics = np.random.default_rng(0).dirichlet(np.full(WORDS, 0.05), TOPICS)

    def make(random: np.random.Generator, count: int) -> dict[str, Any]:
        mixtures = random.dirichlet(np.full(TOPICS, 0.1), max(1, count // 10)) @ topics
        return {"words": [random.choice(WORDS, TOKENS_PER_DOCUMENT, p=mixture) for mixture in mixtures]}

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


TASKS = {task.__name__: task for task in (logistic, als, kmeans, lda)}


def time_fit(estimator: Any, train: DataFrame) -> float:
    """Returns the wall time of `fit` in seconds."""
    start = time.perf_counter()
    estimator.fit(train)
    return time.perf_counter() - start


def compare(task: Task, workers: int) -> str:
    """Returns the cells of one row of the result table."""
    task.train.count()
    target = task.loss(task.mllib.fit(task.train))
    baseline = time_fit(task.mllib, task.train)
    for iterations in ITERATIONS:
        estimator = task.dunlin.setParams(maxIter=iterations, numWorkers=workers)
        if is_reached := (loss := task.loss(estimator.fit(task.train))) <= target * (1 + TOLERANCE):
            break
    seconds = time_fit(estimator, task.train)
    speedup = f"{baseline / seconds:.1f}" if is_reached else "quality not reached"
    return f"{task.metric} | {target:.5g} | {loss:.5g} | {iterations} | {baseline:.2f} | {seconds:.2f} | {speedup}"


def main() -> None:
    """Prints the comparison as a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows or ratings; LDA gets a tenth as documents")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--master", help="the Spark master; the default starts one local executor per worker")
    parser.add_argument("--only", default=",".join(TASKS))
    arguments = parser.parse_args()
    if unknown := set(arguments.only.split(",")) - TASKS.keys():
        parser.error(f"unknown model {min(unknown)}; expected {', '.join(TASKS)}")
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
        print("| Model | Loss | MLlib | Dunlin | Dunlin's iterations | MLlib (s) | Dunlin (s) | Speedup |")
        print("|---" * 8 + "|")
        for name in arguments.only.split(","):
            task = TASKS[name](spark.range(arguments.rows, numPartitions=arguments.workers), arguments.rows)
            print(f"| {name} | {compare(task, arguments.workers)} |", flush=True)
            spark.catalog.clearCache()


if __name__ == "__main__":
    main()
