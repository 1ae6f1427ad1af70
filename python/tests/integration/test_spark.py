"""`dunlin.spark` on two executor processes, checked against MLlib and NumPy."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dunlin
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from dunlin.spark import (
    ALS,
    LDA,
    KMeans,
    KMeansModel,
    LDAModel,
    LinearRegression,
    LogisticRegression,
    LogisticRegressionModel,
    _barrier,
)
from dunlin.spark._clustering import _nearest_center
from dunlin.spark._rendezvous import Rendezvous
from pyspark import TaskContext
from pyspark.ml import Pipeline, PipelineModel, classification, recommendation, regression
from pyspark.ml.feature import VectorAssembler
from pyspark.ml.linalg import Vectors
from pyspark.sql import SparkSession, functions

pytestmark = pytest.mark.filterwarnings("error::dunlin.ConvergenceWarning", "error::dunlin.DataWarning")

FEATURES = ["a", "b", "flag", "rare", "zero", "other"]


@pytest.fixture(scope="module")
def spark(tmp_path_factory):
    directory = tmp_path_factory.mktemp("spark")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
        patch.setenv("SPARK_LOCAL_HOSTNAME", "127.0.0.1")
        patch.setenv("SPARK_LOCAL_DIRS", str(directory))
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        patch.setenv("PYTHONPATH", str(Path(dunlin.__file__).parents[1]))
        # The optimizing compiler and parallel garbage collection cost more than they gain in short tests.
        patch.setenv("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
        options = {
            "spark.master": "local-cluster[2,1,1024]",
            "spark.driver.host": "127.0.0.1",
            "spark.driver.bindAddress": "127.0.0.1",
            "spark.ui.enabled": "false",
            "spark.ui.showConsoleProgress": "false",
            "spark.sql.shuffle.partitions": "2",
            "spark.sql.warehouse.dir": str(directory / "warehouse"),
            "spark.sql.execution.arrow.maxRecordsPerBatch": "64",
        }
        session = SparkSession.builder.config(map=options).getOrCreate()
        yield session
        session.stop()


@pytest.fixture(scope="module")
def table(spark):
    """Returns rows that `VectorAssembler` turns into a mix of dense and sparse vectors."""
    random = np.random.default_rng(1)
    X = random.normal(size=(300, 6)) * [1, 30, 1, 1, 0, 1] * (random.random((300, 6)) < 0.6)
    X[:, 2] = random.random(300) < 0.3
    score = X @ [1, 0.03, 2, -1, 0, 0] + random.normal(size=300)
    columns = dict(zip(FEATURES, X.T, strict=True))
    columns |= {"label": (score > 0.5) * 1.0, "class": np.digitize(score, [0, 1.5]), "target": 5 * score + 100}
    return spark.createDataFrame(pa.table({"id": np.arange(300), "weight": random.uniform(0.5, 2, 300), **columns}))


@pytest.fixture(scope="module")
def rows(table):
    return VectorAssembler(inputCols=FEATURES, outputCol="features").transform(table).repartition(2).cache()


def collect(frame, *names):
    found = frame.select("id", *names).collect()
    return [np.array([row[name] for row in sorted(found)]) for name in names]


def test_saved_pipeline_matches_mllib(table, rows, tmp_path):
    options = {"regParam": 0.05, "weightCol": "weight", "threshold": 0.4, "tol": 1e-8}
    stages = [VectorAssembler(inputCols=FEATURES, outputCol="features"), LogisticRegression(numWorkers=2, **options)]
    Pipeline(stages=stages).fit(table).save(str(tmp_path / "model"))
    model = PipelineModel.load(str(tmp_path / "model"))
    expected = classification.LogisticRegression(**options).fit(rows)
    np.testing.assert_allclose(model.stages[1].coefficients, expected.coefficients, rtol=1e-3, atol=1e-4)
    names = ["features", "rawPrediction", "probability", "prediction"]
    found, reference = model.transform(table), expected.transform(rows)
    assert found.dtypes == reference.dtypes
    for values, expected_values in zip(collect(found, *names), collect(reference, *names), strict=True):
        np.testing.assert_allclose(values, expected_values, atol=2e-3)


def test_editing_the_arrays_of_a_model_leaves_it_unchanged():
    linear = LogisticRegressionModel({"coefficients": np.ones((1, 2)), "intercepts": np.ones(1)})
    topics, clusters = LDAModel({"topics": np.ones((2, 1))}), KMeansModel({"centers": np.ones((1, 2))})

    def arrays():
        results = [linear.coefficients, linear.coefficientMatrix, linear.interceptVector, topics.topicsMatrix()]
        return [*(result.toArray() for result in results), *clusters.clusterCenters()]

    for array in arrays():
        array *= 2
    assert np.concatenate(arrays(), axis=None).tolist() == [1] * 9


def test_estimator_is_saved_with_its_parameters(spark, tmp_path):
    KMeans(k=7).setFeaturesCol("x").save(str(tmp_path / "estimator"))
    loaded = KMeans.load(str(tmp_path / "estimator"))
    assert (loaded.getK(), loaded.getFeaturesCol(), loaded.copy({loaded.k: 3}).getK()) == (7, "x", 3)
    with pytest.raises(ValueError, match=r"contains a dunlin\.spark\.KMeans,"):
        KMeansModel.load(str(tmp_path / "estimator"))


def test_numpy_parameters_are_saved(spark, tmp_path):
    LogisticRegression(elasticNetParam=np.int64(1), regParam=np.float64(0.5)).save(str(tmp_path / "estimator"))
    loaded = LogisticRegression.load(str(tmp_path / "estimator"))
    assert (loaded.getElasticNetParam(), loaded.getRegParam()) == (1.0, 0.5)


@pytest.mark.parametrize(
    "options",
    [{}, {"labelCol": "class", "regParam": 0.02}, {"regParam": 0.03, "elasticNetParam": 1.0, "fitIntercept": False}],
)
def test_logistic_regression_matches_mllib(rows, options):
    model = LogisticRegression(numWorkers=2, **options, **({"tol": 1e-7} if options else {})).fit(rows)
    expected = classification.LogisticRegression(**options).fit(rows)
    np.testing.assert_allclose(model.coefficientMatrix.toArray(), expected.coefficientMatrix.toArray(), atol=5e-3)
    np.testing.assert_allclose(model.interceptVector, expected.interceptVector, atol=5e-3)


def test_a_coefficient_that_an_extreme_value_shrinks_gives_a_warning(spark, recwarn):
    rng = np.random.default_rng(0)
    x = rng.normal(size=500)
    labels = (x + rng.logistic(size=500) > 0).astype(float)

    def fit(values, **options):
        frame = spark.createDataFrame(pd.DataFrame({"features": values[:, None].tolist(), "label": labels}))
        return LogisticRegression(numWorkers=1, **options).fit(frame).coefficients[0]

    expected = fit(1.7e9 + 3e7 * x) * 3e7
    outlier = np.argmax(x * labels)
    x[outlier] = 99_999
    assert fit(x) == pytest.approx(expected, rel=0.05)
    assert not [warning for warning in recwarn if "extreme" in str(warning.message)]
    x[outlier] = 999_999_999
    with pytest.warns(RuntimeWarning, match="feature 0 has extreme values"):
        assert fit(x * 1e-6) * 1e-6 < expected / 2
    assert fit(x, regParam=1e-9, standardization=False) == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize(("unweighted", "classes"), [(1, 3), (2, 2)])
def test_classes_end_at_the_largest_label_with_a_weight(rows, unweighted, classes):
    frame = rows.withColumn("weight", (rows["class"] != unweighted).cast("double"))
    options = {"labelCol": "class", "weightCol": "weight", "regParam": 0.5}
    with pytest.warns(dunlin.DataWarning, match="rows with weight 0"):
        model = LogisticRegression(**options).fit(frame)
    expected = classification.LogisticRegression(**options).fit(frame)
    assert model.numClasses == expected.numClasses == classes
    np.testing.assert_allclose(model.coefficientMatrix.toArray(), expected.coefficientMatrix.toArray(), atol=5e-3)


def test_a_class_without_rows_is_reported_if_there_is_no_intercept(rows):
    frame = rows.withColumn("class", rows["class"] + 1)
    with pytest.warns(dunlin.DataWarning, match="class 0 has no rows"):
        LogisticRegression(labelCol="class", regParam=0.5, fitIntercept=False).fit(frame)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"regParam": 0.5, "fitIntercept": False, "standardization": False, "tol": 1e-10},
        {"regParam": 0.8, "elasticNetParam": 0.3, "weightCol": "weight"},
        {"regParam": 20.0, "elasticNetParam": 0.3, "weightCol": "weight", "fitIntercept": False, "tol": 1e-10},
    ],
)
def test_linear_regression_matches_mllib(rows, options):
    model = LinearRegression(labelCol="target", numWorkers=2, **options).fit(rows)
    expected = regression.LinearRegression(labelCol="target", **options).fit(rows)
    found, reference = (collect(fitted.transform(rows), "prediction") for fitted in (model, expected))
    np.testing.assert_allclose(found, reference, atol=0.02)


def test_an_elastic_net_needs_few_iterations(rows):
    options = {"labelCol": "target", "regParam": 0.3, "elasticNetParam": 0.8}
    model = LinearRegression(numWorkers=2, maxIter=2, **options).fit(rows)
    np.testing.assert_allclose(
        model.coefficients, regression.LinearRegression(**options).fit(rows).coefficients, atol=1e-3
    )


def test_one_vs_rest_passes_weights(rows):
    weighted = rows.withColumn("weight", 1 + 20 * rows.label)
    model = classification.OneVsRest(classifier=LogisticRegression(numWorkers=2), weightCol="weight").fit(weighted)
    expected = classification.LogisticRegression(weightCol="weight").fit(weighted)
    np.testing.assert_allclose(model.models[1].coefficients, expected.coefficients, atol=1e-2)
    with pytest.raises(ValueError, match="the weights add up to only"):
        LogisticRegression(numWorkers=2, weightCol="weight").fit(rows.withColumn("weight", rows.weight * 1e-12))


def test_kmeans_finds_the_means_even_if_a_worker_has_no_rows(spark):
    labels = np.arange(90) % 3
    points = np.random.default_rng(2).normal(size=(90, 2)) + 20 * labels[:, None] + 1e6
    frame = spark.createDataFrame(pa.table({"id": np.arange(90), "features": points.tolist()}))
    # One of the two partitions is empty.
    model = KMeans(k=3, numWorkers=2).fit(frame.repartition(2, functions.lit(0)).cache())
    (clusters,) = collect(model.transform(frame), "prediction")
    means = np.array([points[labels == label].mean(axis=0) for label in labels])
    np.testing.assert_allclose(np.array(model.clusterCenters())[clusters], means, rtol=0, atol=0.07)


@pytest.mark.parametrize("is_sparse", [False, True])
@pytest.mark.parametrize(("origin", "outlier"), [(0, 9), (0, 1e10), (1e9, 9), (1e9, 1e18)])
def test_kmeans_assigns_the_nearest_center_despite_large_values(origin, outlier, is_sparse):
    centers = origin + np.array([[0.0, 0], [1, 1], [outlier, 0], [2, 2]])
    layout = {"type": 0, "size": 2, "indices": [0, 1]} if is_sparse else {"type": 1, "size": 2, "indices": []}
    vectors = pa.array([{**layout, "values": point} for point in [*(centers + 0.4), *(centers - 0.4)]])
    assert _nearest_center({"centers": centers}, vectors).ravel().tolist() == [0, 1, 2, 3] * 2


@pytest.mark.parametrize("is_implicit", [False, True])
def test_als_learns_two_groups_of_users(spark, is_implicit, tmp_path):
    users, items = np.divmod(np.random.default_rng(3).permutation(40 * 20), 20)
    likes = users % 2 == items % 2
    ratings = likes * 3.0 + (not is_implicit)
    columns = {"id": np.arange(800), "user": users * 1000 - 5000, "item": items, "rating": ratings}
    frame = spark.createDataFrame(pa.table(columns))
    model = ALS(rank=2, regParam=0.01, implicitPrefs=is_implicit, numWorkers=2).fit(frame.where("id < 600"))
    unknown = spark.createDataFrame(pa.table({"id": [800], "user": [7], "item": [1], "rating": [1.0]}))
    (predictions,) = collect(model.transform(frame.union(unknown)), "prediction")
    assert model.rank == 2
    assert np.isnan(predictions[800])
    if is_implicit:
        assert predictions[600:800][likes[600:]].min() > predictions[600:800][~likes[600:]].max()
        return
    np.testing.assert_allclose(predictions[600:800], ratings[600:], atol=0.1)
    model.save(str(tmp_path / "model"))
    add_saved_parameter(tmp_path / "model", "rank", 2)  # as in older models
    model = type(model).load(str(tmp_path / "model"))
    assert model.setColdStartStrategy("drop").transform(unknown).count() == 0
    recommendations = model.recommendForAllUsers(3).collect()
    assert len(recommendations) == 40
    for user, best in recommendations:
        expected = np.sort(predictions[:800][columns["user"] == user])[::-1][:3]
        np.testing.assert_allclose([pair.rating for pair in best], expected, atol=1e-5)
        assert {pair.item % 2 for pair in best} == {(user + 5000) // 1000 % 2}
    item = int(columns["item"][0])
    (best,) = model.recommendForItemSubset(spark.createDataFrame([(item,), (None,)], "item long"), 1).collect()
    highest = predictions[:800][columns["item"] == item].max()
    assert best.recommendations[0].rating == pytest.approx(highest, abs=1e-5)


def test_als_has_the_objective_of_mllib(spark):
    random, (users, items) = np.random.default_rng(0), np.divmod(np.arange(600), 20)
    ratings = 3 + random.normal(size=30)[users] / 2 + random.normal(size=20)[items] / 2
    frame = spark.createDataFrame(pa.table({"id": np.arange(600), "user": users, "item": items, "rating": ratings}))
    options = {"rank": 2, "regParam": 0.5, "maxIter": 8}
    estimators = ALS(numWorkers=2, **options), recommendation.ALS(seed=1, **options).setNumBlocks(1)
    found, expected = (collect(estimator.fit(frame).transform(frame), "prediction") for estimator in estimators)
    np.testing.assert_allclose(found, expected, atol=0.03)


def test_implicit_als_has_the_objective_of_mllib(spark):
    random = np.random.default_rng(0)
    users, items = np.nonzero(random.random((30, 20)) < np.outer(np.linspace(0.4, 1, 30), np.linspace(0.2, 1, 20)))
    columns = {"id": np.arange(len(users)), "user": users, "item": items}
    frame = spark.createDataFrame(pa.table({**columns, "rating": random.integers(1, 4, len(users))}))
    options = {"implicitPrefs": True, "rank": 1, "regParam": 2.0, "alpha": 2.0, "maxIter": 8}
    estimators = ALS(numWorkers=2, **options), recommendation.ALS(seed=1, **options).setNumBlocks(1)
    found, expected = (collect(estimator.fit(frame).transform(frame), "prediction") for estimator in estimators)
    np.testing.assert_allclose(found, expected, atol=0.01)


def test_als_converges_as_fast_as_mllib(spark):
    random, (users, items) = np.random.default_rng(0), np.divmod(np.arange(6000), 60)
    ratings = 3.5 + random.normal(size=100)[users] / 2 + random.normal(size=6000)
    frame = spark.createDataFrame(pa.table({"user": users, "item": items, "rating": ratings}))

    def objective(model):
        left, right = (
            np.array([row[1] for row in sorted(f.collect())]) for f in (model.userFactors, model.itemFactors)
        )
        left, right = left[users], right[items]
        return np.mean(((left * right).sum(axis=1) - ratings) ** 2 + 0.1 * (left**2 + right**2).sum(axis=1))

    estimators = ALS(maxIter=4, numWorkers=2), recommendation.ALS(maxIter=4, seed=1).setNumBlocks(1)
    found, expected = (objective(estimator.fit(frame)) for estimator in estimators)
    assert found < 1.15 * expected


def test_als_predicts_sparse_ratings_as_well_as_mllib(spark):
    random = np.random.default_rng(0)
    users, items = random.integers(1000, size=(2, 4000))
    ratings = 3.5 + random.normal(size=1000)[users] / 2 + random.normal(size=4000) / 2
    frame = spark.createDataFrame(pa.table({"id": np.arange(4000), "user": users, "item": items, "rating": ratings}))
    options = {"rank": 4, "regParam": 0.3, "maxIter": 5, "coldStartStrategy": "drop"}

    def rmse(estimator):
        predicted = estimator.fit(frame.where("id >= 800")).transform(frame.where("id < 800"))
        return predicted.selectExpr("sqrt(avg(pow(prediction - rating, 2)))").first()[0]

    assert rmse(ALS(numWorkers=2, **options)) < min(1, rmse(recommendation.ALS(seed=1, **options).setNumBlocks(1)))


def add_saved_parameter(model_path, name, value):
    (file,) = model_path.glob("metadata/part-*")
    metadata = json.loads(file.read_text())
    metadata["paramMap"][name] = metadata["defaultParamMap"][name] = value
    file.write_text(json.dumps(metadata))
    file.with_name(f".{file.name}.crc").unlink()


@pytest.fixture(scope="module")
def documents(spark):
    """Returns documents that use either the words 0 to 9 or 10 to 19. Word 20 never occurs."""
    counts = np.random.default_rng(4).integers(1, 9, size=(200, 10)).astype(float)
    vectors = [Vectors.sparse(21, np.arange(10) + 10 * (index % 2), row) for index, row in enumerate(counts)]
    return spark.createDataFrame(list(enumerate(vectors)), ["id", "features"]).cache()


@pytest.mark.parametrize("optimizer", ["gibbs", "online"])
def test_lda_separates_two_topics(spark, documents, optimizer):
    model = LDA(k=2, maxIter=30, optimizer=optimizer, numWorkers=2).fit(documents)
    first = int(model.topicsMatrix().toArray()[:10].sum(axis=0).argmax())
    assert model.vocabSize() == 21
    assert sorted(model.describeTopics(10).collect()[first].termIndices) == list(range(10))
    empty = spark.createDataFrame([(200, Vectors.sparse(21, {}))], documents.schema)
    (proportions,) = collect(model.transform(empty.union(documents)), "topicDistribution")
    np.testing.assert_allclose(proportions[:, first], [1, 0] * 100 + [0.5], atol=0.05)


def descendants():
    """Returns the ID, the parent's ID and the command of every process that this one started, directly or not."""
    listing = subprocess.run(["ps", "-Aww", "-o", "pid=,ppid=,args="], capture_output=True, text=True, check=True)
    processes = [line.split(None, 2) for line in listing.stdout.splitlines()]
    found, parents = [], {str(os.getpid())}
    while children := [process for process in processes if process[1] in parents]:
        found, parents = found + children, {process[0] for process in children}
    return found


def wait_for_file(fitting, directory, pattern):
    deadline = time.monotonic() + 120
    while not list(directory.glob(pattern)):
        assert time.monotonic() < deadline
        assert not fitting.done()
        time.sleep(0.01)


def fit_with_a_failure(estimator, dataset, directory):
    """Kills the Python worker of the task that runs rank 0 after the first checkpoint."""
    with ThreadPoolExecutor() as pool:
        fitting = pool.submit(estimator.fit, dataset)
        wait_for_file(fitting, directory, "*/checkpoints/epochs-*/manifest.json")
        (task,) = [parent for _, parent, command in descendants() if f"--out={directory}" in command]
        os.kill(int(task), signal.SIGKILL)
        return fitting.result(timeout=300)


def test_retried_stage_rejects_other_rows(documents, tmp_path):
    estimator = LDA(maxIter=10**5, numWorkers=2, checkpointDir=str(tmp_path), checkpointInterval=100)
    is_kept = functions.udf(lambda: os.urandom(1)[0] < 128, "boolean").asNondeterministic()
    with pytest.raises(ValueError, match=r"^a task failed, and the recomputed DataFrame has other rows"):
        fit_with_a_failure(estimator, documents.filter(is_kept()), tmp_path)
    assert not list(tmp_path.iterdir())


def test_retried_stage_resumes_from_the_checkpoint(documents, tmp_path):
    estimator = LDA(k=20, maxIter=1500, numWorkers=2, checkpointDir=str(tmp_path), checkpointInterval=100)
    expected = estimator.fit(documents)
    model = fit_with_a_failure(estimator, documents, tmp_path)
    assert expected.history[0]["epochs"] <= 1 < 100 <= model.history[0]["epochs"] < 1500
    np.testing.assert_array_equal(model.topicsMatrix().toArray(), expected.topicsMatrix().toArray())
    assert not list(tmp_path.iterdir())


@pytest.mark.filterwarnings("ignore:.*dominate the distances")
def test_port_in_use_fails_only_one_attempt(rows, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        attempts = [Rendezvous(occupant.getsockname()[1], 60, "driver"), Rendezvous.create(True, 60, "driver")]
        monkeypatch.setattr(Rendezvous, "create", lambda *_: attempts.pop(0))
        model = KMeans(k=1, numWorkers=2).fit(rows)
    assert not attempts
    np.testing.assert_allclose(model.clusterCenters()[0], collect(rows, "features")[0].mean(axis=0), atol=1e-4)


def test_a_retry_waits_only_slot_timeout_for_a_lost_executor(rows, monkeypatch):
    def await_slots(_, count, timeout):
        assert (count, timeout) == (2, 5)
        return slots.pop(0)

    slots = [2, 1]
    monkeypatch.setattr(_barrier, "_await_slots", await_slots)
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        monkeypatch.setattr(Rendezvous, "create", lambda *_: Rendezvous(occupant.getsockname()[1], 60, "driver"))
        with pytest.raises(RuntimeError, match="task slots for only 1 of the 2 workers"):
            KMeans(k=1, numWorkers=2, slotTimeout=5).fit(rows)


def test_canceled_fit_is_not_retried(spark, documents, tmp_path):
    estimator = LDA(maxIter=10**7, numWorkers=2, checkpointDir=str(tmp_path), checkpointInterval=10**6)
    with ThreadPoolExecutor() as pool:
        fitting = pool.submit(estimator.fit, documents)
        wait_for_file(fitting, tmp_path, "*/run.json")
        spark.sparkContext.cancelAllJobs()
        with pytest.raises(Exception, match="cancelled"):
            fitting.result(timeout=120)


def test_failure_to_compute_a_partition_ends_the_fit(spark):
    value = functions.when(functions.col("id") == 9, functions.raise_error(functions.lit("unreadable row")))
    frame = spark.range(10, numPartitions=2).select(functions.array(value.otherwise(1.0)).alias("features")).cache()
    with pytest.raises(Exception, match="unreadable row"):
        KMeans(k=1, numWorkers=2).fit(frame)
    frame.unpersist()


@pytest.mark.filterwarnings("ignore:.*dominate the distances")
def test_cached_frame_that_a_barrier_stage_cannot_read_is_shuffled(rows):
    model = KMeans(k=1, numWorkers=2).fit(rows.union(rows).coalesce(2).cache())
    np.testing.assert_allclose(model.clusterCenters()[0], collect(rows, "features")[0].mean(axis=0), atol=1e-4)


@pytest.mark.parametrize(("size", "is_filled", "is_limited"), [(2, True, False), (2, False, True), (10**5, True, True)])
def test_batch_limit_is_lifted_only_for_short_vectors_in_a_filled_cache(
    spark, monkeypatch, size, is_filled, is_limited
):
    name = "spark.sql.execution.arrow.maxBytesPerBatch"

    def report_limit(*_):
        raise RuntimeError(f"limit={TaskContext.get().getLocalProperty(name)}")

    monkeypatch.setattr(_barrier, "_run_task", report_limit)
    monkeypatch.setattr(_barrier, "_TASK_FAILED", "no retries")
    frame = spark.range(4, numPartitions=2).select(functions.array_repeat("id", size).alias("features")).cache()
    if is_filled:
        frame.count()
    with pytest.raises(Exception, match="limit=None" if is_limited else "limit=2147483647"):
        KMeans(numWorkers=2).fit(frame)
    assert spark.sparkContext.getLocalProperty(name) is None
    frame.unpersist(blocking=True)


def test_unsupported_parameters_are_rejected():
    with pytest.raises(TypeError, match="does not support 'nonnegative'"):
        ALS(nonnegative=True)
    with pytest.raises(ValueError, match=r"elasticNetParam=0\.5: expected 0\.0 or 1\.0"):
        LogisticRegression().setElasticNetParam(0.5)
    with pytest.raises(ValueError, match="is a URL"):
        KMeans(checkpointDir="hdfs://host/directory")
    with pytest.raises(ValueError, match="asymmetric priors"):
        LDA(k=2, docConcentration=[0.1, 0.2])
    with pytest.raises(ValueError, match="maxTermsPerTopic=-1: expected at least 1"):
        LDAModel({"topics": np.ones((2, 1))}).describeTopics(-1)


def test_parameters_take_the_forms_of_mllib(rows, tmp_path):
    assert LogisticRegression(family="Binomial").getFamily() == "binomial"
    for prior in (0.5, [0.5], [0.5, 0.5], Vectors.dense(0.5, 0.5)):
        assert LDA(k=2, docConcentration=prior).getDocConcentration() == 0.5
    (tmp_path / "file").touch()  # No checkpoint could be written below it.
    options = {"seed": -1, "checkpointInterval": -1, "checkpointDir": str(tmp_path / "file")}
    frame = rows.select(functions.struct("features", "target").alias("s"))
    model = LinearRegression(featuresCol="s.features", labelCol="s.target", **options).fit(frame)
    assert KMeans(featuresCol="`a b`").fit(rows.withColumnRenamed("features", "a b")).getK() == 2
    expected = regression.LinearRegression(labelCol="target").fit(rows).predict(frame.first().s.features)
    assert model.transform(frame).first().prediction == pytest.approx(expected, abs=0.02)
    with pytest.raises(ValueError, match=r"column 's\.absent' does not exist"):
        KMeans(featuresCol="s.absent").fit(frame)


def test_tables_with_vectors_of_pyspark_train_like_arrays():
    vectors = [Vectors.dense(1, 2), Vectors.sparse(2, {1: 3}), Vectors.sparse(2, {}), Vectors.dense(0, -4)] * 5
    matrix, labels = np.array([vector.toArray() for vector in vectors]), [0, 1, 1, 0] * 5
    expected = dunlin.train("logistic", {"v": matrix, "label": labels}).predict({"v": matrix})
    for table in (pd.DataFrame({"v": vectors, "label": labels}), {"v": vectors, "label": labels}):
        np.testing.assert_array_equal(dunlin.train("logistic", table).predict(table), expected)
    dense = {"v": list(map(Vectors.dense, matrix)), "label": labels}
    np.testing.assert_array_equal(dunlin.train("logistic", dense).predict(dense), expected)


def test_tiny_data_and_unlimited_batches_work_with_the_defaults(spark, tmp_path):
    ratings = spark.createDataFrame([(7, 1, 4.0), (7, 2, 2.0)], "user int, item int, rating float")
    setting = "spark.sql.execution.arrow.maxRecordsPerBatch"
    previous = spark.conf.get(setting)
    spark.conf.set(setting, -1)
    try:
        model = ALS(rank=1, regParam=1e-3).fit(ratings)  # one user, and two task slots
        model.save(str(tmp_path / "model"))
        factors = type(model).load(str(tmp_path / "model")).itemFactors
        found = factors.schema, factors.collect()
        (row,) = model.recommendForAllUsers(2).collect()
    finally:
        spark.conf.set(setting, previous)
    assert found == (model.itemFactors.schema, model.itemFactors.collect())
    assert (row.user, dict(row.recommendations)) == (7, pytest.approx({1: 4, 2: 2}, abs=0.05))


@pytest.mark.parametrize(
    ("estimator", "condition", "message"),
    [
        (KMeans(numWorkers=3, slotTimeout=0), "true", "numWorkers=3 needs as many task slots"),
        (KMeans(featuresCol="a"), "true", "column 'a' has the type double"),
        (LinearRegression(labelCol=""), "true", "column '' does not exist"),
        (LinearRegression(fitIntercept=False, regParam=0.5), "id < 0", "no rows"),
        (ALS(userCol="id", itemCol="class", ratingCol="a", implicitPrefs=True), "true", "negative ratings"),
        (KMeans(), "id < 0", "no rows"),
        (KMeans(k=50), "id < 9", "^k=50; allowed"),
        (KMeans(k=1, numWorkers=2), "id = 0", "^numWorkers=2: the data is too small .* at most 1$"),
        (LogisticRegression(), "label = 0", r"^all \d+ rows have the label 0"),
        (LogisticRegression(labelCol="target"), "id = 0", r'invalid label .*"target"'),
    ],
)
def test_invalid_input_is_reported_on_the_driver(rows, estimator, condition, message):
    with pytest.raises(ValueError, match=message):
        estimator.fit(rows.where(condition))


def summarize(estimator, **columns):
    """Validates a row as a task does, without starting Spark."""
    vector = {"type": 1, "size": 1, "indices": [], "values": [columns.pop("feature", 1.0)]}
    columns = {"features": vector, "label": 1.0, "weight": 1.0, **columns}
    statistics, batch = _barrier.Statistics(), pa.record_batch({name: [value] for name, value in columns.items()})
    statistics.add_batch(batch)
    estimator._prepare(batch)
    statistics.check_not_empty()


@pytest.mark.parametrize(
    ("estimator", "columns", "message"),
    [
        (LinearRegression, {"label": -1e200}, r'the value -1e\+200 is outside the range .*; scale .*"label"'),
        (LinearRegression, {"weight": 1e39}, r'the weight 1e\+39 is outside the range .*; scale .*"weight"'),
        (LinearRegression, {"feature": 1e39}, r'the feature 1e\+39 is outside the range .*; scale .*"features"'),
        (LogisticRegression, {"weight": 1e-200}, r'only 1e-200, which is zero in single .*; scale .*"weight"'),
        (LogisticRegression, {"label": 2.0**24 + 1}, r'the label 16777217 exceeds .*StringIndexer .*"label"'),
    ],
)
def test_numbers_beyond_single_precision_are_rejected(estimator, columns, message):
    with pytest.raises(ValueError, match=message):
        summarize(estimator(), **columns)


def test_empty_feature_vectors_are_rejected():
    with pytest.raises(ValueError, match=r'vectors have the size 0; .*"features"'):
        summarize(LinearRegression(), features={"type": 1, "size": 0, "indices": [], "values": []})


def test_standardizing_without_an_intercept_reports_different_sizes(spark):
    # `Summarizer` would also fail on the empty vector, and the last weight would cause a division by zero.
    query = "values (array(1), 1D), (array(1, 2), 1D), (array(), 1D), (array(1, 2, 3), 1e-200) as data(x, weight)"
    estimator = LinearRegression(featuresCol="x", labelCol="weight", weightCol="weight", regParam=1, fitIntercept=False)
    with pytest.raises(ValueError, match=r'differ in size: found 1 and 2; pad .* \(column "x"\)$'):
        estimator.fit(spark.sql(query))


def test_errors_name_the_column_and_no_shuffled_partition(spark):
    frame = spark.range(4).select(functions.array(functions.lit(0.5)).alias("counts"))
    with pytest.raises(ValueError, match=r'^word 0 has the count 0\.5; .* \(column "counts"\)$'):
        LDA(featuresCol="counts").fit(frame)


def test_transform_keeps_vector_columns_unchanged(spark):
    features = [Vectors.dense(1, 2), Vectors.sparse(2, {1: 3}), Vectors.sparse(2, {}), Vectors.dense(0, -4)]
    others = [None, Vectors.dense(5), Vectors.sparse(9, {7: 1}), Vectors.dense([])]
    rows = [
        (index, vector, other, index % 2) for index, (vector, other) in enumerate(zip(features, others, strict=True))
    ]
    frame = spark.createDataFrame(rows, ["id", "features", "other.vector", "label"])
    result = LinearRegression(regParam=0.1).fit(frame).transform(frame).drop("prediction")
    assert result.schema == frame.schema
    stored = [functions.unwrap_udt(name) for name in ("features", "`other.vector`")]
    assert result.orderBy("id").select(*stored).collect() == frame.orderBy("id").select(*stored).collect()


def test_transform_keeps_the_references_to_its_input_columns(rows):
    model = LinearRegression(featuresCol="FEATURES").fit(rows)
    expected = sorted(model.transform(rows).select(rows["id"], "prediction").collect())
    joined = rows.alias("x").join(rows.select("id").alias("y"), functions.expr("x.id = y.id"))
    np.testing.assert_allclose(sorted(model.transform(joined).select("y.id", "prediction").collect()), expected)
    with pytest.raises(ValueError, match="already exists"):
        model.transform(rows.withColumnRenamed("a", "Prediction"))


@pytest.mark.parametrize("name", ["rawPrediction", "RAWPREDICTION"])
def test_output_columns_need_different_names(rows, name):
    model = LogisticRegressionModel({"coefficients": np.ones((1, 6)), "intercepts": np.ones(1)})
    with pytest.raises(ValueError, match="rawPredictionCol and probabilityCol both name the output column"):
        model.setProbabilityCol(name).transform(rows)
    assert model.setProbabilityCol("").setRawPredictionCol("").transform(rows).columns == [*rows.columns, "prediction"]


def test_transform_reads_vectors_from_parquet_and_lets_filters_reach_the_scan(spark, rows, tmp_path):
    model = LinearRegression(labelCol="target").fit(rows)
    rows.write.partitionBy("class").parquet(path := str(tmp_path / "rows"))
    scored, expected = model.transform(spark.read.parquet(path)), model.transform(rows)
    np.testing.assert_allclose(collect(scored, "prediction"), collect(expected, "prediction"))
    filtered = scored.where("class = 1 and id > 7 and prediction > 100")
    plan = filtered._jdf.queryExecution().executedPlan().toString()
    assert re.search(r"PartitionFilters: \[[^]]*class#\d+ = 1.*PushedFilters: \[[^]]*GreaterThan\(id,7\)", plan)
    assert plan.count("ArrowEvalPython") == 1
    # A filter on the prediction must not make the model read the invalid rows that a join removes.
    partly_null = rows.withColumn("features", functions.when(rows["id"] < 9, rows["features"]))
    valid = partly_null.join(spark.createDataFrame(pa.table({"id": range(9)})), "id")
    assert model.transform(valid).where("prediction > 0").count() == 9


def test_arrays_train_like_vectors(spark):
    frame = spark.createDataFrame(
        [([x, x % 3], 2.0 * x - x % 3) for x in range(20)], "features array<int>, label double"
    )
    model = LinearRegression().fit(frame)
    np.testing.assert_allclose(model.coefficients.toArray(), [2, -1], atol=1e-3)
    assert model.transform(frame).selectExpr("max(abs(prediction - label))").first()[0] < 0.01


@pytest.mark.parametrize(
    ("features", "message"),
    [
        ([1.0, None], "a feature is null"),
        ([1.0, float("nan")], "a feature is null"),
        (None, "a feature vector is null"),
    ],
)
def test_missing_features_are_rejected(spark, features, message):
    rows = [([0.0, 1.0], 0.0), ([2.0, 1.0], 1.0), (features, 1.0)]
    with pytest.raises(ValueError, match=message):
        LinearRegression().fit(spark.createDataFrame(rows, "features array<double>, label double"))
