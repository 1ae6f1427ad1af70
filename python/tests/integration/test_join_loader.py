"""Compares `Flock.loader` with PyTorch's `DataLoader`."""

import json
from itertools import islice

import dunlin
import numpy as np
import pytest
import torch
from join_support import classification, launch, mlp, sgd, train
from torch import nn
from torch.utils.data import ChainDataset, DataLoader


def join(strategy="allreduce"):
    model = mlp()
    return dunlin.join(model, sgd(model), strategy, seed=5)


def order(epoch, length=30):
    return np.random.default_rng([5, epoch]).permutation(length).tolist()


def flatten(batches):
    return [int(sample) for batch in batches for sample in batch]


@pytest.mark.parametrize("length", [0, 3, 8, 9])
@pytest.mark.parametrize("options", [{}, {"drop_last": True}, {"collate_fn": len}, {"num_workers": 1}])
def test_batches_are_those_of_a_data_loader(length, options):
    data = classification(length)
    loader, reference = join().loader(data, 4, shuffle=False, **options), DataLoader(data, 4, **options)
    assert len(loader) == len(reference)
    torch.testing.assert_close(list(loader), list(reference))


def test_reused_and_recreated_loaders_shuffle_alike():
    reused, flock = join().loader(range(30), 4, num_workers=1, persistent_workers=True), join()
    for epoch in range(3):
        assert flatten(reused) == flatten(flock.loader(range(30), batch_size=4)) == order(epoch)
        list(flock.loader(range(7)))
        with torch.no_grad():
            assert sorted(flatten(reused)) == list(range(30))
    reused.set_epoch(9)
    assert flatten(reused) == order(9)


def test_the_loader_can_be_used_as_an_iterator():
    loader = join().loader(range(30), 4)
    assert flatten([next(loader), next(loader), *loader]) == order(0)


def interrupt(strategy):
    flock = join(strategy)
    loader = flock.loader(range(30), 3, num_workers=1, persistent_workers=True)
    list(loader)
    between_epochs = loader.state_dict()
    list(islice(loader, 2))
    within_epoch = loader.state_dict()
    flock.leave()
    assert loader.state_dict() == within_epoch
    join(strategy).leave()  # The loader's forked workers still hold the port.
    return json.dumps([between_epochs, within_epoch])


@pytest.mark.parametrize("strategy", ["allreduce", "gossip"])
def test_state_resumes_on_another_number_of_processes(strategy):
    (states,) = set(launch(interrupt, strategy))
    for state, position in zip(json.loads(states), [0, 12], strict=True):
        loader = join(strategy).loader(range(30), 4)
        loader.load_state_dict(state)
        loader.set_epoch(1)
        with torch.no_grad():
            assert sorted(flatten(loader)) == list(range(30))
        assert [flatten(loader), flatten(loader)] == [order(1)[position:], order(2)]
    with pytest.raises(ValueError, match="this loader has 31 samples"):
        join().loader(range(31)).load_state_dict(state)


def short_tails():
    model = mlp(nn.BatchNorm1d(16))
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    for length in [2, 3, 5, 13, 15, 17]:
        train(model, optimizer, flock.loader(classification(length), 4))
    with torch.no_grad():
        evaluated = flatten(flock.loader(range(2)))
    flock.leave()
    return evaluated


def test_short_batches_work_with_batch_norm_and_are_evaluated_once():
    assert sorted(flatten(launch(short_tails, ranks=3))) == [0, 1]


@pytest.mark.parametrize(
    ("dataset", "options", "message"),
    [(ChainDataset([]), {}, "IterableDataset"), ([1], {"sampler": [0]}, "sampler="), ([1], {"batch": 0}, "batch=0")],
)
def test_bad_arguments(dataset, options, message):
    with pytest.raises(ValueError, match=message):
        join().loader(dataset, **options)
