"""The exit code of `dunlin run` if the leader of `dunlin.join` is killed while it saves the result."""

import os
import signal
import subprocess
import time
from pathlib import Path

import dunlin
import pytest
import torch
from fork_server import forking_python


def main():
    model = torch.nn.Linear(2, 1)
    flock = dunlin.join(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if "LEAVES" in os.environ:
        flock.leave()
    if flock.is_leader:
        os.kill(os.getpid(), signal.SIGKILL)
    # The other process is still running when the launcher notices the failure.
    deadline = time.monotonic() + 120
    while "exited" not in Path("log").read_text() and time.monotonic() < deadline:
        time.sleep(0.05)


@pytest.mark.parametrize("leaves", [True, False])
def test_the_job_fails_although_another_process_remains(tmp_path, monkeypatch, leaves):
    if leaves:
        monkeypatch.setenv("LEAVES", "1")
    flags = ["-n", "2", "--min-workers=1", f"--coordinator={(tmp_path / 'election').as_uri()}"]
    with (tmp_path / "log").open("w") as log:
        command = ["dunlin", "run", *flags, "--", forking_python(), __file__]
        code = subprocess.run(command, cwd=tmp_path, stderr=log, timeout=300, check=False).returncode
    assert code == 128 + signal.SIGKILL, (tmp_path / "log").read_text()


if __name__ == "__main__":
    main()
