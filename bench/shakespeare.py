"""A small GPT on tiny Shakespeare, trained by `dunlin.spot`; `spot.py` starts it.

usage: shakespeare.py STEPS [OUT]

WIDE, BLOCKS, BATCH, LANES and STAGES come from the environment, and PAD: seconds that a lane sleeps in a block.
It prints the last loss, a digest of the model, and the loss on text that it has not seen.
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
WIDE, BLOCKS, BATCH, LANES = (
    int(os.environ.get(name, usual)) for name, usual in [("WIDE", 192), ("BLOCKS", 6), ("BATCH", 16), ("LANES", 8)]
)
PAD = float(os.environ.get("PAD", 0))


class Texts:
    """Pieces of the text, each with the letters that follow its own; the last tenth is left out."""

    def __init__(self, start: float, end: float) -> None:
        text = np.frombuffer(TEXT.read_bytes(), np.uint8)
        self.letters = len(np.unique(text))
        codes = np.searchsorted(np.unique(text), text)
        self.codes = torch.from_numpy(codes[int(len(codes) * start) : int(len(codes) * end)])

    def __len__(self) -> int:
        return (len(self.codes) - 1) // CONTEXT

    def __getitem__(self, at: int) -> tuple[Tensor, Tensor]:
        part = self.codes[at * CONTEXT : (at + 1) * CONTEXT + 1]
        return part[:-1], part[1:]


class Start(nn.Module):
    """Letters and places to numbers."""

    def __init__(self, letters: int) -> None:
        super().__init__()
        self.letter, self.place = nn.Embedding(letters, WIDE), nn.Embedding(CONTEXT, WIDE)

    def forward(self, x: Tensor) -> Tensor:
        """Of letters by their numbers."""
        return self.letter(x) + self.place(torch.arange(x.shape[1]))


class Block(nn.Module):
    """Attention and a dense layer."""

    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList([nn.LayerNorm(WIDE), nn.LayerNorm(WIDE)])
        self.mix, self.out = nn.Linear(WIDE, 3 * WIDE), nn.Linear(WIDE, WIDE)
        self.think = nn.Sequential(nn.Linear(WIDE, 4 * WIDE), nn.GELU(), nn.Linear(4 * WIDE, WIDE))
        self.register_buffer("later", torch.triu(torch.ones(CONTEXT, CONTEXT, dtype=torch.bool), 1))

    def forward(self, x: Tensor) -> Tensor:
        """Of samples x places x numbers."""
        time.sleep(PAD)
        many, long, _ = x.shape
        q, k, v = self.mix(self.norms[0](x)).view(many, long, 3, WIDE // 32, 32).permute(2, 0, 3, 1, 4)
        weights = (q @ k.transpose(-2, -1) / 32**0.5).masked_fill(self.later, -torch.inf).softmax(-1)
        x = x + self.out((weights @ v).transpose(1, 2).reshape(many, long, WIDE))
        return x + self.think(self.norms[1](x))


def loss(out: Tensor, target: Tensor) -> Tensor:
    """Nats a letter."""
    return nn.functional.cross_entropy(out.flatten(0, 1), target.flatten())


def network(letters: int) -> list[Any]:
    """The layers, the same each time."""
    torch.manual_seed(1)
    head = nn.Sequential(nn.LayerNorm(WIDE), nn.Linear(WIDE, letters, bias=False))
    return [Start(letters), *[Block() for _ in range(BLOCKS)], head]


def main() -> None:
    """Trains, and says what came out."""
    texts = Texts(0, 0.9)
    layers = network(texts.letters)
    steps = int(sys.argv[1])
    warm, half = max(steps // 20, 1), np.pi / max(steps, 1)
    done = spot.train(
        layers,
        loss,
        texts,
        optimizer=spot.AdamW(lr=float(os.environ.get("RATE", 1e-3)), betas=(0.9, 0.99), weight_decay=0.1),
        schedule=lambda step: min((step + 1) / warm, 0.55 + 0.45 * float(np.cos(half * step))),
        clip=1.0,
        global_batch=BATCH,
        micro_batches=LANES,
        stages=int(os.environ.get("STAGES", 0)) or None,
        steps=steps,
        out=sys.argv[2] if len(sys.argv) > 2 else None,
        interval=float(os.environ.get("INTERVAL", 60)),
        save_every=float(os.environ.get("SAVE", 60)),
    )
    digest = hashlib.md5(b"".join(each.detach().numpy().tobytes() for layer in layers for each in layer.parameters()))
    rest = Texts(0.9, 1)
    with torch.no_grad():
        x, y = (torch.stack(part) for part in zip(*[rest[at] for at in range(min(300, steps))], strict=True))
        for layer in layers:
            layer.eval()
            x = layer(x)
    print(f"{done.losses[-1].hex()} {digest.hexdigest()} {loss(x, y):.4f}", flush=True)


if __name__ == "__main__":
    main()
