"""Prints `reference.tsv`, PyTorch's results for the networks in `tests.rs`.

usage: reference.py > reference.tsv        (PyTorch 1.13 or later)
"""

import torch
from torch import nn
from torch.nn import functional


def pseudo_random(count: int, seed: int) -> torch.Tensor:
    """Returns reproducible pseudo-random values from -0.5 to 0.5."""
    integers = [(7919 * index + 104729 * seed) % 1009 for index in range(count)]
    return torch.tensor(integers, dtype=torch.float32) / 1009 - 0.5


def checksum(tensor: torch.Tensor, seed: int) -> float:
    """Reduces a tensor to one number with pseudo-random weights."""
    return float((tensor.flatten().double() * pseudo_random(tensor.numel(), seed).double()).sum())


def initialize(net: nn.Module) -> None:
    """Initializes the parameters from one flat array."""
    parameters = list(net.parameters())
    values = 0.4 * pseudo_random(sum(parameter.numel() for parameter in parameters), 5)
    for parameter in parameters:
        parameter.data = values[: parameter.numel()].reshape(parameter.shape).clone()
        values = values[parameter.numel() :]


def lenet() -> None:
    """Prints the loss and each tensor's gradient checksum for one batch."""
    net = nn.Sequential(
        nn.Conv2d(1, 20, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 50, 5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(50, 500), nn.ReLU(), nn.Linear(500, 4),
    )
    initialize(net)
    images = pseudo_random(3 * 256, 1).reshape(3, 1, 16, 16)
    loss = functional.cross_entropy(net(images), torch.tensor([2, 0, 3]), reduction="sum")
    loss.backward()
    print(f"lenet\tloss\t{float(loss):.9g}")
    for number, parameter in enumerate(net.parameters()):
        print(f"lenet\t{number}\t{checksum(parameter.grad, number):.9g}")


def optimizer_steps(name: str, optimizer_class: type[torch.optim.Optimizer], **settings: float) -> None:
    """Prints the parameter checksum after ten optimizer steps."""
    net = nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3))
    initialize(net)
    optimizer = optimizer_class(net.parameters(), lr=0.02, weight_decay=0.01, **settings)
    for step in range(10):
        optimizer.zero_grad()
        inputs = pseudo_random(4 * 6, step).reshape(4, 6)
        functional.cross_entropy(net(inputs), torch.tensor([0, 1, 2, 1])).backward()
        optimizer.step()
    after = torch.cat([parameter.data.flatten() for parameter in net.parameters()])
    print(f"{name}\tparameters\t{checksum(after, 9):.9g}")


if __name__ == "__main__":
    lenet()
    optimizer_steps("sgd", torch.optim.SGD, momentum=0.9, nesterov=True)
    optimizer_steps("rmsprop", torch.optim.RMSprop)
    optimizer_steps("adamw", torch.optim.AdamW)
