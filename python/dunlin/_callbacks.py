"""Built-in callbacks for `train`."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Any


class EarlyStopping:
    """A callback that stops training when a metric stops improving, and keeps the best model.

    It is equivalent to the `patience` argument of `train`. `metric` is a metric in `Model.history`, such as
    `test_rmse`; the default is the model's loss on the validation data, or else on the test data. `patience` is the
    number of evaluations without improvement after which training stops.

    >>> import dunlin
    >>> stop = EarlyStopping("validation_rmse", patience=2)
    >>> run = dunlin.train("mf", "sample:ratings", validation=0.1, epochs=200, callbacks=[stop])
    >>> run.reason, run.epochs - run.best_epoch
    ('patience', 2)
    """

    def __init__(self, metric: str | None = None, patience: int = 3) -> None:
        self.metric = metric
        self.patience = patience

    def __repr__(self) -> str:
        return f"EarlyStopping({self.metric!r}, patience={self.patience})"

    def __call__(self, evaluation: dict[str, Any]) -> None:
        """Does nothing, because the trainer itself tracks the metric and keeps the best model."""

    @property
    def word(self) -> str:
        """The equivalent value of the `patience` argument of `train`."""
        return str(self.patience) if self.metric is None else f"{self.patience},{self.metric}"


def resolve_patience(patience: int | str | None, callbacks: Iterable[object]) -> str | None:
    """Returns the early stopping setting from `patience` or from an `EarlyStopping` callback."""
    values = [callback.word for callback in callbacks if isinstance(callback, EarlyStopping)]
    if patience is not None:
        values.append(str(patience))
    if len(values) > 1:
        raise ValueError(f"early stopping is set {len(values)} times ({'; '.join(values)}); set it only once")
    return values[0] if values else None


class TensorBoard:
    """A callback that logs the metrics of every evaluation to the directory `folder`, for `tensorboard --logdir`.

    Requires the `tensorboard` or `tensorboardX` package. Use a separate directory for each run: `dunlin.train(...,
    callbacks=[dunlin.TensorBoard("logs/first")])`.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self._write = _writer(os.fspath(folder))

    def __call__(self, evaluation: dict[str, Any]) -> None:
        """Logs the metrics of one evaluation."""
        self._write(evaluation["metrics"], evaluation["epochs"])


def _writer(directory: str) -> Callable[[dict[str, float], int], None]:
    """Returns a function that logs the metrics of an epoch, using `tensorboard` or else `tensorboardX`.

    PyTorch's writer is not an alternative, because it also requires `tensorboard`.
    """
    try:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter
    except ImportError:
        return _tensorboardx_writer(directory)
    events = EventFileWriter(directory)

    def write(metrics: dict[str, float], epochs: int) -> None:
        values = [Summary.Value(tag=name, simple_value=value) for name, value in metrics.items()]
        events.add_event(Event(step=epochs, wall_time=time.time(), summary=Summary(value=values)))
        events.flush()

    return write


def _tensorboardx_writer(directory: str) -> Callable[[dict[str, float], int], None]:
    try:
        from tensorboardX import SummaryWriter
    except ImportError:
        text = "dunlin.TensorBoard requires tensorboard or tensorboardX; run pip install tensorboard"
        raise ImportError(text) from None
    writer = SummaryWriter(directory, flush_secs=1)

    def write(metrics: dict[str, float], epochs: int) -> None:
        for name, value in metrics.items():
            writer.add_scalar(name, value, epochs)

    return write


class MLflow:
    """A callback that logs the metrics of every evaluation to an MLflow run, with the epoch as the step.

    Requires the `mlflow` or `mlflow-skinny` package. It logs to the run `run_id`, or else to the active run. Like
    `mlflow.log_metric`, it starts a run if none is active.

    ```python
    with mlflow.start_run():
        dunlin.train("mf", "ratings.csv", validation=0.1, callbacks=[dunlin.MLflow()])
    ```
    """

    def __init__(self, run_id: str | None = None) -> None:
        try:
            self._mlflow = import_module("mlflow")
        except ImportError:
            raise ImportError("dunlin.MLflow requires mlflow; run pip install mlflow") from None
        # The active run is local to a thread, and callbacks are called on another one.
        run = self._mlflow.get_run(run_id) if run_id else self._mlflow.active_run() or self._mlflow.start_run()
        #: The ID of the MLflow run.
        self.run_id: str = run.info.run_id

    def __call__(self, evaluation: dict[str, Any]) -> None:
        """Logs the metrics of one evaluation."""
        metrics = {name: math.nan if value is None else value for name, value in evaluation["metrics"].items()}
        self._mlflow.log_metrics(metrics, step=evaluation["epochs"], run_id=self.run_id)
