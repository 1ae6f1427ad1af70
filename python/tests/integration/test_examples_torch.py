"""Runs the PyTorch programs in `examples/` with the commands that their docstrings give."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize("name", ["data_parallel.py", "spot_training.py"])
def test_example_learns_on_two_workers(name, tmp_path):
    script = EXAMPLES / name
    launcher = re.search(rf"^Run with: (.+) python {name}$", script.read_text(), re.MULTILINE)[1].split()
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    command = [*launcher, sys.executable, script]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr
    # Only the leader reports. The classes are balanced, so guessing scores 0.5.
    (accuracy,) = re.findall(r"test accuracy: (\S+)", result.stdout)
    assert float(accuracy) > 0.9
    assert (tmp_path / "model.pt").exists()
