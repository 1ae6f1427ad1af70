"""Regression with default settings, compared with scikit-learn and closed forms."""

import subprocess
from typing import Any

import dunlin
import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn.datasets import load_diabetes
from sklearn.linear_model import Lasso, LassoCV, LinearRegression, Ridge, RidgeCV
from sklearn.model_selection import LeaveOneOut, cross_val_predict
from sklearn.preprocessing import StandardScaler

NUMERIC = 4


def rmse(predicted, expected):
    return np.sqrt(np.mean((predicted - expected) ** 2))


def trips() -> tuple[np.ndarray, np.ndarray]:
    """Returns start and end times that span a year, and a multiple of their difference with unit noise."""
    random = np.random.default_rng(0)
    # Multiples of 128 s are exact in single precision.
    start = 128.0 * (13_300_000 + random.integers(0, 250_000, 5000))
    duration = 128.0 * random.integers(1, 200, 5000)
    return np.c_[start, start + duration], 4 * duration + random.normal(size=5000)


def houses(rows, categories):
    """Returns prices with a parcel ID, features in mixed units, and one-hot columns with rare levels."""
    random = np.random.default_rng(0)
    numeric = random.normal([7e8, 1e4, 1970, 0.5], [2e8, 3e3, 30, 0.01], (rows, NUMERIC))
    levels = [np.eye(10)[random.geometric(0.35, rows).clip(max=10) - 1] for _ in range(categories)]
    effects = random.normal(0, 8e3, 10 * categories) * (random.random(10 * categories) < 0.3)
    X = np.hstack([numeric, *levels])
    return X, X @ np.r_[0, 10, 900, 2e6, effects] + random.normal(0, 1e4, rows)


@pytest.mark.parametrize(("categories", "lanes"), [(0, 1), (20, 1), (20, 4), (55, 3)])
@pytest.mark.parametrize("l1_ratio", [1, 0])
def test_the_default_penalty_matches_a_cross_validated_pipeline(categories, lanes, l1_ratio):
    X, y = houses(3000, categories)
    model = dunlin.train("lasso", (X[:800], y[:800]), lanes=lanes, set={"l1_ratio": l1_ratio})
    assert model.reason == "converged"
    scaled = np.c_[StandardScaler().fit_transform(X[:, :NUMERIC]), X[:, NUMERIC:]]
    reference = (LassoCV(tol=1e-3) if l1_ratio else RidgeCV(np.logspace(-3, 4, 30))).fit(scaled[:800], y[:800])
    assert rmse(model.predict(X[800:]), y[800:]) < 1.03 * rmse(reference.predict(scaled[800:]), y[800:])


def test_cross_validation_ends_soon_after_the_best_penalty():
    """With many rare categories, weak penalties raise the held-out error only slightly, but take most of the passes."""
    X, y = houses(4000, 55)
    model = dunlin.train("lasso", (X, y))
    assert model.reason == "converged"
    assert model.metrics["cv_rmse"] < 1.1 * 1e4  # The noise has a standard deviation of 1e4.
    assert model.epochs < 60


@pytest.mark.parametrize("columns", [2, 600])
def test_the_reported_error_is_that_of_held_out_rows(columns):
    X = np.linspace(0, 9, 5)[:, None] + np.random.default_rng(0).normal(size=(5, columns))
    y = np.array([1.0, 3, 2, 5, 6])
    metrics = dunlin.train("lasso", (X, y), set={"l1_ratio": 0, "standardise": False}).metrics
    held_out = cross_val_predict(Ridge(4 * metrics["lambda"]), X, y, cv=LeaveOneOut())  # Five folds of one row.
    assert metrics["cv_rmse"] == pytest.approx(rmse(held_out, y), rel=0.01)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"lanes": 3, "workers": 2},
        {"blocks": 4},
        # The cross-validation precedes the first epoch.
        pytest.param({"set": {"path": 2}, "epochs": 1}, marks=pytest.mark.filterwarnings("ignore:.*did not converge")),
    ],
)
@pytest.mark.parametrize("is_sparse", [False, True])
def test_the_reported_error_is_accurate_if_two_large_terms_cancel(options: dict[str, Any], is_sparse: bool) -> None:
    X, y = trips()
    expected = rmse(cross_val_predict(LinearRegression(), np.diff(X), y, cv=5), y)
    model = dunlin.train("lasso", (sparse.csr_matrix(X) if is_sparse else X, y), **options)
    assert model.metrics["cv_rmse"] == pytest.approx(expected, rel=2e-3)


@pytest.mark.parametrize("seed", range(6))
def test_the_reported_error_is_accurate_beside_irrelevant_columns_whose_signs_keep_changing(seed: int) -> None:
    random = np.random.default_rng(seed)
    X = random.normal(size=(2000, 8)).astype(np.float32)
    twin = (X[:, 0] + 1e-4 * random.normal(size=2000)).astype(np.float32)
    X = np.c_[X, twin].astype(np.float64)
    y = 1e4 * (X[:, 8] - X[:, 0]) + X[:, 1] + 0.1 * random.normal(size=2000)
    expected = rmse(cross_val_predict(LinearRegression(), np.c_[X[:, :8], X[:, 8] - X[:, 0]], y, cv=5), y)
    assert dunlin.train("lasso", (X, y)).metrics["cv_rmse"] == pytest.approx(expected, rel=0.03)


def test_the_reported_error_of_weighted_rows_is_accurate_if_two_large_terms_cancel() -> None:
    (X, y), weights = trips(), 1.0 + np.arange(5000) % 3
    held_out = cross_val_predict(LinearRegression(), np.diff(X), y, cv=5, params={"sample_weight": weights})
    expected = np.average((held_out - y) ** 2, weights=weights) ** 0.5
    assert dunlin.train("lasso", (X, y, weights)).metrics["cv_rmse"] == pytest.approx(expected, rel=2e-3)


@pytest.mark.parametrize(("row", "weight"), [(77, 100), (5, 1e4), (0, 1e6), (0, 1e16)])
def test_one_heavy_row_does_not_choose_the_penalty(row, weight):
    X, y = load_diabetes(return_X_y=True)
    weights = np.where(np.arange(len(y)) == row, weight, 1)
    model = dunlin.train("lasso", (X, y, weights), set={"standardise": False})
    expected = LassoCV().fit(X, y, weights.clip(max=1e6))  # It does not converge with larger weights.
    assert rmse(model.predict(X), y) < 1.02 * rmse(expected.predict(X), y)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"strategy": "bsp"},
        {"strategy": "scheduled"},
        {"strategy": "ssp:1"},
        {"set": {"path": 5}},
        {"set": {"cut": "columns"}},
    ],
)
def test_every_solver_refits_all_rows_with_the_selected_penalty(options):
    X, y = houses(200, 0)
    model = dunlin.train("lasso", (X, y), workers=2, **options)
    scaled = StandardScaler().fit_transform(X)
    assert rmse(model.predict(X), Lasso(model.metrics["lambda"], tol=1e-10).fit(scaled, y).predict(scaled)) < 20
    assert model.metrics["train_rmse"] < 1.01 * rmse(LinearRegression().fit(scaled, y).predict(scaled), y)


@pytest.mark.parametrize("settings", [{"l1_ratio": 0}, {"lambda": 100}])
def test_wide_sparse_rows_with_empty_columns_give_the_model_of_dense_rows(settings):
    X, y = houses(1000, 55)
    used = sparse.csr_matrix(X)
    spread = sparse.csr_matrix((used.data, 7 * used.indices + 3, used.indptr), (len(X), 7 * X.shape[1]))
    expected, found = (
        dunlin.train("lasso", (rows, y), set={"solver": "cg", **settings}, blocks=3) for rows in (X, spread)
    )
    np.testing.assert_allclose(found.predict(spread), expected.predict(X), rtol=1e-5)
    assert found.metrics.get("cv_rmse", 0) == pytest.approx(expected.metrics.get("cv_rmse", 0), rel=1e-3)


def test_an_explicit_penalty_does_not_standardize():
    X, y = houses(200, 0)
    model = dunlin.train("lasso", (X[:, 1:], y), set={"lambda": 1000})
    np.testing.assert_allclose(model.table("coefficients")[:, 0], Lasso(1000).fit(X[:, 1:], y).coef_, rtol=1e-3)


@pytest.mark.parametrize("rows", [1, 2, 30])
@pytest.mark.parametrize("settings", [{}, {"l1_ratio": 0}, {"lambda": 0}, {"path": 3}])
def test_constant_data_predict_the_mean(rows, settings):
    varying = np.arange(rows, dtype=float)
    for x, y in [(varying, np.full(rows, 2.5)), (np.full(rows, 0.1), varying)]:
        model = dunlin.train("lasso", (x[:, None], y), set=settings)
        assert model.reason == "converged"
        np.testing.assert_allclose(model.predict(x[:, None]), y.mean())


@pytest.mark.parametrize("source", ["array", "csv", "svm"])
@pytest.mark.parametrize(("name", "settings", "tolerance"), [("lasso", {}, 1e-3), ("mlp", {"task": "regression"}, 2)])
def test_unix_times_stay_exact(name, settings, tolerance, source, tmp_path):
    X = np.random.default_rng(0).integers(1, 40, (300, 2)).astype(float)
    y = 1_766_188_800.25 + X @ [3, -1]
    path = tmp_path / f"times.{source}"
    header, line = ("a,b,time\n", "{1},{2},{0}\n") if source == "csv" else ("", "{0} 1:{1} 2:{2}\n")
    path.write_text(header + "".join(line.format(target, *row) for row, target in zip(X, y, strict=True)))
    data = (X, y) if source == "array" else path
    dunlin.train(name, data, validation=0.1, set=settings).save(tmp_path / "run")
    model = dunlin.load(tmp_path / "run")
    assert rmse(model.predict(X), y) < tolerance
    assert model.evaluate(data)["test_rmse"] < tolerance
    if source != "array":
        printed = subprocess.check_output(["dunlin", "predict", tmp_path / "run", path], timeout=60)
        assert rmse(np.array(printed.split(), dtype=float), y) < tolerance


@pytest.mark.parametrize("convert", [np.asarray, sparse.csr_matrix, pd.DataFrame])
def test_unix_times_with_placeholders_give_a_warning_without_an_intercept(convert):
    rows = np.arange(200)
    times = np.where(rows % 20 == 0, 0, 1.7e9 + rows % 40)
    with pytest.warns(UserWarning, match="mostly ranges from 1700000001 to 1700000039"):
        dunlin.train("lasso", (convert(times[:, None]), rows / 7), set={"intercept": False}, epochs=1)


def test_unix_times_without_an_intercept_are_rejected():
    x = np.arange(100.0)
    with pytest.raises(ValueError, match="without an intercept, targets near"):
        dunlin.train("lasso", (np.c_[x, np.ones(100)], 1.7e9 + x), set={"intercept": False, "lambda": 0})


def test_mlp_learns_a_nonlinear_target_in_any_units():
    random = np.random.default_rng(0)
    Z, noise = random.uniform(-1, 1, (2000, 3)), 1e4
    X = Z * [1e5, 1e-3, 30] + [3e5, 0, 1970]
    y = 4e5 + 2e5 * Z[:, 0] * Z[:, 1] + 1e5 * np.abs(Z[:, 2]) + random.normal(0, noise, 2000)
    model = dunlin.train("mlp", (X[:1000], y[:1000]), (X[1000:], y[1000:]), lanes=2, set={"task": "regression"})
    assert model.metrics["test_rmse"] == pytest.approx(rmse(model.predict(X[1000:]), y[1000:]), rel=1e-4)
    assert model.metrics["test_rmse"] < 1.15 * noise


@pytest.mark.parametrize("y", [np.arange(40) * 997, np.arange(400) % 60 + 18, np.arange(40), np.arange(40) / 3])
def test_mlp_does_not_turn_quantities_into_classes(y):
    with pytest.raises(ValueError, match=r"task\W+regression"):
        dunlin.train("mlp", (np.ones((len(y), 2)), y))


@pytest.mark.parametrize("model", ["softmax", "svm"])
def test_classifiers_warn_about_a_quantity_as_the_label(model):
    with pytest.warns(RuntimeWarning, match="40 classes in 40 rows"):
        dunlin.train(model, (np.random.default_rng(0).normal(size=(40, 2)), np.arange(40) * 997))


@pytest.mark.filterwarnings("ignore:.*treated as classes")
def test_mlp_accepts_numbered_classes_of_which_some_are_absent():
    labels = np.delete(np.arange(1, 31), [0, 9, 17])
    y = np.tile(labels, 4)
    model = dunlin.train("mlp", (y[:, None].astype(float), y), epochs=1, set={"hidden": "4"})
    assert list(model.classes) == list(labels)
