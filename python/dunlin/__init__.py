"""Dunlin trains machine learning models on one machine or on a cluster.

`train` trains any built-in model, `Recommender` learns from ratings or implicit feedback, `dunlin.sklearn` provides
scikit-learn estimators, `dunlin.spark` provides Spark ML estimators, and `join` trains a PyTorch model across several
processes. Only warnings are printed unless `verbose` is set.
"""

from ._callbacks import EarlyStopping, MLflow, TensorBoard
from ._cluster import Cluster, from_env, processes, ray, slurm, ssh
from ._core import VERSION as __version__
from ._flock import Flock, join
from ._messages import ConvergenceWarning as ConvergenceWarning
from ._messages import DataWarning as DataWarning
from ._partitions import Partitions
from ._recommender import Recommender
from ._registry import promote, rollback, versions
from ._report import Report
from ._train import Model, load, models, train
from ._tune import SearchResult, tune

# The warning classes are public too, but `import *` must not shadow scikit-learn's `ConvergenceWarning`.
__all__ = [
    "Cluster",
    "EarlyStopping",
    "Flock",
    "MLflow",
    "Model",
    "Partitions",
    "Recommender",
    "Report",
    "SearchResult",
    "TensorBoard",
    "__version__",
    "from_env",
    "join",
    "load",
    "models",
    "processes",
    "promote",
    "ray",
    "rollback",
    "slurm",
    "ssh",
    "train",
    "tune",
    "versions",
]
