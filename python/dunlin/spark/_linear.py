"""Logistic and linear regression, with the objectives of MLlib."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from pyspark.ml.functions import array_to_vector
from pyspark.ml.linalg import DenseMatrix, DenseVector, VectorUDT
from pyspark.ml.stat import Summarizer
from pyspark.sql import Column, DataFrame, functions

from .. import _core
from .._messages import warn
from .._vectors import vector_sizes
from . import _columns
from ._barrier import Statistics
from ._base import Estimator, Model
from ._params import BOOLEAN, TEXT, Declared, HasFeatures, HasPrediction, HasWeight, choice, integer, number
from ._storage import Arrays

if TYPE_CHECKING:
    from numpy.typing import NDArray

#: The largest value of the setting `c`, which stands for no penalty.
_MAX_C = 1e9
#: The penalty of `_MAX_C` shrinks a coefficient by about 1% if the mean square of its feature, relative to a typical
#: value, is this times the total weight.
_MAX_SPREAD = 1e6
#: The largest class label. Single precision cannot represent every integer above it.
_MAX_LABEL = 2**24
#: The largest `regParam` that may take the place of a smaller one.
_NEGLIGIBLE_PENALTY = 1e-8
#: MLlib standardizes all features, whereas `logistic` and `softmax` skip those whose only values are 0 and 1. After
#: multiplication by this factor, they treat these like any other. Standardization cancels the factor.
_INDICATOR_SCALE = 1 + 2**-10


class _LinearParams(HasFeatures, HasPrediction, HasWeight):
    labelCol = Declared("the column of labels", TEXT, "label")
    maxIter = Declared("the maximum number of epochs", integer(1), 100)
    regParam = Declared("the strength of the penalty", number(0), 0.0)
    fitIntercept = Declared("whether to fit an intercept, which is not penalized", BOOLEAN, True)
    standardization = Declared("whether the penalty applies to features scaled to unit variance", BOOLEAN, True)


class _LogisticParams(_LinearParams):
    probabilityCol = Declared("the output column of class probabilities", TEXT, "probability")
    rawPredictionCol = Declared("the output column of margins", TEXT, "rawPrediction")
    elasticNetParam = Declared("0 for the L2 penalty, or 1 for the L1 penalty (binomial only)", choice(0.0, 1.0), 0.0)
    family = Declared("auto, binomial or multinomial", choice("auto", "binomial", "multinomial"), "auto")
    threshold = Declared("the probability above which a binomial model predicts 1", number(0, 1), 0.5)
    tol = Declared("the relative duality gap at which training stops", number(1e-12, 1), 1e-4)


def _linear_function(trained: _core.Trained, table: str, features: int) -> tuple[Any, Any]:
    """Returns the coefficients, with one row per output, and the intercepts for the uncentered features."""
    rows = trained.table(table).astype(np.float64)
    coefficients, intercepts = rows[:features].T, rows[features:].sum(axis=0)
    if origins := trained.origins():
        intercepts = intercepts - coefficients @ np.array(origins[:features])
    return coefficients, intercepts


def _margins(arrays: Arrays, vectors: Any) -> Any:
    coefficients = arrays["coefficients"]
    return _columns.to_matrix(vectors, coefficients.shape[1]) @ coefficients.T + arrays["intercepts"]


class _LinearModel(Model):
    @property
    def numFeatures(self) -> int:
        """The size of the feature vectors."""
        return int(self._arrays["coefficients"].shape[1])

    @property
    def coefficients(self) -> DenseVector:
        """The coefficients of a model with one output."""
        return DenseVector(self._single_output("coefficients").copy())

    @property
    def intercept(self) -> float:
        """The intercept of a model with one output."""
        return float(self._single_output("intercepts"))

    def _single_output(self, name: str) -> Any:
        if len(self._arrays[name]) > 1:
            raise ValueError("the model is multinomial; use coefficientMatrix and interceptVector")
        return self._arrays[name][0]


class LogisticRegressionModel(_LinearModel, _LogisticParams):
    """A model fitted by `LogisticRegression`."""

    @property
    def numClasses(self) -> int:
        """The number of classes."""
        return max(2, len(self._arrays["intercepts"]))

    @property
    def coefficientMatrix(self) -> DenseMatrix:
        """The coefficients, with one row per class, or a single row for a binomial model."""
        coefficients = self._arrays["coefficients"]
        return DenseMatrix(*coefficients.shape, coefficients.flatten(), isTransposed=True)

    @property
    def interceptVector(self) -> DenseVector:
        """The intercept of each row of `coefficientMatrix`."""
        return DenseVector(self._arrays["intercepts"].copy())

    def _transform(self, dataset: DataFrame) -> DataFrame:
        classes, threshold = self.numClasses, self._get("threshold")
        is_binomial = len(self._arrays["intercepts"]) == 1
        if not is_binomial and threshold != 0.5:
            raise ValueError(f"threshold={threshold} applies only to binomial models")

        def predict(arrays: Arrays, vectors: Any) -> Any:
            margins = _margins(arrays, vectors)
            raw = np.hstack([-margins, margins]) if is_binomial else margins
            logits = raw / 2 if is_binomial else raw
            probabilities = np.exp(logits - logits.max(axis=1, keepdims=True))
            probabilities /= probabilities.sum(axis=1, keepdims=True)
            predictions = probabilities[:, 1] > threshold if is_binomial else raw.argmax(axis=1)
            return np.column_stack([predictions, raw, probabilities])

        def outputs(values: Column) -> dict[str, Column]:
            return {
                "rawPredictionCol": array_to_vector(functions.slice(values, 2, classes)),
                "probabilityCol": array_to_vector(functions.slice(values, 2 + classes, classes)),
                "predictionCol": values[0],
            }

        return self._map(dataset, self._features(dataset), predict, outputs)


class LogisticRegression(Estimator, _LogisticParams):
    """Binomial or multinomial logistic regression on the labels 0, 1, 2 and so on."""

    _model_class = LogisticRegressionModel

    @property
    def _measures_spread(self) -> bool:
        return not self._get("regParam")

    def _fit(self, dataset: DataFrame) -> Any:
        model = super()._fit(dataset)
        statistics = Statistics(**model._record["statistics"])
        if statistics.spread / statistics.rows > _MAX_SPREAD * statistics.weight:
            warn(
                f"feature {statistics.widest_feature} has extreme values, so its coefficient may be too small: "
                "regParam=0 keeps a tiny penalty on the standardized features. Clip or transform the feature, or pass "
                "regParam=1e-9 and standardization=False",
                RuntimeWarning,
            )
        if not self._get("fitIntercept") and len(absent := np.flatnonzero(np.isinf(model._arrays["intercepts"]))):
            warn(
                f"class {absent[0]} has no rows, so it gets the probability 0 despite fitIntercept=False, and the "
                "model differs from MLlib's; number the classes from 0 with StringIndexer"
            )
        return model

    @property
    def _scale(self) -> float:
        return _INDICATOR_SCALE if self._get("standardization") and self._get("regParam") else 1.0

    def _prepare(self, batch: Any) -> Any:
        labels = batch["label"].to_numpy()
        with _columns.checking("label"):
            if len(invalid := labels[(labels < 0) | (labels != np.floor(labels))]):
                raise ValueError(f"invalid label {invalid[0]}: expected 0, 1, 2 and so on; convert with StringIndexer")
            if (largest := labels.max(initial=0)) > _MAX_LABEL:
                raise ValueError(
                    f"the label {largest:.9g} exceeds the limit of {_MAX_LABEL}; convert with StringIndexer"
                )
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        columns["label"] = pa.array(labels.astype(np.int64))
        if self._scale != 1:
            columns["features"] = _columns.scale_vectors(columns["features"], self._scale)
        return pa.record_batch(columns)

    def _run_options(self, statistics: Statistics) -> _core.Options:
        family, penalty, is_l1 = self._get("family"), self._get("regParam"), self._get("elasticNetParam") == 1
        if family == "binomial" and statistics.max_label > 1:
            raise ValueError(f'family="binomial" needs the labels 0 and 1, but found {statistics.max_label:g}')
        is_binomial = family != "multinomial" and statistics.max_label <= 1
        if not is_binomial and (is_l1 or self._get("threshold") != 0.5):
            raise ValueError("elasticNetParam=1 and threshold are supported only for binomial models")
        if self._get("standardization") and (correction := 1 - statistics.squared_weight / statistics.weight**2) > 0:
            # MLlib scales by the sample variance, and the solver by the population variance.
            penalty /= math.sqrt(correction) if is_l1 else correction
        if max(penalty, _NEGLIGIBLE_PENALTY) * statistics.weight * _MAX_C < 1:
            raise ValueError(f"the weights add up to only {statistics.weight:g}; scale them to a mean of about 1")
        settings = {
            "c": min(_MAX_C, 1 / (penalty * statistics.weight)) if penalty else _MAX_C,
            "bias": "free" if self._get("fitIntercept") else False,
            # Without a penalty, this only keeps the effect of `_MAX_C` negligible for features in small units.
            "standardise": self._get("standardization") or not penalty,
            "tolerance": self._get("tol"),
            **({"penalty": "l1"} if is_l1 and penalty else {}),
        }
        return self._make_options("logistic" if is_binomial else "softmax", settings)

    def _extract(self, trained: _core.Trained, statistics: Statistics) -> Arrays:
        coefficients, intercepts = _linear_function(trained, "weights", statistics.sizes[0])
        if trained.model == "softmax":
            # A class without training rows gets the probability 0.
            seen, classes = (coefficients, intercepts - intercepts.mean()), int(statistics.max_label) + 1
            coefficients, intercepts = np.zeros((classes, statistics.sizes[0])), np.full(classes, -np.inf)
            coefficients[trained.labels()], intercepts[trained.labels()] = seen
        return {"coefficients": coefficients * self._scale, "intercepts": intercepts}


class _RegressionParams(_LinearParams):
    elasticNetParam = Declared("the share of the L1 penalty: 0 is ridge, and 1 is lasso", number(0, 1), 0.0)
    tol = Declared("the relative duality gap at which training stops", number(1e-12, 1), 1e-6)


class LinearRegressionModel(_LinearModel, _RegressionParams):
    """A model fitted by `LinearRegression`."""

    def _transform(self, dataset: DataFrame) -> DataFrame:
        return self._map(dataset, self._features(dataset), _margins, lambda values: {"predictionCol": values[0]})


class LinearRegression(Estimator, _RegressionParams):
    """Least squares with an optional elastic net penalty."""

    _model_class = LinearRegressionModel
    #: The factors that standardize the features, if the solver cannot.
    _factors: NDArray[Any] | None = None

    def _fit(self, dataset: DataFrame) -> Any:
        estimator = self.copy()
        # Without an intercept, `lasso` would scale a feature by its root mean square, not by its standard deviation.
        if self._get("standardization") and self._get("regParam") and not self._get("fitIntercept"):
            estimator._factors = self._inverse_deviations(dataset)
        return Estimator._fit(estimator, dataset)

    def _inverse_deviations(self, dataset: DataFrame) -> NDArray[Any] | None:
        """Returns the inverse standard deviation of each feature, or 0 if it is constant.

        This skips invalid rows, which training reports, and returns `None` if no row is left.
        """
        name, weight = self._get("featuresCol"), self._select(dataset).get("weight", functions.lit(1.0))
        vector, vector_type = _columns.resolve(dataset, name)
        size = _columns.size_of(_columns.vectors(dataset, name))
        is_valid = vector.isNotNull() & (size > 0) & weight.between(_columns.MIN_SINGLE, _columns.MAX_SINGLE)
        if not isinstance(vector_type, VectorUDT):
            is_valid &= functions.forall(vector, lambda value: value.isNotNull())
            vector = array_to_vector(vector)
        # MLlib uses the population variance, and `Summarizer` returns the sample variance.
        correction = 1 - functions.sum(weight * weight) / functions.sum(weight) ** 2
        # `Summarizer` fails on vectors of different sizes, and in a global aggregate without rows.
        groups = dataset.where(is_valid).groupBy(size.alias("size"))
        summaries = groups.agg(Summarizer.variance(vector, weight), correction).take(2)
        if not summaries:
            return None
        try:
            _columns.check_same_size(summary["size"] for summary in summaries)
        except ValueError as error:
            raise ValueError(self._translate(str(error))) from None
        _, variances, factor = summaries[0]
        # Rounding hides the order in which Spark added the rows.
        with np.errstate(over="ignore"):
            deviations = np.sqrt(variances.toArray() * factor).astype(np.float32).astype(np.float64)
        return 1 / np.where(deviations > 0, deviations, np.inf)

    def _prepare(self, batch: Any) -> Any:
        if self._factors is None:
            return batch
        # The factors do not reflect rows with the weight 0.
        _columns.check_same_size([len(self._factors), *np.unique(vector_sizes(batch["features"]))])
        features = _columns.scale_vectors(batch["features"], self._factors)
        return batch.set_column(batch.schema.get_field_index("features"), "features", features)

    def _run_options(self, statistics: Statistics) -> _core.Options:
        penalty, share = self._get("regParam"), self._get("elasticNetParam")
        # MLlib standardizes the labels, which divides the L2 penalty by their standard deviation.
        deviation = math.sqrt(statistics.label_scatter / statistics.weight) or 1.0
        l1, l2 = penalty * share, penalty * (1 - share) / deviation
        settings = {
            # `workingset` needs several epochs for its first coefficients, so a small `maxIter` would leave most at 0.
            "solver": "cg",
            "lambda": l1 + l2,
            "l1_ratio": l1 / (l1 + l2) if penalty else 0.0,
            "intercept": self._get("fitIntercept"),
            "standardise": self._get("standardization") and self._factors is None,
            "tolerance": self._get("tol"),
        }
        return self._make_options("lasso", settings)

    def _extract(self, trained: _core.Trained, statistics: Statistics) -> Arrays:
        coefficients, offsets = _linear_function(trained, "coefficients", statistics.sizes[0])
        if self._factors is not None:
            coefficients = coefficients * self._factors
        label_origin = sum(trained.origins()[statistics.sizes[0] :])
        return {"coefficients": coefficients, "intercepts": label_origin + offsets + trained.table("intercept")[0]}
