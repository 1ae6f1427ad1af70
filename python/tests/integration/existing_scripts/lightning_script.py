"""Trains and validates with Lightning."""

import os

import lightning
import torch
from torch.utils.data import DataLoader
from workload import BATCH, DEVICE, Classifier, dataset, save_replica


class Module(lightning.LightningModule):
    """The classifier, with its training and validation steps."""

    def __init__(self):
        super().__init__()
        self.network = Classifier()

    def prepare_data(self):
        """Do nothing. Lightning makes the other ranks wait for this hook in a new process group."""

    def training_step(self, batch):
        """Return the loss."""
        loss = self.network(**batch)["loss"]
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch):
        """Log the loss."""
        self.log("validation_loss", self.network(**batch)["loss"], sync_dist=True, batch_size=BATCH)

    def configure_optimizers(self):
        """Return the optimizer."""
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


module, ranks = Module(), int(os.environ["WORLD_SIZE"])
trainer = lightning.Trainer(
    accelerator=DEVICE,
    devices=ranks if DEVICE == "cpu" else 1,
    num_nodes=1 if DEVICE == "cpu" else ranks,
    strategy="ddp",
    max_epochs=2,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(module, DataLoader(dataset(), BATCH, shuffle=True), DataLoader(dataset(48, seed=1), BATCH))
trainer.save_checkpoint("model.ckpt")
assert trainer.checkpoint_callback.file_exists("model.ckpt", trainer)
save_replica(module.network)
