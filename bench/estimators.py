"""Compares the `fit` time of Dunlin's and scikit-learn's estimators on arrays, as medians of three alternating trials.

usage: estimators.py DATA [THREADS]

Requires dunlin-ml and scikit-learn. DATA contains a9a, mnist, 20news and kos. `quality` is the estimator's objective
(for LDA, the held-out perplexity) divided by the better of the two values, so 1 is best.
"""

from __future__ import annotations

import gzip
import os
import statistics
import sys
import time
import warnings
from pathlib import Path

THREADS = int(sys.argv[2]) if len(sys.argv) > 2 else 1
for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[name] = str(THREADS)

import numpy as np
import scipy.sparse
import sklearn.cluster
import sklearn.decomposition
import sklearn.linear_model
import sklearn.svm
from sklearn.datasets import load_svmlight_file
from sklearn.metrics import log_loss
from sklearn.preprocessing import label_binarize

import dunlin.sklearn as ours

DATA = Path(sys.argv[1])


def images() -> tuple[np.ndarray, np.ndarray]:
    """Returns MNIST with pixels scaled to [0, 1]."""
    pixels = np.frombuffer(gzip.open(DATA / "mnist/train-images-idx3-ubyte.gz").read(), np.uint8, offset=16)
    labels = np.frombuffer(gzip.open(DATA / "mnist/train-labels-idx1-ubyte.gz").read(), np.uint8, offset=8)
    return pixels.reshape(-1, 784) / np.float32(255), labels.astype(np.int64)


def load_sparse(name: str) -> tuple[scipy.sparse.csr_matrix, np.ndarray]:
    """Loads an SVMlight file with 32-bit indices, which all scikit-learn estimators accept."""
    X, y = load_svmlight_file(str(DATA / name))
    return scipy.sparse.csr_matrix((X.data, X.indices.astype(np.int32), X.indptr.astype(np.int32)), X.shape), y


def logistic(model, X, y) -> float:
    """C Σ loss + ½ |w|²."""
    return model.C * log_loss(y, model.predict_proba(X), normalize=False) + 0.5 * (model.coef_**2).sum()


def svm(model, X, y) -> float:
    """C Σ squared hinge + ½ |w|², where w includes the intercept."""
    signs = 2 * label_binarize(y, classes=model.classes_) - 1
    margins = signs * model.decision_function(X).reshape(len(y), -1)
    return model.C * (np.maximum(0, 1 - margins) ** 2).sum() + 0.5 * (
        (model.coef_**2).sum() + (model.intercept_**2).sum()
    )


def lasso(model, X, y) -> float:
    """½ mean squared error + α |w|₁."""
    return 0.5 * ((y - model.predict(X)) ** 2).mean() + model.alpha * np.abs(model.coef_).sum()


def documents() -> tuple[scipy.sparse.csr_matrix, scipy.sparse.csr_matrix]:
    """Returns the KOS corpus, split into 90% training and 10% test documents."""
    with gzip.open(DATA / "kos/docword.kos.txt.gz", "rt") as file:
        rows, columns, _ = (int(next(file)) for _ in range(3))
        document, word, count = np.loadtxt(file, dtype=np.int64).T
    X = scipy.sparse.csr_matrix((count, (document - 1, word - 1)), (rows, columns))
    order = np.random.default_rng(0).permutation(rows)
    return X[order[rows // 10 :]], X[order[: rows // 10]]


def perplexity(model, X) -> float:
    """Returns the perplexity of half of each document given the other half, for any model with `components_`."""
    words = model.components_ / model.components_.sum(axis=1, keepdims=True)
    prior, total = 1 / len(words), 0.0
    observed, held_out = X.copy(), X.copy()
    observed.data = np.random.default_rng(1).binomial(X.data, 0.5)
    held_out.data = X.data - observed.data
    for row in range(X.shape[0]):
        observed_row, held_out_row = observed[row], held_out[row]
        proportions, likelihoods = np.full(len(words), prior), words[:, observed_row.indices]
        for _ in range(100):
            parts = proportions[:, None] * likelihoods
            proportions = (parts / parts.sum(axis=0)) @ observed_row.data + prior
            proportions /= proportions.sum()
        total += held_out_row.data @ np.log(proportions @ words[:, held_out_row.indices])
    return float(np.exp(-total / held_out.sum()))


def main() -> None:
    """Prints the results as a Markdown table."""
    warnings.simplefilter("ignore")
    census, news, (pixels, digits) = (
        load_sparse("a9a/a9a.train.svm.gz"),
        load_sparse("20news/20news.tfidf.train.svm.gz"),
        images(),
    )
    train_documents, test_documents = documents()
    random = np.random.default_rng(1)
    wide = random.normal(size=(2000, 5000))
    target = wide[:, :20].sum(axis=1) + random.normal(size=2000)
    theirs = sklearn.linear_model
    rows = [
        (
            "LogisticRegression, a9a",
            census,
            logistic,
            ours.LogisticRegression(),
            theirs.LogisticRegression(max_iter=1000),
        ),
        ("LinearSVC, a9a", census, svm, ours.LinearSVC(), sklearn.svm.LinearSVC()),
        (
            "LogisticRegression(C=0.01), MNIST",
            (pixels, digits),
            logistic,
            ours.LogisticRegression(C=0.01),
            theirs.LogisticRegression(C=0.01, max_iter=1000),
        ),
        (
            "LogisticRegression(C=10), 20 Newsgroups",
            news,
            logistic,
            ours.LogisticRegression(C=10),
            theirs.LogisticRegression(C=10, max_iter=1000),
        ),
        ("LinearSVC, 20 Newsgroups", news, svm, ours.LinearSVC(), sklearn.svm.LinearSVC()),
        ("Lasso(0.1), 2,000 x 5,000", (wide, target), lasso, ours.Lasso(0.1), theirs.Lasso(0.1)),
        (
            "KMeans(10), MNIST",
            (pixels, None),
            lambda model, *_: model.inertia_,
            ours.KMeans(10, random_state=0),
            sklearn.cluster.KMeans(10, random_state=0),
        ),
        (
            "NMF(10), MNIST",
            (pixels, None),
            lambda model, *_: model.reconstruction_err_,
            ours.NMF(10, random_state=0),
            sklearn.decomposition.NMF(10, random_state=0),
        ),
        (
            "LatentDirichletAllocation(20), KOS",
            (train_documents, None),
            lambda model, *_: perplexity(model, test_documents),
            ours.LatentDirichletAllocation(20, random_state=0),
            sklearn.decomposition.LatentDirichletAllocation(20, random_state=0),
        ),
    ]
    print(f"| {THREADS} thread | Dunlin | scikit-learn | quality |\n|---|--:|--:|---|")
    for name, (X, y), measure, *models in rows:
        if THREADS > 1:
            models[0].set_params(n_jobs=THREADS)
        seconds = [[], []]
        for _ in range(3):
            for model, times in zip(models, seconds):
                start = time.perf_counter()
                model.fit(X, y)
                times.append(time.perf_counter() - start)
        quality = [measure(model, X, y) for model in models]
        ratios = " and ".join(f"{value / min(quality):.4f}" for value in quality)
        ours_, theirs_ = (statistics.median(times) for times in seconds)
        print(f"| {name} | {ours_:.3f} s | {theirs_:.3f} s | {ratios} |", flush=True)


main()
