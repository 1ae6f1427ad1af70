"""Runs the PyTorch scripts in ../shared/inputs/torch. Each exits with 0 only if its result is correct."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fork_server import LOOPBACK, forking_python

DIRECTORY = Path(__file__).parents[4] / "shared/inputs/torch"
#: Scripts that sleep for more than two minutes. They start first and run beside the others.
SLEEPING = {"13_long_evaluation.py"}
#: How many other scripts run at a time.
CONCURRENCY = 2

if not DIRECTORY.is_dir():
    pytest.skip(f"{DIRECTORY} is absent", allow_module_level=True)


def run_script(script, directory):
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": LOOPBACK}
    command = [forking_python(), DIRECTORY / script]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=600)


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    """Start the scripts of the selected tests, and return a future for each."""
    scripts = [item.callspec.params["script"] for item in request.session.items if item.path == request.path]
    forking_python()  # Start the server before the threads need it.
    sleeping, busy = ThreadPoolExecutor(len(SLEEPING)), ThreadPoolExecutor(CONCURRENCY)
    yield {
        script: (sleeping if script in SLEEPING else busy).submit(run_script, script, tmp_path_factory.mktemp("script"))
        for script in scripts
    }
    for pool in (busy, sleeping):
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("script", sorted(path.name for path in DIRECTORY.glob("[0-9]*.py")))
def test_script_passes(script, runs):
    run = runs[script].result()
    assert run.returncode == 0, run.stdout + run.stderr
