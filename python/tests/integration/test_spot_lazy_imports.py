"""Dunlin's optimizer factories behave like PyTorch's optimizers, but do not import the compiler.

usage: test_spot_lazy_imports.py plain | checkpointed
"""

import functools
import subprocess
import sys

import pytest
import torch
from dunlin import spot
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset


class Checkpointed(nn.Sequential):
    """A block whose first forward pass imports the compiler."""

    def forward(self, inputs):
        """Runs the block with activation checkpointing."""
        return checkpoint(super().forward, inputs, use_reentrant=False)


def train(optimizer, block=nn.Sequential, steps=6, **options):
    torch.manual_seed(0)
    model = nn.Sequential(*(block(nn.Linear(4, 4), nn.Dropout(0.2), nn.Tanh()) for _ in range(2)))
    dataset = TensorDataset(torch.randn(32, 4), torch.randn(32, 4))
    spot.train(model, nn.MSELoss(), dataset, optimizer=optimizer, global_batch=16, steps=steps, **options)
    return torch.cat([weight.flatten() for weight in model.parameters()]).tolist()


@pytest.mark.parametrize(
    ("name", "settings"),
    [("SGD", {"momentum": 0.9}), ("Adam", {"amsgrad": True}), ("AdamW", {}), ("AdamW", {"fused": True})],
)
def test_results_and_checkpoints_match_those_of_pytorch(tmp_path, name, settings):
    ours = getattr(spot, name)(lr=0.1, **settings)
    theirs = functools.partial(getattr(torch.optim, name), lr=0.1, **settings)
    assert type(ours([torch.zeros(1)])) is theirs.func
    train(theirs, steps=2, out=tmp_path)
    train(ours, steps=4, out=tmp_path)
    assert train(theirs, out=tmp_path) == train(ours) == train(theirs)


def test_a_patched_step_still_runs(monkeypatch):
    frozen = train(spot.SGD(lr=0.0))
    monkeypatch.setattr(torch.optim.SGD, "step", functools.wraps(torch.optim.SGD.step)(lambda _: None))
    assert train(spot.SGD(lr=0.1)) == frozen


@pytest.mark.parametrize(("kind", "imports_compiler"), [("plain", False), ("checkpointed", True)])
def test_a_new_process_imports_the_compiler_only_if_the_model_does(kind, imports_compiler):
    output = subprocess.check_output([sys.executable, __file__, kind], text=True, timeout=120)
    assert output == f"{train(torch.optim.AdamW)} {imports_compiler}\n"


if __name__ == "__main__":
    weights = train(spot.AdamW(), Checkpointed if sys.argv[1] == "checkpointed" else nn.Sequential)
    print(weights, "torch._dynamo" in sys.modules)
