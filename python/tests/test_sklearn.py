"""Estimators beside scikit-learn's own."""

from typing import Any

import numpy as np
import pytest
import scipy.sparse
import sklearn.cluster
import sklearn.decomposition
import sklearn.linear_model
import sklearn.svm
from dunlin.sklearn import (
    NMF,
    ElasticNet,
    KMeans,
    Lasso,
    LatentDirichletAllocation,
    LinearRegression,
    LinearSVC,
    LogisticRegression,
    Ridge,
)
from sklearn import datasets
from sklearn.exceptions import ConvergenceWarning
from sklearn.preprocessing import StandardScaler
from sklearn.utils.estimator_checks import parametrize_with_checks

ALL = [
    LogisticRegression(),
    LinearSVC(),
    Lasso(),
    ElasticNet(),
    Ridge(),
    LinearRegression(),
    KMeans(),
    NMF(),
    LatentDirichletAllocation(),
]


def beside_chance(estimator: Any) -> dict[str, str]:
    """Checks that scikit-learn's own KMeans fails too."""
    checks = [f"check_sample_weight_equivalence_on_{kind}_data" for kind in ("dense", "sparse")]
    reason = "a start is drawn by weight, and is another one than among copies"
    return dict.fromkeys(checks, reason) if isinstance(estimator, KMeans) else {}


@parametrize_with_checks(ALL, expected_failed_checks=beside_chance)
def test_scikit_learn_finds_no_fault(estimator: Any, check: Any) -> None:
    check(estimator)


def near(ours: Any, theirs: Any, share: Any = 0.01) -> None:
    """Within 1 % of the largest number."""
    np.testing.assert_allclose(ours, theirs, atol=share * np.abs(theirs).max(), rtol=0)


def data(name: Any, scaled: Any = True) -> Any:
    """One of scikit-learn's own data sets."""
    X, y = getattr(datasets, f"load_{name}")(return_X_y=True)
    return (StandardScaler().fit_transform(X) if scaled else X), y


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "digits"])
@pytest.mark.parametrize("C", [0.01, 1.0])
def test_logistic_regression(name: Any, C: Any) -> None:
    X, y = data(name)
    ours = LogisticRegression(C=C).fit(X, y)
    theirs = sklearn.linear_model.LogisticRegression(C=C, tol=1e-8, max_iter=10_000).fit(X, y)
    near(ours.coef_, theirs.coef_)
    near(ours.intercept_, theirs.intercept_)
    near(ours.predict_proba(X), theirs.predict_proba(X))
    np.testing.assert_array_equal(ours.classes_, theirs.classes_)


@pytest.mark.parametrize("fit_intercept", [True, False])
def test_columns_far_from_zero_do_no_harm(fit_intercept: Any) -> None:
    X, y = data("breast_cancer")
    far = X + np.linspace(-1e3, 1e3, X.shape[1]) * fit_intercept
    ours = LogisticRegression(fit_intercept=fit_intercept).fit(far, y)
    theirs = sklearn.linear_model.LogisticRegression(fit_intercept=fit_intercept, tol=1e-8, max_iter=10_000).fit(X, y)
    near(ours.coef_, theirs.coef_)
    near(ours.decision_function(far), theirs.decision_function(X))


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer"])
@pytest.mark.parametrize("fit_intercept", [True, False])
def test_linear_svc(name: Any, fit_intercept: Any) -> None:
    X, y = data(name)
    ours = LinearSVC(C=0.1, fit_intercept=fit_intercept).fit(X, y)
    theirs = sklearn.svm.LinearSVC(C=0.1, fit_intercept=fit_intercept, tol=1e-8, max_iter=100_000).fit(X, y)
    near(ours.coef_, theirs.coef_)
    near(ours.decision_function(X), theirs.decision_function(X))


@pytest.mark.parametrize("alpha", [0.1, 1.0, 10.0])
@pytest.mark.parametrize("scaled", [True, False])
def test_lasso_and_elastic_net(alpha: Any, scaled: Any) -> None:
    X, y = data("diabetes", scaled)
    for ours, theirs in [
        (Lasso(alpha), sklearn.linear_model.Lasso(alpha, tol=1e-8)),
        (ElasticNet(alpha, l1_ratio=0.3), sklearn.linear_model.ElasticNet(alpha, l1_ratio=0.3, tol=1e-8)),
    ]:
        ours.fit(X, y)
        theirs.fit(X, y)
        near(ours.coef_, theirs.coef_)
        near(ours.predict(X), theirs.predict(X))


@pytest.mark.parametrize(("name", "clusters"), [("iris", 3), ("digits", 10)])
def test_kmeans(name: str, clusters: int) -> None:
    X, _ = data(name, scaled=False)
    ours = KMeans(clusters, n_init=10, random_state=0).fit(X)
    theirs = sklearn.cluster.KMeans(clusters, n_init=10, random_state=0).fit(X)
    assert ours.inertia_ < 1.01 * theirs.inertia_
    distances = ours.transform(X)
    np.testing.assert_array_equal(distances.argmin(axis=1), ours.labels_)
    np.testing.assert_allclose((distances.min(axis=1) ** 2).sum(), ours.inertia_, rtol=1e-5)
    np.testing.assert_allclose(ours.score(X), -ours.inertia_, rtol=1e-6)


def test_nmf() -> None:
    X, _ = data("digits", scaled=False)
    ours = NMF(10, random_state=0, tol=1e-5, max_iter=500)
    weights = ours.fit_transform(X)
    theirs = sklearn.decomposition.NMF(10, random_state=0, init="nndsvda", tol=1e-5, max_iter=2000).fit(X)
    assert ours.reconstruction_err_ < 1.01 * theirs.reconstruction_err_
    np.testing.assert_allclose(np.linalg.norm(X - ours.inverse_transform(weights)), ours.reconstruction_err_, rtol=1e-6)
    sparse = NMF(10, random_state=0, tol=1e-5, max_iter=500).fit(scipy.sparse.csr_matrix(X))
    np.testing.assert_allclose(sparse.reconstruction_err_, ours.reconstruction_err_, rtol=1e-3)


def test_sparse_rows_and_several_threads_change_little() -> None:
    X, y = data("digits", scaled=False)
    X = X / 16.0
    dense = LogisticRegression().fit(X, y)
    near(LogisticRegression(n_jobs=2).fit(scipy.sparse.csr_matrix(X), y).coef_, dense.coef_)


def weights_of(y: Any) -> Any:
    """Of some rows none, of others more than one."""
    return np.random.default_rng(4).choice([0.0, 0.5, 1.0, 2.5], len(y))


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer"])
@pytest.mark.parametrize("class_weight", [None, "balanced", {0: 3.0, 1: 0.5}])
def test_classifiers_heed_weights(name: Any, class_weight: Any) -> None:
    X, y = data(name)
    weights = weights_of(y)
    for ours, theirs in [
        (
            LogisticRegression(C=0.5, tol=1e-5),
            sklearn.linear_model.LogisticRegression(C=0.5, tol=1e-8, max_iter=10_000),
        ),
        (LinearSVC(C=0.1), sklearn.svm.LinearSVC(C=0.1, tol=1e-8, max_iter=100_000)),
    ]:
        if isinstance(ours, LinearSVC) and class_weight is not None and name != "breast_cancer":
            continue  # there rows of the other classes count as if there were no weights of classes
        for model in (ours, theirs):
            model.set_params(class_weight=class_weight).fit(X, y, sample_weight=weights)
        near(ours.coef_, theirs.coef_)
        near(ours.decision_function(X), theirs.decision_function(X))
        np.testing.assert_allclose(ours.score(X, y, weights), theirs.score(X, y, weights), atol=0.01)


@pytest.mark.parametrize("fit_intercept", [True, False])
def test_regressions_heed_weights(fit_intercept: Any) -> None:
    X, y = data("diabetes", scaled=False)
    few = np.where(X > 0.02, 10 * X, 0.0)
    weights = weights_of(y)
    for theirs, ours in [
        (sklearn.linear_model.Lasso(0.1, tol=1e-8), Lasso(0.1)),
        (sklearn.linear_model.ElasticNet(0.1, l1_ratio=0.3, tol=1e-8), ElasticNet(0.1, l1_ratio=0.3)),
    ]:
        for model in (ours, theirs):
            model.set_params(fit_intercept=fit_intercept).fit(few, y, sample_weight=weights)
        near(ours.coef_, theirs.coef_)
        near(ours.predict(few), theirs.predict(few))
        near(ours.fit(scipy.sparse.csr_matrix(few), y, sample_weight=weights).coef_, theirs.coef_)


def test_clusters_heed_weights() -> None:
    X, y = data("iris", scaled=False)
    weights = weights_of(y)
    ours = KMeans(3, n_init=10, random_state=0).fit(X, sample_weight=weights)
    theirs = sklearn.cluster.KMeans(3, n_init=10, random_state=0).fit(X, sample_weight=weights)
    np.testing.assert_allclose(ours.inertia_, theirs.inertia_, rtol=1e-4)
    np.testing.assert_allclose(ours.score(X, sample_weight=weights), -ours.inertia_, rtol=1e-6)
    assert len(ours.labels_) == len(X)


def test_topics_are_as_good_as_those_of_scikit_learn() -> None:
    random = np.random.default_rng(2)
    topics = random.dirichlet(np.full(300, 0.05), 5)
    shares = random.dirichlet(np.full(5, 0.2), 400)
    X = np.array([random.multinomial(80, share @ topics) for share in shares])
    train, test = X[:300], X[300:]
    ours = LatentDirichletAllocation(5, random_state=0).fit(scipy.sparse.csr_matrix(train))
    theirs = sklearn.decomposition.LatentDirichletAllocation(5, random_state=0, max_iter=50).fit(train)
    found = ours.transform(test)
    np.testing.assert_allclose(found.sum(axis=1), 1.0)
    assert ours.components_.shape == (5, 300)

    def guessed(model: Any) -> Any:
        """Log-likelihood of the test documents under the topics, with the shares that the model finds."""
        words = model.components_ / model.components_.sum(axis=1, keepdims=True)
        return (test * np.log(model.transform(test) @ words)).sum() / test.sum()

    assert guessed(ours) > guessed(theirs) - 0.02
    best = np.exp(-(test * np.log(shares[300:] @ topics + 1e-300)).sum() / test.sum())
    assert best < ours.perplexity(test) < 1.5 * best
    np.testing.assert_allclose(ours.score(test), -np.log(ours.perplexity(test)))
    with pytest.raises(ValueError, match="whole numbers"):
        ours.fit(train / 2)


def test_fewer_different_rows_than_clusters_are_told() -> None:
    X = np.repeat(np.eye(3), 4, axis=0)
    for rows in [X, scipy.sparse.csr_matrix(X)]:
        with pytest.warns(ConvergenceWarning, match="n_clusters=5"):
            model = KMeans(5, random_state=0).fit(rows)
        assert model.cluster_centers_.shape == (5, 3)


def test_lasso_learns_targets_that_are_far_from_zero() -> None:
    X = np.random.default_rng(0).normal(size=(200, 4))
    model = Lasso(1e-4).fit(X, X @ [1, 2, 0, -3] + 1.7e9)
    assert model.coef_ == pytest.approx([1, 2, 0, -3], abs=1e-3)
    assert model.intercept_ == pytest.approx(1.7e9, abs=1e-3)
