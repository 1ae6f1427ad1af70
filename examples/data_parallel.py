"""Train a PyTorch model on several processes with your own training loop.

Run with: dunlin run -n 2 --min-workers 1 --replace -- python data_parallel.py

If a process other than rank 0 is killed, training continues and the launcher replaces it.
"""

import dunlin
import torch
from torch import nn
from torch.utils.data import TensorDataset


def main() -> None:
    """Learn whether two coordinates have the same sign."""
    torch.manual_seed(0)  # Every process must build the same dataset.
    points = torch.randn(2500, 2)
    labels = (points[:, 0] * points[:, 1] > 0).long()
    dataset = TensorDataset(points[:2000], labels[:2000])

    model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    criterion = nn.CrossEntropyLoss()

    flock = dunlin.join(model, optimizer)
    loader = flock.loader(dataset, batch=50, weighted=True)
    for _ in range(4):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = criterion(model(inputs), targets)
            loss.backward()  # Averages the gradients over all processes.
            optimizer.step()
    flock.leave()

    if flock.rank == 0:
        accuracy = (model(points[2000:]).argmax(dim=1) == labels[2000:]).float().mean()
        print(f"test accuracy: {accuracy:.3f}")
        torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main()
