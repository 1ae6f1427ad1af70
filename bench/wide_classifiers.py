"""Compares the solvers of `softmax` and `svm` on 20 Newsgroups with scikit-learn, on one thread.

    python bench/wide_classifiers.py DUNLIN

Dunlin runs four lanes, so its times and memory include the exchange between them. Figures are medians of three runs.
"""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_svmlight_files
from sklearn.linear_model import LogisticRegression
from sklearn.svm import LinearSVC

DATA = Path(__file__).parent / "../../shared/data/20news"
TRAIN, TEST = (DATA / f"20news.tfidf.{part}.svm.gz" for part in ("train", "test"))
PEERS = {"softmax": LogisticRegression(C=10, solver="saga"), "svm": LinearSVC(C=1)}


def train(model: str, solver: str) -> list[float]:
    """Returns the epochs, training seconds, test accuracy and peak megabytes of Dunlin."""
    flags = [f"--train={TRAIN}", f"--test={TEST}", f"--set=c={PEERS[model].C}", f"--set=solver={solver}"]
    command = [sys.argv[1], "train", model, *flags, "--workers=1", "--lanes=4", "--json", "--quiet"]
    outcome = json.loads(subprocess.check_output(command, timeout=1800))
    return [outcome["epochs"], outcome["seconds"], outcome["metrics"]["test_accuracy"], outcome["peak_rss_mb"]]


def train_peer(estimator: Any) -> list[float]:
    """Returns the epochs, training seconds and test accuracy of scikit-learn."""
    rows, labels, test_rows, test_labels = load_svmlight_files([TRAIN, TEST])
    rows.indices, rows.indptr = rows.indices.astype("int32"), rows.indptr.astype("int32")
    start = time.process_time()
    estimator.fit(rows, labels)
    return [np.max(estimator.n_iter_), time.process_time() - start, estimator.score(test_rows, test_labels)]


if __name__ == "__main__":
    if not TRAIN.exists():
        raise SystemExit(f"{TRAIN} is absent; this benchmark needs it")
    print("model, solver, epochs, seconds, test accuracy, peak MB")
    for name, peer in PEERS.items():
        runs = [[train(name, "pcg"), train(name, "plbfgs"), train_peer(peer)] for _ in range(3)]
        for label, *results in zip(["pcg", "plbfgs", "scikit-learn"], *runs, strict=True):
            print(name, label, *(f"{value:.4g}" for value in np.median(results, axis=0)), sep=", ", flush=True)
