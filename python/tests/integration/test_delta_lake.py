"""Tests of Delta Lake tables as delta-rs writes them."""

import json
import shutil
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from ports import reserve_ports


def run(*arguments, cwd=None, label="y"):
    command = ["dunlin", *arguments, "--label", label, "--categorical", "auto"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=cwd)


def count_rows(path):
    """Returns the number of rows that Dunlin reads, or `None` if it rejects the table."""
    result = run("data", path, "--json")
    if result.returncode:
        assert "is a Delta Lake table" in result.stderr
        return None
    return json.loads(result.stdout)["rows"]


def expire_commits(path):
    DeltaTable(path).create_checkpoint()
    for commit in sorted(path.glob("_delta_log/*.json"))[:-1]:
        commit.unlink()


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("change", [lambda table: table.delete("x = 3"), lambda table: table.optimize.compact()])
def test_a_table_is_rejected_until_its_removed_files_are_vacuumed(tmp_path, change, expires):
    def append():
        rows = pa.table({"x": range(12), "day": ["Mon", "a b", "100%"] * 4, "y": [0, 1] * 6})
        write_deltalake(tmp_path, rows, mode="append", partition_by="day")

    append()
    append()
    assert count_rows(tmp_path) == 24
    change(DeltaTable(tmp_path))
    append()
    if expires:
        expire_commits(tmp_path)
    append()
    assert count_rows(tmp_path) is None
    assert count_rows(tmp_path / "day=Mon") is None
    DeltaTable(tmp_path).vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)
    assert count_rows(tmp_path) == DeltaTable(tmp_path).count()
    assert count_rows(tmp_path / "day=Mon") == DeltaTable(tmp_path).count() - 32


def test_a_deletion_vector_is_found_in_a_checkpoint(tmp_path):
    write_deltalake(tmp_path, pa.table({"x": range(12), "y": [0, 1] * 6}))
    (commit,) = tmp_path.glob("_delta_log/*.json")
    # delta-rs rewrites a file instead of marking its deleted rows.
    vector = {"storageType": "i", "pathOrInlineDv": "00000", "sizeInBytes": 4, "cardinality": 1}
    actions = list(map(json.loads, commit.read_text().splitlines()))
    next(action["add"] for action in actions if "add" in action)["deletionVector"] = vector
    commit.write_text("\n".join(map(json.dumps, actions)))
    DeltaTable(tmp_path).create_checkpoint()
    commit.unlink()
    assert count_rows(tmp_path) is None


def create(path, appends=1):
    for _ in range(appends):
        write_deltalake(path, pa.table({"x": range(12), "y": [0, 1] * 6}), mode="append")
    return DeltaTable(path)


def test_tables_in_partition_directories_are_checked_and_patterns_warn(tmp_path):
    def warns():
        result = run("train", "logistic", "--train", tmp_path / "**/*.parquet")
        assert result.returncode == 0
        return "deleted and repeated rows" in result.stderr

    create(tmp_path / "year=1")
    table = create(tmp_path / "year=2")
    assert (count_rows(tmp_path), warns()) == (24, False)
    table.delete("x = 3")
    assert (count_rows(tmp_path), warns()) == (None, True)


@pytest.mark.parametrize(
    ("pattern", "contents"), [("_delta_log/*1.json", None), ("_delta_log/*2.json", '{"add"'), ("*.parquet", "")]
)
def test_a_missing_or_damaged_file_is_named(tmp_path, pattern, contents):
    create(tmp_path, appends=3)
    (file := next(tmp_path.glob(pattern))).unlink()
    if contents is not None:
        file.write_text(contents)
    result = run("data", tmp_path)
    assert result.returncode == 2
    assert file.name in result.stderr


def test_a_checkpoint_is_found_without_its_hint(tmp_path):
    create(tmp_path, appends=3)
    expire_commits(tmp_path)
    (tmp_path / "_delta_log/_last_checkpoint").unlink()
    assert count_rows(tmp_path) == 36


@pytest.mark.parametrize("extension", ["json", "parquet"])
def test_a_checkpoint_may_list_its_files_in_sidecars(tmp_path, extension):
    # delta-rs reads such checkpoints, but does not write them.
    create(tmp_path, appends=3)
    expire_commits(tmp_path)
    (classic,) = (log := tmp_path / "_delta_log").glob("*.checkpoint.parquet")
    actions = pq.read_table(classic)
    classic.unlink()
    (log / "_sidecars").mkdir()
    pq.write_table(actions.select(["add"]).drop_null(), sidecar := log / "_sidecars/files.parquet")
    rows = [{name: actions[name].drop_null()[0].as_py(maps_as_pydicts="strict")} for name in ("protocol", "metaData")]
    rows.append({"sidecar": {"path": sidecar.name, "sizeInBytes": sidecar.stat().st_size, "modificationTime": 0}})
    checkpoint = classic.with_suffix(f".{uuid.UUID(int=1)}.{extension}")
    if extension == "json":
        checkpoint.write_text("\n".join(map(json.dumps, rows)))
    else:
        pq.write_table(pa.Table.from_pylist(rows, actions.schema), checkpoint)
    assert count_rows(tmp_path) == DeltaTable(tmp_path).count() == 36


@pytest.mark.parametrize("expires", [False, True])
def test_column_mapping_is_named(tmp_path, expires):
    rows = pa.table({"x": range(12), "y": [0, 1] * 6})
    write_deltalake(tmp_path, rows, configuration={"delta.columnMapping.mode": "name"})
    if expires:
        expire_commits(tmp_path)
    assert "with column mapping" in run("data", tmp_path).stderr
    file = next(tmp_path.glob("??/*.parquet"))
    label = pq.read_schema(file).names[1]
    assert "with column mapping" in run("data", file.parent, label=label).stderr
    result = run("train", "logistic", "--train", tmp_path / "**/*.parquet", label=label)
    assert "with column mapping, whose files" in result.stderr


@pytest.mark.parametrize("copies", ["identical", "partial", "different"])
def test_hosts_need_the_same_version(tmp_path, copies):
    def train(rank):
        cluster = ["--cluster", "hosts:../hosts", "--rank", rank]
        return run("train", "logistic", "--train", "table", *cluster, cwd=tmp_path / rank)

    table = create(tmp_path / "0/table", appends=2)
    shutil.copytree(tmp_path / "0", tmp_path / "1", copy_function=shutil.copy)
    if copies == "partial":
        for rank in range(2):
            sorted(tmp_path.glob(f"{rank}/table/*.parquet"))[rank].unlink()
    if differ := copies == "different":
        table.delete("x = 3")
        table.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)
    with reserve_ports(2) as ports, ThreadPoolExecutor(2) as pool:
        (tmp_path / "hosts").write_text("".join(f"127.0.0.1:{port}\n" for port in ports))
        leader, _ = pool.map(train, "01")
    assert leader.returncode == (2 if differ else 0)
    assert ("different versions" if differ else "24 rows") in leader.stderr
