"""Tests of reading Parquet and Arrow files as pyarrow, pandas and Polars write them."""

import datetime
import decimal

import dunlin
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet as pq
import pytest

pytestmark = pytest.mark.filterwarnings("ignore:.*has dates and was left out")

OPTIONS = {"label": "label", "categorical": ["auto"], "missing": "mean", "epochs": 3}


def make_frame():
    rng = np.random.default_rng(0)
    x = rng.normal(size=300).round(3)
    return pd.DataFrame(
        {
            "x": np.where(rng.random(300) < 0.1, np.nan, x),
            "latitude": (48 + rng.random(300)).astype(np.float32),
            "count": rng.integers(0, 9, 300).astype(np.uint8),
            "price": [decimal.Decimal(int(cents)).scaleb(-2) for cents in rng.integers(0, 999, 300)],
            "day": [datetime.date(2024, 1, 1) + datetime.timedelta(days) for days in range(300)],
            "color": pd.Categorical(rng.choice(["red", "green", None], 300)),
            "label": (x + rng.normal(size=300) > 0).astype(int),
            "city": np.repeat(["a/b c", "rome"], 150),
        }
    )


def write_stream(frame, path):
    table = pa.table(frame)
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table, max_chunksize=70)


def pyarrow_writer(**options):
    return lambda frame, path: pq.write_table(pa.table(frame), path, row_group_size=70, **options)


WRITERS = {
    **{codec: pyarrow_writer(compression=codec) for codec in ["snappy", "zstd", "gzip", "lz4", "brotli"]},
    "plain pages": pyarrow_writer(use_dictionary=False, data_page_version="2.0", write_page_checksum=True),
    "feather": lambda frame, path: pyarrow.feather.write_feather(frame, path, chunksize=70),
    "stream": write_stream,
    "pandas index": lambda frame, path: frame.set_axis(np.arange(300) ** 2).to_parquet(path),
    "pandas named index": lambda frame, path: frame.set_axis(pd.Index(np.arange(300) ** 2, name="n")).to_parquet(path),
    "pandas partitions": lambda frame, path: frame.to_parquet(path, partition_cols=["city"]),
    "polars": lambda frame, path: pl.from_pandas(frame).write_parquet(path),
    "polars partitions": lambda frame, path: pl.from_pandas(frame).write_parquet(path, partition_by="city"),
    "polars ipc": lambda frame, path: pl.from_pandas(frame).write_ipc(path, compression="zstd"),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_files_are_equivalent_to_csv(writer, tmp_path):
    frame, text, columnar = make_frame(), str(tmp_path / "data.csv"), str(tmp_path / "data")
    frame.to_csv(text, index=False)
    WRITERS[writer](frame, columnar)
    models = [dunlin.train("logistic", source, **OPTIONS) for source in (text, columnar)]
    expected = models[0].predict(text)
    for model in models:
        for source in (text, columnar):
            np.testing.assert_array_equal(model.predict(source), expected)


def test_wrong_page_checksum_is_an_error(tmp_path):
    path = tmp_path / "data.parquet"
    table = pa.table({"x": [1.5, 2.5], "label": [0, 1]})
    pq.write_table(table, path, compression="none", write_page_checksum=True, write_statistics=False)
    path.write_bytes(path.read_bytes().replace(np.float64(2.5).tobytes(), np.float64(3.5).tobytes()))
    with pytest.raises(ValueError, match=r"data\.parquet: row 1: .*wrong checksum"):
        dunlin.train("logistic", str(path))
