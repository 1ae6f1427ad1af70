"""The `tune` function."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from os import PathLike
from typing import TYPE_CHECKING, Any

from . import _core, _data, _tables
from ._cluster import Cluster
from ._messages import python_errors
from ._options import ReadOptions, to_flags
from ._paths import run_location
from ._train import Model, _warn_about_result, fit

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._cluster import JsonCallback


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
        #: The last trial of each candidate, as a dict with `settings`, `score`, `epochs`, `budget` (the epoch limit),
        #: `converged`, `seconds` and `error`. With the default ranges, the first has the default settings.
        self.trials: list[dict[str, Any]] = search["trials"]
        #: The best values of the searched settings. It is empty if the defaults are the best.
        self.best_settings: dict[str, Any] = self.trials[search["best"]]["settings"]
        #: Their value of the metric.
        self.best_score: float = self.trials[search["best"]]["score"]

    def __repr__(self) -> str:
        return self._text


class _Search(Cluster):
    """A backend for `fit` that searches the settings before it trains."""

    def __init__(self, options: dict[str, Any]) -> None:
        super().__init__(1, None, False)
        self._options = options

    def fit(
        self,
        options: _core.Options,
        train: _core.LabeledInput,
        test: _core.TestData | None,
        watch: JsonCallback | None,
        verbose: bool,
    ) -> _core.Trained:
        return _core.tune(options, train, test, self._options)


def tune(
    model: str,
    train: Any,
    test: Any = None,
    *,
    search: Mapping[str, Iterable[Any]] | None = None,
    metric: str | None = None,
    trials: int = 30,
    validation: float = 0.2,
    epochs: int | None = None,
    workers: int | None = None,
    seed: int = 1,
    set: Mapping[str, Any] | None = None,
    verbose: bool = False,
    out: str | PathLike[str] | None = None,
    resume: bool = False,
    **options: Unpack[ReadOptions],
) -> SearchResult:
    """Searches the settings of a model by successive halving, and trains the best on all training data.

    `train`, `test`, `set` and the reading `options` are as for `train`. The search does not use `test`.

    `search` maps settings to the values to try, and defaults to ranges that depend on the model. At most `trials`
    combinations are tried, `workers` at a time. They are scored by `metric`, such as `"auc"`, on the `validation`
    fraction of the training data.

    `out` is a run directory for the trials and the final model. With `resume`, the trials in it are not repeated.

    >>> result = tune("softmax", "sample:digits", "sample:digits-test", search={"c": [1e-6, 0.1]})
    >>> result.best_settings, result.model.metrics["test_accuracy"] > 0.9
    ({'c': 0.1}, True)
    """
    train, test = _tables.materialize(train), _tables.materialize(test)
    flags = to_flags(options, _tables.column_names(train))
    backend = _Search(
        {
            "search": [_dimension(name, values) for name, values in (search or {}).items()],
            "trials": trials,
            "metric": metric,
            "validation": validation,
            "workers": workers,
            "out": None if out is None else run_location(out, "out"),
            "resume": resume,
            "verbose": verbose,
        }
    )
    keywords = {"search": search, "metric": metric, "set": set, "out": out, **options}
    with python_errors("dunlin.tune", [model, _data.describe(train)], keywords):
        trained = fit(model, train, test, flags, set or {}, [], False, backend, epochs=epochs, seed=seed)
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
