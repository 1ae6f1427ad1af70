"""The exit code of `dunlin run` if the leader of `dunlin.join` is killed while it saves, or a rank before it joins."""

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
    if "EXIT_CODE" in os.environ and os.environ["RANK"] == "1":
        os._exit(int(os.environ["EXIT_CODE"]))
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


@pytest.mark.parametrize(("code", "has_coordinator"), [(7, False), (7, True), (0, False)])
def test_the_job_fails_if_a_rank_exits_before_it_joins(tmp_path, monkeypatch, code, has_coordinator):
    monkeypatch.setenv("EXIT_CODE", str(code))
    monkeypatch.setenv("DUNLIN_TEST_TIMEOUTS", "child_exit_grace=1")
    flags = [f"--coordinator={(tmp_path / 'election').as_uri()}"] * has_coordinator
    command = ["dunlin", "run", "-n", "2", "--min-workers=1", *flags, "--", forking_python(), __file__]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == (code or 1), result.stderr
    assert "cannot connect without rank 1" in result.stderr


if __name__ == "__main__":
    main()
