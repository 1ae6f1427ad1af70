"""Trains the model of `shakespeare.py` on two stages with the 1F1B schedule of `torch.distributed.pipelining`.

usage: pipelining.py STEPS OUT

Started by `spot.py`, which reads the end time of each step from OUT/ledger.jsonl.
"""

from __future__ import annotations

import json
import os
import sys
import time
from itertools import cycle, islice
from pathlib import Path

import torch
import torch.distributed as dist
from shakespeare import BATCH, LANES, TextDataset, build_layers, loss
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.utils.data import DataLoader

STAGES = 2


def train(rank: int, steps: int, out: Path) -> None:
    """Runs one stage, with the optimizer and the gradient clipping of `shakespeare.py`."""
    dist.init_process_group("gloo", f"file://{out.absolute()}/store", rank=rank, world_size=STAGES)
    dataset = TextDataset(0, 0.9)
    layers = build_layers(dataset.vocab_size)
    module = nn.Sequential(*layers[rank * len(layers) // STAGES : (rank + 1) * len(layers) // STAGES])
    schedule = Schedule1F1B(PipelineStage(module, rank, STAGES, torch.device("cpu")), LANES, loss_fn=loss)
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-3, betas=(0.9, 0.99), weight_decay=0.1)
    batches = DataLoader(dataset, BATCH, drop_last=True)  # type: ignore[arg-type, var-annotated]
    for inputs, target in islice(cycle(batches), steps):
        optimizer.zero_grad()
        if rank == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=target)
        gradients = [parameter.grad for parameter in module.parameters() if parameter.grad is not None]
        squared_norm = nn.utils.get_total_norm(gradients) ** 2
        dist.all_reduce(squared_norm)
        nn.utils.clip_grads_with_norm_(module.parameters(), 1.0, squared_norm.sqrt())
        optimizer.step()
        if rank == 0:
            with (out / "ledger.jsonl").open("a") as ledger:
                print(json.dumps({"event": "step", "at": time.time()}), file=ledger)


def main() -> None:
    """Starts one process per stage."""
    out = Path(sys.argv[2])
    out.mkdir()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.multiprocessing.start_processes(train, (int(sys.argv[1]), out), STAGES, start_method="fork")


if __name__ == "__main__":
    main()
