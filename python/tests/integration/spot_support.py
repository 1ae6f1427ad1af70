"""Shared by the tests of `dunlin.spot.train`: the plain PyTorch reference, and process launching."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import torch
from dunlin import spot
from fork_server import forking_python
from minio_server import serve, use_only
from ports import reserve_ports
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

SCRIPT = Path(__file__).with_name("spot_faulty_script.py")

# Tests compare this process with workers, which have one thread. On some CPUs, rounding depends on the thread count.
torch.set_num_threads(1)


@dataclass
class Program:
    """A training problem that runs either in plain PyTorch or in `spot.train`."""

    model: nn.Sequential
    loss: Any
    data: Any
    optimizer: Any = field(default_factory=lambda: spot.SGD(lr=0.1))
    global_batch: int = 12
    micro_batches: int = 5
    clip: float | None = None
    schedule: Any = None

    def train_plain(self):
        """Trains for one epoch without Dunlin, and returns the losses."""
        optimizer, losses = self.optimizer(list(self.model.parameters())), []
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, self.schedule or (lambda _: 1))
        for inputs, target in DataLoader(self.data, self.global_batch):
            optimizer.zero_grad()
            loss = self.loss(self.model(inputs), target)
            loss.backward()
            if self.clip:
                nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)
            optimizer.step()
            scheduler.step()
            losses.append(loss.item())
        return losses

    def train(self, **options):
        """Trains with `spot.train`, and returns the losses."""
        settings = {**vars(self), "shuffle": False, **options}
        return spot.train(settings.pop("model"), settings.pop("loss"), settings.pop("data"), **settings).losses


def classifier(*middle, loss=nn.functional.cross_entropy, **settings):
    """Returns a small seeded problem, with the `middle` layers applied to 8 features."""
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(43, 6), torch.randint(4, (43,)))
    return Program(nn.Sequential(nn.Linear(6, 8), *middle, nn.Tanh(), nn.Linear(8, 4)), loss, data, **settings)


def assert_matches_plain(make, loss_atol=1e-5, state_rtol=1e-5, **options):
    """Trains the program that `make` returns both ways, and compares the losses and the final state."""
    torch.manual_seed(0)
    expected = make()
    torch.manual_seed(0)
    found = make()
    torch.testing.assert_close(found.train(**options), expected.train_plain(), rtol=1e-5, atol=loss_atol)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=state_rtol, atol=1e-5)


def launch(script, *arguments, workers=0, status=0, python=None, flags=()):
    """Runs a script alone, or under `dunlin spot run`. The default interpreter is `forking_python`."""
    launcher = ["dunlin", "spot", "run", "--workers", workers, *flags, "--"] if workers else []
    command = [str(argument) for argument in [*launcher, python or forking_python(), script, *arguments]]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == status, result.stderr
    return result


@contextmanager
def run_in_a_bucket(directory, monkeypatch):
    """Starts MinIO, makes it the only store that clients know, and yields the URL that it also sets as RUN_URL."""
    if not (program := shutil.which("minio")):
        pytest.skip("minio is not on the PATH")
    with reserve_ports() as (port,), serve(program, directory, port) as address:
        use_only(address, monkeypatch)
        monkeypatch.setenv("RUN_URL", "s3://data/run")
        yield os.environ["RUN_URL"]


def ledger(run, kind):
    """Returns the events of one kind in a run directory."""
    events = map(json.loads, (run / "ledger.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == kind]


@cache
def fault_free_result():
    """Returns the output of `SCRIPT` in one process: steps, last loss, model digest and loss reduction."""
    with TemporaryDirectory() as directory:
        return launch(SCRIPT, directory).stdout.split()


def layer_state(replica, layer):
    """Returns the serialized state of a layer."""
    return np.concatenate(replica.serialize(layer))
