"""Models on wide sparse data, compared with scikit-learn, NumPy and their unsharded solvers."""

from pathlib import Path

import dunlin
import numpy as np
import pytest
from scipy import sparse
from sklearn.linear_model import ElasticNet, Ridge
from sklearn.metrics import pairwise_distances_argmin_min

ROWS, COLUMNS = 600, 10_000
EPINIONS = Path(__file__).parents[3] / "shared/data/epinions"


def regression():
    """Returns the used columns, the same ones among many empty ones, and the targets."""
    random = np.random.default_rng(0)
    years, sizes = random.integers(1950, 2020, ROWS), random.exponential(size=ROWS).round(2)
    levels = [np.eye(150)[random.zipf(1.3, ROWS) % 150] for _ in range(2)]
    dense = np.column_stack([years, *levels, sizes, np.full(ROWS, 3)])
    y = dense @ np.r_[0.02, random.normal(size=300), 1, 0] + random.normal(0, 0.3, ROWS)
    return dense, spread(dense), y.astype(np.float32).astype(float)


def spread(dense):
    used = sparse.csr_matrix(dense)
    return sparse.csr_matrix((used.data, 31 * used.indices, used.indptr), (len(dense), COLUMNS))


def counts():
    """Returns a matrix in which every column is used, most of them by one or two rows."""
    random = np.random.default_rng(0)
    columns = np.r_[np.arange(COLUMNS), random.zipf(1.2, 20_000) % COLUMNS]
    return sparse.csr_matrix((np.ones(len(columns)), (random.integers(ROWS, size=len(columns)), columns)))


@pytest.mark.parametrize("lanes", [1, 5])
@pytest.mark.parametrize(
    ("settings", "reference"),
    [
        ({"l1_ratio": 0}, Ridge(0.003 * ROWS)),
        ({"l1_ratio": 0, "intercept": False}, Ridge(0.003 * ROWS, fit_intercept=False)),
        ({"l1_ratio": 0.5}, ElasticNet(0.003, tol=1e-10)),
        ({"positive": True}, ElasticNet(0.003, l1_ratio=1, positive=True, tol=1e-10)),
    ],
)
def test_weighted_regression_matches_scikit_learn(settings, reference, lanes):
    dense, X, y = regression()
    weights = np.resize([0.5, 1.5], ROWS)
    settings = {"solver": "cg", "lambda": 0.003, "tolerance": 1e-9, **settings}
    model = dunlin.train("lasso", (X, y, weights), (X[:50], y[:50]), set=settings, lanes=lanes, blocks=2 * lanes)
    expected = reference.fit(dense, y, sample_weight=weights).predict(dense)
    np.testing.assert_allclose(model.predict(X), expected, atol=1e-3)
    errors = (expected - y) ** 2
    assert model.metrics["train_rmse"] ** 2 == pytest.approx(np.average(errors, weights=weights), rel=1e-4)
    assert model.metrics["test_rmse"] ** 2 == pytest.approx(errors[:50].mean(), rel=1e-3)
    assert model.metrics["nonzeros"] == np.count_nonzero(model.table("coefficients"))


def test_a_column_with_a_large_mean_may_be_absent_from_a_lane():
    dense, y = np.c_[[0, 9, 8, 7, 9, 6], [1, 2, 0, 0, 1, 5]].astype(float), np.array([1.0, 4, 2, 2, 5, 3])
    settings = {"l1_ratio": 0, "lambda": 0.5, "standardise": True}
    model = dunlin.train("lasso", (spread(dense), y), set=settings, lanes=6)
    scaled = dense / dense.std(axis=0)
    np.testing.assert_allclose(model.predict(spread(dense)), Ridge(3).fit(scaled, y).predict(scaled), rtol=1e-5)


@pytest.mark.parametrize("l1_ratio", [0, 1])
def test_cross_validation_chooses_the_unsharded_penalty(l1_ratio):
    _, X, y = regression()
    expected, found = (
        dunlin.train("lasso", (X, y), set={"l1_ratio": l1_ratio, "shard_features": is_sharded}, lanes=3)
        for is_sharded in (False, True)
    )
    assert found.reason == "converged"
    # Two neighboring penalties of the lasso tie within the precision of the cross-validation.
    assert 0.74 < found.metrics["lambda"] / expected.metrics["lambda"] < 1.34
    for metric in ("cv_rmse",) if l1_ratio else ("lambda", "cv_rmse", "train_objective"):
        assert found.metrics[metric] == pytest.approx(expected.metrics[metric], rel=1e-3)
    if l1_ratio:
        settings = {"solver": "cg", "lambda": found.metrics["lambda"], "standardise": "numeric"}
        refit = dunlin.train("lasso", (X, y), set={"shard_features": False, **settings}, lanes=3)
        assert found.metrics["train_objective"] == pytest.approx(refit.metrics["train_objective"], rel=1e-5)


def documents():
    """Returns word counts, and targets that depend on a few of the words."""
    X, random = counts(), np.random.default_rng(1)
    y = X[:, 1:31] @ random.normal(size=30) + random.normal(0, 1, ROWS)
    return X, y.astype(np.float32).astype(float)


def objective(model, X, y, penalty):
    return 0.5 * np.mean((model.predict(X) - y) ** 2) + penalty * np.abs(model.table("coefficients")).sum()


@pytest.mark.parametrize("positive", [False, True])
def test_working_sets_reach_the_optimum_and_never_understate_the_gap(positive):
    X, y = documents()
    reference = ElasticNet(0.001, l1_ratio=1, positive=positive, tol=1e-10, max_iter=100_000).fit(X, y)
    optimum = 0.5 * np.mean((reference.predict(X) - y) ** 2) + 0.001 * np.abs(reference.coef_).sum()
    settings = {"solver": "cg", "lambda": 0.001, "positive": positive}
    for epochs in (1, 2):
        with pytest.warns(dunlin.ConvergenceWarning):
            early = dunlin.train("lasso", (X, y), set=settings, lanes=3, epochs=epochs)
        assert early.metrics["train_objective"] == pytest.approx(objective(early, X, y, 0.001), rel=1e-5)
        assert early.metrics["relative_gap"] >= 1 - optimum / early.metrics["train_objective"]
    model = dunlin.train("lasso", (X, y), set=settings, lanes=3)
    assert model.reason == "converged"
    assert objective(model, X, y, 0.001) == pytest.approx(optimum, rel=2e-6)


@pytest.mark.parametrize("settings", [{}, {"l1_ratio": 0.5, "positive": True}])
def test_cross_validation_on_text_needs_fewer_passes_than_unsharded(settings):
    expected, found = (
        dunlin.train("lasso", documents(), set={"shard_features": is_sharded, **settings}, lanes=2)
        for is_sharded in (False, True)
    )
    assert found.reason == "converged"
    assert found.epochs < expected.epochs
    for metric in ("lambda", "cv_rmse", "train_objective"):
        assert found.metrics[metric] == pytest.approx(expected.metrics[metric], rel=1e-3)


def test_regression_starts_from_a_parent():
    _, X, y = regression()
    parent = dunlin.train("lasso", (X, y), set={"solver": "cg", "lambda": 1e-4})
    child = dunlin.train("lasso", (X, y), parent=parent, lanes=3)
    assert child.epochs == 1 < parent.epochs
    np.testing.assert_allclose(child.predict(X), parent.predict(X), rtol=1e-5)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"solver": "multiplicative", "l1": 0.01, "l2": 0.1},
        {"initial": [[1.0] * COLUMNS] + 4 * [[0.0] * COLUMNS]},  # The zero components must be reseeded.
    ],
    ids=["hals", "multiplicative", "reseeded"],
)
def test_nmf_matches_the_unsharded_solver(settings):
    settings = {"components": 5, "tolerance": 0, **settings}
    X, options = counts(), {"lanes": 3, "workers": 2, "blocks": 6, "epochs": 8}
    expected, found = (
        dunlin.train("nmf", X, X[:50], set={"shard_features": is_sharded, **settings}, **options)
        for is_sharded in (False, True)
    )
    assert found.table("components").any(axis=0).all()
    np.testing.assert_allclose(found.table("components"), expected.table("components"), rtol=1e-3, atol=1e-4)
    np.testing.assert_allclose(found.predict(X), expected.predict(X), rtol=1e-3, atol=1e-4)
    assert found.metrics == pytest.approx(expected.metrics, rel=1e-5)


@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize(("epochs", "reason"), [(4, "epochs_used_up"), (50, "converged")])
def test_nmf_reports_the_objective_of_components_that_a_penalty_removes(is_sharded, epochs, reason):
    X, settings = counts(), {"components": 3, "l1": 1000, "shard_features": is_sharded}
    model = dunlin.train("nmf", X, set=settings, lanes=3, workers=2, blocks=6, epochs=epochs)
    components = model.table("components")
    assert (model.reason, components.any()) == (reason, reason != "converged")
    assert model.metrics["train_objective"] * ROWS == pytest.approx((X.data**2).sum() / 2 + 1000 * components.sum())


@pytest.mark.parametrize("settings", [{}, {"trials": 1, "tolerance": 0.5}, {"start": "random"}])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_kmeans_matches_the_unsharded_solver(settings, is_weighted):
    X = counts()
    X.data *= np.random.default_rng(1).uniform(0.5, 1, X.nnz)
    # Identical rows make random centers coincide, which leaves clusters empty.
    X = X[np.r_[: ROWS // 2, [0] * (ROWS // 2)]]
    weights = np.resize([0.5, 1.5], ROWS) if is_weighted else None
    data, options = (X, None, weights) if is_weighted else X, {"lanes": 3, "workers": 2, "blocks": 6}
    expected, found = (
        dunlin.train("kmeans", data, X[:5], set={"clusters": 6, "shard_features": is_sharded, **settings}, **options)
        for is_sharded in (False, True)
    )
    assert found.epochs == expected.epochs > 1
    np.testing.assert_allclose(found.table("centres"), expected.table("centres"), atol=1e-6)
    np.testing.assert_allclose(found.table("sizes"), expected.table("sizes"))
    squares = pairwise_distances_argmin_min(X, found.table("centres").T)[1] ** 2
    assert found.metrics["train_objective"] == pytest.approx(np.average(squares, weights=weights), rel=1e-5)
    assert found.metrics["test_objective"] == pytest.approx(squares[:5].mean(), rel=1e-5)


def test_kmeans_counts_the_distinct_rows():
    with pytest.raises(ValueError, match="only 3 distinct rows"):
        dunlin.train("kmeans", counts()[[0, 1, 2, 2, 1, 0]], set={"clusters": 4}, lanes=3)


@pytest.mark.parametrize("lanes", [1, 2])
def test_kmeans_distances_include_rare_features_beside_large_ones(lanes):
    rows = 4000
    X = sparse.hstack([np.full((rows, 4), 2.0), sparse.eye(rows, COLUMNS)], format="csr")
    model = dunlin.train("kmeans", X, X[:10], set={"clusters": 1}, lanes=lanes)
    for metric in ("train_objective", "test_objective"):
        assert model.metrics[metric] == pytest.approx(1 - 1 / rows, abs=1e-5)


def write_interactions(path, matrix=None):
    """Writes `matrix` or `counts()` as users and items, with each count as that many lines."""
    matrix = sparse.coo_matrix(counts() if matrix is None else matrix)
    lines = np.repeat(np.c_[matrix.row, matrix.col, np.ones(matrix.nnz)], matrix.data.astype(int), axis=0)
    np.savetxt(path, lines, "%d", ",", header="user,item,count", comments="")
    return path


@pytest.mark.parametrize("options", [{}, {"lanes": 1, "workers": 1}, {"blocks": 6}])
@pytest.mark.parametrize("settings", [{"rank": 20}, {"rank": 3, "regularisation": 2, "alpha": 4}])
def test_implicit_matches_the_unsharded_solver(tmp_path, settings, options):
    train, test = write_interactions(tmp_path / "train.csv"), tmp_path / "test.csv"
    test.write_text("user,item,count\n" + "".join(f"{user},{user % 9 + 1},1\n" for user in range(ROWS)))
    options = {"lanes": 3, "workers": 2, "epochs": 3, **options}
    expected, found = (
        dunlin.train("implicit", train, test, set={"shard_features": is_sharded, **settings}, **options)
        for is_sharded in (False, True)
    )
    for table in ("users", "items"):
        np.testing.assert_allclose(found.table(table), expected.table(table), atol=2e-3)
    assert found.metrics["train_objective"] == pytest.approx(expected.metrics["train_objective"], rel=1e-5)
    assert found.metrics["test_ndcg"] == pytest.approx(expected.metrics["test_ndcg"], abs=2e-3)
    assert found.metrics["test_ndcg"] > 0.1


@pytest.mark.parametrize(("is_weighted", "is_sharded"), [(False, True), (True, True), (True, False)])
def test_implicit_solves_its_normal_equations(tmp_path, is_weighted, is_sharded):
    train = write_interactions(tmp_path / "train.csv")
    settings = {"rank": 4, "regularisation": 0.5, "alpha": 2, "cg_steps": 8}
    settings.update(weighted_penalty=is_weighted, shard_features=is_sharded)
    model = dunlin.train("implicit", train, set=settings, lanes=4, epochs=2, out=tmp_path / "run")
    P, Q = (model.table(table).astype(float) for table in ("users", "items"))
    matrix = counts().toarray()
    confidences, preferences = 1 + 2 * matrix, matrix > 0
    user_penalties, item_penalties = (0.5 * preferences.sum(axis)[:, None] ** is_weighted for axis in (1, 0))
    errors = preferences - P @ Q.T
    np.testing.assert_allclose((confidences * errors).T @ P, item_penalties * Q, atol=2e-3)
    objective = (confidences * errors**2).sum() + (user_penalties * P**2).sum() + (item_penalties * Q**2).sum()
    assert model.metrics["train_objective"] == pytest.approx(objective / ROWS, rel=1e-5)

    (seen,) = matrix[0].nonzero()
    user = np.linalg.solve(Q.T * confidences[0] @ Q + user_penalties[0] * np.eye(4), Q[seen].T @ confidences[0, seen])
    best, scores = dunlin.Recommender.load(tmp_path / "run").recommend_for(seen, matrix[0, seen], n=3)
    np.testing.assert_allclose(scores, Q[best] @ user, rtol=1e-3)


def test_implicit_warns_if_a_weighted_penalty_leaves_the_users_random():
    with pytest.warns(RuntimeWarning, match="the first epoch leaves the users random"):
        dunlin.train("implicit", "sample:ratings", set={"weighted_penalty": True, "regularisation": 0.1}, epochs=1)


@pytest.mark.skipif(not EPINIONS.is_dir(), reason=f"{EPINIONS} is absent")
@pytest.mark.filterwarnings("ignore::dunlin.DataWarning")
def test_implicit_with_a_weighted_penalty_ranks_well_after_three_epochs():
    train, test = (str(EPINIONS / f"ratings.fold{folds}.tsv.gz") for folds in ("[2-5]", "1"))
    settings = {"rank": 10, "regularisation": 0.1, "weighted_penalty": True}
    model = dunlin.train("implicit", train, test, set=settings, lanes=2, epochs=3)
    assert model.metrics["test_ndcg"] > 0.018  # MLlib reaches this in two iterations.


@pytest.mark.filterwarnings("error")
def test_implicit_counts_the_pairs_of_all_workers(tmp_path):
    """A worker's own pairs alone would give a mean count that draws a warning."""
    train = write_interactions(tmp_path / "train.csv")
    model = dunlin.train("implicit", train, set={"rank": 2, "alpha": 40}, workers=4, epochs=1)
    assert model.table("pairs").item() == counts().nnz


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("density", ["per_item", "pairs"])
def test_automatic_penalty_of_implicit_matches_its_formula(tmp_path, density, is_sharded):
    matrix = np.vstack([counts().toarray(), np.tile(np.eye(2, COLUMNS), (1000, 1))])  # Visitors with one click.
    users, confidences, preferences = (matrix > 0).sum(axis=0), 1 + 3 * matrix, matrix > 0
    pairs, rows = users.sum(), len(matrix)
    penalty = 2 * min(np.sqrt(pairs / rows) + np.sqrt(pairs / COLUMNS), pairs / np.sqrt(rows * COLUMNS) / 4)
    excess_variance = np.average(users * (1 - users / rows), weights=users) - users.mean()
    per_user = 0
    if density == "per_item":
        penalty *= 3
        per_user = (4 * excess_variance / penalty - penalty) / np.average(users, weights=users)
        assert per_user * users.max() > 0.2 * penalty
    item_penalties = (penalty + per_user * users)[:, None]

    settings = {"rank": 4, "alpha": 3, "cg_steps": 8, "density": density, "shard_features": is_sharded}
    train = write_interactions(tmp_path / "train.csv", matrix)
    model = dunlin.train("implicit", train, set=settings, lanes=3, workers=2, epochs=2)
    P, Q = (model.table(table).astype(float) for table in ("users", "items"))
    errors = preferences - P @ Q.T
    np.testing.assert_allclose((confidences * errors).T @ P, item_penalties * Q, rtol=1e-4, atol=2e-3)
    objective = (confidences * errors**2).sum() + penalty * (P**2).sum() + (item_penalties * Q**2).sum()
    assert model.metrics["train_objective"] == pytest.approx(objective / rows, rel=1e-5)


@pytest.mark.filterwarnings("ignore:the mean count")
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("count", [1e18, 1e30])
def test_implicit_fails_if_a_count_overflows(tmp_path, is_sharded, count):
    train = write_interactions(tmp_path / "train.csv")
    train.write_text(train.read_text() + f"7,{COLUMNS},{count}\n")
    settings = {"shard_features": is_sharded, "rank": 4, "regularisation": 5, "cg_steps": 3}
    with pytest.raises(RuntimeError, match="not finite; if the counts are very large"):
        dunlin.train("implicit", train, set=settings, lanes=3, epochs=2)
