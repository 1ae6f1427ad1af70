"""The base class of all estimators."""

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

from .. import _core
from .._messages import translate
from .._tables import with_explicit_nulls
from .._train import Callback, Model, convergence_advice, fit


class Estimator(BaseEstimator):
    """An estimator that validates its input and trains with `n_jobs` threads."""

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

    def _validate_input(self, X: Any, *y: Any, **options: Any) -> Any:
        """Validates X, or X and y, as scikit-learn does. Pass `reset=False` for anything but training data."""
        types = [np.float64, np.float32]
        return validate_data(self, X, *map(with_explicit_nulls, y), accept_sparse="csr", dtype=types, **options)

    def _sample_weights(self, X: Any, sample_weight: Any) -> NDArray[np.float64] | None:
        """Returns the validated sample weights, or `None` if there are none."""
        if sample_weight is None:
            return None
        weights = _check_sample_weight(sample_weight, X, dtype=np.float64, ensure_non_negative=True)
        if not weights.any():
            raise ValueError("all sample weights are zero; at least one must be positive")
        return np.asarray(weights)

    def _seeds(self, count: int = 1) -> list[int]:
        random = check_random_state(self.random_state)
        return [int(random.randint(1, 2**31 - 1)) for _ in range(count)]

    def _workers(self) -> int:
        """Resolves `n_jobs` as joblib does: 1 by default, and -1 for all CPU cores."""
        if self.n_jobs is None:
            return 1
        if self.n_jobs == 0:
            raise ValueError("n_jobs=0: expected at least 1, or -1 for all CPU cores")
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        return self.n_jobs if self.n_jobs > 0 else max(1, cores + 1 + self.n_jobs)

    def _train(
        self,
        model: str,
        data: Any,
        settings: dict[str, Any],
        seed: int | None = None,
        has_converged: Callback | None = None,
        eval_every: int = 1,
        parent: Model | None = None,
        epochs: int | None = None,
        setup_epochs: int = 0,
        batches: int | None = None,
    ) -> Model:
        """Trains from scratch or from `parent`, for at most `epochs` epochs, which defaults to `max_iter`.

        `has_converged` is a convergence test for a model whose settings disable its own.
        The first `setup_epochs` only prepare the first iteration, and count toward neither that limit nor `n_iter_`.
        `batches` is the number of mini-batches per epoch.
        """
        max_iter: object = self.max_iter
        if not (max_iter is None or isinstance(max_iter, Integral)):
            raise ValueError(
                f"The 'max_iter' parameter of {type(self).__name__} must be an int. Got {max_iter!r} instead."
            )
        limit = self.max_iter if epochs is None else epochs
        workers = self._workers()
        run = fit(
            model,
            data,
            test=None,
            # A mini-batch takes whole blocks from every worker.
            flags={} if batches is None else {"blocks": [str(min(batches * workers, _core.MAX_BLOCKS))]},
            workers=workers,
            epochs=limit + setup_epochs if limit is not None and limit > 0 else limit,
            seed=self._seeds()[0] if seed is None else seed,
            settings=settings,
            callbacks=[has_converged] if has_converged else [],
            verbose=bool(self.verbose),
            eval_every=eval_every,
            parent=None if parent is None else _core.Parent.of(parent._core),
        )
        iterations = run.epochs - setup_epochs
        if run.reason == "epochs_used_up" or (has_converged and run.reason == "epochs"):
            text = f"{type(self).__name__} has not converged after max_iter={iterations} passes over the data"
            if advice := convergence_advice(run):
                text += f"; {translate(advice)}"
            warnings.warn(text, ConvergenceWarning, stacklevel=3)
        self.n_iter_ = max(1, iterations)
        return run
