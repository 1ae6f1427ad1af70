"""Runs the Optuna example."""

import runpy
from pathlib import Path

import dunlin
import pytest


def test_example_prunes_trials_and_beats_the_defaults(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(Path(__file__).parents[3] / "examples" / "optuna_search.py"), run_name="__main__")
    output = dict(line.split(": ") for line in capsys.readouterr().out.splitlines())

    rmse = dunlin.load("ratings-model").evaluate("sample:ratings-test")["test_rmse"]
    assert float(output["test RMSE"]) == pytest.approx(rmse, abs=1e-4)
    assert rmse < dunlin.train("mf", "sample:ratings", "sample:ratings-test").metrics["test_rmse"]
    assert int(output["pruned trials"]) > 0
