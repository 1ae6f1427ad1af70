"""Measures the peak memory of each process, and the leader's traffic, while SmolLM2-135M trains with AdamW.

usage: python stage_memory.py plain
       dunlin spot run --workers 4 -- python stage_memory.py copy|no-copy OUT [GIB]

GIB is the value of `memory=`. Memory is counted above that of an idle `import torch`. Needs Linux, `ss` and
Transformers.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch

MODEL, STEPS, MICRO_BATCHES, TOKENS = "HuggingFaceTB/SmolLM2-135M-Instruct", 4, 4, 64
TEXT = Path(__file__).parent / "../../shared/data/tiny-shakespeare/input.txt"
#: The bytes that this process had sent and received when it first evaluated the schedule for each step.
TRAFFIC: dict[int, int] = {}


def peak_mb() -> float:
    """Returns the peak resident memory of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def record_traffic(step: int) -> float:
    """Reads the kernel's TCP counters for this process. It serves as a constant learning rate schedule."""
    if step not in TRAFFIC:
        sockets = subprocess.check_output(["ss", "-tinpO"], text=True, timeout=60).splitlines()
        own = "".join(line for line in sockets if f"pid={os.getpid()}," in line)
        TRAFFIC[step] = sum(map(int, re.findall(r"bytes_(?:received|acked):(\d+)", own)))
    return 1.0


def train_plain(batches: list[dict[str, Any]]) -> list[float]:
    """Trains with gradient accumulation in one process, and returns the losses."""
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, use_cache=False).train()
    optimizer, losses = torch.optim.AdamW(model.parameters(), lr=1e-5), [0.0] * STEPS
    for index, sample in enumerate(batches):
        loss = model(**{name: tokens[None] for name, tokens in sample.items()}).loss / MICRO_BATCHES
        loss.backward()
        losses[index // MICRO_BATCHES] += loss.item()
        if (index + 1) % MICRO_BATCHES == 0:
            optimizer.step()
            optimizer.zero_grad()
    return losses


def train_in_stages(dataset: list[dict[str, Any]], leader_copy: bool, out: str, gib: str = "") -> list[float]:
    """Trains in four stages, and returns the losses."""
    from dunlin import spot

    return spot.train(
        spot.pretrained(MODEL, use_cache=False),
        dataset=dataset,
        optimizer=spot.AdamW(lr=1e-5),
        schedule=record_traffic,
        global_batch=MICRO_BATCHES,
        micro_batches=MICRO_BATCHES,
        stages=4,
        shuffle=False,
        out=out,
        save_every=3600,
        leader_copy=leader_copy,
        memory=float(gib) if gib else None,
    ).losses


def main() -> None:
    """Trains, and prints this process's figures."""
    idle_mb = peak_mb()
    from transformers import AutoTokenizer

    tokens = AutoTokenizer.from_pretrained(MODEL)(TEXT.read_text()[:20_000], return_tensors="pt").input_ids[0]
    dataset = [{"input_ids": part, "labels": part} for part in tokens.split(TOKENS)[: STEPS * MICRO_BATCHES]]
    try:
        mode = sys.argv[1]
        print(train_plain(dataset) if mode == "plain" else train_in_stages(dataset, mode == "copy", *sys.argv[2:]))
    finally:
        traffic = f", {(TRAFFIC[2] - TRAFFIC[1]) / 1e6:.3f} MB of traffic per step" if 2 in TRAFFIC else ""
        print(f"{os.environ.get('DUNLIN_SPOT_ROLE', 'plain')}: peak {peak_mb() - idle_mb:.0f} MB{traffic}", flush=True)


if __name__ == "__main__":
    main()
