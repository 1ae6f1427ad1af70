"""Trains the model of `shakespeare.py` with torchrun, which restarts from a checkpoint after a membership change.

usage: torchrun ... elastic.py OUT

A checkpoint costs almost nothing at this size, so one is saved after every step and at most the current step is lost.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import time
from pathlib import Path

import torch
from shakespeare import BATCH, LANES, TextDataset, build_layers, loss
from torch import distributed, nn


def main() -> None:
    """Trains until the process is killed."""
    out, dataset = Path(sys.argv[1]), TextDataset(0, 0.9)
    out.mkdir(exist_ok=True)
    distributed.init_process_group("gloo")
    rank, ranks = distributed.get_rank(), distributed.get_world_size()
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(*build_layers(dataset.vocab_size)), broadcast_buffers=False
    )
    optimizer, first_step = torch.optim.AdamW(model.parameters(), lr=1e-3), 0
    if (out / "saved").exists():
        weights, optimizer_state, first_step = torch.load(out / "saved")
        model.load_state_dict(weights)
        optimizer.load_state_dict(optimizer_state)
    for step in itertools.count(first_step):
        lanes = (torch.arange(step * BATCH, (step + 1) * BATCH) % len(dataset)).chunk(LANES)[rank::ranks]
        for lane in lanes:
            x, y = map(torch.stack, zip(*(dataset[index] for index in lane.tolist()), strict=True))
            with contextlib.nullcontext() if lane is lanes[-1] else model.no_sync():
                (loss(model(x), y) * ranks / LANES).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            torch.save((model.state_dict(), optimizer.state_dict(), step + 1), out / "new")
            (out / "new").rename(out / "saved")
            line = {"at": time.time(), "event": "step", "step": step, "samples": BATCH, "workers": ranks}
            with (out / "ledger.jsonl").open("a") as ledger:
                print(json.dumps(line), file=ledger)


if __name__ == "__main__":
    main()
