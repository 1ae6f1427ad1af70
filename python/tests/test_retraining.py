"""Training from a parent model, model registries, and `warm_start` and `partial_fit` of the estimators."""

from __future__ import annotations

import datetime
import decimal
import json
import pickle
from pathlib import Path
from typing import Any

import dunlin
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn.cluster
import sklearn.decomposition
import sklearn.linear_model
from dunlin.sklearn import ElasticNet, LatentDirichletAllocation, LogisticRegression
from scipy.spatial.distance import pdist
from sklearn import datasets
from sklearn.metrics import log_loss
from sklearn.metrics.pairwise import cosine_similarity
from sklearn.preprocessing import StandardScaler

pytestmark = [
    pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning"),
    pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning"),
]
CITIES = {"Oslo": -2.0, "Lima": 0.0, "Pune": 2.0, "Kyiv": 1.0}


def table(seed: int, cities: list[str], labels: list[str] | None, start: float = 1.7e9) -> pd.DataFrame:
    """Returns rows with a Unix time, which gets an origin, and a label that is a class or else a number."""
    random = np.random.default_rng(seed)
    size, seconds, city = random.normal(50, 10, 400), random.uniform(0, 3000, 400), random.choice(cities, 400)
    score = (size - 50) / 10 + seconds / 1000 + np.array([CITIES[name] for name in city]) + random.normal(0, 1, 400)
    label = score + start if labels is None else pd.qcut(score, len(labels), labels).astype(str)
    return pd.DataFrame({"size": size, "time": start + seconds, "city": city, "y": label})


def frozen(model: str, parent: dunlin.Model, data: Any, test: Any) -> dunlin.Model:
    """Returns the starting point of a run: the first epoch of `plbfgs` only evaluates it."""
    settings = {"rate": 1e-12, "weight_decay": 0} if model == "mlp" else {}
    with pytest.warns(dunlin.DataWarning) as warnings:
        child = dunlin.train(model, data, test, parent=parent, epochs=1, set=settings)
    assert any('lacks 1 of the parent\'s features ("city=Oslo")' in str(warning.message) for warning in warnings)
    return child


@pytest.mark.parametrize(
    ("model", "labels", "settings"),
    [
        ("logistic", ["b", "d"], {}),
        ("svm", ["b", "d"], {}),
        ("softmax", ["b", "d", "f"], {}),
        ("ds-softmax", ["b", "d", "f"], {}),
        ("mlp", ["b", "d", "f"], {"hidden": "8", "average": 0.5}),
        ("mlp", None, {"hidden": "8", "task": "regression"}),
    ],
)
def test_training_starts_from_the_parents_predictions(model: str, labels: Any, settings: dict[str, Any]) -> None:
    """The new table has another column order, other origins and scales, a new column and a new category."""
    old = table(1, ["Oslo", "Lima", "Pune"], labels)
    parent = dunlin.train(model, old, label="y", epochs=10, set=settings)
    new = table(2, ["Kyiv", "Pune", "Lima"], labels, 1.7e9 + 500).assign(extra=np.arange(400.0))
    test = old.assign(extra=1.0)
    child = frozen(model, parent, new[["y", "extra", "city", "time", "size"]], test)
    np.testing.assert_allclose(child.predict(test), parent.predict(old), rtol=0, atol=1e-3)
    for name, value in parent.evaluate(old).items():
        if name in child.metrics:
            assert child.metrics[f"parent_{name}"] == pytest.approx(value, rel=1e-4)


@pytest.mark.parametrize("model", ["softmax", "svm", "mlp"])
def test_classes_are_matched_by_name(model: str) -> None:
    old = table(1, ["Oslo", "Lima"], ["b", "d", "f"])
    parent = dunlin.train(model, old, label="y", epochs=10)
    child = frozen(model, parent, table(2, ["Lima"], ["a", "d", "e", "f"]), old)
    assert child.classes.tolist() == ["a", "b", "d", "e", "f"]
    scores = child.predict(old)[:, [1, 2, 4]]
    scores = scores if model == "svm" else scores / scores.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(scores, parent.predict(old), atol=1e-3)


@pytest.mark.filterwarnings("ignore::dunlin.DataWarning")
@pytest.mark.parametrize(
    ("model", "labels", "settings"),
    [
        ("logistic", ["b", "d"], {"tolerance": 1e-6}),
        ("logistic", ["b", "d"], {"tolerance": 1e-6, "penalty": "l1"}),
        ("softmax", ["b", "d", "f"], {"tolerance": 1e-6}),
        ("svm", ["b", "d"], {"loss": "hinge", "tolerance": 1e-4}),
        ("lasso", None, {"lambda": 0.05, "standardise": True}),
    ],
)
def test_a_convex_model_reaches_the_optimum_of_the_new_data(model: str, labels: Any, settings: dict[str, Any]) -> None:
    parent = dunlin.train(model, table(1, ["Oslo", "Lima"], labels), label="y", set=settings)
    new = table(2, ["Kyiv", "Pune", "Lima"], labels, 1.7e9 + 500)
    child = dunlin.train(model, new, parent=parent, workers=2, lanes=2)
    scratch = dunlin.train(model, new, label="y", set=settings)
    assert child.reason == "converged"
    assert child.metrics["train_objective"] == pytest.approx(scratch.metrics["train_objective"], rel=2e-4)


@pytest.mark.parametrize(("model", "labels"), [("ds-softmax", ["b", "d", "f"]), ("lasso", None)])
def test_default_settings_give_the_objective_of_a_new_run(model: str, labels: Any) -> None:
    old, new = (table(seed, list(CITIES), labels) for seed in (1, 2))
    child = dunlin.train(model, new, parent=dunlin.train(model, old, label="y"))
    scratch = dunlin.train(model, new, label="y")
    assert child.reason == "converged"
    assert child.metrics["train_objective"] == pytest.approx(scratch.metrics["train_objective"], rel=2e-3)


def test_the_parents_log_loss_covers_new_classes() -> None:
    X, y = datasets.load_iris(return_X_y=True)
    parent = dunlin.train("softmax", (X[:100], y[:100]))
    child = dunlin.train("softmax", (X, y), (X, y), parent=parent)
    probabilities = np.column_stack([parent.predict(X), np.zeros(len(y))])
    expected = -np.log(probabilities[np.arange(len(y)), y].clip(np.finfo(float).eps)).mean()
    assert child.metrics["parent_test_log_loss"] == pytest.approx(expected, rel=1e-5)


def test_a_class_that_the_new_data_lacks_is_reported() -> None:
    X, y = datasets.load_iris(return_X_y=True)
    parent = dunlin.train("softmax", (X, y))
    with pytest.warns(dunlin.DataWarning, match=r'lacks 1 of the parent\'s classes \("0"\)'):
        child = dunlin.train("softmax", (X[50:], y[50:]), parent=parent)
    assert (child.reason, child.classes.tolist()) == ("converged", [0, 1, 2])
    assert child.evaluate((X[50:], y[50:]))["test_accuracy"] > 0.9


@pytest.mark.filterwarnings("ignore::dunlin.DataWarning")
def test_large_feature_ids_are_matched(tmp_path: Path) -> None:
    for name, ids in (("old", (3, 5_000_000, 9_000_000)), ("new", (3, 2_000_000, 9_000_000))):
        (tmp_path / f"{name}.svm").write_text("".join(f"{row % 3} {ids[row % 3]}:1\n" for row in range(60)))
    parent = dunlin.train("softmax", tmp_path / "old.svm")
    with pytest.warns(dunlin.DataWarning) as warnings:
        child = dunlin.train("softmax", tmp_path / "new.svm", parent=parent, epochs=1)
    assert any('"5000000"' in str(warning.message) for warning in warnings)
    np.testing.assert_allclose(child.predict(tmp_path / "old.svm"), parent.predict(tmp_path / "old.svm"), atol=1e-6)


def test_an_array_takes_the_column_names_of_the_parent() -> None:
    X, y = datasets.load_iris(return_X_y=True, as_frame=True)
    child = dunlin.train("softmax", (X.to_numpy(), y), parent=dunlin.train("softmax", (X, y)))
    np.testing.assert_array_equal(child.predict(X[X.columns[::-1]]), child.predict(X.to_numpy()))


def test_words_are_matched_by_name() -> None:
    counts = np.random.default_rng(1).poisson(2, (50, 6))
    parent = dunlin.train("lda-vb", pd.DataFrame(counts, columns=list("abcdef")), set={"topics": 2}, epochs=3)
    new, negligible_step = pd.DataFrame(counts, columns=list("gfedcb")), {"corpus_size": 100, "tau0": 1e9, "kappa": 1}
    with pytest.warns(dunlin.DataWarning, match=r'lacks 1 of the parent\'s words \("a"\)'):
        child = dunlin.train("lda-vb", new, parent=parent, set=negligible_step, epochs=1)
    np.testing.assert_allclose(child.table("lambda")[:0:-1], parent.table("lambda"), rtol=1e-4)


def test_kmeans_continues_as_scikit_learn_does_from_the_same_centers() -> None:
    X = datasets.load_digits().data
    parent = dunlin.train("kmeans", X[:900], set={"clusters": 10}, epochs=100)
    child = dunlin.train("kmeans", X, parent=parent, epochs=100)
    reference = sklearn.cluster.KMeans(10, init=parent.table("centres").T, n_init=1, tol=0).fit(X)
    np.testing.assert_array_equal(child.predict(X)[:, 0], reference.labels_)


def digits_with_another_layout() -> tuple[pd.DataFrame, pd.DataFrame, Any]:
    """Returns the pixels of the digits without one central pixel, all pixels in reverse order, and the labels."""
    X, y = datasets.load_digits(return_X_y=True, as_frame=True)
    return X.drop(columns="pixel_3_3") / 16, X[X.columns[::-1]] / 16, y


@pytest.mark.parametrize(("solver", "theirs"), [("hals", "cd"), ("multiplicative", "mu")])
def test_nmf_keeps_its_components_and_fits_a_new_column(solver: str, theirs: str) -> None:
    old, new, _ = digits_with_another_layout()
    parent = dunlin.train("nmf", old[:900], set={"components": 8, "solver": solver}, epochs=60)
    child = dunlin.train("nmf", new, parent=parent, epochs=10, workers=2, lanes=2)
    components = pd.DataFrame(child.table("components"), new.columns)
    similarity = cosine_similarity(parent.table("components").T, components.loc[old.columns].T)
    np.testing.assert_array_equal(similarity.argmax(axis=1), np.arange(8))
    reference = sklearn.decomposition.NMF(8, solver=theirs, init="random", random_state=0).fit(new)
    assert child.metrics["relative_error"] < 1.03 * reference.reconstruction_err_ / np.linalg.norm(new)


def test_sparse_coding_keeps_its_atoms() -> None:
    old, new, _ = digits_with_another_layout()
    parent = dunlin.train("sparse-coding", old[:900], set={"atoms": 12, "lambda": 0.2}, epochs=20)
    child = dunlin.train("sparse-coding", new, new, parent=parent, epochs=2, workers=2, lanes=2)
    atoms = pd.DataFrame(child.table("atoms"), new.columns)
    similarity = cosine_similarity(parent.table("atoms").T, atoms.loc[old.columns].T)
    np.testing.assert_array_equal(similarity.argmax(axis=1), np.arange(12))
    assert atoms.loc["pixel_3_3"].abs().max() > 0.1


@pytest.mark.parametrize(("name", "weight"), [("kmeans", 1), ("nmf", 0.5), ("sparse-coding", 0.5)])
def test_the_parents_objective_includes_the_columns_that_it_lacks(name: str, weight: float) -> None:
    old, new, _ = digits_with_another_layout()
    parent = dunlin.train(name, old[:900], epochs=3)
    child = dunlin.train(name, new, new, parent=parent, epochs=1, workers=2, lanes=2)
    expected = parent.evaluate(old)["test_objective"] + weight * np.square(new["pixel_3_3"]).mean()
    assert child.metrics["parent_test_objective"] == pytest.approx(expected, rel=1e-3)


def test_dml_starts_from_the_parents_distances() -> None:
    old, new, y = digits_with_another_layout()
    parent = dunlin.train("dml", (old[:600], y[:600]), epochs=15)
    child, scratch = (
        dunlin.train("dml", (new[:900], y[:900]), (new[900:], y[900:]), parent=start, epochs=1)
        for start in (parent, None)
    )
    expected = parent.evaluate((old[900:], y[900:]))["test_pair_loss"]
    assert child.metrics["parent_test_pair_loss"] == pytest.approx(expected, rel=1e-4)
    assert child.metrics["train_objective"] < scratch.metrics["train_objective"]
    distances = pdist(parent.predict(old[:100])), pdist(child.predict(new[:100]))
    assert np.corrcoef(*distances)[0, 1] > 0.95


@pytest.mark.parametrize("lanes", [1, 3])
def test_ds_softmax_continues_to_the_optimum_of_scikit_learn(lanes: int) -> None:
    old, new, y = digits_with_another_layout()
    settings = {"c": 0.1, "bias": False, "tolerance": 1e-6}
    parent = dunlin.train("ds-softmax", (old[y > 0], y[y > 0]), set=settings)
    short: dict[str, Any] = {"set": settings | {"solver": "pcg"}, "epochs": 2, "lanes": lanes}
    first = dunlin.train("ds-softmax", (new, y), (new[y > 0], y[y > 0]), parent=parent, **short)
    expected = parent.evaluate((old[y > 0], y[y > 0]))["test_accuracy"]
    assert first.metrics["parent_test_accuracy"] == pytest.approx(expected)
    scratch = dunlin.train("ds-softmax", (new, y), **short)
    assert first.metrics["train_objective"] < 0.8 * scratch.metrics["train_objective"]
    child = dunlin.train("ds-softmax", (new, y), parent=parent, epochs=200, workers=lanes, lanes=lanes)
    reference = sklearn.linear_model.LogisticRegression(C=0.1, fit_intercept=False, tol=1e-8, max_iter=1000).fit(new, y)
    np.testing.assert_allclose(child.predict(new), reference.predict_proba(new), atol=2e-3)


def documents(seed: int, vocabularies: list[str]) -> dict[str, list[str]]:
    """Returns texts that each draw their words, which are single letters, from one of the vocabularies."""
    random, labels = np.random.default_rng(seed), np.arange(120) % len(vocabularies)
    texts = [" ".join(random.choice(list(vocabularies[label]), 30)) for label in labels]
    return {"text": texts, "y": [f"class {label}" for label in labels]}


@pytest.mark.parametrize("lanes", [1, 2])
def test_lda_keeps_its_topics_and_learns_new_words(lanes: int) -> None:
    old, new = documents(1, ["bcde", "jklm", "stuv"]), documents(2, ["abcd", "klmn", "tuvw"])
    parent = dunlin.train("lda", old, text="text", set={"topics": 3}, epochs=50)
    child = dunlin.train("lda", new, old, parent=parent, epochs=3, workers=lanes, lanes=lanes)
    topics = parent.predict({"text": ["b c d", "k l m", "t u v"]}).argmax(axis=1)
    assert sorted(topics) == [0, 1, 2]
    np.testing.assert_array_equal(child.predict({"text": ["a a", "n n", "w w"]}).argmax(axis=1), topics)
    assert child.table("word_topic").shape == (15, 3)
    assert child.table("word_topic").sum() == 120 * 30
    expected = parent.evaluate(old)["heldout_loglik_per_token"]
    assert child.metrics["parent_heldout_loglik_per_token"] == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("lanes", [1, 2])
@pytest.mark.parametrize("name", ["lda", "lda-vb"])
@pytest.mark.parametrize("word", ["a", "c"])
def test_a_parent_scores_new_words_by_its_prior(word: str, name: str, lanes: int) -> None:
    new = pd.DataFrame(np.random.default_rng(1).poisson([1, 2, 3, 4], (50, 4)), columns=list("abcd"))
    old, test = new[["d", "b", "c"]], new * (new.columns == word)
    parent = dunlin.train(name, old, set={"topics": 1, "beta": 5}, epochs=2)
    child = dunlin.train(name, new, test, parent=parent, epochs=1, workers=lanes, lanes=lanes)
    expected = np.log((old.sum().get(word, 0) + 5) / (old.to_numpy().sum() + 4 * 5))
    assert child.metrics["parent_heldout_loglik_per_token"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.filterwarnings("ignore::dunlin.DataWarning")
@pytest.mark.parametrize(("weighting", "words"), [("counts", 11), ("tfidf", 8)])
def test_a_text_classifier_starts_from_the_parents_predictions(weighting: str, words: int) -> None:
    old, new = documents(1, ["bcdef", "efghi"]), documents(2, ["acdefx", "efghy"])
    parent = dunlin.train("logistic", old, label="y", text="text", weighting=weighting)
    child = dunlin.train("logistic", new, new, parent=parent, epochs=1)
    assert len(child.table("weights")) == words + 1
    for data in (old, new):
        np.testing.assert_allclose(child.predict(data), parent.predict(data), atol=1e-5)
    assert child.metrics["parent_test_log_loss"] == pytest.approx(parent.evaluate(new)["test_log_loss"], rel=1e-4)
    with pytest.raises(ValueError, match=f"the parent was trained with weighting=.{weighting}"):
        dunlin.train("logistic", new, parent=parent, weighting={"counts": "tfidf", "tfidf": "counts"}[weighting])


def test_implicit_feedback_continues_on_the_full_history() -> None:
    random = np.random.default_rng(1)
    users = random.integers(0, 200, 6000)
    items = users % 5 * 20 + random.integers(0, 20, 6000)
    old, new, test = (
        (users[rows], items[rows], np.ones(len(users[rows])))
        for rows in (np.flatnonzero(users[:3000] > 20), slice(0, 3000), slice(3000, None))
    )
    test = tuple(column[test[0] > 20] for column in test)
    parent = dunlin.train("implicit", old, test, set={"rank": 5}, epochs=10)
    child = dunlin.train("implicit", new, test, parent=parent, epochs=1, workers=2, lanes=2)
    assert child.metrics["parent_test_ndcg"] == pytest.approx(parent.metrics["test_ndcg"])
    scratch = dunlin.train("implicit", new, set={"rank": 5}, epochs=1)
    assert child.metrics["train_objective"] < 0.9 * scratch.metrics["train_objective"]


def test_ratings_in_memory_give_the_same_model_on_threads_and_processes(tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    old, new = ((random.integers(first, first + 40, 900), random.choice(list(items), 900), random.integers(1, 6, 900))
                for first, items in ((0, "abcdefgh"), (30, "efghijk")))  # fmt: skip
    parent = dunlin.train("mf", old, set={"rank": 4})
    threads = dunlin.train("mf", new, old, parent=parent, lanes=2)
    processes = dunlin.train("mf", new, old, parent=parent, cluster=dunlin.processes(2))
    assert threads.metrics == processes.metrics
    assert threads.metrics["parent_test_rmse"] == pytest.approx(parent.evaluate(old)["test_rmse"])
    for child in (threads, processes):
        np.testing.assert_array_equal(child.predict(([0, 5], ["a", "b"])), parent.predict(([0, 5], ["a", "b"])))
    parent.save(tmp_path / "parent")
    pickle.loads(pickle.dumps(threads)).save(tmp_path / "child")
    cards = [json.loads((tmp_path / name / "model.json").read_text()) for name in ("parent", "child")]
    assert cards[1]["parent"]["xxh3"] == cards[0]["xxh3"]


def test_a_categorical_column_of_the_parent_is_not_taken_for_ids() -> None:
    new = pd.DataFrame({"shop": [f"shop{i}" for i in range(150)], "x": np.arange(150) % 5, "y": np.arange(150) % 2})
    parent = dunlin.train("logistic", pd.concat([new] * 20), label="y")
    assert dunlin.train("logistic", new, parent=parent).evaluate(new)["test_accuracy"] == 1


def test_an_incompatible_parent_is_rejected(tmp_path: Path) -> None:
    old = table(1, ["Oslo", "Lima"], ["b", "d"])
    parent = dunlin.train("logistic", old, label="y")
    with pytest.raises(ValueError, match='no column "size", which the parent uses'):
        dunlin.train("logistic", old.drop(columns="size"), parent=parent, out=tmp_path / "child")
    assert not (tmp_path / "child").exists()
    X, y = datasets.load_iris(return_X_y=True)
    with pytest.raises(ValueError, match="X has 3 columns, but the parent has 4"):
        dunlin.train("softmax", (X[:, 1:], y), parent=dunlin.train("softmax", (X, y)))
    with pytest.raises(ValueError, match="only solver=nca"):
        dunlin.train("dml", (X, y), parent=dunlin.train("dml", (X, y), set={"solver": "closed"}))


@pytest.mark.parametrize(
    "labels",
    [
        [False, True],
        ["False", "True"],
        [datetime.date(2020, 1, 1), datetime.date(2021, 1, 1)],
        [pd.Timestamp("2020-01-01"), pd.Timestamp("2020-01-01 12:30")],
        [decimal.Decimal("0.5"), decimal.Decimal("1.50")],
    ],
)
def test_classes_keep_their_type_in_a_registry_and_a_run_directory(labels, tmp_path):
    table = pd.DataFrame({"x": [0.0, 9.0, 1.0, 8.0], "y": labels * 2})
    model = dunlin.train("softmax", table, label="y", categorical=["y"], out=tmp_path / "run")
    dunlin.promote(model, tmp_path / "live")
    for each in model, dunlin.load(tmp_path / "live"), dunlin.load(tmp_path / "run"):
        assert each.classes[each.predict(table).argmax(axis=1)].tolist() == labels * 2


def test_promoting_and_rolling_back(tmp_path: Path) -> None:
    X, y = datasets.load_iris(return_X_y=True)
    live, first = tmp_path / "live", dunlin.train("softmax", (X[::2], y[::2]))
    assert [dunlin.promote(first, live)["version"] for _ in range(2)] == [1, 1]
    second = dunlin.train("softmax", (X, y), parent=live, out=tmp_path / "second")
    assert dunlin.promote(tmp_path / "second", live)["replaces"] == 1
    np.testing.assert_array_equal(dunlin.load(live).predict(X), second.predict(X))
    assert dunlin.rollback(live)["version"] == 1
    np.testing.assert_array_equal(dunlin.load(live).predict(X), first.predict(X))
    assert [entry["version"] for entry in dunlin.versions(live)] == [1, 2, 1]
    with pytest.raises(ValueError, match="this is a model registry"):
        second.save(live)


@pytest.mark.parametrize("name", ["breast_cancer", "wine"])
def test_logistic_regression_continues_with_warm_start(name: str) -> None:
    X, y = getattr(datasets, f"load_{name}")(return_X_y=True)
    X = StandardScaler().fit_transform(X)
    reference = sklearn.linear_model.LogisticRegression(tol=1e-10, max_iter=5000).fit(X, y)
    cold, warm = (LogisticRegression(max_iter=1, tol=1e-8, warm_start=flag) for flag in (False, True))
    for _ in range(25):
        cold.fit(X, y)
        warm.fit(X, y)
    np.testing.assert_allclose(warm.coef_, reference.coef_, atol=5e-3)
    limited = LogisticRegression(max_iter=2, tol=1e-12, warm_start=True).fit(X, y)
    assert limited.fit(X, y).n_iter_ == 2
    assert log_loss(y, cold.predict_proba(X)) > 2 * log_loss(y, warm.predict_proba(X))
    with pytest.raises(ValueError, match="columns"):
        warm.fit(X[:, 1:], y)


def test_warm_start_follows_changed_parameters() -> None:
    X, y = datasets.load_breast_cancer(return_X_y=True)
    X = StandardScaler().fit_transform(X)
    ours = LogisticRegression(l1_ratio=1, tol=1e-8, warm_start=True).fit(X, y).set_params(l1_ratio=0, C=0.1).fit(X, y)
    theirs = sklearn.linear_model.LogisticRegression(C=0.1, tol=1e-10, max_iter=5000).fit(X, y)
    np.testing.assert_allclose(ours.coef_, theirs.coef_, atol=1e-3)

    X, y = datasets.load_diabetes(return_X_y=True)
    ours, theirs = ElasticNet(warm_start=True, tol=1e-10), sklearn.linear_model.ElasticNet(tol=1e-10)
    for parameters in ({"alpha": 0.01}, {"alpha": 0.1, "l1_ratio": 1.0}, {"positive": True, "fit_intercept": False}):
        for estimator in (ours, theirs):
            estimator.set_params(**parameters).fit(X, y)
        np.testing.assert_allclose(ours.coef_, theirs.coef_, atol=0.05)
        assert ours.intercept_ == pytest.approx(theirs.intercept_, abs=1e-3)


def test_elastic_net_needs_fewer_iterations_with_warm_start() -> None:
    X, y = datasets.make_regression(300, 600, effective_rank=50, noise=1, random_state=1)
    estimator = ElasticNet(alpha=1e-4, l1_ratio=0.9, positive=True, warm_start=True).fit(X, y)
    assert estimator.n_iter_ > 1
    assert estimator.fit(X, y).n_iter_ == 1


def test_partial_fit_takes_the_online_steps_of_scikit_learn() -> None:
    random = np.random.default_rng(1)
    topics = np.kron(np.eye(3), np.full(10, 0.1))
    X = scipy.sparse.csr_matrix([random.multinomial(40, random.dirichlet([0.3] * 3) @ topics) for _ in range(300)])
    options = {"n_components": 3, "total_samples": 1000, "batch_size": 64, "mean_change_tol": 1e-6, "random_state": 1}
    ours = LatentDirichletAllocation(**options).partial_fit(X[:200])
    theirs = sklearn.decomposition.LatentDirichletAllocation(**options).partial_fit(X[:200])
    # The random initializations differ, so continue both from the same topics.
    theirs.components_ = ours.components_.copy()
    theirs.exp_dirichlet_component_ = np.exp(sklearn.decomposition._lda._dirichlet_expectation_2d(theirs.components_))
    ours = pickle.loads(pickle.dumps(ours))
    for estimator in (ours, theirs):
        estimator.partial_fit(X[200:])
    assert ours.n_batch_iter_ == theirs.n_batch_iter_
    np.testing.assert_allclose(ours.components_, theirs.components_, rtol=1e-2)


def test_one_partition_keeps_the_key_that_the_parent_uses(tmp_path):
    frame = table(0, ["Oslo", "Lima"], ["no", "yes"]).drop(columns="time")
    frame.to_parquet(tmp_path, partition_cols=["city"])
    parent = dunlin.train("logistic", tmp_path, categorical=["city"])
    with pytest.warns(dunlin.DataWarning, match="city=Oslo"):
        children = [
            dunlin.train("logistic", data, parent=parent)
            for data in (tmp_path / "city=Lima", frame[frame.city == "Lima"])
        ]
    np.testing.assert_allclose(*(child.predict(frame) for child in children), atol=1e-5)
