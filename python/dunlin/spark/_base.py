"""The base classes of the estimators and models."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from pyspark import ml
from pyspark.ml import util
from pyspark.sql import Column, DataFrame, functions

from .. import _core, _data
from .._messages import ConvergenceWarning, translate, warn
from .._train import _NOT_CONVERGED, _options
from . import _barrier, _columns, _storage
from ._params import CommonParams

#: The version of the saved arrays.
_FORMAT = 1
#: The parameters that correspond to flags and settings of the CLI in all estimators.
_PARAMS = {"lanes": "numWorkers", "workers": "numWorkers", "epochs": "maxIter", "tolerance": "tol"}
#: The name under which the CLI reads the column of each parameter.
_COLUMN_PARAMS = {f"{name}Col": name for name in ("features", "label", "weight", "user", "item")}
_COLUMN_PARAMS["ratingCol"] = "label"
#: Patterns of the CLI's messages that name its ranks, files and models or a derived setting, and their replacements.
_PHRASES = {
    r"^(rank \d+: )?((train|kmeans|logistic|softmax|lasso|mf|implicit|lda-vb): )?": "",
    r"cannot resume: the training data .*": (
        "a task failed, and the recomputed DataFrame has other rows than the checkpoint; make it deterministic, "
        "or write it to storage and read it from there"
    ),
    r"\b(train|use) lasso\b": "use LinearRegression",
    r"lower `c` \(it is [^)]*\)": "increase regParam",
    r" at lambda = \S+; increase lambda or lambda_fraction": "; increase regParam",
}


class Estimator(ml.Estimator, CommonParams, util.DefaultParamsReadable, util.DefaultParamsWritable):
    """An estimator that trains in a barrier stage. `_prepare`, `_run_options` and `_extract` run on the executors."""

    _model_class: ClassVar[type[Model]]
    #: The parameters that correspond to this model's settings, for error messages.
    _setting_params: ClassVar[Mapping[str, str]] = {}

    def __init__(self, **params: Any) -> None:
        CommonParams.__init__(self, **params)

    @property
    def _measures_spread(self) -> bool:
        """Whether the statistics must include the `spread` of the features."""
        return False

    def _select(self, dataset: DataFrame) -> dict[str, Column]:
        """Returns the columns to train on, by the names under which the CLI reads them."""
        columns = {"features": _columns.vectors(dataset, self._get("featuresCol"))}
        if self.hasParam("labelCol"):
            columns["label"] = _columns.numbers(dataset, self._get("labelCol"))
        if self.hasParam("weightCol") and (name := self._get("weightCol")):
            columns["weight"] = _columns.numbers(dataset, name)
        return columns

    def _prepare(self, batch: Any) -> Any:
        """Validates and converts a batch of the selected columns."""
        return batch

    def _run_options(self, statistics: _barrier.Statistics) -> _core.Options:
        """Translates the parameters into the options of a run."""
        raise NotImplementedError

    def _extract(self, trained: _core.Trained, statistics: _barrier.Statistics) -> _storage.Arrays:
        """Returns the arrays that the model needs."""
        raise NotImplementedError

    def _make_options(self, model: str, settings: Mapping[str, Any], **overrides: Any) -> _core.Options:
        flags = {"label": ["label" if self.hasParam("labelCol") else "none"]}
        if self.hasParam("weightCol") and self._get("weightCol"):
            flags["weight"] = ["weight"]
        options = {"flags": flags, "epochs": self._get("maxIter"), "seed": self._get("seed") % 2**64, **overrides}
        return _options(model, settings=_data.settings(settings), **options)

    def _translate(self, message: str) -> str:
        """Rewrites a message of the CLI in terms of this estimator's parameters and columns."""
        for pattern, replacement in _PHRASES.items():
            message = re.sub(pattern, replacement, message)
        columns = {name: self._get(param) or name for param, name in _COLUMN_PARAMS.items() if self.hasParam(param)}
        return translate(message, columns, **_PARAMS, **self._setting_params)

    def _fit(self, dataset: DataFrame) -> Any:
        model = self._model_class(_barrier.fit(self, dataset))
        record = model._record
        for message in record["data_warnings"]:
            warn(self._translate(message))
        for message in record["warnings"]:
            if not message.startswith(_NOT_CONVERGED):
                warn(self._translate(message), RuntimeWarning)
        if record["outcome"]["reason"] == "epochs_used_up":
            message = f"{type(self).__name__} did not converge with maxIter={self._get('maxIter')}; increase it"
            warn(message, ConvergenceWarning)
        return self._copyValues(model._resetUid(self.uid))


def _generated(value: Column) -> Column:
    """Returns `value` as the only output of a generator, which is a row-based step that Spark's optimizer keeps.

    Filters on the result stay after that step. Unlike with a nondeterministic expression, other filters move before it.
    """
    return functions.explode_outer(functions.array(value))


class Model(ml.Model, CommonParams, util.MLReadable, util.MLWritable):
    """A fitted model, which consists of NumPy arrays."""

    #: The parameters that only earlier versions have saved.
    _retired_params: ClassVar[tuple[str, ...]] = ()

    def __init__(self, arrays: _storage.Arrays) -> None:
        CommonParams.__init__(self)
        self._arrays = arrays

    @property
    def _record(self) -> dict[str, Any]:
        return dict(json.loads(self._arrays["record"].item()))

    @property
    def metrics(self) -> dict[str, float]:
        """The final training metrics, as in `dunlin.Model`."""
        return dict(self._record["outcome"]["metrics"])

    @property
    def history(self) -> list[dict[str, Any]]:
        """The evaluations, as in `dunlin.Model`. If the stage was retried, they are those of the last attempt."""
        return list(self._record["history"])

    def _map(
        self,
        dataset: DataFrame,
        inputs: list[Column],
        predict: Callable[..., Any],
        outputs: Callable[[Column], dict[str, Column]],
    ) -> DataFrame:
        """Adds columns to `dataset`.

        On the executors, `predict` receives the model's arrays and one Arrow array per input, and returns a matrix.
        `outputs` derives the new columns from a column with the rows of that matrix. It returns them by the
        parameters that hold their names. Empty names are skipped.
        """
        temporary = f"{self.uid}_values"
        columns: dict[str, Column] = {}
        params: dict[str, str] = {}
        key = _columns.name_key(dataset)
        for param, value in outputs(functions.col(temporary)).items():
            if name := self._get(param):
                if (other := params.setdefault(key(name), param)) != param:
                    raise ValueError(f"{other} and {param} both name the output column {name!r}; set another name")
                columns[name] = value
        if existing := [name for name in columns if _columns.find(dataset, name)]:
            raise ValueError(f"the output column {existing[0]!r} already exists; rename it or set another name")
        arrays = dataset.sparkSession.sparkContext.broadcast(self._arrays)

        def compute(*batch: pa.Array) -> pa.Array:
            return _columns.to_lists(np.asarray(predict(arrays.value, *batch), np.float64))

        # A UDF that reads a columnar scan directly fails in Spark 4.3 if any column has vectors.
        rows = dataset.withColumn(temporary, _generated(functions.lit(0)))
        # Spark would otherwise evaluate it again for a later filter, possibly on rows that an earlier one removes.
        values = _generated(functions.arrow_udf(compute, "array<double>")(*inputs))
        return rows.withColumn(temporary, values).withColumns(columns).drop(temporary)

    def _features(self, dataset: DataFrame) -> list[Column]:
        return [_columns.vectors(dataset, self._get("featuresCol"))]

    def write(self) -> util.MLWriter:
        """Returns a writer, which supports every file system that Spark does."""
        return _Writer(self)

    @classmethod
    def read(cls) -> util.MLReader:
        """Returns a reader for a saved model of this class."""
        return _Reader(cls)


class _Writer(util.MLWriter):
    def __init__(self, model: Model) -> None:
        super().__init__()
        self._model = model

    def saveImpl(self, path: str) -> None:
        util.DefaultParamsWriter.saveMetadata(self._model, path, self.sparkSession, {"dunlinFormat": _FORMAT})
        indices, chunks = zip(*_storage.to_rows(self._model._arrays), strict=True)
        table = pa.table({"index": pa.array(indices, pa.int32()), "chunk": pa.chunked_array([[c] for c in chunks])})
        _columns.to_frame(self.sparkSession, table).write.parquet(os.path.join(path, "data"))


class _Reader(util.MLReader):
    def __init__(self, model_class: type[Model]) -> None:
        super().__init__()
        self._class = model_class

    def load(self, path: str) -> Model:
        metadata = util.DefaultParamsReader.loadMetadata(path, self.sparkSession)
        if metadata["class"] != (expected := f"{self._class.__module__}.{self._class.__name__}"):
            raise ValueError(f"{path} contains a {metadata['class']}, not a {expected}")
        if metadata["dunlinFormat"] > _FORMAT:
            raise ValueError(f"{path} was saved by a newer version of Dunlin; upgrade dunlin-ml")
        rows = self.sparkSession.read.schema(_storage.SCHEMA).parquet(os.path.join(path, "data")).collect()
        model = self._class(_storage.from_rows(rows))
        model._resetUid(metadata["uid"])
        for params in (metadata["paramMap"], metadata["defaultParamMap"]):
            for name in model._retired_params:
                params.pop(name, None)
        util.DefaultParamsReader.getAndSetParams(model, metadata)
        return model
