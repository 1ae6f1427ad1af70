"""Prints the median step time of an ordinary DistributedDataParallel loop, for a Transformer of 38 million parameters.

usage: slow_link.py 1gbit [--strategy allreduce] ddp_step.py

Without `--strategy`, the ranks use Gloo. The model fills several of DDP's buckets, so communication can overlap with
the backward pass.
"""

import statistics
import time

import torch
import torch.distributed as dist
from torch import nn

LAYERS, WIDTH, HEADS, SEQUENCES, TOKENS = 12, 512, 8, 4, 128
#: DDP arranges its buckets in the first two steps.
WARMUP_STEPS, STEPS = 2, 5


def main() -> None:
    """Trains on random inputs."""
    dist.init_process_group("gloo")
    layers = (nn.TransformerEncoderLayer(WIDTH, HEADS, dropout=0, batch_first=True) for _ in range(LAYERS))
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer, seconds = torch.optim.SGD(model.parameters(), lr=0.01), []
    for _ in range(WARMUP_STEPS + STEPS):
        start = time.perf_counter()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs := torch.randn(SEQUENCES, TOKENS, WIDTH)), inputs.flip(1)).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - start)
    if dist.get_rank() == 0:
        print(f"{statistics.median(seconds[WARMUP_STEPS:]):.2f} s per step")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
