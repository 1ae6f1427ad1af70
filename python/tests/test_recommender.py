"""Tests of `dunlin.Recommender` with explicit ratings and implicit feedback."""

import datetime
import pickle
import resource
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import UUID

import dunlin
import numpy as np
import pandas as pd
import pytest


@pytest.fixture(scope="module")
def ratings() -> Any:
    """Returns ratings from three groups of users, each of which prefers the items of its own group."""
    random = np.random.default_rng(3)
    users, items = random.integers(0, 120, 4000), random.integers(0, 60, 4000)
    scores = np.where(users % 3 == items % 3, 5.0, 2.0) + random.normal(scale=0.2, size=4000)
    return users, np.array([f"film {number}" for number in range(60)])[items], scores


@pytest.fixture(scope="module")
def recommender(ratings: Any) -> Any:
    """Returns a recommender trained on the ratings."""
    return dunlin.Recommender(factors=8).fit(*ratings)


def group_of(titles: Any) -> Any:
    """Returns the group of each film."""
    return np.array([int(title.split()[1]) % 3 for title in np.ravel(titles)]).reshape(np.shape(titles))


def test_recommends_preferred_unseen_items(ratings: Any, recommender: Any) -> None:
    users, items, _ = ratings
    titles, scores = recommender.recommend(7, n=5)
    assert group_of(titles).tolist() == [1] * 5
    assert not set(titles) & set(items[users == 7])
    assert (np.diff(scores) <= 0).all()
    np.testing.assert_allclose(np.clip(scores, None, ratings[2].max()), recommender.predict([7] * 5, titles), rtol=1e-5)
    batch_titles, batch_scores = recommender.recommend([7, 8], n=5)
    np.testing.assert_array_equal(batch_titles[0], titles)
    np.testing.assert_allclose(batch_scores[0], scores, rtol=1e-6)
    assert set(group_of(batch_titles[1])) == {2}


def test_large_n_returns_all_items(ratings: Any, recommender: Any) -> None:
    seen = len(set(ratings[1][ratings[0] == 7]))
    assert len(recommender.recommend(7, n=100)[0]) == 60 - seen
    assert len(recommender.recommend(7, n=100, exclude_seen=False)[0]) == 60
    titles, scores = recommender.recommend([7], n=100)
    assert titles.shape == (1, 60)
    assert np.isinf(scores).sum() == seen


def test_similar_items_are_in_the_same_group(recommender: Any) -> None:
    titles, similarities = recommender.similar("film 10", n=8)
    assert group_of(titles).tolist() == [1] * 8
    assert "film 10" not in titles
    assert 0.5 < similarities[-1] <= similarities[0] <= 1.00001


def test_unknown_users_get_predictions_but_no_recommendations(ratings: Any, recommender: Any) -> None:
    assert abs(recommender.predict([-1], ["film 0"])[0] - ratings[2].mean()) < 1.0
    with pytest.raises(KeyError, match="-1"):
        recommender.recommend(-1)
    with pytest.raises(KeyError, match="Heat"):
        recommender.similar("Heat")
    with pytest.raises(RuntimeError, match="fit"):
        dunlin.Recommender().recommend(1)


def test_save_and_load_preserve_recommendations(recommender: Any, tmp_path: Any) -> None:
    recommender.save(tmp_path / "films")
    loaded = dunlin.Recommender.load(tmp_path / "films")
    assert loaded.factors == 8
    for user in (7, 8):
        for expected, actual in zip(recommender.recommend(user), loaded.recommend(user), strict=True):
            np.testing.assert_array_equal(expected, actual)


@pytest.fixture(scope="module")
def reordered(ratings):
    """Returns a recommender of the same shape, whose users have other indices."""
    users, items, scores = ratings
    return dunlin.Recommender(factors=8).fit(np.where(users == 0, 999, users), items, scores)


def test_a_failed_save_keeps_the_earlier_model(recommender, reordered, tmp_path):
    recommender.save(tmp_path)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4000, limits[1]))  # Only the JSON files are smaller.
    try:
        for model in (reordered, reordered._model):
            with pytest.raises(OSError, match="File too large"):
                model.save(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize(("name", "message"), [("names.json", "damaged"), ("recommender.npz", "does not match")])
def test_a_file_of_another_model_is_rejected(recommender, reordered, tmp_path, name, message):
    recommender.save(tmp_path / "a")
    reordered.save(tmp_path / "b")
    shutil.copy(tmp_path / "b" / name, tmp_path / "a")
    with pytest.raises((RuntimeError, ValueError), match=f"{name}.*{message}"):
        dunlin.Recommender.load(tmp_path / "a")


def test_saving_another_model_removes_the_files_of_a_recommender(recommender, reordered, tmp_path):
    recommender.save(tmp_path)
    dunlin.load(tmp_path).save(tmp_path)
    assert len(list(tmp_path.glob("recommender.*"))) == 2
    reordered._model.save(tmp_path)
    assert not list(tmp_path.glob("recommender.*"))


def test_saving_another_model_removes_the_earlier_exports(recommender, tmp_path):
    recommender.save(tmp_path)
    (tmp_path / "notes.tsv").touch()
    dunlin.train("kmeans", np.eye(4), set={"clusters": 2}).save(tmp_path)
    assert sorted(path.name for path in tmp_path.glob("*.tsv")) == ["centres.tsv", "notes.tsv"]


def test_a_promoted_recommender_keeps_its_seen_items_and_settings(recommender, tmp_path):
    assert dunlin.promote(recommender, tmp_path / "live")["version"] == 1
    assert dunlin.promote(dunlin.load(tmp_path / "live"), tmp_path / "live")["version"] == 1
    loaded = dunlin.Recommender.load(tmp_path / "live")
    assert loaded.epochs == recommender.epochs
    np.testing.assert_array_equal(loaded.recommend(3)[0], recommender.recommend(3)[0])


def test_a_resumed_run_drops_the_recommender_files_of_its_earlier_model(tmp_path):
    (tmp_path / "r.csv").write_text("user,item,rating\na,x,5\na,y,1\nb,x,4\n")
    options = {"train": tmp_path / "r.csv", "out": tmp_path / "run", "resume": True}
    dunlin.train("mf", epochs=1, **options)
    dunlin.Recommender.load(tmp_path / "run").save(tmp_path / "run")
    resumed = dunlin.train("mf", epochs=3, **options)
    assert dunlin.Recommender.load(tmp_path / "run").predict(["b"], ["y"]) == resumed.predict((["b"], ["y"]))


def test_lists_of_the_wrong_length_are_rejected(recommender):
    with pytest.raises(ValueError, match="once for each"):
        recommender.similar(["film 0", "film 1"])
    with pytest.raises(ValueError, match="1 users but 2 items"):
        recommender.evaluate([0], ["film 0", "film 1"])


def test_models_that_differ_only_in_their_ids_are_distinguished(recommender, ratings, tmp_path):
    shifted = dunlin.Recommender(factors=8).fit(ratings[0] + 1000, *ratings[1:])
    for name in ("a", "b"):
        recommender.save(tmp_path / name)
    shifted._model.save(tmp_path / "b")
    assert not list(tmp_path.glob("b/recommender.*"))
    shutil.copytree(tmp_path / "b", tmp_path / "a", dirs_exist_ok=True)
    with pytest.raises(ValueError, match="does not match"):
        dunlin.Recommender.load(tmp_path / "a")


def test_concurrent_saves_and_loads_never_mix_two_models(recommender, reordered, ratings, tmp_path):
    models, pairs = [recommender._model, reordered._model], (ratings[0][:50], ratings[1][:50])
    expected = [model.predict(pairs).tolist() for model in models]
    models[0].save(tmp_path)
    with ThreadPoolExecutor(2) as pool:
        saves = [pool.submit(model.save, tmp_path) for model in models * 20]
        while not all(save.done() for save in saves):
            with suppress(RuntimeError):  # A reader gives up after many replacements in a row.
                assert dunlin.load(tmp_path).predict(pairs).tolist() in expected
    assert [save.exception() for save in saves] == [None] * 40
    assert dunlin.load(tmp_path).predict(pairs).tolist() in expected


@pytest.fixture(scope="module")
def clicks() -> Any:
    """Returns training and test clicks of users who mostly click on the items of their own group."""
    random = np.random.default_rng(4)
    users, items = random.integers(0, 90, 3000), random.integers(0, 60, 3000)
    is_clicked = (users % 3 == items % 3) | (random.random(3000) < 0.05)
    users, items = users[is_clicked], items[is_clicked]
    held_out = random.random(len(users)) < 0.3
    return (users[~held_out], items[~held_out]), (users[held_out], items[held_out])


@pytest.fixture(scope="module")
def implicit_model(clicks: Any) -> Any:
    """Returns a recommender trained on the clicks."""
    return dunlin.Recommender(factors=8, implicit=True).fit(*clicks[0])


def test_implicit_model_trains_without_ratings(clicks: Any, implicit_model: Any) -> None:
    users, items = clicks[0]
    best, scores = implicit_model.recommend(7, n=5)
    assert (best % 3 == 1).all()
    assert not set(best) & set(items[users == 7])
    np.testing.assert_allclose(scores, implicit_model.predict([7] * 5, best), rtol=1e-4)
    with pytest.raises(ValueError, match="implicit=True"):
        dunlin.Recommender().fit(users, items)


def test_new_user_matches_a_known_user_with_the_same_clicks(clicks: Any, implicit_model: Any) -> None:
    users, items = clicks[0]
    best, scores = implicit_model.recommend_for([*items[users == 7], -5], n=5)
    known_best, known_scores = implicit_model.recommend(7, n=5)
    assert (best % 3 == 1).all()
    assert (known_best % 3 == 1).all()
    np.testing.assert_allclose(scores, known_scores, atol=0.1)


def test_new_user_gets_recommendations_from_ratings(ratings: Any, recommender: Any) -> None:
    titles, scores = recommender.recommend_for([f"film {number}" for number in range(9)], [5, 2, 2] * 3, n=6)
    assert group_of(titles).tolist() == [0] * 6
    assert scores[0] > 4
    with pytest.raises(ValueError, match="ratings are required"):
        recommender.recommend_for(["film 1"])


def test_ranking_metrics_match_their_definitions(clicks: Any, implicit_model: Any) -> None:
    (users, items), (new_users, new_items) = clicks
    sums, user_count = np.zeros(4), 0
    for user in range(90):
        relevant = set(new_items[new_users == user]) & set(items) - set(items[users == user])
        if not relevant:
            continue
        hits = [int(item in relevant) for item in implicit_model.recommend(user, n=4)[0]]
        ideal = sum(1 / np.log2(rank + 2) for rank in range(min(4, len(relevant))))
        precisions = [hit * sum(hits[: rank + 1]) / (rank + 1) for rank, hit in enumerate(hits)]
        sums += [
            sum(hits) / 4,
            sum(hits) / len(relevant),
            sum(hit / np.log2(rank + 2) for rank, hit in enumerate(hits)) / ideal,
            sum(precisions) / min(4, len(relevant)),
        ]
        user_count += 1
    metrics = implicit_model.evaluate(new_users, new_items, k=4)
    assert list(metrics) == ["precision", "recall", "ndcg", "map"]
    np.testing.assert_allclose(list(metrics.values()), sums / user_count, rtol=1e-9)
    assert metrics["recall"] > 0.15


def test_save_and_load_preserve_an_implicit_model(implicit_model: Any, tmp_path: Any) -> None:
    implicit_model.save(tmp_path / "clicks")
    loaded = dunlin.Recommender.load(tmp_path / "clicks")
    np.testing.assert_array_equal(loaded.recommend(7)[0], implicit_model.recommend(7)[0])
    np.testing.assert_array_equal(loaded.recommend_for([3, 4])[0], implicit_model.recommend_for([3, 4])[0])


def test_evaluate_matches_the_metrics_from_training(clicks: Any) -> None:
    (users, items), held_out = clicks
    test = (*held_out, np.ones(len(held_out[0])))
    run = dunlin.train("implicit", (users, items, np.ones(len(users))), test=test, set={"rank": 8}, epochs=3)
    metrics = run.evaluate(test)
    assert metrics == pytest.approx({name: run.metrics[name] for name in metrics})
    assert len(metrics) == 4


def split_ratings(ratings: Any) -> tuple[Any, Any]:
    """Returns earlier and later ratings, each of which has users and films that the other lacks."""
    users, items, _ = ratings
    is_later = (users >= 100) | (items == "film 0") | ((users >= 20) & (np.arange(len(users)) % 5 == 0))
    is_later &= (users >= 20) & (items != "film 59")
    is_earlier = ~is_later & (users < 100) & (items != "film 0")
    return tuple(column[is_earlier] for column in ratings), tuple(column[is_later] for column in ratings)


@pytest.mark.parametrize("origin", ["fitted", "pickled", "saved", "run"])
def test_warm_start_adds_users_and_items_like_a_parent(ratings: Any, origin: str, tmp_path: Any) -> None:
    earlier, later = split_ratings(ratings)
    recommender = dunlin.Recommender(factors=8, warm_start=True).fit(*earlier)
    recommender.save(tmp_path / "first")
    if origin == "pickled":
        recommender = pickle.loads(pickle.dumps(recommender))
    elif origin == "saved":
        recommender = dunlin.Recommender.load(tmp_path / "first")
    elif origin == "run":
        dunlin.load(tmp_path / "first").save(tmp_path / "run")
        recommender = dunlin.Recommender.load(tmp_path / "run", seen=earlier)
        recommender.warm_start = True
    absent = [3, 4], ["film 59", "film 59"]
    before = recommender.predict(*absent)
    recommender.epochs = 3
    recommender.fit(*later).save(tmp_path / "second")

    expected = dunlin.train("mf", later, parent=tmp_path / "first", epochs=3)
    users, items = (np.concatenate(columns) for columns in zip(earlier[:2], later[:2], strict=True))
    for model in (recommender, dunlin.Recommender.load(tmp_path / "second")):
        np.testing.assert_array_equal(model.predict(users, items), expected.predict((users, items)))
        np.testing.assert_array_equal(model.predict(*absent), before)
        for user in (3, 50, 110):
            assert set(model.recommend(user, n=99)[0]) == set(items) - set(items[users == user])


def test_warm_start_keeps_the_types_of_ids_and_is_off_by_default() -> None:
    earlier, later = (["a", "a", "b"], ["1", "2", "3"], [5, 1, 3]), (["b", "c"], ["1", "4"], [4, 2])
    recommender = dunlin.Recommender(factors=2, warm_start=True).fit(*earlier).fit(*later)
    assert sorted(recommender.recommend("b")[0]) == ["2", "4"]
    assert sorted(recommender.fit(["c"], [2], [3]).recommend("c")[0]) == ["1", "3"]
    with pytest.raises(KeyError, match="'a'"):
        dunlin.Recommender(factors=2).fit(*earlier).fit(*later).recommend("a")


DAYS = np.array(["2020-01-01", "2020-01-02", "2020-01-03", "2020-01-04"], dtype="M8[D]")


def in_zone(hours: int) -> list[datetime.datetime]:
    zone = datetime.timezone(datetime.timedelta(hours=hours))
    return [datetime.datetime(2020, 1, day, tzinfo=datetime.timezone.utc).astimezone(zone) for day in (1, 2, 3, 4)]


@pytest.mark.parametrize(
    "ids",
    [
        np.array([2, 2**63 + 1, 2**63 + 2], dtype=np.uint64),
        [2, 2**63 + 1, 2**63 + 2],
        [-2, 2**63 + 1, 2**70],
        [0.5, 2**53 + 1, 2**53 + 3],
        DAYS[:3],
        DAYS[:3].astype("M8[us]"),
        DAYS[:3].astype("M8[ns]") + np.timedelta64(1, "ns"),
        np.array([1, 2, 3000], dtype="m8[ns]"),
        DAYS[:3].tolist(),
        in_zone(2)[:3],
        [datetime.timedelta(days=day) for day in range(3)],
        [UUID(int=number) for number in range(3)],
        [Decimal("0.1"), Decimal("0.2"), Decimal(3)],
        np.array([b"a", b"b", b"\xff"], dtype=object),
        np.array(["a", "b", "c"], dtype=object),
    ],
)
def test_save_keeps_the_values_of_ids(ids: Any, tmp_path: Path) -> None:
    recommender = dunlin.Recommender(2).fit(ids, ids, [1, 3, 5])
    recommender.save(tmp_path)
    loaded = dunlin.Recommender.load(tmp_path)
    np.testing.assert_array_equal(loaded.predict(ids, ids), recommender.predict(ids, ids))
    assert sorted(loaded.recommend(ids[1])[0]) == [ids[0], ids[2]]
    assert loaded.recommend(ids[1])[0].dtype.kind in (recommender.recommend(ids[1])[0].dtype.kind, "U")


def test_save_accepts_numpy_settings_and_writes_nothing_if_it_fails(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"factors": np.int64(2), "regularization": np.float32(0.5), "warm_start": np.True_}
    dunlin.Recommender(**settings).fit([1, 2], [1, 2], [1, 5]).save(tmp_path / "numpy")
    loaded = dunlin.Recommender.load(tmp_path / "numpy")
    assert (loaded.factors, loaded.regularization, loaded.warm_start) == (2, 0.5, True)
    with pytest.raises(TypeError, match=r"cannot save the items: the ID Fraction\(1, 3\)"):
        dunlin.Recommender(2).fit([1, 2], [Fraction(1, 3), Fraction(1, 2)], [1, 5]).save(tmp_path / "fractions")
    assert not (tmp_path / "fractions").exists()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (DAYS.astype("M8[us]"), DAYS.astype("M8[ns]")),
        (DAYS.astype("M8[ns]"), DAYS),
        (DAYS, DAYS.astype("M8[s]")),
        (DAYS.tolist(), DAYS.astype("M8[ns]")),
        (DAYS.astype("M8[ns]"), DAYS.astype(str)),
        (np.array(["2020-01-01", "2020-01-02", "9999-12-31"], dtype="M8[D]"), DAYS.astype("M8[ns]")),
        (DAYS - DAYS[0], (DAYS - DAYS[0]).astype("m8[ns]")),
        (in_zone(0), in_zone(2)),
        ([1, 2, 3, 4], [1.0, 2.0, 3.0, 4.0]),
        ([1, 2, 2**53 + 1, 4], np.array([1, 2, 3, 2**63 + 1], dtype=np.uint64)),
    ],
)
def test_warm_start_matches_equal_ids_of_another_type(first: Any, second: Any, tmp_path: Path) -> None:
    recommender = dunlin.Recommender(2, warm_start=True).fit(["ann", "ann", "bo"], first[:3], [1, 2, 5])
    before = recommender.predict(["ann"], first[1:2])
    recommender.fit(["bo", "cleo"], [second[0], second[3]], [4, 2]).save(tmp_path)
    for model in (recommender, dunlin.Recommender.load(tmp_path)):
        assert len(model.recommend("ann", exclude_seen=False)[0]) == 4
        assert model.predict(["ann"], first[1:2]) == before
        for user, unseen in [("ann", [first[2], second[3]]), ("bo", [first[1], second[3]])]:
            expected = [model.predict([user], [item])[0] for item in unseen]
            assert sorted(model.predict([user] * 2, model.recommend(user)[0])) == sorted(expected)


def test_nanoseconds_that_an_earlier_release_saved_as_integers_still_match(tmp_path: Path) -> None:
    times = DAYS.astype("M8[ns]")
    dunlin.Recommender(2, warm_start=True).fit([1, 1, 2], times[:3].astype(np.int64), [1, 2, 5]).save(tmp_path)
    recommender = dunlin.Recommender.load(tmp_path)
    before = recommender.predict([1], times[1:2])
    recommender.fit([2, 3], times[[0, 3]], [4, 2])
    assert recommender.predict([1], times[1:2]) == before
    assert len(recommender.recommend(2)[0]) == 2


def test_warm_start_warns_about_many_epochs_on_few_new_ratings(recwarn: pytest.WarningsRecorder) -> None:
    users, items, ratings = [1, 1, 2, 2, 3], [1, 2, 1, 2, 1], [1, 2, 3, 4, 5]
    recommender = dunlin.Recommender(2, warm_start=True).fit(users, items, ratings).fit(users, items, ratings)
    recommender.epochs = 3
    recommender.fit([3], [2], [4])
    assert not recwarn
    recommender.epochs = 20
    with pytest.warns(UserWarning, match="20 epochs on 2 new ratings alone may overfit them; set epochs=3"):
        recommender.fit([1, 2], [3, 3], [4, 2])


def test_warm_start_errors_use_the_terms_of_fit() -> None:
    recommender = dunlin.Recommender(2, warm_start=True).fit(["the parent", "x"], ["a", "b"], [1, 5])
    with pytest.raises(ValueError, match=r"^warm_start=True: the previous model's ratings range from 1 to 5"):
        recommender.fit(["x"], ["a"], [90])
    with pytest.raises(ValueError, match="warm_start") as error:
        recommender.fit(["a"], ["x"], [3])
    assert str(error.value) == (
        "warm_start=True: the training data has none of the previous model's users and items, such as "
        '"the parent" and "a"; check the order of `users` and `items`, or set warm_start=False'
    )


def test_warm_start_of_implicit_feedback_needs_all_of_it(clicks: Any, tmp_path: Any) -> None:
    users, items = clicks[0]
    recommender = dunlin.Recommender(8, implicit=True, epochs=2, warm_start=True)
    recommender.fit(users[users < 80], items[users < 80]).save(tmp_path)
    before = recommender.recommend(7)
    with pytest.raises(ValueError, match="lacks 80 of the previous model's users"):
        recommender.fit(users[users >= 80], items[users >= 80])
    recommender.factors = 4
    with pytest.raises(ValueError, match="factors=8 and implicit=True"):
        recommender.fit(users, items)
    np.testing.assert_array_equal(recommender.recommend(7), before)

    recommender.factors = 8
    expected = dunlin.train("implicit", (users, items, np.ones(len(users))), parent=tmp_path, epochs=2)
    np.testing.assert_array_equal(recommender.fit(users, items).predict(users, items), expected.predict((users, items)))
    assert set(recommender.recommend(85, n=99)[0]) == set(items) - set(items[users == 85])


def test_warm_start_does_not_hide_that_the_seen_items_are_unknown(ratings: Any, tmp_path: Any) -> None:
    earlier, later = split_ratings(ratings)
    dunlin.train("mf", earlier, epochs=1).save(tmp_path)
    recommender = dunlin.Recommender.load(tmp_path)
    recommender.warm_start = True
    with pytest.raises(ValueError, match="seen="):
        recommender.fit(*later).recommend(50)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("dtype", "limit"), [(np.float32, 2**24), (np.float64, 2**53)])
@pytest.mark.parametrize("is_file", [False, True])
def test_float_ids_that_may_have_been_rounded_are_reported(tmp_path, dtype, limit, is_file):
    def train(largest):
        table = pd.DataFrame({"user": np.array([-0.0, 1.5, largest], dtype), "item": [1, 2, 1], "rating": [3, 4, 5]})
        if not is_file:
            return dunlin.Recommender().fit(table["user"], table["item"], table["rating"])
        table.to_parquet(tmp_path / "ratings.parquet")
        return dunlin.train("mf", tmp_path / "ratings.parquet")

    train(limit - 1)
    with pytest.warns(UserWarning, match=f"user IDs such as {limit} are floating-point"):
        train(limit + 1)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("repeats", [1, 50])
def test_large_counts_suggest_a_smaller_alpha(repeats):
    users, items = np.tile([[0, 0, 1, 2], [0, 1, 1, 2]], repeats)
    counts = np.full(len(users), 200 / repeats)
    with pytest.warns(RuntimeWarning, match="mean count of a pair is 200.*alpha=5e-3"):
        dunlin.Recommender(implicit=True).fit(users, items, counts)
    dunlin.Recommender(implicit=True, alpha=5e-3).fit(users, items, counts)
    dunlin.Recommender(implicit=True, regularization=100).fit(users, items, counts)


@pytest.mark.filterwarnings("error")
def test_repeated_events_suggest_more_conjugate_gradient_steps():
    users, items = np.tile([[0, 0, 1, 2], [0, 1, 1, 2]], 10)
    with pytest.warns(RuntimeWarning, match="mean count of a pair is 10, which 3 .* set cg_steps=17"):
        dunlin.Recommender(implicit=True, alpha=40).fit(users, items)
    dunlin.Recommender(implicit=True, alpha=40).fit(users[:4], items[:4], np.full(4, 10))
