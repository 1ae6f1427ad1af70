"""Cluster backends: local processes, a mock SSH command, and external launchers."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dunlin
import numpy as np
import pytest
import scipy.io
import scipy.sparse
from integration.ports import reserve_ports

#: A mock ssh command. The host NAME is the directory home-NAME next to the script.
MOCK_SSH = 'cd "$(dirname "$0")" && mkdir -p "home-$1" && cd "home-$1" && HOME=$PWD exec sh -c "$2"\n'


def make_case(kind: str) -> Any:
    """Returns a model name, synthetic data of the given kind, and settings."""
    random = np.random.default_rng(3)
    labels = random.integers(0, 3, 400)
    rows = random.normal(size=(400, 6)) + labels[:, None]
    if kind == "text labels":
        return "softmax", (rows, np.array(["knot", "dunlin", "ruff"])[labels]), {}
    if kind == "sparse":
        return "svm", (scipy.sparse.csr_matrix(np.where(rows > 2.0, rows, 0.0)), labels), {}
    if kind == "regression":
        return "lasso", (rows, rows @ np.arange(6.0)), {}
    if kind == "metric learning":
        return "dml", (rows, labels), {}
    if kind == "word counts":
        return "lda", random.poisson(0.4, (90, 40)), {"topics": 3}
    users, items = random.integers(0, 60, 3000), random.integers(0, 30, 3000)
    return (
        "mf",
        (users, np.array([f"film {index}" for index in range(30)])[items], 1.0 + (users + items) % 5),
        {"rank": 4},
    )


def assert_same_run(run: dunlin.Model, expected: dunlin.Model) -> None:
    """Asserts that two runs have bitwise identical models and the same history."""
    assert run.tables == expected.tables
    for table in run.tables:
        np.testing.assert_array_equal(run.table(table), expected.table(table))
    assert (run.metrics, run.reason, run.epochs) == (expected.metrics, expected.reason, expected.epochs)
    histories = [[(entry["epochs"], entry["metrics"]) for entry in model.history] for model in (run, expected)]
    assert histories[0] == histories[1]


@pytest.mark.parametrize("kind", ["text labels", "sparse", "regression", "metric learning", "word counts", "ratings"])
def test_processes_match_threads_on_arrays(kind: str) -> None:
    model, data, settings = make_case(kind)
    test = None if kind == "metric learning" else data
    expected = dunlin.train(model, data, test=test, workers=2, lanes=2, epochs=3, set=settings)
    run = dunlin.train(model, data, test=test, epochs=3, set=settings, cluster=dunlin.processes(2))
    assert_same_run(run, expected)
    assert run.classes.tolist() == expected.classes.tolist()
    rows = data[:2] if kind == "ratings" else data if kind == "word counts" else data[0]
    np.testing.assert_array_equal(run.predict(rows), expected.predict(rows))


def test_processes_match_threads_on_files_and_keep_the_run_directory(tmp_path: Path) -> None:
    options: Any = {"test": "sample:ratings-test", "epochs": 3, "lanes": 3}
    expected = dunlin.train("mf", "sample:ratings", workers=2, **options)
    run = dunlin.train("mf", "sample:ratings", **options, cluster=dunlin.processes(2, out=tmp_path / "run"))
    assert_same_run(run, expected)
    assert (tmp_path / "run" / "events.jsonl").exists()


def test_interrupted_run_resumes(tmp_path: Path) -> None:
    model, data, settings = make_case("ratings")

    def train(epochs: int, resume: bool, **options: Any) -> dunlin.Model:
        cluster = dunlin.processes(2, out=tmp_path / "run", resume=resume)
        return dunlin.train(model, data, epochs=epochs, set=settings, cluster=cluster, **options)

    completed = train(10_000_000, False, callbacks=[lambda _: True]).epochs
    expected = dunlin.train(model, data, workers=2, lanes=2, epochs=completed + 2, set=settings)
    run = train(completed + 2, True)
    assert run.metrics == expected.metrics
    np.testing.assert_array_equal(run.table(run.tables[0]), expected.table(expected.tables[0]))


def test_run_on_arrays_resumes_if_it_was_started_without_origins(tmp_path: Path) -> None:
    rows = np.array([[202_401 + row % 12, 1 + row % 7] for row in range(100)], np.float64)
    # Like earlier releases, the MatrixMarket reader does not center the first column.
    scipy.io.mmwrite(tmp_path / "rows.mtx", rows)
    command = "dunlin train kmeans --train rows.mtx --workers 2 --lanes 2 --epochs 1 --checkpoint-epochs 1 --out run"
    subprocess.run(command.split(), cwd=tmp_path, check=True, timeout=60)
    cluster = dunlin.processes(2, out=tmp_path / "run", resume=True)
    with pytest.raises(ValueError, match="differs from that of"):
        dunlin.train("kmeans", rows + 1, epochs=20, cluster=cluster)
    with pytest.warns(UserWarning, match="an earlier release started this run"):
        resumed = dunlin.train("kmeans", rows, epochs=20, cluster=cluster)
    assert resumed.history[0]["epochs"] == 2
    assert resumed.table("centres")[0].min() >= 202_401


def test_callbacks_and_interrupts_stop_a_run_gracefully(capfd: Any) -> None:
    rows, seen = make_case("text labels")[1][0], []

    def stop_at_third_evaluation(evaluation: dict[str, Any]) -> bool:
        seen.append(evaluation["epochs"])
        return len(seen) == 3

    options: Any = {"epochs": 10_000_000, "set": {"batch": 50}, "cluster": dunlin.processes(2)}
    run = dunlin.train("kmeans", rows, callbacks=[stop_at_third_evaluation], **options)
    assert (run.reason, seen) == ("interrupted", [1, 2, 3])
    assert run.epochs >= 3
    assert run.predict(rows).shape == (400, 2)
    assert capfd.readouterr() == ("", "")

    def fail(_: Any) -> None:
        raise LookupError("callback failed")

    with pytest.raises(LookupError, match="callback failed"):
        dunlin.train("kmeans", rows, callbacks=[fail], **options)
    with pytest.raises(KeyboardInterrupt):
        dunlin.train("kmeans", rows, callbacks=[lambda _: os.kill(os.getpid(), signal.SIGINT)], **options)


@pytest.mark.parametrize(
    ("arguments", "options", "error", "expected"),
    [
        (("softmux", np.eye(3)), {}, ValueError, "did you mean softmax"),
        (("mf", "nowhere.csv"), {}, ValueError, "nowhere.csv"),
        (("kmeans", np.eye(9)), {"until": "rmse<=1"}, ValueError, "no such metric"),
        (("kmeans", np.eye(9)), {"workers": 3}, ValueError, "the cluster has 2"),
    ],
)
def test_invalid_input_is_reported(arguments: Any, options: Any, error: Any, expected: str) -> None:
    with pytest.raises(error, match=expected):
        dunlin.train(*arguments, **options, cluster=dunlin.processes(2))


def test_invalid_clusters_are_rejected(monkeypatch: Any) -> None:
    for name in ["RANK", "SLURM_JOB_ID", "OMPI_COMM_WORLD_RANK", "PMI_RANK"]:
        monkeypatch.delenv(name, raising=False)
    cases: Any = [
        (lambda: dunlin.processes(0), "at least 1"),
        (lambda: dunlin.processes(2, resume=True), "out"),
        (lambda: dunlin.ssh(["# none"]), "one host name for each worker"),
        (lambda: dunlin.ray(2, placement_timeout=0), "positive number of seconds"),
        (dunlin.from_env, "set RANK, WORLD_SIZE"),
        (dunlin.slurm, "sbatch"),
    ]
    for make, expected in cases:
        with pytest.raises(ValueError, match=expected):
            make()


@pytest.fixture
def ports() -> Iterator[tuple[int, int]]:
    """Yields two loopback ports that are reserved until the test ends."""
    with reserve_ports() as (first,), reserve_ports() as (second,):
        yield first, second


def test_ssh_matches_threads(tmp_path: Path, ports: tuple[int, int]) -> None:
    model, data, settings = make_case("ratings")
    (tmp_path / "login.sh").write_text(MOCK_SSH)
    hosts = [f"localhost:{ports[0]}", f"me@localhost:{ports[1]}"]
    cluster = dunlin.ssh(hosts, ssh=f"sh {tmp_path}/login.sh")
    run = dunlin.train(model, data, epochs=3, set=settings, cluster=cluster)
    assert_same_run(run, dunlin.train(model, data, workers=2, lanes=2, epochs=3, set=settings))
    for home in ["home-localhost", "home-me@localhost"]:
        (cached,) = (tmp_path / home / ".cache/dunlin").iterdir()
        assert cached.name.startswith("program-")


#: The script that each rank runs.
SCRIPT = """
import json, sys
import dunlin
from test_cluster import make_case

model, data, settings = make_case("ratings")
seen = []
run = dunlin.train(model, data, epochs=3, set=settings, callbacks=[seen.append], cluster=dunlin.from_env())
run.save(sys.argv[1])
print(json.dumps([run.metrics, len(seen)]))
"""


def test_every_launched_rank_receives_the_model(tmp_path: Path, ports: tuple[int, int]) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    path = os.pathsep.join([str(Path(dunlin.__file__).parents[1]), str(Path(__file__).parent)])
    common = {**os.environ, "PYTHONPATH": path, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    common["MASTER_PORT"] = str(ports[0])
    ranks = [
        subprocess.Popen(
            [sys.executable, tmp_path / "train.py", tmp_path / str(rank)],
            env={**common, "RANK": str(rank)},
            stdout=subprocess.PIPE,
        )
        for rank in range(2)
    ]
    outputs = [json.loads(rank.communicate(timeout=60)[0]) for rank in ranks]
    model, data, settings = make_case("ratings")
    expected = dunlin.train(model, data, workers=2, lanes=2, epochs=3, set=settings)
    assert outputs == [[expected.metrics, 3], [expected.metrics, 0]]
    for rank in range(2):
        run = dunlin.load(tmp_path / str(rank))
        np.testing.assert_array_equal(run.table(run.tables[0]), expected.table(run.tables[0]))
