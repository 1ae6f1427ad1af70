"""Process-wide setup for the tests."""

import os
import signal
from pathlib import Path

import dunlin
import pytest
from integration.ports import reserve_ports

# A shell starts background jobs with SIGINT ignored, which would make the Ctrl-C tests hang.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Under nohup, children would inherit an ignored SIGHUP.
signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Use the CLI that `cargo test` built. A wheel installs it on the PATH.
os.environ["PATH"] = os.pathsep.join([str(Path(dunlin.__file__).parents[2] / "debug"), os.environ["PATH"]])

# These scripts train when they are imported.
collect_ignore = ["integration/existing_scripts"]


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    """Makes this process the only rank of a launcher, in an empty directory. Yields the temporary directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "scratch").mkdir()
    variables = {"TMPDIR": tmp_path / "scratch", "PYTHONPATH": Path(dunlin.__file__).parents[1]}
    with reserve_ports() as (port,):
        variables |= {"RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        for name, value in variables.items():
            monkeypatch.setenv(name, str(value))
        yield tmp_path / "scratch"
