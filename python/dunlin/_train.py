"""The `train` function and the models that it returns."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from os import PathLike
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _core, _data, _tables
from ._callbacks import resolve_patience
from ._cluster import Cluster
from ._messages import Code, ConvergenceWarning, python_errors, warn
from ._options import ReadOptions, to_flags
from ._partitions import TEST, TRAIN, is_distributed
from ._paths import local_path, run_location
from ._progress import progress_callbacks
from ._report import Report, Summary

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Unpack

    from ._recommender import Recommender

#: A function that is called after each evaluation. A truthy return value stops training.
Callback = Callable[[dict[str, Any]], object]


def models() -> dict[str, str]:
    """Returns the name and a one-line description of every model that `train` supports.

    >>> "mf" in models()
    True
    """
    return {name: description for name, description, _ in _core.models()}


def _data_kind(model: str) -> str:
    """Returns the kind of data that a model trains on, or `features` for an unknown model, which is rejected later."""
    return {name: kind for name, _, kind in _core.models()}.get(model, "features")


class Model:
    """A trained model, as returned by `train` and `load`."""

    def __init__(self, core: _core.Trained, reader: _data.Reader) -> None:
        self._core = core
        self._reader = reader
        reader.text_columns = tuple(core.text_columns())  # Older pickles lack them.
        record = json.loads(core.record)
        outcome = record.get("outcome", {})
        #: The name of the model, as passed to `train`.
        self.name: str = core.model
        #: All settings by name.
        self.settings: dict[str, Any] = json.loads(core.settings)
        #: The final metrics by name; empty for a loaded model.
        self.metrics: dict[str, float] = outcome.get("metrics", {})
        #: One dict per evaluation, with the keys `epochs`, `seconds` (training time) and `metrics`.
        self.history: list[dict[str, Any]] = record.get("history", [])
        #: Why training stopped: `converged`, `epochs` (all epochs completed), `epochs_used_up` (all epochs completed
        #: without converging), `until`, `seconds`, `patience` (early stopping), or `interrupted` (by a callback).
        self.reason: str = outcome.get("reason", "")
        #: The number of completed epochs.
        self.epochs: int = outcome.get("epochs", 0)
        best = outcome.get("kept") or {}
        #: The epoch of the best model if that model was kept, or else `None`.
        self.best_epoch: int | None = best.get("epochs")
        #: The training time in seconds.
        self.seconds: float = outcome.get("seconds", 0.0)

    def __repr__(self) -> str:
        return f"<dunlin.Model {self.name}>"

    def __getstate__(self) -> tuple[_core.Trained, _data.Reader]:
        return self._core, self._reader

    def __setstate__(self, state: tuple[_core.Trained, _data.Reader]) -> None:
        self.__init__(*state)  # type: ignore[misc]

    @property
    def classes(self) -> NDArray[Any]:
        """The class labels, in the order of the columns that `predict` returns."""
        classes = self._reader.typed_classes(self._core.class_names() or self._core.labels())
        return np.array(classes, dtype=str if self._core.has_text_labels() else None)

    @property
    def tables(self) -> list[str]:
        """The names of the learned parameter tables, for `table`."""
        return self._core.tables()

    def table(self, name: str) -> NDArray[Any]:
        """Returns a parameter table as an array. `dunlin models NAME` describes its rows and columns."""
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

    def report(self, data: Any, **options: Unpack[ReadOptions]) -> Report:
        """Evaluates the model on `data`, beside a trivial baseline. The arguments are as for `evaluate`."""
        data = _tables.materialize(data)
        flags = to_flags(options, _tables.column_names(data))
        with python_errors("model.report", [_data.describe(data)], options):
            rows = self._reader.test_data(data, flags, self._core.reads_labels_or_weights(), "data")
            return Report(*_core.evaluation_report(self._core, rows, flags, warn))

    def summary(self) -> Summary:
        """Returns the largest weights by name, the topics, the components or the cluster sizes, if there are any."""
        return Summary(*_core.model_summary(self._core))

    def save(self, path: str | PathLike[str]) -> None:
        """Writes the model to a local directory that `load` and the CLI can read. It must not hold another run."""
        self._core.save(local_path(path, "path"))

    def export_onnx(self, path: str | PathLike[str]) -> None:
        """Writes the model to a local ONNX file, with its imputation, standardization and category encoding.

        Raises a `ValueError` with the reason if ONNX cannot express the model.
        """
        with python_errors("model.export_onnx", [str(path)], {}):
            self._core.export_onnx(local_path(path, "path"))


def load(path: str | PathLike[str]) -> Model:
    """Loads the model in a directory written by `Model.save` or `dunlin train --out`, or at the URL of a run.

    If `path` is a registry (see `promote`), this loads its current version.
    """
    return from_core(_core.Trained.load(path if os.path.isdir(path) else run_location(path, "path")))


def from_core(core: _core.Trained) -> Model:
    """Wraps a model whose training data was read from files."""
    reader = _data.Reader(_data_kind(core.model))
    reader.use_names_of(core)
    return Model(core, reader)


def train(
    model: str,
    train: Any,
    test: Any = None,
    *,
    parent: Model | str | PathLike[str] | None = None,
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
    out: str | PathLike[str] | None = None,
    resume: bool = False,
    **options: Unpack[ReadOptions],
) -> Model:
    """Trains a model on data in memory or in files.

    `train` and `test` are a file or a list of files in any format that the CLI reads, or

    - a pandas, Polars or Arrow table, whose label column is named by `label`;
    - features and labels, `(X, y)`, or `X` alone for unsupervised models; with sample weights, `(X, y, weights)` or
      `(X, None, weights)`;
    - ratings, `(users, items, ratings)`, with IDs of any type;
    - a matrix of word counts with one row per document, or a table with a column of text;
    - a Ray dataset with `cluster=dunlin.ray(n)`, or `Partitions` with `cluster=dunlin.from_env()`. These are read like
      Arrow files, and do not support `callbacks`.

    `options` are the CLI's reading options: `label`, `weight`, `ignore`, `categorical`, `numeric`, `missing`,
    `columns`, `header`, `decimal`, `encoding`, `format`, `hash_bits`, `zero_based`, `vocabulary` and `blocks`;
    and for raw text, `text`, `documents`, `min_df`, `max_df`, `max_words`, `weighting` and `char_ngrams`.
    In a table in memory, text columns are one-hot encoded and missing values are imputed by default. A `DataWarning`
    reports what was skipped or imputed, and a `ConvergenceWarning` reports that the solver needs more `epochs`.

    `set` holds the model's settings, where `class_weight` may be a dict. The other arguments correspond to the flags of
    `dunlin train`. Each of the `callbacks` is called after every evaluation with an entry of `Model.history`, and can
    stop training by returning a truthy value.

    `parent` is a trained model to start from, like `--from`: a `Model`, a run directory or a registry. The run inherits
    its settings and column options, and adds new users, items, categories, columns and classes. `Model.metrics` then
    also has the parent's metrics on the same held-out data, named `parent_test_...` and `parent_validation_...`.

    `validation` is the fraction of the training data to hold out, such as 0.1; its metrics are named `validation_...`.
    With `patience=3`, training stops after three evaluations without improvement and returns the best model;
    `patience="3,test_rmse"` also selects the metric to monitor.

    `cluster` selects where the workers run: `processes`, `ssh`, `slurm`, `from_env` or `ray`. By default, they are
    threads of this process.

    `out` stores the configuration, events, checkpoints and model in a directory or under a URL such as
    ``s3://bucket/run``, and `resume` continues the run there, if the other arguments are repeated. With `out`, threads
    run in a child process.

    >>> run = train("softmax", "sample:digits", test="sample:digits-test", set={"c": 0.1})
    >>> run.reason, run.metrics["test_accuracy"] > 0.9
    ('converged', True)
    """
    if cluster is not None:
        cluster._begin_call()
    callbacks, is_local = list(callbacks), not (is_distributed(train) or is_distributed(test))
    if is_local:
        train, test = _tables.materialize(train), _tables.materialize(test)
    elif parent is not None:
        raise ValueError("`parent` is not supported with distributed data; pass files or data in memory")
    flags = to_flags(options, _tables.column_names(train) if is_local else [])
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
    call_keywords = {
        "test": None if test is None else _data.describe(test, "test_"),
        "parent": Code("parent") if isinstance(parent, Model) else parent and str(parent),
        **{name: value for name, value in arguments.items() if value != defaults.get(name)},
        "set": set,
        "callbacks": Code("callbacks") if callbacks else None,
        "verbose": verbose or None,
        "cluster": cluster and Code("cluster"),
        "out": out and str(out),
        "resume": resume or None,
        **options,
    }
    if out is not None or resume:
        from ._run_dir import with_run_dir  # Imported lazily, because it is slow to import and rarely needed.

        cluster = with_run_dir(cluster, workers, out, resume)
    with (
        python_errors("dunlin.train", [model, _data.describe(train)], call_keywords),
        _open_parent(parent, cluster) as arguments["parent"],
    ):
        fit_model = fit if is_local else _fit_distributed
        trained = fit_model(model, train, test, flags, set or {}, callbacks, verbose, cluster, **arguments)
    _warn_about_result(trained)
    return trained


@contextmanager
def _open_parent(parent: Model | str | PathLike[str] | None, cluster: Cluster | None) -> Iterator[_core.Parent | None]:
    """Yields the parent of a run. A cluster reads it from a directory, so a model in memory is saved temporarily."""
    if not isinstance(parent, Model):
        yield None if parent is None else _core.Parent.at(run_location(parent, "parent"))
    elif cluster is None:
        yield _core.Parent.of(parent._core)
    else:
        with saved_temporarily(parent, cluster.scratch) as directory:
            yield _core.Parent.at(directory)


@contextmanager
def saved_temporarily(model: Model | Recommender, scratch: str | None = None) -> Iterator[str]:
    """Yields a temporary directory that holds `model`, below `scratch` or else in the system's default location."""
    import tempfile  # Imported lazily, because it is slow to import and rarely needed.

    with tempfile.TemporaryDirectory(prefix="dunlin-", dir=scratch) as directory:
        model.save(directory)
        yield directory


def _inherited_flags(parent: _core.Parent | None, train: Any) -> _core.Flags:
    """Returns the parent's column options if `train` is a table in memory, whose conversion depends on them."""
    is_tuple = isinstance(train, tuple)
    if parent is None or not _tables.column_names(train[0] if is_tuple and train else train):
        return {}
    flags = parent.column_flags()
    return {name: values for name, values in flags.items() if not (is_tuple and name in ("label", "weight"))}


#: The start of the engine's non-convergence warning, whose summary ends at the first semicolon.
_NOT_CONVERGED = "not converged"


def _engine_warnings(core: _core.Trained) -> list[str]:
    return list(json.loads(core.record).get("warnings", []))


def convergence_advice(trained: Model) -> str | None:
    """Returns the engine's advice if training ended far from the optimum."""
    messages = (message for message in _engine_warnings(trained._core) if message.startswith(_NOT_CONVERGED))
    return next((message.partition("; ")[2] for message in messages), None)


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
        summary = f"{model} did not converge with epochs={trained.epochs}{gap}"
        warn(f"{summary}; {convergence_advice(trained) or 'increase `epochs`'}", ConvergenceWarning)
    elif "objective_of_zero_weights" in trained.metrics:
        advice = "lower the setting `rate`, scale the features, or use another solver"
        warn(f"{model} ended with a worse objective than all-zero weights; {advice}", ConvergenceWarning)


class Job:
    """The options and data of a run, converted for the engine."""

    def __init__(
        self, model: str, train: Any, test: Any, flags: _core.Flags, settings: Mapping[str, Any], **arguments: Any
    ) -> None:
        reader, needs_labels = _data.Reader(_data_kind(model)), _core.needs_labels(model)
        parent: _core.Parent | None = arguments.get("parent")
        rows, flags = reader.training_data(train, {**_inherited_flags(parent, train), **flags}, needs_labels)
        if "class_weight" in settings:
            settings = {**settings, "class_weight": reader.class_weight(settings["class_weight"])}
        elif parent is not None and reader.classes and "=" in str(json.loads(parent.settings).get("class_weight")):
            # The stored weights refer to text labels by their index, which depends on the classes in the data.
            raise ValueError('the parent has class weights; pass them again as set={"class_weight": ...}')
        # The engine determines the names if it parses the data, or if it adds those of a parent.
        engine_has_names = isinstance(rows[0], str | dict) or parent is not None

        def convert_test(
            row_names: list[str], columns: list[str], classes: list[str], is_hashed: bool, text_columns: list[str]
        ) -> _core.LabeledInput:
            if engine_has_names:
                reader.use_names(row_names, columns, classes, is_hashed, text_columns)
            return reader.test_data(test, {}, needs_labels or "weight" in flags, "test")

        self._reader, self._engine_has_names = reader, engine_has_names
        self.options = _options(
            model,
            settings=_data.settings(settings),
            columns=reader.columns,
            classes=reader.classes or [],
            means=_data.column_means(rows[0], flags),
            flags=flags,
            **arguments,
        )
        self.train = rows
        self.test: _core.TestData | None = None
        if test is not None:
            self.test = convert_test if (files := _data.file_list(test)) is None else (files, None, None)

    def finish(self, core: _core.Trained, *, is_remote: bool = False) -> Model:
        """Wraps the trained model and issues its warnings. A remote run may have used the data of another process."""
        if self._engine_has_names or (is_remote and not _matches_reader(self._reader, core)):
            self._reader.use_names_of(core)
        _forward_engine_warnings(core)
        return Model(core, self._reader)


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
    arguments["patience"] = resolve_patience(arguments.get("patience"), callbacks)
    job = Job(model, train, test, flags, settings, **arguments)
    with progress_callbacks(model, job.options["epochs"], verbose) as progress:
        combined_callback = _combine_callbacks([*callbacks, *progress])
        if cluster is None:
            core = _core.train(job.options, job.train, job.test, combined_callback)
        else:
            core = cluster.fit(job.options, job.train, job.test, combined_callback, verbose)
    return job.finish(core, is_remote=cluster is not None)


def _fit_distributed(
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
    """Trains like `fit`, on data that is spread over the ranks."""
    if callbacks:
        raise ValueError(
            "callbacks are not supported with distributed data; stop with `patience`, `until` or `seconds`"
        )
    if "class_weight" in settings:
        settings = {**settings, "class_weight": _data.Reader(_data_kind(model)).class_weight(settings["class_weight"])}
    arguments["patience"] = resolve_patience(arguments.get("patience"), [])
    options = _options(model, settings=_data.settings(settings), flags=flags, **arguments)
    datasets = {TRAIN: train} if test is None else {TRAIN: train, TEST: test}
    # The base class rejects all distributed data, with advice on which cluster to use.
    result = (cluster or Cluster(1, None, False))._fit_distributed(options, datasets, verbose)
    for message in result.data_warnings:
        warn(message)
    label = json.loads(result.trained.record)["outcome"]["data"]["label"]
    # Ray appends the keys of directories, so the last column may not be that of the files.
    is_guessed = label is not None and "label" not in flags and options["parent"] is None
    if is_guessed and (warning := _core.guessed_label_warning(label)):
        warn(warning)
    _forward_engine_warnings(result.trained)
    return from_core(result.trained)


def _forward_engine_warnings(core: _core.Trained) -> None:
    for message in _engine_warnings(core):
        if not message.startswith(_NOT_CONVERGED):
            warn(message, RuntimeWarning)


def _matches_reader(reader: _data.Reader, core: _core.Trained) -> bool:
    """Returns whether the model was trained on the data of `reader`, rather than on those of another process."""
    names = [] if reader.ids is None else [ids.names() for ids in reader.ids]
    return names in ([], [core.row_names(), core.column_names()]) and (reader.classes or []) == core.class_names()


def fit_ratings(model: str, ratings: _core.Ratings, reader: _data.Reader, verbose: bool, **options: Any) -> Model:
    """Trains a recommender on ratings whose IDs `reader` has converted to indices."""
    with progress_callbacks(model, options.get("epochs"), verbose) as progress:
        core = _core.train(_options(model, **options), (ratings, None, None), None, _combine_callbacks(progress))
    _forward_engine_warnings(core)
    return Model(core, reader)


def _options(model: str, **overrides: Any) -> _core.Options:
    """Returns the default options of a run, updated with `overrides`."""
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
        "parent": None,
        "columns": [],
        "classes": [],
        "means": [],
        "flags": {},
        "warn": warn,
    }
    options.update(overrides)  # type: ignore[typeddict-item]
    return options


def _combine_callbacks(callbacks: list[Callback]) -> Callable[[str], bool] | None:
    """Returns a function that calls every callback with an evaluation and returns whether any asks to stop."""
    if not callbacks:
        return None
    return lambda evaluation: any([callback(json.loads(evaluation)) for callback in callbacks])
