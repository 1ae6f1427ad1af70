"""Compares `dunlin train mf --from` with a full retrain after 10% of the ratings have arrived.

    python bench/retrain.py DATA_DIR [--dunlin PATH] [--fold N] [-- OPTIONS FOR THE RUNS WITH --from]

DATA_DIR holds `movielens-100k` and `epinions`. The full retrain uses the default settings. Times are medians of three
runs: the CPU time of the whole command, which loads and saves too, and the training time that the command reports.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import resource
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

Lines = list[str]


def read(path: Path) -> Lines:
    """Returns the ratings in a compressed file, without its header."""
    with gzip.open(path, "rt") as file:
        return [line for line in file if line[0].isdigit()]


def splits(data: Path, fold: int) -> Iterator[tuple[str, Lines, Lines]]:
    """Yields the name, the training ratings in order of arrival, and the test ratings of each workload."""
    train, test = (read(data / f"movielens-100k/u{fold}.{part}.gz") for part in ("base", "test"))
    yield "MovieLens 100k, random", random.Random(1).sample(train, len(train)), test
    yield "MovieLens 100k, by time", sorted(train, key=lambda line: int(line.split()[3])), test
    folds = [read(data / f"epinions/ratings.fold{number}.tsv.gz") for number in range(1, 6)]
    test = folds.pop(fold - 1)
    train = [line for lines in folds for line in lines]
    yield "Epinions, random", random.Random(1).sample(train, len(train)), test


def measure(command: list[str], directory: Path, name: str) -> tuple[dict[str, float], float, float]:
    """Returns the metrics, the CPU seconds of the command and its training seconds."""
    cpu, training = [], []
    for repetition in range(3):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        arguments = [*command, "--test=test.tsv", "--exports=off", "--json", f"--out={name}{repetition}"]
        result = json.loads(subprocess.run(arguments, cwd=directory, check=True, capture_output=True).stdout)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
        training.append(result["seconds"])
    return result["metrics"], statistics.median(cpu), statistics.median(training)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("options", nargs="*")
    parser.add_argument("--dunlin", default="dunlin")
    parser.add_argument("--fold", type=int, default=1, choices=range(1, 6))
    arguments = parser.parse_intermixed_args()
    print("| Data | Run | Test RMSE | vs. full | CPU time | vs. full | Training time | vs. full |")
    print("|---|---|--:|--:|--:|--:|--:|--:|")
    for name, train, test in splits(arguments.data, arguments.fold):
        with tempfile.TemporaryDirectory() as path:
            directory, arrived = Path(path), len(train) * 9 // 10
            for file, lines in (("old", train[:arrived]), ("new", train[arrived:]), ("all", train), ("test", test)):
                (directory / f"{file}.tsv").write_text("".join(lines))
            command = [arguments.dunlin, "train", "mf"]
            parent = [*command, "--train=old.tsv", "--exports=off", "--out=parent"]
            subprocess.run(parent, cwd=directory, check=True, capture_output=True)
            full = measure([*command, "--train=all.tsv"], directory, "full")
            update = [*command, "--from=parent", *arguments.options]
            runs = {
                "Full retrain": full,
                "`--from`, new ratings": measure([*update, "--train=new.tsv"], directory, "new"),
                "`--from`, all ratings": measure([*update, "--train=all.tsv"], directory, "all"),
            }
            baseline, unchanged = full[0]["test_rmse"], runs["`--from`, new ratings"][0]["parent_test_rmse"]
            print(f"| {name} | Parent | {unchanged:.4f} | {unchanged / baseline - 1:+.2%} | | | | |")
            for run, (metrics, cpu, training) in runs.items():
                rmse = f"{metrics['test_rmse']:.4f} | {metrics['test_rmse'] / baseline - 1:+.2%}"
                times = f"{cpu:.3f} s | {cpu / full[1]:.2f} | {training:.3f} s | {training / full[2]:.2f}"
                print(f"| | {run} | {rmse} | {times} |", flush=True)


if __name__ == "__main__":
    main()
