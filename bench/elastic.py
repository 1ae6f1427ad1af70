"""The network of `shakespeare.py` under PyTorch's elastic launcher: after a change all begin again from a checkpoint.

usage: torchrun ... elastic.py OUT

It saves after every step, which costs next to nothing at this size, so that it loses no more than the step at hand.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import time
from pathlib import Path

import torch
from shakespeare import BATCH, LANES, Texts, loss, network
from torch import distributed, nn


def main() -> None:
    """Trains until it is killed."""
    out, texts = Path(sys.argv[1]), Texts(0, 0.9)
    out.mkdir(exist_ok=True)
    distributed.init_process_group("gloo")
    rank, ranks = distributed.get_rank(), distributed.get_world_size()
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*network(texts.letters)), broadcast_buffers=False)
    optimizer, first = torch.optim.AdamW(model.parameters(), lr=1e-3), 0
    if (out / "saved").exists():
        weights, moments, first = torch.load(out / "saved")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    for step in itertools.count(first):
        lanes = (torch.arange(step * BATCH, (step + 1) * BATCH) % len(texts)).chunk(LANES)[rank::ranks]
        for lane in lanes:
            x, y = map(torch.stack, zip(*(texts[at] for at in lane.tolist()), strict=True))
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
