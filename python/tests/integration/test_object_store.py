"""Reading from object stores and storing runs there, against MinIO and Azurite on loopback."""

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from pathlib import Path

import azurite_server
import dunlin
import minio_server
import numpy as np
import pandas as pd
import pytest
from ports import reserve_ports

COLUMNS = ["--label", "y", "--categorical", "city"]
TRAIN = ["train", "logistic", *COLUMNS, "--lanes", "4", "--epochs", "3"]


@dataclass
class Store:
    """A running server with the bucket `data`."""

    scheme: str
    #: Another scheme for the same store.
    alias: str
    put: Callable[[str, bytes], bool]
    get: Callable[[str], bytes]
    use_only: Callable[[pytest.MonkeyPatch], None]
    secret_variable: str
    #: The server's error code for a wrong secret.
    denial: str

    def add(self, key, contents):
        """Writes `contents` to the bucket and to a local file with the same relative path."""
        assert self.put(f"/data/{key}", contents)
        Path(key).parent.mkdir(parents=True, exist_ok=True)
        Path(key).write_bytes(contents)


def needs(program, check):
    reason = f"{program} is not on the PATH; `./check {check}` installs it"
    return pytest.mark.skipif(not shutil.which(program), reason=reason)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("minio", marks=needs("minio", "integrations")),
        pytest.param("azurite", marks=needs("azurite-blob", "long")),
    ],
)
def store(request, tmp_path_factory):
    home = tmp_path_factory.mktemp(request.param)
    with reserve_ports() as (port,):
        if request.param == "azurite":
            with azurite_server.serve(home, port) as server:
                yield Store(
                    "az",
                    "abfs",
                    server.put,
                    server.get,
                    server.use_only,
                    "AZURE_STORAGE_ACCOUNT_KEY",
                    "AuthorizationFailure",
                )
            return
        with minio_server.serve(shutil.which("minio"), home, port) as address:

            def put(path, contents):
                return minio_server.put(address, path, contents) == 200

            def get(path):
                return minio_server.request(address, "GET", path)[1]

            use_only = partial(minio_server.use_only, address)
            yield Store("s3", "s3a", put, get, use_only, "AWS_SECRET_ACCESS_KEY", "SignatureDoesNotMatch")


@pytest.fixture(autouse=True)
def environment(store, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    store.use_only(monkeypatch)


def table(seed, rows):
    rng = np.random.default_rng(seed)
    x, city = rng.normal(size=(rows, 4)), rng.integers(50, size=rows)
    y = x @ [1, -2, 0.5, 0] + city % 2 + rng.normal(size=rows) > 0
    lines = (f"{a:.6f},{b:.6f},{c:.6f},{d:.6f},c{k},{t:d}\n" for (a, b, c, d), k, t in zip(x, city, y * 1, strict=True))
    return ("a,b,c,d,city,y\n" + "".join(lines)).encode()


def cli(*arguments, status=0):
    result = subprocess.run(["dunlin", *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == status, result.stderr
    return result.stderr if status else result.stdout


# Loading is replicated for the smaller size, and partitioned for the larger one.
@pytest.mark.parametrize("rows", [300, 30_000])
def test_processes_train_the_same_model_as_from_local_files(store, rows):
    parts, test = f"parts{rows}", f"test {rows}+.csv"
    for part in (1, 2, 10):
        store.add(f"{parts}/part-{part}.csv", table(part, rows))
    store.add(f"{parts}/_SUCCESS", b"{}")
    store.add(test, table(0, 200))
    url = f"{store.scheme}://data/{test}"
    cli(*TRAIN, "--train", parts, "--test", test, "--out", "local")
    cluster = ["--workers", "3", "--cluster", "processes"]
    cli(*TRAIN, *cluster, "--train", f"{store.scheme}://data/{parts}", "--test", url, "--out", "remote")
    assert Path("remote/model.safetensors").read_bytes() == Path("local/model.safetensors").read_bytes()
    predictions = cli("predict", "remote", url)
    assert predictions == cli("predict", "local", test)
    assert len(predictions.splitlines()) >= 200
    assert cli("eval", "remote", url).replace(url, test) == cli("eval", "remote", test)
    assert f"{3 * rows:,}" in cli("data", f"{store.alias}://data/{parts}/part-*.csv", *COLUMNS)


def test_parquet_parts_are_read_in_ranges(store):
    for part in (1, 2):
        frame = pd.read_csv(BytesIO(table(part, 30_000)))
        store.add(f"parquet/day={part}/part.parquet", frame.to_parquet(row_group_size=5000))
    cli(*TRAIN, "--train", "parquet", "--out", "local")
    cluster = ["--workers", "3", "--cluster", "processes"]
    cli(*TRAIN, *cluster, "--train", f"{store.scheme}://data/parquet", "--out", "remote")
    assert Path("remote/model.safetensors").read_bytes() == Path("local/model.safetensors").read_bytes()
    assert "day" in json.loads(Path("remote/names.json").read_text())["columns"]


def test_python_reads_the_current_version_also_after_fork(store):
    def predictions(source):
        return dunlin.train("logistic", source, label="y", categorical=["city"], epochs=2).predict(source)

    def check():
        np.testing.assert_array_equal(predictions(Path(f"{store.scheme}://data/new.csv")), predictions("new.csv"))

    for seed in (1, 2):
        store.add("new.csv", table(seed, 100))
        check()
    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    check()
    child.join(60)
    assert child.exitcode == 0


def test_predictions_are_written_to_the_bucket_but_replace_no_input(store):
    bucket = f"{store.scheme}://data"
    store.add("rows/a.csv", table(0, 150_000))
    cli(*TRAIN, "--train", f"{bucket}/rows", "--out", "run")
    predict = ["predict", "run", "rows", "--id-columns", "a,b,c,d,y", "--output"]
    ranks = ["run", "-n", "2", "--", "dunlin"]
    for name in ("scores.csv", "scores.parquet"):
        cli(*predict, name)
        cli(*predict, f"{bucket}/out/{name}")
        cli(*ranks, *predict, f"{bucket}/out/{name}", "--cluster", "env")  # This replaces the first.
        assert store.get(f"/data/out/{name}") == Path(name).read_bytes()
    assert Path("scores.csv").stat().st_size > 8 << 20  # It needs a multipart upload.
    for url, problem in [
        (f"{store.alias}://data/rows/a.csv", "this is an input file"),
        (f"{bucket}/rows", "this is a directory"),
        (f"{bucket}/new/", "this is a directory"),
        (f"{store.scheme}://absent/scores.csv", "the bucket does not exist"),
    ]:
        assert problem in cli(*predict, url, status=2)


def test_recommend_reads_its_users_from_the_bucket(store):
    store.add("ratings.tsv", "".join(f"u{row % 9}\ti{row % 31}\t{row % 5 + 1}\n" for row in range(150)).encode())
    store.add("users.txt", b"u3\nu1\n")
    cli("train", "mf", "--train", "ratings.tsv", "--epochs", "1", "--out", "run")
    remote = cli("recommend", "run", "--users", f"{store.scheme}://data/users.txt")
    assert remote == cli("recommend", "run", "u3", "u1")
    assert len(remote.splitlines()) == 20


def test_errors_name_the_url_and_the_fix(store, monkeypatch):
    assert f"{store.scheme}://absent/a.csv: the bucket does not exist" in cli(
        "data", f"{store.scheme}://absent/a.csv", status=2
    )
    assert f"{store.scheme}://data/a.csv: no such object" in cli(
        *TRAIN, "--train", f"{store.scheme}://data/a.csv", status=2
    )
    monkeypatch.setenv(store.secret_variable, "anothersecret000")
    message = cli("data", f"{store.scheme}://data/a.csv", status=2)
    assert store.denial in message
    assert store.secret_variable in message
    assert "anothersecret000" not in message


def test_a_run_in_the_bucket_survives_a_killed_worker_and_a_killed_leader(store):
    store.add("input.csv", table(3, 300))
    train = ["train", "mlp", *COLUMNS, "--lanes", "4", "--set", "schedule=constant", "--checkpoint-epochs", "1"]
    train += ["--strategy", "bsp"]
    url, data = f"{store.scheme}://data/runs/killed", f"{store.scheme}://data/input.csv"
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
def test_python_stores_a_model_that_needs_a_multipart_upload(store):
    rows = np.random.default_rng(0).normal(size=(8, 300_000)).astype(np.float32)
    options = {"set": {"clusters": 8}, "epochs": 1}
    stored = dunlin.train("kmeans", rows, out=Path(f"{store.scheme}://data/runs/large"), **options)
    assert sorted(stored.predict(rows)[:, 0]) == list(range(8))
    with pytest.raises(ValueError, match="already contains a run"):
        dunlin.train("kmeans", rows[:, :2], out=f"{store.scheme}://data/runs/large", **options)
    with pytest.raises(ValueError, match="the bucket does not exist"):
        dunlin.load(f"{store.scheme}://absent/run")
