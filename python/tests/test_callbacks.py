"""Validation, patience and what else is a callback."""

import sys
from types import SimpleNamespace
from typing import Any

import dunlin
import numpy as np
import pytest

# Too many factors for so few ratings: it gets better, then worse.
OVERFITS: dict[str, Any] = {"set": {"rank": 32, "regularisation": 0}, "validation": 0.2, "epochs": 200}


def test_patience_ends_a_run_and_the_best_model_is_left() -> None:
    run = dunlin.train("mf", "sample:ratings", test="sample:ratings-test", patience=3, **OVERFITS)
    losses = [evaluation["metrics"]["validation_rmse"] for evaluation in run.history]
    best = int(np.argmin(losses))
    assert (run.reason, run.best_epoch, run.epochs) == ("patience", best + 1, best + 4)
    assert run.metrics == run.history[best]["metrics"] != run.history[-1]["metrics"]
    measured = run.evaluate("sample:ratings-test")["test_rmse"]
    assert measured == pytest.approx(run.metrics["test_rmse"], rel=1e-6)

    stop = dunlin.EarlyStopping("validation_rmse", patience=3)
    same = dunlin.train("mf", "sample:ratings", test="sample:ratings-test", callbacks=[stop], **OVERFITS)
    assert (same.metrics, same.best_epoch) == (run.metrics, run.best_epoch)
    last = dunlin.train("mf", "sample:ratings", patience="3,validation_rmse", keep="last", **OVERFITS)
    assert last.best_epoch is None
    assert last.metrics["validation_rmse"] == losses[-1]
    with pytest.raises(ValueError, match="one patience is enough"):
        dunlin.train("mf", "sample:ratings", callbacks=[stop], patience=2, **OVERFITS)


def test_arrays_are_held_out_too() -> None:
    X = np.random.default_rng(2).normal(size=(500, 4))
    run = dunlin.train("softmax", (X, X[:, 0] > 0), validation=0.2)
    assert run.metrics["validation_accuracy"] > 0.9
    with pytest.raises(ValueError, match="above 0 and below 1"):
        dunlin.train("softmax", (X, X[:, 0] > 0), validation=20)
    with pytest.raises(ValueError, match="no held-out data to measure improvement on"):
        dunlin.train("softmax", (X, X[:, 0] > 0), patience=2)


class Scalars(list[tuple[str, float, int]]):
    """Stands for a writer of `tensorboardX`."""

    def __init__(self, folder: str, **_: Any) -> None:
        super().__init__()
        self.folder = folder
        written.append(self)

    def add_scalar(self, name: str, value: float, step: int) -> None:
        """Takes one number."""
        self.append((name, value, step))


written: list[Scalars] = []


def test_tensorboard_gets_every_metric_of_every_evaluation(tmp_path: Any, monkeypatch: Any) -> None:
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    monkeypatch.setitem(sys.modules, "tensorboardX", None)
    with pytest.raises(ImportError, match="pip install tensorboard"):
        dunlin.TensorBoard(tmp_path)
    monkeypatch.setitem(sys.modules, "tensorboardX", SimpleNamespace(SummaryWriter=Scalars))
    board = dunlin.TensorBoard(tmp_path)
    run = dunlin.train("mf", "sample:ratings", epochs=3, callbacks=[board])
    told = [(name, value, at["epochs"]) for at in run.history for name, value in at["metrics"].items()]
    assert (written[0].folder, list(written[0])) == (str(tmp_path), told)
    assert run.epochs == 3


def test_tensorboard_reads_what_was_written(tmp_path: Any) -> None:
    reading = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run = dunlin.train("mf", "sample:ratings", epochs=3, callbacks=[dunlin.TensorBoard(tmp_path)])
    events = reading.EventAccumulator(str(tmp_path))
    events.Reload()
    found = [(scalar.step, scalar.value) for scalar in events.Scalars("train_rmse")]
    assert found == [(at["epochs"], pytest.approx(at["metrics"]["train_rmse"])) for at in run.history]
