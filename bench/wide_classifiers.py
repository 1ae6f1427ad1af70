"""Compares the solvers of `softmax` and `svm` on 20 Newsgroups with scikit-learn, on one thread.

    python bench/wide_classifiers.py DUNLIN

Every solver stops within 0.1% of the optimum, for which scikit-learn gets the fewest iterations from `ITERATIONS`.
Dunlin runs four lanes, so its times and memory include the exchange between them. Figures are medians of three runs.
"""

import json
import subprocess
import sys
import time
import warnings
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_svmlight_files
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.svm import LinearSVC

DATA = Path(__file__).parent / "../../shared/data/20news"
TRAIN, TEST = (DATA / f"20news.tfidf.{part}.svm.gz" for part in ("train", "test"))
PEERS = {
    "softmax": LogisticRegression(C=10, solver="saga", tol=0, random_state=0),
    "svm": LinearSVC(C=1, tol=1e-12, random_state=0),
}
#: LIBLINEAR penalizes the intercept like a weight.
BIAS = {"softmax": "free", "svm": "true"}
ITERATIONS = (1, 2, 3, 4, 5, 7, 10, 15, 20, 30, 40, 50, 70, 100, 150, 200)
TOLERANCE = 0.001


def run(model: str, solver: str, *flags: str) -> Any:
    """Returns the outcome of a Dunlin run."""
    settings = [f"--set={setting}" for setting in (f"c={PEERS[model].C}", f"bias={BIAS[model]}", f"solver={solver}")]
    command = [sys.argv[1], "train", model, f"--train={TRAIN}", *settings, "--set=tolerance=1e-5", *flags]
    return json.loads(
        subprocess.check_output([*command, "--workers=1", "--lanes=4", "--json", "--quiet"], timeout=1800)
    )


def train(model: str, solver: str, target: float) -> list[float]:
    """Returns the epochs, training seconds, test accuracy and peak megabytes of Dunlin."""
    outcome = run(model, solver, f"--test={TEST}", f"--until=train_objective<={target}")
    if outcome["reason"] != "until":
        raise SystemExit(f"{model} with {solver} did not reach the objective {target}: {outcome['metrics']}")
    return [outcome["epochs"], outcome["seconds"], outcome["metrics"]["test_accuracy"], outcome["peak_rss_mb"]]


def objective(estimator: Any, rows: Any, labels: Any) -> float:
    """Returns the objective of a fitted scikit-learn model."""
    penalty = np.square(estimator.coef_).sum() / 2
    if isinstance(estimator, LinearSVC):
        margins = np.where(labels[:, None] == estimator.classes_, 1, -1) * estimator.decision_function(rows)
        loss = np.square(np.maximum(0, 1 - margins)).sum()
        penalty += np.square(estimator.intercept_).sum() / 2
    else:
        loss = log_loss(labels, estimator.predict_proba(rows), normalize=False)
    return float(estimator.C * loss + penalty)


def limit_iterations(estimator: Any, rows: Any, labels: Any, target: float) -> None:
    """Sets `max_iter` to the fewest iterations that reach `target`."""
    for count in ITERATIONS:
        if objective(estimator.set_params(max_iter=count).fit(rows, labels), rows, labels) <= target:
            return
    raise SystemExit(f"{estimator} did not reach the objective {target}")


def train_peer(estimator: Any, rows: Any, labels: Any, *test: Any) -> list[float]:
    """Returns the epochs, training seconds and test accuracy of scikit-learn."""
    start = time.process_time()
    estimator.fit(rows, labels)
    return [np.max(estimator.n_iter_), time.process_time() - start, estimator.score(*test)]


def main() -> None:
    """Prints the table."""
    if not TRAIN.exists():
        raise SystemExit(f"{TRAIN} is absent; this benchmark needs it")
    warnings.simplefilter("ignore", ConvergenceWarning)
    rows, labels, *test = load_svmlight_files([TRAIN, TEST])
    rows.indices, rows.indptr = rows.indices.astype("int32"), rows.indptr.astype("int32")
    print("model, solver, epochs, seconds, test accuracy, peak MB")
    for name, peer in PEERS.items():
        # The dual objective is a lower bound on the optimum.
        target = (1 + TOLERANCE) * run(name, "pcg")["metrics"]["dual_objective"]
        limit_iterations(peer, rows, labels, target)
        runs = [
            [train(name, "pcg", target), train(name, "plbfgs", target), train_peer(peer, rows, labels, *test)]
            for _ in range(3)
        ]
        for label, *results in zip(["pcg", "plbfgs", "scikit-learn"], *runs, strict=True):
            print(name, label, *(f"{value:.4g}" for value in np.median(results, axis=0)), sep=", ", flush=True)


if __name__ == "__main__":
    main()
