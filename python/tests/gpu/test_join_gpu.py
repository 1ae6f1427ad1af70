"""The behavior of `dunlin.join` that is specific to GPUs. All workers share the first one."""

import dunlin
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
