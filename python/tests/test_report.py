"""Compares `Model.report`, `dunlin eval` and the evaluation in a run directory with scikit-learn's metrics."""

import json
import pickle
import subprocess

import dunlin
import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn import cluster, datasets, metrics


@pytest.fixture
def cli(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda line: subprocess.check_output(["dunlin", *line.split()], text=True, timeout=120)


def class_metrics(y, predicted, scores, classes, weights):
    """Return scikit-learn's metrics, given one column of `scores` per class."""
    ranked = [index for index, label in enumerate(classes) if label in y][len(classes) == 2 :]
    average = {"average": "binary", "pos_label": classes[1]} if len(classes) == 2 else {"average": "macro"}
    one_vs_rest = {"auc": metrics.roc_auc_score, "average_precision": metrics.average_precision_score}
    return {
        "accuracy": metrics.accuracy_score(y, predicted, sample_weight=weights),
        "balanced_accuracy": metrics.balanced_accuracy_score(y, predicted, sample_weight=weights),
        "f1": metrics.f1_score(y, predicted, sample_weight=weights, **average),
        **{
            name: np.mean([metric(y == classes[index], scores[:, index], sample_weight=weights) for index in ranked])
            for name, metric in one_vs_rest.items()
        },
    }


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize(
    ("name", "classes"), [("logistic", 2), ("svm", 2), ("svm", 4), ("softmax", 4), ("ds-softmax", 4), ("mlp", 4)]
)
def test_classifiers_match_scikit_learn(name, classes, is_weighted):
    X, y = datasets.load_digits(return_X_y=True)
    # Three coarse features give many errors and tied scores.
    X, y = X[:, [20, 28, 43]] // 6, y % classes
    model = dunlin.train(name, (X[:1000], y[:1000]), epochs=10)
    X, y = X[1000:], y[1000:]
    if classes > 2:
        y[y == 1] = 7  # One class is absent from the test data, and another from the training data.
    weights = np.random.default_rng(0).integers(0, 9, len(y)) / 4 if is_weighted else None
    report = model.report((X, y, weights) if is_weighted else (X, y))

    scores = model.predict(X)
    scores = np.column_stack([-scores, scores]) if scores.ndim == 1 else scores
    predicted, labels = scores.argmax(axis=1), [*range(classes), *([7] if classes > 2 else [])]
    prior = np.array([np.sum((y == label) * (1 if weights is None else weights)) for label in range(classes)])
    majority = np.full(len(y), prior.argmax())
    expected = class_metrics(y, predicted, scores, range(classes), weights)
    baseline = class_metrics(y, majority, np.zeros_like(scores), range(classes), weights)
    if name != "svm":
        known = {"sample_weight": None if weights is None else weights[y != 7], "labels": range(classes)}
        expected["log_loss"] = metrics.log_loss(y[y != 7], scores[y != 7], **known)
        baseline["log_loss"] = metrics.log_loss(y[y != 7], [prior / prior.sum()] * np.sum(y != 7), **known)
    assert report.metrics == pytest.approx(expected, rel=1e-6)
    assert report.baseline == pytest.approx(baseline, rel=1e-6)
    assert report.confusion == pytest.approx(
        metrics.confusion_matrix(y, predicted, sample_weight=weights, labels=labels)
    )
    per_class = metrics.precision_recall_fscore_support(
        y, predicted, sample_weight=weights, labels=labels, zero_division=np.nan
    )
    found = [[row[key] for row in report.classes] for key in ("precision", "recall", "f1", "support")]
    np.testing.assert_allclose(np.array(found, dtype=float), per_class)


@pytest.mark.filterwarnings("ignore:The y_pr")
def test_the_log_loss_of_an_outlier_is_clipped_as_in_scikit_learn():
    X, y = datasets.load_iris(return_X_y=True)
    model = dunlin.train("softmax", (X, y))
    X[0, 2] = 1e4
    expected = metrics.log_loss(y, model.predict(X).astype(float))
    assert model.report((X, y)).metrics["log_loss"] == pytest.approx(expected, rel=1e-5)


def test_eval_uses_or_rejects_another_label_or_weight(tmp_path):
    X, y = datasets.load_iris(return_X_y=True)
    columns = {"a": X[:, 0], "b": X[:, 2], "y": y, "shifted": (y + 1) % 3, "w": 1 + 9 * (y == 1)}
    np.savetxt(
        tmp_path / "t.csv", np.column_stack([*columns.values()]), "%g", ",", header=",".join(columns), comments=""
    )
    model = dunlin.train("softmax", tmp_path / "t.csv", label="2", ignore=["shifted", "w"])
    model.save(tmp_path / "run")
    predicted = model.predict(tmp_path / "t.csv").argmax(axis=1)

    def evaluate(*options):
        command = ["dunlin", "eval", "run", "t.csv", "--json", *options]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    for options, labels, weights in [
        ([], y, None),
        (["--label=shifted"], columns["shifted"], None),
        (["--label=3"], columns["shifted"], None),
        (["--weight=w"], y, columns["w"]),
    ]:
        accuracy = json.loads(evaluate(*options).stdout)["metrics"]["test_accuracy"]
        assert accuracy == pytest.approx(metrics.accuracy_score(labels, predicted, sample_weight=weights))
    for option in ("--label", "--weight"):
        assert 'unknown column "z"' in evaluate(option, "z").stderr
        assert "already uses this column" in evaluate(option, "b").stderr


def test_undefined_metrics_are_omitted():
    X, y = datasets.load_breast_cancer(return_X_y=True)
    report = dunlin.train("logistic", (X, y)).report((X[y == 1], y[y == 1]))
    assert "auc" not in report.metrics
    assert report.classes[0]["recall"] is None
    assert report.baseline["accuracy"] == 1
    assert "r2" not in dunlin.train("lasso", (X, y * 1.0)).report((X[:5], np.ones(5))).metrics


@pytest.mark.parametrize("origin", [0, 1.7e9])
def test_regression_matches_scikit_learn(origin):
    X, y = datasets.load_diabetes(return_X_y=True)
    y, weights = y + origin, np.random.default_rng(0).integers(0, 9, 142) / 4
    model = dunlin.train("lasso", (X[:300], y[:300]))
    report = model.report((X[300:], y[300:], weights))
    functions = {"rmse": metrics.root_mean_squared_error, "mae": metrics.mean_absolute_error, "r2": metrics.r2_score}
    for found, predicted in [(report.metrics, model.predict(X[300:])), (report.baseline, [y[:300].mean()] * 142)]:
        expected = {name: function(y[300:], predicted, sample_weight=weights) for name, function in functions.items()}
        assert found == pytest.approx(expected, rel=1e-5, abs=1e-6)


def assert_same_evaluation(found, expected):
    assert (found["rows"], found["baseline"]) == (expected["rows"], expected["baseline"])
    for key in ("metrics", "classes"):
        pd.testing.assert_frame_equal(pd.DataFrame(found[key]), pd.DataFrame(expected[key]), rtol=1e-6, check_like=True)
    np.testing.assert_allclose(found["confusion"], expected["confusion"])


@pytest.mark.parametrize(
    "flags",
    [
        "logistic --weight w --lanes 3 --workers 3 --cluster processes",
        "logistic --weight w --lanes 2 --workers 2 --set solver=pcg --set c=0.001 --cluster processes",
        "logistic --weight w --lanes 2 --workers 2 --set solver=pcg --set c=0.001 --keep best",
        "svm --weight w --lanes 2 --workers 2 --memory 50MB",
        "mlp --weight w --lanes 2 --workers 2 --set hidden=8 --set rate=0.3 --keep best --cluster processes",
        "mlp --weight w --lanes 2 --workers 2 --set hidden=8 --set average=0.9 --strategy gossip",
        "ds-softmax --ignore w",
    ],
)
def test_a_run_stores_the_evaluation_of_its_saved_model(cli, tmp_path, flags):
    X, y = datasets.load_breast_cancer(return_X_y=True)
    table = pd.DataFrame(X[:, :4] / X[:, :4].std(axis=0), columns=list("abcd"))
    table = table.assign(w=1 + np.arange(len(y)) % 3, tumor=np.where(y, "benign", "malignant"))
    table[::2].to_csv("train.csv", index=False)
    table[1::2].to_csv("test.csv", index=False)
    cli(f"train {flags} --train train.csv --test test.csv --label tumor --validation 0.2 --epochs 8 --out run --quiet")

    stored, printed = (
        json.loads((tmp_path / "run/evaluation.json").read_text()),
        cli("eval run test.csv --json --report"),
    )
    assert_same_evaluation(stored["test"], json.loads(printed)["evaluation"])
    assert stored["validation"]["rows"] == 57
    assert cli("eval run test.csv --json --report --memory 1MB --workers 2") == printed
    assert str(dunlin.load("run").report("test.csv")) in cli("eval run test.csv")


@pytest.mark.parametrize(
    "flags", ["", "--workers 2 --strategy bsp --cluster processes", "--workers 2 --strategy bsp --keep best"]
)
def test_ratings_are_evaluated_like_targets(cli, tmp_path, flags):
    data = "--train sample:ratings --test sample:ratings-test"
    outcome = json.loads(cli(f"train mf {data} --epochs 3 --out run --json {flags}"))
    evaluation = json.loads(cli("eval run sample:ratings-test --json --report"))["evaluation"]
    assert evaluation["metrics"][0]["value"] == pytest.approx(outcome["metrics"]["test_rmse"], rel=1e-5)
    assert_same_evaluation(json.loads((tmp_path / "run/evaluation.json").read_text())["test"], evaluation)


@pytest.mark.parametrize("form", ["dense", "sparse", "weighted", "far from the origin"])
def test_the_baseline_of_kmeans_is_one_cluster(form):
    X = datasets.load_digits().data + (1e4 if form == "far from the origin" else 0)
    weights = 1.0 + np.arange(len(X)) % 3 * (form == "weighted")

    def data(rows):
        features = sparse.csr_array(X[rows]) if form == "sparse" else X[rows]
        return (features, None, weights[rows]) if form == "weighted" else features

    train, test = slice(1000), slice(1000, None)
    model = dunlin.train("kmeans", data(train), set={"clusters": 5}, epochs=100)
    report = model.report(data(test))
    one = cluster.KMeans(1).fit(X[train], sample_weight=weights[train])
    expected = -one.score(X[test], sample_weight=weights[test]) / weights[test].sum()
    assert report.baseline == pytest.approx({"objective": expected}, rel=1e-5)
    assert (report.rows, report.metrics) == (797, {"objective": model.evaluate(data(test))["test_objective"]})


@pytest.mark.filterwarnings("ignore::dunlin.ConvergenceWarning")
@pytest.mark.parametrize("name", ["lda", "lda-vb"])
def test_the_baseline_of_a_topic_model_is_the_unigram_model(name):
    counts = np.random.default_rng(0).poisson(np.linspace(0.1, 3, 12), (40, 12))
    counts[:, 0] = 0
    model = dunlin.train(name, counts, set={"topics": 3, "beta": 0.5}, epochs=3)
    smoothed = counts.sum(axis=0) + 0.5
    # If the documents repeat one word, the result does not depend on which of their tokens are held out.
    for word, expected in enumerate(np.log(smoothed / smoothed.sum())):
        report = model.report(np.eye(12)[[word] * 5] * 20)
        assert (report.rows, report.baseline) == (5, pytest.approx({"loglik_per_token": expected}, rel=1e-4))
    one_topic = dunlin.train(name, counts, set={"topics": 1, "beta": 0.5}, epochs=3).report(counts)
    assert model.report(counts).baseline == pytest.approx(one_topic.metrics, rel=1e-4)


@pytest.mark.parametrize(("name", "settings"), [("nmf", {"components": 4}), ("sparse-coding", {"atoms": 4})])
def test_the_baseline_of_a_factorization_is_zero(name, settings):
    X = datasets.load_digits().data
    report = dunlin.train(name, X[:300], set=settings, epochs=3).report(X[300:400])
    assert report.baseline == pytest.approx({"objective": 0.5 * np.mean(np.sum(X[300:400] ** 2, axis=1))})
    assert report.metrics["objective"] < report.baseline["objective"]


def test_the_baseline_of_dml_calls_every_pair_similar():
    X, y = datasets.load_iris(return_X_y=True)
    order = np.random.default_rng(0).permutation(150)
    X, y = X[order], y[order]
    model = dunlin.train("dml", (X, y), set={"source": "adjacent", "lambda": 2, "margin": 1.5}, epochs=2)
    report, similar = model.report((X, y)), np.mean(y[::2] == y[1::2])
    assert report.rows == 75
    assert report.baseline == pytest.approx({"pair_loss": 3 * (1 - similar), "pair_accuracy": similar})


def test_the_baseline_of_implicit_recommends_popular_items(cli):
    random = np.random.default_rng(0)
    # There are several blocks of users, repeated pairs, and test pairs that are also training pairs.
    train, test = (np.c_[random.integers(0, 1100, n), (30 * random.random(n) ** 2).astype(int)] for n in (12000, 900))
    for name, pairs in {"train": train, "test": test}.items():
        np.savetxt(f"{name}.tsv", pairs, "%d", "\t")
    cli("train implicit --train train.tsv --set rank=4 --set k=5 --epochs 2 --out run --quiet")
    seen, relevant = np.zeros((2, 1100, 30), bool)
    seen[tuple(train.T)], relevant[tuple(test.T)] = True, True
    relevant &= ~seen
    ranks = np.argsort(np.argsort(-seen.sum(axis=0), kind="stable"))
    has_test = relevant.any(axis=1) & seen.any(axis=1)
    scores, relevant = np.where(seen, -99, -ranks)[has_test], relevant[has_test]
    hits, counts = np.take_along_axis(relevant, np.argsort(-scores)[:, :5], axis=1), relevant.sum(axis=1)
    expected = {
        "precision": hits.mean(),
        "recall": np.mean(hits.sum(axis=1) / counts),
        "ndcg": metrics.ndcg_score(relevant, scores, k=5),
        "map": np.mean((hits * hits.cumsum(axis=1) / np.arange(1, 6)).sum(axis=1) / np.minimum(counts, 5)),
    }
    printed = json.loads(cli("eval run test.tsv --json --report"))
    assert {score["name"]: score["baseline"] for score in printed["evaluation"]["metrics"]} == pytest.approx(expected)
    assert {f"test_{score['name']}": score["value"] for score in printed["evaluation"]["metrics"]} == printed["metrics"]
    for model in (
        dunlin.load("run"),
        dunlin.train("implicit", "train.tsv", set={"k": 5}, epochs=1, workers=2, lanes=2),
    ):
        assert model.report("test.tsv").baseline == pytest.approx(expected)
    assert json.loads(cli("eval run test.tsv --json --report --include-seen"))["evaluation"] is None


@pytest.mark.parametrize(
    ("flags", "data"),
    [
        ("implicit --set rank=4 --cluster processes", "ratings"),
        ("implicit --set rank=4 --keep best --memory 200MB", "ratings"),
        ("kmeans --set batch=100 --keep best --cluster processes", "digits"),
        ("nmf --set components=4", "digits"),
        ("sparse-coding --set atoms=4 --keep best", "digits"),
        ("lda --set topics=4 --cluster processes", "documents"),
        ("lda --set topics=4 --strategy ssp:2", "documents"),
        ("lda-vb --set topics=4 --keep best", "documents"),
    ],
)
def test_a_run_stores_its_own_metrics_beside_the_baseline(cli, tmp_path, flags, data):
    inputs = f"--train sample:{data} --test sample:{data}-test --validation 0.2"
    outcome = json.loads(cli(f"train {flags} {inputs} --workers 2 --lanes 2 --epochs 3 --out run --json"))
    stored = json.loads((tmp_path / "run/evaluation.json").read_text())
    printed = cli(f"eval run sample:{data}-test --json --report")
    assert_same_evaluation(stored["test"], json.loads(printed)["evaluation"])
    assert cli(f"eval run sample:{data}-test --json --report --memory 50MB --workers 2") == printed
    for score, test_score in zip(stored["validation"]["metrics"], stored["test"]["metrics"], strict=True):
        assert score["value"] == pytest.approx(outcome["metrics"][f"validation_{score['name']}"])
        assert score["baseline"] != test_score["baseline"]
    assert str(dunlin.load("run").report(f"sample:{data}-test")) in cli(f"eval run sample:{data}-test")


def test_auc_is_exact_if_the_scores_exceed_the_memory_budget(cli):
    data = "synth:softmax?n=40000&columns=6&nonzeros=3&classes=3"
    cli(f"train softmax --train {data} --epochs 3 --out run --quiet")
    assert cli(f"eval run {data} --json --report --memory 600kB --workers 2") == cli(f"eval run {data} --json --report")


def test_summary_names_the_largest_weights(cli):
    X, y = datasets.load_diabetes(return_X_y=True, as_frame=True)
    X = X.rename(columns={"bmi": 'body\t"mass"\x1b[0m'})
    model = dunlin.train("lasso", X.assign(y=y), label="y")
    coefficients = model.table("coefficients")[:, 0]
    order = [index for index in np.argsort(-abs(coefficients)) if coefficients[index]]
    summary = model.summary()
    assert [(row["feature"], row["weight"]) for row in summary["weights"]] == [
        (X.columns[index].replace("\x1b", " "), coefficients[index]) for index in order
    ]
    assert "\t" not in str(summary)
    assert pickle.loads(pickle.dumps(summary)) == summary


def test_summary_shows_clusters_and_topics(cli):
    X = datasets.load_iris().data
    model = dunlin.train("kmeans", X, set={"clusters": 3})
    assert model.summary()["cluster_sizes"] == np.bincount(model.predict(X)[:, 0].astype(int)).tolist()

    cli("train lda --train sample:documents --set topics=4 --epochs 3 --out run --quiet")
    printed, summary = json.loads(cli("eval run sample:documents-test --json --report")), dunlin.load("run").summary()
    assert printed["summary"] == summary
    assert len(summary["topics"]) == 4
