"""Trains a small GPT on tiny Shakespeare with `dunlin.spot`. Started by `spot.py`.

usage: shakespeare.py STEPS [OUT]

The environment variables WIDE (model width), BLOCKS, BATCH, LANES, STAGES and PAD (seconds that a lane sleeps in each
block) configure the run. NO_COPY=1 omits the leader's copy, and GLOO=1 selects that data plane. It prints the final
loss, a digest of the model, and the loss on held-out text.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from dunlin import spot
from torch import Tensor, nn

TEXT = Path(__file__).parent / "../../shared/data/tiny-shakespeare/input.txt"
CONTEXT = 64
WIDTH, BLOCKS, BATCH, LANES = (
    int(os.environ.get(name, default)) for name, default in [("WIDE", 192), ("BLOCKS", 6), ("BATCH", 16), ("LANES", 8)]
)
PAD = float(os.environ.get("PAD", 0))


class TextDataset:
    """Character sequences and their next-character targets, from the fraction `start` to `end` of the text."""

    def __init__(self, start: float, end: float) -> None:
        text = np.frombuffer(TEXT.read_bytes(), np.uint8)
        self.vocab_size = len(np.unique(text))
        codes = np.searchsorted(np.unique(text), text)
        self.codes = torch.from_numpy(codes[int(len(codes) * start) : int(len(codes) * end)])

    def __len__(self) -> int:
        return (len(self.codes) - 1) // CONTEXT

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        part = self.codes[index * CONTEXT : (index + 1) * CONTEXT + 1]
        return part[:-1], part[1:]


class Embeddings(nn.Module):
    """Token and position embeddings."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.token, self.position = nn.Embedding(vocab_size, WIDTH), nn.Embedding(CONTEXT, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        """Embeds a batch of token indices."""
        return self.token(x) + self.position(torch.arange(x.shape[1]))


class Block(nn.Module):
    """A transformer block: causal self-attention and a feed-forward network."""

    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList([nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)])
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.feed_forward = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))
        self.register_buffer("causal_mask", torch.triu(torch.ones(CONTEXT, CONTEXT, dtype=torch.bool), 1))

    def forward(self, x: Tensor) -> Tensor:
        """Transforms a tensor of shape (batch, sequence, width)."""
        time.sleep(PAD)
        batch, length, _ = x.shape
        q, k, v = self.qkv(self.norms[0](x)).view(batch, length, 3, WIDTH // 32, 32).permute(2, 0, 3, 1, 4)
        weights = (q @ k.transpose(-2, -1) / 32**0.5).masked_fill(self.causal_mask, -torch.inf).softmax(-1)
        x = x + self.out((weights @ v).transpose(1, 2).reshape(batch, length, WIDTH))
        return x + self.feed_forward(self.norms[1](x))


def loss(out: Tensor, target: Tensor) -> Tensor:
    """Returns the cross-entropy in nats per character."""
    return nn.functional.cross_entropy(out.flatten(0, 1), target.flatten())


def build_layers(vocab_size: int) -> list[Any]:
    """Returns the layers, initialized with a fixed seed."""
    torch.manual_seed(1)
    head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, vocab_size, bias=False))
    return [Embeddings(vocab_size), *[Block() for _ in range(BLOCKS)], head]


def main() -> None:
    """Trains the model and prints the results."""
    dataset = TextDataset(0, 0.9)
    layers = build_layers(dataset.vocab_size)
    steps = int(sys.argv[1])
    warmup, radians_per_step = max(steps // 20, 1), np.pi / max(steps, 1)
    # Earlier releases, which this script also measures, lack these options.
    options: dict[str, Any] = {"leader_copy": False} if "NO_COPY" in os.environ else {}
    options |= {"data_plane": "gloo"} if "GLOO" in os.environ else {}
    result = spot.train(
        layers,
        loss,
        dataset,
        optimizer=spot.AdamW(lr=float(os.environ.get("RATE", 1e-3)), betas=(0.9, 0.99), weight_decay=0.1),
        schedule=lambda step: min((step + 1) / warmup, 0.55 + 0.45 * float(np.cos(radians_per_step * step))),
        clip=1.0,
        global_batch=BATCH,
        micro_batches=LANES,
        stages=int(os.environ.get("STAGES", 0)) or None,
        steps=steps,
        out=sys.argv[2] if len(sys.argv) > 2 else None,
        interval=float(os.environ.get("INTERVAL", 60)),
        save_every=float(os.environ.get("SAVE", 60)),
        **options,
    )
    digest = hashlib.md5(
        b"".join(weight.detach().numpy().tobytes() for layer in layers for weight in layer.parameters())
    )
    held_out = TextDataset(0.9, 1)
    with torch.no_grad():
        x, y = (torch.stack(part) for part in zip(*[held_out[index] for index in range(min(300, steps))], strict=True))
        for layer in layers:
            layer.eval()
            x = layer(x)
    print(f"{result.losses[-1].hex()} {digest.hexdigest()} {loss(x, y):.4f}", flush=True)


if __name__ == "__main__":
    main()
