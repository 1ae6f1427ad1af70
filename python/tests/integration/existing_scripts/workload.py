"""The model and data of the scripts in this directory, which are written for torchrun and do not import Dunlin.

The model injects faults: with FAULT=RANK:STEP:SIGNAL, that rank sends itself the signal in that training step.
"""

import os
import signal
import time

import torch
from torch import nn

SAMPLES, BATCH = 480, 8
DEVICE = os.environ.get("DUNLIN_TEST_DEVICE", "cpu")
if DEVICE == "cuda":
    os.environ["LOCAL_RANK"] = "0"  # Frameworks select the GPU with that index, and one GPU must suffice.


def dataset(count=SAMPLES, seed=0):
    points = torch.randn(count, 16, generator=torch.Generator().manual_seed(seed))
    return [{"points": point, "labels": point[:4].argmax()} for point in points]


class Classifier(nn.Module):
    """A small classifier that records when each training step starts."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(16, 96, bias=False), nn.BatchNorm1d(96), nn.ReLU(), nn.Linear(96, 4))
        self.step_times = []

    def forward(self, points, labels):
        """Return the loss and the logits."""
        if self.training:
            self.step_times.append(time.time())
            position, _, name = os.environ.get("FAULT", "").rpartition(":")
            if position == f"{os.environ['RANK']}:{len(self.step_times)}":
                torch.save(time.time(), "fault_time.pt")
                os.kill(os.getpid(), getattr(signal, name))
        logits = self.layers(points)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def save_replica(model):
    """Save this rank's parameters, without calling anything that could make them equal."""
    parameters = {name: parameter.detach() for name, parameter in model.named_parameters()}
    torch.save({"parameters": parameters, "step_times": model.step_times}, f"replica{os.environ['RANK']}.pt")
