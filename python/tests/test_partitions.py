"""Training in which every rank supplies its own Arrow batches."""

import os
import subprocess
import sys

import dunlin
import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

pytestmark = pytest.mark.usefixtures("scratch")

OPTIONS = {"label": "y", "categorical": ["city"], "lanes": 3}

#: Rank 0 has no data, and the partitions of the other ranks interleave. Every batch has a dictionary of its own.
SCRIPT = f"""
import os, sys, dunlin, pyarrow.parquet
rank, table = int(os.environ["RANK"]), pyarrow.parquet.read_table("all.parquet")
def batches(start):
    for part in (table.slice(start, 60), table.slice(start + 60, 40)):
        yield part.set_column(1, "city", part["city"].dictionary_encode())
share = [[], {{0: batches(0), 10: batches(200)}}, {{9: batches(100)}}][rank]
cluster = dunlin.from_env(out="run", resume=True)
dunlin.train("logistic", dunlin.Partitions(share), **{OPTIONS}, cluster=cluster).save(f"{{sys.argv[1]}}{{rank}}")
"""


def write_table(seed):
    random = np.random.default_rng(seed)
    x, city = random.normal(size=300), random.choice(["Oslo", "Lima", "Pune"], 300)
    labels = (x + (city == "Lima") + random.normal(size=300) > 0).astype(int)
    pyarrow.parquet.write_table(pa.table({"x": x, "city": city, "y": labels}), "all.parquet")


def run_ranks(argument, script=SCRIPT):
    environments = [{**os.environ, "RANK": str(rank), "WORLD_SIZE": "3"} for rank in range(3)]
    command = [sys.executable, "-c", script, argument]
    ranks = [subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True) for variables in environments]
    try:
        return [(rank.communicate(timeout=120)[1], rank.returncode) for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()


def test_partitions_train_the_model_of_their_concatenation_and_resume_only_on_the_same_data(scratch):
    write_table(1)
    expected = dunlin.train("logistic", "all.parquet", **OPTIONS, cluster=dunlin.processes(1))
    for rank, (errors, code) in enumerate(run_ranks("model")):
        assert (code, errors) == (0, "")
        np.testing.assert_array_equal(dunlin.load(f"model{rank}").table("weights"), expected.table("weights"))
    assert not list(scratch.iterdir())
    write_table(2)
    results = run_ranks("other")
    assert all(code != 0 for _, code in results)
    assert "ValueError" in results[0][0]
    assert "data" in results[0][0].splitlines()[-1]


#: One rank's training or test batches fail after the first. The argument is that rank and the name of the dataset.
FAILING_SCRIPT = f"""
import os, sys, dunlin, pyarrow.parquet
def batches(name):
    yield pyarrow.parquet.read_table("all.parquet")
    if sys.argv[1] == f"{{os.environ['RANK']}} {{name}}":
        raise OSError("cannot read /data/größe*.arrow:\\n100% full" + "!" * 3000)
train, test = (dunlin.Partitions(batches(name)) for name in ("train", "test"))
dunlin.train("logistic", train, test, **{OPTIONS}, cluster=dunlin.from_env(out="run", resume=True))
"""


@pytest.mark.parametrize(("failed", "name", "resumes"), [(0, "train", False), (1, "train", True), (2, "test", False)])
def test_exception_in_the_batches_of_one_rank_is_reported_by_all(scratch, failed, name, resumes):
    write_table(1)
    if resumes:
        assert all(code == 0 for _, code in run_ranks("none", FAILING_SCRIPT))
    reason = "OSError: cannot read /data/größe*.arrow: 100% full!"
    for rank, (errors, code) in enumerate(run_ranks(f"{failed} {name}", FAILING_SCRIPT)):
        expected = f"RuntimeError: rank {failed}: failed to supply its partitions: {reason}"
        assert code != 0
        assert errors.splitlines()[-1].startswith("100% full!" if rank == failed else expected), errors
    assert not list(scratch.iterdir())


#: The first call fails on all ranks, and the third only on rank 0. The targets are the number of the call.
LOOP_SCRIPT = """
import os, sys, dunlin, pyarrow as pa
for call in range(4):
    table = pa.table({"x": [1.0, 2, 3, 4] * 10, "y": [call - 0.5, call + 0.5, call + 0.5, call - 0.5] * 10})
    data = dunlin.Partitions(table) if sys.argv[1] == "partitions" else table
    options = {"label": "y" if call else "missing", "set": {"lambda": 0}}
    if (call, os.environ["RANK"]) == (2, "0"):
        options["unknown"] = 1
    try:
        result = round(float(dunlin.train("lasso", data, **options, cluster=dunlin.from_env()).predict(table).mean()))
    except (ValueError, TypeError, RuntimeError) as error:
        result = error if "cannot decode" in str(error) else "failed"
    print(result, file=sys.stderr)
"""


@pytest.mark.parametrize("data", ["partitions", "table"])
def test_ranks_stay_in_the_same_call_after_a_failure(data):
    assert [errors.split() for errors, _ in run_ranks(data, LOOP_SCRIPT)] == [["failed", "1", "failed", "3"]] * 3


#: Rank 1 passes a plain table in the first call, and an iterator that the second call has read in the third.
LOST_ROWS_SCRIPT = """
import os, sys, dunlin, pyarrow as pa
rank = int(os.environ["RANK"])
table = pa.table({"x": [float(rank)] * 10})
partitions = dunlin.Partitions(iter([table]) if rank == 1 else table)
for data in (table if rank == 1 else partitions, partitions, partitions):
    try:
        model = dunlin.train("kmeans", data, label="none", set={"clusters": 1}, cluster=dunlin.from_env())
        print("center", model.table("centres").item(), file=sys.stderr)
    except (ValueError, RuntimeError) as error:
        print(error, file=sys.stderr)
"""


def test_the_rows_of_a_rank_are_never_ignored():
    for errors, _ in run_ranks("", LOST_ROWS_SCRIPT):
        plain, first, second = errors.splitlines()
        assert "not wrapped in dunlin.Partitions" in plain
        assert first == "center 1.0"
        assert "an iterator that has already been read" in second


#: All ranks use the same index, rank 1 has an exhausted iterator, and only rank 2 has other plain data than rank 0.
MISTAKES_SCRIPT = """
import os, shutil, sys, warnings, dunlin, pyarrow as pa
rank = int(os.environ["RANK"])
table = pa.table({"x": [float(rank // 2)] * 10, "name": ["a", "b"] * 5})
with open(name := f"rows{rank}.csv", "w") as file:
    file.write("x,name\\n" + "1,a\\n2,b\\n" * (5 + rank // 2))
os.makedirs(directory := f"share{rank // 2}", exist_ok=True)
shutil.copy(name, directory)
plain = table, name, directory, f"{directory}/*.csv"
for data in (dunlin.Partitions({7: table}), dunlin.Partitions(iter([] if rank == 1 else [table])), *plain):
    options = {"label": "none", "categorical": ["name"], "set": {"clusters": 1}}
    with warnings.catch_warnings(record=True) as caught:
        try:
            dunlin.train("kmeans", data, **options, cluster=dunlin.from_env())
        except (ValueError, RuntimeError) as error:
            caught.append(error)
    print([str(getattr(each, "message", each)) for each in caught], file=sys.stderr)
"""


def test_duplicated_and_omitted_rows_are_reported():
    for rank, (errors, _) in enumerate(run_ranks("", MISTAKES_SCRIPT)):
        duplicated, exhausted, *plain = errors.splitlines()
        assert "ranks 0 and 1 both supply partition 7" in duplicated
        assert ("partition 1 is empty or has already been read" in exhausted) == (rank == 1)
        assert ["other training data than rank 0" in line for line in plain] == [rank == 2] * 4


#: Rank 2 has other test data than rank 0, except in the last call.
TEST_DATA_SCRIPT = """
import os, sys, warnings, dunlin, numpy as np, pyarrow as pa
rank = int(os.environ["RANK"])
def table(x):
    return pa.table({"x": [x, 1.0] * 5, "name": ["a", "b"] * 5})
with open(name := f"rows{rank}.csv", "w") as file:
    file.write("x,name\\n" + "1,a\\n2,b\\n" * (5 + rank // 2))
cases = [(table(0.0), test) for test in (table(float(rank // 2)), name, [None, None, table(0.0)][rank])]
cases += [(np.eye(3), np.eye(3 + rank // 2)), (table(0.0), [table(0.0), table(0.0), None][rank])]
for train, test in cases:
    with warnings.catch_warnings(record=True) as caught:
        options = {"label": "none"} if isinstance(train, pa.Table) else {}
        dunlin.train("kmeans", train, test=test, set={"clusters": 1}, **options, cluster=dunlin.from_env())
    print(sum("other test data than rank 0" in str(each.message) for each in caught), file=sys.stderr)
"""


def test_a_rank_with_other_test_data_gives_a_warning() -> None:
    assert [errors.split() for errors, _ in run_ranks("", TEST_DATA_SCRIPT)] == [["0"] * 5] * 2 + [list("11110")]


#: Each rank has its own directory, and that of rank 2 has no part.
FILES_SCRIPT = f"""
import os, shutil, dunlin
rank = os.environ["RANK"]
os.makedirs(f"{{rank}}/data")
if rank != "2":
    shutil.copy("all.parquet", f"{{rank}}/data/{{rank}}.parquet")
os.chdir(rank)
dunlin.train("logistic", "data", **{OPTIONS}, cluster=dunlin.from_env())
"""


def test_warnings_about_the_files_of_other_ranks_are_raised():
    write_table(1)
    errors, code = run_ranks("", FILES_SCRIPT)[0]
    assert code == 0, errors
    assert "RuntimeWarning: data has no files on rank 2" in errors


def test_a_guessed_label_is_reported():
    table = pa.table({"x": [1.0, 2, 3, 4], "y": [0, 1, 1, 0], "day": [1, 2, 1, 2]})
    with pytest.warns(UserWarning, match='column "day" is used as the label'):
        dunlin.train("logistic", dunlin.Partitions(table), cluster=dunlin.from_env())


def test_dataframes_are_partitions_too():
    pytest.importorskip("pandas")
    write_table(1)
    frame = pyarrow.parquet.read_table("all.parquet").to_pandas()
    expected = dunlin.train("logistic", "all.parquet", **OPTIONS, cluster=dunlin.processes(1))
    partitions = dunlin.Partitions({0: frame[:100], 1: [frame[100:150], frame[150:]]})
    model = dunlin.train("logistic", partitions, **OPTIONS, cluster=dunlin.from_env())
    np.testing.assert_array_equal(model.table("weights"), expected.table("weights"))
    with pytest.raises(TypeError, match="apply the model to each batch"):
        model.predict(partitions)


@pytest.mark.parametrize(
    ("batches", "options", "error", "message"),
    [
        ([[1, 2]], {}, TypeError, "expected Arrow record batches or tables, got list"),
        ({-1: []}, {}, ValueError, "invalid partition index -1"),
        ([], {}, ValueError, "train"),
        ([], {"callbacks": [print]}, ValueError, "callbacks are not supported"),
        ([], {"test": "test.csv"}, ValueError, "must be of the same type"),
        ([], {"cluster": None}, ValueError, r"needs cluster=dunlin\.from_env"),
    ],
)
def test_invalid_arguments_are_rejected(batches, options, error, message):
    with pytest.raises(error, match=message):
        dunlin.train("kmeans", dunlin.Partitions(batches), **{"cluster": dunlin.from_env(), **options})


@pytest.mark.parametrize("kind", ["list", "struct", "map"])
def test_nested_dictionaries_may_differ_between_batches(kind, monkeypatch):
    def batch(x, tag):
        tags = pa.array([tag]).dictionary_encode()
        nested = {
            "list": pa.ListArray.from_arrays([0, 1], tags),
            "struct": pa.StructArray.from_arrays([tags], ["tag"]),
            "map": pa.MapArray.from_arrays([0, 1], ["tag"], tags),
        }
        return pa.record_batch({"x": [x], "tags": nested[kind]})

    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    data = dunlin.Partitions([batch(1.0, "a"), batch(3.0, "b")])
    model = dunlin.train("kmeans", data, label="none", ignore=["tags"], set={"clusters": 1}, cluster=dunlin.from_env())
    assert model.table("centres").item() == 2
