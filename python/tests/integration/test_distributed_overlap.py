"""Between hosts, the `torch.distributed` backend sums DDP's buckets while the backward pass continues."""

import signal
import sys
from concurrent.futures import wait
from contextlib import ExitStack, nullcontext
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from device import DEVICE
from dunlin._distributed.backend import Backend
from dunlin._distributed.connection import connect
from dunlin._distributed.job import JobFailed
from dunlin._distributed.settings import Settings
from join_support import REMOTE, assert_identical, await_all_ranks, die, launch, launcher_rank, sgd
from test_distributed_backend import in_group
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

WIDTH = 40


class Layers(nn.ModuleList):
    """Four layers that each fill a bucket. `on_gradient` is called when the backward pass reaches a layer's output."""

    def __init__(self, feature=None):
        torch.manual_seed(0)
        super().__init__(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.feature, self.on_gradient = feature, lambda _: None

    def forward(self, values):
        """Return the loss."""
        for index, layer in enumerate(self):
            if self.feature == "unused" and index == launcher_rank():
                continue
            is_nested = self.feature == "reentrant" and index % 2 == 0
            values = (checkpoint(layer, values, use_reentrant=True) if is_nested else layer(values)).tanh()
            values.register_hook(lambda _, index=index: self.on_gradient(index))
        return values.square().mean()


def wrap(model, **options):
    return DistributedDataParallel(model.to(DEVICE), bucket_cap_mb=0.005, **options)


def step(ddp, optimizer, index):
    generator = torch.Generator().manual_seed(10 * index + launcher_rank())
    inputs = torch.randn(8, WIDTH, generator=generator).to(ddp.module[0].weight).requires_grad_()
    optimizer.zero_grad()
    ddp(inputs).backward()
    optimizer.step()


def train_with_each_feature():
    def wait_at_once(_):
        dist.group.WORLD.allreduce([total := torch.ones(2000)]).wait()
        assert total.eq(2).all()

    options = {"unused": "find_unused_parameters", "static": "static_graph", "views": "gradient_as_bucket_view"}
    results = {}
    for feature in ["plain", *options, "reentrant", "uneven", "hooks", "bfloat16", "float64"]:
        model = Layers(feature).to(getattr(torch, feature, torch.float32))
        ddp, optimizer = wrap(model, **{options[feature]: True} if feature in options else {}), sgd(model)
        if feature == "hooks":
            model.on_gradient = wait_at_once
            model[1].weight.register_post_accumulate_grad_hook(wait_at_once)
        with ddp.join(divide_by_initial_world_size=False) if feature == "uneven" else nullcontext():
            for index in range(3 + 2 * launcher_rank() * (feature == "uneven")):
                step(ddp, optimizer, index)
        results[feature] = model.state_dict()
    return results


def test_the_results_equal_those_of_gloo():
    overlapped = launch(in_group, Settings(), train_with_each_feature, address=REMOTE)
    assert_identical([overlapped, launch(in_group, None, train_with_each_feature)])


def gradients_after_a_caught_exception():
    """Return the gradients, which are views of DDP's buckets, after a collective that follows clearing them."""

    def raise_in_the_first_layer(layer):
        if layer == 0:
            raise MemoryError

    model = Layers()
    ddp, optimizer = wrap(model, gradient_as_bucket_view=True), sgd(model)
    for _ in range(2):
        step(ddp, optimizer, 0)
    with patch.object(model, "on_gradient", raise_in_the_first_layer), pytest.raises(MemoryError):
        step(ddp, optimizer, 1)
    assert wait([future for future, _ in dist.group.WORLD._job._unfinished], 60).done
    optimizer.zero_grad(set_to_none=False)
    dist.barrier()
    return [parameter.grad for layer in list(model)[1:] for parameter in layer.parameters()]


def test_the_sums_of_a_failed_pass_do_not_overwrite_cleared_gradients():
    for gradients in launch(in_group, Settings(), gradients_after_a_caught_exception, address=REMOTE):
        assert not any(gradient.any() for gradient in gradients)


def train_with(fault):
    """Call `fault` with the rank and the layer during the third of four backward passes."""
    model = Layers()
    ddp, optimizer = wrap(model), sgd(model)
    for index in range(4):  # DDP has a single bucket in the first pass.
        model.on_gradient = lambda layer, index=index: fault(launcher_rank(), layer) if index == 2 else None
        step(ddp, optimizer, index)
    return model.state_dict()


def delay_rank_1(rank, layer):
    """Hold rank 1 before its first bucket until the others have started all but their last."""
    if layer == (3 if rank == 1 else 0):
        await_all_ranks()


@pytest.mark.parametrize("compression", ["f32", "top"])
def test_a_backward_pass_does_not_wait_for_the_other_ranks(compression):
    assert_identical(launch(in_group, Settings(compression=compression), train_with, delay_rank_1, address=REMOTE))


def gradients_after_an_overflow(overlaps):
    """Return the gradients of a pass that overflows in its first bucket, and of the next, in which they are tiny."""
    dist.group.WORLD._job.overlaps = overlaps
    model, results = Layers(), []
    ddp, optimizer = wrap(model), torch.optim.SGD(model.parameters(), lr=0)
    for index, factors in enumerate([(1, 1), (1, 1), (1, torch.inf), (1e-20, 1e-20)]):
        with ExitStack() as hooks:
            for parameter in model.parameters():
                factor = factors[parameter is model[-1].weight]
                hooks.enter_context(parameter.register_hook(lambda gradient, factor=factor: gradient * factor))
            step(ddp, optimizer, index)
        results.append(torch.cat([parameter.grad.flatten() for parameter in model.parameters()]))
        model[-1].weight.data.nan_to_num_(0)
    return results


def test_compression_gives_the_synchronous_result_and_an_overflow_clears_the_residuals_of_all_buckets():
    arguments = in_group, Settings(compression="top"), gradients_after_an_overflow
    (*overlapped, overflowed, last), (*synchronous, _, _) = launch(*arguments, True)[0], launch(*arguments, False)[0]
    assert_identical([overlapped, synchronous])
    assert not overflowed.isfinite().all()
    assert 0 < last.abs().max() < 1e-20


def kill_rank_1_before_its_buckets(rank, layer):
    if rank == 1 and layer == 3:
        die()


def kill_rank_1_while_the_others_wait(rank, layer):
    delay_rank_1(rank, layer)
    kill_rank_1_before_its_buckets(rank, layer)


def test_the_survivors_repeat_the_sums_that_a_failure_has_interrupted():
    first, _, last = launch(
        in_group, Settings(), train_with, kill_rank_1_while_the_others_wait, ranks=3, address=REMOTE
    )
    synchronous = launch(in_group, Settings(), train_with, kill_rank_1_before_its_buckets, ranks=3)[0]
    assert_identical([first, last, synchronous])


def train_until_the_job_fails():
    with pytest.raises(JobFailed, match="only 1 rank"):
        train_with(kill_rank_1_while_the_others_wait)
    sys.exit()  # Destroying the process group would raise too.


def test_a_failure_in_the_background_is_raised_by_the_backward_pass_and_saves_the_state(tmp_path):
    launch(in_group, Settings(min_workers=2, state_dir=tmp_path), train_until_the_job_fails, address=REMOTE)
    (state,) = map(torch.load, tmp_path.iterdir())
    assert state["steps"] == 2


def leave_rank_1_between_buckets(way):
    def fault(rank, layer):
        if (rank, layer) == (1, 0):
            raise MemoryError

    def clean_up(*_):
        dist.destroy_process_group()

    Backend(settings := Settings(), connect(settings))
    dist.init_process_group()
    signal.signal(signal.SIGTERM, clean_up)
    try:
        state = train_with(fault)
    except MemoryError:
        return signal.raise_signal(signal.SIGTERM) if way == "signal" else clean_up()
    clean_up()
    return state


@pytest.mark.parametrize("way", ["exception", "signal"])
def test_training_continues_if_a_rank_leaves_with_unfinished_sums(way):
    first, left, last = launch(leave_rank_1_between_buckets, way, ranks=3, address=REMOTE)
    assert left is None
    assert_identical([first, last])
