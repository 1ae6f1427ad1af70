"""Recommenders that are trained with the CLI and used from Python, and ratings given as tables."""

import json
import pickle
import subprocess
import sys
from pathlib import Path

import dunlin
import numpy as np
import pandas as pd
import pytest
from test_tables import cli, cli_predictions


@pytest.fixture
def ratings(tmp_path, monkeypatch):
    """Returns ratings with integer IDs, which are also written to ratings.csv."""
    monkeypatch.chdir(tmp_path)
    users, items = np.random.default_rng(2).integers(5, 60, (2, 900))
    df = pd.DataFrame({"userId": users, "movieId": 3 * items, "rating": 1 + (users + items) % 5})
    df.to_csv("ratings.csv", index=False)
    return df


def train(model):
    cli("train", model, "--train=ratings.csv", "--set=rank=6", "--epochs=4", "--out=run")


def assert_matches_cli(ranking, *arguments):
    lists = [json.loads(line)["items"] for line in cli("recommend", "run", "--json", *arguments).splitlines()]
    items, scores = map(np.atleast_2d, ranking)
    assert items.tolist() == [[int(entry["item"]) for entry in row] for row in lists]
    np.testing.assert_array_equal(scores, np.float32([[entry["score"] for entry in row] for row in lists]))


@pytest.mark.parametrize("model", ["mf", "implicit"])
def test_run_directory_recommends_like_the_cli(ratings, model):
    train(model)
    dunlin.Recommender.load("run").save("copy")
    Path("new.csv").write_text("userId,movieId,rating\n999,15,5\n999,18,1\n999,15,2\n")
    for recommender in map(dunlin.Recommender.load, ["run", "copy"]):
        assert_matches_cli(recommender.recommend(np.unique(ratings.userId)), "--all")
        assert_matches_cli(recommender.recommend("7", exclude_seen=False), 7, "--include-seen")
        assert_matches_cli(recommender.similar(15), "--similar=15")
        assert_matches_cli(recommender.recommend_for([15, 18, 15], [5, 1, 2]), "--new=new.csv")
        assert not set(recommender.recommend(7, n=99)[0]) & set(ratings.movieId[ratings.userId == 7])


@pytest.mark.parametrize("model", ["mf", "implicit"])
def test_run_directory_evaluates_like_the_cli(ratings, model):
    ratings[:700].to_csv("ratings.csv", index=False)
    ratings[700:].to_csv("test.csv", index=False)
    train(model)
    expected = json.loads(cli("eval", "run", "test.csv", "--json"))["metrics"]
    for data in (ratings[700:], tuple(column[700:] for _, column in ratings.items())):
        assert dunlin.load("run").evaluate(data) == pytest.approx(expected)


def peak_memory(*arguments):
    """Returns the peak memory of the CLI. A process inherits its parent's peak, so a small one starts it."""
    source = "import resource as r, subprocess as s, sys; s.run(sys.argv[1:], check=True, stdout=s.DEVNULL)\n"
    source += "print(r.getrusage(r.RUSAGE_CHILDREN).ru_maxrss)"
    return int(subprocess.check_output([sys.executable, "-c", source, "dunlin", *arguments], timeout=120))


def test_a_long_list_takes_as_little_memory_in_json_as_in_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    items = np.arange(200_000)
    pd.DataFrame({"user": items % 100, "item": items, "rating": 1 + items % 5}).to_csv("ratings.csv", index=False)
    train("mf")
    command = ["recommend", "run", "7", f"--n={len(items)}"]
    assert peak_memory(*command, "--json") < 1.3 * peak_memory(*command)


def test_moved_training_file_must_be_named(ratings):
    train("mf")
    Path("ratings.csv").rename("moved.csv")
    with pytest.raises(ValueError, match="seen="):
        dunlin.Recommender.load("run").recommend(7)
    for seen in ("moved.csv", (ratings.userId, ratings.movieId)):
        assert_matches_cli(dunlin.Recommender.load("run", seen=seen).recommend(7), 7, "--seen=moved.csv")


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("id_format", ["{}", "{:05}", "{}.0"])
def test_ids_match_regardless_of_their_type(ratings, id_format):
    ratings.assign(userId=ratings.userId.map(id_format.format)).to_csv("ratings.csv", index=False)
    train("mf")
    model, expected = dunlin.load("run"), cli_predictions("run", "ratings.csv")
    for dtype in (int, float, str, "Int64", "uint64", "category"):
        df = ratings.astype(dtype)
        np.testing.assert_array_equal(model.predict((df.userId, df.movieId)), expected)
        np.testing.assert_array_equal(model.predict(df[["movieId", "userId"]]), expected)
    with pytest.warns(dunlin.DataWarning, match="1 of 2 item IDs were not seen in training, such as 16"):
        model.predict(([7, 8], [15, 16]))


def test_table_trains_like_its_file_and_test_tuples_use_its_ids(ratings):
    train("mf")
    expected, is_test = cli_predictions("run", "ratings.csv"), ratings.userId > 30
    rmse = np.sqrt(np.mean((expected - ratings.rating)[is_test] ** 2))
    test = tuple(column[is_test] for _, column in ratings.items())
    renamed = ratings.set_axis(["a", "b", "c"], axis=1).iloc[:, ::-1]
    for data, columns in [("ratings.csv", None), (renamed, {"user": "a", "item": "b", "rating": "c"})]:
        model = dunlin.train("mf", data, test, columns=columns, set={"rank": 6}, epochs=4)
        np.testing.assert_array_equal(model.predict(data), expected)
        assert model.metrics["test_rmse"] == pytest.approx(rmse, rel=1e-5)


@pytest.mark.filterwarnings("error")
def test_sorting_a_file_by_rating_does_not_bias_mf(tmp_path):
    random = np.random.default_rng(0)
    users, items, values = (random.integers(bound, size=120_000) for bound in (100, 100_000, 5))
    table = pd.DataFrame({"user": users, "item": [f"i{item}" for item in items], "rating": 1 + values})
    train, test = table[:110_000], table[110_000:]
    test = test[test["item"].isin(train["item"])]
    for name, rows in {"shuffled": train, "sorted": train.sort_values("rating"), "test": test}.items():
        rows.to_csv(tmp_path / f"{name}.csv", index=False)

    def rmse(name, lanes):
        return dunlin.train("mf", tmp_path / f"{name}.csv", tmp_path / "test.csv", lanes=lanes).metrics["test_rmse"]

    assert rmse("sorted", 1) == pytest.approx(rmse("shuffled", 1), rel=0.005)
    assert rmse("shuffled", 3) == pytest.approx(rmse("shuffled", 1), rel=0.005)
    with pytest.warns(RuntimeWarning, match="the ratings depend on the order of the items"):
        rmse("sorted", 3)


@pytest.mark.parametrize(("penalty", "warns"), [(0.01, True), (15, False)])
def test_implicit_warns_if_it_ranks_worse_than_popularity(tmp_path, penalty, warns):
    random = np.random.default_rng(0)
    tastes, popularity = np.arange(1000) % 2, 1 / np.arange(1, 101)
    items = [100 * taste + random.choice(100, 10, replace=False, p=popularity / popularity.sum()) for taste in tastes]
    pairs = pd.DataFrame({"user": np.repeat(range(1000), 10), "item": np.concatenate(items)})
    pairs.to_csv(tmp_path / "pairs.csv", index=False)
    command = ["dunlin", "train", "implicit", "--train=pairs.csv", "--validation=0.2", "--out=run", "--quiet"]
    run = subprocess.run([*command, f"--set=regularisation={penalty}"], cwd=tmp_path, capture_output=True, check=True)
    assert (b"for a baseline that recommends the items with the most users" in run.stderr) == warns


@pytest.mark.filterwarnings("ignore:.*not seen in training")
def test_default_implicit_recommends_bestsellers_to_short_baskets():
    random, popularity = np.random.default_rng(0), 1 / np.arange(1, 2001)
    items = random.choice(2000, 60_000, p=popularity / popularity.sum())
    pairs = pd.DataFrame({"user": np.arange(60_000) // 8, "item": items}).drop_duplicates()
    test = pairs.groupby("user").tail(1)
    train = pairs.drop(test.index)
    seen = train.groupby("user")["item"].agg(set)
    bestsellers = [[item for item in range(20) if item not in seen[user]][:10] for user in test["user"]]
    expected = np.mean([item in top for item, top in zip(test["item"], bestsellers, strict=True)])
    assert dunlin.train("implicit", train, test).metrics["test_recall"] > 0.8 * expected
    assert dunlin.train("implicit", train, test, set={"density": "pairs"}).metrics["test_recall"] < 0.5 * expected


def test_one_bestseller_does_not_erase_the_niches_of_implicit():
    random, users = np.random.default_rng(0), np.arange(60_000) // 6
    niches = pd.DataFrame({"user": users, "item": 1 + 40 * (users % 30) + random.integers(40, size=len(users))})
    niches = niches.drop_duplicates()
    test = niches.groupby("user").tail(1)
    train = pd.concat([niches.drop(test.index), pd.DataFrame({"user": range(0, 10_000, 2), "item": 0})])
    assert dunlin.train("implicit", train, test).metrics["test_recall"] > 0.23  # Nine of 35 unseen items give 0.26.


@pytest.mark.parametrize("workers", [1, 2])
def test_ranking_metrics_describe_the_recommendations_despite_validation(ratings, workers):
    pairs = ratings.iloc[:, :2].drop_duplicates()
    train, test = pairs[:600], pairs[600:]
    model = dunlin.train("implicit", train, test, validation=0.3, workers=workers)
    model.save("run")
    recommender = dunlin.Recommender.load("run", seen=(train["userId"], train["movieId"]))
    relevant = test.groupby("userId")["movieId"].agg(set)
    hits = [len(items & {int(item) for item in recommender.recommend(user)[0]}) for user, items in relevant.items()]
    for metrics in (model.metrics, model.evaluate(test)):
        assert metrics["test_precision"] == pytest.approx(np.mean(hits) / 10)


@pytest.mark.filterwarnings("error")
def test_ids_in_a_table_may_contain_separators():
    df = pd.DataFrame({"user": [" a", "b ", "#c"], "item": ["x;1;2;3", "y;1;2;3", "z;2;3;4"], "rating": [1, 3, 5]})
    assert dunlin.train("mf", df).predict((df.user, df.item)).argsort().tolist() == [0, 1, 2]


def test_empty_row_is_not_skipped_in_prediction(ratings):
    model = dunlin.train("mf", ratings, epochs=1)
    with pytest.raises(ValueError, match="row"):
        model.predict(pd.DataFrame({"userId": [7, None, 8], "movieId": [15, None, 18]}))


def test_missing_id_is_an_error_unless_its_row_is_dropped():
    data = (["a", None, "b"], [1, 2, 3], [5, 4, 3])
    with pytest.raises(ValueError, match="row 1: the user ID is missing"):
        dunlin.train("mf", data)
    with pytest.warns(dunlin.DataWarning):
        assert len(dunlin.train("mf", data, missing="drop").table("items")) == 2


@pytest.mark.parametrize("stored", ["saved", "pickled"])
def test_a_released_implicit_recommender_ranks_by_exact_scores(stored):
    """Covers the saved and pickled implicit recommenders, whose comparison with released results ./check skips."""
    golden = Path(__file__).parents[3] / "shared/golden-83c3f0b"
    if not golden.is_dir():
        pytest.skip("../shared/golden-83c3f0b is absent")
    expected = json.loads((golden / "expected/python.json").read_text())[f"clicks: {stored}"]
    path = golden / "python/clicks"
    loaded = (
        dunlin.Recommender.load(path) if stored == "saved" else pickle.loads(path.with_suffix(".pickle").read_bytes())
    )
    items, scores = loaded.recommend("u1", n=2)
    model, ids = dunlin.load(path), np.load(path / "recommender.npz")
    exact = model.table("items").astype(float) @ model.table("users")[list(ids["users"]).index("u1")].astype(float)
    assert list(items) == sorted(expected["recommend"][0], key=lambda item: -exact[list(ids["items"]).index(item)])
    assert scores == pytest.approx(expected["recommend"][1], rel=1e-4)
    assert loaded.similar(103, n=2)[1] == pytest.approx(expected["similar"], rel=1e-4)
    assert loaded.recommend_for([101, 104], n=2)[1] == pytest.approx(expected["new"], rel=1e-4)
    pairs = [(f"u{u}", 100 + i) for u in range(12) for i in range(14) if (u * u + 3 * i + u * i * i) % 7 < 4]
    assert loaded.predict(*zip(*pairs[:5], strict=True)) == pytest.approx(expected["predict"], rel=1e-4)
    assert loaded.factors == expected["factors"]
