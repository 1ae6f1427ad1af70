"""Tests that run exported models in ONNX Runtime and compare the results with `dunlin predict`."""

import json
import subprocess

import dunlin
import numpy as np
import onnx
import onnxruntime
import pandas as pd
import pytest
from sklearn.datasets import load_wine

onnxruntime.disable_telemetry_events()

TABLE_FLAGS = "--categorical soil,zone --missing mean"


def run(*arguments, check=True):
    return subprocess.run(["dunlin", *map(str, arguments)], check=check, capture_output=True, text=True)


def run_onnx(path, frame):
    """Returns the outputs of an ONNX file by name. The inputs are the columns that its metadata names."""
    onnx.checker.check_model(path, full_check=True)
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    metadata, inputs = session.get_modelmeta().custom_metadata_map, {}
    for column in json.loads(metadata.get("categorical", "[]")):
        assert set(json.loads(metadata[f"categories:{column}"])) & set(frame[column].astype(str))
    for spec in session.get_inputs():
        values = frame[json.loads(metadata[spec.name]) if spec.name in metadata else spec.name]
        dtype = {"tensor(float)": np.float32, "tensor(double)": np.float64}.get(spec.type)
        inputs[spec.name] = values.to_numpy(dtype) if dtype else values.fillna("").astype(str).to_numpy(object)
    return {spec.name: values for spec, values in zip(session.get_outputs(), session.run(None, inputs), strict=True)}


def assert_same_predictions(directory, arguments, train, new):
    train.to_csv(directory / "train.csv", index=False)
    new.to_csv(directory / "new.csv", index=False)
    run("train", *arguments.split(), "--train", directory / "train.csv", "--out", directory / "run")
    run("export", directory / "run", "--onnx", "--output", directory / "model.onnx")
    outputs = run_onnx(directory / "model.onnx", new)
    if "label" in outputs:
        labels = run("predict", directory / "run", directory / "new.csv", "--labels").stdout.splitlines()
        assert list(map(str, outputs.pop("label"))) == labels
    expected = np.loadtxt(run("predict", directory / "run", directory / "new.csv").stdout.splitlines(), ndmin=2)
    actual = np.column_stack(list(outputs.values()))
    assert np.ptp(expected) > 0
    # Subtract the first row, so that a large offset does not widen the tolerance.
    offset = expected[0] if np.abs(expected).min() > 1e6 else 0
    np.testing.assert_allclose(actual - offset, expected - offset, rtol=1e-5, atol=1e-5)


@pytest.fixture(scope="module")
def wines():
    """Returns the UCI wine data with categorical columns and missing values, and new rows with an unseen category."""
    frame, rng = load_wine(as_frame=True).frame.iloc[:, [0, 1, 2, 6, 9, -1]], np.random.default_rng(0)
    frame = frame.rename(columns={"target": "label"})
    frame.insert(1, "soil", np.where(rng.random(len(frame)) < 0.7, "argile é", rng.choice(["sand", None], len(frame))))
    frame.insert(3, "zone", (frame.label + rng.integers(0, 3, len(frame))).astype(str))
    frame.loc[::9, "ash"] = np.nan
    return frame, frame[::3].replace({"soil": {"sand": "chalk"}})


@pytest.mark.parametrize(
    ("arguments", "make_label"),
    [
        ("logistic", lambda wine: wine.label.map({0: "a", 1: "b", 2: "a"})),
        ("logistic --set bias=false", lambda wine: (wine.label == 1) * 5 - 2),
        ("softmax --workers 2 --cluster processes", lambda wine: wine.label),
        ("ds-softmax", lambda wine: wine.label),
        ("svm", lambda wine: wine.label),
        ("svm", lambda wine: wine.label.clip(0, 1)),
        ("lasso", lambda wine: wine.flavanoids + wine.label),
        ("lasso", lambda wine: 1.7e9 + wine.flavanoids + wine.label),
        ("kmeans --set clusters=5", lambda wine: wine.label),
        ("dml", lambda wine: wine.label),
        ("mlp --set hidden=16,8 --set average=0", lambda wine: wine.label),
        ("mlp --set hidden=16 --set task=regression --set average=0.9", lambda wine: wine.flavanoids + wine.label),
    ],
)
def test_models_of_tables(wines, tmp_path, arguments, make_label):
    train, new = wines
    assert_same_predictions(tmp_path, f"{arguments} {TABLE_FLAGS} --epochs 10", train.assign(label=make_label), new)


@pytest.mark.parametrize("model", ["softmax", "kmeans", "mlp"])
def test_a_column_of_unix_times_keeps_its_precision(wines, tmp_path, model):
    train, new = (frame.assign(ash=frame.ash + 1.7e9) for frame in wines)
    assert_same_predictions(tmp_path, f"{model} {TABLE_FLAGS} --epochs 5", train, new)


@pytest.mark.parametrize(("missing", "value"), [("drop", np.nan), ("drop", np.inf), ("mean", -np.inf)])
def test_numbers_that_predict_rejects_are_errors(wines, tmp_path, missing, value):
    train, new = (frame.dropna() for frame in wines)
    assert_same_predictions(tmp_path, f"softmax --categorical soil,zone --missing {missing} --epochs 2", train, new)
    invalid = new.assign(ash=[value, *new.ash[1:]])
    invalid.to_csv(tmp_path / "new.csv", index=False)
    assert run("predict", tmp_path / "run", tmp_path / "new.csv", check=False).returncode != 0
    with pytest.raises(Exception, match=r"the input `numeric` has .*infinity"):
        run_onnx(tmp_path / "model.onnx", invalid)


def test_only_categorical_columns(wines, tmp_path):
    train, new = (frame[["soil", "zone", "label"]] for frame in wines)
    assert_same_predictions(tmp_path, f"mlp {TABLE_FLAGS} --epochs 5", train, new)


@pytest.mark.parametrize(("image", "size"), [("auto", 256), ("17x21x2", 714)])
def test_lenet(tmp_path, image, size):
    images = pd.DataFrame(np.random.default_rng(0).random((30, size)).round(2)).add_prefix("p")
    train = images.assign(label=np.arange(30) % 3)
    assert_same_predictions(tmp_path, f"lenet --set image={image} --epochs 2", train, images)


@pytest.mark.parametrize("arguments", ["mf", "mf --set bias=false", "mf --set center=false", "implicit"])
def test_recommenders(tmp_path, arguments):
    rng = np.random.default_rng(0)
    pairs = pd.DataFrame({"user": rng.integers(1, 30, 400), "item": [f"film {i}" for i in rng.integers(0, 40, 400)]})
    train = pairs.drop_duplicates().assign(rating=lambda pairs: 1 + pairs.user % 5)
    unknown = pd.DataFrame({"user": [99, 1, 99], "item": ["film 1", "new", "new"]})
    assert_same_predictions(tmp_path, f"{arguments} --epochs 5", train, pd.concat([pairs[:50], unknown]))


def test_integer_ids_match_after_training_on_floats(tmp_path):
    pairs = pd.DataFrame({"user": [7, 7, 8, 9], "item": [1, 2, 1, 2], "rating": [5, 1, 4, 2]})
    floats = pairs.astype(float)
    recommender = dunlin.Recommender(factors=2, warm_start=True).fit(pairs.user[:3], pairs.item[:3], pairs.rating[:3])
    recommender.fit(floats.user[2:], floats.item[2:], floats.rating[2:]).export_onnx(tmp_path / "python.onnx")
    ratings = run_onnx(tmp_path / "python.onnx", pairs)["rating"][:, 0]
    np.testing.assert_allclose(ratings, recommender.predict(pairs.user, pairs.item), atol=1e-5)
    assert_same_predictions(tmp_path, "mf --epochs 5", floats, pairs[["user", "item"]])


def test_python_models(wines, tmp_path):
    train, new = wines
    model = dunlin.train("softmax", train, categorical="zone", missing="mean")
    model.export_onnx(tmp_path / "a.onnx")
    with pytest.warns(dunlin.DataWarning, match="chalk"):
        np.testing.assert_allclose(run_onnx(tmp_path / "a.onnx", new)["probabilities"], model.predict(new), atol=1e-5)
    pairs = pd.DataFrame({"user": [7, 7, 8, 9], "item": ["a", "b", "a", "b"]})
    recommender = dunlin.Recommender(factors=2).fit(pairs.user, pairs.item, [5, 1, 4, 2])
    recommender.export_onnx(tmp_path / "b.onnx")
    ratings = run_onnx(tmp_path / "b.onnx", pairs)["rating"][:, 0]
    np.testing.assert_allclose(ratings, recommender.predict(pairs.user, pairs.item), atol=1e-5)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (f"nmf {TABLE_FLAGS}", "this nmf model cannot be exported"),
        (f"softmax {TABLE_FLAGS} --hash-bits 4", "--hash-bits"),
        ("softmax --text soil --missing mean", 'text of column "soil"'),
    ],
)
def test_other_cases_are_rejected_by_name(wines, tmp_path, arguments, reason):
    wines[0].to_csv(tmp_path / "train.csv", index=False)
    run("train", *arguments.split(), "--epochs=1", "--train", tmp_path / "train.csv", "--out", tmp_path / "run")
    result = run("export", tmp_path / "run", "--onnx", "--output", tmp_path / "model.onnx", check=False)
    assert result.returncode == 2
    assert reason in result.stderr
    assert not (tmp_path / "model.onnx").exists()


@pytest.mark.parametrize("extension", ["csv", "parquet"])
def test_a_boolean_category_has_the_same_spellings_after_training_on_any_format(extension, tmp_path):
    frame, path = pd.DataFrame({"c": [True, False] * 50, "y": [10.5, 0.5] * 50}), tmp_path / f"train.{extension}"
    frame.to_csv(path, index=False) if extension == "csv" else frame.to_parquet(path)
    dunlin.train("lasso", path, label="y", categorical=["c"], set={"lambda": 0}).export_onnx(tmp_path / "model.onnx")
    outputs = run_onnx(tmp_path / "model.onnx", pd.DataFrame({"c": ["True", "False", "true", "false", "1", "0"]}))
    np.testing.assert_allclose(np.ravel(*outputs.values()), [10.5, 0.5] * 3, atol=1e-3)
