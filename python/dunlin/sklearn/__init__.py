"""Estimators with the parameters, attributes and results of scikit-learn's, trained by Dunlin.

They go wherever an estimator goes: pipelines, searches, `cross_val_score`, `clone`, `pickle`. Parameters that are there
mean what they mean in scikit-learn, except `tol`, which every class explains.

>>> from sklearn.datasets import load_iris
>>> from dunlin.sklearn import LogisticRegression
>>> X, y = load_iris(return_X_y=True)
>>> round(LogisticRegression().fit(X, y).score(X, y), 2)
0.97
"""

from ._clusters import KMeans
from ._linear import ElasticNet, Lasso, LinearRegression, LinearSVC, LogisticRegression, Ridge
from ._parts import NMF
from ._topics import LatentDirichletAllocation

__all__ = [
    "NMF",
    "ElasticNet",
    "KMeans",
    "Lasso",
    "LatentDirichletAllocation",
    "LinearRegression",
    "LinearSVC",
    "LogisticRegression",
    "Ridge",
]
