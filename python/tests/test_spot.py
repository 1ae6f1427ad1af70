"""Networks in pipelines on machines that are taken away, where a Python with PyTorch is there."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from test_flock import PACKAGE, python

SCRIPT = Path(__file__).parent / "pipelines.py"
PROGRAM = PACKAGE.parents[1] / "debug" / "dunlin"


def run(out: Path, *faults: str, launcher: tuple[str, ...] = ()) -> list[str]:
    """What `pipelines.py` says in the end: steps, last loss, a digest of the model, and how much the loss fell."""
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE.parent), "OMP_NUM_THREADS": "1"}
    command = [*launcher, python(), str(SCRIPT), str(out), *faults]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    return run(tmp_path_factory.mktemp("alone"))


def test_one_process_learns(alone: list[str]) -> None:
    assert alone[0] == "40"
    assert float(alone[3]) > 1.5


@pytest.mark.parametrize("faults", [("lead-1=15",), ("work-1=60", "work-2=150", "work-notice=200")])
def test_machines_come_and_go_and_the_bits_stay(tmp_path: Path, alone: list[str], faults: tuple[str, ...]) -> None:
    launcher = (str(PROGRAM), "spot", "run", "--workers", "3", "--")
    found = run(tmp_path, *faults, launcher=launcher)
    # Whoever leads after another has not seen all losses.
    assert found[:3] == alone[:3]
    assert all((tmp_path / f"{fault.split('=')[0]}.done").exists() for fault in faults)
    audit = subprocess.run(
        [PROGRAM, "audit", tmp_path / "run", "--json", "--replay"], capture_output=True, text=True, check=False
    )
    assert audit.returncode == 0, audit.stderr
    assert "every sample" in audit.stdout or "holds" in audit.stdout
    events = [json.loads(line) for line in (tmp_path / "run" / "ledger.jsonl").read_text().splitlines()]
    kinds = [event["event"] for event in events]
    assert kinds.count("gone") + kinds.count("begun") > len(faults)
    if "work-notice=200" in faults:
        assert [event for event in events if event["event"] == "gone" and event["handed_over"]]


def test_a_network_that_no_machine_can_hold_learns_in_stages(tmp_path: Path, alone: list[str]) -> None:
    launcher = (str(PROGRAM), "spot", "run", "--workers", "3", "--")
    assert run(tmp_path, "memory=24000", "work-1=60", launcher=launcher)[:3] == alone[:3]
    events = [json.loads(line) for line in (tmp_path / "run" / "ledger.jsonl").read_text().splitlines()]
    assert min(event["stages"] for event in events if event["event"] == "layout" and event["workers"]) > 1


def test_a_run_goes_on_from_its_folder(tmp_path: Path, alone: list[str]) -> None:
    """Asked for again, it is there at once."""
    assert run(tmp_path)[:3] == alone[:3]
    again = subprocess.run(
        [python(), str(SCRIPT), str(tmp_path)],
        env={**os.environ, "PYTHONPATH": str(PACKAGE.parent)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert again.stdout.split()[2] == alone[2], again.stderr
    assert "nothing was trained" in again.stderr


def execute(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Runs a program that has PyTorch and the package."""
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE.parent)}
    command = [python(), "-c", code]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def test_the_example_of_the_manual_runs(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs" / "preemptible.md").read_text()
    example = page.split("```python\n")[1].split("```")[0]
    data = "from torch.utils.data import TensorDataset\nimport torch\n"
    data += "dataset = TensorDataset(torch.randint(65, (600, 8)), torch.randint(65, (600,)))\n"
    done = execute(data + example, tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "model.pt").exists()


def test_a_module_that_does_not_repeat_itself_is_named(tmp_path: Path) -> None:
    code = """
import itertools, torch
from dunlin import spot
from torch import nn
class Wild(nn.Module):
    count = itertools.count()
    def forward(self, x):
        return x + next(self.count)
data = torch.utils.data.TensorDataset(torch.randn(20, 4), torch.randn(20, 2))
spot.train([nn.Linear(4, 2), Wild()], nn.functional.mse_loss, data)
"""
    assert "layer 1, Wild, gives other numbers" in execute(code, tmp_path).stderr
    done = execute(code.replace("data)", "data, exact=False)"), tmp_path)
    assert done.returncode == 0, done.stderr


def test_it_learns_what_a_plain_loop_does(tmp_path: Path) -> None:
    """A fault that all layouts share does not show in their bits."""
    code = """
import copy, torch
from dunlin import spot
from torch import nn
torch.manual_seed(0)
ours = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 4))
ours[3].weight = ours[0].weight
plain, x, y = copy.deepcopy(ours), torch.randn(24, 4) + 2, torch.randn(24, 4)
loss, make = nn.functional.mse_loss, spot.SGD(lr=0.5, momentum=0.9)
data = torch.utils.data.TensorDataset(x, y)
spot.train(ours, loss, data, optimizer=make, global_batch=8, micro_batches=1, shuffle=False, clip=0.1)
optimizer = make(list(plain.parameters()))
for inputs, targets in zip(x.split(8), y.split(8)):
    optimizer.zero_grad()
    loss(plain(inputs), targets).backward()
    assert nn.utils.clip_grad_norm_(plain.parameters(), 0.1) > 0.2
    optimizer.step()
torch.testing.assert_close(ours.state_dict(), plain.state_dict())
"""
    done = execute(code, tmp_path)
    assert done.returncode == 0, done.stderr
