"""Train, save, evaluate and predict on 8 processes with capped memory, one of which is killed.

usage: python bench/capped.py [--size 1] [--only ratings,classes] [--dunlin PATH] [--minio PATH] [--data DIR]

`ratings` trains `mf` on 100 million ratings from a MinIO server on loopback. `classes` trains a `ds-softmax` model of
4 GB. `--size` multiplies the ratings and the model, but not the cap. The kernel enforces the cap on each process
(`ulimit -d`), and the commands get the same amount as `--memory`. Results are compared with NumPy on the saved model.

The full size needs Linux, NumPy, PyArrow, 12 GB of memory and up to 13 GB in `TMPDIR`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "python" / "tests" / "integration"))

import minio_server  # noqa: E402

WORKERS, KILLED_RANK, EPOCHS = 8, 3, 2
RATINGS, USERS, ITEMS, PARTS = 100_000_000, 2_000_000, 50_000, 16
CLASSES, FEATURE_GROUPS, TEST_ROWS = 4000, 63, 200
#: The number of ratings per part that are predicted with NumPy.
CHECKED_RATINGS = 50_000
TIMEOUT_SECONDS = 3600


class CheckError(Exception):
    """A command failed, or its result is wrong."""


def check_close(what: str, actual: Any, expected: Any, tolerance: float = 0.0) -> None:
    """Raises an error unless the numbers have the same shape and differ by at most the relative `tolerance`."""
    if np.shape(actual) != np.shape(expected) or not np.allclose(actual, expected, rtol=tolerance, atol=0):
        raise CheckError(f"{what}: found {actual}, expected {expected}")


def peak_rss_bytes(pid: int) -> int:
    """Returns the highest peak resident memory among a process and its children."""
    peak = 0
    with contextlib.suppress(OSError, IndexError):
        peak = 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            peak = max([peak, *(peak_rss_bytes(int(child)) for child in children.read_text().split())])
    return peak


def read_events(run: Path, kind: str) -> list[dict[str, Any]]:
    """Returns the events of one kind that a run has written so far."""
    path = run / "events.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def map_table(run: Path, name: str) -> Any:
    """Maps a table of the saved model into memory."""
    with open(run / "model.safetensors", "rb") as file:
        table = json.loads(file.read(int.from_bytes(file.read(8), "little")))[name]
        return np.memmap(file, np.float32, "r", file.tell() + table["data_offsets"][0], tuple(table["shape"]))


class Runner:
    """Runs capped commands in a directory, and prints a table row for each."""

    def __init__(self, options: argparse.Namespace, name: str, directory: Path) -> None:
        self.options, self.name, self.directory = options, name, directory
        self.run = directory / "run"
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}

    def dunlin(self, *arguments: object, watch: Callable[[], None] = lambda: None) -> list[Any]:
        """Runs a command, calls `watch` while it runs, and returns its lines of JSON."""
        cap = self.options.cap_mb * 10**6
        command = ["sh", "-c", f'ulimit -d {cap // 1024} && exec "$@"', "sh", self.options.dunlin, *map(str, arguments)]
        command += ["--memory", f"{self.options.cap_mb}MB", "--workers", str(WORKERS)]
        out, log = self.directory / "stdout", self.directory / "stderr"
        start, before, peak = time.monotonic(), os.times(), 0
        with out.open("w") as stdout, log.open("w") as stderr:
            process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=self.variables)
        try:
            while process.poll() is None and time.monotonic() < start + TIMEOUT_SECONDS:
                peak = max(peak, peak_rss_bytes(process.pid))
                watch()
                time.sleep(0.05)
        finally:
            process.kill()
            status = process.wait()
        seconds, cpu = time.monotonic() - start, sum(os.times()[2:4]) - sum(before[2:4])
        print(f"| {self.name} | {arguments[0]} | {status} | {seconds:.1f} | {cpu:.1f} | {peak / 1e6:.0f} |", flush=True)
        if status:
            raise CheckError(f"{' '.join(command[4:])} exited with {status}:\n{log.read_text()[-3000:]}")
        return [json.loads(line) for line in out.read_text().splitlines()]

    def train(self, *arguments: object) -> dict[str, float]:
        """Trains, kills a worker after the checkpoint of epoch 1, and returns the final metrics."""
        checkpoints, is_killed = self.run / "checkpoints", False

        def watch() -> None:
            nonlocal is_killed
            published, evaluations = sorted(checkpoints.glob("epochs-*")), read_events(self.run, "evaluated")
            if self.options.kill and not is_killed and evaluations and checkpoints / "epochs-000001" in published:
                os.kill(evaluations[-1]["workers"][KILLED_RANK]["process"], signal.SIGKILL)
                is_killed = True
            # Each older checkpoint would take the disk space of another model.
            for path in published[:-1]:
                shutil.rmtree(path, ignore_errors=True)

        schedule = ["--epochs", EPOCHS, "--checkpoint-epochs", 1, "--cluster", "processes"]
        result = self.dunlin("train", *arguments, *schedule, "--out", self.run, "--json", watch=watch)[-1]
        starts = [event["resumed_epochs"] for event in read_events(self.run, "started")]
        check_close("the epochs from which training started", starts, [0, 1] if self.options.kill else [0])
        check_close("epochs", result["epochs"], EPOCHS)
        shutil.rmtree(checkpoints)
        return dict(result["metrics"])

    def describe_model(self) -> str:
        """Returns the size and checksum of the saved model."""
        checksum = json.loads((self.run / "model.json").read_text())["xxh3"]
        return f"{(self.run / 'model.safetensors').stat().st_size / 1e6:,.0f} MB, checksum {checksum}"


def write_ratings(directory: Path, size: float) -> list[Path]:
    """Writes the parts that are missing. Ratings are stars from factors of rank 8, with long-tailed popularity."""
    random, count = np.random.default_rng(0), int(RATINGS * size) // PARTS
    users, items = (random.normal(0, 0.5, (rows, 8)).astype(np.float32) for rows in (int(USERS * size), ITEMS))
    user_ids, item_ids = random.permutation(len(users)) + 1, random.permutation(ITEMS) + 1
    user_biases, item_biases = random.normal(0, 0.35, len(users)), random.normal(0, 0.35, ITEMS)
    paths = [directory / f"ratings-{count * PARTS}" / f"part-{part:02}.csv" for part in range(PARTS)]
    paths[0].parent.mkdir(parents=True, exist_ok=True)
    for part, path in enumerate(paths):
        if not path.exists():
            random = np.random.default_rng([1, part])
            user = (len(users) * random.random(count) ** 2).astype(np.int64)
            item = (ITEMS * random.random(count) ** 3).astype(np.int64)
            score = 3.5 + user_biases[user] + item_biases[item] + np.einsum("ij,ij->i", users[user], items[item])
            stars = np.rint(score + random.normal(0, 0.6, count)).clip(1, 5).astype(np.int8)
            table = pa.table({"user": user_ids[user], "item": item_ids[item], "rating": stars})
            pyarrow.csv.write_csv(table, directory / "incomplete")
            (directory / "incomplete").rename(path)
    return paths


def rows_by_id(names: list[str]) -> Any:
    """Returns an array that maps each integer ID to its row of a table."""
    ids = np.array(names, np.int64)
    rows = np.full(ids.max() + 1, -1)
    rows[ids] = np.arange(len(ids))
    return rows


def ratings(runner: Runner) -> str:
    """Trains `mf` from MinIO, and applies it to all ratings. Returns a summary."""
    options, run, source = runner.options, runner.run, "s3://data/ratings/"
    parts, output = write_ratings(options.data or runner.directory, options.size), runner.directory / "out.parquet"
    with minio_server.serve(options.minio, runner.directory, options.port) as address:
        runner.variables.update(minio_server.client_variables(address))
        for part in parts:
            if (status := minio_server.put(address, f"/data/ratings/{part.name}", part.read_bytes())) != 200:
                raise CheckError(f"uploading {part} failed with the HTTP status {status}")
        trained = runner.train("mf", "--train", source)
        evaluated = runner.dunlin("eval", run, source, "--json")[-1]["metrics"]
        runner.dunlin("predict", run, source, "--output", output)
        names = json.loads((run / "names.json").read_text())
        requested = names["rows"][:: len(names["rows"]) // 20]
        lists = runner.dunlin("recommend", run, *requested, "--json")

    users, items = map_table(run, "users"), map_table(run, "items")
    user_rows, item_rows = rows_by_id(names["rows"]), rows_by_id(names["columns"])
    shape = json.loads((run / "model.json").read_text())["shape"]

    def score(user: Any, item: Any) -> Any:
        products = (user[..., :-1].astype(np.float64) * item[..., :-1]).sum(axis=-1)
        return shape["mean_target"] + user[..., -1] + item[..., -1] + products

    predictions = pyarrow.parquet.read_table(output)["rating"]
    count, total, squared_error, seen = 0, 0, 0.0, []
    for part in parts:
        user, item, stars = (column.to_numpy() for column in pyarrow.csv.read_csv(part).columns)
        predicted, step = predictions.slice(count, len(stars)).to_numpy(), max(1, len(stars) // CHECKED_RATINGS)
        expected = score(users[user_rows[user[::step]]], items[item_rows[item[::step]]]).clip(1, 5)
        check_close(f"predictions for {part.name}", predicted[::step], expected, 1e-5)
        count, total = count + len(stars), total + stars.sum()
        squared_error += np.square(predicted - stars).sum()
        seen.append(np.stack([user, item])[:, np.isin(user, np.array(requested, np.int64))])
    check_close("ratings trained on and predicted", [shape["entries"], len(predictions)], [count, count])
    check_close("the mean rating", shape["mean_target"], total / count, 1e-9)
    rmse, deviation = np.sqrt(squared_error / count), np.sqrt(shape["mean_square"] - shape["mean_target"] ** 2)
    check_close("the RMSE of train and eval", [trained["train_rmse"], evaluated["test_rmse"]], [rmse, rmse], 1e-5)
    if rmse >= deviation:
        raise CheckError(f"the RMSE {rmse} is no better than that of the mean, {deviation}")
    seen_users, seen_items = np.hstack(seen)
    for name, found in zip(requested, lists, strict=True):
        scores = score(users[user_rows[int(name)]], items)
        scores[item_rows[seen_items[seen_users == int(name)]]] = -np.inf
        chosen = item_rows[[int(entry["item"]) for entry in found["items"]]]
        check_close(f"the scores of the items for user {name}", scores[chosen], np.sort(scores)[:-11:-1], 1e-5)
    return f"{count:,} ratings, RMSE {rmse:.4f} (the mean has {deviation:.4f}); {runner.describe_model()}"


def classes(runner: Runner) -> str:
    """Trains `ds-softmax` on one row per class, and applies it to new rows. Returns a summary."""
    random, run, count = np.random.default_rng(0), runner.run, int(CLASSES * runner.options.size**0.5)

    def write(name: str, labels: Any, noise: float) -> tuple[Path, Any]:
        """Each group of `count` features has one for each class. `noise` is the probability of a random one instead."""
        shape = (len(labels), FEATURE_GROUPS)
        columns = np.where(random.random(shape) < noise, random.integers(count, size=shape), labels[:, None])
        columns += count * np.arange(FEATURE_GROUPS)
        lines = (f"{y} {' '.join(f'{j + 1}:1' for j in row)}\n" for y, row in zip(labels, columns, strict=True))
        (runner.directory / name).write_text("".join(lines))
        return runner.directory / name, columns

    # Every feature must occur in training, because unused features get no weights.
    labels, output = random.integers(count, size=TEST_ROWS), runner.directory / "out.parquet"
    (train, _), (test, columns) = write("train.svm", random.permutation(count), 0), write("test.svm", labels, 0.9)
    runner.train("ds-softmax", "--train", train)
    metrics = runner.dunlin("eval", run, test, "--json")[-1]["metrics"]
    runner.dunlin("predict", run, test, "--output", output)

    weights = map_table(run, "weights")
    check_close("the shape of the weights", weights.shape, (count, count * FEATURE_GROUPS + 1))
    expected = np.exp(np.array([row[columns].sum(axis=1, dtype=np.float64) + row[-1] for row in weights]).T)
    expected /= expected.sum(axis=1, keepdims=True)
    table = pyarrow.parquet.read_table(output)
    predicted = np.column_stack([table[f"probability_{label}"].to_numpy() for label in range(count)])
    check_close("probabilities", predicted, expected, 1e-4)
    loss, accuracy = -np.log(expected[np.arange(TEST_ROWS), labels]).mean(), (expected.argmax(axis=1) == labels).mean()
    check_close("log loss and accuracy", [metrics["test_log_loss"], metrics["test_accuracy"]], [loss, accuracy], 1e-5)
    if accuracy < 0.5:
        raise CheckError(f"the test accuracy is only {accuracy}")
    return f"{count:,} classes, test accuracy {accuracy:.3f}; {runner.describe_model()}"


TASKS = {task.__name__: task for task in (ratings, classes)}


def main() -> None:
    """Prints the cost of each command as a Markdown table, and exits with status 1 if a check fails."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=float, default=1.0)
    parser.add_argument("--only", default=",".join(TASKS))
    parser.add_argument("--cap-mb", type=int, default=1500, help="the memory limit of each process")
    parser.add_argument("--no-kill", dest="kill", action="store_false", help="kill no worker, to compare checksums")
    parser.add_argument("--dunlin", default=str(ROOT / "target" / "release" / "dunlin"))
    parser.add_argument("--minio", default=shutil.which("minio") or str(ROOT / "target" / "minio" / "bin" / "minio"))
    parser.add_argument("--port", type=int, default=0, help="the port of MinIO; the default is any free port")
    parser.add_argument("--data", type=Path, help="a directory that keeps the generated ratings for later runs")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := set(names) - TASKS.keys():
        parser.error(f"unknown task {min(unknown)}; expected {', '.join(TASKS)}")
    for option in ["dunlin", *(["minio"] if "ratings" in names else [])]:
        if not shutil.which(program := getattr(options, option)):
            parser.error(f"{program} is not an executable; pass --{option}")
    if options.size < 0.001:
        parser.error(f"invalid value {options.size} for --size: expected at least 0.001")
    print("| Task | Command | Exit code | Wall time (s) | CPU time (s) | Highest peak RSS (MB) |\n" + "|---" * 6 + "|")
    summaries, has_failed = [], False
    for name in names:
        with tempfile.TemporaryDirectory(prefix="dunlin-capped-") as directory:
            try:
                summaries.append(f"{name}: {TASKS[name](Runner(options, name, Path(directory)))}")
            except CheckError as error:
                summaries.append(f"{name} FAILED: {error}")
                has_failed = True
    print("", *summaries, sep="\n")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
