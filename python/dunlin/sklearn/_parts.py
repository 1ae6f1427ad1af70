"""Non-negative matrix factorization. Pickles record the name of this module, so it must not change."""

from __future__ import annotations

import json
import warnings
from typing import TYPE_CHECKING, Any

import numpy as np
import sklearn.decomposition
from numpy.typing import NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils import check_array, check_random_state
from sklearn.utils.extmath import randomized_svd, safe_sparse_dot
from sklearn.utils.validation import check_is_fitted

from .._train import Model
from ._base import Estimator

if TYPE_CHECKING:
    from typing_extensions import Self


class NMF(ClassNamePrefixFeaturesOutMixin, TransformerMixin, Estimator):
    """Non-negative matrix factorization X ≈ W H, which minimizes the squared error.

    Training ends once a pass over the data changes the error by less than `tol` times the error after the first pass.
    With a penalty, three passes in a row must change the objective by at most `tol` times its value.

    The arguments are those of `sklearn.decomposition.NMF`, but `init` defaults to "random", `beta_loss` must be
    "frobenius", and `shuffle` has no effect. Every other `init`, including "custom", sets H and fits the first W to it.
    """

    _parameter_constraints = sklearn.decomposition.NMF._parameter_constraints

    components_: NDArray[np.float64]
    _model: Model

    def __init__(
        self,
        n_components: int | str | None = None,
        *,
        init: str | None = "random",
        solver: str = "cd",
        beta_loss: float | str = "frobenius",
        alpha_W: float = 0.0,
        alpha_H: float | str = "same",
        l1_ratio: float = 0.0,
        shuffle: bool = False,
        tol: float = 1e-4,
        max_iter: int = 200,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.n_components = n_components
        self.init = init
        self.solver = solver
        self.beta_loss = beta_loss
        self.alpha_W = alpha_W
        self.alpha_H = alpha_H
        self.l1_ratio = l1_ratio
        self.shuffle = shuffle
        self.tol = tol
        self.max_iter = max_iter
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.positive_only = True
        return tags

    def fit(self, X: Any, y: Any = None, **params: Any) -> Self:
        """Learns the components of X. y is ignored."""
        self.fit_transform(X, **params)
        return self

    def fit_transform(self, X: Any, y: Any = None, W: Any = None, H: Any = None) -> NDArray[np.float64]:
        """Learns the components H of X and returns the weights W of its rows."""
        self._validate_params()
        if self.beta_loss not in ("frobenius", 2):
            raise ValueError(f"beta_loss={self.beta_loss!r} is not supported; use beta_loss='frobenius'")
        X = self._validate_input(X, ensure_non_negative=True)
        penalties = self._penalties(*X.shape)
        settings = penalties | self._initialization(X, W, H)
        settings["solver"] = "hals" if self.solver == "cd" else "multiplicative"
        # Only the solver knows whether a penalized objective is inflated by its warmup or by a restarted component.
        is_penalized = any(penalties.values())
        settings["tolerance"] = self.tol if is_penalized else 0
        errors: list[float] = []

        def has_converged(evaluation: dict[str, Any]) -> bool:
            errors.append(evaluation["metrics"]["train_objective"])
            return len(errors) > 2 and abs(errors[-2] - errors[-1]) < self.tol * errors[1]

        test = has_converged if self.tol > 0 and not is_penalized else None
        self._model = self._train("nmf", X, settings, has_converged=test)
        self.components_ = self._model.table("components").T.astype(np.float64)
        self.n_components_ = settings["components"]
        weights = self._model.predict(X).reshape(X.shape[0], -1).astype(np.float64)
        self.reconstruction_err_ = _reconstruction_error(X, weights, self.components_)
        return weights

    def _penalties(self, n_samples: int, n_features: int) -> dict[str, Any]:
        """Scale the penalties as scikit-learn does."""
        w_penalty = n_features * self.alpha_W
        h_penalty = n_samples * (self.alpha_W if isinstance(self.alpha_H, str) else self.alpha_H)
        l1, l2 = self.l1_ratio, 1.0 - self.l1_ratio
        return {
            "l1": l1 * w_penalty,
            "l2": l2 * w_penalty,
            "l1_components": l1 * h_penalty,
            "l2_components": l2 * h_penalty,
        }

    def _initialization(self, X: Any, W: Any, H: Any) -> dict[str, Any]:
        """Translate `n_components` and `init` to settings."""
        n_components = (
            X.shape[1] if self.n_components is None or self.n_components == "auto" else int(self.n_components)
        )
        if self.init == "custom":
            if H is None:
                raise ValueError("init='custom' requires H: call fit(X, W=W, H=H)")
            H = check_array(H, dtype=np.float64, ensure_non_negative=True, input_name="H")
            n_components = len(H) if self.n_components in (None, "auto") else n_components
            for name, factor, shape in [("H", H, (n_components, X.shape[1])), ("W", W, (X.shape[0], n_components))]:
                if factor is not None and np.shape(factor) != shape:
                    raise ValueError(f"{name} has shape {np.shape(factor)}; expected {shape}")
            if not H.any():
                raise ValueError("H is full of zeros; init='custom' requires a nonzero H")
        elif W is not None or H is not None:
            warnings.warn("W and H are ignored unless init='custom'", RuntimeWarning, stacklevel=3)
        if n_components > min(X.shape):
            raise ValueError(
                f"n_components={n_components} is not supported: it exceeds n_samples={X.shape[0]} "
                f"or n_features={X.shape[1]}"
            )
        if self.init == "random":
            return {"components": n_components}
        if self.init == "nndsvd" and self.solver == "mu":
            warnings.warn("solver='mu' cannot update the zeros of init='nndsvd'; use init='nndsvda'", stacklevel=3)
        if self.init != "custom":
            H = _nndsvd(X, n_components, self.init or "nndsvda", check_random_state(self.random_state))
        return {"components": n_components, "initial": json.dumps(H.tolist())}

    def transform(self, X: Any) -> NDArray[np.float64]:
        """Returns the weight of each component in each row."""
        check_is_fitted(self)
        if not np.array_equal(self.components_, self._model.table("components").T):
            raise ValueError(
                "components_ has changed since fit, but transform uses the trained components; edit a copy, or train "
                "from the new ones with init='custom'"
            )
        X = self._validate_input(X, reset=False, ensure_non_negative=True)
        return self._model.predict(X).reshape(X.shape[0], -1).astype(np.float64)

    def inverse_transform(self, X: Any) -> NDArray[np.float64]:
        """Reconstructs rows from their component weights."""
        check_is_fitted(self)
        return np.asarray(safe_sparse_dot(X, self.components_))

    @property
    def _n_features_out(self) -> int:
        return int(self.components_.shape[0])


def _nndsvd(X: Any, count: int, variant: str, random: np.random.RandomState) -> NDArray[np.float64]:
    """Compute H by nonnegative double singular value decomposition (Boutsidis and Gallopoulos 2008)."""
    left, values, right = randomized_svd(X, count, random_state=random)
    components = np.zeros(right.shape)
    for component, u, value, v in zip(components, left.T, values, right, strict=True):
        # The positive part of u vᵀ is the sum of two rank-one terms; keep the larger.
        terms = [(np.maximum(sign * u, 0), np.maximum(sign * v, 0)) for sign in (1, -1)]
        sizes = [float(np.linalg.norm(column) * np.linalg.norm(row)) for column, row in terms]
        if max(sizes) > 0:
            row = terms[int(np.argmax(sizes))][1]
            component[:] = np.sqrt(value * max(sizes)) * row / np.linalg.norm(row)
    zeros = components <= 1e-9 * components.max()
    if variant == "nndsvda":
        components[zeros] = X.mean()
    elif variant == "nndsvdar":
        components[zeros] = X.mean() / 100 * np.abs(random.standard_normal(int(zeros.sum())))
    return components


def _reconstruction_error(X: Any, weights: NDArray[np.float64], components: NDArray[np.float64]) -> float:
    """Returns ‖X − W H‖ without converting a sparse X to a dense array."""
    if not hasattr(X, "tocsr"):
        return float(np.linalg.norm(X - weights @ components))
    cross_term = float((safe_sparse_dot(X, components.T) * weights).sum())
    data_norm_squared = float((X.data.astype(np.float64) ** 2).sum())
    product_norm_squared = float(((weights.T @ weights) * (components @ components.T)).sum())
    return float(np.sqrt(max(0.0, data_norm_squared - 2 * cross_term + product_norm_squared)))
