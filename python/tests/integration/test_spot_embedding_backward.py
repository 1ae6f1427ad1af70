"""Computing only the used rows of an embedding's gradient saves memory and changes no bit."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from dunlin._spot.model import Model
from dunlin._spot.replica import Replica
from dunlin._spot.sparse_rows import SparseRows
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

ROWS, WIDTH = 4000, 67


class Lookup(nn.Module):
    """A large embedding, which `function` applies."""

    def __init__(self, function=nn.Module.__call__, **options):
        super().__init__()
        self.table, self.function = nn.Embedding(ROWS, WIDTH, **options), function

    def forward(self, words):
        """Calls the function."""
        return self.function(self.table, words)


def with_hook(table, words):
    output = table(words)
    output.grad_fn.register_hook(lambda gradients, _: (gradients[0] + 1,))
    return output


def with_accumulator_hook():
    layer = Lookup()
    layer.node = torch.autograd.graph.get_gradient_edge(layer.table.weight).node
    layer.node.register_prehook(lambda gradients: (2 * gradients[0],))
    return layer


def with_inner_backward(table, words):
    table(words + 1).sin().sum().backward()
    return table(words)


def reentrant(table, words):
    return checkpoint(lambda x: x * table(words + 1), table(words), use_reentrant=True)


COMPACT = {
    "plain": Lookup,
    "padding": lambda: Lookup(padding_idx=0),
    "negative padding": lambda: Lookup(padding_idx=-1),
    "unused padding": lambda: Lookup(padding_idx=2),
    "frequency": lambda: Lookup(scale_grad_by_freq=True, padding_idx=129),
    "transposed int32": lambda: Lookup(lambda table, words: table(words.int().T).transpose(0, 1)),
    "one word": lambda: Lookup(lambda table, words: table(words[0, 0])),
    "no words": lambda: Lookup(lambda table, words: table(words[:, :0]).sum(1)),
    "all words": lambda: Lookup(lambda table, _: table(torch.arange(ROWS))),
    "in place": lambda: Lookup(lambda table, words: table(words).mul_(3)),
    "negative zero": lambda: Lookup(lambda table, words: table(words) * -0.0),
}
DENSE = {
    "used twice": lambda: Lookup(lambda table, words: table(words) * table(words // 2)),
    "tied": lambda: Lookup(lambda table, words: table(words) @ table.weight.T),
    "scaled": lambda: Lookup(lambda table, words: nn.functional.embedding(words, 2 * table.weight)),
    "bfloat16": lambda: Lookup(lambda table, words: table(words).float(), dtype=torch.bfloat16),
    "checkpointed": lambda: Lookup(lambda table, words: checkpoint(table, words, use_reentrant=False)),
    "reentrant": lambda: Lookup(lambda table, words: reentrant(table, words // 2)),
    "inner backward": lambda: Lookup(lambda table, words: with_inner_backward(table, words // 2)),
    "accumulator hook": with_accumulator_hook,
    "hook": lambda: Lookup(with_hook),
}


def loss(output, _target):
    return (output * torch.arange(output.numel()).view_as(output)).sin().mean()


@pytest.mark.parametrize("name", COMPACT | DENSE)
def test_the_gradient_has_the_bits_of_autograds(name):
    torch.manual_seed(0)
    layer, words = (COMPACT | DENSE)[name](), 129 * torch.randint(32, (4, 100))
    replica = Replica(Model([layer], loss, TensorDataset(words, words), torch.optim.SGD, 0))
    total, expected = None, torch.zeros(ROWS * WIDTH + 1)
    for lane in range(2):
        loss(layer(words[lane::2]), None).backward()
        expected += torch.cat([layer.table.weight.grad.flatten(), torch.ones(1)])
        layer.zero_grad()
        replica.forward((0, lane, np.arange(lane, 4, 2, dtype=np.uint32), 1.0), 0, 1, None, False)
        with patch.object(SparseRows, "compress", wraps=SparseRows.compress) as compress:
            total, _ = replica.backward((0, lane, 1.0), 0, 1, None, total)
        assert compress.called == (name in DENSE)
        assert layer.table.weight.grad is None
    assert torch.equal(total.flatten().view(torch.int32), expected.view(torch.int32))
