"""Tensors that stay in PyTorch, and `torch.distributed` as the data plane of `spot.train`."""

import random

import numpy as np
import pytest
import torch
from dunlin._spot.vector import Vector
from spot_support import SCRIPT, assert_matches_plain, classifier, fault_free_result, launch, ledger
from torch import nn


def test_vectors_behave_like_flat_tensors():
    generator = random.Random(0)

    def chunked(values):
        cuts = sorted(generator.choices(range(len(values) + 1), k=generator.randrange(5)))
        return Vector(values.clone().tensor_split(cuts))

    for _ in range(300):
        left, right = torch.randn(2, generator.randrange(12))
        start, end = sorted(generator.choices(range(len(left) + 1), k=2))
        vector = chunked(left)
        copy = vector.copy()
        vector.slice(start, end).add(chunked(right[start:end]))
        vector.slice(0, start).overwrite(chunked(right[:start]))
        vector.append(copy)
        expected = torch.cat([right[:start], (left + right)[start:end], left[end:], left])
        assert len(vector) == len(expected)
        assert vector.flatten().equal(expected)
        assert Vector.decode(np.concatenate(vector.encode())).flatten().equal(expected)


class TwoHalves(nn.Module):
    """A layer whose weights get views of the same tensor as their gradients."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Parameter(torch.randn(64)), nn.Parameter(torch.randn(64))

    def forward(self, features):
        """Multiplies by the sum of the weights."""
        return features @ (self.first.view(8, 8) + self.second.view(8, 8))


def test_gradients_that_share_memory_are_summed_once():
    assert_matches_plain(lambda: classifier(TwoHalves()))


@pytest.mark.parametrize(
    ("workers", "faults"),
    [(2, "stages=1 work-a=12"), (3, "stages=3 lead-a=20"), (4, "stages=2 work-a=12 work-pause=25")],
)
def test_gloo_gives_the_result_of_one_process_despite_faults(tmp_path, workers, faults):
    result = launch(SCRIPT, tmp_path, "gloo=1", "transfer=3", *faults.split(), workers=workers)
    assert result.stdout.split()[:3] == fault_free_result()[:3]
    assert {path.stem for path in tmp_path.glob("*.done")} == {"transfer"} | {
        fault.split("=")[0] for fault in faults.split()[1:]
    }
    assert any("gloo: connection reset" in remark["text"] for remark in ledger(tmp_path / "run", "remark"))
    assert "Traceback" not in result.stderr
    assert "terminate called" not in result.stderr


@pytest.mark.parametrize(("name", "message"), [("mpi", 'must be "dunlin", "gloo" or "nccl"'), ("nccl", "CUDA device")])
def test_an_unusable_data_plane_is_rejected(name, message):
    with pytest.raises(ValueError, match=message):
        classifier().train(data_plane=name)
