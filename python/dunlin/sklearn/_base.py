"""What all estimators have in common."""

from __future__ import annotations

import inspect
import os
import warnings
from numbers import Integral
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state
from sklearn.utils.validation import _check_sample_weight, validate_data

from .._train import Callback, Model, fit


class Estimator(BaseEstimator):
    """Checks data, and trains in as many threads as are asked for."""

    max_iter: int | None
    n_jobs: int | None
    random_state: Any
    verbose: int

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restores a pickle. Parameters that were added after it was written get their defaults."""
        defaults = {name: parameter.default for name, parameter in inspect.signature(type(self)).parameters.items()}
        super().__setstate__({**defaults, **state})

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        return tags

    def _checked(self, X: Any, *y: Any, **more: Any) -> Any:
        """X, or X and y, as scikit-learn checks them; without `reset=False` these are the training data."""
        types = [np.float64, np.float32]
        return validate_data(self, X, *y, accept_sparse="csr", dtype=types, **more)

    def _weights(self, X: Any, sample_weight: Any) -> NDArray[np.float64] | None:
        """How much each row counts; None if all count alike."""
        if sample_weight is None:
            return None
        weights = _check_sample_weight(sample_weight, X, dtype=np.float64, ensure_non_negative=True)
        if not weights.any():
            raise ValueError("all samples have the weight 0; some must count")
        return np.asarray(weights)

    def _seeds(self, count: int = 1) -> list[int]:
        random = check_random_state(self.random_state)
        return [int(random.randint(1, 2**31 - 1)) for _ in range(count)]

    def _workers(self) -> int:
        """As joblib counts: 1 by default, and -1 for all processors."""
        if self.n_jobs is None:
            return 1
        if self.n_jobs == 0:
            raise ValueError("n_jobs=0; 1 or more, or -1 for all processors")
        processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        return self.n_jobs if self.n_jobs > 0 else max(1, processors + 1 + self.n_jobs)

    def _train(
        self,
        model: str,
        data: Any,
        settings: dict[str, Any],
        seed: int | None = None,
        callbacks: tuple[Callback, ...] = (),
        eval_every: int = 1,
    ) -> Model:
        max_iter: object = self.max_iter
        if not (max_iter is None or isinstance(max_iter, Integral)):
            raise ValueError(
                f"The 'max_iter' parameter of {type(self).__name__} must be an int. Got {max_iter!r} instead."
            )
        run = fit(
            model,
            data,
            test=None,
            flags={},
            workers=self._workers(),
            epochs=self.max_iter,
            seed=self._seeds()[0] if seed is None else seed,
            settings=settings,
            callbacks=list(callbacks),
            verbose=bool(self.verbose),
            eval_every=eval_every,
        )
        if run.reason == "epochs_used_up":
            text = f"{type(self).__name__} has not converged after max_iter={run.epochs} passes over the data"
            warnings.warn(text, ConvergenceWarning, stacklevel=3)
        self.n_iter_ = max(1, run.epochs)
        return run
