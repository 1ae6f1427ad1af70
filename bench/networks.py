"""Compares the time of a training step in Dunlin and PyTorch on one thread, as medians of three alternating trials.

usage: networks.py PROGRAM MNIST_DIRECTORY  (requires PyTorch)
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass, field

import torch
from torch import nn


@dataclass
class Network:
    """A model, defined for both Dunlin and PyTorch."""

    model: str
    batch: int
    input_shape: list[int]
    """The shape of one sample in PyTorch."""
    layers: list[nn.Module]
    settings: list[str] = field(default_factory=list)


NETWORKS = [
    Network(
        "mlp",
        100,
        [784],
        [nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)],
        ["hidden=512,512"],
    ),
    Network(
        "lenet",
        64,
        [1, 28, 28],
        [nn.Conv2d(1, 20, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 50, 5), nn.ReLU(), nn.MaxPool2d(2)]
        + [nn.Flatten(), nn.Linear(800, 500), nn.ReLU(), nn.Linear(500, 10)],
    ),
]


def time_dunlin(program: str, data: str, network: Network) -> float:
    """Returns Dunlin's milliseconds per step over one epoch, including batch sampling."""
    command = [program, "train", network.model, "--train", data, "--epochs", "1", "--isa", "avx2", "--json"]
    for setting in [*network.settings, f"batch={network.batch}", "optimiser=sgd"]:
        command += ["--set", setting]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    outcome = json.loads(done.stdout.splitlines()[-1])
    return 1e3 * float(outcome["seconds"]) / int(outcome["clocks_per_epoch"])


def time_pytorch(network: Network) -> float:
    """Returns PyTorch's CPU milliseconds per step, repeating one batch."""
    net = nn.Sequential(*network.layers)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.9, nesterov=True)
    rows, classes = torch.rand(network.batch, *network.input_shape), torch.randint(0, 10, (network.batch,))
    start = 0.0
    for step in range(55):
        if step == 5:
            start = time.process_time()
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(rows), classes).backward()
        optimizer.step()
    return 1e3 * (time.process_time() - start) / 50


def main() -> None:
    """Prints one line per model."""
    if len(sys.argv) != 3:
        raise SystemExit(__doc__)
    torch.set_num_threads(1)
    for network in NETWORKS:
        trials = [(time_dunlin(sys.argv[1], sys.argv[2], network), time_pytorch(network)) for _ in range(3)]
        dunlin, other = (statistics.median(side) for side in zip(*trials))
        print(f"{network.model}: {dunlin:.1f} ms, PyTorch {torch.__version__} {other:.1f} ms, {dunlin / other:.2f}", flush=True)


if __name__ == "__main__":
    main()
