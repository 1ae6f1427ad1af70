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

NOISY_SPLIT = pytest.mark.xfail(strict=True, reason="85 validation rows select worse settings than five folds do")


@pytest.mark.parametrize(
    ("model", "load"),
    [("softmax", datasets.load_digits), pytest.param("logistic", datasets.load_breast_cancer, marks=NOISY_SPLIT)],
)
def test_is_as_good_as_a_grid_search(model, load):
    X, X_test, y, y_test = train_test_split(*load(return_X_y=True), random_state=0)
    pipeline = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    peer = GridSearchCV(pipeline, {"logisticregression__C": np.logspace(-3, 3, 7)}, scoring="neg_log_loss").fit(X, y)
    result = dunlin.tune(model, (X, y), (X_test, y_test))
    assert result.model.metrics["test_log_loss"] < 1.1 * log_loss(y_test, peer.predict_proba(X_test))
    assert result.best_score <= result.trials[0]["score"]


def test_scores_are_those_of_ordinary_runs_and_the_winner_uses_all_rows(tmp_path):
    X, y = datasets.load_breast_cancer(return_X_y=True, as_frame=True)
    table = X.assign(tumor=np.where(y, "benign", "malignant"))
    search = {"hidden": [4, "8,4"], "rate": np.array([1e-5, 0.01])}
    result = dunlin.tune("mlp", table, label="tumor", search=search, metric="auc", epochs=6, out=tmp_path / "run")
    assert result.metric == "validation_auc"
    assert len(result.trials) == 4
    assert {trial["budget"] for trial in result.trials if trial["settings"].get("rate") == 1e-5} == {2}

    options = {"label": "tumor", "epochs": 6, "set": result.best_settings}
    dunlin.train("mlp", table, validation=0.2, out=tmp_path / "trial", **options)
    stored = json.loads((tmp_path / "trial/evaluation.json").read_text())["validation"]["metrics"]
    assert result.best_score == next(score["value"] for score in stored if score["name"] == "auc")
    expected = dunlin.train("mlp", table, **options).predict(X)
    assert (result.model.predict(X) == expected).all()
    assert (dunlin.load(tmp_path / "run").predict(X) == expected).all()


@pytest.mark.parametrize(
    ("model", "data"), [("mf", "sample:ratings"), ("implicit", "sample:ratings"), ("lda", "sample:documents")]
)
@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
def test_agrees_with_the_cli(model, data):
    result = dunlin.tune(model, data, f"{data}-test", trials=4, epochs=4)
    command = f"dunlin tune {model} --train {data} --test {data}-test --trials 4 --epochs 4 --json"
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
