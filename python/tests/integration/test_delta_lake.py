"""Tests of Delta Lake tables as delta-rs writes them."""

import json
import subprocess

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake


def count_rows(path):
    """Returns the number of rows that Dunlin reads, or `None` if it rejects the table."""
    command = ["dunlin", "data", path, "--label", "y", "--categorical", "auto", "--json"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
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
