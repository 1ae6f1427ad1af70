"""The behavior of `dunlin.join` that is specific to GPUs. All workers share the first one."""

import copy

import dunlin
import pytest
import torch
from device import DEVICE
from join_support import SingleProcess, assert_identical, launch
from torch import nn
from torch.utils.data import TensorDataset


def train_a_sparse_embedding(join):
    torch.manual_seed(0)
    data = TensorDataset(torch.randint(500, (1280, 20)), torch.randn(1280, 20, 64))
    model = nn.Embedding(500, 64, sparse=True).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
    flock = join(model, optimizer)
    for tokens, targets in flock.loader(data, 64 // flock.size, shuffle=False):
        optimizer.zero_grad()
        nn.functional.smooth_l1_loss(model(tokens.to(DEVICE)), targets.to(DEVICE)).mul(100).backward()
        optimizer.step()
        assert not torch.are_deterministic_algorithms_enabled()
    flock.leave()
    return model.state_dict()


def test_sparse_gradients_with_momentum_keep_the_replicas_identical():
    replicas = launch(train_a_sparse_embedding, dunlin.join)
    assert_identical(replicas)
    torch.testing.assert_close(replicas[0], train_a_sparse_embedding(SingleProcess), rtol=0, atol=1e-4)


def gradients_on_a_busy_gpu(dtype):
    """Return the averaged gradients of several steps, and their exact values. The GPU lags behind Python."""

    def backward(model, seed):
        model.zero_grad()
        values = torch.randn(64, 2048, generator=torch.Generator().manual_seed(seed)).to(DEVICE, dtype)
        for layer in model:
            values = layer(values).tanh()
            values.register_hook(lambda _: torch.cuda._sleep(20_000_000))  # About 10 ms.
        values.float().square().mean().backward()
        return [parameter.grad.clone() for parameter in model.parameters()]

    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(2048, 2048) for _ in range(3)).to(DEVICE, dtype)  # Each fills a bucket.
    plain, optimizer = copy.deepcopy(model), torch.optim.SGD(model.parameters(), lr=0)
    flock, averaged, expected = dunlin.join(model, optimizer), [], []
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        for step in range(4):  # The later steps overlap communication with the backward pass.
            averaged += backward(model, 2 * step + flock.rank)
            optimizer.step()
            parts = zip(backward(plain, 2 * step), backward(plain, 2 * step + 1), strict=True)
            expected += [((first.float() + second.float()) / 2).to(dtype) for first, second in parts]
    torch.cuda.synchronize()
    flock.leave()
    return averaged, expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_all_reduce_waits_for_the_copies_from_the_gpu(dtype):
    for result in launch(gradients_on_a_busy_gpu, dtype):
        assert_identical(result)
