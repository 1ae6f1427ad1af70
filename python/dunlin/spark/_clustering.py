"""K-means clustering and topic models."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np
from pyspark.ml.functions import array_to_vector
from pyspark.ml.linalg import DenseMatrix
from pyspark.sql import DataFrame, SparkSession
from scipy.sparse import issparse
from scipy.spatial.distance import cdist

from .. import _core, _data
from .._messages import warn
from . import _columns
from ._barrier import Statistics
from ._base import Estimator, Model
from ._params import TEXT, Declared, HasFeatures, HasPrediction, HasWeight, choice, integer, number, symmetric_prior
from ._storage import Arrays

#: The prefix of the arrays that hold the files of a saved Dunlin model.
_FILE = "file:"
#: The maximum number of values that `_nearest_center` converts to dense rows at a time.
_MAX_DENSE_VALUES = 1 << 22


class _KMeansParams(HasFeatures, HasPrediction, HasWeight):
    k = Declared("the number of clusters", integer(1), 2)
    maxIter = Declared("the maximum number of iterations", integer(1), 20)
    initMode = Declared("k-means++ or random", choice("k-means++", "random"), "k-means++")
    tol = Declared("the norm of the centers' movement at which training stops", number(0), 1e-4)
    distanceMeasure = Declared("euclidean", choice("euclidean"), "euclidean")


def _nearest_center(arrays: Arrays, vectors: Any) -> Any:
    """Compares the distances by a matrix product, or by subtraction for the rows where rounding could decide."""
    centers = arrays["centers"]
    size, squares = centers.shape[1], np.square(centers).sum(axis=1)
    matrix = _columns.to_matrix(vectors, size)
    scores = squares - 2 * (matrix @ centers.T)
    nearest = scores.argmin(axis=1)
    # A center nearer to x than c has a norm below 2|x| + |c|, which bounds the rounding error of its score.
    norms = np.ravel(abs(matrix).sum(axis=1))
    errors = (size + 1) * np.finfo(np.float64).eps * np.square(3 * norms + np.sqrt(squares[nearest]))
    uncertain = np.flatnonzero((scores <= (scores.min(axis=1) + 2 * errors)[:, None]).sum(axis=1) > 1)
    step = max(1, _MAX_DENSE_VALUES // size)
    for start in range(0, len(uncertain), step):
        rows = uncertain[start : start + step]
        dense = matrix[rows].toarray() if issparse(matrix) else matrix[rows]
        nearest[rows] = cdist(dense, centers, "sqeuclidean").argmin(axis=1)
    return nearest[:, None]


class KMeansModel(Model, _KMeansParams):
    """A model fitted by `KMeans`."""

    def clusterCenters(self) -> list[Any]:
        """Returns the centers as NumPy arrays."""
        return list(self._arrays["centers"].copy())

    def _transform(self, dataset: DataFrame) -> DataFrame:
        return self._map(
            dataset, self._features(dataset), _nearest_center, lambda row: {"predictionCol": row[0].cast("int")}
        )


class KMeans(Estimator, _KMeansParams):
    """K-means clustering by Lloyd's algorithm."""

    _model_class = KMeansModel
    _setting_params: ClassVar[Mapping[str, str]] = {"clusters": "k"}

    def _run_options(self, statistics: Statistics) -> _core.Options:
        start = "random" if self._get("initMode") == "random" else "plusplus"
        settings = {"clusters": self._get("k"), "start": start, "tolerance": self._get("tol") ** 2}
        return self._make_options("kmeans", settings)

    def _extract(self, trained: _core.Trained, statistics: Statistics) -> Arrays:
        return {"centers": trained.table("centres").T.astype(np.float64) + np.array(trained.origins() or 0.0)}


class _LDAParams(HasFeatures):
    topicDistributionCol = Declared("the output column of topic proportions", TEXT, "topicDistribution")
    k = Declared("the number of topics", integer(1), 10)
    maxIter = Declared("the number of passes over all documents", integer(1), 100)
    optimizer = Declared("gibbs for collapsed Gibbs sampling, or online", choice("gibbs", "online"), "gibbs")
    docConcentration = Declared(
        "the symmetric prior of a document's topics, as a number or a list of equal ones; the default is 1 / k",
        symmetric_prior,
    )
    topicConcentration = Declared("the prior of a topic's words; the default is 1 / k", number(0))


def _topic_proportions(arrays: Arrays, vectors: Any) -> Any:
    files = {name.removeprefix(_FILE): data.tobytes() for name, data in arrays.items() if name.startswith(_FILE)}
    counts = _data.counts(_columns.to_matrix(vectors, len(arrays["topics"])))
    return _core.Trained.restore(files, "{}").predict(counts, {}, warn)


class LDAModel(Model, _LDAParams):
    """A model fitted by `LDA`."""

    def vocabSize(self) -> int:
        """Returns the number of words."""
        return len(self._arrays["topics"])

    def topicsMatrix(self) -> DenseMatrix:
        """Returns the posterior mean of the word probabilities, with one row per word and one column per topic."""
        topics = self._arrays["topics"]
        return DenseMatrix(*topics.shape, topics.flatten(order="F"))

    def describeTopics(self, maxTermsPerTopic: int = 10) -> DataFrame:
        """Returns the most probable words of each topic, in the columns `topic`, `termIndices` and `termWeights`."""
        if maxTermsPerTopic < 1:
            raise ValueError(f"maxTermsPerTopic={maxTermsPerTopic}: expected at least 1")
        rows = []
        for topic, weights in enumerate(self._arrays["topics"].T):
            words = np.argsort(-weights, kind="stable")[:maxTermsPerTopic]
            rows.append((topic, words.tolist(), weights[words].tolist()))
        schema = "topic int, termIndices array<int>, termWeights array<double>"
        return SparkSession.active().createDataFrame(rows, schema)

    def _transform(self, dataset: DataFrame) -> DataFrame:
        return self._map(
            dataset,
            self._features(dataset),
            _topic_proportions,
            lambda row: {"topicDistributionCol": array_to_vector(row)},
        )


class LDA(Estimator, _LDAParams):
    """Latent Dirichlet allocation on vectors of word counts, as from `CountVectorizer`."""

    _model_class = LDAModel
    _setting_params: ClassVar[Mapping[str, str]] = {
        "topics": "k",
        "alpha": "docConcentration",
        "beta": "topicConcentration",
    }

    def _prior(self, name: str) -> float:
        return float(self._get(name) if self.isDefined(name) else 1 / self._get("k"))

    def _run_options(self, statistics: Statistics) -> _core.Options:
        priors = {"alpha": self._prior("docConcentration"), "beta": self._prior("topicConcentration")}
        model = "lda" if self._get("optimizer") == "gibbs" else "lda-vb"
        return self._make_options(model, {"topics": self._get("k"), "least_gain": 0, **priors}, flags={})

    def _extract(self, trained: _core.Trained, statistics: Statistics) -> Arrays:
        if trained.model == "lda":
            weights = trained.table("word_topic") + self._prior("topicConcentration")
        else:
            weights = trained.table("lambda").astype(np.float64)
        files: Any = trained.__reduce__()[1][0]
        arrays = {_FILE + name: np.frombuffer(data, np.uint8) for name, data in files.items()}
        return {**arrays, "topics": weights / weights.sum(axis=0)}
