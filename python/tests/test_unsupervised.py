"""Initialization and constructor arguments of the unsupervised estimators, compared with scikit-learn."""

import warnings

import dunlin
import numpy as np
import pytest
import scipy.optimize
import scipy.sparse
import scipy.special
from dunlin.sklearn import NMF, KMeans, LatentDirichletAllocation
from sklearn import cluster, datasets, decomposition, linear_model, metrics
from sklearn.exceptions import ConvergenceWarning

DIGITS = datasets.load_digits().data[:300]


@pytest.mark.parametrize(("clusters", "lanes", "seeds"), [(8, 1, 20), (8, 3, 20), (100, 2, 3)])
def test_kmeans_initializes_as_well_as_scikit_learn(clusters, lanes, seeds):
    X, _ = datasets.make_blobs(20 * clusters, 6, centers=clusters, random_state=0)

    def objective(**settings):
        settings["clusters"] = clusters
        runs = [dunlin.train("kmeans", X, lanes=lanes, seed=seed, set=settings) for seed in range(seeds)]
        return np.mean([run.metrics["train_objective"] for run in runs])

    reference = np.mean([cluster.KMeans(clusters, random_state=seed).fit(X).inertia_ for seed in range(seeds)]) / len(X)
    assert objective() <= 1.001 * reference < objective(trials=1)


@pytest.mark.parametrize(("lanes", "columns"), [(1, 2000), (3, 2000), (3, 20_000)])
def test_kmeans_does_not_start_from_an_empty_document(lanes, columns):
    random, topics = np.random.default_rng(0), np.arange(1500) % 5
    X = np.zeros((len(topics), columns))
    for row, topic in zip(X[:-50], topics, strict=False):
        row[200 * topic + random.choice(200, 25, replace=False)] = 0.2
    X = scipy.sparse.csr_matrix(X)
    for seed in range(3):
        found = dunlin.train("kmeans", X, lanes=lanes, seed=seed, set={"clusters": 5}).predict(X)[:, 0]
        assert metrics.adjusted_rand_score(topics[:-50], found[:-50]) > 0.7


@pytest.mark.parametrize("weights", [None, np.linspace(1, 2, 1000)])
@pytest.mark.parametrize("columns", [50, 20_000])
def test_the_first_center_of_kmeans_is_not_an_empty_row(columns, weights):
    X = scipy.sparse.vstack([scipy.sparse.csr_matrix((950, columns)), scipy.sparse.eye(50, columns)], format="csr")
    data = X if weights is None else (X, np.zeros(1000), weights)
    for seed in range(3):
        options = {"set": {"clusters": 2}, "seed": seed, "lanes": 2, "epochs": 0}
        one, two = (dunlin.train("kmeans", data, workers=workers, **options).table("centres") for workers in (1, 2))
        assert one[:, 0].sum() == 1
        np.testing.assert_array_equal(one, two)


def test_kmeans_warns_if_most_clusters_are_tiny():
    X = np.vstack([DIGITS, DIGITS + 100, 1000 * DIGITS[:4]])
    with pytest.warns(RuntimeWarning, match="4 of the 6 clusters have under 1% of the mean size"):
        dunlin.train("kmeans", X, set={"clusters": 6})


def test_sparse_coding_warns_if_lambda_leaves_no_codes():
    X = DIGITS / np.linalg.norm(DIGITS, axis=1, keepdims=True)
    with pytest.warns(RuntimeWarning, match="a typical row has the norm 1.0e0; try lambda=1e-1"):
        assert abs(dunlin.train("sparse-coding", X, epochs=1).predict(X)).max() < 1e-3
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        mostly_empty = np.vstack([X, np.zeros((10 * len(X), X.shape[1]))])
        model = dunlin.train("sparse-coding", mostly_empty, set={"lambda": 0.3}, epochs=1)
        assert model.predict(X).any(axis=1).all()
    X[0, 0] = 999
    with pytest.warns(RuntimeWarning, match="try lambda=1e-1"):
        dunlin.train("sparse-coding", X, epochs=1)


def test_kmeans_warns_if_one_cluster_has_almost_all_rows():
    X = np.vstack([DIGITS, 1000 * DIGITS[:3]])
    with pytest.warns(RuntimeWarning, match="one of the 4 clusters has 99.0% of the rows"):
        dunlin.train("kmeans", X, set={"clusters": 4})
    parent = dunlin.train("kmeans", DIGITS, set={"clusters": 4, "batch": 100})
    with pytest.warns(RuntimeWarning, match="one of the 4 clusters has 100.0% of the rows"):
        dunlin.train("kmeans", DIGITS + 1000, parent=parent, epochs=2)


@pytest.mark.parametrize("batch", [0, 100])
def test_kmeans_warns_about_empty_clusters(batch):
    X = np.tile(DIGITS[:3], (100, 1))
    with pytest.warns(RuntimeWarning, match="of the 8 clusters are empty"):
        dunlin.train("kmeans", X, set={"clusters": 8, "start": "random", "batch": batch})


@pytest.mark.parametrize("tol", [0.0, 0.5])
@pytest.mark.parametrize("kind", ["dense", "sparse", "offset"])
def test_kmeans_follows_scikit_learn_from_given_centers(kind, tol):
    X = DIGITS + np.random.default_rng(0).uniform(size=DIGITS.shape) + (1.7e9 if kind == "offset" else 0)
    centers = X[40:47]
    X = scipy.sparse.csr_matrix(X) if kind == "sparse" else X
    expected = cluster.KMeans(7, init=centers, tol=tol).fit(X)
    for init, n_jobs in [(centers, 1), (lambda X, k, random_state: centers, 2)]:
        found = KMeans(7, init=init, n_init=1, tol=tol, n_jobs=n_jobs).fit(X)
        np.testing.assert_allclose(found.cluster_centers_, expected.cluster_centers_, atol=1e-4, rtol=0)
        np.testing.assert_array_equal(found.predict(X), expected.labels_)
        assert tol == 0 or found.n_iter_ == expected.n_iter_


@pytest.mark.parametrize(
    "arguments",
    [
        {"init": None},
        {"init": "nndsvd"},
        {"init": "nndsvdar", "shuffle": True},
        {"init": "nndsvda", "solver": "mu"},
        {"init": "nndsvda", "alpha_W": 0.1},
        {"init": "nndsvda", "alpha_W": 0.02, "alpha_H": 0.2, "l1_ratio": 0.5},
    ],
)
def test_nmf_matches_scikit_learn(arguments):
    found, expected = (
        kind(4, tol=1e-7, max_iter=5000, random_state=0, **arguments).fit(DIGITS) for kind in (NMF, decomposition.NMF)
    )
    assert found.reconstruction_err_ == pytest.approx(expected.reconstruction_err_, rel=0.005)
    if "alpha_W" in arguments:
        # The penalties determine how the scale is split between W and H.
        assert np.linalg.norm(found.components_) == pytest.approx(np.linalg.norm(expected.components_), rel=0.02)


@pytest.mark.parametrize("components", [3, 10])
def test_nmf_predicts_the_optimal_weights_of_unscaled_rows(components):
    X = datasets.load_wine().data
    model = dunlin.train("nmf", X, X, set={"components": components}, epochs=200)
    H = model.table("components").astype(np.float64)
    expected = np.mean([scipy.optimize.nnls(H, row)[1] ** 2 for row in X]) / 2
    weights = model.predict(X)
    assert weights.min() >= 0
    assert np.square(X - weights @ H.T).sum(axis=1).mean() / 2 == pytest.approx(expected, rel=1e-4, abs=1e-4)
    assert model.metrics["test_objective"] == pytest.approx(expected, rel=1e-4, abs=1e-4)


@pytest.mark.parametrize("n_jobs", [1, 2])
def test_a_penalty_does_not_remove_the_random_start_of_nmf(n_jobs):
    random = np.random.default_rng(0)
    X = np.zeros((400, 10_000))
    for index, row in enumerate(X):
        row[100 * (index % 4) + random.choice(100, 25, replace=False)] = 0.2
    arguments = {"n_components": 4, "alpha_W": 2e-5, "alpha_H": 5e-4, "l1_ratio": 1.0, "random_state": 0}
    found, expected = NMF(n_jobs=n_jobs, **arguments), decomposition.NMF(**arguments)
    errors = [model.fit(scipy.sparse.csr_matrix(X)).reconstruction_err_ for model in (found, expected)]
    assert errors[0] == pytest.approx(errors[1], rel=0.01)
    assert errors[1] < 0.9 * np.linalg.norm(X)


@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
def test_nmf_warns_if_it_ends_before_the_penalty_applies():
    with pytest.warns(RuntimeWarning, match="the first 2 epochs ignore the penalties"):
        dunlin.train("nmf", DIGITS, set={"l1": 1}, epochs=2)


@pytest.mark.parametrize("scale", [2.0**-24, 2.0**-40])
def test_multiplicative_nmf_does_not_depend_on_the_unit(scale):
    settings = {"components": 6, "solver": "multiplicative", "tolerance": 0}
    found, expected = (dunlin.train("nmf", X, set=settings).metrics for X in (scale * DIGITS, DIGITS))
    assert found["relative_error"] == pytest.approx(expected["relative_error"], rel=1e-3)


@pytest.mark.parametrize("alpha", [0.0, 0.01])
def test_nmf_estimator_warns_at_max_iter(alpha):
    with pytest.warns(ConvergenceWarning, match="NMF has not converged after max_iter=4"):
        NMF(6, alpha_W=alpha, max_iter=4).fit(DIGITS)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("seed", range(4))
def test_penalized_nmf_does_not_stop_early_on_unscaled_data(seed):
    X = datasets.load_breast_cancer().data

    def objective(model):
        W, H = model.fit_transform(X), model.components_
        return np.square(X - W @ H).sum() + 0.1 * (X.shape[1] * np.square(W).sum() + len(X) * np.square(H).sum())

    found, expected = (kind(5, init="random", alpha_W=0.1, random_state=seed) for kind in (NMF, decomposition.NMF))
    assert objective(found) < 1.5 * objective(expected)


@pytest.mark.parametrize("n_jobs", [1, 2])
def test_nmf_warns_if_a_penalty_leaves_components_unused(n_jobs):
    X = scipy.sparse.random(300, 10_000, density=0.003, format="csr", random_state=0)
    with pytest.warns(RuntimeWarning, match="3 of the 3 components are unused; weaken the penalty"):
        weights = NMF(3, alpha_W=1.0, l1_ratio=1.0, n_jobs=n_jobs, random_state=0).fit_transform(X)
    assert not weights.any()


@pytest.mark.parametrize(("l1", "l2", "lanes"), [(0, 0, 1), (20, 5, 3)])
def test_nmf_reports_the_final_metrics_of_the_optimal_weights(l1, l2, lanes):
    settings = {"components": 6, "solver": "multiplicative", "l1": l1, "l2": l2, "l2_components": 2 * l2}
    model, without_refit = (
        dunlin.train("nmf", DIGITS, set=settings | extra, epochs=4, workers=lanes, lanes=lanes)
        for extra in ({"refit": True}, {})
    )
    H = model.table("components").astype(np.float64)
    np.testing.assert_array_equal(H, without_refit.table("components"))
    factor = np.linalg.cholesky(H.T @ H + l2 * np.eye(6))
    W = np.array([scipy.optimize.nnls(factor.T, np.linalg.solve(factor, row @ H - l1))[0] for row in DIGITS])
    error = np.linalg.norm(DIGITS - W @ H.T)
    objective = error**2 / 2 + l1 * (W.sum() + H.sum()) + l2 * (np.square(W).sum() / 2 + np.square(H).sum())
    assert model.metrics["train_objective"] == pytest.approx(objective / len(DIGITS), rel=1e-5)
    assert model.metrics["relative_error"] == pytest.approx(error / np.linalg.norm(DIGITS), rel=1e-5)
    assert without_refit.metrics["train_objective"] > 1.01 * model.metrics["train_objective"]


@pytest.mark.parametrize("scale", [1e-3, 1e3])
def test_nmf_stops_where_scikit_learn_gains_little_more(scale):
    X = scale * DIGITS
    model = dunlin.train("nmf", X, set={"components": 6}, epochs=1000)
    assert model.reason == "converged"
    W, H = (np.ascontiguousarray(factor, np.float64) for factor in (model.predict(X), model.table("components").T))
    limit = decomposition.NMF(6, init="custom", tol=0, max_iter=1000).fit(X, W=W, H=H).reconstruction_err_
    assert model.metrics["relative_error"] == pytest.approx(limit / np.linalg.norm(X), rel=1e-3)
    assert dunlin.train("nmf", X, set={"components": 6}, epochs=model.epochs - 1).reason == "epochs_used_up"
    assert dunlin.train("nmf", X, set={"components": 6, "tolerance": 0}, epochs=model.epochs + 1).reason == "epochs"


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("arguments", [{}, {"max_doc_update_iter": 3}, {"mean_change_tol": 0.5}])
def test_lda_transforms_as_scikit_learn_does_with_the_same_topics(arguments):
    ours = LatentDirichletAllocation(11, max_iter=5, random_state=0, **arguments).fit(DIGITS)
    theirs = decomposition.LatentDirichletAllocation(11, max_iter=1, **arguments).fit(DIGITS[:2])
    theirs.components_ = topics = ours.components_
    expectations = scipy.special.digamma(topics) - scipy.special.digamma(topics.sum(axis=1, keepdims=True))
    theirs.exp_dirichlet_component_ = np.exp(expectations)
    X = np.vstack([DIGITS[:50], np.zeros(64), np.ones(64)])
    np.testing.assert_allclose(ours.transform(X), theirs.transform(X), atol=2e-4)


@pytest.mark.parametrize(
    ("settings", "iterations", "tolerance"), [({}, 5000, 1e-3), ({"inference": "fixed"}, 50, 1e-5)]
)
def test_gibbs_lda_predicts_the_proportions_of_em(settings, iterations, tolerance):
    model, X = dunlin.train("lda", DIGITS, set={"topics": 11} | settings, epochs=10), DIGITS[:50]
    topics = model.table("word_topic") + 0.01
    topics /= topics.sum(axis=0)
    expected = np.full((len(X), 11), 1 / 11)
    for _ in range(iterations):
        expected = 0.1 + expected * ((X / (expected @ topics.T)) @ topics)
        expected /= expected.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(model.predict(X), expected, atol=tolerance)


@pytest.mark.parametrize("atoms", [8, 40])
def test_sparse_coding_predicts_the_optimal_codes_of_unscaled_rows(atoms):
    X, penalty = datasets.load_breast_cancer().data[:200], 0.1
    model = dunlin.train("sparse-coding", X, set={"atoms": atoms, "lambda": penalty}, epochs=2)
    D = model.table("atoms").astype(np.float64)

    def objective(codes):
        return np.mean(np.square(X - codes @ D.T).sum(axis=1) / 2 + penalty * np.abs(codes).sum(axis=1))

    lars = linear_model.LassoLars(penalty / len(D), fit_intercept=False, fit_path=False)
    expected = objective(lars.fit(D, X.T).coef_)
    assert objective(model.predict(X)) <= expected * (1 + 1e-4)
    assert model.metrics["train_objective"] == pytest.approx(objective(model.predict(X)), rel=1e-5)


def test_sparse_coding_reconstructs_rows_that_dwarf_the_penalty():
    X = 1e9 * datasets.load_wine().data
    model = dunlin.train("sparse-coding", X, set={"atoms": 40}, epochs=2)
    assert np.linalg.norm(X - model.predict(X) @ model.table("atoms").T) < 1e-4 * np.linalg.norm(X)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("batch_size", [2, 1000])
def test_online_lda_takes_the_steps_of_scikit_learn(batch_size):
    arguments = {"batch_size": batch_size, "max_iter": 1, "learning_offset": 1000, "random_state": 0}
    found, expected = (
        kind(3, learning_method="online", **arguments).fit(DIGITS)
        for kind in (LatentDirichletAllocation, decomposition.LatentDirichletAllocation)
    )
    # Each step moves the total a small part of the way to the number of tokens.
    assert found.components_.sum() == pytest.approx(expected.components_.sum(), rel=0.02)


@pytest.mark.parametrize(("name", "lanes"), [("kmeans", 1), ("sparse-coding", 2)])
def test_batch_below_the_size_of_a_block_warns(name, lanes):
    arguments = {"set": {"batch": 2}, "epochs": 1, "lanes": lanes}
    with pytest.warns(RuntimeWarning, match=f"batch = 2, but .* 5 times as large.*blocks.{150 * lanes}"):
        dunlin.train(name, DIGITS, **arguments)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "batch = ")
        dunlin.train(name, DIGITS, blocks=150 * lanes, **arguments)


def test_nmf_stays_at_a_custom_optimum():
    expected = decomposition.NMF(4, tol=1e-7, max_iter=5000, random_state=0)
    W = expected.fit_transform(DIGITS)
    found = NMF("auto", init="custom").fit(DIGITS, W=W, H=expected.components_)
    np.testing.assert_allclose(found.components_, expected.components_, atol=1e-2)


@pytest.mark.filterwarnings("error")
def test_lda_honors_its_stopping_arguments():
    def fit(**arguments):
        return LatentDirichletAllocation(3, max_iter=9, evaluate_every=3, random_state=0, **arguments).fit(DIGITS)

    with pytest.warns(ConvergenceWarning, match="LatentDirichletAllocation has not converged after max_iter=9"):
        fit(perp_tol=1e-9)
    full = fit(perp_tol=0)
    assert fit(perp_tol=1e3).n_iter_ < full.n_iter_ == 9
    one_round = fit(perp_tol=0, max_doc_update_iter=1).components_
    np.testing.assert_array_equal(fit(perp_tol=0, mean_change_tol=1e6).components_, one_round)
    assert not np.allclose(one_round, full.components_)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("kind", [cluster.KMeans, decomposition.NMF, decomposition.LatentDirichletAllocation])
def test_every_scikit_learn_argument_is_accepted(kind):
    estimator = getattr(dunlin.sklearn, kind.__name__)(**kind(3, random_state=0).get_params())
    assert estimator.fit_transform(DIGITS).shape == (len(DIGITS), 3)


@pytest.mark.parametrize(
    ("estimator", "message"),
    [
        (KMeans(3, init=DIGITS[:2]), r"init has shape \(2, 64\)"),
        (KMeans(algorithm="fast"), "'algorithm' parameter"),
        (NMF(3, solver="mu", beta_loss="kullback-leibler"), "beta_loss='kullback-leibler' is not supported"),
        (NMF(3, init="custom"), "requires H"),
        (NMF(65), "n_components=65"),
        (LatentDirichletAllocation(learning_method="online", learning_decay=0.5), "learning_decay=0.5"),
    ],
)
def test_errors_name_scikit_learn_arguments(estimator, message):
    with pytest.raises(ValueError, match=message):
        estimator.fit(DIGITS)
