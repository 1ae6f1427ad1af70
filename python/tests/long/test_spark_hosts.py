"""`dunlin.spark` on a standalone cluster whose driver and two workers are hosts in separate namespaces."""

import os
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import dunlin
import psutil
import pyspark
import pytest
from scheduler_support import open_sandbox, require, wait_for

ADDRESSES = {"driver": "10.77.0.1", "node1": "10.77.0.2", "node2": "10.77.0.3"}
MASTER = f"spark://{ADDRESSES['driver']}:7077"
SPARK_HOME = Path(pyspark.__file__).parent

APPLICATION = """
import sys

import numpy as np
from dunlin.spark import LDA, LogisticRegression
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.feature import VectorAssembler
from pyspark.sql import SparkSession
from sklearn import linear_model

master, shared = sys.argv[1:]
spark = SparkSession.builder.master(master).config("spark.ui.enabled", "false").getOrCreate()
random = np.random.default_rng(1)
X = random.poisson(3, (300, 20))
y = (X[:, 0] - X[:, 1] + random.normal(size=300) > 0).astype(int)
names = [f"x{index}" for index in range(20)]
rows = spark.createDataFrame(np.column_stack([X, y]), [*names, "label"])
assembler = VectorAssembler(inputCols=names, outputCol="features")

estimator = LogisticRegression(regParam=0.01, standardization=False, tol=1e-8, numWorkers=2, slotTimeout=120)
Pipeline(stages=[assembler, estimator]).fit(rows).save(f"{shared}/model")
predictions = PipelineModel.load(f"{shared}/model").transform(rows).collect()
expected = linear_model.LogisticRegression(C=1 / (0.01 * len(y)), tol=1e-8, max_iter=1000).fit(X, y)
np.testing.assert_allclose([row.probability for row in predictions], expected.predict_proba(X), atol=1e-3)

documents = assembler.transform(rows)
estimator = LDA(k=20, maxIter=1000, numWorkers=2, checkpointInterval=50)
expected = estimator.fit(documents)
model = estimator.setCheckpointDir(f"{shared}/checkpoints").fit(documents)  # The test kills an executor.
assert 50 <= model.history[0]["epochs"] < 1000
np.testing.assert_array_equal(model.topicsMatrix().toArray(), expected.topicsMatrix().toArray())
"""


@pytest.fixture
def hosts(tmp_path):
    """A `Sandbox` for each name in `ADDRESSES`. They share a bridge, and none sees the directory of another."""
    require("java")
    with ExitStack() as stack:
        hosts = {}
        for name, address in ADDRESSES.items():
            (directory := tmp_path / "hosts" / name).mkdir(parents=True)
            host = hosts[name] = stack.enter_context(open_sandbox(directory, []))
            # As on Debian, a host resolves its own name to a loopback address.
            entries = {**ADDRESSES, name: "127.0.1.1", "localhost": "127.0.0.1"}
            (directory / "hosts").write_text("".join(f"{ip} {other}\n" for other, ip in entries.items()))
            host.run(
                "sh", "-ec", 'hostname "$1"; mount -t tmpfs tmpfs "$2"; mkdir "$2/$1"', "sh", name, directory.parent
            )
            if name == "driver":
                host.run("ip", "link", "add", "bridge0", "up", "type", "bridge")
            link = f"ip link add {name} netns {hosts['driver']._init.pid} type veth peer eth0 netns {host._init.pid}"
            subprocess.run(link.split(), check=True)
            hosts["driver"].run("ip", "link", "set", name, "up", "master", "bridge0")
            host.run("sh", "-ec", f"ip address add {address}/24 dev eth0; ip link set eth0 up")
            host.variables |= {
                "SPARK_HOME": str(SPARK_HOME),
                "SPARK_WORKER_DIR": str(directory / "work"),
                "PYSPARK_PYTHON": sys.executable,
                "PYTHONPATH": str(Path(dunlin.__file__).parents[1]),
                "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX", ""),
                "TMPDIR": str(directory),
                # The optimizing compiler and parallel garbage collection cost more than they gain in short tests.
                "JAVA_TOOL_OPTIONS": f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Djava.io.tmpdir={directory}",
            }
        yield hosts


def start_daemon(host, name, *arguments):
    main_class = f"org.apache.spark.deploy.{name.lower()}.{name}"
    return host.start(f"{host.directory.name}.log", SPARK_HOME / "bin/spark-class", main_class, *arguments)


def find_executor_of_rank_0(workers):
    for worker in workers:
        for process in psutil.Process(worker.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name() == "dunlin" and process.environ()["RANK"] == "0":
                    return next(parent for parent in process.parents() if parent.name() == "java")
    return None


def test_fit_on_two_hosts_survives_the_failure_of_an_executor(hosts, tmp_path):
    driver, *nodes = hosts.values()
    start_daemon(driver, "Master", "--host", ADDRESSES["driver"])
    workers = [start_daemon(node, "Worker", "--cores", 1, "--memory", "1g", MASTER) for node in nodes]
    application = driver.start("application.log", sys.executable, "-c", APPLICATION, MASTER, tmp_path)

    checkpoints = tmp_path / "checkpoints"
    wait_for(lambda: application.poll() is not None or any(checkpoints.glob("*/checkpoints/epochs-*")), "a checkpoint")
    assert application.poll() is None
    wait_for(lambda: find_executor_of_rank_0(workers), "rank 0", seconds=10).kill()
    assert application.wait(300) == 0
    assert not list(checkpoints.iterdir())
    assert [node.run("find", node.directory, "-name", "dunlin-*") for node in nodes] == ["", ""]
