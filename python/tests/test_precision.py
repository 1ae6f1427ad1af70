"""Large values whose differences are lost in floating point, through each reader."""

import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dunlin
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from numpy.typing import NDArray

ROWS = np.arange(1000)
SECONDS, NANOSECONDS = 1_700_000_001, 1_700_000_000_123_456_789
#: A function that converts the columns of features and the targets to training data.
Convert = Callable[[dict[str, Any], NDArray[np.float64]], Any]


def write_csv(columns: dict[str, Any], y: NDArray[np.float64]) -> str:
    pd.DataFrame({**columns, "y": y}).to_csv("rows.csv", index=False)
    return "rows.csv"


def write_parquet(columns: dict[str, Any], y: NDArray[np.float64]) -> str:
    pd.DataFrame({**columns, "y": y}).to_parquet("rows.parquet")
    return "rows.parquet"


def write_svmlight(columns: dict[str, Any], y: NDArray[np.float64]) -> str:
    rows = zip(*columns.values(), strict=True)
    entries = (" ".join(f"{index}:{value}" for index, value in enumerate(row, 1)) for row in rows)
    Path("rows.svm").write_text("".join(f"{target} {row}\n" for target, row in zip(y, entries, strict=True)))
    return "rows.svm"


FORMS: dict[str, Convert] = {
    "csv": write_csv,
    "parquet": write_parquet,
    "svmlight": write_svmlight,
    "frame": lambda columns, y: pd.DataFrame({**columns, "y": y}),
    "array": lambda columns, y: (np.column_stack(list(columns.values())), y),
    "sparse": lambda columns, y: (scipy.sparse.csr_array(np.column_stack(list(columns.values()))), y),
}


@pytest.fixture(params=FORMS)
def convert(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Convert:
    monkeypatch.chdir(tmp_path)
    return FORMS[request.param]


def fit(data: Any) -> tuple[dunlin.Model, str]:
    """Returns a least-squares model and its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model = dunlin.train("lasso", data, set={"lambda": 0})
    return model, "\n".join(str(warning.message) for warning in caught)


def assert_matches_least_squares(convert: Convert, times: NDArray[np.int64], y: NDArray[np.float64]) -> None:
    """Compares the predictions with those of NumPy, which gets the exact differences of the `times`."""
    data, differences = convert({"time": times}, y), times - times[0]
    model, messages = fit(data)
    assert "precision" not in messages
    expected = np.polyval(np.polyfit(differences, y, 1), differences)
    predicted = model.predict(data[0] if isinstance(data, tuple) else data)
    np.testing.assert_allclose(np.ravel(predicted), expected, atol=1e-3 * np.ptp(y))


@pytest.mark.parametrize("placeholder", [0, 9_999_999_999])
def test_times_among_many_placeholders_give_a_warning(convert: Convert, placeholder: int) -> None:
    times = np.where(ROWS % 5 < 2, placeholder, SECONDS + ROWS % 99)
    # The other column gets an origin, which must not suppress the warning.
    messages = fit(convert({"time": times, "month": 202_401 + ROWS % 12}, ROWS / 7))[1]
    assert f"has 600 values from {SECONDS} to {SECONDS + 98}, and single precision changes them" in messages


def test_placeholders_in_the_first_rows_do_not_prevent_an_origin(convert: Convert) -> None:
    times = np.where(ROWS < 220, 0, SECONDS + ROWS % 99)
    model, messages = fit(convert({"time": times}, ROWS / 7))
    assert "precision" not in messages
    assert model._core.origins()[0] == SECONDS


@pytest.mark.parametrize("span", [50, 5000])
def test_nanosecond_times_are_exact_enough_or_give_a_warning(convert: Convert, span: int) -> None:
    offsets = ROWS * 37 % span
    y = offsets / span + np.sin(ROWS) / 10
    messages = fit(convert({"time": NANOSECONDS + offsets}, y))[1]
    assert "changes integers of this size by up to 128" in messages
    assert_matches_least_squares(convert, NANOSECONDS + offsets - int(float(NANOSECONDS)), y)
    assert_matches_least_squares(convert, NANOSECONDS + offsets * 100_000, y)


def test_a_start_and_an_end_in_nanoseconds_give_a_warning(convert: Convert) -> None:
    start, latency = NANOSECONDS + ROWS * 1_000_003_007, ROWS * 37 % 900
    assert "if their difference matters" in fit(convert({"start": start, "end": start + latency}, latency / 7))[1]
