"""Prints the largest difference between ONNX Runtime and `dunlin predict` for each exportable model.

    python bench/onnx_parity.py DATA

DATA is the directory of the public datasets. The scaled difference is divided by the predicted value if that exceeds 1.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
from sklearn.datasets import load_svmlight_file

A9A = ("a9a/a9a.train.svm.gz", "a9a/a9a.test.svm.gz")
LETTER = ("letter/letter.train.svm.gz", "letter/letter.test.svm.gz")
MNIST = ("mnist/t10k-images-idx3-ubyte.gz",) * 2
MOVIELENS = ("movielens-100k/u1.base.gz", "movielens-100k/u1.test.gz")
CASES = [
    ("logistic", A9A),
    ("svm", A9A),
    ("lasso", A9A),
    ("softmax", LETTER),
    ("ds-softmax", LETTER),
    ("kmeans", LETTER),
    ("dml", LETTER),
    ("mlp", LETTER),
    ("lenet --epochs 1", MNIST),
    ("mf", MOVIELENS),
    ("implicit", MOVIELENS),
]


def dunlin(*arguments: object) -> list[str]:
    """Runs the CLI and returns the lines of its output."""
    command = ["dunlin", *map(str, arguments)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()


def read_inputs(session: Any, test: Path, directory: Path) -> dict[str, Any]:
    """Returns the rows of `test` as the inputs of `session`."""
    columns = session.get_modelmeta().custom_metadata_map.get("numeric")
    if columns is None:
        ratings = np.loadtxt(test, dtype=str)
        return {"user": ratings[:, 0], "item": ratings[:, 1]}
    dunlin("data", test, "--write", directory / "test.svm")
    rows, _ = load_svmlight_file(str(directory / "test.svm"), n_features=len(json.loads(columns)), zero_based=False)
    return {"numeric": rows.toarray().astype(np.float32)}


def compare(arguments: str, train: Path, test: Path, directory: Path) -> None:
    """Trains and exports one model, and prints the differences on `test`."""
    run, path = directory / "run", directory / "model.onnx"
    dunlin("train", *arguments.split(), "--train", train, "--out", run)
    dunlin("export", run, "--onnx", "--output", path)
    onnx.checker.check_model(path, full_check=True)
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs() if output.name != "label"]
    actual = np.column_stack(session.run(names, read_inputs(session, test, directory)))
    expected = np.loadtxt(dunlin("predict", run, test), ndmin=2)
    difference = np.abs(actual - expected)
    scaled = difference / np.maximum(1, np.abs(expected))
    name = arguments.split()[0]
    print(f"{name:<11} {len(expected):>6} rows  absolute {difference.max():.1e}  scaled {scaled.max():.1e}")


if __name__ == "__main__":
    onnxruntime.disable_telemetry_events()
    for arguments, (train, test) in CASES:
        with tempfile.TemporaryDirectory() as directory:
            compare(arguments, Path(sys.argv[1], train), Path(sys.argv[1], test), Path(directory))
