"""`dml` compared with scikit-learn's neighborhood components analysis."""

import dunlin
import numpy as np
import pytest
from sklearn import datasets
from sklearn.model_selection import train_test_split
from sklearn.neighbors import KNeighborsClassifier, NeighborhoodComponentsAnalysis


def load(name):
    if name == "digits":
        return datasets.load_digits(return_X_y=True)
    return datasets.make_classification(1500, 150, n_informative=6, n_redundant=6, n_classes=4, random_state=1)


@pytest.mark.parametrize(("name", "rows", "lanes"), [("digits", 120, 4), ("digits", 400, 1), ("noisy", 400, 2)])
def test_default_is_within_one_point_of_nca(name, rows, lanes):
    X, X_test, y, y_test = train_test_split(*load(name), train_size=rows, random_state=0)

    def accuracy(embed):
        return KNeighborsClassifier(5).fit(embed(X), y).score(embed(X_test), y_test)

    model = dunlin.train("dml", (X, y), lanes=lanes)
    assert model.predict(X).shape == X.shape
    assert accuracy(model.predict) >= accuracy(NeighborhoodComponentsAnalysis().fit(X, y).transform) - 0.01


@pytest.mark.parametrize("settings", [{}, {"rank": 2}, {"solver": "closed"}])
def test_blocks_of_one_row_report_the_scatter_ratio(settings):
    X, y = (array[::3] for array in datasets.load_wine(return_X_y=True))
    model = dunlin.train("dml", (X, y), lanes=4, set=settings)
    embedded = model.predict(X).astype(np.float64)
    within = sum(embedded[y == label].var(axis=0).sum() * np.mean(y == label) for label in set(y))
    assert model.metrics["train_scatter_ratio"] == pytest.approx(within / embedded.var(axis=0).sum(), rel=1e-3)


def test_descent_rejects_rows_that_it_cannot_pair():
    with pytest.raises(ValueError, match=r"would ignore \d+ of 178 rows"):
        dunlin.train("dml", datasets.load_wine(return_X_y=True), lanes=4, set={"solver": "descent"})
