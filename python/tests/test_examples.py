"""Runs the programs in `examples/` that do not need PyTorch."""

import runpy
import subprocess
from pathlib import Path

import pandas as pd
import pytest
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture
def run_example(tmp_path, monkeypatch, capsys):
    """Return a function that runs an example and parses its `name: value` output lines."""

    def run(name):
        runpy.run_path(str(EXAMPLES / name), run_name="__main__")
        return dict(line.split(": ") for line in capsys.readouterr().out.splitlines())

    monkeypatch.chdir(tmp_path)
    return run


def test_churn_example_is_as_accurate_as_scikit_learn(run_example):
    customers = runpy.run_path(str(EXAMPLES / "churn.py"))["make_customers"](1000)
    X, y = pd.get_dummies(customers.drop(columns="churn")), customers["churn"]
    reference = make_pipeline(SimpleImputer(), StandardScaler(), LogisticRegression()).fit(X[:800], y[:800])

    output = run_example("churn.py")
    assert float(output["test accuracy"]) == pytest.approx(reference.score(X[800:], y[800:]), abs=0.011)
    assert output["predictions"] == "yes no"


def test_recommender_example_agrees_with_the_cli(run_example):
    output = run_example("recommender.py")
    # The sample's noise has a standard deviation of 0.3, which is the best possible RMSE.
    assert 0.3 < float(output["test RMSE"]) < 0.45
    command = ["dunlin", "recommend", "ratings-run", "1", "--n", "3"]
    lines = subprocess.check_output(command, text=True, timeout=60).splitlines()
    assert output["items for user 1"].split() == [line.split("\t")[1] for line in lines]
