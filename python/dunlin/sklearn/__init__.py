"""Estimators with the parameters, attributes and results of their scikit-learn counterparts, trained by Dunlin.

They work with pipelines, parameter searches, `cross_val_score`, `clone` and `pickle`. Parameters have the same meaning
as in scikit-learn, except for `tol`, which each class documents.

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
