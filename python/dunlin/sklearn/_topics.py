"""The scikit-learn estimator for topic modeling by latent Dirichlet allocation."""

from __future__ import annotations

import math
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
import sklearn.decomposition
from numpy.typing import NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils import gen_batches
from sklearn.utils._param_validation import Interval
from sklearn.utils.validation import check_is_fitted

from .._train import Model
from ._base import Estimator

if TYPE_CHECKING:
    from typing_extensions import Self


class LatentDirichletAllocation(ClassNamePrefixFeaturesOutMixin, TransformerMixin, Estimator):
    """Latent Dirichlet allocation, trained by variational Bayes.

    X holds integer word counts, with one row per document and one column per word. `learning_method="online"` updates
    the model after every `batch_size` documents, which needs fewer passes over a large corpus.

    Training ends once the log-likelihood improves by less than `tol` nats per token between checks. With
    `evaluate_every` above 0, it ends instead once the training perplexity changes by less than `perp_tol` between two
    evaluations. `total_samples` is the size of the whole corpus, for `partial_fit`.
    """

    # Unlike scikit-learn, the engine accepts priors above 1 but not 0.
    _parameter_constraints = sklearn.decomposition.LatentDirichletAllocation._parameter_constraints | {
        name: [None, Interval(Real, 1e-6, 1e6, closed="both")] for name in ("doc_topic_prior", "topic_word_prior")
    }

    components_: NDArray[np.float64]
    _model: Model

    def __init__(
        self,
        n_components: int = 10,
        *,
        doc_topic_prior: float | None = None,
        topic_word_prior: float | None = None,
        learning_method: str = "batch",
        learning_decay: float = 0.7,
        learning_offset: float = 10.0,
        max_iter: int = 100,
        batch_size: int = 128,
        tol: float = 0.01,
        evaluate_every: int = -1,
        total_samples: float = 1e6,
        perp_tol: float = 0.1,
        mean_change_tol: float = 1e-3,
        max_doc_update_iter: int = 100,
        n_jobs: int | None = None,
        random_state: Any = None,
        verbose: int = 0,
    ) -> None:
        self.n_components = n_components
        self.doc_topic_prior = doc_topic_prior
        self.topic_word_prior = topic_word_prior
        self.learning_method = learning_method
        self.learning_decay = learning_decay
        self.learning_offset = learning_offset
        self.max_iter = max_iter
        self.batch_size = batch_size
        self.tol = tol
        self.evaluate_every = evaluate_every
        self.total_samples = total_samples
        self.perp_tol = perp_tol
        self.mean_change_tol = mean_change_tol
        self.max_doc_update_iter = max_doc_update_iter
        self.n_jobs = n_jobs
        self.random_state = random_state
        self.verbose = verbose

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.positive_only = True
        tags.input_tags.categorical = True  # X must contain integers.
        return tags

    def fit(self, X: Any, y: Any = None) -> Self:
        """Learns the topics of the documents X. y is ignored."""
        self._validate_params()
        is_online = self.learning_method == "online"
        self._check_supported(is_online)
        X = self._counts(X)
        self._set_priors()
        settings = self._settings() | {"least_gain": 0 if self.evaluate_every > 0 else self.tol}
        if is_online:
            settings |= {"kappa": self.learning_decay, "tau0": self.learning_offset, "batch": self.batch_size}
            settings["corpus_size"] = X.shape[0]  # Otherwise a single mini-batch would take a full step.
        perplexities: list[float] = []

        def has_converged(evaluation: dict[str, Any]) -> bool:
            perplexities.append(float(np.exp(-evaluation["metrics"]["train_bound_per_token"])))
            return len(perplexities) > 1 and abs(perplexities[-1] - perplexities[-2]) < self.perp_tol

        test = has_converged if self.evaluate_every > 0 and self.perp_tol > 0 else None
        batches = math.ceil(X.shape[0] / self.batch_size) if is_online else None
        eval_every = max(1, self.evaluate_every)
        self._model = self._train("lda-vb", X, settings, has_converged=test, eval_every=eval_every, batches=batches)
        self.components_ = self._model.table("lambda").T.astype(np.float64)
        self.n_batch_iter_ = 1 + self.n_iter_ * (batches or 1)
        return self

    def partial_fit(self, X: Any, y: Any = None) -> Self:
        """Takes one online step for every `batch_size` documents of X, in order. y is ignored.

        X counts as a part of a corpus of `total_samples` documents, and the step size decays across calls.
        """
        self._validate_params()
        self._check_supported(is_online=True)
        is_fitted = hasattr(self, "components_")
        X = self._counts(X, reset=not is_fitted)
        if not is_fitted:
            self._set_priors()
        parent, iterations = (self._model, self.n_iter_) if is_fitted else (None, 0)
        # A pickle of an earlier release has no count of batches.
        step = getattr(self, "n_batch_iter_", 1 + iterations)
        settings = self._settings() | {
            "kappa": self.learning_decay,
            "corpus_size": max(1, round(self.total_samples)),
            "least_gain": 0,
        }
        for batch in gen_batches(X.shape[0], self.batch_size):
            settings["tau0"] = self.learning_offset + step
            parent, step = self._train("lda-vb", X[batch], settings, parent=parent, epochs=1), step + 1
        assert parent is not None  # X has at least one row.
        self._model, self.n_batch_iter_, self.n_iter_ = parent, step, iterations
        self.components_ = self._model.table("lambda").T.astype(np.float64)
        return self

    def _set_priors(self) -> None:
        default_prior = 1.0 / self.n_components
        self.doc_topic_prior_ = default_prior if self.doc_topic_prior is None else self.doc_topic_prior
        self.topic_word_prior_ = default_prior if self.topic_word_prior is None else self.topic_word_prior

    def _settings(self) -> dict[str, Any]:
        """Returns the settings for one update per pass over the data."""
        return {
            "topics": self.n_components,
            "alpha": self.doc_topic_prior_,
            "beta": self.topic_word_prior_,
            "batch": 0,
            "tolerance": self.mean_change_tol,
            "e_step_rounds": self.max_doc_update_iter,
        }

    def _check_supported(self, is_online: bool) -> None:
        """Reject the values that scikit-learn accepts but the engine does not."""
        if is_online and self.learning_decay <= 0.5:
            raise ValueError(f"learning_decay={self.learning_decay} is not supported; it must be in (0.5, 1]")
        if not 1 <= self.max_doc_update_iter <= 10_000:
            raise ValueError(f"max_doc_update_iter={self.max_doc_update_iter} is not supported; use 1 to 10000")

    def transform(self, X: Any) -> NDArray[np.float64]:
        """Returns the topic distribution of each document."""
        check_is_fitted(self)
        X = self._counts(X, reset=False)
        proportions = self._model.predict(X).reshape(X.shape[0], -1).astype(np.float64)
        return np.asarray(proportions / proportions.sum(axis=1, keepdims=True))

    def score(self, X: Any, y: Any = None) -> float:
        """Returns the mean log-likelihood per token, in nats, of one half of each document given the other half."""
        check_is_fitted(self)
        metrics = self._model.evaluate(self._counts(X, reset=False))
        if "heldout_loglik_per_token" not in metrics:
            raise ValueError("cannot compute the score: at least one document must contain two or more tokens")
        return metrics["heldout_loglik_per_token"]

    def perplexity(self, X: Any) -> float:
        """Returns the perplexity, exp(−score). Lower is better."""
        return float(np.exp(-self.score(X)))

    def _counts(self, X: Any, **options: Any) -> Any:
        return self._validate_input(X, ensure_non_negative=True, **options)

    @property
    def _n_features_out(self) -> int:
        return int(self.components_.shape[0])
