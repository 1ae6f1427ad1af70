"""Compare Dunlin's defaults with a scikit-learn pipeline on ten public tables, read as downloaded.

usage: python bench/tables.py DIRECTORY

DIRECTORY holds the files listed in `TABLES`. Requires the dunlin package and CLI, pandas and scikit-learn.
Dunlin is given only the label. If the CLI rejects a table, the command that its error suggests is the next attempt.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import tempfile
import warnings
from dataclasses import dataclass
from pathlib import Path

import dunlin
import numpy as np
import pandas as pd
from numpy.typing import ArrayLike
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, RidgeCV
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

MAX_ATTEMPTS = 4
TIMEOUT = 600


@dataclass(frozen=True)
class Table:
    """A public table, stored as NAME.csv."""

    name: str
    model: str
    label: str
    source: str
    """The GitHub repository and the path in it."""
    identifiers: tuple[str, ...] = ()
    """Columns that are removed for scikit-learn only."""

    @property
    def is_regression(self) -> bool:
        """Whether the label is a quantity."""
        return self.model == "lasso"


SEABORN, R_DATASETS = "mwaskom/seaborn-data", "stedy/Machine-Learning-with-R-datasets"
TELCO = "IBM/telco-customer-churn-on-icp4d"
TABLES = [
    Table("titanic", "logistic", "survived", f"{SEABORN}: raw/titanic.csv", ("name", "ticket")),
    Table("telco", "logistic", "Churn", f"{TELCO}: data/Telco-Customer-Churn.csv", ("customerID",)),
    Table("penguins", "softmax", "species", f"{SEABORN}: penguins.csv"),
    Table("credit", "logistic", "default", f"{R_DATASETS}: credit.csv"),
    Table("wisc_bc_data", "logistic", "diagnosis", f"{R_DATASETS}: wisc_bc_data.csv", ("id",)),
    Table("ames", "lasso", "SalePrice", "wblakecannon/ames: data/housing.csv", ("Unnamed: 0", "Order", "PID")),
    Table("california", "lasso", "median_house_value", "ageron/data: housing/housing.csv"),
    Table("diamonds", "lasso", "price", f"{SEABORN}: diamonds.csv"),
    Table("mpg", "lasso", "mpg", f"{SEABORN}: mpg.csv", ("name",)),
    Table("insurance", "lasso", "charges", f"{R_DATASETS}: insurance.csv"),
]


def predict_with_cli(table: Table, train: Path, test: Path) -> tuple[list[str], int]:
    """Return the predictions and the number of attempts that training took."""
    out = str(train.parent / "run")
    command = ["dunlin", "train", table.model, "--train", str(train), "--label", table.label, "--out", out]
    for attempt in range(1, MAX_ATTEMPTS + 1):
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        if result.returncode == 0:
            predict = ["dunlin", "predict", out, str(test), *([] if table.is_regression else ["--labels"])]
            return subprocess.check_output(predict, text=True, timeout=TIMEOUT).splitlines(), attempt
        command = shlex.split(result.stderr.partition("; run: ")[2])
        if command[:2] != ["dunlin", "train"]:
            break
    raise RuntimeError(result.stderr)


def predict_with_pandas(table: Table, train: Path, test: Path) -> ArrayLike:
    """Train on a DataFrame, in one attempt."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", dunlin.DataWarning)
        model = dunlin.train(table.model, pd.read_csv(train), label=table.label)
        scores = model.predict(pd.read_csv(test))
    return np.ravel(scores if table.is_regression else model.classes[scores.argmax(axis=1)])


def predict_with_sklearn(table: Table, train: Path, test: Path) -> ArrayLike:
    """Impute and standardize numbers, one-hot encode text, and fit a linear model."""
    known, new = (pd.read_csv(path, na_values=[" "]).drop(columns=list(table.identifiers)) for path in (train, test))
    features = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), make_column_selector(dtype_include="number")),
        remainder=OneHotEncoder(handle_unknown="ignore", sparse_output=False),
    )
    estimator = RidgeCV(np.logspace(-3, 3, 13)) if table.is_regression else LogisticRegression(max_iter=1000)
    pipeline = make_pipeline(features, estimator).fit(known.drop(columns=table.label), known[table.label])
    return np.ravel(pipeline.predict(new))


def score(table: Table, truth: ArrayLike, predictions: ArrayLike) -> float:
    """Return the RMSE, or the accuracy in percent."""
    if table.is_regression:
        return float(np.sqrt(np.mean((np.asarray(truth, float) - np.asarray(predictions, float)) ** 2)))
    return 100 * float(np.mean(np.asarray(truth, str) == np.asarray(predictions, str)))


def compare(table: Table, path: Path) -> str:
    """Cross-validate on five folds of the file's lines and return a row of the report."""
    header, *lines = path.read_bytes().splitlines()
    scores, attempts = [], []
    for folds in KFold(5, shuffle=True, random_state=0).split(lines):
        with tempfile.TemporaryDirectory() as directory:
            train, test = Path(directory, "train.csv"), Path(directory, "test.csv")
            for part, rows in zip((train, test), folds, strict=True):
                part.write_bytes(b"\n".join([header, *(lines[row] for row in rows), b""]))
            cli, attempt = predict_with_cli(table, train, test)
            results = [cli, predict_with_pandas(table, train, test), predict_with_sklearn(table, train, test)]
            scores.append([score(table, pd.read_csv(test)[table.label], result) for result in results])
            attempts.append(attempt)
    means = " | ".join(f"{mean:,.0f}" if mean >= 1000 else f"{mean:.2f}" for mean in np.mean(scores, axis=0))
    return f"| {table.name} | `{table.model}` | {max(attempts)} | {means} |"


def main() -> None:
    """Print the report as a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    directory = parser.parse_args().directory
    print("| table | model | CLI attempts | CLI | pandas | scikit-learn |\n|---|---|--:|--:|--:|--:|")
    for table in TABLES:
        path = directory / f"{table.name}.csv"
        if not path.exists():
            parser.error(f"{path} is missing; download it from {table.source}")
        try:
            print(compare(table, path), flush=True)
        except (RuntimeError, ValueError, subprocess.CalledProcessError) as error:
            print(f"| {table.name} | `{table.model}` | failed: {error} |", flush=True)


if __name__ == "__main__":
    main()
