"""`spot.train` on workers that fail, leave and join."""

import os
import subprocess
from pathlib import Path

import pytest
from spot_support import SCRIPT, fault_free_result, launch, ledger


@pytest.fixture
def single_process() -> list[str]:
    return fault_free_result()


def test_one_process_learns(single_process: list[str]) -> None:
    assert single_process[0] == "40"
    assert float(single_process[3]) > 1.5


@pytest.mark.parametrize("faults", [("lead-1=15",), ("work-1=8", "work-2=16", "work-notice=24")])
def test_failures_leave_the_result_bitwise_identical(
    tmp_path: Path, single_process: list[str], faults: tuple[str, ...]
) -> None:
    found = launch(SCRIPT, tmp_path, *faults, workers=3).stdout.split()
    # A restarted leader has not seen all losses.
    assert found[:3] == single_process[:3]
    assert all((tmp_path / f"{fault.split('=')[0]}.done").exists() for fault in faults)
    audit = subprocess.run(
        ["dunlin", "audit", tmp_path / "run", "--json", "--replay"], capture_output=True, text=True, check=False
    )
    assert audit.returncode == 0, audit.stderr
    assert "every sample" in audit.stdout or "holds" in audit.stdout
    departures, leader_starts = ledger(tmp_path / "run", "gone"), ledger(tmp_path / "run", "begun")
    assert len(departures) + len(leader_starts) > len(faults)
    if "work-notice=24" in faults:
        assert any(event["handed_over"] for event in departures)


def test_a_model_too_large_for_one_worker_trains_in_stages(tmp_path: Path, single_process: list[str]) -> None:
    assert launch(SCRIPT, tmp_path, "memory=24000", "work-1=4", workers=3).stdout.split()[:3] == single_process[:3]
    assert (tmp_path / "work-1.done").exists()
    assert min(event["stages"] for event in ledger(tmp_path / "run", "layout") if event["workers"]) > 1


def test_the_example_of_the_guide_runs(tmp_path, monkeypatch):
    page = (Path(__file__).parents[3] / "docs/guides/pytorch.md").read_text()
    _, section = page.split("## Pipeline-parallel training")
    monkeypatch.chdir(tmp_path)
    exec(section.split("```python\n")[1].split("```")[0], {})
    assert (tmp_path / "model.pt").exists()


@pytest.mark.parametrize(
    ("devices", "expected"), [("-1", "one per CPU core"), ("0, GPU-8f6c,-1,2", "2 workers, one per GPU")]
)
def test_the_list_of_visible_gpus_ends_at_an_invalid_entry(devices, expected):
    command, environment = ["dunlin", "spot", "run", "--", "true"], {**os.environ, "CUDA_VISIBLE_DEVICES": devices}
    assert expected in subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60).stderr
