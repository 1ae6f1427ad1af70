"""The `torch.distributed` backend, compared with Gloo and with its strategies written out in one process."""

import copy
import importlib
import io
import logging
import os
import signal
import time
import warnings
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from logging.handlers import BufferingHandler
from threading import Timer
from types import SimpleNamespace
from unittest.mock import patch

import dunlin
import psutil
import pytest
import torch
import torch.distributed as dist
from dunlin._distributed import local_sgd, process_group
from dunlin._distributed.__main__ import run
from dunlin._distributed.backend import Backend
from dunlin._distributed.connection import connect
from dunlin._distributed.job import JobFailed
from dunlin._distributed.settings import Settings
from dunlin._parallel.averaging import Averaging
from dunlin._parallel.load_detector import LoadDetector
from join_support import assert_identical, await_all_ranks, classification, die, launch, launcher_rank, mlp, sgd, train
from optimizer_support import ScheduleFreeSgd, ShadowSgd
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_value_ as clip_values
from torch.nn.utils import parametrizations, parametrize, prune
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, Dataset

DATA = classification(360)


def in_group(settings, function, *args):
    """Call `function` in a process group: the backend with `settings`, or Gloo without them."""
    if settings is not None:
        Backend(settings, connect(settings))
    dist.init_process_group("gloo")
    result = function(*args)
    dist.destroy_process_group()
    return result


def batch(step, rank=None):
    start = (step * 3 + (launcher_rank() if rank is None else rank)) * 4
    return DATA[start : start + 4]


def parameters(model):
    return [parameter.detach().clone() for parameter in model.parameters()]


def collectives():
    rank, results = dist.get_rank(), []
    for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8):
        for size in (0, 1, 3000):
            for op in ("SUM", "PRODUCT", "MIN", "MAX"):
                results.append((torch.arange(size) % 3 + rank).to(dtype))
                dist.all_reduce(results[-1], getattr(dist.ReduceOp, op))
    own = torch.arange(6.0).view(2, 3) * (rank + 1)
    total, copied, part, whole = own.clone(), own.clone(), torch.empty(2, 3), torch.empty(6, 3)
    parts, at_root, objects = list(torch.zeros(3, 2, 3)), list(torch.zeros(3, 2, 3)), [None] * 3
    dist.reduce(total, 1)
    dist.broadcast(copied, 2, async_op=True).wait()
    dist.scatter(part, [own, own + 1, own + 2] if rank == 1 else None, 1)
    dist.all_gather(parts, own, dist.new_group([0, 1, 2], backend="gloo"))
    dist.all_gather_single(whole, own)
    dist.gather(own, at_root if rank == 2 else None, 2)
    dist.all_gather_object(objects, list(range(rank)))
    dist.barrier()
    return [*results, total if rank == 1 else None, copied, part, whole, parts, at_root, objects]


def methods_of_the_group():
    group, rank = dist.group.WORLD, dist.get_rank()
    own = torch.arange(9.0).view(3, 3) * (rank + 1)
    copied, largest, listed, total, part = (own.clone() for _ in range(5))
    parts, at_root = list(torch.zeros(3, 3, 3)), list(torch.zeros(3, 3, 3))
    group.broadcast(copied, 2).wait()
    group.allreduce(largest, dist.ReduceOp.MAX).wait()
    group.allreduce([listed], op=dist.ReduceOp.PRODUCT).wait()
    group.reduce(total, root=1).wait()
    group.allgather(parts, own).wait()
    group.gather(at_root if rank == 2 else [], own, 2).wait()
    group.scatter(part, [own, own + 1, own + 2] if rank == 1 else [], 1).wait()
    group.monitored_barrier()
    dist.monitored_barrier(timeout=timedelta(seconds=60), wait_all_ranks=True)
    return [copied, largest, listed, total if rank == 1 else None, parts, at_root, part]


@pytest.mark.parametrize("function", [collectives, methods_of_the_group])
def test_collectives_match_gloo(function):
    expected = launch(in_group, None, function, ranks=3)
    torch.testing.assert_close(launch(in_group, Settings(), function, ranks=3), expected, rtol=0, atol=0)


class Branches(nn.Module):
    """A model whose last layer depends on the rank."""

    def __init__(self):
        super().__init__()
        self.trunk, self.heads = mlp(), nn.ModuleList(nn.Linear(3, 3) for _ in range(3))

    def forward(self, points):
        """Return the logits."""
        return self.heads[launcher_rank()](self.trunk(points))


def ddp_features():
    results, builtin_hooks = [], dist.BuiltinCommHookType.__members__
    for feature in ("buffers", "unused", "static", "views", "hook", *builtin_hooks, "uneven", "compiled"):
        options = {"unused": "find_unused_parameters", "static": "static_graph", "views": "gradient_as_bucket_view"}
        network = Branches() if feature == "unused" else mlp(nn.BatchNorm1d(16))
        model = DistributedDataParallel(network, **{options[feature]: True} if feature in options else {})
        if feature == "hook":
            model.register_comm_hook(None, fp16_compress_hook)
        if feature in builtin_hooks:
            model._register_builtin_comm_hook(builtin_hooks[feature])
        is_uneven = feature in ("uneven", "unused")
        with model.join() if is_uneven else nullcontext():
            steps = 3 + launcher_rank() * is_uneven
            forward = torch.compile(model, backend="eager") if feature == "compiled" else model
            train(forward, sgd(model), map(batch, range(steps)))
        results.append(network.state_dict())
    return results


def test_ddp_matches_gloo():
    torch.testing.assert_close(
        launch(in_group, Settings(), ddp_features), launch(in_group, None, ddp_features), rtol=0, atol=0
    )


def uneven_inputs():
    results = []
    for divide_by_initial_world_size in (True, False):
        torch.manual_seed(0)
        model = DistributedDataParallel(mlp())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with model.join(divide_by_initial_world_size):
            train(model, optimizer, map(batch, range(1 + 3 * launcher_rank())))
        results.append(parameters(model))
    return results


def test_compression_uses_the_divisor_of_ddp_join():
    found = launch(in_group, Settings(compression="f16"), uneven_inputs, ranks=2)
    torch.testing.assert_close(found, launch(in_group, None, uneven_inputs, ranks=2), rtol=0, atol=1e-3)


def lose_the_last_rank_with_data(has_buffers):
    """Return the final parameters, those after this rank's last batch, and the log."""
    logging.getLogger("dunlin").addHandler(handler := BufferingHandler(100))
    model = DistributedDataParallel(mlp(nn.BatchNorm1d(16)) if has_buffers else mlp())
    optimizer = sgd(model)
    with model.join():
        for step in range([2, 4, 8][launcher_rank()]):
            if step == 6:
                die()
            train(model, optimizer, [batch(step)])
        own = parameters(model)
    return parameters(model), own, handler.buffer


@pytest.mark.parametrize("has_buffers", [False, True])
def test_ddp_join_adopts_the_most_advanced_survivor(has_buffers):
    (first, _, log), (second, expected, _), _ = launch(
        in_group, Settings(), lose_the_last_rank_with_data, has_buffers, ranks=3
    )
    torch.testing.assert_close([first, second], [expected, expected], rtol=0, atol=0)
    assert "adopt the weights that rank 1 had after its 4 batches" in log[-2].getMessage()
    assert "batches of rank 2 were skipped; with ddp.join(), their number is unknown" in log[-1].getMessage()


def train_ddp(steps, before_step=None, end=None, width=16):
    """Return the parameters after `end`, and the log."""
    logging.getLogger("dunlin").addHandler(handler := BufferingHandler(100))
    model = DistributedDataParallel(mlp(width=width))
    optimizer = sgd(model)
    for step in range(steps):
        if before_step is not None:
            before_step(model, step)
        train(model, optimizer, [batch(step)])
    if end is not None:
        end(model)
    return parameters(model), handler.buffer


def reference(steps, interval=None, momentum=0.0, rate=1.0, failed_at=None, width=16, inner_momentum=0.5, skipped=()):
    """Train three replicas in this process. From the step `failed_at` on, rank 1 no longer contributes.

    `skipped` has pairs of a rank and a step that it does not take.
    """
    models = {rank: mlp(width=width) for rank in range(3)}
    optimizers = {rank: torch.optim.SGD(model.parameters(), 0.1, inner_momentum) for rank, model in models.items()}
    anchor, velocity = nn.utils.parameters_to_vector(models[0].parameters()).detach(), 0

    def mean():
        return torch.stack([nn.utils.parameters_to_vector(each.parameters()) for each in models.values()]).mean(0)

    for step in range(steps):
        if step == failed_at:
            del models[1]
        global_batch = [torch.cat(parts) for parts in zip(*(batch(step, rank) for rank in models), strict=True)]
        for rank, model in models.items():
            if (rank, step) not in skipped:
                train(model, optimizers[rank], [batch(step, rank) if interval else global_batch])
        if interval and (step + 1) % interval == 0:
            delta = anchor - mean().detach()
            velocity = momentum * velocity + delta
            anchor = anchor - rate * (delta + momentum * velocity)
            for model in models.values():
                nn.utils.vector_to_parameters(anchor.clone(), model.parameters())
    nn.utils.vector_to_parameters(mean(), models[0].parameters())
    return parameters(models[0])


def kill_rank_1(_, step):
    if step == 6:
        await_all_ranks()
        if launcher_rank() == 1:
            die()


def evaluate(model):
    model.eval()


@pytest.mark.parametrize(
    ("strategy", "options", "report"),
    [
        ("allreduce", {}, "6 of 10 optimizer steps; 4 of its batches were skipped (about 16 of 40 samples)"),
        ("local:4", {"interval": 4}, "4 of 10 optimizer steps; 6 of its batches were skipped (about 24 of 40 samples)"),
        ("diloco:4", {"interval": 4, "momentum": 0.9, "rate": 0.7}, "4 of 10 optimizer steps"),
    ],
)
def test_strategy_matches_its_definition_through_a_failure(strategy, options, report):
    first, killed, last = launch(in_group, Settings(strategy), train_ddp, 10, kill_rank_1, evaluate, 200, ranks=3)
    assert killed is None
    assert_identical([first[0], last[0]])
    torch.testing.assert_close(first[0], reference(10, failed_at=6, width=200, **options))
    assert f"rank 1 contributed to {report}" in first[1][-1].getMessage()


def train_with_overflows(overflows):
    model, scaler = DistributedDataParallel(mlp()), torch.amp.GradScaler("cpu")
    optimizer = sgd(model)
    for step in range(10):
        points, labels, _ = batch(step)
        optimizer.zero_grad()
        factor = torch.inf if (launcher_rank(), step) in overflows else 1
        scaler.scale(factor * cross_entropy(model(points), labels)).backward()
        scaler.step(optimizer)
        scaler.update()
    return parameters(model.eval())


def test_a_step_that_grad_scaler_skips_counts_toward_the_interval():
    overflows = [(0, 0), (1, 3), (1, 4), (2, 9)]
    expected = reference(10, interval=4, momentum=0.9, rate=0.7, skipped=overflows)
    found = launch(in_group, Settings("diloco:4"), train_with_overflows, overflows, ranks=3)
    torch.testing.assert_close(found, [expected] * 3)


def save_on_rank_0(model, step=1):
    if launcher_rank() == 0 and step % 4 in (1, 2):
        model.module.state_dict()


def copy_on_rank_2(model):
    if launcher_rank() == 2:
        copy.deepcopy(model.module)
    dist.barrier()


def load(model, values):
    for tensor, value in zip(weights(model), values, strict=True):
        tensor.data.copy_(value)


def weights(model):
    return [*model.parameters(), *model.buffers()]


def validate(model, swapping, evaluating=(0, 1, 2), is_swap_first=True):
    """Evaluate other weights on the ranks in `swapping`, as with a moving average, and restore the trained ones."""
    rank, backup = launcher_rank(), [tensor.detach().clone() for tensor in weights(model)]
    others = [torch.full_like(tensor, rank + 5) for tensor in backup]
    if rank in swapping and is_swap_first:
        load(model, others)
    if rank in evaluating:
        model.eval()
    if rank in swapping and not is_swap_first:
        load(model, others)
    dist.all_reduce(torch.zeros(1))
    if rank in swapping:
        assert_identical([others, weights(model)])
        load(model, backup)
    model.train()


def train_and_validate(**options):
    model = DistributedDataParallel(mlp(nn.BatchNorm1d(16)))
    optimizer = sgd(model)
    for step in range(6):
        train(model, optimizer, [batch(step)])
        if step % 3 == 2:
            validate(model, **options)
    return model.state_dict()


def train_with_a_mask():
    model = DistributedDataParallel(mlp())
    optimizer = sgd(model)
    for step in range(3):
        train(model, optimizer, [batch(step)])
        model.module[0].weight.data[0] = 0
    return parameters(model), [tensor.clone() for tensor in model.state_dict().values()]


def keep_other_weights_on_rank_0():
    model = DistributedDataParallel(mlp())
    train(model, sgd(model), [batch(0)])
    if launcher_rank() == 0:
        load(model, map(torch.ones_like, weights(model)))
    with pytest.warns(RuntimeWarning, match="keeps that value") if launcher_rank() == 0 else nullcontext():
        dist.destroy_process_group()
    return parameters(model)


def in_successive_groups(settings, *functions):
    Backend(settings, connect(settings))
    results = []
    for function in functions:
        dist.init_process_group()
        results.append(function())
        if dist.is_initialized():
            dist.destroy_process_group()
    return results


def test_saving_and_evaluating_average_only_the_trained_weights():
    swaps = [
        {"swapping": []},
        {"swapping": [0, 1, 2]},
        {"swapping": [0], "evaluating": [0]},
        {"swapping": [1], "evaluating": [0]},
        {"swapping": [0, 1, 2], "is_swap_first": False},
    ]
    results = launch(
        in_successive_groups,
        Settings("diloco:4"),
        partial(train_ddp, 11, save_on_rank_0, copy_on_rank_2),
        train_with_a_mask,
        keep_other_weights_on_rank_0,
        *(partial(train_and_validate, **options) for options in swaps),
        ranks=3,
    )
    saved, masked, kept, *validated = zip(*results, strict=True)
    assert_identical([result[0] for result in saved])
    torch.testing.assert_close(saved[0][0], reference(11, interval=4, momentum=0.9, rate=0.7))
    local, averaged = zip(*masked, strict=True)
    torch.testing.assert_close(averaged, ([sum(values) / 3 for values in zip(*local, strict=True)],) * 3)
    assert all((parameter == 1).all() for parameter in kept[0])
    torch.testing.assert_close(kept[1], reference(1, interval=4))
    assert_identical([state for states in validated for state in states])


@pytest.mark.parametrize(
    ("strategy", "compression"), [("allreduce", "bf16"), ("allreduce", "int8"), ("local:4", "int8")]
)
def test_compression_approximates_the_exact_result(strategy, compression):
    first, _, last = launch(in_group, Settings(strategy, compression), train_ddp, 10, kill_rank_1, evaluate, ranks=3)
    exact = reference(10, interval=Settings(strategy).options.interval, failed_at=6)
    assert_identical([first[0], last[0]])
    torch.testing.assert_close(first[0], exact, rtol=0, atol=0.01)
    assert not torch.allclose(first[0][0], exact[0], rtol=0, atol=1e-6)


def kill_rank_1_soon(delay, steps):
    """Kill rank 1 at an arbitrary point of a loop that alternates all kinds of communication."""
    model = DistributedDataParallel(mlp(nn.BatchNorm1d(2000), width=2000))
    optimizer = sgd(model)
    for step in range(steps):
        if (launcher_rank(), step) == (1, 2):
            Timer(delay, die).start()
        train(model, optimizer, [batch(step % 30)])
        dist.barrier()
        model.state_dict()
    time.sleep(60 * (launcher_rank() == 1))
    return parameters(model)


@pytest.mark.parametrize("strategy", ["allreduce", "diloco:2"])
def test_replicas_agree_after_a_kill_at_any_moment(strategy):
    for delay in (0.011, 0.023):
        first, _, last = launch(in_group, Settings(strategy), kill_rank_1_soon, delay, 20, ranks=3)
        assert_identical([first, last])


def fail_in_some_way(way):
    """Rank 1 fails before the process group exists, hangs, or raises or is signaled in a script that cleans up."""
    Backend(settings := Settings(), connect(settings))
    await_all_ranks()
    if launcher_rank() == 1 and way == "early":
        die()

    def fault(_, step):
        if (launcher_rank(), step) == (1, 6):
            time.sleep(600 * (way == "hang"))
            if way == "handler":
                signal.signal(signal.SIGTERM, lambda *_: dist.barrier())
                signal.raise_signal(signal.SIGTERM)
            raise MemoryError

    dist.init_process_group(timeout=timedelta(seconds=5) if way == "hang" else None)
    try:
        return train_ddp(10, fault)[0]
    except MemoryError:
        if way == "checkpoint":
            dist.barrier()  # as in Lightning's `save_on_exception`
        raise
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("way", ["early", "exception", "checkpoint", "handler", "hang"])
def test_training_continues_after_other_failures(way):
    first, failed, last = launch(fail_in_some_way, way, ranks=3, may_fail=True, may_evict=True)
    torch.testing.assert_close([first, last], [reference(10, failed_at=0 if way == "early" else 6)] * 2)
    if cause := {"checkpoint": "MemoryError", "handler": "a signal"}.get(way):
        assert f"it started barrier() while handling {cause}, but rank 0 is in all_reduce" in failed


def upload_after_training():
    Backend(settings := Settings(), connect(settings))
    await_all_ranks()
    dist.init_process_group(timeout=timedelta(seconds=3))
    time.sleep(6 * (launcher_rank() == 0))
    dist.destroy_process_group()
    return "finished"


def test_the_timeout_of_the_script_does_not_limit_the_last_call_of_rank_0():
    assert launch(upload_after_training) == ["finished"] * 2


def spawn_ranks():
    Backend(settings := Settings(), connect(settings))
    with pytest.warns(RuntimeWarning, match="do not apply to the processes that the script starts"):
        torch.multiprocessing.spawn(print, nprocs=0)
    dist.init_process_group()
    dist.destroy_process_group()


def test_a_script_that_spawns_its_own_ranks_gets_a_warning():
    launch(spawn_ranks, ranks=1)


class NeverEnding(Dataset):
    """A dataset whose loader worker would never notice the death of its parent."""

    def __len__(self):
        return 2

    def __getitem__(self, index):
        time.sleep(60 * index)
        return index


def die_with_a_loader_worker():
    if launcher_rank() == 1:
        next(batches := iter(DataLoader(NeverEnding(), num_workers=1)))
        worker = [batches._workers[0].pid]
    else:
        worker = [None]
    dist.broadcast_object_list(worker, 1)
    await_all_ranks()
    if launcher_rank() == 1:
        die()
    dist.barrier()
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(worker[0]).net_connections()
    return []


def test_loader_workers_do_not_keep_a_killed_rank_connected():
    assert launch(in_group, Settings(), die_with_a_loader_worker) == [[], None]


def train_twice():
    first = train_ddp(3)[0]
    dist.destroy_process_group()
    dist.init_process_group()
    return first, train_ddp(3)[0]


def test_the_process_group_can_be_initialized_again():
    for result in launch(in_group, Settings(), train_twice, ranks=3):
        torch.testing.assert_close(result, (reference(3),) * 2)


def after_a_failure(last_call):
    rank = launcher_rank()
    train_ddp(7, kill_rank_1)
    count, largest, scalars = torch.tensor([rank + 1, 1]), torch.tensor(rank), list(torch.empty(3))
    with patch.object(process_group, "_from_bytes", wraps=process_group._from_bytes) as decode:
        dist.all_reduce(count)
    assert decode.call_count == 2
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    dist.all_gather(scalars, torch.tensor(rank + 1.0))
    assert (count.tolist(), largest, scalars) == ([6, 3], 2, [1, 1, 3])
    return last_call()


def gather_rows():
    dist.all_gather(rows := list(torch.empty(3, 2)), torch.full([2], launcher_rank() + 1.0))
    return torch.stack(rows).tolist()


def broadcast_from_rank_1():
    dist.broadcast(torch.zeros(1), 1)


@pytest.mark.parametrize(
    ("last_call", "message"), [(gather_rows, "pass --approximate-gather"), (broadcast_from_rank_1, "it is the root")]
)
def test_a_collective_that_needs_the_failed_rank_ends_the_job(tmp_path, last_call, message):
    results = launch(in_group, Settings(state_dir=tmp_path), after_a_failure, last_call, ranks=3, may_fail=True)
    assert message in results[0]
    assert "rank 2 cannot continue" in results[2]
    # If rank 2 stops first, rank 0 may save the same state again in the next generation.
    assert {torch.load(path)["steps"] for path in tmp_path.iterdir()} == {7}


def wrap_after_a_failure():
    await_all_ranks()
    if launcher_rank():
        die()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        dist.all_gather(sizes := list(torch.empty(2)), torch.tensor(5.0))
        models = [DistributedDataParallel(mlp().eval()) for _ in range(2)]
    with pytest.warns(RuntimeWarning, match="gathered predictions are wrong"):
        dist.all_gather(list(torch.empty(2)), models[0](batch(0)[0]).detach().sum())
    return sizes


def test_a_failure_before_ddp_gives_no_warning_about_predictions():
    assert launch(in_group, Settings(), wrap_after_a_failure) == [[5, 5], None]


def gather_rows_and_objects():
    """Rank 2 fails between the size and the bytes of its object, which is smaller than that of rank 0."""
    model = DistributedDataParallel(mlp())
    with pytest.warns(RuntimeWarning, match="The model is wrong if they affect the loss"):
        assert gather_rows() == [[1, 1], [1, 1], [3, 3]]
    model.eval()

    def gather(group, name, tensor, original=process_group.ElasticProcessGroup._gather):
        if launcher_rank() == 2 and tensor.dtype == torch.uint8:
            time.sleep(0.1)  # Rank 0 must have finished the previous collective.
            die()
        return original(group, name, tensor)

    with patch.object(process_group.ElasticProcessGroup, "_gather", gather):
        dist.all_gather_object(objects := [None] * 3, "ab" * (9 - launcher_rank()))
    return objects


def concatenate_uneven_rows():
    """Gather as TorchMetrics does. Rank 1 has the most rows, and fails after it has sent their number."""
    rank = launcher_rank()
    rows = 10.0 * rank + torch.arange(1, [3, 6, 4][rank])
    dist.all_gather(sizes := list(torch.empty(3, 1, dtype=torch.int64)), torch.tensor(rows.shape))
    await_all_ranks()
    if rank == 1:
        die()
    dist.all_gather(parts := list(torch.empty(3, 5)), nn.functional.pad(rows, (0, 5 - len(rows))))
    return torch.cat([part[:size] for part, size in zip(parts, sizes, strict=True)]).tolist()


def test_an_approximate_gather_returns_no_padding():
    values = [1, 2, 21, 22, 23, 21, 22, 21, 22, 23]
    found = launch(in_group, Settings(approximate_gather=True), concatenate_uneven_rows, ranks=3)
    assert found == [values, None, values]


def test_gathers_are_approximated_on_request():
    found = launch(in_group, Settings(approximate_gather=True), after_a_failure, gather_rows_and_objects, ranks=3)
    assert found == [["ab" * 9] * 3, None, None]


def save_and_join_without_rank_1(directory):
    checkpoint = importlib.import_module("torch.distributed.checkpoint")
    saved = DistributedDataParallel(mlp()).state_dict()
    checkpoint.save(saved, checkpoint_id=directory)
    checkpoint.load(loaded := {name: 0 * tensor for name, tensor in saved.items()}, checkpoint_id=directory)
    assert_identical([saved, loaded])
    model, gradients = DistributedDataParallel(nn.Linear(1, 1)), []
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + launcher_rank()):
            model.zero_grad()
            model(torch.ones(1)).backward()
            gradients.append(model.module.weight.grad.item())
    dist.all_reduce(torch.tensor([3, 0, 5]))  # These counts must not use up the warning.
    with pytest.warns(RuntimeWarning, match="use all_gather"):
        dist.all_reduce(torch.eye(3)[launcher_rank()])
    with pytest.warns(RuntimeWarning, match="use broadcast"):
        dist.all_reduce(torch.tensor(0 if launcher_rank() else 42))
    return gradients


def test_distributed_checkpoints_and_uneven_inputs_work_after_a_failure(tmp_path):
    results = launch(
        in_group,
        Settings(state_dir=tmp_path),
        after_a_failure,
        partial(save_and_join_without_rank_1, tmp_path),
        ranks=3,
    )
    assert results == [[1], None, [1, 1, 1]]


def save_with_cached_plans(directory):
    checkpoint = importlib.import_module("torch.distributed.checkpoint")
    saved = DistributedDataParallel(mlp()).state_dict()
    for step in range(5, 8):
        kill_rank_1(None, step)
        planner, path = checkpoint.DefaultSavePlanner(enable_plan_caching=True), directory / str(step)
        checkpoint.save(saved, checkpoint_id=path, planner=planner)
        checkpoint.load(loaded := {name: 0 * tensor for name, tensor in saved.items()}, checkpoint_id=path)
    return saved, loaded


def test_cached_checkpoint_plans_work_after_a_failure(tmp_path):
    assert_identical(launch(in_group, Settings(state_dir=tmp_path), save_with_cached_plans, tmp_path, ranks=3)[2])


def fail_while_writing(directory):
    checkpoint = importlib.import_module("torch.distributed.checkpoint")
    writer = checkpoint.FileSystemWriter(directory)
    if launcher_rank() == 1:
        writer.write_data = lambda *_: die()
    checkpoint.save(mlp().state_dict(), storage_writer=writer)


def test_an_incomplete_distributed_checkpoint_is_an_error(tmp_path):
    first, _ = launch(
        in_group, Settings(approximate_gather=True, state_dir=tmp_path), fail_while_writing, tmp_path, may_fail=True
    )
    assert "which is incomplete" in first
    assert not (tmp_path / ".metadata").exists()


class Heads(nn.Module):
    """Two vectors, of which a step uses one. Its gradient is the `factor`."""

    def __init__(self):
        super().__init__()
        self.heads = nn.ParameterList(torch.zeros(100) for _ in range(2))

    def forward(self, head, factor):
        """Return the loss."""
        return self.heads[head].sum() * factor


def compressed_gradients(inputs, compression=None):
    """Return the used head's gradient for each of `inputs`. With a `compression`, this uses `dunlin.join`."""
    model, gradients = Heads(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    forward = model if compression else DistributedDataParallel(model, find_unused_parameters=True)
    flock = dunlin.join(model, optimizer, transfer=compression) if compression else None
    for head, factor in inputs:
        forward(head, factor).backward()
        gradients.append(model.heads[head].grad.clone())
        optimizer.step()
        optimizer.zero_grad()
    if flock is not None:
        flock.leave()
    return torch.stack(gradients)


@pytest.mark.parametrize("uses_join", [False, True])
def test_compression_supports_loss_scaling_and_unused_parameters(uses_join):
    def gradients(compression, inputs):
        if uses_join:
            return launch(compressed_gradients, inputs, compression)[0]
        return launch(in_group, Settings(compression=compression), compressed_gradients, inputs)[0]

    large, overflow, small = gradients("f16", [(0, 1e9), (0, torch.inf), (0, 1)])
    torch.testing.assert_close(large, torch.full([100], 1e9), rtol=1e-3, atol=0)
    assert overflow.isinf().all()
    assert (small == 1).all()
    assert 0.8 < gradients("top", [(0, 1), (1, 1)] * 400).mean() < 1.01


def accumulate_over_tasks():
    """Return the mean weight after each head has had the gradient 1 in every step, and whether that was compressed."""
    results = []
    for options in {}, {"gradient_as_bucket_view": True}:
        network, steps = Heads(), 400
        model = DistributedDataParallel(network, find_unused_parameters=True, **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=1 / steps)
        for _ in range(steps):
            optimizer.zero_grad()
            for head, factor in (0, 1), (0, 0), (1, 1):
                model(head, factor).backward()
            is_compressed = bool(network.heads[0].grad.count_nonzero() < 10)
            optimizer.step()
        results.append(([head.mean().item() for head in copy.deepcopy(model).module.heads], is_compressed))
    return results


def test_top_compression_keeps_the_gradient_of_a_parameter_that_a_later_pass_skips():
    for means, is_compressed in launch(in_group, Settings(compression="top"), accumulate_over_tasks)[0]:
        assert (means, is_compressed) == (pytest.approx([-0.93, -0.93], abs=0.08), True)


def train_with_cleared_gradients(uses_join):
    """Return the mean weight and the number of warnings for several scripts that should all reach -1."""
    results = {}
    for script in ("plain", "accumulating", "rare spike", "manual update", "warm-up", "GAN", "gradient surgery"):
        model, steps = nn.Sequential(nn.Linear(99, 1)), 400
        weights = [nn.init.zeros_(weight) for weight in model.parameters()]
        optimizer = torch.optim.SGD(weights, lr=1 / steps)
        forward = model if uses_join else DistributedDataParallel(model)
        flock = dunlin.join(model, optimizer, transfer="top") if uses_join else None

        def backward(factor, forward=forward):
            (factor * forward(torch.ones(99))).backward()

        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(100 * (script == "warm-up")):
                backward(-3)
                optimizer.zero_grad()
            for step in range(steps):
                if step and (script == "GAN" or (script == "rare spike" and step % 100 == 0)):
                    backward(-3 if script == "GAN" else -1000)
                for gradient in [weight.grad for weight in weights if weight.grad is not None]:
                    gradient.data.zero_()
                backward(0.5 if script in ("accumulating", "gradient surgery") else 1)
                if script == "accumulating":
                    backward(0.5)
                elif script == "gradient surgery":
                    copies = [weight.grad for weight in weights]
                    optimizer.zero_grad()
                    backward(0.5)
                    torch._foreach_add_([weight.grad for weight in weights], copies)
                if script == "manual update":
                    torch._foreach_add_(
                        [each.data for each in weights], [each.grad for each in weights], alpha=-1 / steps
                    )
                else:
                    optimizer.step()
        results[script] = torch.cat([weight.detach().flatten() for weight in weights]).mean().item(), len(caught)
        if flock is not None:
            flock.leave()
    return results


@pytest.mark.parametrize("uses_join", [False, True])
def test_top_compression_applies_exactly_the_gradients_that_the_script_uses(uses_join):
    in_backend = () if uses_join else (in_group, Settings(compression="top"))
    results = launch(*in_backend, train_with_cleared_gradients, uses_join)[0]
    assert results["plain"] == results["rare spike"]
    for script in "plain", "accumulating", "warm-up", "manual update":
        # Without steps, clipping would go unnoticed. The backend has one group for all scripts, which warns once.
        warns = script == "manual update" or (script == "warm-up" and uses_join)
        assert results[script] == (pytest.approx(-0.9, abs=0.1), warns), script  # The rest is still unsent.
    assert results["GAN"] == (pytest.approx(-1, abs=0.02), 1)
    assert results["gradient surgery"][0] == pytest.approx(-1, abs=0.02)


def train_with_changed_gradients(uses_join, scripts):
    """Return the weights and the warnings of each script. The true gradient has 100 values of 1, and so the norm 10."""
    results = {}
    compiled_clipping = torch.compile(lambda *args: nn.utils.clip_grad_norm_(*args), fullgraph=True, backend="eager")
    for script in scripts:
        model, steps = nn.Sequential(nn.Linear(100, 1, bias=False)), 30
        weight = nn.init.zeros_(model[0].weight)
        optimizer = (torch.optim.AdamW if "AdamW" in script else torch.optim.SGD)([weight], lr=1 / steps)
        forward = model if uses_join else DistributedDataParallel(model)
        flock = dunlin.join(model, optimizer, transfer="top") if uses_join else None
        scaler = torch.amp.GradScaler("cpu", enabled="GradScaler" in script)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for step in range(steps):
                optimizer.zero_grad()
                factor = 1e4 if "outlier" in script and step == 10 else 4 if script == "scaled" else 1
                scaler.scale(factor * forward(torch.ones(100))).backward()
                scaler.unscale_(optimizer)
                if script == "scaled":
                    weight.grad /= factor
                elif script == "measured":
                    nn.utils.clip_grad_norm_(weight, torch.inf)
                elif script == "compiled":
                    compiled_clipping(weight, 11.0)
                elif script == "by value":
                    clip_values(weight, clip_value=2)
                elif "by norm" in script and not ("rank 0" in script and launcher_rank()):
                    nn.utils.clip_grad_norm_(model.parameters(), 5 if "always" in script else 11)
                scaler.step(optimizer)
                scaler.update()
        results[script] = weight.detach(), [str(warning.message) for warning in caught]
        if flock is not None:
            flock.leave()
    return results


@pytest.mark.parametrize("uses_join", [False, True])
def test_top_compression_is_turned_off_by_clipping_but_not_by_scaling(uses_join):
    variants = "", " always", " with an outlier", " with AdamW", " with GradScaler", " on rank 0"
    clipping = ["by value", "compiled", *(f"by norm{each}" for each in variants)]
    scaling = ["scaled", "GradScaler", "measured"]
    in_backend = () if uses_join else (in_group, Settings(compression="top"))
    results, other = launch(*in_backend, train_with_changed_gradients, uses_join, [*clipping, "plain", *scaling])
    assert_identical([[weight for weight, _ in each.values()] for each in (results, other)])
    for script, (expected, _) in launch(in_group, None, train_with_changed_gradients, False, clipping)[0].items():
        weight, messages = results[script]
        # Each group warns once, and the backend has one group for all scripts.
        assert ["clips gradients" in message for message in messages] == [True] * (uses_join or script == clipping[0])
        # Most of the first of the 30 gradients is never sent. AdamW's moments take some steps to make up for that.
        torch.testing.assert_close(weight, expected, rtol=0.1 if "AdamW" in script else 0.04, atol=0)
    plain, _ = results["plain"]
    assert (plain == 0).any()  # Clipping in an earlier run has not turned compression off.
    for script in scaling:
        assert_identical([results[script][0], plain])
        assert not results[script][1]


def warnings_of_optimizer(join_options, make_optimizer):
    model = nn.Linear(8, 1)
    optimizer = make_optimizer(model.parameters())
    forward = model if join_options else DistributedDataParallel(model)
    flock = join_options and dunlin.join(model, optimizer, **join_options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            optimizer.zero_grad()
            forward(torch.ones(8)).backward()
            optimizer.step()
    if flock:
        flock.leave()
    return [str(warning.message) for warning in caught]


@pytest.mark.parametrize(
    ("settings", "join_options", "optimizer", "expected"),
    [
        (Settings(compression="top"), None, torch.optim.Adadelta, ["the optimizer is Adadelta"]),
        (None, {"transfer": "top"}, torch.optim.Adadelta, ["the optimizer is Adadelta"]),
        (Settings(strategy="diloco:2"), None, partial(torch.optim.SGD, momentum=0.9), ["'diloco:2,momentum=0.5'"]),
        (None, {"strategy": "diloco:2,momentum=0.5"}, partial(torch.optim.SGD, momentum=0.9), []),
    ],
)
def test_an_optimizer_that_suits_the_strategy_poorly_gives_a_warning(settings, join_options, optimizer, expected):
    in_backend = (in_group, settings) if settings else ()
    messages, _ = launch(*in_backend, warnings_of_optimizer, join_options, optimizer)
    assert all(text in message for text, message in zip(expected, messages, strict=True))


def warnings_of_momentum(rates, momentum, variant=None):
    """Take a step with each of `rates`, and return which warnings name the last one."""
    model, other = nn.Linear(8, 1), nn.Linear(8, 1)
    groups = [{"params": model.parameters()}, {"params": other.parameters()}]
    optimizer = torch.optim.SGD(groups, lr=0, momentum=momentum, dampening=0.9 * (variant == "dampened"))
    uses_join = variant == "join"
    ddp = model if uses_join else DistributedDataParallel(model)
    flock = dunlin.join(nn.ModuleList([model, other]), optimizer, transfer="top") if uses_join else None
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for rate in rates:
            optimizer.param_groups[variant == "other model"]["lr"] = rate
            optimizer.zero_grad()
            ddp(torch.ones(8)).backward()
            if variant == "clipped":
                clip_values(model.parameters(), 1)
            optimizer.step()
    if flock:
        flock.leave()
    return [f"lr={rates[-1]} and momentum={momentum} may overshoot" in str(warning.message) for warning in caught]


@pytest.mark.parametrize("strategy", ["allreduce", "local:4"])
def test_top_compression_warns_about_a_large_rate_with_momentum(strategy):
    large = [([0.1, 0.1], 0.9), ([0.01, 0.1], 0.9), ([0.025], 0.95), ([0.002], 0.99)]
    small = [([0.07], 0.9), ([0.5], 0.5), ([10], 0)]
    exempt = [([0.1], 0.9, variant) for variant in ("dampened", "other model")]
    (exempt if strategy == "allreduce" else large).append(([0.1], 0.9, "clipped"))  # That turns `top` off.
    scripts = [partial(warnings_of_momentum, *case) for case in large + small + exempt]
    expected = [[True]] * len(large) + [[]] * len(small + exempt)
    assert launch(in_successive_groups, Settings(strategy, "top"), *scripts) == [expected] * 2
    assert launch(in_group, Settings(strategy, "int8"), scripts[0]) == [[]] * 2


def test_join_warns_about_top_compression_with_a_large_rate_and_momentum():
    assert launch(warnings_of_momentum, [0.01, 0.1], 0.9, "join") == [[True]] * 2


def train_with_own_clipping(uses_join, script):
    """Return the mean weight after 300 steps that each lower it by about 1 / 300, and the warnings."""
    model, steps, random = nn.Sequential(nn.Linear(1000, 1, bias=False)), 300, torch.Generator().manual_seed(0)
    weight = nn.init.zeros_(model[0].weight)
    options = {"momentum": 0.01, "nesterov": True, "foreach": True} if "Nesterov" in script else {}
    optimizer = torch.optim.SGD([weight], lr=1 / steps, **options)
    forward = model if uses_join else DistributedDataParallel(model)
    flock = dunlin.join(model, optimizer, transfer="top") if uses_join else None
    scaler = torch.amp.GradScaler("cpu", init_scale=1, growth_interval=3, enabled=script == "fast GradScaler")

    def compute_gradient():
        optimizer.zero_grad()
        scaler.scale(3 * forward(0.5 + torch.rand(1000, generator=random))).backward()
        weight.grad /= 3
        if "value" in script:
            weight.grad.data.clamp_(-2, 2)
        elif "norm" in script:
            weight.grad = weight.grad * min(1, 40 / weight.grad.norm())

    with warnings.catch_warnings(record=True) as caught:
        for _ in range(steps):
            if "closure" in script:
                optimizer.step(compute_gradient)
                continue
            compute_gradient()
            scaler.step(optimizer)
            scaler.update()
    if flock is not None:
        flock.leave()
    return weight.mean().item(), [str(warning.message) for warning in caught]


@pytest.mark.parametrize("uses_join", [False, True])
@pytest.mark.parametrize(
    "script", ["by value", "by norm with Nesterov", "by norm in a closure", "fast GradScaler", "Nesterov"]
)
def test_top_compression_detects_hand_written_clipping(uses_join, script):
    in_backend = () if uses_join else (in_group, Settings(compression="top"))
    (weight, messages), other = launch(*in_backend, train_with_own_clipping, uses_join, script)
    is_clipped = script != "Nesterov"
    assert ["clips gradients" in message for message in messages] == [True] * is_clipped
    assert weight == other[0]
    # The true gradients are never clipped. With `top`, those of about the last 50 steps are unsent.
    assert weight == pytest.approx(-1 if is_clipped else -0.83, abs=0.08)


def train_from(checkpoint, steps, earlier_steps=0, uses_join=False):
    """Take `earlier_steps`, load `checkpoint` and take `steps`. Return the new checkpoint."""
    network = mlp()
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    flock = dunlin.join(network, optimizer, strategy="diloco:4") if uses_join else None
    model = network if uses_join else DistributedDataParallel(network)
    train(model, optimizer, map(batch, range(earlier_steps)))
    for target, state in zip([network, optimizer], checkpoint, strict=False):
        target.load_state_dict(state)
    train(model, optimizer, map(batch, steps))
    if uses_join:
        flock.leave()
    return network.state_dict(), optimizer.state_dict()


def train_and_resume(uses_join):
    """Train for eight steps, and for eight more from a checkpoint. Only rank 0's has the outer momentum."""
    torch.save(train_from([], range(8), uses_join=uses_join), file := io.BytesIO())
    model_state, optimizer_state = torch.load(io.BytesIO(file.getvalue()))
    assert set(optimizer_state) == {"state", "param_groups"}
    if not uses_join:
        dist.destroy_process_group()
        dist.init_process_group()
    if launcher_rank():
        del optimizer_state["param_groups"][0].dunlin_outer_momentum
    checkpoint = model_state, optimizer_state
    return list(train_from(checkpoint, range(8, 16), uses_join=uses_join)[0].values())


def test_diloco_resumes_with_its_outer_momentum():
    found = launch(in_group, Settings("diloco:4"), train_and_resume, False, ranks=3)
    found += launch(train_and_resume, True, ranks=3)
    assert_identical(found)
    torch.testing.assert_close(found[0], reference(16, interval=4, momentum=0.9, rate=0.7, inner_momentum=0))


def load_and_join(checkpoint, steps, *, warms_up=True):
    """Resume a model with two optimizers. Without `checkpoint`, start with a local step if it `warms_up`."""
    network = mlp()
    optimizers = [torch.optim.Adam(layer.parameters(), lr=0.01) for layer in network[::2]]
    for target, state in zip([network, *optimizers], copy.deepcopy(checkpoint), strict=False):
        target.load_state_dict(state)
    if warms_up and not checkpoint:
        train(network, optimizers[0], [batch(0)])
    flock = dunlin.join(network, optimizers[0], strategy="diloco:4")
    for step in steps:
        train(network, optimizers[step % 2], [batch(step)])
    flock.leave()
    torch.save([each.state_dict() for each in (network, *optimizers)], file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def load_before_joining(checkpoints):
    warnings.filterwarnings("error", ".*outer momentum")
    if checkpoints:  # Only the first load precedes every `join`.
        return [load_and_join(checkpoints[launcher_rank()], range(4, 8))[0] for _ in range(2)]
    # This checkpoint precedes the first outer step. A warm-up before the first `join` would resemble a load.
    load_and_join(load_and_join([], range(2), warms_up=False), range(1))
    return load_and_join([], range(4)), load_and_join([], range(8))[0]


def test_join_resumes_the_outer_momentum_of_optimizers_that_were_loaded_earlier():
    checkpoints, expected = zip(*launch(load_before_joining, None), strict=True)
    assert_identical([*expected, *launch(load_before_joining, checkpoints)[0]])


def join_with_a_checkpoint_of_plain_pytorch():
    network = mlp()
    train(network, earlier := sgd(network), [batch(0)])
    (optimizer := sgd(network)).load_state_dict(earlier.state_dict())
    flock = dunlin.join(network, optimizer, strategy="diloco:4,momentum=0.5")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(network, optimizer, map(batch, range(4)))
    flock.leave()
    return sum("not the outer momentum" in str(warning.message) for warning in caught)


def test_join_warns_if_an_optimizer_was_loaded_earlier_without_the_outer_momentum():
    assert launch(join_with_a_checkpoint_of_plain_pytorch) == [1, 0]


def load_an_unsuitable_checkpoint():
    _, checkpoint = train_from([], range(4))
    optimizer = sgd(mlp()[0])
    with pytest.raises(ValueError, match="doesn't match"):
        optimizer.load_state_dict(checkpoint)
    return hasattr(optimizer.state_dict()["param_groups"][0], "dunlin_outer_momentum")


def test_a_rejected_checkpoint_leaves_no_outer_momentum():
    assert launch(in_group, Settings("diloco:4"), load_an_unsuitable_checkpoint) == [False, False]


def test_the_outer_optimizer_restarts_after_a_load():
    other = [{name: -tensor for name, tensor in mlp().state_dict().items()}]
    averaged = launch(in_group, Settings("local:4"), train_from, other, range(4))[0][0]
    expected = launch(in_group, Settings("diloco:4"), train_from, [averaged], range(4, 8))[0][0]
    assert_identical([expected, launch(in_group, Settings("diloco:4"), train_from, other, range(8), 8)[0][0]])
    assert_identical([expected, launch(train_from, other, range(8), 8, True)[0][0]])
    assert_identical([averaged, launch(in_group, Settings("local:4", "top"), train_from, other, range(4), 8)[0][0]])


def roll_back(has_nan):
    """Return the weights four steps after a rollback, in a script that also decays them after each step."""
    model = DistributedDataParallel(mlp())
    optimizer, initial = torch.optim.SGD(model.parameters(), lr=0.01), parameters(model)
    for step in range(12):
        if step == 8:
            load(model, [-tensor for tensor in initial])
        train(model, optimizer, [batch(step)])
        load(model, [tensor * (torch.nan if has_nan and step == 2 else 0.9999) for tensor in parameters(model)])
    return parameters(model)


def without(owner, name, function):
    """Call `function`, and check that it does not call the method `name` of `owner`."""
    with patch.object(owner, name, side_effect=AssertionError(f"{name} is redundant")):
        return function()


def test_a_load_is_detected_among_other_changes():
    scripts = [partial(without, Averaging, "changed_slots", partial(roll_back, has_nan)) for has_nan in (False, True)]
    expected = launch(in_group, Settings("local:4"), without, LoadDetector, "before_step", partial(roll_back, False))[0]
    assert_identical([expected, *launch(in_successive_groups, Settings("diloco:4"), *scripts)[0]])


def diverge_on_rank_1():
    model = DistributedDataParallel(mlp())
    points, *others = batch(0)
    train(model, sgd(model), [(points * (torch.nan if launcher_rank() else 1), *others)])
    warnings.simplefilter("error")
    return [bool(tensor.isnan().all()) for tensor in model.state_dict().values()]


def test_nan_weights_are_averaged_and_not_reported_as_a_change_by_the_script():
    assert launch(in_group, Settings("local:4"), diverge_on_rank_1) == [[True] * 4] * 2


def save_before_backward():
    model = DistributedDataParallel(mlp())
    train(model, sgd(model), [batch(0)])
    load(local := mlp(), parameters(model))
    model.zero_grad()
    loss = model(batch(1)[0]).sum() + local(batch(1)[0]).sum()
    saved = copy.deepcopy(model.state_dict())
    loss.backward()
    assert_identical([model.module[0].weight.grad, local[0].weight.grad])
    return saved


def save_between_two_forward_passes():
    """The backward pass of the first model must not restore the weights that the second has replaced by then."""
    first, second = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    for model in (first, second):
        train(model, sgd(model), [batch(0)])
    load(local := mlp(), parameters(first))
    first.zero_grad()
    loss, saved = first(batch(1)[0]).sum() + local(batch(1)[0]).sum(), copy.deepcopy(second.state_dict())
    (loss + second(batch(1)[0]).sum()).backward()
    assert_identical([first.module[0].weight.grad, local[0].weight.grad])
    assert_identical([list(saved.values()), parameters(second)])
    return saved


def test_an_average_before_a_backward_pass_keeps_the_gradient():
    scripts = save_before_backward, save_between_two_forward_passes
    assert_identical(launch(in_successive_groups, Settings("local:4"), *scripts))


class Boxed(nn.Sequential):
    """A model with an output in which Dunlin cannot find the tensors."""

    def forward(self, points):
        """Return an object that holds the logits."""
        return SimpleNamespace(logits=super().forward(points))


def save_after_leftover_batches(case):
    """Return the state of rank 0 after two steps and a batch without a step."""
    model = DistributedDataParallel(Boxed(mlp()) if case == "boxed" else mlp())
    optimizer = sgd(model)

    def loss(step):
        output = model(batch(step)[0])
        return cross_entropy(output.logits if case == "boxed" else output, batch(step)[1])

    for step in range(2):
        loss(step).backward()
        optimizer.step()
        optimizer.zero_grad()
    with model.no_sync() if case == "no_sync" else nullcontext():
        last = loss(2)
        if case == "discarded":
            del last
        elif case != "kept":
            last.backward()
    saved = [tensor.clone() for tensor in model.state_dict().values()] if launcher_rank() == 0 else None
    if case != "kept":
        dist.barrier()
    if case == "trains on":
        optimizer.step()
    dist.destroy_process_group()
    return saved, parameters(model)


def test_leftover_batches_do_not_prevent_an_average():
    cases = "plain", "no_sync", "boxed", "discarded", "kept", "trains on"
    scripts = (partial(save_after_leftover_batches, case) for case in cases)
    results = launch(in_successive_groups, Settings("local:4"), *scripts, ranks=3)
    torch.testing.assert_close([saved for saved, _ in results[0]], [reference(2, interval=4)] * len(cases))
    assert_identical([result[-1][1] for result in results])


def save_while_rank_1_needs_its_weights(moment):
    model = DistributedDataParallel(mlp())
    train(model, optimizer := sgd(model), map(batch, range(2)))
    trained = parameters(model)

    def wait_at(current):
        if current == moment:
            if launcher_rank() == 0:
                model.state_dict()
            dist.barrier()
            assert_identical([trained, parameters(model)])

    model.module[0].register_forward_hook(lambda *_: wait_at("forward"))
    model.module[0].weight.register_hook(lambda _: wait_at("backward"))
    optimizer.register_step_pre_hook(lambda *_: wait_at("step"))
    if launcher_rank() == 0:
        wait_at(moment)
        moment = None
    loss = model(batch(1)[0]).sum()
    wait_at("loss")
    loss.backward()
    optimizer.step()
    return moment


def test_a_rank_keeps_its_weights_during_a_pass_or_a_step():
    moments = ["forward", "loss", "backward", "step"]
    scripts = (partial(save_while_rank_1_needs_its_weights, moment) for moment in moments)
    assert launch(in_successive_groups, Settings("local:4"), *scripts)[1] == moments


def evaluate_after_a_teacher(evaluating):
    """Return the student's parameters before and after its eval(), which the teacher's graph outlives."""
    teacher, student = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    train(teacher, sgd(teacher), [batch(0)])
    train(student, sgd(student), map(batch, range(4)))
    _targets, trained = teacher(batch(1)[0]), parameters(student)
    if launcher_rank() in evaluating:
        student.eval()
    dist.barrier()
    return trained, parameters(student)


def test_the_forward_pass_of_a_teacher_does_not_prevent_an_average():
    scripts = (partial(evaluate_after_a_teacher, ranks) for ranks in ([0, 1], [0]))
    for students in zip(*launch(in_successive_groups, Settings("local:4"), *scripts), strict=True):
        trained, evaluated = zip(*students, strict=True)
        assert_identical([[sum(values) / 2 for values in zip(*trained, strict=True)], *evaluated])


def train_with_a_critic(changes_mode):
    """Train two models in turn. The second also scores the output of the first, as in a GAN."""
    model, critic = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    optimizer, critic_optimizer = sgd(model), sgd(critic)
    train(model, optimizer, [batch(0)])
    for step in range(1, 6):
        train(critic.train(), critic_optimizer, [batch(step)])
        optimizer.zero_grad()
        output = model(batch(step)[0])
        critic.train(not changes_mode)
        critic(output.repeat(1, 2)).mean().backward()
        optimizer.step()
    return model.state_dict(), critic.state_dict()


def test_eval_within_the_step_of_another_model_averages_nothing():
    scripts = (partial(train_with_a_critic, changes_mode) for changes_mode in (False, True))
    assert_identical(launch(in_successive_groups, Settings("diloco:4"), *scripts)[0])


def train_several_models():
    """Train two models in turn, then both together, and unfreeze a layer. Plain SGD commutes with averaging."""
    models, optimizers = [], []
    for width in (16, 8):
        models.append(DistributedDataParallel(mlp(width=width)))
        optimizers.append(torch.optim.SGD(models[-1].parameters(), lr=0.1))
        train(models[-1], optimizers[-1], map(batch, range(3)))
    for step in range(5):
        train(models[step % 2], optimizers[step % 2], [batch(step)])
    network = mlp().requires_grad_(False)
    optimizer = torch.optim.SGD(network[-1].requires_grad_().parameters(), lr=0.1)
    train(DistributedDataParallel(network), optimizer, map(batch, range(3)))
    optimizer.add_param_group({"params": network[0].requires_grad_().parameters()})
    models.append(DistributedDataParallel(network))
    train(models[-1], optimizer, map(batch, range(7)))
    return [model.state_dict() for model in models]


def test_local_sgd_trains_several_models_and_unfrozen_layers():
    gloo = launch(in_group, None, train_several_models)
    torch.testing.assert_close(launch(in_group, Settings("local:1"), train_several_models), gloo)
    anchored = launch(in_group, Settings("local:4", "f16"), train_several_models)
    assert_identical(anchored)
    torch.testing.assert_close(anchored, launch(in_group, Settings("local:4"), train_several_models), rtol=0, atol=1e-3)


def train_with_a_moving_average():
    """Wrap further models during training. The mean of the ranks' moving averages follows the mean of the models."""
    model, average = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(3):
        if step:
            DistributedDataParallel(mlp())
        train(model, optimizer, [batch(step)])
        load(average, map(partial(torch.lerp, weight=0.5), parameters(average), parameters(model)))
    train(model, optimizer, [batch(3)])
    return average.state_dict()


def test_a_moving_average_is_averaged_after_a_later_model_is_wrapped():
    found = launch(in_group, Settings("local:4"), train_with_a_moving_average)
    assert_identical(found)
    torch.testing.assert_close(found, launch(in_group, None, train_with_a_moving_average))


def train_folds_and_a_student():
    folds = [train_ddp(6, end=evaluate)[0] for _ in range(2)]
    teacher, student = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    train(teacher, sgd(teacher), map(batch, range(6)))
    teacher.eval()
    train(student, optimizer := sgd(student), map(batch, range(3)))
    teacher.eval()
    return [*folds, parameters(teacher)], optimizer.param_groups[0]["params"][0].detach().clone()


def test_diloco_treats_successive_models_alike_and_leaves_finished_ones_alone():
    models, students = zip(*launch(in_group, Settings("diloco:4"), train_folds_and_a_student, ranks=3), strict=True)
    torch.testing.assert_close(models[0], [reference(6, interval=4, momentum=0.9, rate=0.7)] * 3)
    assert not torch.equal(students[0], students[1])  # The teacher's eval() has not averaged them.


def end_with_a_local_parameter(is_frozen):
    network = mlp()
    bias = network[0].bias.requires_grad_(not is_frozen)
    train(DistributedDataParallel(network), sgd(network), map(batch, range(4)))
    bias.data += 1 + launcher_rank()
    message = "0.bias differs between the ranks" if is_frozen else "changed parameter 0.bias"
    with pytest.warns(RuntimeWarning, match=message) if launcher_rank() == 0 or not is_frozen else nullcontext():
        dist.destroy_process_group()
    return "checked"


def change_a_finished_model():
    finished = DistributedDataParallel(mlp())
    train(finished, sgd(finished), [batch(0)])
    train_ddp(1)
    finished.module[0].bias.data += launcher_rank()
    message = "0.bias of DistributedDataParallel model 1 differs"
    with pytest.warns(RuntimeWarning, match=message) if launcher_rank() == 0 else nullcontext():
        dist.destroy_process_group()
    return "checked"


def test_replicas_that_end_differently_give_a_warning():
    scripts = change_a_finished_model, *(partial(end_with_a_local_parameter, is_frozen) for is_frozen in (False, True))
    assert launch(in_successive_groups, Settings("local:4"), *scripts) == [["checked"] * 3] * 2


def end_with_a_frozen_parameter(before_save, after_save):
    """Add these multiples of the rank to it. Return the number of its checksums, and which warnings name it."""
    network = mlp()
    bias = network[0].bias.requires_grad_(False).zero_()
    train(DistributedDataParallel(network), sgd(network), map(batch, range(3)))
    with (
        patch.object(local_sgd, "checksum", wraps=local_sgd.checksum) as checksum,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        bias += before_save * launcher_rank()
        if after_save is not None:
            network.state_dict()
            bias += after_save * launcher_rank()
        dist.destroy_process_group()
    count = sum(call.args[0] is bias for call in checksum.call_args_list)
    return count, ["0.bias differs between the ranks" in str(warning.message) for warning in caught]


def test_a_frozen_parameter_is_read_again_only_if_it_differed_at_the_last_average():
    cases = {(0, None): (1, []), (0, 0): (1, []), (0, 1): (1, []), (1, 0): (2, [True]), (1, -1): (2, [])}
    scripts = (partial(end_with_a_frozen_parameter, *case) for case in cases)
    assert launch(in_successive_groups, Settings("local:4"), *scripts)[0] == list(cases.values())


REPARAMETRIZATIONS = [
    (parametrizations.weight_norm, lambda layer: parametrize.remove_parametrizations(layer, "weight")),
    (parametrizations.spectral_norm, lambda layer: parametrize.remove_parametrizations(layer, "weight")),
    (nn.utils.weight_norm, nn.utils.remove_weight_norm),
    (nn.utils.spectral_norm, nn.utils.remove_spectral_norm),
    (partial(prune.l1_unstructured, name="weight", amount=0.5), partial(prune.remove, name="weight")),
]


def remove_reparametrization(index, averages_first):
    apply, remove = REPARAMETRIZATIONS[index]
    model = mlp()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        apply(model[0])
    train(DistributedDataParallel(model), sgd(model), map(batch, range(3)))
    if averages_first:
        model.state_dict()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        if launcher_rank() == 0:
            remove(model[0])
        dist.destroy_process_group()
    return model.state_dict()


def test_the_replicas_are_averaged_before_a_reparametrization_is_removed():
    indices = range(len(REPARAMETRIZATIONS))
    scripts = (partial(remove_reparametrization, index, first) for index in indices for first in (False, True))
    states = launch(in_successive_groups, Settings("local:4"), *scripts)[0]
    assert_identical([states[::2], states[1::2]])


def warnings_at_the_end():
    """Destroys the process group, and returns the warnings that this gives."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dist.destroy_process_group()
    return [str(warning.message) for warning in caught]


def end_with_a_replaced_parameter(steps, evaluates):
    model = mlp()
    train(DistributedDataParallel(model), sgd(model), map(batch, range(steps)))
    model.train(not evaluates)
    model[0].weight = nn.Parameter(model[0].weight.detach() * 2)
    return ["removed or replaced parameter 0.weight" in text for text in warnings_at_the_end()]


def test_a_parameter_that_is_replaced_before_the_last_average_gives_a_warning():
    scripts = (partial(end_with_a_replaced_parameter, *case) for case in [(3, False), (3, True), (4, False)])
    assert launch(in_successive_groups, Settings("local:4"), *scripts) == [[[True], [], []]] * 2


def merge_lora(way, evaluates):
    """Merge an adapter on rank 0, and return the weight."""
    peft = importlib.import_module("peft")
    model = peft.get_peft_model(inner := mlp(), peft.LoraConfig(r=2, target_modules=["0"]))
    train(DistributedDataParallel(inner if way == "inner" else model), sgd(model), map(batch, range(6)))
    if evaluates:
        model.eval()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        if launcher_rank() == 0 and way == "layer":
            inner[0].merge()
        elif launcher_rank() == 0 and way == "weighted":
            model.add_weighted_adapter(["default"], [0.5], "scaled", combination_type="cat")
            model.merge_and_unload(adapter_names=["scaled"])
        elif launcher_rank() == 0:
            model.merge_and_unload()
        dist.destroy_process_group()
    return inner[0].weight.detach()


def test_lora_is_averaged_before_it_is_merged():
    ways = "model", "inner", "layer", "weighted"
    scripts = (partial(merge_lora, way, evaluates) for way in ways for evaluates in (False, True))
    merged = launch(in_successive_groups, Settings("local:4"), *scripts)[0]
    assert_identical([merged[::2], merged[1::2]])


def combine_adapters(method, wrapped):
    """Return the trained adapter of this rank, and on rank 0 a combination of that adapter alone."""
    peft = importlib.import_module("peft")
    config = peft.LoraConfig(r=2, lora_alpha=2, target_modules=["0.0"])
    if method == "ia3":
        config = peft.IA3Config(target_modules=["0.0"], feedforward_modules=[])
    model = peft.get_peft_model(inner := nn.Sequential(mlp()), config)
    layer = inner[0][0]
    ddp = DistributedDataParallel({"outer": model, "inner": inner, "part": inner[0]}[wrapped])
    train(ddp, sgd(model), map(batch, range(6)))

    def weights(name):
        tensors = [layer.ia3_l[name]] if method == "ia3" else [layer.lora_A[name].weight, layer.lora_B[name].weight]
        return [tensor.detach().clone() for tensor in tensors]

    trained = weights("default")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        if launcher_rank() == 0:
            model.add_weighted_adapter(["default"], [1.0], "new")
        dist.destroy_process_group()
    return trained, weights("new") if launcher_rank() == 0 else None


@pytest.mark.parametrize("strategy", ["local:4", "diloco:4,momentum=0.5"])
def test_a_weighted_adapter_is_computed_from_the_average(strategy):
    # The outer model comes last, so that no earlier script has shown its classes to the backend.
    cases = [(method, wrapped) for wrapped in ("inner", "part", "outer") for method in ("lora", "ia3")]
    results = launch(in_successive_groups, Settings(strategy), *(partial(combine_adapters, *case) for case in cases))
    for case, (first, combined), (second, _) in zip(cases, *results, strict=True):
        assert not torch.allclose(first[-1], second[-1]), case
        expected = [(own + other) / 2 for own, other in zip(first, second, strict=True)]
        torch.testing.assert_close(combined, expected, msg=lambda message, case=case: f"{case}: {message}")


def derive_weight(way):
    """Return the trained adapter of this rank, and on rank 0 the change of the weight that `way` computes from it."""
    peft = importlib.import_module("peft")
    config = peft.MissConfig if way == "miss" else partial(peft.LoraConfig, lora_alpha=2)
    model = peft.get_peft_model(inner := mlp(), config(r=2, target_modules=["0"]))
    train(DistributedDataParallel(model), sgd(model), map(batch, range(6)))
    trained, delta = [tensor.detach().clone() for tensor in model.parameters() if tensor.requires_grad], None
    if launcher_rank() == 0 and way.startswith("get_"):
        model.eval()
        delta = getattr(inner[0], way)("default").detach()
    elif launcher_rank() == 0:
        first, second = peft.convert_to_lora(model, rank=2)[1].values()
        delta = second @ first
    dist.destroy_process_group()
    return trained, delta


def test_a_conversion_to_lora_and_a_delta_weight_after_eval_are_computed_from_the_average():
    ways = "get_delta_weight", "lora", "miss"  # The conversion of MiSS computes no delta.
    results = launch(in_successive_groups, Settings("local:4"), *(partial(derive_weight, way) for way in ways))
    for way, (first, delta), (second, _) in zip(ways, *results, strict=True):
        assert not torch.allclose(first[-1], second[-1]), way
        means = [(own + other) / 2 for own, other in zip(first, second, strict=True)]
        expected = means[0].T.repeat(1, 3) if way == "miss" else means[1] @ means[0]
        torch.testing.assert_close(delta, expected, msg=lambda message, way=way: f"{way}: {message}")


def use_delta_weight(steps, evaluates):
    """Train with a delta weight in the forward pass and in the loss, and return the warnings about a later one."""
    peft = importlib.import_module("peft")
    model = peft.get_peft_model(inner := mlp(), peft.LoHaConfig(r=2, target_modules=["0"]))
    ddp, optimizer = DistributedDataParallel(model), sgd(model)
    with patch.object(local_sgd.LocalSgd, "request_average", side_effect=AssertionError("training has averaged")):
        for points, labels, _ in map(batch, range(steps)):
            penalty = inner[0].get_delta_weight("default").square().sum()
            (cross_entropy(ddp(points), labels) + penalty).backward()
            optimizer.step()
        with torch.no_grad():
            ddp(points)
    if evaluates:
        model.eval()
    inner[0].get_delta_weight("default")
    return ["get_delta_weight(), before the last average" in text for text in warnings_at_the_end()]


def test_a_delta_weight_averages_nothing_and_is_a_warning_if_it_misses_the_last_average():
    scripts = (partial(use_delta_weight, *case) for case in [(3, False), (3, True), (4, False)])
    assert launch(in_successive_groups, Settings("local:4"), *scripts) == [[[True], [], []]] * 2


def load_through(owner):
    """Load ones into a trained model through `owner`, and return the parameters."""
    model = mlp()
    ddp = DistributedDataParallel(model)
    train(ddp, sgd(model), map(batch, range(6)))
    module = {"model": model, "ddp": ddp, "container": nn.ModuleList([model])}[owner]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        module.load_state_dict({name: torch.ones_like(tensor) for name, tensor in module.named_parameters()})
        dist.destroy_process_group()
    return parameters(model)


def test_a_load_through_an_enclosing_module_equals_a_load_into_the_model():
    scripts = (partial(load_through, owner) for owner in ("model", "ddp", "container"))
    for results in launch(in_successive_groups, Settings("local:4"), *scripts):
        assert_identical([[torch.ones_like(parameter) for parameter in results[0]], *results])


class SelfAttention(nn.Module):
    """A model with a `merge` method that is unrelated to adapters."""

    def __init__(self):
        super().__init__()
        self.attention, self.head = nn.MultiheadAttention(6, 2), mlp()

    @staticmethod
    def merge(first, second):
        """Return the sum of two branches."""
        return first + second

    def forward(self, points):
        """Return the logits."""
        return self.head(self.merge(points, self.attention(points, points, points)[0]))


def merge_in_each_forward_pass():
    peft = importlib.import_module("peft")
    model = peft.get_peft_model(SelfAttention(), peft.LoraConfig(r=2, target_modules=["attention"]))
    ddp, optimizer = DistributedDataParallel(model), sgd(model)
    with patch.object(Averaging, "average", side_effect=AssertionError("a forward pass has requested an average")):
        train(ddp, optimizer, map(batch, range(3)))
        model(batch(3)[0])
    return "checked"


def test_a_merge_in_a_forward_pass_averages_nothing():
    assert launch(in_group, Settings("local:4"), merge_in_each_forward_pass) == ["checked"] * 2


def save_while_another_rank_holds_a_graph():
    model = DistributedDataParallel(mlp())
    train(model, sgd(model), map(batch, range(6)))
    output = model(batch(6)[0])
    if launcher_rank() == 0:
        model.state_dict()
    dist.barrier()
    with pytest.warns(RuntimeWarning, match="saved or evaluated its own") if launcher_rank() == 0 else nullcontext():
        dist.destroy_process_group()
    return output.requires_grad


def test_a_final_save_without_an_average_gives_a_warning():
    assert launch(in_successive_groups, Settings("local:4"), save_while_another_rank_holds_a_graph) == [[True]] * 2


def reduce_complex_gradients():
    model = DistributedDataParallel(nn.Linear(2, 2, dtype=torch.complex64))
    with pytest.raises(NotImplementedError, match=r"at most 32 bits, not torch\.strided torch\.complex64"):
        model(torch.ones(2, dtype=torch.complex64)).abs().sum().backward()
    return "checked"


def test_compression_rejects_complex_gradients():
    assert launch(in_group, Settings("allreduce", "bf16"), reduce_complex_gradients) == ["checked"] * 2


def backend_names():
    return [dist.get_backend(group) for group in (None, dist.new_group(), dist.new_group(backend="NCCL"))]


def test_the_script_sees_the_backend_that_it_asked_for():
    assert launch(in_group, Settings("allreduce"), backend_names) == [["gloo", "gloo", "nccl"]] * 2


def join_with_buffers():
    model = nn.BatchNorm1d(1)
    model.register_buffer("queue", torch.zeros(1))
    flock = dunlin.join(model, sgd(model), strategy="local:4")
    model.queue[0] = model.running_mean[0] = 1 + launcher_rank()
    flock.leave()
    return model.queue.item(), model.running_mean.item()


def test_join_averages_only_running_statistics():
    assert launch(join_with_buffers) == [(1, 1.5)] * 2


def join_and_train_with_a_local_buffer():
    model = mlp()
    model.register_buffer("codebook", torch.zeros(1))
    flock = dunlin.join(model, optimizer := sgd(model), strategy="local:4")
    model.codebook += launcher_rank()
    cross_entropy(model(batch(0)[0]), batch(0)[1]).backward()
    optimizer.step()
    with pytest.warns(RuntimeWarning, match="codebook differed") if launcher_rank() else nullcontext():
        flock.leave()
    return model.codebook.item()


def test_join_warns_if_it_has_trained_with_different_buffers():
    assert launch(join_and_train_with_a_local_buffer) == [0, 0]


def join_after_local_steps():
    """Rank 1 has no optimizer state, as if it had not loaded a checkpoint. Rank 2 has its own."""
    model, rank = mlp(), launcher_rank()
    optimizer = torch.optim.Adam(model.parameters(), lr=[0.1, 0.2, 0.3][rank])
    train(model, optimizer, map(batch, range([2, 0, 3][rank])))
    model.average = nn.Parameter(torch.zeros(1), requires_grad=False)
    flock = dunlin.join(model, optimizer, strategy="local:4")
    at_start = optimizer.param_groups[0]["lr"], int(optimizer.state[model[0].bias]["step"])
    train(model, optimizer, [batch(0)])
    model.average += 1 + rank
    with warnings.catch_warnings(record=True) as caught:
        flock.leave()
    return at_start, model.average.item(), [str(warning.message) for warning in caught]


def test_join_copies_a_missing_optimizer_state_and_reports_what_local_sgd_does_not_average():
    states, averages, messages = zip(*launch(join_after_local_steps, ranks=3), strict=True)
    assert (states, averages) == (((0.1, 2), (0.1, 2), (0.3, 3)), (1, 1, 1))
    assert list(map(len, messages)) == [1, 1, 2]
    assert "frozen parameter average differed" in messages[0][0]
    assert "learning rates [0.3], but the leader with [0.1]" in messages[2][1]


def buffers_in_each_step(broadcasts):
    network, seen = mlp(), []
    network.register_buffer("offset", torch.zeros(()))
    network.register_buffer("own", torch.tensor(dist.get_rank()))
    network._ddp_params_and_buffers_to_ignore = ["own"]
    model, optimizer = DistributedDataParallel(network, broadcast_buffers=broadcasts), sgd(network)
    for step in range(6):
        if dist.get_rank() == 0 and step in (0, 2):
            network.offset += 1
        cross_entropy(model(batch(step)[0]), batch(step)[1]).backward()
        seen.append(network.offset.item())
        optimizer.step()
    assert copy.deepcopy(model.eval()).module.own == dist.get_rank()
    return seen


@pytest.mark.filterwarnings("ignore:.*broadcast_buffers")
@pytest.mark.parametrize(("broadcasts", "expected"), [(True, [1, 1, 1, 1, 2, 2]), (False, [0] * 6)])
def test_local_sgd_copies_the_buffers_of_rank_0_at_the_start_and_at_each_average(broadcasts, expected):
    assert launch(in_group, Settings("local:4"), buffers_in_each_step, broadcasts) == [[1, 1, 2, 2, 2, 2], expected]


def gather_a_growing_tensor():
    values, sums = torch.empty(0), []
    for size in (0, 2, 2000, 4000):
        parts = list(torch.empty(2, size))
        dist.all_gather(parts, values.resize_(size).fill_(dist.get_rank() + 1))
        dist.all_reduce(values)
        sums.append([int(tensor.sum()) for tensor in (*parts, values)])
    return sums


def test_the_input_of_a_collective_stays_resizable():
    assert launch(in_group, Settings(), gather_a_growing_tensor) == launch(in_group, None, gather_a_growing_tensor)


def train_parts_in_turn():
    network, rank = mlp(), launcher_rank()
    network.register_buffer("queue", torch.zeros(1))
    model, shard = DistributedDataParallel(network, find_unused_parameters=True), nn.Parameter(torch.tensor(9.0 * rank))
    layers = network[0], network[-1]
    optimizers = [torch.optim.SGD([*layer.parameters(), shard], lr=0.1) for layer in layers]
    for step in range(11):
        active = int(step >= 4)
        network.requires_grad_(False).queue.fill_(1 + rank)
        layers[active].requires_grad_()
        loss, before = cross_entropy(model(batch(step)[0]), batch(step)[1]), parameters(network)
        frozen = parameters(layers[1 - active])
        model.eval().train()
        assert_identical([before, parameters(network)])
        loss.backward()
        optimizers[active].step()
        assert_identical([frozen, parameters(layers[1 - active])])
    assert shard == 9 * rank
    model(batch(0)[0])  # A discarded graph does not prevent the average.
    model.eval()
    return [tensor.detach().clone() for tensor in weights(network)]


def test_diloco_changes_only_what_ddp_trains():
    states = launch(in_group, Settings("diloco:4"), train_parts_in_turn)
    assert_identical(states)
    assert states[1][-1] == 1


def resume_and_save(directory):
    from torch.distributed import checkpoint
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    model = DistributedDataParallel(mlp())
    optimizer = torch.optim.Adam(model.parameters(), lr=0)
    get_state_dict(model, optimizer)
    load(model, loaded := [2 * tensor for tensor in parameters(model)])
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*outer momentum")
        train(model, optimizer, map(batch, range(8)))
    assert_identical([loaded, parameters(model)])
    model_state, state = get_state_dict(model, optimizer)
    checkpoint.save(own := state["state"], checkpoint_id=directory)
    checkpoint.load(saved := copy.deepcopy(own), checkpoint_id=directory)
    dist.destroy_process_group()
    dist.init_process_group()
    model = DistributedDataParallel(mlp())
    optimizer = torch.optim.Adam(model.parameters())
    set_state_dict(model, optimizer, model_state_dict=model_state, optim_state_dict=copy.deepcopy(state))
    with pytest.warns(RuntimeWarning, match="not the outer momentum") if launcher_rank() == 0 else nullcontext():
        train(model, optimizer, [batch(8)])
    return own, saved


def test_diloco_resumes_from_a_distributed_checkpoint_and_saves_the_optimizer_of_one_rank(tmp_path):
    (own, saved), (_, other) = launch(in_group, Settings("diloco:4"), resume_and_save, tmp_path)
    assert_identical([own, saved, other])


def kill_rank_0_during_a_long_step(_, step):
    if step == 6:
        await_all_ranks()
        if launcher_rank() == 0:
            die()
        time.sleep(2)  # Longer than the failure detector leaves a process that does not observe a fatal failure.


def signal_during_an_optimizer_step(model, step):
    def interrupt(*_):
        await_all_ranks()
        os.kill(os.getpid(), signal.SIGUSR2)

    if step == 5:
        register_optimizer_step_pre_hook(interrupt)


def signal_during_a_save(_, step):
    if step == 6:
        await_all_ranks()
        try:
            signal.raise_signal(signal.SIGUSR2)
        except JobFailed:
            pytest.fail("the signal has interrupted the script")


def train_master_weights(model, steps, before_step=lambda *_: None):
    """Train float32 copies of the 16-bit parameters of `model`, on the same batches in all ranks."""
    masters = [parameter.detach().float() for parameter in model.parameters()]
    optimizer = torch.optim.Adam(masters)
    for step in range(steps):
        before_step(model, step)
        torch.optim.SGD([torch.zeros(3)]).step()  # This optimizer is unrelated to the model.
        model.zero_grad()
        points, labels, _ = batch(step, 0)
        cross_entropy(model(points.bfloat16()), labels).backward()
        for master, parameter in zip(masters, model.parameters(), strict=True):
            master.grad = parameter.grad.float()
        optimizer.step()
        load(model, masters)
    return masters, optimizer


def kill_rank_0_with_master_weights():
    def fault(_, step):
        if step == 3:
            await_all_ranks()
            if launcher_rank() == 0:
                die()

    train_master_weights(DistributedDataParallel(mlp().bfloat16()), 5, fault)


def test_master_weights_are_saved(tmp_path):
    launch(in_group, Settings(state_dir=tmp_path), kill_rank_0_with_master_weights, may_fail=True)
    (state,) = map(torch.load, tmp_path.iterdir())
    masters, optimizer = train_master_weights(model := mlp().bfloat16(), 3)
    assert state["steps"] == 3
    assert_identical([state["models"], [model.state_dict()]])
    assert_identical([state["optimizer_parameters"], [masters]])
    assert_identical([state["optimizers"][0]["state"], optimizer.state_dict()["state"]])


def train_until_the_job_fails(settings, fault):
    backend = Backend(settings, connect(settings))
    signal.signal(signal.SIGUSR2, lambda *_: backend.job.request_stop())
    dist.init_process_group()
    with pytest.raises(JobFailed):
        train_ddp(10, fault)
    with pytest.raises(JobFailed) as error:
        dist.barrier()
    return str(error.value)


@pytest.mark.parametrize(
    ("fault", "min_workers", "message"),
    [
        (kill_rank_0_during_a_long_step, 1, "rank 0"),
        (kill_rank_1, 3, "only 2 ranks remain"),
        (signal_during_an_optimizer_step, 3, "cannot continue"),
        (signal_during_a_save, 3, "cannot continue"),
    ],
)
def test_state_is_saved_if_the_job_cannot_continue(tmp_path, fault, min_workers, message):
    settings = Settings(min_workers=min_workers, state_dir=tmp_path)
    assert message in launch(train_until_the_job_fails, settings, fault, ranks=3)[2]
    (state,) = map(torch.load, tmp_path.iterdir())
    assert state["steps"] == 6
    torch.testing.assert_close(list(state["models"][0].values()), reference(6))


def warm_up_and_train():
    warnings.filterwarnings("error", ".*not the outer momentum")
    optimizer = sgd(model := mlp())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(model, optimizer, map(batch, range(2)))
    train(DistributedDataParallel(model), optimizer, map(batch, range(2, 6)))
    return parameters(model), sum("stepped before the script created" in str(each.message) for each in caught)


def test_steps_before_ddp_stay_local_as_with_gloo():
    settings = [Settings("allreduce"), None]
    found, expected = (launch(in_group, each, warm_up_and_train) for each in settings)
    torch.testing.assert_close(found, [(weights, 1) for weights, _ in expected])
    assert [count for _, count in launch(in_group, Settings("diloco:4"), warm_up_and_train)] == [1, 1]


def train_and_copy_weights(averages_first):
    from torch.distributed.utils import _sync_module_states

    model = DistributedDataParallel(network := mlp())
    train(model, sgd(model), map(batch, range(3)))
    if averages_first:
        network.eval()
    _sync_module_states(network, dist.group.WORLD, 2**20, 0, [])  # as in Lightning's `validate`
    network.eval()
    return parameters(network)


def test_copying_the_weights_of_rank_0_begins_with_an_average():
    found, expected = (launch(in_group, Settings("local:8"), train_and_copy_weights, each) for each in (False, True))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def train_and_export():
    model = DistributedDataParallel(network := mlp())
    train(model, sgd(model), map(batch, range(3)))
    exported = parameters(torch.export.export(network, (batch(0)[0],)))
    return exported, parameters(network.eval())


def test_an_exported_model_is_the_average():
    for exported, average in launch(in_group, Settings("local:8"), train_and_export):
        torch.testing.assert_close(exported, average, rtol=0, atol=0)


def restore_own_weights_after_the_average(ranks):
    backend = Backend(settings := Settings("local:8"), connect(settings))
    dist.init_process_group()
    model = DistributedDataParallel(mlp())
    train(model, sgd(model), map(batch, range(3)))
    own = [0.9 * weight for weight in parameters(model)]
    model.eval()
    for parameter, value in zip(model.parameters(), own if launcher_rank() in ranks else [], strict=False):
        parameter.data.copy_(value)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        backend.finish()
    return ["values of its own" in str(each.message) for each in caught]


@pytest.mark.parametrize(("ranks", "expected"), [([0, 1], [[True], []]), ([0], [[], []])])
def test_replacing_the_average_on_all_ranks_gives_a_warning(ranks, expected):
    assert launch(restore_own_weights_after_the_average, ranks, ranks=2) == expected


def unsupported_features():
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def rejected(text):
        return pytest.raises(RuntimeError, match=text)

    backend = Backend(settings := Settings("local:4"), connect(settings))
    dist.init_process_group()
    with rejected("a subgroup, here of ranks"):
        dist.new_group([0])
    with rejected("use torch.distributed.checkpoint.save"):
        importlib.import_module("torch.distributed.checkpoint").async_save({})
    with rejected("point-to-point"):
        dist.send(torch.zeros(1), 1 - launcher_rank())
    with rejected("all_to_all"):
        dist.all_to_all_single(torch.zeros(2), torch.zeros(2))
    with rejected("sparse tensor"):
        dist.all_reduce(torch.ones(2).to_sparse())
    with rejected("FSDP"):
        cross_entropy(fully_shard(mlp())(batch(0)[0]), batch(0)[1]).backward()
    dist.all_reduce(torch.ones(16, 6))
    with rejected("training without DistributedDataParallel"):
        sgd(mlp()).step()
    with rejected("needs torch.float32"):
        DistributedDataParallel(mlp().double())
    with rejected("python_reducer"), torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        DistributedDataParallel(mlp())
    model = DistributedDataParallel(mlp())
    with rejected("ZeroRedundancyOptimizer"):
        ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1).step()
    with rejected("own communication hook"):
        model.register_comm_hook(None, fp16_compress_hook)
    with rejected("own communication hook"):
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    with rejected("for scripts without dunlin.join"):
        dunlin.join(model, sgd(model))
    with rejected(r"rank 0 is in all_reduce SUM of 1 values .* rank 1 is in all_reduce SUM of 2 values"):
        dist.all_reduce(torch.zeros(1 + launcher_rank()))
    backend.job.abort()
    dist.destroy_process_group()
    dist.init_process_group()
    groups = [dist.new_group(), dist.new_group()]
    with rejected("rank 0 is in all_reduce .* in process group 1, but rank 1 is in all_reduce .* in process group 2"):
        dist.all_reduce(torch.zeros(2), group=groups[launcher_rank()], async_op=True)
    return "checked"


def test_unsupported_features_are_errors():
    assert launch(unsupported_features) == ["checked"] * 2


def backward_without_an_optimizer():
    model = DistributedDataParallel(mlp())
    model(batch(0)[0]).sum().backward()


def test_local_sgd_without_an_optimizer_is_an_error():
    results = launch(in_group, Settings("local:4"), backward_without_an_optimizer, may_fail=True)
    assert "saw no optimizer step" in results[0]


def step_with_weight_copies():
    model = DistributedDataParallel(mlp())
    await_all_ranks()
    model(batch(0)[0]).mean().backward()
    with pytest.warns(RuntimeWarning, match="ShadowSgd keeps a copy of the weights in its state 'z'"):
        ShadowSgd(model.parameters()).step()
    ScheduleFreeSgd(model.parameters()).step()


def test_local_sgd_reports_weight_copies_that_it_does_not_average(tmp_path):
    results = launch(in_group, Settings("local:4", state_dir=tmp_path), step_with_weight_copies, may_fail=True)
    assert "optimizer.eval() would give a poor model" in results[0]


def step_a_copy_first():
    model = DistributedDataParallel(mlp())
    other = sgd(copy.deepcopy(model.module))
    model(batch(0)[0]).sum().backward()
    torch.optim.SGD([torch.zeros(3)]).step()  # This optimizer is unrelated to the model.
    with pytest.raises(NotImplementedError, match="SGD trains master weights, which --strategy local:4 cannot"):
        other.step()
    optimizer = sgd(model)
    other.step()
    optimizer.step()
    return model.module.state_dict()


def test_local_sgd_rejects_master_weights_at_once_but_accepts_a_second_model():
    assert_identical(launch(in_group, Settings("local:4"), step_a_copy_first))


@pytest.mark.parametrize("strategy", ["gossip", "diloco", "diloco:0", "local:x"])
def test_unsupported_strategies_are_errors(strategy):
    with pytest.raises(ValueError, match=f"invalid value '{strategy}' for --strategy"):
        Settings(strategy)


def exit_code_of(script):
    with pytest.raises(SystemExit) as exit_request:
        run("{}", [script])
    return exit_request.value.code


def test_a_script_without_a_process_group_is_an_error(tmp_path):
    # A rank that is still connecting when rank 0 exits would report that failure instead.
    (script := tmp_path / "alone.py").write_text("import join_support; join_support.await_all_ranks()")
    assert launch(exit_code_of, str(script)) == [2, 2]
