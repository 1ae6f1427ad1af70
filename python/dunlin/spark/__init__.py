"""Estimators and models for `pyspark.ml` pipelines, with the parameter and column names of MLlib.

`fit` trains on the executors in a barrier stage, and `transform` runs there too. The driver handles only the model.
"""

from ._clustering import LDA, KMeans, KMeansModel, LDAModel
from ._linear import LinearRegression, LinearRegressionModel, LogisticRegression, LogisticRegressionModel
from ._recommendation import ALS, ALSModel

__all__ = [
    "ALS",
    "LDA",
    "ALSModel",
    "KMeans",
    "KMeansModel",
    "LDAModel",
    "LinearRegression",
    "LinearRegressionModel",
    "LogisticRegression",
    "LogisticRegressionModel",
]

# Saved pipelines record the module of each stage, so it must be the public one.
for _name in __all__:
    globals()[_name].__module__ = __name__
