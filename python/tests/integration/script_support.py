"""Runs the programs in `existing_scripts`, and reads their results."""

import os
import subprocess
import sys
from pathlib import Path

import torch
from fork_server import LOOPBACK

SCRIPTS = Path(__file__).with_name("existing_scripts")
FRAMEWORKS = ["ddp", "accelerate", "trainer", "lightning"]
ENVIRONMENT = {"GLOO_SOCKET_IFNAME": LOOPBACK, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
#: Rank 1 is killed in the 16th of 40 training steps.
KILL = "1:16:SIGKILL"


def start(command, directory, **variables):
    """Start a launcher in `directory`, which it creates."""
    directory.mkdir(exist_ok=True)
    environment = {**os.environ, **ENVIRONMENT, "PYTHON_EXEC": sys.executable, **variables}
    arguments = [str(word) for word in command]
    return subprocess.Popen(arguments, cwd=directory, env=environment, stderr=subprocess.PIPE, text=True)


def finish(process, exit_code=0):
    """Wait for a launcher, check its exit code and return its error output."""
    try:
        log = process.communicate(timeout=600)[1]
    finally:
        process.kill()
    assert process.returncode == exit_code, log
    return log


def replicas(directory):
    """Return the parameters that each rank has saved, by rank."""
    paths = sorted(directory.glob("replica*.pt"))
    return {int(path.stem.removeprefix("replica")): torch.load(path)["parameters"] for path in paths}


def assert_survivors_agree(directory):
    """Check the result of a run on three ranks with the fault `KILL`."""
    saved = replicas(directory)
    assert list(saved) == [0, 2]
    torch.testing.assert_close(saved[0], saved[2], rtol=0, atol=0)
    assert len(torch.load(directory / "replica0.pt")["step_times"]) == 40
    assert list(directory.glob("model*"))
    assert not list(directory.glob("dunlin-state-*"))
