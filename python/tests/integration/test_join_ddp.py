"""Edge cases of `dunlin.join`: each must match a single process or DistributedDataParallel, or be reported."""

import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import dunlin
import pytest
import torch
from join_support import SingleProcess, assert_identical, await_all_ranks, classification, die, launch, mlp, sgd, train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

DATA = classification(19)
#: The samples of two ranks in the global batches of 12 and 7 samples.
SHARDS = [[DATA[0:6], DATA[12:15]], [DATA[6:12], DATA[15:19]]]


class Ddp(SingleProcess):
    """DistributedDataParallel on `SHARDS`."""

    def __init__(self, model, _):
        torch.distributed.init_process_group("gloo")
        self.rank, self.size = torch.distributed.get_rank(), 2
        self.forward = DistributedDataParallel(model)

    def loader(self, *args, **options):
        """Return this rank's batches."""
        return SHARDS[self.rank]

    def mean(self):
        """Do nothing."""


class Centering(nn.Module):
    """A layer that reads a buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(()))

    def forward(self, hidden):
        """Subtract the buffer."""
        return hidden - self.center


def run(loop, join=dunlin.join):
    """Return the trained parameters and the warnings of `dunlin.join`."""
    model = mlp(Centering())
    optimizer = sgd(model)
    flock = join(model, optimizer)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        loop(flock, model, optimizer)
    flock.leave()
    messages = [str(warning.message) for warning in caught if "dunlin.join" in str(warning.message)]
    return {name: parameter.detach() for name, parameter in model.named_parameters()}, messages


def check(loop, reference=None, warning=None):
    states, messages = zip(*launch(run, loop), strict=True)
    assert_identical(states)
    for rank_messages in messages:
        assert [warning in message for message in rank_messages] == [True] if warning else not rank_messages
    if reference is not None:
        expected = launch(run, loop, Ddp)[0] if reference is Ddp else run(loop, reference)
        torch.testing.assert_close(states[0], expected[0])


def with_loss(flock, model, optimizer, weighted, **loss):
    for _ in range(2):
        for points, labels, _ in flock.loader(DATA, 6, shuffle=False, weighted=weighted):
            optimizer.zero_grad()
            cross_entropy(getattr(flock, "forward", model)(points), labels, **loss).backward()
            optimizer.step()


@pytest.mark.parametrize("loss", [{"reduction": "sum"}, {"ignore_index": 0}])
def test_an_unweighted_loader_matches_ddp_for_any_loss(loss):
    check(partial(with_loss, weighted=False, **loss), Ddp)


def test_an_uneven_batch_warns_once_unless_the_script_chooses():
    check(partial(with_loss, weighted=None, reduction="sum"), warning="weighted=False")
    check(partial(with_loss, weighted=True))


def local_buffer(flock, model, optimizer, synchronizes):
    for batch in SHARDS[flock.rank] * 2:
        train(getattr(flock, "forward", model), optimizer, [batch])
        model[1].center += batch[0].mean()
        if synchronizes:
            flock.mean()


def test_a_buffer_changed_from_local_data_warns_or_matches_ddp():
    check(partial(local_buffer, synchronizes=False), warning="buffer 1.center differed")
    check(partial(local_buffer, synchronizes=True), Ddp)


def growing_buffer(flock, model, optimizer):
    """Resize a buffer in place, as caches and the observers of quantization-aware training do."""
    model.register_buffer("table", torch.empty(0))
    for batch in SHARDS[flock.rank] * 2:
        flock.mean()
        model.table.resize_(10 * len(model.table) + 1).fill_(1)
        train(getattr(flock, "forward", model), optimizer, [batch])


def test_a_buffer_can_grow_in_place():
    check(growing_buffer, Ddp)


def local_batches(flock):
    return [DATA[start + flock.rank : start + 8 : flock.size] for start in (0, 8)]


def replaced_parameters(flock, model, _, how):
    torch.manual_seed(7)
    if how == "state":
        model.load_state_dict({name: tensor.clone() for name, tensor in model.state_dict().items()}, assign=True)
    else:
        model.requires_grad_(False)
        model.insert(4, nn.Linear(3, 3)) if how == "insert" else model.append(nn.Linear(3, 3))
    optimizer = sgd(model)
    for points, labels, _ in local_batches(flock):
        optimizer.zero_grad()
        cross_entropy(model(points), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


@pytest.mark.parametrize("how", ["state", "append"])
def test_replaced_parameters_are_averaged_before_clipping(how):
    check(partial(replaced_parameters, how=how), SingleProcess)


def test_parameters_that_bypass_registration_warn():
    check(partial(replaced_parameters, how="insert"), warning="outside backward()")


def assigned(flock, model, optimizer, change):
    for points, labels, _ in local_batches(flock):
        gradients = torch.autograd.grad(cross_entropy(model(points), labels), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = change(gradient)
        optimizer.step()
    optimizer.step()  # Reuses the averaged gradients.


def clamp(gradient):
    return gradient.clamp(-0.01, 0.01)


def clamp_data(gradient):
    gradient.data.clamp_(-0.01, 0.01)
    return gradient


@pytest.mark.parametrize("change", [clamp, clamp_data])
def test_changed_results_of_autograd_grad_warn(change):
    check(partial(assigned, change=change), warning="clipping before step() is unsupported")


def test_unchanged_results_of_autograd_grad_do_not_warn():
    check(partial(assigned, change=torch.clone), SingleProcess)


def clamped_after_no_sync(flock, model, optimizer, change):
    with flock.no_sync():
        model(SHARDS[flock.rank][0][0]).square().mean().backward()
    for parameter in model.parameters():
        parameter.grad = change(parameter.grad)
    optimizer.step()


@pytest.mark.parametrize("change", [clamp, clamp_data])
def test_a_gradient_changed_after_no_sync_warns(change):
    check(partial(clamped_after_no_sync, change=change), warning="clipping before step() is unsupported")


def unchanged(gradient):
    return gradient


def test_a_gradient_left_alone_after_no_sync_does_not_warn():
    check(partial(clamped_after_no_sync, change=unchanged))


def accumulation_with_a_failure(flock, model, optimizer, paused):
    for index, (points, labels, _) in enumerate(flock.loader(DATA, 4, shuffle=False, weighted=True)):
        if index == 1:
            await_all_ranks()
            if flock.rank == 1:
                die()
        with flock.no_sync() if index in paused else nullcontext():
            cross_entropy(model(points), labels).backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("paused", "batches"),
    [
        ([], [range(12), [12, 13, 16, 17, 18], [14, 15]]),
        ([0], [[0, 1, 2, 3, 8, 9, 10, 11], [12, 13, 16, 17, 18], [4, 5, 6, 7, 14, 15]]),
        ([0, 1, 2], [[0, 1, 2, 3, 8, 9, 10, 11], [12, 13, 16, 17, 18], [4, 5, 6, 7, 14, 15]]),
    ],
)
def test_a_failure_in_an_accumulated_uneven_batch_matches_a_single_process(paused, batches):
    first, _, last = launch(run, partial(accumulation_with_a_failure, paused=paused), ranks=3)
    assert_identical([first[0], last[0]])
    model = mlp(Centering())
    for points, labels, _ in (DATA[list(samples)] for samples in batches):
        cross_entropy(model(points), labels).backward()
    sgd(model).step()
    torch.testing.assert_close(first[0], dict(model.named_parameters()))


def background_thread(flock, model, optimizer, fails=False):
    with ThreadPoolExecutor(1) as pool:
        for _ in range(3):
            batches = iter(flock.loader(DATA, 6, shuffle=False))
            upcoming = pool.submit(next, batches, None)
            while (batch := upcoming.result()) is not None:
                upcoming = pool.submit(next, batches, None)
                train(getattr(flock, "forward", model), optimizer, [batch])
                if fails and flock.rank == 1:
                    die()


def test_a_background_thread_warns_and_matches_ddp():
    check(background_thread, Ddp, warning="background thread")


def test_a_failure_with_a_background_thread_is_an_error():
    first, _ = launch(run, partial(background_thread, fails=True), may_fail=True)
    assert "unsupported while a background thread" in first
