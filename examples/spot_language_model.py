"""Train an unmodified Transformers language model on workers that can be preempted.

Run with: dunlin spot run --workers 2 -- python spot_language_model.py

The model is tiny and learns to count, so nothing is downloaded. To fine-tune a real model, replace it with
`dunlin.spot.pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")`.
"""

import dunlin.spot
import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, get_cosine_schedule_with_warmup

NUMBERS, STEPS = 20, 30


def make_sequences(count: int) -> list[torch.Tensor]:
    """Return runs of consecutive numbers, with different lengths."""
    starts, lengths = torch.randint(NUMBERS, (count,)), torch.randint(4, 12, (count,))
    return [(start + torch.arange(length)) % NUMBERS for start, length in zip(starts, lengths, strict=True)]


def collate(sequences: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Pad a micro-batch. The loss ignores the label -100."""
    labels = pad_sequence(sequences, batch_first=True, padding_value=-100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": labels >= 0, "labels": labels}


def main() -> None:
    """Train in two pipeline stages, save the model, and load it again."""
    torch.manual_seed(0)  # Every process must build the same dataset.
    training, validation = make_sequences(480), make_sequences(32)
    config = LlamaConfig(
        vocab_size=NUMBERS, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    model = LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    result = dunlin.spot.train(
        model,
        dataset=training,
        collate=collate,
        optimizer=optimizer,
        schedule=get_cosine_schedule_with_warmup(optimizer, 3, STEPS),
        clip=1.0,
        global_batch=16,
        micro_batches=2,
        steps=STEPS,
        stages=2,
        validation=validation,
        out="language-model-run",
    )

    # Only the leader returns from train().
    print(f"validation losses: {result.validation_losses}")
    model.save_pretrained("language-model")
    loaded = AutoModelForCausalLM.from_pretrained("language-model")
    print(f"continuation: {loaded.generate(torch.tensor([[5, 6, 7]]), max_new_tokens=4)[0].tolist()}")


if __name__ == "__main__":
    main()
