"""A training script with injected faults, which the tests run alone and under `dunlin spot run`.

usage: spot_faulty_script.py OUT [memory=BYTES] [timeout=SECONDS] [stages=N] [gloo=1 | nccl=1] [FAULT=COUNT]...

Each fault happens once, in the first process that reaches it:
  work-NAME    kills a worker that reads a sample after step COUNT
  work-notice  sends it a preemption notice instead
  work-hang    makes it hang instead
  work-gil     makes it hang in native code that holds the GIL instead
  work-raise   raises an exception in it instead
  work-pause   stops it for three seconds instead
  lead-NAME    kills the leader after COUNT steps
  relabel      changes the label of sample COUNT on a worker
  straggle     makes one of two stages sleep for COUNT milliseconds per layer and step
  transfer     makes a worker's transfer through Gloo or NCCL fail after step COUNT
  diverge      gives a worker a wrong learning rate in step COUNT
While there is a file OUT/slow, a step takes a second. The variable RUN_URL replaces the run directory OUT/run.
"""

import ctypes
import hashlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import torch
from device import DEVICE
from dunlin import spot
from dunlin._spot import data_plane
from torch import nn

SAMPLES, BATCH = 70, 16
IS_WORKER = os.environ.get("DUNLIN_SPOT_ROLE") == "work"


class Points:
    """A dataset of points and classes that injects faults as it is read."""

    def __init__(self, out: Path, faults: dict[str, int]) -> None:
        torch.manual_seed(5)
        self.points = torch.randn(SAMPLES, 6)
        self.classes = (self.points @ torch.randn(6, 4)).argmax(1)
        self.out, self.faults = out, faults
        #: The latest step that this process has applied. Unlike its number of samples, that is independent of timing.
        self.step = -1
        if IS_WORKER and "relabel" in faults and self.claim("relabel"):
            self.classes[faults["relabel"]] ^= 1

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> Any:
        self.inject("work")
        return self.points[index], self.classes[index]

    def claim(self, fault: str) -> bool:
        """Returns whether this process is the first to reach a fault."""
        try:
            (self.out / f"{fault}.done").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def inject(self, role: str) -> None:
        """Triggers the faults that are due for a process with this role."""
        if os.environ.get("DUNLIN_SPOT_ROLE") != role:
            return
        for fault, after in self.faults.items():
            if fault.startswith(role) and self.step > after and self.claim(fault):
                if fault == "work-raise":
                    raise OSError("the file server did not respond")
                if fault == "work-hang":
                    time.sleep(3600)
                if fault == "work-gil":
                    ctypes.PyDLL(None).sleep(3600)
                if fault == "work-pause":
                    subprocess.run("kill -STOP $PPID; sleep 3; kill -CONT $PPID", shell=True, check=True)
                    continue
                os.kill(os.getpid(), signal.SIGTERM if "notice" in fault else signal.SIGKILL)


class Head(nn.Module):
    """An output layer that shares weights with another layer."""

    def __init__(self, other: nn.Linear) -> None:
        super().__init__()
        self.other = other
        self.last = nn.Linear(6, 4)

    def forward(self, x: torch.Tensor) -> Any:
        """Returns the class scores."""
        return self.last(x @ self.other.weight)


def main() -> None:
    out = Path(sys.argv[1])
    faults = {name: int(count) for name, count in (argument.split("=") for argument in sys.argv[2:])}
    memory, timeout = faults.pop("memory", 0) / 2**30, faults.pop("timeout", None)
    stages = faults.pop("stages", None)
    backend = next((name for name in ("gloo", "nccl") if faults.pop(name, 0)), "dunlin")
    if backend == "nccl":  # NCCL rejects ranks that share a GPU, unless they seem to be on different hosts
        os.environ["NCCL_HOSTID"] = str(os.getpid())
    if IS_WORKER:
        torch.manual_seed(os.getpid())  # initial weights may differ between workers
    else:
        torch.manual_seed(1)
    first = nn.Linear(6, 32)
    layers = [
        nn.Sequential(first, nn.BatchNorm1d(32), nn.Tanh()),
        nn.Sequential(nn.Linear(32, 32), nn.Dropout(0.2), nn.ReLU()),
        nn.Linear(32, 32),
        Head(first),
    ]
    nn.ModuleList(layers).to(DEVICE)
    points = Points(out, faults)
    is_straggler = IS_WORKER and "straggle" in faults and points.claim("straggle")
    if is_straggler:
        os.environ["DUNLIN_HOST"] = "straggler"

    def send(*arguments: Any, original: Any = data_plane._Channel.send) -> None:
        if points.step > faults["transfer"] and points.claim("transfer"):
            raise RuntimeError("connection reset")
        original(*arguments)

    if "transfer" in faults:
        data_plane._Channel.send = send

    def rate(step: int) -> float:
        points.step = step
        points.inject("lead")
        if IS_WORKER and step == faults.get("diverge") and points.claim("diverge"):
            return 2.0
        if is_straggler:
            time.sleep(faults["straggle"] / 1000)
        if (out / "slow").exists():
            time.sleep(1 / len(layers))
        return min(1.0, (step + 1) / 10)

    result = spot.train(
        layers,
        nn.functional.cross_entropy,
        points,
        optimizer=spot.Adam(lr=0.01),
        global_batch=BATCH,
        micro_batches=4,
        epochs=8,
        out=os.environ.get("RUN_URL", out / "run"),
        clip=1.0,
        schedule=rate,
        save_every=0.2,
        interval=1,
        stages=2 if "straggle" in faults else stages,
        data_plane=backend,
        memory=memory or None,
        timeout=timeout,
    )
    state = [tensor for layer in layers for tensor in layer.state_dict().values()]
    digest = hashlib.md5(b"".join(tensor.cpu().numpy().tobytes() for tensor in state)).hexdigest()
    assert layers[3].other.weight is first.weight, "tied weights must be restored"
    # The last step of an epoch has few samples and a noisy loss, so the loss reduction leaves it out.
    losses = result.losses or [1.0]
    print(result.steps, losses[-1].hex(), digest, sum(losses[:4]) / sum(losses[-5:-1] or [1.0]))


if __name__ == "__main__":
    main()
