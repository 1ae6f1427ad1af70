"""The `tune` function."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from os import PathLike
from typing import TYPE_CHECKING, Any

from . import _core, _data, _tables
from ._messages import Code, python_errors
from ._options import ReadOptions, to_flags
from ._paths import run_location
from ._train import Job, Model, _warn_about_result

if TYPE_CHECKING:
    from typing_extensions import Unpack

_DEFAULT_TRIALS = 30


class SearchResult:
    """The result of `tune`. It prints as a table of the candidates."""

    def __init__(self, model: Model) -> None:
        record = json.loads(model._core.record)
        search = record["search"]
        self._text: str = record["table"]
        #: The model with the best settings, trained on all training data.
        self.model = model
        #: The optimized metric, such as `validation_log_loss`.
        self.metric: str = search["metric"]
        #: The number of folds over which each score is averaged, or 1 for a single validation split.
        self.folds: int = search["folds"]
        #: The last trial of each candidate that was tried, as a dict with `settings`, `score`, `epochs`, `budget` (the
        #: epoch limit), `converged`, `seconds` and `error`. Empty `settings` are the defaults.
        self.trials: list[dict[str, Any]] = search["trials"]
        #: The best values of the searched settings. It is empty if the defaults are the best.
        self.best_settings: dict[str, Any] = self.trials[search["best"]]["settings"]
        #: Their value of the metric.
        self.best_score: float = self.trials[search["best"]]["score"]

    def __repr__(self) -> str:
        return self._text


def tune(
    model: str,
    train: Any,
    test: Any = None,
    *,
    search: Mapping[str, Iterable[Any]] | None = None,
    metric: str | None = None,
    trials: int = _DEFAULT_TRIALS,
    validation: float | None = None,
    folds: int | None = None,
    epochs: int | None = None,
    workers: int | None = None,
    seed: int = 1,
    set: Mapping[str, Any] | None = None,
    verbose: bool = False,
    out: str | PathLike[str] | None = None,
    resume: bool = False,
    **options: Unpack[ReadOptions],
) -> SearchResult:
    """Searches the settings of a model, and trains the best on all training data.

    `train`, `test`, `set` and the reading `options` are as for `train`. The search does not use `test`.

    `search` maps settings to the values to try, and defaults to ranges that depend on the model. At most `trials`
    combinations are tried, `workers` at a time. They are scored by `metric`, such as `"auc"`, either on the
    `validation` fraction of the training data or by cross-validation with `folds` folds. The default is five folds for
    a small table, and otherwise a fraction of 0.2.

    `out` is a run directory for the trials and the final model. With `resume`, the trials in it are not repeated.

    >>> result = tune("softmax", "sample:digits", "sample:digits-test", search={"c": [1e-6, 0.1]})
    >>> result.best_settings, result.model.metrics["test_accuracy"] > 0.9
    ({'c': 0.1}, True)
    """
    train, test = _tables.materialize(train), _tables.materialize(test)
    flags = to_flags(options, _tables.column_names(train))
    search_options = {
        "search": [_dimension(name, values) for name, values in (search or {}).items()],
        "trials": trials,
        "metric": metric,
        "validation": validation,
        "folds": folds,
        "workers": workers,
        "out": None if out is None else run_location(out, "out"),
        "resume": resume,
        "verbose": verbose,
    }
    call_keywords = {
        "test": None if test is None else _data.describe(test, "test_"),
        "search": search and Code("search"),
        "metric": metric,
        "trials": None if trials == _DEFAULT_TRIALS else trials,
        "validation": validation,
        "folds": folds,
        "epochs": epochs,
        "workers": workers,
        "seed": None if seed == 1 else seed,
        "set": set,
        "verbose": verbose or None,
        "out": out,
        "resume": resume or None,
        **options,
    }
    with python_errors("dunlin.tune", [model, _data.describe(train)], call_keywords):
        job = Job(model, train, test, flags, set or {}, epochs=epochs, seed=seed)
        trained = job.finish(_core.tune(job.options, job.train, job.test, search_options))
    _warn_about_result(trained)
    return SearchResult(trained)


def _dimension(name: str, values: Iterable[Any]) -> str:
    """Returns the value of `--search` for a setting."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise TypeError(f"search[{name!r}] must be a list of values, not {values!r}; use `set` for a fixed value")
    texts = [_data.settings({name: value})[0][1] for value in values]
    return f"{name}=[{','.join(map(_as_json, texts))}]"


def _as_json(text: str) -> str:
    try:
        json.loads(text)
    except ValueError:
        return json.dumps(text)
    return text
