"""Trains with the Trainer of Transformers."""

from transformers import Trainer, TrainingArguments
from workload import BATCH, DEVICE, Classifier, dataset, save_replica


def make_trainer(**options):
    arguments = TrainingArguments(
        "out",
        use_cpu=DEVICE == "cpu",
        num_train_epochs=2,
        per_device_train_batch_size=BATCH,
        learning_rate=0.01,
        logging_steps=10,
        save_strategy="epoch",
        report_to=[],
        disable_tqdm=True,
    )
    return Trainer(Classifier(), arguments, train_dataset=dataset(), **options)


if __name__ == "__main__":
    trainer = make_trainer()
    trainer.train()
    trainer.save_model("model")
    save_replica(trainer.model)
