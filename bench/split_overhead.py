"""Compares a step of `dunlin.spot.train` with plain PyTorch, in one process, for a Llama that is split into 31 layers.

usage: python split_overhead.py WIDTH

The steps of the two alternate. Both use the fused AdamW kernel. Needs Transformers.
"""

from __future__ import annotations

import sys
import time
from copy import deepcopy
from itertools import pairwise
from statistics import median

import torch
from dunlin import spot
from transformers import LlamaConfig, LlamaForCausalLM

BLOCKS, VOCABULARY, TOKENS, MICRO_BATCHES, STEPS = 30, 2000, 64, 4, 6


def main() -> None:
    """Prints the median step times, and the time until the first update."""
    width = int(sys.argv[1])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": width * 8 // 3, "num_attention_heads": width // 32}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=BLOCKS, use_cache=False, **sizes))
    tokens, plain = torch.randint(VOCABULARY, (STEPS, MICRO_BATCHES, TOKENS)), deepcopy(model)
    optimizer = torch.optim.AdamW(plain.parameters(), lr=1e-4, fused=True)
    plain_steps: dict[int, tuple[float, float]] = {}

    def run_plain_step(step: int) -> float:
        """Serves as a constant learning rate schedule, which unlike a callback adds no checks to Dunlin's step."""
        if step not in plain_steps:
            start = time.perf_counter()
            for sample in tokens[step].split(1):
                (plain(input_ids=sample, labels=sample).loss / MICRO_BATCHES).backward()
            optimizer.step()
            optimizer.zero_grad()
            plain_steps[step] = start, time.perf_counter()
        return 1.0

    call_time = time.perf_counter()
    spot.train(
        model,
        dataset=[{"input_ids": sample, "labels": sample} for sample in tokens.flatten(0, 1)],
        optimizer=spot.AdamW(lr=1e-4),
        schedule=run_plain_step,
        global_batch=MICRO_BATCHES,
        micro_batches=MICRO_BATCHES,
        shuffle=False,
    )
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-4)
    ours = median(start - end for (_, end), (start, _) in pairwise(plain_steps.values()))
    theirs = median(end - start for step, (start, end) in plain_steps.items() if step > 0)
    print(f"Dunlin {ours:.2f} s, plain PyTorch {theirs:.2f} s, ratio {ours / theirs:.2f}", end="; ")
    print(f"first update after {plain_steps[0][0] - call_time:.1f} s")


if __name__ == "__main__":
    main()
