"""Constructor arguments of the linear estimators, compared with scikit-learn."""

import inspect

import dunlin.sklearn
import numpy as np
import pytest
import scipy.sparse
import sklearn.linear_model
import sklearn.svm
from sklearn.datasets import load_diabetes, load_iris, make_classification

pytestmark = pytest.mark.filterwarnings("ignore:::sklearn", "error:.*has not converged after")


def classes(name):
    return getattr(dunlin.sklearn, name), getattr(sklearn.svm if name == "LinearSVC" else sklearn.linear_model, name)


def assert_same_model(ours, theirs, tolerance):
    np.testing.assert_allclose(ours.coef_, theirs.coef_, atol=tolerance * np.abs(theirs.coef_).max())
    np.testing.assert_allclose(ours.intercept_, theirs.intercept_, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(
    "name", ["LogisticRegression", "LinearSVC", "Lasso", "ElasticNet", "Ridge", "LinearRegression"]
)
def test_every_default_of_scikit_learn_is_accepted(name):
    ours, theirs = classes(name)
    defaults = {key: value.default for key, value in inspect.signature(theirs).parameters.items()}
    if name == "LogisticRegression":
        defaults.pop("multi_class", None)  # Removed in scikit-learn 1.8.
    X, y = make_classification(100, 5, n_redundant=0, random_state=0)
    assert_same_model(ours(**defaults).fit(X, y), theirs().fit(X, y), 0.03)


@pytest.mark.parametrize("layout", [np.asarray, scipy.sparse.csr_matrix])
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("Lasso", {"positive": True, "selection": "random", "warm_start": True, "random_state": 0}),
        ("Lasso", {"alpha": 0}),
        ("ElasticNet", {"l1_ratio": 0}),
        ("ElasticNet", {"positive": True, "fit_intercept": False}),
        ("Ridge", {"alpha": 30, "solver": "svd"}),
        ("Ridge", {"fit_intercept": False}),
        ("LinearRegression", {}),
        ("LinearRegression", {"positive": True}),
    ],
)
def test_regressors_on_unscaled_weighted_data(name, arguments, layout):
    X, y = load_diabetes(return_X_y=True, scaled=False)
    weights = np.random.default_rng(0).integers(0, 4, len(y))
    ours, theirs = classes(name)
    exact = {} if name == "LinearRegression" else {"tol": 1e-12, "max_iter": 10_000}
    reference = theirs(**arguments, **exact).fit(X, y, weights)
    assert_same_model(ours(**arguments, n_jobs=2).fit(layout(X), y, weights), reference, 1e-4)


@pytest.mark.parametrize(("rows", "levels"), [(300, 8), (20, 40), (1500, 600)])
@pytest.mark.parametrize("name", ["Ridge", "LinearRegression"])
def test_one_hot_columns_get_the_minimum_norm_solution(name, rows, levels):
    random = np.random.default_rng(0)
    X = np.c_[np.eye(levels)[random.integers(levels, size=rows)], random.integers(1900, 2000, (rows, 2))]
    y = X @ random.normal(size=levels + 2) + random.normal(size=rows)
    ours, theirs = classes(name)
    assert_same_model(ours().fit(X, y), theirs().fit(X, y), 1e-3)


def test_least_squares_does_not_fit_the_rounding_of_a_redundant_column():
    random = np.random.default_rng(0)
    X = random.normal(5, 1, (200, 6))
    X[:, 0] = X[:, 1] + X[:, 2]
    y = X.sum(axis=1) + random.normal(size=200)
    ours, theirs = (estimator().fit(X, y) for estimator in classes("LinearRegression"))
    np.testing.assert_allclose(ours.predict(X), theirs.predict(X), atol=1e-4)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("LogisticRegression", {"solver": "newton-cg", "warm_start": True}),
        ("LogisticRegression", {"penalty": None}),
        ("LogisticRegression", {"C": np.inf}),
        ("LogisticRegression", {"solver": "saga", "penalty": "elasticnet", "l1_ratio": 1}),
        ("LogisticRegression", {"solver": "liblinear", "penalty": "l1"}),
        ("LogisticRegression", {"solver": "liblinear", "intercept_scaling": 3, "dual": True}),
        ("LinearSVC", {"dual": False}),
        ("LinearSVC", {"intercept_scaling": 0.1}),
    ],
)
def test_classifiers(name, arguments):
    X, y = make_classification(200, 6, n_redundant=0, weights=[0.8], flip_y=0.1, random_state=0)
    arguments = {"C": 0.1, "random_state": 0} | arguments
    ours, theirs = classes(name)
    assert_same_model(ours(**arguments).fit(X, y), theirs(**arguments, tol=1e-8, max_iter=5000).fit(X, y), 0.03)


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("LogisticRegression", {"l1_ratio": 0.5}, "'l1_ratio'.*'elasticnet' penalty is not supported"),
        ("LogisticRegression", {"l1_ratio": 1}, "'l1' penalty.*OneVsRestClassifier"),
        ("LogisticRegression", {"solver": "adam"}, "'solver' parameter"),
        ("LogisticRegression", {"C": 0}, "'C' parameter"),
        ("LogisticRegression", {"max_iter": 1e4}, "'max_iter' parameter"),
        ("LinearSVC", {"penalty": "l1"}, "'penalty' parameter"),
        ("LinearSVC", {"multi_class": "crammer_singer"}, "'multi_class' parameter"),
        ("Lasso", {"alpha": None}, "'alpha' parameter"),
        ("Ridge", {"alpha": -1}, "'alpha' parameter"),
    ],
)
def test_errors_name_the_scikit_learn_parameter(name, arguments, message):
    with pytest.raises(ValueError, match=message):
        classes(name)[0](**arguments).fit(*load_iris(return_X_y=True))
