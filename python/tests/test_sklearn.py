"""The estimators, compared with their scikit-learn counterparts."""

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

ESTIMATORS = [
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


def expected_failures(estimator: Any) -> dict[str, str]:
    """Returns the checks that scikit-learn's own KMeans also fails."""
    checks = [f"check_sample_weight_equivalence_on_{kind}_data" for kind in ("dense", "sparse")]
    reason = "weighted initialization draws different centers than initialization on repeated rows"
    return dict.fromkeys(checks, reason) if isinstance(estimator, KMeans) else {}


@parametrize_with_checks(ESTIMATORS, expected_failed_checks=expected_failures)
def test_scikit_learn_estimator_checks(estimator: Any, check: Any) -> None:
    check(estimator)


def assert_close(ours: Any, theirs: Any, fraction: Any = 0.01) -> None:
    """Asserts equality within a fraction of the largest reference value, 1% by default."""
    np.testing.assert_allclose(ours, theirs, atol=fraction * np.abs(theirs).max(), rtol=0)


def data(name: Any, scaled: Any = True) -> Any:
    """Loads one of scikit-learn's datasets."""
    X, y = getattr(datasets, f"load_{name}")(return_X_y=True)
    return (StandardScaler().fit_transform(X) if scaled else X), y


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "digits"])
@pytest.mark.parametrize("C", [0.01, 1.0])
def test_logistic_regression(name: Any, C: Any) -> None:
    X, y = data(name)
    ours = LogisticRegression(C=C).fit(X, y)
    theirs = sklearn.linear_model.LogisticRegression(C=C, tol=1e-8, max_iter=10_000).fit(X, y)
    assert_close(ours.coef_, theirs.coef_)
    assert_close(ours.intercept_, theirs.intercept_)
    assert_close(ours.predict_proba(X), theirs.predict_proba(X))
    np.testing.assert_array_equal(ours.classes_, theirs.classes_)


@pytest.mark.parametrize("fit_intercept", [True, False])
def test_large_feature_offsets_do_not_change_the_fit(fit_intercept: Any) -> None:
    X, y = data("breast_cancer")
    shifted = X + np.linspace(-1e3, 1e3, X.shape[1]) * fit_intercept
    ours = LogisticRegression(fit_intercept=fit_intercept).fit(shifted, y)
    theirs = sklearn.linear_model.LogisticRegression(fit_intercept=fit_intercept, tol=1e-8, max_iter=10_000).fit(X, y)
    assert_close(ours.coef_, theirs.coef_)
    assert_close(ours.decision_function(shifted), theirs.decision_function(X))


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer"])
@pytest.mark.parametrize("fit_intercept", [True, False])
def test_linear_svc(name: Any, fit_intercept: Any) -> None:
    X, y = data(name)
    ours = LinearSVC(C=0.1, fit_intercept=fit_intercept).fit(X, y)
    theirs = sklearn.svm.LinearSVC(C=0.1, fit_intercept=fit_intercept, tol=1e-8, max_iter=100_000).fit(X, y)
    assert_close(ours.coef_, theirs.coef_)
    assert_close(ours.decision_function(X), theirs.decision_function(X))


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
        assert_close(ours.coef_, theirs.coef_)
        assert_close(ours.predict(X), theirs.predict(X))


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


def test_sparse_multithreaded_fit_matches_dense_fit() -> None:
    X, y = data("digits", scaled=False)
    X = X / 16.0
    dense = LogisticRegression().fit(X, y)
    assert_close(LogisticRegression(n_jobs=2).fit(scipy.sparse.csr_matrix(X), y).coef_, dense.coef_)


def random_weights(y: Any) -> Any:
    """Returns random sample weights, including zeros and values above 1."""
    return np.random.default_rng(4).choice([0.0, 0.5, 1.0, 2.5], len(y))


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer"])
@pytest.mark.parametrize("class_weight", [None, "balanced", {0: 3.0, 1: 0.5}])
def test_classifiers_honor_weights(name: Any, class_weight: Any) -> None:
    X, y = data(name)
    weights = random_weights(y)
    for ours, theirs in [
        (
            LogisticRegression(C=0.5, tol=1e-5),
            sklearn.linear_model.LogisticRegression(C=0.5, tol=1e-8, max_iter=10_000),
        ),
        (LinearSVC(C=0.1), sklearn.svm.LinearSVC(C=0.1, tol=1e-8, max_iter=100_000)),
    ]:
        if isinstance(ours, LinearSVC) and class_weight is not None and name != "breast_cancer":
            continue  # scikit-learn's one-vs-rest does not apply class weights to the negative rows.
        for model in (ours, theirs):
            model.set_params(class_weight=class_weight).fit(X, y, sample_weight=weights)
        assert_close(ours.coef_, theirs.coef_)
        assert_close(ours.decision_function(X), theirs.decision_function(X))
        np.testing.assert_allclose(ours.score(X, y, weights), theirs.score(X, y, weights), atol=0.01)


@pytest.mark.parametrize("fit_intercept", [True, False])
def test_regressors_honor_weights(fit_intercept: Any) -> None:
    X, y = data("diabetes", scaled=False)
    mostly_zero = np.where(X > 0.02, 10 * X, 0.0)
    weights = random_weights(y)
    for theirs, ours in [
        (sklearn.linear_model.Lasso(0.1, tol=1e-8), Lasso(0.1)),
        (sklearn.linear_model.ElasticNet(0.1, l1_ratio=0.3, tol=1e-8), ElasticNet(0.1, l1_ratio=0.3)),
    ]:
        for model in (ours, theirs):
            model.set_params(fit_intercept=fit_intercept).fit(mostly_zero, y, sample_weight=weights)
        assert_close(ours.coef_, theirs.coef_)
        assert_close(ours.predict(mostly_zero), theirs.predict(mostly_zero))
        assert_close(ours.fit(scipy.sparse.csr_matrix(mostly_zero), y, sample_weight=weights).coef_, theirs.coef_)


def test_kmeans_honors_weights() -> None:
    X, y = data("iris", scaled=False)
    weights = random_weights(y)
    ours = KMeans(3, n_init=10, random_state=0).fit(X, sample_weight=weights)
    theirs = sklearn.cluster.KMeans(3, n_init=10, random_state=0).fit(X, sample_weight=weights)
    np.testing.assert_allclose(ours.inertia_, theirs.inertia_, rtol=1e-4)
    np.testing.assert_allclose(ours.score(X, sample_weight=weights), -ours.inertia_, rtol=1e-6)
    assert len(ours.labels_) == len(X)


def test_lda_matches_scikit_learn() -> None:
    random = np.random.default_rng(2)
    topics = random.dirichlet(np.full(300, 0.05), 5)
    proportions = random.dirichlet(np.full(5, 0.2), 400)
    X = np.array([random.multinomial(80, fraction @ topics) for fraction in proportions])
    train, test = X[:300], X[300:]
    ours = LatentDirichletAllocation(5, random_state=0).fit(scipy.sparse.csr_matrix(train))
    theirs = sklearn.decomposition.LatentDirichletAllocation(5, random_state=0, max_iter=50).fit(train)
    found = ours.transform(test)
    np.testing.assert_allclose(found.sum(axis=1), 1.0)
    assert ours.components_.shape == (5, 300)

    def log_likelihood(model: Any) -> Any:
        """Returns the log-likelihood per test token, using the topic proportions that the model infers."""
        words = model.components_ / model.components_.sum(axis=1, keepdims=True)
        return (test * np.log(model.transform(test) @ words)).sum() / test.sum()

    assert log_likelihood(ours) > log_likelihood(theirs) - 0.02
    best = np.exp(-(test * np.log(proportions[300:] @ topics + 1e-300)).sum() / test.sum())
    assert best < ours.perplexity(test) < 1.5 * best
    np.testing.assert_allclose(ours.score(test), -np.log(ours.perplexity(test)))
    with pytest.raises(ValueError, match="expected an integer"):
        ours.fit(train / 2)


def test_kmeans_warns_about_too_few_distinct_rows() -> None:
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


def test_edited_centers_and_components_are_not_ignored() -> None:
    X = datasets.load_iris().data
    ours, theirs = KMeans(3, random_state=0).fit(X), sklearn.cluster.KMeans(3, random_state=0).fit(X)
    ours.cluster_centers_[:] = theirs.cluster_centers_[:] = X[[100, 0, 50]] + 0.013
    np.testing.assert_array_equal(ours.predict(X), theirs.predict(X))
    assert ours.score(X) == pytest.approx(theirs.score(X))
    nmf = NMF(2, tol=0.01, random_state=0).fit(X)
    nmf.components_ /= nmf.components_.sum(axis=1, keepdims=True)
    with pytest.raises(ValueError, match="components_ has changed"):
        nmf.transform(X)
