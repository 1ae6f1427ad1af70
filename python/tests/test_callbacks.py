"""Tests of validation, early stopping, progress output and the TensorBoard callback."""

import sys
from types import SimpleNamespace
from typing import Any

import dunlin
import numpy as np
import pytest

# The rank is too high for so few ratings, so the validation error falls and then rises.
OVERFITTING_OPTIONS: dict[str, Any] = {"set": {"rank": 32, "regularisation": 0}, "validation": 0.2, "epochs": 200}


def test_early_stopping_returns_the_best_model() -> None:
    run = dunlin.train("mf", "sample:ratings", test="sample:ratings-test", patience=3, **OVERFITTING_OPTIONS)
    losses = [evaluation["metrics"]["validation_rmse"] for evaluation in run.history]
    best = int(np.argmin(losses))
    assert (run.reason, run.best_epoch, run.epochs) == ("patience", best + 1, best + 4)
    assert run.metrics == run.history[best]["metrics"] != run.history[-1]["metrics"]
    measured = run.evaluate("sample:ratings-test")["test_rmse"]
    assert measured == pytest.approx(run.metrics["test_rmse"], rel=1e-6)

    stop = dunlin.EarlyStopping("validation_rmse", patience=3)
    same = dunlin.train("mf", "sample:ratings", test="sample:ratings-test", callbacks=[stop], **OVERFITTING_OPTIONS)
    assert (same.metrics, same.best_epoch) == (run.metrics, run.best_epoch)
    last = dunlin.train("mf", "sample:ratings", patience="3,validation_rmse", keep="last", **OVERFITTING_OPTIONS)
    assert last.best_epoch is None
    assert last.metrics["validation_rmse"] == losses[-1]
    with pytest.raises(ValueError, match="early stopping is set 2 times"):
        dunlin.train("mf", "sample:ratings", callbacks=[stop], patience=2, **OVERFITTING_OPTIONS)


def test_validation_split_works_for_arrays() -> None:
    X = np.random.default_rng(2).normal(size=(500, 4))
    run = dunlin.train("softmax", (X, X[:, 0] > 0), validation=0.2)
    assert run.metrics["validation_accuracy"] > 0.9
    with pytest.raises(ValueError, match="above 0 and below 1"):
        dunlin.train("softmax", (X, X[:, 0] > 0), validation=20)
    with pytest.raises(ValueError, match="no held-out data to measure improvement on"):
        dunlin.train("softmax", (X, X[:, 0] > 0), patience=2)


class Scalars(list[tuple[str, float, int]]):
    """A stub for the `tensorboardX` writer."""

    def __init__(self, directory: str, **_: Any) -> None:
        super().__init__()
        self.directory = directory
        written.append(self)

    def add_scalar(self, name: str, value: float, step: int) -> None:
        """Records one scalar."""
        self.append((name, value, step))


written: list[Scalars] = []


def test_tensorboard_logs_every_metric_of_every_evaluation(tmp_path: Any, monkeypatch: Any) -> None:
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    monkeypatch.setitem(sys.modules, "tensorboardX", None)
    with pytest.raises(ImportError, match="pip install tensorboard"):
        dunlin.TensorBoard(tmp_path)
    monkeypatch.setitem(sys.modules, "tensorboardX", SimpleNamespace(SummaryWriter=Scalars))
    board = dunlin.TensorBoard(tmp_path)
    run = dunlin.train("mf", "sample:ratings", epochs=3, callbacks=[board])
    expected = [(name, value, entry["epochs"]) for entry in run.history for name, value in entry["metrics"].items()]
    assert (written[0].directory, list(written[0])) == (str(tmp_path), expected)
    assert run.epochs == 3


def test_tensorboard_can_read_the_logs(tmp_path: Any) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run = dunlin.train("mf", "sample:ratings", epochs=3, callbacks=[dunlin.TensorBoard(tmp_path)])
    events = accumulator.EventAccumulator(str(tmp_path))
    events.Reload()
    found = [(scalar.step, scalar.value) for scalar in events.Scalars("train_rmse")]
    assert found == [(entry["epochs"], pytest.approx(entry["metrics"]["train_rmse"])) for entry in run.history]


def test_evaluations_are_logged_and_printed_as_lines_outside_a_terminal(caplog: Any, capsys: Any) -> None:
    with caplog.at_level("INFO", logger="dunlin"):
        run = dunlin.train("mf", "sample:ratings", epochs=2)
    assert capsys.readouterr().err == ""
    assert f"train_rmse {run.metrics['train_rmse']:.6g}" in caplog.messages[1]
    dunlin.train("mf", "sample:ratings", epochs=2, verbose=True)
    assert [f"mf: {line}" for line in capsys.readouterr().err.splitlines()] == caplog.messages
