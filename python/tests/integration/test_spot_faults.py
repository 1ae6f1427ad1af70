"""`spot.train` with failing or hanging user code, a closed terminal, a full disk and a run in an object store."""

import json
import os
import pty
import resource
import signal
import subprocess
import sys
import time

import pytest
import torch
from spot_support import SCRIPT, classifier, fault_free_result, launch, ledger, run_in_a_bucket
from torch import nn


def audit(run):
    result = subprocess.run(
        ["dunlin", "audit", run, "--json"], capture_output=True, text=True, timeout=120, check=False
    )
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


class Flaky(nn.Module):
    """The identity, which raises an exception in the next pass that is named in `faults`."""

    def __init__(self, faults):
        super().__init__()
        self.faults = faults

    def _fail(self, kind):
        if kind in self.faults:
            self.faults.remove(kind)
            raise MemoryError(kind)

    def forward(self, x):
        """Returns its input."""
        self._fail("forward")
        if x.requires_grad:
            x.register_hook(lambda _: self._fail("backward"))
        return x


@pytest.mark.parametrize("kind", ["forward", "backward"])
def test_a_failed_pass_leaves_no_trace_in_buffers_or_gradients(kind):
    def train(fault):
        faults = set()

        def schedule(step):
            faults.update([fault] if step == 1 else [])
            return 1.0

        program = classifier(nn.BatchNorm1d(8), Flaky(faults), micro_batches=1, schedule=schedule)
        return program.train(), program.model.state_dict()

    with pytest.warns(UserWarning, match=f"retrying micro-batch 0 of step 2.*{kind}"):
        found = train(kind)
    torch.testing.assert_close(found, train(None), rtol=0, atol=0)


def test_an_unreadable_sample_is_named_and_the_progress_is_saved(tmp_path):
    program, unreadable = classifier(schedule=lambda _: unreadable.add(30) or 1.0), set()

    class Images(torch.utils.data.Subset):
        def __getitem__(self, index):
            if index in unreadable:
                raise OSError("image file is truncated")
            return self.dataset[index]

        __getitems__ = None

    program.data = Images(program.data, range(len(program.data)))
    with pytest.warns(UserWarning, match="retrying"), pytest.raises(RuntimeError, match=r"sample 30 .*truncated"):
        program.train(out=tmp_path)
    assert [event["step"] for event in ledger(tmp_path, "saved")] == [2]


def test_workers_that_raise_or_hang_leave_the_result_bitwise_identical(tmp_path):
    result = launch(SCRIPT, tmp_path, "timeout=6", "work-raise=2", "work-hang=8", "work-gil=20", workers=2)
    assert result.stdout.split()[:3] == fault_free_result()[:3]
    remarks = [event["text"] for event in ledger(tmp_path / "run", "remark")]
    assert any("loading sample" in text and "the file server did not respond" in text for text in remarks)
    assert any("has made no progress" in text and "time.sleep(3600)" in text for text in remarks)
    assert any("has made no progress" in text and "in inject" in text and "time.sleep" not in text for text in remarks)
    assert "left: it hung in user code" in result.stderr
    assert audit(tmp_path / "run")["proof"]["result"] == "holds"


def test_closing_the_terminal_saves_a_checkpoint(tmp_path):
    (tmp_path / "slow").touch()
    terminal, device = pty.openpty()
    # A forked script would neither receive the signal nor flush its output at exit.
    command = ["dunlin", "spot", "run", "--workers", "1", "--", sys.executable, SCRIPT, tmp_path]
    with subprocess.Popen(command, stdout=device, stderr=device, start_new_session=True) as launcher:
        try:
            path, deadline = tmp_path / "run" / "ledger.jsonl", time.monotonic() + 240
            while not (path.exists() and '"event":"step"' in path.read_text()):
                assert launcher.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.05)
            os.close(terminal)
            os.killpg(launcher.pid, signal.SIGHUP)
            assert launcher.wait(120) == 3
        finally:
            launcher.kill()
            os.close(device)
    (ended,) = ledger(tmp_path / "run", "ended")
    assert ended["reason"] == "interrupted"
    assert (tmp_path / "run" / "saved" / str(ended["step"])).exists()


def test_ledger_lines_are_kept_while_the_disk_is_full(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    def schedule(step):
        if step == 2:  # the next line fits only in part
            resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "ledger.jsonl").stat().st_size + 20, limits[1]))
        if step == 8:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        return 1.0

    try:
        with pytest.warns(UserWarning, match="failed to write the ledger, will retry"):
            classifier(schedule=schedule).train(out=tmp_path, steps=12)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    report = audit(tmp_path)
    assert (report["proof"]["epochs"], report["damaged_lines"]) == (3, [])


def test_a_run_in_a_bucket_survives_its_leader(tmp_path, monkeypatch):
    expected = fault_free_result()[:3]
    with run_in_a_bucket(tmp_path, monkeypatch) as url:
        assert launch(SCRIPT, tmp_path, "lead-1=15", workers=1).stdout.split()[:3] == expected
        assert (tmp_path / "lead-1.done").exists()
        report = audit(url)
        assert (report["proof"]["result"], len(report["steps"])) == ("holds", 40)
        assert report["dollars"] is not None, "the profile is uploaded"
        alone = launch(SCRIPT, tmp_path)
        assert alone.stdout.split()[2] == expected[2], "the last checkpoint has the model"
        assert "different script" not in alone.stderr

        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a-wrong-secret")
        error = launch(SCRIPT, tmp_path, status=1).stderr
        assert url in error
        assert "a-wrong-secret" not in error


def test_a_slow_worker_is_named_as_the_bottleneck(tmp_path):
    assert launch(SCRIPT, tmp_path, "straggle=200", workers=2).stdout.split() == fault_free_result()
    report = json.loads(subprocess.check_output(["dunlin", "show", tmp_path / "run", "--json"], timeout=120))
    stragglers = [found["worker"] for found in report["bottlenecks"] if found["cause"] == "straggler"]
    assert [name.split()[0] for name in stragglers] == ["straggler"], report["bottlenecks"]
