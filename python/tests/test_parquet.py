"""Tests of reading Parquet and Arrow files as pyarrow, pandas, Polars and DuckDB write them."""

import datetime
import decimal
import json
import re
import subprocess
import warnings
from pathlib import Path
from typing import Any

import duckdb
import dunlin
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.csv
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


def write_with_duckdb(frame, path, version="v1"):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:
        connection.register("frame", pa.table(frame))
        connection.execute(f"COPY frame TO ? (FORMAT parquet, PARQUET_VERSION {version})", [str(path)])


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
    "duckdb": write_with_duckdb,
    "duckdb v2": lambda frame, path: write_with_duckdb(frame, path, "v2"),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_files_are_equivalent_to_csv(writer, tmp_path):
    frame, text, columnar = make_frame(), str(tmp_path / "data.csv"), str(tmp_path / "data")
    frame.astype({"latitude": np.float64}).to_csv(text, index=False)  # pandas would round float32 values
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


def run_cli(*arguments):
    return subprocess.run(["dunlin", *map(str, arguments)], capture_output=True, text=True, check=True).stdout


def test_hashed_features_do_not_depend_on_the_format(tmp_path):
    flags = np.arange(40) % 2
    prices = [decimal.Decimal("1.50") + int(row % 3) for row in range(40)]
    frame = pd.DataFrame({"flag": flags.astype(bool), "price": prices, "label": flags})
    frame.to_parquet(tmp_path / "data.parquet")
    frame.to_csv(tmp_path / "data.csv", index=False)
    model = dunlin.train("logistic", str(tmp_path / "data.parquet"), categorical=["flag", "price"], hash_bits=12)
    expected = model.predict(str(tmp_path / "data.parquet"))
    assert (expected.argmax(axis=1) == flags).all()
    for source in (frame, str(tmp_path / "data.csv")):
        np.testing.assert_array_equal(model.predict(source), expected)


CSV_WRITERS = {
    "pandas": lambda frame, path: frame.to_csv(path, index=False),
    "polars": lambda frame, path: pl.from_pandas(frame).write_csv(path),
    "pyarrow": lambda frame, path: pyarrow.csv.write_csv(pa.table(frame), path),
}


def timestamps(rows, zone=None):
    times = pd.to_datetime(["2024-01-31", "2024-01-31 10:00", "2024-07-01 10:00:00.25"], format="ISO8601")
    return times.tz_localize(zone)[np.arange(rows) % 3]


@pytest.mark.parametrize("zone", [None, "Europe/Rome"])
@pytest.mark.parametrize("writer", CSV_WRITERS)
def test_timestamp_categories_match_across_formats(writer, zone, tmp_path):
    frame = pd.DataFrame({"slot": timestamps(30, zone), "label": np.arange(30) % 3})
    frame.to_parquet(tmp_path / "data.parquet")
    CSV_WRITERS[writer](frame, tmp_path / "data.csv")
    sources = [frame, tmp_path / "data.parquet", tmp_path / "data.csv"]
    for train in sources:
        model = dunlin.train("softmax", train, label="label", categorical=["slot"])
        for source in sources:
            np.testing.assert_array_equal(model.predict(source).argmax(axis=1), frame["label"])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([f"{code:05}" for code in range(1500)], [str(code) for code in range(1200, 1500)]),
        (timestamps(6), timestamps(6, "UTC")),
    ],
)
def test_parts_that_spell_a_value_differently_give_a_warning(first, second, tmp_path):
    for part, values in enumerate([first, second]):
        frame = pd.DataFrame({"user": values, "item": 1, "rating": np.arange(len(values)) % 2})
        frame.to_parquet(tmp_path / f"{part}.parquet")
    with pytest.warns(dunlin.DataWarning, match='column "user": .* are separate categories'):
        dunlin.train("logistic", tmp_path, label="rating", categorical=["user", "item"], epochs=1)
    with pytest.warns(dunlin.DataWarning, match="are read as different users"):
        dunlin.train("mf", tmp_path, epochs=1)


def test_recommend_finds_users_that_are_timestamps(tmp_path):
    frame = pd.DataFrame({"user": timestamps(30), "item": np.arange(30), "rating": np.arange(30) % 5})
    frame.to_parquet(tmp_path / "ratings")
    frame[["user"]][:3].to_parquet(tmp_path / "users.parquet")
    pl.from_pandas(frame[["user"]][:3]).write_csv(tmp_path / "users.csv", include_header=False)
    run_cli("train", "mf", "--train", tmp_path / "ratings", "--epochs=2", "--out", tmp_path / "run")
    expected = run_cli("recommend", tmp_path / "run", "--all")
    assert run_cli("recommend", tmp_path / "run", "--users", tmp_path / "users.parquet") == expected
    from_csv = run_cli("recommend", tmp_path / "run", "--users", tmp_path / "users.csv")
    assert re.findall("\t.*", from_csv) == re.findall("\t.*", expected)


def test_recommend_rejects_users_that_a_null_has_rounded(tmp_path):
    pd.DataFrame({"user": [2**53, 2**53 + 1], "item": [1, 2], "rating": [1, 5]}).to_parquet(tmp_path / "ratings")
    pd.DataFrame({"user": [2**53 + 1, None]}).to_parquet(tmp_path / "users.parquet")
    run_cli("train", "mf", "--train", tmp_path / "ratings", "--epochs=2", "--out", tmp_path / "run")
    with pytest.raises(subprocess.CalledProcessError) as failure:
        run_cli("recommend", tmp_path / "run", "--users", tmp_path / "users.parquet")
    assert "may have been rounded" in failure.value.stderr


def test_id_columns_reject_durations_that_would_lose_digits(tmp_path):
    frame = pd.DataFrame({"x": [0.0, 1.0], "label": [0, 1]})
    frame.to_parquet(tmp_path / "train")
    run_cli("train", "logistic", "--train", tmp_path / "train", "--out", tmp_path / "run")
    predict = "predict", tmp_path / "run", tmp_path / "new", "--id-columns=key"
    frame.assign(key=pd.to_timedelta([10**18, 1], "ns")).to_parquet(tmp_path / "new")
    assert "1000000000\t" in run_cli(*predict)
    frame.assign(key=pd.to_timedelta([10**18 + 1, 1], "ns")).to_parquet(tmp_path / "new")
    with pytest.raises(subprocess.CalledProcessError) as failure:
        run_cli(*predict)
    assert "too many digits" in failure.value.stderr


def test_digits_that_are_stored_as_text_stay_text(tmp_path):
    rows, data, out = np.arange(60), tmp_path / "data", tmp_path / "out.parquet"
    pd.DataFrame({"user": rows % 9, "item": (9 + rows % 12).astype(str), "rating": rows % 5}).to_parquet(data)
    run_cli("train", "mf", "--train", data, "--epochs=2", "--out", tmp_path / "mf")
    run_cli("recommend", tmp_path / "mf", "--all", "--output", out)
    assert pq.read_schema(out).types[:2] == [pa.int64(), pa.string()]
    run_cli("train", "softmax", "--train", data, "--label=item", "--epochs=2", "--out", tmp_path / "softmax")
    run_cli("predict", tmp_path / "softmax", data, "--output", out)
    model = dunlin.load(tmp_path / "softmax")
    assert model.classes.tolist() == [str(label) for label in range(9, 21)]
    assert pq.read_table(out)["label"].to_pylist() == model.classes[model.predict(data).argmax(axis=1)].tolist()


def test_digits_in_python_strings_stay_text_in_a_saved_model(tmp_path):
    rows, out = np.arange(60), tmp_path / "out.parquet"
    frame = pd.DataFrame({"user": pd.Categorical(rows % 9), "item": (9 + rows % 12).astype(str), "rating": rows % 5})
    for model in dunlin.train("mf", frame, epochs=2), dunlin.Recommender().fit(frame.user, frame.item, frame.rating):
        model.save(run := tmp_path / type(model).__name__)
        run_cli("recommend", run, "--all", "--include-seen", "--output", out)
        assert pq.read_schema(out).types[:2] == [pa.int64(), pa.string()]
        assert set(dunlin.Recommender.load(run).similar("9")[0]) < set(frame.item)
    for label in "user", "item":
        dunlin.train("softmax", frame[["rating", label]], label=label, epochs=2).save(tmp_path / label)
        assert set(dunlin.load(tmp_path / label).classes) == set(frame[label])


def test_text_labels_that_change_as_integers_give_a_warning(tmp_path):
    frame = pd.DataFrame({"x": np.arange(30.0) % 3, "y": ["+1", "1e3", "1000"] * 10})
    frame.to_parquet(tmp_path / "data")
    for source in frame, tmp_path / "data":
        with pytest.warns(dunlin.DataWarning, match=r'"\+1" are read as integers; categorical='):
            dunlin.train("softmax", source, label="y")
        assert set(dunlin.train("softmax", source, label="y", categorical=["y"]).classes) == set(frame.y)


@pytest.mark.parametrize("size", [2, 8, 20])
def test_binary_ids_stay_distinct_and_are_copied_as_bytes(size, tmp_path):
    users = [(number * 0x1F).to_bytes(size, "little") for number in range(2100)] + [b"\\x41", b"A", b" A"]
    users += [b"\xc2\x85", " Z\u00fcrich".encode(), b"\0 ", b"\0\t"]
    rows, data, out = np.arange(len(users)), tmp_path / "data", tmp_path / "out.parquet"
    frame = pd.DataFrame({"user": users, "item": rows % 7, "rating": rows % 5})
    frame.to_parquet(data)
    run_cli("train", "mf", "--train", data, "--epochs=2", "--out", tmp_path / "run")
    model = dunlin.load(tmp_path / "run")
    assert len(json.loads((tmp_path / "run/names.json").read_text())["rows"]) == len(set(users))
    np.testing.assert_array_equal(model.predict(frame), model.predict(data))
    run_cli("predict", tmp_path / "run", data, "--id-columns=user", "--output", out)
    assert pq.read_table(out)["user"].to_pylist() == users


def test_ids_that_change_in_a_csv_file_give_a_warning(tmp_path):
    users, data, out = ["@bob", "-Xy3", "-1", "a,b"] * 5, tmp_path / "data", tmp_path / "out.csv"
    pd.DataFrame({"user": users, "item": np.arange(20), "rating": np.arange(20) % 5}).to_parquet(data)
    run_cli("train", "mf", "--train", data, "--epochs=2", "--out", tmp_path / "run")
    for command, *arguments in ("predict", data, "--id-columns=user"), ("recommend", "--all", "--n=5"):
        command = ["dunlin", command, tmp_path / "run", *arguments, "--output", out]
        assert "were changed in 10 cells" in subprocess.run(command, capture_output=True, text=True, check=True).stderr
        assert (~pd.read_csv(out).user.isin(users)).sum() == 10


def test_a_topic_model_finds_the_text_in_a_parquet_file(tmp_path):
    frame = pd.DataFrame({"text": [f"the quick brown fox{row % 9} jumps over dog{row % 7}" for row in range(50)]})
    frame.to_csv(tmp_path / "data.csv", index=False)
    frame.to_parquet(tmp_path / "data.parquet")
    expected, found = (dunlin.train("lda", tmp_path / name, epochs=2) for name in ("data.csv", "data.parquet"))
    np.testing.assert_array_equal(found.predict(tmp_path / "data.parquet"), expected.predict(tmp_path / "data.csv"))


def test_recommend_skips_the_header_of_a_users_file(tmp_path):
    frame = pd.DataFrame({"user": np.arange(30) % 3, "item": np.arange(30), "rating": np.arange(30) % 5})
    frame.to_parquet(tmp_path / "ratings")
    frame.user[:2].to_csv(tmp_path / "users.csv", index=False)
    run_cli("train", "mf", "--train", tmp_path / "ratings", "--epochs=2", "--out", tmp_path / "run")
    command = ["dunlin", "recommend", tmp_path / "run", "--users", tmp_path / "users.csv"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (result.stdout, result.stderr) == (run_cli("recommend", tmp_path / "run", "0", "1"), "")


@pytest.mark.parametrize("prefix", ["", "u,"])
def test_recommend_reads_and_writes_parquet(prefix, tmp_path):
    users = pd.Series([f"{prefix}{row % 9}" if prefix else row % 9 for row in range(60)], name="user")
    pd.DataFrame({"user": users, "item": np.arange(60) % 20, "rating": np.arange(60) % 5}).to_parquet(tmp_path / "r")
    users.iloc[[4, 2, 7]].to_frame().to_parquet(tmp_path / "users")
    run_cli("train", "mf", "--train", tmp_path / "r", "--epochs=2", "--out", tmp_path / "run")
    recommend = ["recommend", tmp_path / "run", "--users", tmp_path / "users", "--n=2"]
    lists = [json.loads(line) for line in run_cli(*recommend, "--json").splitlines()]
    (tmp_path / "users").unlink()
    (tmp_path / "users").mkdir()
    for part, rows in enumerate([[4], [], [2, 7]]):
        users.iloc[rows].to_frame().to_parquet(tmp_path / "users" / f"part-{part}")
    items = [item for row in lists for item in row["items"]]
    for name in ("out.parquet", "out.csv"):
        run_cli(*recommend, "--output", tmp_path / name)
    from_csv = pd.read_csv(tmp_path / "out.csv")
    from_parquet = pd.read_parquet(tmp_path / "out.parquet")
    for table in (from_parquet, from_csv):
        assert table["rank"].tolist() == [1, 2] * 3
        assert table["user"].tolist() == users.iloc[[4, 4, 2, 2, 7, 7]].tolist()
        assert table["item"].tolist() == [int(item["item"]) for item in items]
        np.testing.assert_allclose(table["score"], [item["score"] for item in items], rtol=1e-6)


def test_memory_limit_counts_decoded_values(tmp_path):
    table = pa.table({f"x{column}": np.arange(100_000) % 2 * 1.0 for column in range(50)})
    pq.write_table(table, tmp_path / "small.parquet")
    pyarrow.feather.write_feather(table, tmp_path / "one.arrow", chunksize=len(table))
    train = ["train", "logistic", "--epochs=1", "--memory=40MB", "--train"]
    assert "train_accuracy" in run_cli(*train, tmp_path / "small.parquet")
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_cli(*train, tmp_path / "one.arrow")
    assert "smaller batches" in error.value.stderr


def test_a_highly_compressed_column_with_a_small_dictionary_fits_in_the_memory_limit(tmp_path):
    rows = np.arange(40_000)
    table = pa.table({"note": [f"{row:01000}" for row in rows], "x": rows % 2 * 1.0, "label": rows % 2})
    pq.write_table(table, path := tmp_path / "data.parquet", compression="zstd", write_batch_size=100)
    chunk = pq.read_metadata(path).row_group(0).column(0)
    assert chunk.has_dictionary_page
    assert chunk.total_uncompressed_size > max(40e6, 100 * chunk.total_compressed_size)
    run_cli("train", "logistic", "--train", path, "--ignore=note", "--epochs=1", "--out", tmp_path / "run")
    output = run_cli("predict", tmp_path / "run", path, "--id-columns=note", "--memory=30MB")
    assert [line.split()[0] for line in output.splitlines()] == table["note"].to_pylist()


def test_the_advice_about_the_overflowing_deltas_of_duckdb_works(tmp_path):
    values = np.random.default_rng(0).integers(-(2**31), 2**31, 5000)
    frame, path = pd.DataFrame({"x": values.astype(np.int32), "label": values > 0}), tmp_path / "data.parquet"
    write_with_duckdb(frame, path, "v2")
    with pytest.raises(ValueError, match="PARQUET_VERSION v1, or cast large integers to BIGINT"):
        dunlin.train("logistic", str(path), epochs=1)
    expected = dunlin.train("logistic", frame, label="label").predict(frame)
    assert np.ptp(expected) > 0.5
    for table, version in [(frame, "v1"), (frame.astype({"x": np.int64}), "v2")]:
        write_with_duckdb(table, path, version)
        np.testing.assert_array_equal(dunlin.train("logistic", str(path)).predict(str(path)), expected)


@pytest.mark.parametrize(
    "convert",
    [pa.table, pa.Table.to_pandas, pa.Table.to_pydict, pl.from_arrow],
    ids=["arrow", "pandas", "dict", "polars"],
)
@pytest.mark.parametrize("size", [-1, 3])
def test_list_columns_are_features_in_memory_too(tmp_path, convert, size):
    vectors = np.random.default_rng(0).normal(size=(8, 3)).round(2).repeat(10, axis=0)
    rows = [None if size < 0 else [1, 2, 3], [0, None, 1], *vectors[2:].tolist()]
    table = pa.table({"e": pa.array(rows, pa.list_(pa.float64(), size)), "label": (vectors[:, 0] > 0) * 1})
    pq.write_table(table, file := tmp_path / "rows.parquet")
    from_file, from_memory = (dunlin.train("logistic", data, **OPTIONS) for data in (file, convert(table)))
    for model, data in [(from_file, convert(table)), (from_memory, convert(table)), (from_memory, file)]:
        np.testing.assert_allclose(model.predict(data), from_file.predict(file), atol=1e-5)
    with pytest.raises(ValueError, match="by name, not by position"):
        dunlin.train("logistic", convert(table), label=1)


def test_matrices_and_missing_or_ragged_lists_in_memory(tmp_path):
    vectors = np.random.default_rng(0).normal(size=(40, 3))
    assert dunlin.train("kmeans", {"e": vectors}, set={"clusters": 2}).predict({"e": vectors}).shape == (40, 2)
    table = {"e": list(map(tuple, vectors)), "x": vectors[:, 0], "label": np.arange(40) % 2}
    dunlin.train("logistic", table, ignore=["e[0]"], **OPTIONS).save(tmp_path / "model")
    model = dunlin.load(tmp_path / "model")
    found, expected = (model.predict([{"e": row, "x": 1.0}]) for row in (None, vectors.mean(axis=0)))
    np.testing.assert_allclose(found, expected, atol=1e-6)
    with pytest.raises(ValueError, match='row 1: column "e" has 0 values, but 3'):
        dunlin.train("logistic", table | {"e": [vectors[0], [], *vectors[2:]]}, **OPTIONS)
    pq.write_table(pa.table({"e": [None], "x": [1.0]}), file := tmp_path / "untyped.parquet")
    np.testing.assert_allclose(model.predict(file), expected, atol=1e-6)


def test_text_columns_use_the_decimal_mark_of_the_training_file(tmp_path):
    (text := tmp_path / "rows.csv").write_text(
        "x;z;y\n" + "".join(f"{i},5;{i % 7},25;{i + i % 7}\n" for i in range(50))
    )
    model = dunlin.train("lasso", text, label="y")
    pq.write_table(pa.table({"x": ["1,234"], "z": [2.125]}), file := tmp_path / "new.parquet")
    np.testing.assert_array_equal(model.predict(file), model.predict({"x": [1.234], "z": [2.125]}))


@pytest.mark.parametrize("write", [pd.DataFrame.to_parquet, pd.DataFrame.to_feather])
def test_a_category_of_numbers_is_categorical(tmp_path, write):
    codes = np.arange(90) % 3
    frame = pd.DataFrame({"code": pd.Categorical(10 * codes), "label": codes % 2})
    write(frame, file := tmp_path / "rows")
    found, expected = (dunlin.train("logistic", data, **OPTIONS) for data in (file, frame))
    np.testing.assert_allclose(found.predict(file), expected.predict(frame), atol=1e-6)
    assert found.metrics["train_accuracy"] == 1
    assert dunlin.train("logistic", file, numeric=["code"], **OPTIONS).metrics["train_accuracy"] < 0.7
    with pytest.warns(UserWarning, match='column "code" is stored as a category, but is read as numbers'):
        dunlin.train("logistic", file)


def test_long_ids_stay_aligned_in_parquet_output(tmp_path):
    labels = np.random.default_rng(0).integers(2, size=900)
    table = pa.table({"id": [f"row {row} " * 500 for row in range(900)], "x": labels, "label": labels})
    pq.write_table(table, file := tmp_path / "rows.parquet")
    run_cli("train", "logistic", "--train", file, "--ignore=id", "--out", tmp_path / "run")
    run_cli("predict", tmp_path / "run", file, "--id-columns=id", "--labels", "--output", tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet").to_pydict() == table.drop(["x"]).to_pydict()


@pytest.mark.parametrize("flags", [[], ["--table"], ["--labels"]])
def test_csv_output_has_the_columns_of_parquet_output(tmp_path, flags):
    frame = pd.DataFrame({"x": np.arange(20) % 7, "label": np.where(np.arange(20) % 7 > 2, "high, late", "low")})
    frame.to_parquet(file := tmp_path / "rows.parquet")
    run_cli("train", "logistic", "--train", file, "--out", tmp_path / "run")
    for name in ("out.csv", "out.parquet"):
        run_cli("predict", tmp_path / "run", file, "--id-columns=label", *flags, "--output", tmp_path / name)
    found = pd.read_csv(tmp_path / "out.csv")
    pd.testing.assert_frame_equal(found, pd.read_parquet(tmp_path / "out.parquet"), check_dtype=False)
    assert found["predicted_label"].tolist() == found["label"].tolist() == frame["label"].tolist()


@pytest.mark.parametrize("zone", [None, "UTC"])
@pytest.mark.parametrize("unit", ["ms", "us", "ns"])
def test_pandas_parses_timestamps_that_are_copied_as_ids(tmp_path, unit, zone):
    times = pd.Timestamp("2020-01-01", tz=zone) + pd.to_timedelta([0, 3_600_000, 1500, 86_400_000], "ms")
    if unit == "ns":
        times += pd.to_timedelta([0, 1, 0, 0], "ns")
    pd.DataFrame({"time": times.as_unit(unit), "label": [0, 1, 0, 1], "x": range(4)}).to_parquet(tmp_path / "rows")
    run_cli("train", "logistic", "--train", tmp_path / "rows", "--ignore=time", "--out", tmp_path / "run")
    run_cli("predict", tmp_path / "run", tmp_path / "rows", "--id-columns=time", "--output", tmp_path / "out.csv")
    assert pd.to_datetime(pd.read_csv(tmp_path / "out.csv")["time"]).tolist() == times.tolist()


def copied_ids(data, tmp_path):
    """Returns the column `id` of a table with the columns `x` and `label`, as `predict` writes it to Parquet."""
    run_cli("train", "logistic", "--train", data, "--ignore=id", "--out", tmp_path / "run")
    run_cli("predict", tmp_path / "run", data, "--id-columns=id", "--output", tmp_path / "out.parquet")
    return pq.read_table(tmp_path / "out.parquet")["id"].to_pylist()


@pytest.mark.parametrize(
    ("times", "unit", "store_schema"),
    [
        (["9999-12-31 23:59:59.999999", "0001-01-01 00:00:00.000000"], "us", False),
        (["9999-12-31 23:59:59.999999", "0001-01-01 00:00:00.000000"], "us", True),
        (["2024-01-31 10:00:00.000000001", "2024-01-31 10:00:00.000000002"], "ns", True),
    ],
)
def test_int96_timestamps_keep_their_values(tmp_path, times, unit, store_schema):
    table = pa.table({"id": pa.array(times).cast(pa.timestamp(unit)), "x": [0.5, 1.5], "label": [0, 1]})
    pq.write_table(table, tmp_path / "rows", use_deprecated_int96_timestamps=True, store_schema=store_schema)
    assert copied_ids(tmp_path / "rows", tmp_path) == times


@pytest.mark.parametrize("columns", [["id", "x", "label"], ["x", "label", "id"]])
@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_ids_from_a_csv_file_keep_their_line_breaks(tmp_path, columns, ending):
    ids = ["a", "a\r\nb", "a\nb", "a\r\n\r\nb\r\n"]
    frame = pd.DataFrame({"id": ids, "x": range(4), "label": [0, 1] * 2})
    frame[columns].to_csv(tmp_path / "rows.csv", index=False, lineterminator=ending)
    assert copied_ids(tmp_path / "rows.csv", tmp_path) == ids


def test_ids_from_a_ratings_file_keep_their_line_breaks(tmp_path):
    (data := tmp_path / "rows.csv").write_bytes(b'user,item,rating,id\r\n1,1,5,"a\r\nb"\r\n2,2,3,c\r\n')
    run_cli("train", "mf", "--train", data, "--epochs=1", "--out", tmp_path / "run")
    run_cli("predict", tmp_path / "run", data, "--id-columns=id", "--output", tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["id"].to_pylist() == ["a\r\nb", "c"]


@pytest.mark.parametrize(("bits", "time_type"), [(32, pa.date32()), (64, pa.timestamp("us"))])
def test_the_infinite_times_of_duckdb_are_copied_by_name(tmp_path, bits, time_type):
    infinity = 2 ** (bits - 1) - 1
    times = pa.array([infinity, -infinity], f"int{bits}").view(time_type)
    pq.write_table(pa.table({"id": times, "x": [0, 1], "label": [0, 1]}), tmp_path / "rows")
    assert copied_ids(tmp_path / "rows", tmp_path) == ["infinity", "-infinity"]


def test_ids_from_a_csv_file_keep_their_spaces(tmp_path):
    (data := tmp_path / "rows.csv").write_text('id,x,label\n"A1",1,0\n"A1  ",2,0\n" A1",3,1\nA1 ,4,1\n')
    assert copied_ids(data, tmp_path) == pd.read_csv(data)["id"].tolist() == ["A1", "A1  ", " A1", "A1 "]


def test_ids_from_a_csv_file_have_no_line_ending(tmp_path):
    (data := tmp_path / "rows.csv").write_bytes(b"x,label,id\r\r\n1,0,A\r\r\n2,1,B\r\r\n")
    assert copied_ids(data, tmp_path) == ["A", "B"]


def test_directory_values_that_hashing_merges_give_a_warning(tmp_path):
    frame = pd.DataFrame({"x": np.arange(600.0), "label": [0, 1] * 300, "version": ["1.1", "1.10"] * 300})
    frame.to_parquet(tmp_path / "rows", partition_cols=["version"])
    with pytest.warns(UserWarning, match='"1.1" and "1.10" are one category'):
        dunlin.train("logistic", str(tmp_path / "rows"), categorical=["version"], hash_bits=12, epochs=1)


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_codes_with_leading_zeros_that_are_read_as_numbers_give_a_warning(tmp_path, is_partitioned):
    frame = pd.DataFrame({"x": np.arange(30) % 4, "zip": ["02134", "10001", "94110"] * 10, "label": [0, 1, 0] * 10})
    if is_partitioned:
        frame.to_parquet(path := tmp_path / "rows", partition_cols=["zip"])
    else:
        frame.to_csv(path := tmp_path / "rows.csv", index=False)
    with pytest.warns(UserWarning, match='column "zip" has values with leading zeros, such as 02134'):
        dunlin.train("logistic", path, categorical="auto")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*leading zeros")
        assert dunlin.train("logistic", path, categorical=["zip"]).metrics["train_accuracy"] == 1
        assert dunlin.train("logistic", path, numeric=["zip"]).metrics["train_accuracy"] < 1


def test_a_missing_column_that_is_a_directory_key_of_csv_files_is_explained(tmp_path):
    model = dunlin.train("logistic", pd.DataFrame({"x": range(8), "city": ["a", "b"] * 4, "label": [0, 1] * 4}))
    (tmp_path / "city=a").mkdir()
    (tmp_path / "city=a/0.csv").write_text("x,label\n1,0\n")
    with pytest.raises(ValueError, match=r'no column "city".*directory keys become columns only for Parquet'):
        model.predict(tmp_path / "city=a/0.csv")


def test_periods_are_not_copied_as_their_ordinals(tmp_path):
    frame = pd.DataFrame({"x": np.arange(20) % 2, "label": np.arange(20) % 2})
    frame.to_parquet(tmp_path / "train")
    frame.assign(day=pd.period_range("2024-01-01", periods=20)).to_parquet(tmp_path / "new")
    run_cli("train", "logistic", "--train", tmp_path / "train", "--out", tmp_path / "run")
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_cli("predict", tmp_path / "run", tmp_path / "new", "--id-columns=day")
    assert "astype(str)" in error.value.stderr


def test_a_part_without_ids_does_not_change_their_type(tmp_path):
    (parts := tmp_path / "parts").mkdir()
    for part, ids in enumerate([[None, None], [7, 8]]):
        pq.write_table(pa.table({"id": ids, "x": [0, 1], "label": [0, 1]}), parts / f"{part}.parquet")
    run_cli("train", "logistic", "--train", parts, "--ignore=id", "--out", tmp_path / "run")
    run_cli("predict", tmp_path / "run", parts, "--id-columns=id", "--output", tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["id"].to_pylist() == [None, None, 7, 8]


def test_range_index_is_an_id_column(tmp_path):
    frame = pd.DataFrame({"x": np.arange(20_000) % 2, "label": np.arange(20_000) % 2})
    frame.index = pd.RangeIndex(50_000, -10_000, -3, name="id")
    frame.to_parquet(tmp_path / "data.parquet")
    run_cli("train", "logistic", "--train", tmp_path / "data.parquet", "--out", tmp_path / "run")
    predict = ["predict", tmp_path / "run", "--id-columns=id", "--output", tmp_path / "out.parquet"]
    run_cli(*predict, tmp_path / "data.parquet")
    assert pd.read_parquet(tmp_path / "out.parquet")["id"].tolist() == frame.index.tolist()
    # A slice keeps the description of the whole index.
    pq.write_table(pa.Table.from_pandas(frame).slice(5), tmp_path / "slice.parquet")
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_cli(*predict, tmp_path / "slice.parquet")
    assert "index=True" in error.value.stderr


def test_a_key_that_polars_also_stores_in_the_files_is_neither_the_label_nor_a_count(tmp_path):
    rows = np.arange(200)
    table = pd.DataFrame({"x": rows % 7, "y": rows % 7 // 4, "shard": rows % 3})
    clicks = pd.DataFrame({"user": rows % 19, "item": rows % 23, "shard": rows % 3})
    for model, frame in [("softmax", table), ("implicit", clicks)]:
        paths = tmp_path / f"{model}-pandas", tmp_path / f"{model}-polars"
        frame.to_parquet(paths[0], partition_cols=["shard"])
        pl.from_pandas(frame).write_parquet(paths[1], partition_by="shard")
        expected, found = (dunlin.train(model, path).metrics for path in paths)
        assert found == expected


def cli_messages(*arguments):
    """Returns the exit code and the standard error of a command."""
    result = subprocess.run(["dunlin", *map(str, arguments)], capture_output=True, text=True, check=False)
    return result.returncode, result.stderr


@pytest.mark.parametrize("cluster", ["threads", "processes"])
def test_a_file_that_contradicts_its_directory_gives_a_warning(tmp_path: Path, cluster: str) -> None:
    for year, stored in {2023: [2023] * 4, 2024: [2024, 2024, 2024, 1999], 2025: [None] * 4}.items():
        (directory := tmp_path / "rows" / f"year={year}").mkdir(parents=True)
        table = pa.table({"x": [0.5, 1.5] * 2, "year": pa.array(stored, pa.int32()), "label": [0, 1] * 2})
        pq.write_table(table, directory / "part.parquet", row_group_size=2)
    expected = """year=2024/part.parquet stores "1999" in column "year", but its directory has the value "2024";"""
    train = "train", "logistic", "--train", tmp_path / "rows", "--missing=mean", "--workers=3", f"--cluster={cluster}"
    code, messages = cli_messages(*train)
    assert (code, messages.count(expected), messages.count("its directory")) == (0, 1, 1)
    code, messages = cli_messages(*train, "--ignore=year", "--out", tmp_path / "run")
    assert (code, "its directory" in messages) == (0, False)
    assert expected in cli_messages("predict", tmp_path / "run", tmp_path / "rows", "--id-columns=year")[1]


def test_keys_that_polars_stores_agree_with_their_directories(tmp_path: Path) -> None:
    times = pl.Series([datetime.datetime(2024, 1, 31), datetime.datetime(2024, 7, 1, 10, 0, 0, 250_000), None])
    keys = {
        "text": pl.Series([" a/b", "NA", None]),
        "integer": pl.Series([2**63 + 1, 7, None], dtype=pl.UInt64),
        "boolean": pl.Series([True, False, None]),
        "single": pl.Series([0.1, 1e20, float("nan")], dtype=pl.Float32),
        "double": pl.Series([0.1, 2.0, float("inf")]),
        "decimal": pl.Series([decimal.Decimal("1.50"), decimal.Decimal("-2"), None]),
        "date": times.dt.date(),
        "time": times.dt.time(),
        "naive": times,
        "zoned": times.dt.replace_time_zone("Europe/Rome"),
    }
    pl.DataFrame({**keys, "x": [1, 2, 3], "label": [0, 1, 0]}).write_parquet(tmp_path / "rows", partition_by=list(keys))
    options = "--missing=mean", f"--categorical={','.join(keys)}"
    code, messages = cli_messages("train", "logistic", "--train", tmp_path / "rows", *options)
    assert code == 0, messages
    assert "its directory" not in messages


@pytest.mark.parametrize(
    ("times", "unit", "is_lost"),
    [
        (["2024-01-31 10:00:00", None, "2024-01-31 10:00:00.000000001"], "ns", True),
        (["9999-12-31 23:59:59.999999", None, "0001-01-01 00:00:00.000001"], "us", False),
    ],
)
def test_int96_timestamps_give_a_warning_if_they_are_used_and_lose_nanoseconds(
    tmp_path: Path, times: list[str | None], unit: str, is_lost: bool
) -> None:
    table = pa.table({"id": pa.array(times).cast(pa.timestamp(unit)), "x": [1, 2, 3], "label": [0, 1, 0]})
    rows, run = tmp_path / "rows", tmp_path / "run"
    pq.write_table(table, rows, use_deprecated_int96_timestamps=True, store_schema=False, row_group_size=2)

    def count_warnings(*arguments: object) -> int:
        code, messages = cli_messages(*arguments)
        assert code == 0, messages
        return int(messages.count(f'{rows} stores column "id" as INT96 timestamps, which are read without their'))

    assert count_warnings("train", "logistic", "--train", rows, "--ignore=id", "--out", run) == 0
    assert count_warnings("predict", run, rows, "--id-columns=id") == is_lost
    options = "--categorical=id", "--missing=mean", "--out", tmp_path / "categories"
    assert count_warnings("train", "logistic", "--train", rows, *options) == is_lost
    assert count_warnings("predict", tmp_path / "categories", rows, "--id-columns=id") == is_lost
    assert (
        count_warnings("train", "mf", "--train", rows, "--columns=user=id,item=x,rating=label", "--missing=drop")
        == is_lost
    )


@pytest.mark.parametrize("other", ["unit", "zone", "text"])
def test_parts_that_spell_a_hashed_timestamp_differently_give_a_warning(tmp_path: Path, other: str) -> None:
    times = pd.date_range("2024-01-01", periods=500, freq="h", unit="ms")
    others = {"unit": times.as_unit("ns"), "zone": times.tz_localize("UTC"), "text": times.strftime("%F %T")}
    for name, values in {"a": times, "b": others[other][-30:]}.items():
        pq.write_table(pa.table({"time": values, "label": np.arange(len(values)) % 2}), tmp_path / f"{name}.parquet")
    options = "--categorical=time", "--hash-bits=16", "--workers=2"
    code, messages = cli_messages("train", "logistic", "--train", tmp_path, *options)
    assert (code, "has timestamps in different formats" in messages) == (0, other != "unit")


def test_new_data_whose_times_may_have_another_unit_gives_a_warning(tmp_path):
    days = pd.Series(pd.date_range("2024-01-01", periods=90))
    waits = days - days[0]
    columns = {
        "durations in seconds": waits,
        "plain numbers": waits.astype("int64"),
        "periods of frequency M": days.dt.to_period("M"),
        "periods of frequency D": days.dt.to_period("D"),
    }
    for name, column in columns.items():
        pd.DataFrame({"x": column, "label": days.index % 2}).to_parquet(tmp_path / name)
    for trained in columns:
        run_cli("train", "logistic", "--train", tmp_path / trained, "--out", tmp_path / f"run {trained}")
        for found in columns:
            code, messages = cli_messages("predict", tmp_path / f"run {trained}", tmp_path / found)
            expected = f'column "x" has {found}, but the model was trained on {trained};'
            assert (code, expected in messages) == (0, found != trained), messages
    parts = [tmp_path / name for name in columns if "periods" in name]
    code, messages = cli_messages("train", "logistic", "--train", parts[0], "--train", parts[1])
    assert code == 2
    assert "has periods of frequency D, but periods of frequency M in the earlier files" in messages


def test_the_durations_of_a_data_frame_match_those_of_a_file(tmp_path):
    frame = pd.DataFrame({"x": pd.to_timedelta(range(40), "min"), "label": np.arange(40) // 20})
    frame.to_parquet(tmp_path / "rows")
    for training_data in (frame, tmp_path / "rows"):
        model = dunlin.train("logistic", training_data, label="label", epochs=50)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            np.testing.assert_array_equal(model.predict(frame), model.predict(tmp_path / "rows"))
            model.predict(pd.DataFrame({"x": pd.to_timedelta([None])}), missing="mean")
        with pytest.warns(UserWarning, match="has plain numbers, but the model was trained on durations"):
            model.predict(frame.astype("int64"))
    model = dunlin.train("logistic", (frame[["x"]].astype("int64"), frame["label"]))
    with pytest.warns(UserWarning, match="has durations in seconds, but the model was trained on numbers of an"):
        model.predict(frame[["x"]])


@pytest.mark.parametrize("is_index", [True, False])
def test_an_index_or_a_directory_key_does_not_get_a_role_by_its_position(tmp_path, is_index):
    rows = pd.DataFrame({"shopper": np.arange(60) % 6, "page": np.arange(60) % 20, "n": np.arange(60) % 3 + 1})
    if is_index:
        rows.set_index(["shopper", "page"]).to_parquet(tmp_path / "rows")
    else:
        rows.to_parquet(tmp_path / "rows", partition_cols=["page"])
    train = "train", "implicit", "--train", tmp_path / "rows", "--epochs=1"
    code, messages = cli_messages(*train)
    assert (code, "is an index or a directory key" in messages) == (2, True), messages
    assert "6 users, 20 items" in cli_messages(*train, "--columns=user=shopper,item=page,rating=n")[1]
    rows.assign(price=1).set_index("shopper").to_parquet(tmp_path / "wider")
    code, messages = cli_messages("train", "mf", "--train", tmp_path / "wider", "--epochs=1", "--quiet")
    assert (code, '"shopper" is an index or a directory key' in messages) == (0, True), messages


@pytest.mark.parametrize("flags", [[], ["--hash-bits=8"]])
@pytest.mark.parametrize("write", [pd.DataFrame.to_parquet, lambda frame, path: frame.to_csv(path, index=False)])
def test_negative_zero_is_the_category_zero(tmp_path, write, flags):
    frame = pd.DataFrame({"x": [0.0, -0.0, 1.0, 1.0] * 10, "label": [1, 1, 0, 0] * 10})
    for name, rows in {"signed": frame, "unsigned": frame.abs()}.items():
        write(rows, tmp_path / name)
        run_cli(
            "train",
            "logistic",
            "--train",
            tmp_path / name,
            "--categorical=x",
            *flags,
            "--out",
            tmp_path / f"{name}-run",
        )
    predictions = {
        run_cli("predict", tmp_path / f"{run}-run", tmp_path / data, "--json")
        for run in ("signed", "unsigned")
        for data in ("signed", "unsigned")
    }
    assert len(predictions) == 1


def test_a_timestamp_is_copied_in_the_same_form_from_any_part(tmp_path):
    times = pd.to_datetime(["2024-01-01 00:00:00", "2024-01-01 10:00:00.25"], format="ISO8601")
    (tmp_path / "rows").mkdir()
    for unit in ("ms", "ns"):
        frame = pd.DataFrame({"id": times.as_unit(unit), "x": [0.5, 1.5], "label": [0, 1]})
        frame.to_parquet(tmp_path / "rows" / f"{unit}.parquet")
    assert copied_ids(tmp_path / "rows", tmp_path) == ["2024-01-01 00:00:00.000000", "2024-01-01 10:00:00.250000"] * 2


@pytest.mark.parametrize(
    "model", ["logistic", "softmax", "svm", "ds-softmax", "lasso", "mlp", "kmeans", "dml", "mf", "implicit"]
)
def test_a_table_without_rows_gives_an_output_with_the_usual_columns(tmp_path: Path, model: str) -> None:
    rows = np.arange(60)
    if model in ("mf", "implicit"):
        options = []
        frame = pd.DataFrame({"user": rows % 7, "item": rows % 9, "rating": 1 + rows % 5})
    else:
        options = ["--categorical=color"]
        frame = pd.DataFrame({"n": rows % 7, "x": rows / 8, "color": ["red", "blue", "green"] * 20, "label": rows % 2})
    for name, part in {"full": frame, "empty": frame[:0]}.items():
        part.to_parquet(tmp_path / f"{name}.parquet")
        part.to_csv(tmp_path / f"{name}.csv", index=False)
    run = tmp_path / "run"
    run_cli("train", model, "--train", tmp_path / "full.csv", *options, "--epochs=3", "--out", run)
    for extension in ("csv", "parquet"):
        full, empty = (tmp_path / f"{name}.{extension}" for name in ("full", "empty"))
        for source in (full, empty):
            run_cli("predict", run, source, "--id-columns=0", "--output", f"{source}.out.parquet")
        assert pq.read_table(f"{empty}.out.parquet").equals(pq.read_table(f"{full}.out.parquet").slice(0, 0))
        assert run_cli("predict", run, empty, "--table") == run_cli("predict", run, full, "--table").splitlines(True)[0]
        assert run_cli("predict", run, empty) == run_cli("predict", run, empty, "--json", "--memory=100MB") == ""
        assert cli_messages("eval", run, empty)[0] == 2


@pytest.mark.parametrize(
    ("dtype", "values"), [(pl.Int128, [1, -2]), (pl.UInt128, [1, 2]), (pl.List(pl.Int128), [[1], [2]])]
)
def test_128_bit_integers_in_a_parquet_file_can_only_be_ignored(tmp_path: Path, dtype: Any, values: list[Any]) -> None:
    waits = [datetime.timedelta(seconds=seconds) for seconds in (1, 3)]
    frame = pl.DataFrame({"id": pl.Series(values, dtype=dtype), "wait": waits, "label": [0, 1]})
    wide, plain, run = (tmp_path / name for name in ("wide", "plain", "run"))
    frame.write_parquet(wide)
    frame.drop("id").write_parquet(plain)
    code, messages = cli_messages("train", "logistic", "--train", wide)
    assert (code, 'column "id" has 128-bit integers and cannot be read; --ignore' in messages) == (2, True), messages
    run_cli("train", "logistic", "--train", wide, "--ignore=id", "--out", run)
    run_cli("train", "logistic", "--train", plain, "--out", tmp_path / "expected")
    assert run_cli("predict", run, wide) == run_cli("predict", tmp_path / "expected", plain)
    assert run_cli("predict", run, plain) == run_cli("predict", run, wide)
    code, messages = cli_messages("predict", run, wide, "--id-columns=id")
    assert (code, 'ID column "id" contains 128-bit integers' in messages) == (2, True), messages


def test_128_bit_integers_are_not_reported_as_damage(tmp_path):
    pl.DataFrame({"id": pl.Series([1, 2], dtype=pl.Int128), "label": [0, 1]}).write_ipc(tmp_path / "rows")
    code, messages = cli_messages("train", "logistic", "--train", tmp_path / "rows")
    assert (code, "128-bit integers are not supported" in messages) == (2, True), messages
