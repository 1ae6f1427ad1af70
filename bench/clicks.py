"""Compares the training time of `implicit` with the library of that name, on MovieLens-100k as implicit feedback.

usage: PEERS_VENV/bin/python bench/clicks.py PROGRAM DIRECTORY [TRIALS]

DIRECTORY contains `u1.base.gz` and `u1.test.gz`. Both use one thread, rank 32, 15 iterations and the same objective:
the library weights a count c by alpha * c, and Dunlin by 1 + alpha * c. The library's time is the CPU time of `fit`;
Dunlin's is that of the whole process. The two alternate, with a different seed in each trial.
"""
import gzip
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import numpy as np
import scipy.sparse as sparse
from implicit.als import AlternatingLeastSquares
from implicit.evaluation import ranking_metrics_at_k

RANK, ITERATIONS, ALPHA, PENALTIES = 32, 15, 1, (10, 20)


def clicks(path):
    """Returns pairs of zero-based user and item indices."""
    with gzip.open(path) as file:
        return np.loadtxt(file, dtype=np.int64)[:, :2] - 1


def matrix(pairs, shape):
    return sparse.csr_matrix((np.ones(len(pairs), dtype=np.float32), tuple(pairs.T)), shape=shape)


def run_library(train, test, penalty, seed):
    model = AlternatingLeastSquares(factors=RANK, regularization=penalty, alpha=1 + ALPHA, iterations=ITERATIONS,
                                    num_threads=1, random_state=seed)
    start = time.process_time()
    model.fit(train, show_progress=False)
    seconds = time.process_time() - start
    return seconds, ranking_metrics_at_k(model, train, test, K=10, show_progress=False, num_threads=1)["map"]


def run_dunlin(program, directory, penalty, seed):
    command = [program, "train", "implicit", "--train", f"{directory}/train.tsv", "--quiet", "--seed", str(seed),
             "--epochs", str(ITERATIONS), "--eval-every", str(ITERATIONS), "--workers", "1",
             "--set", f"rank={RANK}", "--set", f"alpha={ALPHA}", "--set", f"regularisation={penalty}"]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    output = subprocess.run([*command, "--test", f"{directory}/test.tsv"], check=True, capture_output=True, text=True).stdout
    return seconds, next(float(line.split()[1]) for line in output.splitlines() if line.startswith("test_map"))


def main():
    program, data = os.path.abspath(sys.argv[1]), sys.argv[2]
    trials = int(sys.argv[3]) if len(sys.argv) > 3 else 3
    pairs = {"train": clicks(f"{data}/u1.base.gz"), "test": clicks(f"{data}/u1.test.gz")}
    shape = tuple(max(int(split[:, side].max()) for split in pairs.values()) + 1 for side in (0, 1))
    train, test = (matrix(split, shape) for split in pairs.values())
    with tempfile.TemporaryDirectory() as directory:
        for name, split in pairs.items():
            np.savetxt(f"{directory}/{name}.tsv", split, fmt="%d", delimiter="\t")
        for penalty in PENALTIES:
            both = [(run_dunlin(program, directory, penalty, seed), run_library(train, test, penalty, seed))
                    for seed in range(1, trials + 1)]
            for side, name in enumerate(["dunlin", "implicit"]):
                seconds, quality = (statistics.median(trial[side][field] for trial in both) for field in (0, 1))
                print(f"regularisation {penalty}  {name:8}  {seconds:.3f} s  MAP at 10 {quality:.4f}")


if __name__ == "__main__":
    main()
