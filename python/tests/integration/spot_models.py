"""Tiny unmodified models from Transformers and PEFT, with synthetic data.

usage: spot_models.py NAME STAGES OUT [KILL_STEP]...

The script trains with dropout. In each KILL_STEP, the first worker to reach that step is killed.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from device import DEVICE
from dunlin import spot
from dunlin._spot.nested import map_tensors
from spot_support import launch, ledger
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, default_collate

SAMPLES, BATCH, VOCABULARY, IGNORED = 43, 12, 50, -100
SIZE = {"hidden_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2, "intermediate_size": 32}


def sentences(count=SAMPLES):
    """Returns token sequences of very different lengths, of which only some tokens are labeled."""
    generator, samples = torch.Generator().manual_seed(count), []
    for length in torch.randint(3, 20, (count,), generator=generator).tolist():
        tokens = torch.randint(3, VOCABULARY, (length,), generator=generator)
        samples.append({"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(length) % 3 == 0, IGNORED)})
    return samples


def pad(samples):
    tokens = pad_sequence([sample["input_ids"] for sample in samples], batch_first=True)
    labels = pad_sequence([sample["labels"] for sample in samples], batch_first=True, padding_value=IGNORED)
    return transformers.BatchEncoding({"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels})


def images():
    generator = torch.Generator().manual_seed(0)
    return [{"pixel_values": torch.randn(3, 16, 16, generator=generator), "labels": i % 2} for i in range(SAMPLES)]


@dataclass
class Task:
    """A training problem that runs either in plain PyTorch or in `spot.train`."""

    model: nn.Module
    dataset: Any = field(default_factory=sentences)
    collate: Any = pad
    micro_batches: int = 4
    autocast: Any = None
    compute_loss: Any = None
    strict: bool = True

    def __post_init__(self):
        self.model.to(DEVICE)

    def optimizer_and_scheduler(self):
        """Returns AdamW without weight decay for vectors, and a schedule that also changes its momentum."""
        weights = [weight for weight in self.model.parameters() if weight.requires_grad]
        groups = [
            {"params": [weight for weight in weights if weight.ndim > 1], "weight_decay": 0.5},
            {"params": [weight for weight in weights if weight.ndim <= 1], "weight_decay": 0.0},
        ]
        optimizer = torch.optim.AdamW(groups, eps=1e-3)  # a smaller epsilon amplifies rounding errors
        return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.01, 0.02], total_steps=12)

    def loss(self, batch):
        """Returns the loss of plain PyTorch."""
        batch = map_tensors(lambda tensor: tensor.to(DEVICE), batch)
        with torch.autocast(DEVICE, torch.bfloat16, enabled=self.autocast is not None):
            return self.compute_loss(self.model, batch) if self.compute_loss else self.model(**batch).loss

    def train_plain(self):
        """Trains for one epoch without Dunlin, and returns the losses."""
        (optimizer, scheduler), losses = self.optimizer_and_scheduler(), []
        for batch in DataLoader(self.dataset, BATCH, collate_fn=self.collate):
            optimizer.zero_grad()
            loss = self.loss(batch)
            loss.backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            losses.append(loss.item())
        return losses

    def train(self, **options):
        """Trains with `spot.train`, and returns its result."""
        optimizer, scheduler = self.optimizer_and_scheduler()
        settings = {"optimizer": optimizer, "schedule": scheduler, "global_batch": BATCH, "clip": 1.0, "shuffle": False}
        settings |= vars(self) | options
        return spot.train(settings.pop("model"), **settings)


def gpt2(dropout):
    dropouts = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], dropout)
    config = transformers.GPT2Config(vocab_size=VOCABULARY, bos_token_id=1, eos_token_id=2, **SIZE, **dropouts)
    return Task(transformers.GPT2LMHeadModel(config))


def llama(dropout, **settings):
    config = transformers.LlamaConfig(vocab_size=VOCABULARY, attention_dropout=dropout, **SIZE, **settings)
    return Task(transformers.LlamaForCausalLM(config))


def scaled_rope(dropout, kind):
    """Returns a Llama whose rotary frequencies change for more than 12 tokens. Its large weights amplify that."""
    rope = {"rope_type": kind, "factor": 4.0, "rope_theta": 100.0}
    if kind == "longrope":
        rope |= {"original_max_position_embeddings": 12, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    positions = 48 if kind == "longrope" else 12
    return llama(dropout, rope_parameters=rope, max_position_embeddings=positions, initializer_range=0.3)


def dynamic_rope(dropout):
    """Its result depends on the lengths in a micro-batch, and so differs from plain PyTorch."""
    return replace(scaled_rope(dropout, "dynamic"), strict=False)


def bert(dropout):
    dropouts = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
    return Task(transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=VOCABULARY, **SIZE, **dropouts)))


def vit(dropout):
    config = transformers.ViTConfig(image_size=16, patch_size=8, hidden_dropout_prob=dropout, **SIZE)
    return Task(transformers.ViTForImageClassification(config), images(), default_collate)


def resnet(dropout):
    """Without dropout it has one micro-batch, so that batch normalization matches plain PyTorch."""
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4, 8, 8], depths=[1, 2, 1], layer_type="basic")
    return Task(transformers.ResNetForImageClassification(config), images(), default_collate, 2 if dropout else 1)


def with_adapters(model, dropout):
    return peft.get_peft_model(model, peft.LoraConfig(r=2, lora_dropout=dropout))


def lora(dropout):
    return Task(with_adapters(llama(dropout).model, dropout))


def checkpointed(dropout, reentrant):
    task = gpt2(dropout)
    enable = getattr(task.model, "activation_checkpointing_enable", None) or task.model.gradient_checkpointing_enable
    enable({"use_reentrant": reentrant})
    return task


def bf16(dropout):
    return Task(llama(dropout).model, autocast=torch.bfloat16)


def t5(dropout):
    """Its decoder reads the encoder's output in every block, so it cannot be cut."""
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 3, "num_heads": 2}
    config = transformers.T5Config(vocab_size=VOCABULARY, dropout_rate=dropout, decoder_start_token_id=0, **sizes)
    return Task(transformers.T5ForConditionalGeneration(config))


def long_context(dropout):
    """On a GPU, the gradient of its attention has enough terms to depend on their order."""
    sizes = SIZE | {"hidden_size": 128, "max_position_embeddings": 1024}
    config = transformers.LlamaConfig(vocab_size=VOCABULARY, attention_dropout=dropout, **sizes)
    rows = torch.randint(3, VOCABULARY, (SAMPLES, 1024))
    dataset = [{"input_ids": row, "labels": row} for row in rows]
    return Task(transformers.LlamaForCausalLM(config), dataset, default_collate, autocast=torch.bfloat16)


TASKS = {function.__name__: function for function in [gpt2, llama, bert, vit, resnet, lora, bf16, t5, dynamic_rope]}
TASKS["long_context"] = long_context
TASKS["checkpointed"] = partial(checkpointed, reentrant=False)
TASKS["reentrant"] = partial(checkpointed, reentrant=True)


def make_task(name, dropout=0.0):
    """Returns the same task for the same arguments. A name may also be a folder, with the prefix `lora:` or without."""
    torch.manual_seed(0)
    if name in TASKS:
        return TASKS[name](dropout)
    model = spot.pretrained(name.removeprefix("lora:"), device=DEVICE, attention_dropout=dropout)
    return Task(with_adapters(model, dropout) if name.startswith("lora:") else model)


def train_with_kills(name, stages, out, kill_steps=()):
    """Trains for two shuffled epochs, and returns the losses and the final state."""
    task = make_task(name, dropout=0.1)

    def schedule(step):
        if step in kill_steps and os.environ.get("DUNLIN_SPOT_ROLE") == "work":
            with suppress(FileExistsError):
                (out / f"killed-{step}").touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)
        return 1 / (1 + step)

    optimizer = spot.AdamW(lr=0.01)
    result = task.train(
        optimizer=optimizer, schedule=schedule, shuffle=True, epochs=2, stages=stages, out=out, validation=task.dataset
    )
    return [result.losses, result.validation_losses, task.model.state_dict()]


@cache
def result_of_one_process(name):
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # Rounding depends on the threads, and every launched process has one.
    try:
        return train_with_kills(name, None, None)
    finally:
        torch.set_num_threads(threads)


def assert_layout_matches_one_process(name, stages, out):
    """Trains in `stages` stages, with one spare worker and two kills."""
    launch(__file__, name, stages, out, 2, 5, workers=stages + 1)
    torch.testing.assert_close(torch.load(out / "result.pt"), result_of_one_process(name), rtol=0, atol=0)
    assert {event["stages"] for event in ledger(out, "layout") if event["workers"]} == {stages}
    assert len(list(out.glob("killed-*"))) == 2 <= len(ledger(out, "gone"))
    audit = subprocess.run(["dunlin", "audit", out], capture_output=True, text=True, timeout=60, check=True)
    assert "exactly once" in audit.stdout


if __name__ == "__main__":
    run = Path(sys.argv[3])
    torch.save(train_with_kills(sys.argv[1], int(sys.argv[2]), run, list(map(int, sys.argv[4:]))), run / "result.pt")
