"""Train a PyTorch model on workers that can be preempted.

Run with: dunlin spot run --workers 2 -- python spot_training.py

Afterward, `dunlin audit spot-run` verifies that every sample was used exactly once per epoch.
"""

import dunlin.spot
import torch
from torch import nn
from torch.utils.data import TensorDataset


def main() -> None:
    """Learn whether two coordinates have the same sign."""
    torch.manual_seed(0)  # Every process must build the same dataset.
    points = torch.randn(2500, 2)
    labels = (points[:, 0] * points[:, 1] > 0).long()

    # Dunlin can place each of these layers in a different pipeline stage.
    model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
    dunlin.spot.train(
        model,
        nn.CrossEntropyLoss(),
        TensorDataset(points[:2000], labels[:2000]),
        optimizer=dunlin.spot.AdamW(lr=0.02),
        global_batch=100,
        micro_batches=4,
        epochs=4,
        out="spot-run",
    )

    # Only the leader returns from train().
    accuracy = (model(points[2000:]).argmax(dim=1) == labels[2000:]).float().mean()
    print(f"test accuracy: {accuracy:.3f}")
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
