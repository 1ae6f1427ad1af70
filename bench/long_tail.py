"""Measures `implicit` on a catalog of mostly rare items, beside the library of that name.

usage: PEERS_VENV/bin/python bench/long_tail.py DUNLIN EPINIONS [--repeat 3]

EPINIONS is a directory with `ratings.fold1.tsv.gz` to `ratings.fold5.tsv.gz`, whose last fold is the test data.
Every pair counts once. Both programs minimize the same objective on one thread. Dunlin's times are the CPU times of
whole commands, summed over their processes, and the library's are those of `fit` and `recommend`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
from implicit.als import AlternatingLeastSquares
from implicit.evaluation import ndcg_at_k
from scipy import sparse
from threadpoolctl import threadpool_limits

RANK, EPOCHS, ALPHA, PENALTY = 32, 15, 1, 4

#: The figures of one run, by task and then by column.
Figures = dict[str, dict[str, float]]


def read_pairs(directory: Path) -> tuple[np.ndarray, np.ndarray]:
    """Returns the distinct training pairs, and the other test pairs of known users and items, with consecutive IDs."""
    folds = [np.loadtxt(directory / f"ratings.fold{fold}.tsv.gz", dtype=np.int64)[:, :2] for fold in range(1, 6)]
    train, test = np.unique(np.concatenate(folds[:4]), axis=0), np.unique(folds[4], axis=0)
    test = test[~np.isin(test @ [1 << 32, 1], train @ [1 << 32, 1])]
    for side in (0, 1):
        ids, train[:, side] = np.unique(train[:, side], return_inverse=True)
        test = test[np.isin(test[:, side], ids)]
        test[:, side] = np.searchsorted(ids, test[:, side])
    return train, test


def run_library(train: np.ndarray, test: np.ndarray, seed: int) -> Figures:
    """Trains with the library, and recommends ten items to every user."""
    shape = tuple(train.max(axis=0) + 1)
    seen, held_out = (
        sparse.csr_matrix((np.ones(len(pairs), np.float32), tuple(pairs.T)), shape) for pairs in (train, test)
    )
    with threadpool_limits(1):
        model = AlternatingLeastSquares(RANK, PENALTY, 1 + ALPHA, iterations=EPOCHS, num_threads=1, random_state=seed)
        start = time.process_time()
        model.fit(seen, show_progress=False)
        trained = time.process_time()
        model.recommend(np.arange(shape[0]), seen)
        seconds = time.process_time() - trained
        ndcg = ndcg_at_k(model, seen, held_out, show_progress=False)
    return {"library: fit": {"seconds": trained - start, "ndcg": ndcg}, "library: recommend": {"seconds": seconds}}


def run_timed(command: list[str], directory: Path) -> tuple[float, str]:
    """Returns the CPU seconds of a command and its child processes, and its output."""
    before = os.times()
    output = subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system, output


def run_dunlin(dunlin: str, directory: Path, seed: int) -> Figures:
    """Trains in each configuration, and recommends ten items to every user."""
    settings = [f"--set=rank={RANK}", f"--set=alpha={ALPHA}", f"--set=regularisation={PENALTY}"]
    train = [dunlin, "train", "implicit", "--train=train.tsv", f"--epochs={EPOCHS}", f"--seed={seed}", *settings]
    processes = ["--workers=4", "--cluster=processes"]
    configurations = {
        "one process": ["--workers=1"],
        "one process, with test data": ["--workers=1", "--test=test.tsv"],
        "four processes": processes,
        "four processes, unsharded": [*processes, "--set=shard_features=false"],
    }
    figures = {}
    for index, (name, flags) in enumerate(configurations.items()):
        run = f"run-{seed}-{index}"
        seconds, output = run_timed([*train, *flags, "--exports=off", f"--out={run}", "--json"], directory)
        outcome, evaluation = json.loads(output), run_timed([dunlin, "eval", run, "test.tsv", "--json"], directory)[1]
        figures[f"dunlin: {name}"] = {
            "seconds": seconds,
            "ndcg": json.loads(evaluation)["metrics"]["test_ndcg"],
            "evaluation / training": outcome["evaluation_seconds"] / outcome["seconds"],
            "largest process, MB": max(outcome["peak_rss_mb_per_process"]),
            "sent, MB": outcome["bytes_sent"] / 1e6,
        }
    figures["dunlin: recommend"] = {"seconds": run_timed([dunlin, "recommend", f"run-{seed}-0", "--all"], directory)[0]}
    return figures


def main() -> None:
    """Prints the medians of alternating runs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dunlin", type=Path)
    parser.add_argument("epinions", type=Path)
    parser.add_argument("--repeat", type=int, default=3)
    args = parser.parse_args()
    if not args.epinions.is_dir():
        raise SystemExit(f"{args.epinions} is absent; this benchmark needs it")
    train, test = read_pairs(args.epinions)
    runs: defaultdict[str, list[dict[str, float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as name:
        for file, pairs in {"train.tsv": train, "test.tsv": test}.items():
            np.savetxt(Path(name, file), pairs, "%d", "\t")
        for seed in range(1, args.repeat + 1):
            figures = run_dunlin(str(args.dunlin.resolve()), Path(name), seed) | run_library(train, test, seed)
            for task, values in figures.items():
                runs[task].append(values)
    print(f"{len(train)} pairs of {train[:, 0].max() + 1} users and {train[:, 1].max() + 1} items")
    for task, rows in runs.items():
        print(task, *(f"{key} {statistics.median(row[key] for row in rows):.4g}" for key in rows[0]), sep="; ")


if __name__ == "__main__":
    main()
