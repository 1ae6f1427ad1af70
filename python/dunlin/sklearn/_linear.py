"""Linear models."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.utils import assert_all_finite
from sklearn.utils.extmath import safe_sparse_dot, softmax
from sklearn.utils.multiclass import check_classification_targets
from sklearn.utils.validation import check_is_fitted

from .._train import Model
from ._base import Estimator

if TYPE_CHECKING:
    from typing_extensions import Self

#: With more weights than this (features and intercept, for two classes and for more), the intercept has a penalty.
_WIDEST = 2048
_MOST = 65536


class _Linear(Estimator):
    """Scores are X coef + intercept."""

    coef_: NDArray[np.float64]
    intercept_: Any

    def _scores(self, X: Any) -> NDArray[np.float64]:
        check_is_fitted(self)
        X = self._checked(X, reset=False)
        return np.asarray(safe_sparse_dot(X, self.coef_.T) + self.intercept_)


def _weights(run: Model, table: str, features: int) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Weights, an output a row, and intercepts, for columns as they are."""
    rows = run.table(table).astype(np.float64)
    weights, intercepts = rows[:features].T, rows[features:].sum(axis=0)
    if origins := run._core.origins():
        intercepts = intercepts - weights @ np.array(origins)
    return weights, intercepts


class _Classifier(ClassifierMixin, _Linear):
    """Classes by the largest score."""

    classes_: NDArray[Any]
    class_weight: Any

    def _rows(self, X: Any, y: Any, sample_weight: Any) -> tuple[Any, NDArray[np.int64], NDArray[np.float64] | None]:
        """Rows, their classes by number, and how much each counts; what counts nothing has no class of its own."""
        check_classification_targets(y)
        weights = self._weights(X, sample_weight)
        self.classes_ = np.unique(y if weights is None else y[weights > 0])
        if len(self.classes_) < 2:
            raise ValueError(f"all samples are of one class, {self.classes_[0]!r}; there must be at least two")
        numbers = np.searchsorted(self.classes_, y).clip(max=len(self.classes_) - 1)
        if self.class_weight is not None:
            weights = np.ones(len(y)) if weights is None else weights
            totals = np.bincount(numbers, weights).astype(np.float64)
            weights = weights * self._class_weights(totals)[numbers]
        return X, numbers.astype(np.int64), weights

    def _class_weights(self, totals: NDArray[np.float64]) -> NDArray[np.float64]:
        """What samples of each class count, given the sum of their own weights."""
        if isinstance(self.class_weight, Mapping):
            return np.array([self.class_weight.get(label, 1.0) for label in self.classes_.tolist()], dtype=np.float64)
        if self.class_weight == "balanced":
            return np.asarray(totals.mean() / totals)
        raise ValueError(f"class_weight={self.class_weight!r}; there is None, 'balanced' and a dict by class")

    def decision_function(self, X: Any) -> NDArray[np.float64]:
        """The score of every class, or of the second alone if there are two."""
        scores = self._scores(X)
        return scores[:, 0] if scores.shape[1] == 1 else scores

    def predict(self, X: Any) -> NDArray[Any]:
        """The class of every row."""
        scores = self.decision_function(X)
        best = (scores > 0).astype(int) if scores.ndim == 1 else scores.argmax(axis=1)
        return np.asarray(self.classes_[best])


class LogisticRegression(_Classifier):
    """Logistic regression with an L2 penalty; multinomial for more than two classes.

    The intercept has no penalty, unless there are more than 2,047 features or 65,536 weights: then it has one like a
    weight.

    `tol` is the relative duality gap at which training ends.
    """

    def __init__(
        self,
        *,
        C: float = 1.0,
        tol: float = 1e-3,
        fit_intercept: bool = True,
        class_weight: Any = None,
        max_iter: int = 1000,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.C = C
        self.tol = tol
        self.fit_intercept = fit_intercept
        self.class_weight = class_weight
        self.max_iter = max_iter
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on rows X with labels y, each of which counts like `sample_weight` rows."""
        X, y = self._checked(X, y)
        rows, features = self._rows(X, y, sample_weight), X.shape[1]
        outputs = 1 if len(self.classes_) == 2 else len(self.classes_)
        can_be_free = features < _WIDEST and (features + 1) * outputs <= _MOST
        bias = ("free" if can_be_free else "true") if self.fit_intercept else "false"
        settings = {"c": self.C, "tolerance": self.tol, "bias": bias, "solver": "newton" if can_be_free else "auto"}
        model = "logistic" if outputs == 1 else "softmax"
        run = self._train(model, rows, settings)
        self.coef_, self.intercept_ = _weights(run, "weights", features)
        if outputs > 1:
            self.intercept_ -= self.intercept_.mean()  # what is common to all classes says nothing
        return self

    def predict_proba(self, X: Any) -> NDArray[np.float64]:
        """The probability of every class."""
        scores = self._scores(X)
        if scores.shape[1] == 1:
            scores = np.hstack([np.zeros_like(scores), scores])
        return np.asarray(softmax(scores, copy=False))

    def predict_log_proba(self, X: Any) -> NDArray[np.float64]:
        """The logarithm of the probability of every class."""
        return np.log(self.predict_proba(X))


class LinearSVC(_Classifier):
    """Linear support vector machine, one class against the rest; the intercept has a penalty like a weight.

    `tol` is the relative duality gap at which training ends.
    """

    def __init__(
        self,
        *,
        loss: str = "squared_hinge",
        tol: float = 1e-6,
        C: float = 1.0,
        fit_intercept: bool = True,
        class_weight: Any = None,
        max_iter: int = 1000,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.loss = loss
        self.tol = tol
        self.C = C
        self.fit_intercept = fit_intercept
        self.class_weight = class_weight
        self.max_iter = max_iter
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on rows X with labels y, each of which counts like `sample_weight` rows."""
        X, y = self._checked(X, y)
        settings = {"c": self.C, "loss": self.loss, "tolerance": self.tol, "bias": bool(self.fit_intercept)}
        run = self._train("svm", self._rows(X, y, sample_weight), settings)
        self.coef_, self.intercept_ = _weights(run, "weights", X.shape[1])
        return self


class ElasticNet(RegressorMixin, _Linear):
    """Linear regression with a penalty on the sum of absolute coefficients, and on that of their squares.

    `tol` is the relative duality gap at which training ends.
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        l1_ratio: float = 0.5,
        fit_intercept: bool = True,
        max_iter: int = 1000,
        tol: float = 1e-6,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.alpha = alpha
        self.l1_ratio = l1_ratio
        self.fit_intercept = fit_intercept
        self.max_iter = max_iter
        self.tol = tol
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _share(self) -> float:
        return self.l1_ratio

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on rows X with targets y, each of which counts like `sample_weight` rows."""
        # Training looks at every value that counts, and one more look would take a tenth of its time.
        X, y = self._checked(X, y, y_numeric=True, ensure_all_finite=sample_weight is not None)
        settings = {
            "lambda": self.alpha,
            "l1_ratio": self._share(),
            "intercept": bool(self.fit_intercept),
            "tolerance": self.tol,
        }
        y, weights = np.asarray(y, dtype=np.float64), self._weights(X, sample_weight)
        # Targets are kept in single precision, in which seconds since 1970 differ by minutes or not at all.
        centre = float(np.average(y, weights=weights)) if self.fit_intercept else 0.0
        rows = (X, y - centre, weights)
        try:
            run = self._train("lasso", rows, settings)
        except ValueError:
            assert_all_finite(X, estimator_name=type(self).__name__, input_name="X")  # in the words that users know
            raise
        coefficients, _ = _weights(run, "coefficients", X.shape[1])
        self.coef_ = coefficients[0]
        intercept = centre + float(run.table("intercept")[0, 0])
        origins = run._core.origins()
        self.intercept_ = intercept - float(self.coef_ @ np.array(origins)) if origins else intercept
        return self

    def predict(self, X: Any) -> NDArray[np.float64]:
        """The number that belongs to every row."""
        return self._scores(X)


class Lasso(ElasticNet):
    """Linear regression with a penalty on the sum of absolute coefficients, which leaves few that are not zero.

    `tol` is the relative duality gap at which training ends.
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        fit_intercept: bool = True,
        max_iter: int = 1000,
        tol: float = 1e-6,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.alpha = alpha
        self.fit_intercept = fit_intercept
        self.max_iter = max_iter
        self.tol = tol
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _share(self) -> float:
        return 1.0
