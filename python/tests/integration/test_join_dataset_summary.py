"""The summaries with which `dunlin.join` compares datasets."""

import numpy as np
import pytest
import torch
from dunlin._parallel.dataset_summary import difference, summarize
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset


class Custom(Dataset):
    """A dataset with the given attributes and a reference to itself."""

    def __init__(self, **attributes):
        vars(self).update(attributes, itself=self)

    def __len__(self):
        return 100

    def __getitem__(self, index):
        raise AssertionError("no sample may be loaded")


DATASETS = {
    "dataset": torch.tensor,
    "dataset.tensors[1]": lambda values: TensorDataset(torch.ones(100, 3), torch.tensor(values).bfloat16()),
    "dataset.targets": lambda values: Custom(targets=values.tolist()),
    "dataset.inner.data": lambda values: Custom(inner=Custom(data=values.reshape(100, 1).astype(">f4"))),
    "dataset.datasets[1].indices": lambda values: ConcatDataset([Custom(), Subset(Custom(), values)]),
}


@pytest.mark.parametrize("path", DATASETS)
def test_swapped_samples_are_detected(path):
    values = np.arange(100)
    summary = summarize(DATASETS[path](values.copy()))
    assert difference(summary, summarize(DATASETS[path](values.copy()))) is None
    values[[10, 70]] = values[[70, 10]]
    assert difference(summary, summarize(DATASETS[path](values))) == path


def test_rounding_is_tolerated():
    values = torch.linspace(-1, 1, 10**6).view(-1, 100)
    values[0, 0] = torch.nan
    assert difference(summarize(values), summarize(values * (1 + 1e-6))) is None
    assert difference(summarize(values), summarize(values + 0.01)) == "dataset"


def test_other_attributes_are_ignored():
    others = {
        "paths": ["/a"] * 100,
        "names": np.array(["a"] * 100),
        "ragged": [[1], [2, 3]] * 50,
        "sparse": torch.eye(100).to_sparse(),
        "complex": torch.ones(100, dtype=torch.complex64),
        "scalar": torch.tensor(1),
        "counts": np.ones(3),
    }
    assert summarize(Custom(**others)) == {}
