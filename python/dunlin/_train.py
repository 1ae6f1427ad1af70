"""Training any model, and what comes out of it."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from os import PathLike
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _core, _data, _tables
from ._callbacks import patience_of
from ._cluster import Cluster
from ._messages import Code, ConvergenceWarning, python_errors, warn
from ._options import ReadOptions, to_flags
from ._paths import local_path

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Unpack

#: Is told of every evaluation; something true ends the run.
Callback = Callable[[dict[str, Any]], object]


def models() -> dict[str, str]:
    """Every model that `train` knows, with a line about it.

    >>> "mf" in models()
    True
    """
    return {name: about for name, about, _ in _core.models()}


def _kind(model: str) -> str:
    """What kind of data a model learns from; `features` for one that there is not, which the module refuses."""
    return {name: kind for name, _, kind in _core.models()}.get(model, "features")


class Model:
    """A trained model; `train` and `load` make them."""

    def __init__(self, core: _core.Trained, reader: _data.Reader) -> None:
        self._core = core
        self._reader = reader
        record = json.loads(core.record)
        outcome = record.get("outcome", {})
        #: Which model it is.
        self.name: str = core.model
        #: All settings by name.
        self.settings: dict[str, Any] = json.loads(core.settings)
        #: Its metrics by name; empty if the model was loaded.
        self.metrics: dict[str, float] = outcome.get("metrics", {})
        #: Every evaluation: `epochs`, `seconds` of training, `metrics`.
        self.history: list[dict[str, Any]] = record.get("history", [])
        #: Why training ended: `converged`, `epochs` (all are done), `epochs_used_up` (the same, but it had not
        #: converged), `until`, `seconds`, `patience` (it got no better), or `interrupted` by a callback.
        self.reason: str = outcome.get("reason", "")
        #: Whole epochs done.
        self.epochs: int = outcome.get("epochs", 0)
        kept = outcome.get("kept") or {}
        #: After how many epochs the model was the best, if that is the one that was kept; else `None`.
        self.best_epoch: int | None = kept.get("epochs")
        #: Seconds of training.
        self.seconds: float = outcome.get("seconds", 0.0)

    def __repr__(self) -> str:
        return f"<dunlin.Model {self.name}>"

    def __getstate__(self) -> tuple[_core.Trained, _data.Reader]:
        return self._core, self._reader

    def __setstate__(self, state: tuple[_core.Trained, _data.Reader]) -> None:
        self.__init__(*state)  # type: ignore[misc]

    @property
    def classes(self) -> NDArray[Any]:
        """The labels, in the order of the columns that `predict` gives."""
        return np.array(self._reader.typed_classes(self._core.class_names() or self._core.labels()))

    @property
    def tables(self) -> list[str]:
        """The names of what was learned, for `table`."""
        return self._core.tables()

    def table(self, name: str) -> NDArray[Any]:
        """What was learned, as an array; `dunlin models NAME` says what its rows and columns are."""
        return self._core.table(name)

    def predict(self, data: Any, **options: Unpack[ReadOptions]) -> NDArray[np.floating[Any]]:
        """Returns one prediction for each row of `data`: a row of numbers, or a single number.

        `data` is as for `train` and needs no labels; a recommender also takes `(users, items)`. Columns are matched by
        name and read like those of the training data. `options` override the reading options of `train`.
        """
        data = _tables.materialize(data)
        flags = to_flags(options, _tables.column_names(data))
        with python_errors("model.predict", [_data.describe(data)], options):
            predictions = self._core.predict(self._reader.prediction_data(data, flags), flags, warn)
        return predictions[:, 0] if predictions.shape[1] == 1 else predictions

    def evaluate(self, data: Any, **options: Unpack[ReadOptions]) -> dict[str, float]:
        """Returns the test metrics on `data`. Data and reading options are as for `train`."""
        data = _tables.materialize(data)
        flags = to_flags(options, _tables.column_names(data))
        with python_errors("model.evaluate", [_data.describe(data)], options):
            rows = self._reader.test_data(data, flags, self._core.reads_labels_or_weights(), "data")
            return self._core.evaluate(rows, flags, warn)

    def save(self, path: str | PathLike[str]) -> None:
        """Writes the model to a local directory that `load` and the CLI can read."""
        self._core.save(local_path(path, "path"))


def load(path: str | PathLike[str]) -> Model:
    """Loads the model in a directory written by `Model.save` or `dunlin train --out`."""
    core = _core.Trained.load(path if os.path.isdir(path) else local_path(path, "path"))
    reader = _data.Reader(_kind(core.model))
    reader.use_names(core.row_names(), core.column_names(), core.class_names())
    return Model(core, reader)


def train(
    model: str,
    train: Any,
    test: Any = None,
    *,
    validation: float | None = None,
    strategy: str | None = None,
    workers: int = 1,
    lanes: int | None = None,
    epochs: int | None = None,
    seed: int = 1,
    until: str | None = None,
    seconds: float | None = None,
    eval_every: int | None = None,
    patience: int | str | None = None,
    keep: str | None = None,
    set: Mapping[str, Any] | None = None,
    callbacks: Iterable[Callback] = (),
    verbose: bool = False,
    cluster: Cluster | None = None,
    **options: Unpack[ReadOptions],
) -> Model:
    """Trains a model on data in memory or in files.

    Data are a file or a list of files in any format that the program reads, or

    - a pandas, Polars or Arrow table, whose label column is named by `label`;
    - rows with labels, `(X, y)`, or `X` alone for models that need none; or with weights, how much each row counts:
      `(X, y, weights)`, `(X, None, weights)`;
    - ratings, `(users, items, ratings)`, with ids of any kind;
    - counts of words, a document a row.

    `options` are the CLI's reading options: `label`, `weight`, `ignore`, `categorical`, `numeric`, `missing`,
    `columns`, `header`, `decimal`, `encoding`, `format`, `zero_based`, `vocabulary` and `blocks`. In a table in memory,
    text columns are one-hot encoded and missing values are imputed by default. A `DataWarning` reports what was
    skipped or imputed, and a `ConvergenceWarning` that the solver needs more `epochs`.

    `set` has the model's settings, `class_weight` also as a dict; the other arguments mean what the flags of `dunlin
    train` mean. `callbacks` are told of every evaluation, as in `Model.history`, and end the run by returning something
    true.

    `validation` is a share of the training data, such as 0.1, that is held out and measured as `validation_...`. With
    `patience=3` a run ends after three evaluations that are no better than the best, and the model is that of the best
    one; `patience="3,test_rmse"` names what tells.

    `cluster` says where the workers live, if not in threads of this process: `processes`, `ssh`, `slurm`, `from_env` or
    `ray`.

    >>> run = train("softmax", "sample:digits", test="sample:digits-test", set={"c": 0.1})
    >>> run.reason, run.metrics["test_accuracy"] > 0.9
    ('converged', True)
    """
    train, test, callbacks = _tables.materialize(train), _tables.materialize(test), list(callbacks)
    flags = to_flags(options, _tables.column_names(train))
    arguments: dict[str, Any] = {
        "validation": validation,
        "strategy": strategy,
        "workers": workers,
        "lanes": lanes,
        "epochs": epochs,
        "seed": seed,
        "until": until,
        "seconds": seconds,
        "eval_every": eval_every,
        "patience": patience,
        "keep": keep,
    }
    defaults = _options(model)
    call = {
        "test": None if test is None else _data.describe(test, "test_"),
        **{name: value for name, value in arguments.items() if value != defaults.get(name)},
        "set": set,
        "callbacks": Code("callbacks") if callbacks else None,
        "verbose": verbose or None,
        "cluster": cluster and Code("cluster"),
        **options,
    }
    with python_errors("dunlin.train", [model, _data.describe(train)], call):
        trained = fit(model, train, test, flags, set or {}, callbacks, verbose, cluster, **arguments)
    _warn_about_result(trained)
    return trained


def _warn_about_result(trained: Model) -> None:
    """Warns if training did not converge, or if a numeric target may have been mistaken for classes."""
    model, labels = trained.name, [] if trained._core.class_names() else trained._core.labels()
    if trained.settings.get("task") == "auto" and len(labels) > 2 and labels != list(range(min(len(labels), 10))):
        warn(
            f'the {len(labels)} numeric labels were treated as classes; pass set={{"task": "regression"}} to predict a '
            'number, or set={"task": "classification"} to confirm'
        )
    if trained.reason == "epochs_used_up":
        gap = f" (relative_gap {trained.metrics['relative_gap']:.2g})" if "relative_gap" in trained.metrics else ""
        warn(f"{model} did not converge with epochs={trained.epochs}{gap}; increase `epochs`", ConvergenceWarning)
    elif "objective_of_zero_weights" in trained.metrics:
        advice = "lower the setting `rate`, scale the features, or use another solver"
        warn(f"{model} ended with a worse objective than all-zero weights; {advice}", ConvergenceWarning)


def fit(
    model: str,
    train: Any,
    test: Any,
    flags: _core.Flags,
    settings: Mapping[str, Any],
    callbacks: list[Callback],
    verbose: bool,
    cluster: Cluster | None = None,
    **arguments: Any,
) -> Model:
    """Converts the data and trains. The caller reports errors and non-convergence in terms of its own arguments."""
    reader, needs_labels = _data.Reader(_kind(model)), _core.needs_labels(model)
    rows, flags = reader.training_data(train, flags, needs_labels)
    if "class_weight" in settings:
        settings = {**settings, "class_weight": reader.class_weight(settings["class_weight"])}
    arguments["patience"] = patience_of(arguments.get("patience"), callbacks)
    options = _options(
        model,
        settings=_data.settings(settings),
        columns=reader.columns,
        classes=reader.classes or [],
        means=_data.column_means(rows[0], flags),
        flags=flags,
        **arguments,
    )
    is_parsed = isinstance(rows[0], str | dict)

    def convert_test(row_names: list[str], columns: list[str], classes: list[str]) -> _core.Labelled:
        if is_parsed:
            reader.use_names(row_names, columns, classes)
        return reader.test_data(test, {}, needs_labels or "weight" in flags, "test")

    tested: _core.TestData | None = None
    if test is not None:
        tested = convert_test if (files := _data.files_of(test)) is None else (files, None, None)
    watch = _watch([*callbacks, _tell] if verbose else callbacks)
    if cluster is None:
        core = _core.train(options, rows, tested, watch)
    else:
        core = cluster.fit(options, rows, tested, watch, verbose)
    if is_parsed or (cluster is not None and not _fits(reader, core)):
        reader.use_names(core.row_names(), core.column_names(), core.class_names())
    for message in json.loads(core.record).get("warnings", []):
        warn(message, RuntimeWarning)
    return Model(core, reader)


def _fits(reader: _data.Reader, core: _core.Trained) -> bool:
    """Whether the model was trained on what `reader` has read, and not on what another process had."""
    names = [] if reader.ids is None else [each.names() for each in reader.ids]
    return names in ([], [core.row_names(), core.column_names()]) and (reader.classes or []) == core.class_names()


def fit_ratings(model: str, ratings: _core.Ratings, reader: _data.Reader, verbose: bool, **options: Any) -> Model:
    """Trains a recommender on ratings whose ids `reader` has numbered."""
    core = _core.train(_options(model, **options), (ratings, None, None), None, _watch([_tell] if verbose else []))
    return Model(core, reader)


def _options(model: str, **given: Any) -> _core.Options:
    """All options of a run."""
    options: _core.Options = {
        "model": model,
        "settings": [],
        "workers": 1,
        "lanes": None,
        "strategy": None,
        "epochs": None,
        "seed": 1,
        "until": None,
        "seconds": None,
        "eval_every": None,
        "validation": None,
        "patience": None,
        "keep": None,
        "columns": [],
        "classes": [],
        "means": [],
        "flags": {},
        "warn": warn,
    }
    options.update(given)  # type: ignore[typeddict-item]
    return options


def _watch(callbacks: list[Callback]) -> Callable[[str], bool] | None:
    """Tells all callbacks of an evaluation; true if one of them wants the run to end."""
    if not callbacks:
        return None
    return lambda evaluation: any([callback(json.loads(evaluation)) for callback in callbacks])


def _tell(evaluation: dict[str, Any]) -> None:
    metrics = "  ".join(f"{name} {value:.6g}" for name, value in evaluation["metrics"].items())
    print(f"epoch {evaluation['epochs']}  {metrics}", file=sys.stderr)
