"""The scikit-learn estimator for k-means clustering."""

from __future__ import annotations

import json
import warnings
from typing import TYPE_CHECKING, Any

import numpy as np
import sklearn.cluster
from numpy.typing import NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin, ClusterMixin, TransformerMixin
from sklearn.exceptions import ConvergenceWarning
from sklearn.metrics.pairwise import euclidean_distances, pairwise_distances_argmin_min
from sklearn.utils import check_array, check_random_state
from sklearn.utils.sparsefuncs import mean_variance_axis
from sklearn.utils.validation import check_is_fitted

from .._train import Model
from ._base import Estimator

if TYPE_CHECKING:
    from typing_extensions import Self


class KMeans(ClassNamePrefixFeaturesOutMixin, TransformerMixin, ClusterMixin, Estimator):
    """k-means clustering by Lloyd's algorithm, with the arguments of `sklearn.cluster.KMeans`.

    `tol` defaults to 0, which trains until no sample changes its cluster. `algorithm` and `copy_x` have no effect: the
    triangle inequality is always used, and X is never modified.
    """

    _parameter_constraints = sklearn.cluster.KMeans._parameter_constraints

    cluster_centers_: NDArray[np.float64]
    _model: Model
    #: The vector that is subtracted from samples before they reach `_model`, if any.
    _offset: NDArray[np.float64] | None = None

    def __init__(
        self,
        n_clusters: int = 8,
        *,
        init: Any = "k-means++",
        n_init: int | str = "auto",
        max_iter: int = 300,
        tol: float = 0.0,
        copy_x: bool = True,
        algorithm: str = "lloyd",
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.n_clusters = n_clusters
        self.init = init
        self.n_init = n_init
        self.max_iter = max_iter
        self.tol = tol
        self.copy_x = copy_x
        self.algorithm = algorithm
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Clusters the rows of X, weighted by `sample_weight`. y is ignored."""
        self._validate_params()
        X = self._validate_input(X)
        weights = self._sample_weights(X, sample_weight)
        if X.shape[0] < self.n_clusters:
            raise ValueError(f"n_samples={X.shape[0]} should be >= n_clusters={self.n_clusters}")
        settings: dict[str, Any] = {"clusters": self.n_clusters}
        if not _has_distinct_rows(X, weights, self.n_clusters):
            text = f"X has fewer distinct rows than n_clusters={self.n_clusters}; some clusters will be empty"
            warnings.warn(text, ConvergenceWarning, stacklevel=2)
            settings["start"] = "random"  # Random initialization may pick duplicate rows.
        is_sparse = hasattr(X, "indptr")
        if self.tol > 0:
            variances = mean_variance_axis(X, axis=0)[1] if is_sparse else X.var(axis=0, dtype=np.float64)
            settings["tolerance"] = float(self.tol * variances.mean())
        # Center the data here if `init` gives explicit centers. The engine then does not center them itself before
        # rounding them to single precision.
        self._offset = None if is_sparse or isinstance(self.init, str) else X.mean(axis=0, dtype=np.float64)
        rows = self._shifted(X)
        data = rows if weights is None else (rows, None, weights)
        # An evaluation costs as much as many late iterations, so evaluate after every iteration only if `tol` is set.
        interval = 1 if self.tol > 0 else 20
        runs = [
            self._train("kmeans", data, settings | self._initialization(X, seed), seed, eval_every=interval)
            for seed in self._seeds(self._restarts())
        ]
        predictions = [run.predict(rows) for run in runs]
        inertias = [_weighted_sum(prediction[:, 1], weights) for prediction in predictions]
        best = int(np.argmin(inertias))
        self._model = runs[best]
        self.n_iter_ = max(1, self._model.epochs)
        self.labels_ = predictions[best][:, 0].astype(np.int32)
        self.inertia_ = inertias[best]
        self.cluster_centers_ = self._trained_centers()
        return self

    def _trained_centers(self) -> NDArray[np.float64]:
        centers = self._model.table("centres").T.astype(np.float64) + np.array(self._model._core.origins() or 0.0)
        return np.asarray(centers if self._offset is None else centers + self._offset)

    def _nearest_centers(self, X: Any) -> tuple[NDArray[Any], NDArray[Any]]:
        """Returns the index of each row's nearest center in `cluster_centers_`, and its squared distance."""
        if np.array_equal(self.cluster_centers_, self._trained_centers()):
            predictions = self._model.predict(self._shifted(X))
            return predictions[:, 0], predictions[:, 1]
        indices, distances = pairwise_distances_argmin_min(X, self.cluster_centers_)
        return indices, distances**2

    def _restarts(self) -> int:
        """Resolve `n_init` as scikit-learn does."""
        if isinstance(self.init, str) or callable(self.init):
            automatic = 1 if self.init == "k-means++" else 10
            return automatic if self.n_init == "auto" else int(self.n_init)
        if self.n_init not in ("auto", 1):
            text = f"init is an array of centers: performing only one init instead of n_init={self.n_init}"
            warnings.warn(text, RuntimeWarning, stacklevel=3)
        return 1

    def _initialization(self, X: Any, seed: int) -> dict[str, Any]:
        """Translate `init` to the settings of one run."""
        centers = self.init
        if isinstance(centers, str):
            return {"start": "random"} if centers == "random" else {}
        if callable(centers):
            centers = centers(X, self.n_clusters, random_state=check_random_state(seed))
        centers = check_array(_dense(centers), dtype=np.float64, input_name="init")
        if centers.shape != (expected := (self.n_clusters, X.shape[1])):
            raise ValueError(f"init has shape {centers.shape}; expected (n_clusters, n_features) = {expected}")
        return {"initial": json.dumps(self._shifted(centers).tolist())}

    def _shifted(self, X: Any) -> Any:
        return X if self._offset is None else _dense(X) - self._offset

    def predict(self, X: Any) -> NDArray[np.int32]:
        """Returns the index of the nearest cluster center for each row."""
        check_is_fitted(self)
        return self._nearest_centers(self._validate_input(X, reset=False))[0].astype(np.int32)

    def transform(self, X: Any) -> NDArray[np.float64]:
        """Returns the distance from each row to each cluster center."""
        check_is_fitted(self)
        return np.asarray(euclidean_distances(self._validate_input(X, reset=False), self.cluster_centers_))

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Returns the negative sum of squared distances to the nearest cluster centers."""
        check_is_fitted(self)
        X = self._validate_input(X, reset=False)
        return -_weighted_sum(self._nearest_centers(X)[1], self._sample_weights(X, sample_weight))

    @property
    def _n_features_out(self) -> int:
        return int(self.cluster_centers_.shape[0])


def _dense(X: Any) -> Any:
    return X.toarray() if hasattr(X, "toarray") else X


def _has_distinct_rows(X: Any, weights: NDArray[np.float64] | None, count: int) -> bool:
    """Returns whether at least `count` rows with nonzero weight are distinct, stopping as soon as they are found."""
    seen = set()
    for row in range(X.shape[0]) if weights is None else np.flatnonzero(weights):
        if hasattr(X, "indptr"):
            entries = slice(X.indptr[row], X.indptr[row + 1])
            seen.add(X.indices[entries].tobytes() + X.data[entries].tobytes())
        else:
            seen.add(X[row].tobytes())
        if len(seen) >= count:
            return True
    return False


def _weighted_sum(distances: NDArray[np.float32], weights: NDArray[np.float64] | None) -> float:
    """Returns the weighted sum of the distances."""
    return float(distances.sum(dtype=np.float64) if weights is None else distances @ weights)
