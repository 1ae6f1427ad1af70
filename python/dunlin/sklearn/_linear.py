"""The scikit-learn estimators for linear classification and regression."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy.sparse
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

#: The largest C that the solvers accept; it stands in for an unpenalized fit.
_MAX_C = 1e9
#: The passes before the first iteration of a warm start: one for the gradient at the previous solution, and two for
#: the first line search. If they counted, repeated calls with `max_iter=1` would make no progress.
_LINE_SEARCH_SETUP_EPOCHS = 3


class _Linear(Estimator):
    """Base class of the models whose scores are `X @ coef_.T + intercept_`."""

    coef_: NDArray[np.float64]
    intercept_: Any
    fit_intercept: bool
    tol: float
    #: The result of the last fit, for the estimators that have `warm_start`.
    _model: Model | None = None

    def _invalid(self, name: str, allowed: str) -> ValueError:
        value = getattr(self, name)
        return ValueError(f"The {name!r} parameter of {type(self).__name__} must be {allowed}. Got {value!r} instead.")

    def _check_option(self, name: str, *options: object) -> None:
        if getattr(self, name) not in options:
            raise self._invalid(name, " or ".join(map(repr, options)))

    def _check_flags(self, *names: str) -> None:
        for name in names:
            self._check_option(name, True, False)

    def _check_range(self, name: str, maximum: float = np.inf, *, allow_zero: bool = True) -> None:
        value = getattr(self, name)
        if not (isinstance(value, Real) and 0 <= float(value) <= maximum and (allow_zero or float(value) > 0)):
            raise self._invalid(name, f"a float in the range {'[' if allow_zero else '('}0, {maximum}]")

    def _tolerance(self) -> float:
        """Returns `tol`, limited to the range that the solvers accept."""
        self._check_range("tol")
        return min(max(float(self.tol), 1e-12), 0.999)

    def _train_or_continue(self, model: str, data: Any, settings: dict[str, Any]) -> Model:
        """Trains `model`, starting from the last fit if `warm_start` is set."""
        if not hasattr(self, "warm_start"):
            return self._train(model, data, settings)
        if not (self.warm_start and self._model is not None and self._model.name == model):
            self._model = self._train(model, data, settings)
            return self._model
        setup_epochs = 0 if model == "lasso" else _LINE_SEARCH_SETUP_EPOCHS
        # A parent passes on its settings, so restore the default penalty explicitly.
        defaults = {"penalty": "l2"} if model == "logistic" else {}
        self._model = self._train(model, data, defaults | settings, parent=self._model, setup_epochs=setup_epochs)
        return self._model

    def _scores(self, X: Any) -> NDArray[np.float64]:
        check_is_fitted(self)
        X = self._validate_input(X, reset=False)
        return np.asarray(safe_sparse_dot(X, self.coef_.T) + self.intercept_)


def _coefficients(run: Model, table: str, features: int) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Returns the coefficients, one row per output, and the intercepts for the original, uncentered features."""
    rows = run.table(table).astype(np.float64)
    weights, intercepts = rows[:features].T, rows[features:].sum(axis=0)
    if origins := run._core.origins():  # the offsets that training subtracted from the features
        intercepts = intercepts - weights @ np.array(origins[:features])
    return weights, intercepts


class _Classifier(ClassifierMixin, _Linear):
    """Base class of the classifiers, which predict the class with the highest score."""

    classes_: NDArray[Any]
    class_weight: Any
    intercept_scaling: float

    def _fit(self, model: str, rows: tuple[Any, Any, Any], settings: dict[str, Any], penalize_intercept: bool) -> None:
        """Trains `model` and sets the coefficients."""
        self._check_flags("fit_intercept")
        X, labels, weights = rows
        bias = ("true" if penalize_intercept else "free") if self.fit_intercept else "false"
        scales_intercept = bias == "true" and self.intercept_scaling != 1
        if scales_intercept:
            self._check_range("intercept_scaling", allow_zero=False)
            column = np.full((X.shape[0], 1), float(self.intercept_scaling))
            X = scipy.sparse.hstack([X, column], format="csr") if scipy.sparse.issparse(X) else np.hstack([X, column])
            bias = "false"
        settings = {**settings, "tolerance": self._tolerance(), "bias": bias}
        run = self._train_or_continue(model, (X, labels, weights), settings)
        self.coef_, self.intercept_ = _coefficients(run, "weights", X.shape[1])
        if scales_intercept:
            self.coef_, self.intercept_ = self.coef_[:, :-1], self.coef_[:, -1] * self.intercept_scaling

    def _rows(self, X: Any, y: Any, sample_weight: Any) -> tuple[Any, NDArray[np.int64], NDArray[np.float64] | None]:
        """Returns the rows, class indices and sample weights. Classes with zero total weight are dropped."""
        check_classification_targets(y)
        weights = self._sample_weights(X, sample_weight)
        self.classes_ = np.unique(y if weights is None else y[weights > 0])
        if len(self.classes_) < 2:
            raise ValueError(f"y contains only one class, {self.classes_[0]!r}; at least two are required")
        indices = np.searchsorted(self.classes_, y).clip(max=len(self.classes_) - 1)
        if self.class_weight is not None:
            weights = np.ones(len(y)) if weights is None else weights
            totals = np.bincount(indices, weights).astype(np.float64)
            weights = weights * self._class_weights(totals)[indices]
        return X, indices.astype(np.int64), weights

    def _class_weights(self, totals: NDArray[np.float64]) -> NDArray[np.float64]:
        """Returns the weight of each class, given the total sample weight of each class."""
        if isinstance(self.class_weight, Mapping):
            return np.array([self.class_weight.get(label, 1.0) for label in self.classes_.tolist()], dtype=np.float64)
        if self.class_weight == "balanced":
            return np.asarray(totals.mean() / totals)
        raise ValueError(f"class_weight={self.class_weight!r}: expected None, 'balanced' or a dict of class weights")

    def decision_function(self, X: Any) -> NDArray[np.float64]:
        """Returns the score of each class, or only that of the second class in binary classification."""
        scores = self._scores(X)
        return scores[:, 0] if scores.shape[1] == 1 else scores

    def predict(self, X: Any) -> NDArray[Any]:
        """Returns the predicted class of each row."""
        scores = self.decision_function(X)
        best = (scores > 0).astype(int) if scores.ndim == 1 else scores.argmax(axis=1)
        return np.asarray(self.classes_[best])


class LogisticRegression(_Classifier):
    """Logistic regression with an L2 penalty or, for two classes, an L1 penalty; multinomial for more than two classes.

    `tol` is the relative duality gap at which training ends. `solver="liblinear"` penalizes the intercept, as in
    scikit-learn. Otherwise `solver` and `dual` do not change the optimum and are ignored. With `warm_start`, `fit`
    starts from the previous solution, unless the classes have changed or the solver is `liblinear`. It then needs three
    passes over the data to choose its first step, which `max_iter` and `n_iter_` do not count.
    """

    def __init__(
        self,
        penalty: str | None = "deprecated",
        *,
        C: float = 1.0,
        l1_ratio: float | None = 0.0,
        dual: bool = False,
        tol: float = 1e-3,
        fit_intercept: bool = True,
        intercept_scaling: float = 1,
        class_weight: Any = None,
        solver: str = "lbfgs",
        max_iter: int = 1000,
        warm_start: bool = False,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.penalty = penalty
        self.C = C
        self.l1_ratio = l1_ratio
        self.dual = dual
        self.tol = tol
        self.fit_intercept = fit_intercept
        self.intercept_scaling = intercept_scaling
        self.class_weight = class_weight
        self.solver = solver
        self.max_iter = max_iter
        self.warm_start = warm_start
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _penalty(self) -> dict[str, Any]:
        """Returns the settings for the penalty. As in scikit-learn, an explicit `penalty` overrides `l1_ratio`."""
        self._check_option("penalty", "l1", "l2", "elasticnet", None, "deprecated")
        self._check_range("C", allow_zero=False)
        if self.l1_ratio is not None or self.penalty == "elasticnet":
            self._check_range("l1_ratio", 1)
        if self.penalty is None or self.C > _MAX_C:
            return {"c": _MAX_C}
        l1_ratio = {"l1": 1, "l2": 0}.get(self.penalty, self.l1_ratio)
        if not l1_ratio:
            return {"c": self.C}
        if l1_ratio < 1:
            raise self._invalid("l1_ratio", "0 or 1, because the 'elasticnet' penalty is not supported")
        return {"c": self.C, "penalty": "l1"}

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on the rows of X with labels y, weighted by `sample_weight`."""
        self._check_option("solver", "lbfgs", "liblinear", "newton-cg", "newton-cholesky", "sag", "saga")
        self._check_flags("dual", "warm_start")
        settings = self._penalty()
        X, y = self._validate_input(X, y)
        previous_classes = getattr(self, "classes_", np.array([]))
        rows = self._rows(X, y, sample_weight)
        is_multiclass, is_liblinear = len(self.classes_) > 2, self.solver == "liblinear"
        if is_liblinear or previous_classes.tolist() != self.classes_.tolist():
            self._model = None
        if is_multiclass and (is_liblinear or "penalty" in settings):
            subject = "The 'liblinear' solver" if is_liblinear else "The 'l1' penalty (l1_ratio=1)"
            raise ValueError(
                f"{subject} does not support multiclass classification (n_classes >= 3). "
                "Wrap the estimator in a OneVsRestClassifier."
            )
        self._fit("softmax" if is_multiclass else "logistic", rows, settings, penalize_intercept=is_liblinear)
        if is_liblinear:
            self._model = None  # It may have a column for `intercept_scaling`.
        if is_multiclass:
            self.intercept_ -= self.intercept_.mean()  # A common offset does not change the probabilities.
        return self

    def predict_proba(self, X: Any) -> NDArray[np.float64]:
        """Returns the probability of each class for each row."""
        scores = self._scores(X)
        if scores.shape[1] == 1:
            scores = np.hstack([np.zeros_like(scores), scores])
        return np.asarray(softmax(scores, copy=False))

    def predict_log_proba(self, X: Any) -> NDArray[np.float64]:
        """Returns the log probability of each class for each row."""
        return np.log(self.predict_proba(X))


class LinearSVC(_Classifier):
    """Linear support vector machine with an L2 penalty, one-vs-rest. The intercept is penalized, as in scikit-learn.

    `tol` is the relative duality gap at which training ends. `dual` does not change the optimum and is ignored.
    """

    def __init__(
        self,
        penalty: str = "l2",
        loss: str = "squared_hinge",
        *,
        dual: bool | str = "auto",
        tol: float = 1e-6,
        C: float = 1.0,
        multi_class: str = "ovr",
        fit_intercept: bool = True,
        intercept_scaling: float = 1,
        class_weight: Any = None,
        max_iter: int = 1000,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.penalty = penalty
        self.loss = loss
        self.dual = dual
        self.tol = tol
        self.C = C
        self.multi_class = multi_class
        self.fit_intercept = fit_intercept
        self.intercept_scaling = intercept_scaling
        self.class_weight = class_weight
        self.max_iter = max_iter
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on the rows of X with labels y, weighted by `sample_weight`."""
        self._check_option("penalty", "l2")
        self._check_option("loss", "hinge", "squared_hinge")
        self._check_option("dual", "auto", True, False)
        self._check_option("multi_class", "ovr")
        self._check_range("C", allow_zero=False)
        X, y = self._validate_input(X, y)
        settings = {"c": min(self.C, _MAX_C), "loss": self.loss}
        self._fit("svm", self._rows(X, y, sample_weight), settings, penalize_intercept=True)
        return self


class _Regressor(RegressorMixin, _Linear):
    """Base class of the estimators that train the `lasso` model."""

    positive: bool

    def _penalty(self, total_weight: float) -> dict[str, Any]:
        """Validates the estimator's own parameters and returns the settings for its penalty."""
        raise NotImplementedError

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Trains on the rows of X with targets y, weighted by `sample_weight`."""
        self._check_flags("fit_intercept", "positive", "copy_X")
        # Training already checks that rows with nonzero weight are finite; a second check would add 10% to its time.
        X, y = self._validate_input(X, y, y_numeric=True, ensure_all_finite=sample_weight is not None)
        y, weights = np.asarray(y, dtype=np.float64), self._sample_weights(X, sample_weight)
        settings = self._penalty(len(y) if weights is None else float(weights.sum()))
        settings.update(intercept=bool(self.fit_intercept), positive=bool(self.positive), tolerance=self._tolerance())
        try:
            run = self._train_or_continue("lasso", (X, y, weights), settings)
        except ValueError:
            assert_all_finite(X, estimator_name=type(self).__name__, input_name="X")  # Raises scikit-learn's error.
            raise
        coefficients, offsets = _coefficients(run, "coefficients", X.shape[1])
        target_origin = sum(run._core.origins()[X.shape[1] :])
        self.coef_ = coefficients[0]
        self.intercept_ = float(target_origin + offsets[0] + run.table("intercept")[0, 0])
        return self

    def predict(self, X: Any) -> NDArray[np.float64]:
        """Returns the predicted target of every row."""
        return self._scores(X)


class ElasticNet(_Regressor):
    """Linear regression with L1 and L2 penalties.

    `tol` is the relative duality gap at which training ends. With `warm_start`, `fit` starts from the previous
    solution. `precompute`, `copy_X` and `selection` do not change the optimum and are ignored.
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        l1_ratio: float = 0.5,
        fit_intercept: bool = True,
        precompute: Any = False,
        max_iter: int = 1000,
        copy_X: bool = True,
        tol: float = 1e-6,
        warm_start: bool = False,
        positive: bool = False,
        selection: str = "cyclic",
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.alpha = alpha
        self.l1_ratio = l1_ratio
        self.fit_intercept = fit_intercept
        self.precompute = precompute
        self.max_iter = max_iter
        self.copy_X = copy_X
        self.tol = tol
        self.warm_start = warm_start
        self.positive = positive
        self.selection = selection
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _penalty(self, total_weight: float) -> dict[str, Any]:
        self._check_range("alpha")
        self._check_range("l1_ratio", 1)
        self._check_flags("warm_start")
        self._check_option("selection", "cyclic", "random")
        return {"lambda": self.alpha, "l1_ratio": self.l1_ratio}


class Lasso(ElasticNet):
    """Linear regression with an L1 penalty, which gives sparse coefficients: `ElasticNet` with `l1_ratio=1`."""

    l1_ratio = 1.0

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        fit_intercept: bool = True,
        precompute: Any = False,
        max_iter: int = 1000,
        copy_X: bool = True,
        tol: float = 1e-6,
        warm_start: bool = False,
        positive: bool = False,
        selection: str = "cyclic",
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.alpha = alpha
        self.fit_intercept = fit_intercept
        self.precompute = precompute
        self.max_iter = max_iter
        self.copy_X = copy_X
        self.tol = tol
        self.warm_start = warm_start
        self.positive = positive
        self.selection = selection
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose


class Ridge(_Regressor):
    """Linear regression with an L2 penalty: minimizes ‖y - Xw‖² + alpha ‖w‖².

    `tol` is the relative gradient at which training ends. `solver` and `copy_X` are ignored.
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        fit_intercept: bool = True,
        copy_X: bool = True,
        max_iter: Any = None,
        tol: float = 1e-6,
        solver: str = "auto",
        positive: bool = False,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.alpha = alpha
        self.fit_intercept = fit_intercept
        self.copy_X = copy_X
        self.max_iter = max_iter
        self.tol = tol
        self.solver = solver
        self.positive = positive
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _penalty(self, total_weight: float) -> dict[str, Any]:
        self._check_range("alpha")
        self._check_option("solver", "auto", "svd", "cholesky", "lsqr", "sparse_cg", "sag", "saga", "lbfgs")
        return {"lambda": self.alpha / total_weight, "l1_ratio": 0}  # The model's loss is a mean, not a sum.


class LinearRegression(_Regressor):
    """Ordinary least squares.

    `tol` is the relative gradient at which training ends. `copy_X` is ignored.
    """

    def __init__(
        self,
        *,
        fit_intercept: bool = True,
        copy_X: bool = True,
        max_iter: int = 1000,
        tol: float = 1e-6,
        positive: bool = False,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.fit_intercept = fit_intercept
        self.copy_X = copy_X
        self.max_iter = max_iter
        self.tol = tol
        self.positive = positive
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def _penalty(self, total_weight: float) -> dict[str, Any]:
        return {"lambda": 0}
