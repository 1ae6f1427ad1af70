"""Tests of `dunlin.tune`. The CLI's tests cover resuming and invalid options."""

import json
import subprocess

import dunlin
import numpy as np
import pytest
from sklearn import datasets
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.model_selection import GridSearchCV, train_test_split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

C_VALUES = [0.001, 0.01, 0.1, 1, 10, 100, 1000]


def small_digits(return_X_y):
    """Returns four digits, with a quarter of the pixels."""
    X, y = datasets.load_digits(n_class=4, return_X_y=return_X_y)
    return X[:, 2::4], y


@pytest.mark.parametrize(("model", "load"), [("softmax", small_digits), ("logistic", datasets.load_breast_cancer)])
def test_is_as_good_as_a_grid_search(model, load):
    X, y = load(return_X_y=True)
    X, X_test, y, y_test = train_test_split(X, y, stratify=y, random_state=0)
    pipeline = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    peer = GridSearchCV(pipeline, {"logisticregression__C": C_VALUES}, scoring="neg_log_loss").fit(X, y)
    result = dunlin.tune(model, (X, y), (X_test, y_test))
    assert result.folds == 5
    assert result.model.metrics["test_log_loss"] < 1.1 * log_loss(y_test, peer.predict_proba(X_test))


@pytest.mark.parametrize("scale", [1e-3, 1, 1e3])
def test_the_line_search_finds_the_best_of_the_whole_grid(scale):
    X, y = datasets.make_classification(200, 20, flip_y=0.1, scale=scale, random_state=0)
    result = dunlin.tune("logistic", (X, y), folds=2)
    whole = dunlin.tune("logistic", (X, y), folds=2, search={"c": C_VALUES, "standardise": [True, False]})
    assert len(result.trials) < len(whole.trials) == 14
    assert result.best_score == pytest.approx(whole.best_score, rel=2e-3)
    # Warm starts reach the same models by another path.
    cold = [next(other for other in whole.trials if other["settings"] == trial["settings"]) for trial in result.trials]
    assert [trial["score"] for trial in result.trials] == pytest.approx([trial["score"] for trial in cold], rel=0.02)
    epochs = [(trial["epochs"], other["epochs"]) for trial, other in zip(result.trials, cold, strict=True)]
    assert any(warm != from_scratch for warm, from_scratch in epochs)


def test_tables_with_few_rows_of_the_rare_classes_are_cross_validated():
    X = np.random.default_rng(0).normal(size=(6000, 1))
    for threshold, folds in [(0, 1), (2, 5)]:
        assert dunlin.tune("logistic", (X, X[:, 0] > threshold), search={"c": [1]}).folds == folds


def test_a_wide_table_of_categories_is_also_standardized():
    pd = pytest.importorskip("pandas")
    rng = np.random.default_rng(0)
    amount = rng.normal(size=2400)
    table = pd.DataFrame({"amount": 1e-5 * amount, "shop": [f"s{row // 2}" for row in range(2400)], "y": amount > 0})
    result = dunlin.tune("logistic", table, label="y", categorical=["shop"], validation=0.2)
    assert result.best_settings["standardise"]
    assert result.best_settings["c"] > 1


def test_scores_are_those_of_ordinary_runs_and_the_winner_uses_all_rows(tmp_path):
    X, y = datasets.load_breast_cancer(return_X_y=True, as_frame=True)
    table = X.assign(tumor=np.where(y, "benign", "malignant"))
    search = {"hidden": [4, "8,4"], "rate": np.array([1e-5, 0.01])}
    options = {"label": "tumor", "epochs": 6}
    result = dunlin.tune("mlp", table, search=search, metric="auc", validation=0.2, out=tmp_path / "run", **options)
    assert result.metric == "validation_auc"
    assert len(result.trials) == 4
    assert {trial["budget"] for trial in result.trials if trial["settings"].get("rate") == 1e-5} == {2}

    options["set"] = result.best_settings
    dunlin.train("mlp", table, validation=0.2, out=tmp_path / "trial", **options)
    stored = json.loads((tmp_path / "trial/evaluation.json").read_text())["validation"]["metrics"]
    assert result.best_score == next(score["value"] for score in stored if score["name"] == "auc")
    expected = dunlin.train("mlp", table, **options).predict(X)
    assert (result.model.predict(X) == expected).all()
    assert (dunlin.load(tmp_path / "run").predict(X) == expected).all()


@pytest.mark.parametrize(
    ("model", "data", "size"),
    [("mf", "sample:ratings", "rank"), ("implicit", "sample:ratings", "rank"), ("lda", "sample:documents", "topics")],
)
@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
def test_agrees_with_the_cli(model, data, size):
    train = f"{data}-test"  # The smaller of the two samples.
    result = dunlin.tune(model, train, train, trials=3, epochs=4, set={size: 2})
    command = f"dunlin tune {model} --train {train} --test {train} --trials 3 --epochs 4 --set {size}=2 --json"
    printed = json.loads(subprocess.check_output(command.split(), timeout=120))
    assert [trial["score"] for trial in result.trials] == [trial["score"] for trial in printed["search"]["trials"]]
    assert result.model.metrics == printed["metrics"]


def test_errors_name_python_arguments():
    data = datasets.load_iris(return_X_y=True)
    with pytest.raises(TypeError, match="must be a list"):
        dunlin.tune("softmax", data, search={"c": 1})
    with pytest.raises(ValueError, match=r"`metric`.*did you mean auc"):
        dunlin.tune("softmax", data, metric="aucc")
    with pytest.raises(ValueError, match="`trials`"):
        dunlin.tune("softmax", data, trials=0)
    with pytest.raises(ValueError, match="`validation` and `folds` exclude"):
        dunlin.tune("softmax", data, validation=0.1, folds=3)
    with pytest.raises(ValueError, match="its values with `search`"):
        dunlin.tune("kmeans", data[0])
