"""Reading from S3 and storing runs there, against a MinIO server on loopback."""

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
from pathlib import Path

import dunlin
import numpy as np
import pytest
from minio_server import put, serve, use_only
from ports import reserve_ports

pytestmark = pytest.mark.skipif(
    not shutil.which("minio"), reason="minio is not on the PATH; `./check integrations` installs it with micromamba"
)

COLUMNS = ["--label", "y", "--categorical", "city"]
TRAIN = ["train", "logistic", *COLUMNS, "--lanes", "4", "--epochs", "3"]


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with reserve_ports() as (port,), serve(shutil.which("minio"), tmp_path_factory.mktemp("minio"), port) as address:
        yield address


@pytest.fixture(autouse=True)
def environment(minio, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    use_only(minio, monkeypatch)


def table(seed, rows):
    rng = np.random.default_rng(seed)
    x, city = rng.normal(size=(rows, 4)), rng.integers(50, size=rows)
    y = x @ [1, -2, 0.5, 0] + city % 2 + rng.normal(size=rows) > 0
    lines = (f"{a:.6f},{b:.6f},{c:.6f},{d:.6f},c{k},{t:d}\n" for (a, b, c, d), k, t in zip(x, city, y * 1, strict=True))
    return ("a,b,c,d,city,y\n" + "".join(lines)).encode()


def store(minio, key, contents):
    """Writes `contents` to the bucket and to a local file with the same relative path."""
    assert put(minio, f"/data/{key}", contents) == 200
    Path(key).parent.mkdir(parents=True, exist_ok=True)
    Path(key).write_bytes(contents)


def cli(*arguments, status=0):
    result = subprocess.run(["dunlin", *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == status, result.stderr
    return result.stderr if status else result.stdout


# Loading is replicated for the smaller size, and partitioned for the larger one.
@pytest.mark.parametrize("rows", [300, 30_000])
def test_processes_train_the_same_model_as_from_local_files(minio, rows):
    parts, test = f"parts{rows}", f"test {rows}+.csv"
    for part in (1, 2, 10):
        store(minio, f"{parts}/part-{part}.csv", table(part, rows))
    store(minio, f"{parts}/_SUCCESS", b"{}")
    store(minio, test, table(0, 200))
    url = f"s3://data/{test}"
    cli(*TRAIN, "--train", parts, "--test", test, "--out", "local")
    cluster = ["--workers", "3", "--cluster", "processes"]
    cli(*TRAIN, *cluster, "--train", f"s3://data/{parts}", "--test", url, "--out", "remote")
    assert Path("remote/model.safetensors").read_bytes() == Path("local/model.safetensors").read_bytes()
    predictions = cli("predict", "remote", url)
    assert predictions == cli("predict", "local", test)
    assert len(predictions.splitlines()) >= 200
    assert cli("eval", "remote", url).replace(url, test) == cli("eval", "remote", test)
    assert f"{3 * rows:,}" in cli("data", f"s3a://data/{parts}/part-*.csv", *COLUMNS)


def test_python_reads_the_current_version_also_after_fork(minio):
    def predictions(source):
        return dunlin.train("logistic", source, label="y", categorical=["city"], epochs=2).predict(source)

    def check():
        np.testing.assert_array_equal(predictions(Path("s3://data/new.csv")), predictions("new.csv"))

    for seed in (1, 2):
        store(minio, "new.csv", table(seed, 100))
        check()
    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    check()
    child.join(60)
    assert child.exitcode == 0


def test_errors_name_the_url_and_the_fix(monkeypatch):
    assert "s3://absent/a.csv: the bucket does not exist" in cli("data", "s3://absent/a.csv", status=2)
    assert "s3://data/a.csv: no such object" in cli(*TRAIN, "--train", "s3://data/a.csv", status=2)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another-secret")
    message = cli("data", "s3://data/a.csv", status=2)
    assert "SignatureDoesNotMatch" in message
    assert "AWS_SECRET_ACCESS_KEY" in message
    assert "another-secret" not in message


def test_a_run_in_the_bucket_survives_a_killed_worker_and_a_killed_leader(minio):
    store(minio, "input.csv", table(3, 300))
    train = ["train", "mlp", *COLUMNS, "--lanes", "4", "--set", "schedule=constant", "--checkpoint-epochs", "1"]
    train += ["--strategy", "bsp"]
    url, data = "s3://data/runs/killed", "s3://data/input.csv"
    cluster = ["--workers", "3", "--cluster", "processes", "--epochs", "100000", "--events", "--quiet"]
    command = ["dunlin", *train, *cluster, "--train", data, "--out", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as leader:
        try:
            events = map(json.loads, leader.stdout)
            next(event for event in events if event["event"] == "checkpoint")
            children = subprocess.check_output(["pgrep", "-P", str(leader.pid)])
            os.kill(int(children.split()[0]), signal.SIGKILL)
            assert next(event for event in events if event["event"] == "started")["resumed_epochs"] > 0
            next(event for event in events if event["event"] == "checkpoint")
        finally:
            os.killpg(leader.pid, signal.SIGKILL)
    epochs = ["--epochs", str(int(dunlin._core.Trained.last_checkpoint(url).removeprefix("epochs-")[:6]) + 2)]
    cli("train", "--out", url, "--resume", "--workers", "2", "--cluster", "processes", *epochs)
    cli(*train, "--train", "input.csv", "--out", "local", *epochs)
    dunlin.load(url).save("downloaded")
    assert Path("downloaded/model.safetensors").read_bytes() == Path("local/model.safetensors").read_bytes()
    assert cli("predict", url, data) == cli("predict", "local", "input.csv")
    assert json.loads(cli("show", url, "--json"))["state"] == "ended"


@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
def test_python_stores_a_model_that_needs_a_multipart_upload():
    rows = np.random.default_rng(0).normal(size=(8, 300_000)).astype(np.float32)
    options = {"set": {"clusters": 8}, "epochs": 1}
    stored = dunlin.train("kmeans", rows, out=Path("s3://data/runs/large"), **options)
    assert sorted(stored.predict(rows)[:, 0]) == list(range(8))
    with pytest.raises(ValueError, match="already contains a run"):
        dunlin.train("kmeans", rows[:, :2], out="s3://data/runs/large", **options)
    with pytest.raises(ValueError, match="the bucket does not exist"):
        dunlin.load("s3://absent/run")
