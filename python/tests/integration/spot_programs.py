"""Token classifiers with randomly chosen layers, losses, optimizers and batch sizes.

usage: spot_programs.py SEED LOSS STAGES OUT
"""

import random
import sys
from pathlib import Path
from typing import NamedTuple

import torch
from dunlin import spot
from spot_support import Program
from torch import nn
from torch.nn import functional as F

CLASSES, LENGTH, WIDTH, PAD = 11, 4, 6, -100
WEIGHTS = torch.linspace(0.2, 5, CLASSES)


def token_losses(logits, y):
    return F.cross_entropy(logits, y, reduction="none")


def two_heads(logits, y):
    loss = F.cross_entropy(logits[..., 0], y[:, 0], weight=WEIGHTS)
    loss += 0.5 * F.cross_entropy(logits, y)
    return loss


def skips_empty_term(logits, y):
    loss = logits.square().mean()
    if (y > 7).any():
        loss = loss + token_losses(logits, y)[y > 7].mean()
    if (y == 2).sum() > 0:
        loss = loss + token_losses(logits, y)[y == 2].sum() / len(y)
    return loss


def logs_accuracy(logits, y):
    assert (logits.argmax(1) == y).float().mean().item() <= 1
    return 0.5 * F.cross_entropy(logits, y) + logits.square().sum() / 20 / len(y)


#: Functions of logits (sample, class, position) and labels (sample, position).
LOSSES = {
    "ignore_index": F.cross_entropy,
    "weighted": nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1),
    "flattened": lambda x, y: 2 * F.nll_loss(x.log_softmax(1).mT.flatten(0, 1), y.flatten(), WEIGHTS),
    "soft_labels": lambda x, y: F.cross_entropy(x, F.one_hot(y.clamp(min=0), CLASSES).mT.float(), WEIGHTS),
    "z_loss": lambda x, y: F.cross_entropy(x, y) + 0.1 * x.logsumexp(1).square().mean(),
    "two_heads": two_heads,
    "selected": lambda x, y: F.cross_entropy(x.mT[y != PAD], y[y != PAD]),
    "selected_mean": lambda x, y: token_losses(x, y)[y != PAD].mean(),
    "masked_sum": lambda x, y: token_losses(x, y).sum() / (y != PAD).sum(),
    "masked_mean": lambda x, y: token_losses(x, y).mean() / (y != PAD).float().mean(),
    "epsilon": lambda x, y: token_losses(x, y).sum() / ((y != PAD).sum() + 1e-8),
    "clamped_count": lambda x, y: 0.1 * token_losses(x, y).sum() / (y == 3).sum().clamp(min=1),
    "python_count": lambda x, y: F.cross_entropy(x, y, reduction="sum") / max(int((y != PAD).sum()), 1),
    "normalized_weights": lambda x, y: (token_losses(x, y) * (y.relu() / y.relu().sum())).sum(),
    "per_sample_sum": lambda x, y: token_losses(x, y)[y != PAD].sum() / len(y),
    "per_sample_mean": lambda x, y: (token_losses(x, y).sum(1) / (y != PAD).sum(1).clamp(min=1)).mean(),
    "sample_loop": lambda x, y: torch.stack(
        [F.cross_entropy(a.T, b.relu(), WEIGHTS) for a, b in zip(x, y, strict=True)]
    ).mean(),
    "position_loop": lambda x, y: sum(F.cross_entropy(x[..., t], y[:, t]) for t in range(2)),
    "weighted_mse": lambda x, y: F.mse_loss(x[:, 0], y / 10, weight=y.relu().float()),
    "weighted_l1": lambda x, y: F.l1_loss(x[:, 0], y / 10, weight=y.relu().float()),
    "skips_empty_term": skips_empty_term,
    "logs_accuracy": logs_accuracy,
}


def contrastive(logits, _):
    features = F.normalize(logits.flatten(1) + 0.1)
    return F.cross_entropy(features @ features.T, torch.arange(len(features)))


def dice(logits, y):
    scores, truth = logits.softmax(1), F.one_hot(y.relu(), CLASSES).mT
    return 1 - (2 * (scores * truth).sum((0, 2)) / (scores + truth).sum((0, 2))).mean()


#: Losses that are not sums of means.
BATCH_LOSSES = {
    "sum": lambda x, y: 0.05 * F.cross_entropy(x, y, reduction="sum"),
    "rmse": lambda x, y: F.mse_loss(x[:, 0], y.relu() / 10).sqrt(),
    "contrastive": contrastive,
    "small_dice_term": lambda x, y: F.cross_entropy(x, y) + 0.01 * dice(x, y),
    "hard_examples": lambda x, y: token_losses(x, y).flatten().topk(len(y))[0].mean(),
    "batch_class_weights": lambda x, y: F.cross_entropy(x, y, 1 / (1 + y[y >= 0].bincount(minlength=CLASSES))),
}


class Masked(NamedTuple):
    """Values and their padding mask."""

    values: torch.Tensor
    mask: torch.Tensor


def as_dict(values, mask):
    return {"values": values, "mask": mask}


class Block(nn.Module):
    """A module applied to the values of a dict or named tuple."""

    def __init__(self, inner, wrap):
        super().__init__()
        self.inner, self.wrap = inner, wrap

    def forward(self, batch):
        """Returns the masked output, wrapped for the next layer."""
        values, mask = (batch["values"], batch["mask"]) if isinstance(batch, dict) else (batch.values, batch.mask)
        return self.wrap(self.inner(values) * mask[..., None], mask)


class Routed(nn.Module):
    """A layer with an expert that only some batches use, and a parameter that none does."""

    def __init__(self):
        super().__init__()
        self.expert, self.unused = nn.Linear(WIDTH, WIDTH), nn.Parameter(torch.ones(2))
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        """Also tracks a running mean."""
        self.mean = 0.9 * self.mean + 0.1 * x.detach().mean((0, 1))
        chosen = x[..., :1] > 1.2
        return x + chosen * self.expert(x) if chosen.any() else x


def random_program(seed, loss=None):
    """Returns the same program for the same arguments."""
    rng = random.Random(seed)
    torch.manual_seed(seed)
    is_sparse, batch = rng.random() < 0.3, rng.choice([12, 16, 21])
    embedding, head = nn.Embedding(CLASSES, WIDTH, sparse=is_sparse), nn.Linear(WIDTH, CLASSES)
    if rng.random() < 0.3:
        head.weight = embedding.weight
    reused, frozen = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    middle = rng.sample([reused, reused, frozen, nn.Tanh(), nn.SiLU(), Routed()], 4)
    blocks = [Block(inner, rng.choice([Masked, as_dict])) for inner in [embedding, *middle]]
    model = nn.Sequential(*blocks, Block(head, lambda logits, _: logits.mT))

    wrap, data = rng.choice([Masked, as_dict]), []
    for index in range(3 * batch + rng.choice([0, 7])):
        # The first batch has no padding, and the second starts with micro-batches that are all padding.
        length = LENGTH if index < batch else 0 if index < 1.5 * batch else rng.randint(1, LENGTH)
        mask, (tokens, labels) = torch.arange(LENGTH) < length, torch.randint(CLASSES, (2, LENGTH))
        data.append((wrap(tokens, mask.float()), {"labels": labels.masked_fill(~mask, PAD)}))

    optimizers = [spot.SGD(lr=0.05), spot.SGD(lr=0.02, momentum=0.9)]
    if not is_sparse:
        optimizers += [spot.SGD(lr=0.05, weight_decay=0.1), spot.AdamW(lr=0.01, weight_decay=0.5, eps=1e-3)]
    function = (LOSSES | BATCH_LOSSES)[loss or rng.choice(list(LOSSES))]
    return Program(
        model,
        lambda logits, target: function(logits, target["labels"]),
        data,
        optimizer=rng.choice(optimizers),
        global_batch=batch,
        micro_batches=rng.choice([3, 4, 5, 8] if loss else [1, 2, 3, 4, 8, batch]),
        clip=None if is_sparse else rng.choice([None, 0.2]),
        schedule=rng.choice([None, lambda step: 1 / (1 + step)]),
    )


if __name__ == "__main__":
    program, out = random_program(int(sys.argv[1]), sys.argv[2]), Path(sys.argv[4])
    losses = program.train(stages=int(sys.argv[3]), out=out)
    torch.save([losses, program.model.state_dict()], out / "result.pt")
