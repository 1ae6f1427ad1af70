"""Runs the PyTorch scripts in ../shared/inputs/torch. Each exits with 0 only if its result is correct."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

DIRECTORY = Path(__file__).parents[4] / "shared/inputs/torch"
#: Scripts that sleep for more than two minutes.
LONG = {"13_long_evaluation.py"}

if not DIRECTORY.is_dir():
    pytest.skip(f"{DIRECTORY} is absent", allow_module_level=True)


@pytest.mark.parametrize("script", sorted(path.name for path in DIRECTORY.glob("[0-9]*.py")))
def test_script_passes(script, tmp_path):
    if script in LONG and os.environ.get("DUNLIN_TESTS") != "long":
        pytest.skip("set DUNLIN_TESTS=long to run it")
    # The scripts run in another directory, and nothing may be written beside them.
    path = os.pathsep.join(os.path.abspath(entry) for entry in sys.path)
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, DIRECTORY / script]
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert run.returncode == 0, run.stdout + run.stderr
