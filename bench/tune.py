"""Compares `dunlin.tune` with scikit-learn's `GridSearchCV` on five public tables.

Usage: OMP_NUM_THREADS=1 python bench/tune.py [--data ../shared/data] [--repeats 3]

Both start from the same arrays, minimize the log loss of a logistic regression over seven values of C, refit the winner
on all training rows and are scored on the same test rows. `GridSearchCV` standardizes the features and uses its default
five folds. Dunlin uses its defaults, so it searches C both with and without standardization, skips values beyond the
minimum, and cross-validates only small tables. Times are medians of CPU time.
"""

import argparse
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dunlin
import numpy as np
from sklearn.datasets import load_breast_cancer, load_svmlight_files
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score, log_loss
from sklearn.model_selection import GridSearchCV, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler


def tables(data: Path) -> Iterator[tuple[str, Any, Any, Any, Any]]:
    """Yields the name, training features and labels, and test features and labels of each table."""
    X, y = load_breast_cancer(return_X_y=True)
    X, X_test, y, y_test = train_test_split(X, y, stratify=y, random_state=0)
    yield "breast cancer", X, y, X_test, y_test
    for name in ("satimage", "letter", "a9a", "ijcnn1"):
        X, y, X_test, y_test = load_svmlight_files(
            [data / name / f"{name}.{part}.svm.gz" for part in ("train", "test")]
        )
        yield name, X.toarray(), y.astype(int), X_test.toarray(), y_test.astype(int)


def tune(X: Any, y: Any) -> Callable[[Any], Any]:
    """Returns the function that predicts probabilities after `dunlin.tune`."""
    return dunlin.tune("logistic" if len(set(y)) == 2 else "softmax", (X, y)).model.predict


def grid_search(X: Any, y: Any) -> Any:
    """Returns the function that predicts probabilities after `GridSearchCV`."""
    pipeline = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    grid = {"logisticregression__C": np.logspace(-3, 3, 7)}
    return GridSearchCV(pipeline, grid, scoring="neg_log_loss").fit(X, y).predict_proba


def main() -> None:
    """Prints a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=Path("../shared/data"))
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    print("| Table | Accuracy | Peer | Log loss | Peer | CPU seconds | Peer | Ratio |\n|---" + "|--:" * 7 + "|")
    for name, X, y, X_test, y_test in tables(arguments.data):
        times: dict[Any, list[float]] = {tune: [], grid_search: []}
        probabilities = {}
        for search in [tune, grid_search] * arguments.repeats:
            start = time.process_time()
            predict = search(X, y)
            times[search].append(time.process_time() - start)
            probabilities[search] = predict(X_test)
        accuracies = [accuracy_score(y_test, np.unique(y)[p.argmax(axis=1)]) for p in probabilities.values()]
        losses = [log_loss(y_test, p) for p in probabilities.values()]
        ours, peer = map(statistics.median, times.values())
        cells = [name, *(f"{value:.4f}" for value in accuracies + losses), f"{ours:.2f}", f"{peer:.2f}"]
        print(f"| {' | '.join(cells)} | {ours / peer:.2f} |", flush=True)


if __name__ == "__main__":
    main()
