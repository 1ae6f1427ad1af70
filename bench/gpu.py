"""Times the training of an unmodified GPT-2 with 124 million parameters on a GPU.

usage: python gpu.py plain [--deterministic]
       python gpu.py spot [--inexact]
       dunlin spot run --workers N -- python gpu.py spot [--leader-copy yes|no] [--data-plane NAME]
       dunlin run -n 2 gpu.py join [--strategy NAME]
       dunlin run -n 2 [--strategy NAME] gpu.py ddp

Every mode takes the same steps, with AdamW, gradient clipping and bfloat16 autocast. It prints the median step time,
the time until the first update, the peak GPU memory and the last loss. All processes may share one GPU. Needs
Transformers.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import nullcontext
from itertools import pairwise
from statistics import median
from typing import Any

import dunlin
import torch
from dunlin import spot
from torch import Tensor, nn
from transformers import GPT2Config, GPT2LMHeadModel

BATCH, MICRO_BATCHES, TOKENS, RATE = 32, 4, 1024, 1e-4
#: The first steps allocate memory and load kernels.
WARMUP_STEPS = 3


def train_in_a_loop(args: argparse.Namespace, model: nn.Module, tokens: Tensor, mark: Callable[[int], float]) -> float:
    """Trains with gradient accumulation, alone or data-parallel. Returns this process's last loss."""
    rank, size = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    no_sync: Callable[[], Any] = nullcontext
    if args.mode == "join":
        no_sync = dunlin.join(model, optimizer, args.strategy).no_sync
    elif args.mode == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
        no_sync = model.no_sync
    for step, batch in enumerate(tokens.split(BATCH)):
        parts, total = batch.chunk(MICRO_BATCHES)[rank::size], torch.zeros((), device="cuda")
        for part in parts:
            with nullcontext() if part is parts[-1] else no_sync():
                with torch.autocast("cuda", torch.bfloat16):
                    inputs = part.cuda()
                    loss = model(input_ids=inputs, labels=inputs).loss / len(parts)
                loss.backward()
            total += loss.detach()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        mark(step)
        optimizer.step()
        optimizer.zero_grad()
    return float(total)


def train_with_spot(args: argparse.Namespace, model: nn.Module, tokens: Tensor, mark: Callable[[int], float]) -> float:
    """Trains with one stage per local worker, and returns the last loss."""
    workers = int(os.environ.get("DUNLIN_SPOT_WORKERS", 0))
    if workers > int(os.environ.get("DUNLIN_SPOT_GPUS", 1)):
        # NCCL rejects ranks of one host that share a GPU. As separate hosts, they communicate through sockets.
        os.environ["NCCL_HOSTID"] = str(os.getpid())
    with tempfile.TemporaryDirectory() as directory:
        result = spot.train(
            model,
            dataset=[{"input_ids": row, "labels": row} for row in tokens],
            optimizer=spot.AdamW(lr=RATE),
            schedule=mark,  # unlike a callback, it adds no checks to a step
            clip=1.0,
            autocast=torch.bfloat16,
            global_batch=BATCH,
            micro_batches=MICRO_BATCHES,
            stages=workers or None,
            shuffle=False,
            exact=not args.inexact,
            out=directory if workers else None,
            leader_copy={"yes": True, "no": False, None: None}[args.leader_copy],
            data_plane=args.data_plane,
            verbose=False,
        )
    return result.losses[-1]


def main() -> None:
    """Trains once, and prints the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=["plain", "spot", "join", "ddp"])
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--deterministic", action="store_true", help="use reproducible kernels, as spot.train does")
    parser.add_argument("--inexact", action="store_true", help="pass exact=False")
    parser.add_argument("--leader-copy", choices=["yes", "no"])
    parser.add_argument("--data-plane", default="dunlin")
    parser.add_argument("--strategy", default="allreduce", help="the strategy of dunlin.join")
    args = parser.parse_args()
    if args.deterministic:
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
        torch.use_deterministic_algorithms(True)
        torch.utils.deterministic.fill_uninitialized_memory = False
    torch.manual_seed(0)
    with torch.device("cuda"):
        model = GPT2LMHeadModel(GPT2Config(resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, use_cache=False))
    tokens = torch.randint(1000, (args.steps * BATCH, TOKENS))
    times: dict[int, float] = {}

    def mark(step: int) -> float:
        if step not in times:
            torch.cuda.synchronize()
            times[step] = time.perf_counter()
        return 1.0

    start = time.perf_counter()
    if args.mode == "spot":
        loss = train_with_spot(args, model, tokens, mark)
    else:
        loss = train_in_a_loop(args, model, tokens, mark)
    if os.environ.get("RANK", "0") == "0":
        step_ms = 1000 * median(end - begin for begin, end in pairwise(list(times.values())[WARMUP_STEPS:]))
        memory, startup = torch.cuda.max_memory_allocated() / 2**30, times[0] - start
        print(f"{step_ms:.0f} ms per step, first update after {startup:.1f} s, {memory:.1f} GiB, loss {loss:.4f}")


if __name__ == "__main__":
    main()
