"""Tests of `dunlin.train` and `dunlin.Model`."""

import os
import pickle
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import dunlin
import numpy as np
import pytest
import scipy.sparse


@pytest.fixture(scope="module")
def rows() -> Any:
    """Returns two Gaussian clusters and their labels."""
    random = np.random.default_rng(5)
    labels = random.integers(0, 2, 200)
    return random.normal(size=(200, 5)) + 2.0 * labels[:, None], labels


def test_all_array_types_train_the_same_model(rows: Any) -> None:
    X, y = rows
    X = X.astype(np.float32).astype(np.float64)
    expected = dunlin.train("logistic", (X, y)).table("weights")
    for same in [X.astype(np.float32), np.asfortranarray(X), X.tolist()]:
        np.testing.assert_array_equal(dunlin.train("logistic", (same, y)).table("weights"), expected)
    mostly_zero = np.where(X > 2.5, X, 0.0)
    dense = dunlin.train("logistic", (mostly_zero, y)).table("weights")
    for sparse in [scipy.sparse.csr_matrix(mostly_zero), scipy.sparse.coo_array(mostly_zero)]:
        np.testing.assert_array_equal(dunlin.train("logistic", (sparse, y)).table("weights"), dense)


def test_integer_weights_equal_repeated_rows(rows: Any) -> None:
    X, y = rows
    weights = np.random.default_rng(1).integers(0, 4, len(y))
    text_labels = np.array(["knot", "dunlin"])[y]
    cases: list[tuple[str, Any, dict[str, Any]]] = [
        ("softmax", text_labels, {"class_weight": {"knot": 2}}),
        ("lasso", X[:, 0] + y, {"lambda": 0.1}),
        ("kmeans", None, {"clusters": 1}),
    ]
    for model, labels, settings in cases:
        run = dunlin.train(model, (X, labels, weights), test=(X, labels, weights), set=settings, epochs=200)
        copies = None if labels is None else np.repeat(labels, weights)
        other = dunlin.train(model, (np.repeat(X, weights, axis=0), copies), set=settings, epochs=200)
        np.testing.assert_allclose(run.predict(X), other.predict(X), rtol=1e-3, atol=1e-4)
        metrics = run.evaluate((X, labels, weights))
        assert metrics == pytest.approx({name: run.metrics[name] for name in metrics})
    np.testing.assert_allclose(metrics["test_objective"], run.metrics["train_objective"], rtol=1e-6)
    for data, expected in [
        ((X, y, weights[:3]), "200 rows, but 3 weights"),
        ((X, y, -1.0 - weights), "row 0: weight -"),
        ((X, y, weights, y), "with weights"),
    ]:
        with pytest.raises(ValueError, match=expected):
            dunlin.train("softmax", data)
    with pytest.raises(ValueError, match="does not support sample weights"):
        dunlin.train("nmf", (np.abs(X), None, weights))
    with pytest.raises(ValueError, match="unknown class owl"):
        dunlin.train("softmax", (X, text_labels), set={"class_weight": "owl=2"})


def test_labels_keep_their_names_and_types(rows: Any) -> None:
    X, y = rows
    text_labels = np.array(["knot", "dunlin"])[y]
    run = dunlin.train("softmax", (X, text_labels), test=(X, text_labels))
    assert run.classes.tolist() == ["dunlin", "knot"]
    assert (run.classes[run.predict(X).argmax(axis=1)] == text_labels).mean() == run.metrics["test_accuracy"]
    assert run.evaluate((X[:2], ["owl", "owl"]))["test_unseen_labels"] == 2
    for labels in [y * 7 - 3, (y * 7 - 3).astype(float)]:
        assert dunlin.train("softmax", (X, labels)).classes.tolist() == [-3, 4]


def test_dataframe_column_names_are_saved(rows: Any, tmp_path: Any) -> None:
    pandas = pytest.importorskip("pandas")
    X, y = rows
    run = dunlin.train("softmax", (pandas.DataFrame(X, columns=list("abcde")), y))
    run.save(tmp_path / "model")
    (tmp_path / "new.csv").write_text("e,d,c,b,a\n" + ",".join(str(value) for value in X[0, ::-1]))
    np.testing.assert_allclose(run.predict(str(tmp_path / "new.csv"))[0], run.predict(X[:1])[0], rtol=1e-5)


def test_save_and_pickle_preserve_the_model(rows: Any, tmp_path: Any) -> None:
    X, y = rows
    run = dunlin.train("softmax", (X, y))
    run.save(tmp_path / "model")
    for same in [dunlin.load(tmp_path / "model"), pickle.loads(pickle.dumps(run))]:
        np.testing.assert_array_equal(same.predict(X), run.predict(X))
        assert (same.name, same.settings) == (run.name, run.settings)
    assert pickle.loads(pickle.dumps(run)).metrics == run.metrics


def test_save_rejects_the_run_directory_of_another_model(rows: Any, tmp_path: Any) -> None:
    run = dunlin.train("softmax", rows, out=tmp_path)
    run.save(tmp_path)
    with pytest.raises(ValueError, match="run directory of another model"):
        dunlin.train("softmax", rows, set={"c": 1e-7}).save(tmp_path)
    np.testing.assert_array_equal(dunlin.load(tmp_path).predict(rows[0]), run.predict(rows[0]))


def test_trains_on_word_counts_and_files() -> None:
    counts = np.random.default_rng(1).poisson(0.5, (60, 30))
    run = dunlin.train("lda", counts, set={"topics": 3}, epochs=5)
    assert run.predict(scipy.sparse.csr_matrix(counts)).shape == (60, 3)
    run = dunlin.train("mf", "sample:ratings", test="sample:ratings-test", strategy="rotation", workers=2, epochs=3)
    assert run.metrics["test_rmse"] < 1.1
    assert run.history[-1]["metrics"] == run.metrics
    assert [evaluation["epochs"] for evaluation in run.history] == [1, 2, 3]


def test_callbacks_can_stop_training(rows: Any, capfd: Any) -> None:
    X, seen = rows[0], []

    def stop_at_third_evaluation(evaluation: dict[str, Any]) -> bool:
        seen.append(evaluation["epochs"])
        return len(seen) == 3

    run = dunlin.train("kmeans", X, epochs=50, set={"batch": 50}, callbacks=[stop_at_third_evaluation])
    assert (run.reason, run.epochs, seen) == ("interrupted", 3, [1, 2, 3])
    assert run.predict(X).shape == (200, 2)
    assert capfd.readouterr() == ("", "")
    dunlin.train("kmeans", X, epochs=1, verbose=True)
    assert capfd.readouterr().err.startswith("epoch 1  moved 1  train_objective ")

    def fail(_: Any) -> None:
        raise LookupError("callback failed")

    with pytest.raises(LookupError, match="callback failed"):
        dunlin.train("kmeans", X, epochs=10_000_000, set={"batch": 50}, callbacks=[fail])


def test_sigint_stops_a_long_run(rows: Any) -> None:
    def interrupt(evaluation: dict[str, Any]) -> None:
        if evaluation["epochs"] == 2:
            os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        dunlin.train("kmeans", rows[0], epochs=10_000_000, set={"batch": 50}, callbacks=[interrupt])


def test_concurrent_runs_are_independent(rows: Any) -> None:
    X, runs = rows[0], {}

    def fit(last: Any) -> None:
        runs[last] = dunlin.train(
            "kmeans", X, epochs=30, set={"batch": 50}, callbacks=[lambda entry: entry["epochs"] == last]
        )

    threads = [threading.Thread(target=fit, args=(last,)) for last in (3, 31)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (runs[3].epochs, runs[31].epochs) == (3, 30)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("softmux", np.eye(3)), "did you mean softmax"),
        (("softmax", (np.eye(3), [1, 2])), "3 rows, but 2 labels"),
        (("softmax", (np.eye(3), [1, 1, 1])), "at least two classes"),
        (("softmax", np.eye(3)), "no labels"),
        (("kmeans", [[1.0, np.nan], [1.0, 2.0]]), "row 0, column 1"),
        (("kmeans", [1.0, 2.0]), "expected a two-dimensional array"),
        (("nmf", [[1.0, -1.0], [1.0, 2.0]]), "row 0, column 1: value -1"),
        (("mf", np.eye(3)), "users, items, ratings"),
        (("mf", "nowhere.csv"), "nowhere.csv"),
    ],
)
def test_invalid_input_is_reported(arguments: Any, expected: Any) -> None:
    with pytest.raises((ValueError, OSError), match=expected):
        dunlin.train(*arguments)


def test_evaluation_requires_labels(rows: Any, tmp_path: Path) -> None:
    X, y = rows
    lines = [f"{first},{second},{label}\n" for (first, second), label in zip(X[:, :2], y, strict=True)]
    (tmp_path / "birds.csv").write_text("bill,wing,label\n" + "".join(lines))
    (tmp_path / "new.csv").write_text("bill,wing\n2.0,1.0\n")
    for train, unlabeled in [((X, y), X), (str(tmp_path / "birds.csv"), str(tmp_path / "new.csv"))]:
        run = dunlin.train("softmax", train)
        assert run.predict(unlabeled).shape[1] == 2
        with pytest.raises(ValueError, match=r"(no labels|without a label) to compare with"):
            run.evaluate(unlabeled)
        with pytest.raises(ValueError, match=r"(no labels|without a label) to compare with"):
            dunlin.train("softmax", train, test=unlabeled)
    assert "test_objective" in dunlin.train("kmeans", X).evaluate(X)


def test_invalid_settings_are_rejected(rows: Any) -> None:
    with pytest.raises(ValueError, match="did you mean clusters"):
        dunlin.train("kmeans", rows[0], set={"cluster": 3})
    with pytest.raises(ValueError, match="workers and lanes"):
        dunlin.train("kmeans", rows[0], workers=0)
    with pytest.raises(ValueError, match="unknown table"):
        dunlin.train("kmeans", rows[0]).table("weights")


def test_import_does_not_load_optional_dependencies() -> None:
    program = "import sys, dunlin; print([name for name in ('scipy', 'sklearn', 'pandas') if name in sys.modules])"
    found = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert found.stdout == "[]\n"


class Stream:
    """A table that exposes only the Arrow stream interface."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def __arrow_c_stream__(self, schema: object = None) -> Any:
        return self._table.__arrow_c_stream__(schema)


@pytest.mark.parametrize("library", ["pandas", "polars", "pyarrow", "stream"])
def test_table_columns_are_matched_by_name(library: str) -> None:
    random = np.random.default_rng(3)
    columns = {"a": random.normal(size=200), "b": random.normal(size=200), "c": np.full(200, 10.0)}
    if library == "stream":
        pyarrow = pytest.importorskip("pyarrow")

        def make(columns: Any) -> Any:
            return Stream(pyarrow.table(columns))
    else:
        module = pytest.importorskip(library)
        make = module.table if library == "pyarrow" else module.DataFrame
    run = dunlin.train("softmax", (make(columns), columns["a"] > columns["b"]), epochs=20)
    expected = run.predict(np.column_stack(list(columns.values())))
    np.testing.assert_array_equal(run.predict(make(columns)), expected)
    np.testing.assert_array_equal(run.predict(make(dict(reversed(columns.items())))), expected)
    with pytest.raises(ValueError, match='no column "b"'):
        run.predict(make({"d": columns["b"], "a": columns["a"], "c": columns["c"]}))
