"""Compares individual features of `dunlin.join` with plain PyTorch, and tests the errors for unsupported scripts."""

import os
import re
import time
from contextlib import nullcontext, suppress
from copy import deepcopy
from functools import partial
from itertools import chain, pairwise
from pathlib import Path

import dunlin
import pytest
import torch
from join_support import (
    REMOTE,
    SingleProcess,
    assert_identical,
    await_all_ranks,
    classification,
    die,
    launch,
    launcher_rank,
    mlp,
    sgd,
    train,
)
from safetensors.torch import load_file, save_model
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader


def lbfgs(flock, model, _, batches):
    optimizer = torch.optim.LBFGS(model.double().parameters(), max_iter=2, line_search_fn="strong_wolfe")
    for points, labels, _ in batches:

        def closure(points=points, labels=labels):
            optimizer.zero_grad()
            loss = cross_entropy(model(points.double()), labels)
            loss.backward()
            return loss

        optimizer.step(closure)


def assigned_gradients(flock, model, optimizer, batches):
    for points, labels, _ in batches:
        gradients = torch.autograd.grad(cross_entropy(model(points), labels), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()


def clipped_after_autograd_grad(flock, model, optimizer, batches, assigns=False):
    parameters = list(model.parameters())
    for points, labels, _ in batches:
        optimizer.zero_grad()
        gradients = torch.autograd.grad(cross_entropy(model(points), labels), parameters)
        if assigns:
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.grad = gradient
        else:
            torch.autograd.backward(parameters, gradients)
        nn.utils.clip_grad_norm_(parameters, 0.1)
        optimizer.step()


class DifferentiatingSgd(torch.optim.SGD):
    """An optimizer whose closure only computes the loss, which also sets the step size."""

    def step(self, closure):
        """Differentiate the result of `closure`."""
        self.zero_grad()
        loss = closure()
        loss.backward()
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= 0.1 * loss.item() * parameter.grad


def closure_without_backward(flock, model, _, batches):
    optimizer = DifferentiatingSgd(model.parameters(), lr=0)
    for points, labels, _ in batches:
        optimizer.step(lambda points=points, labels=labels: cross_entropy(model(points), labels))


def lbfgs_over_an_epoch(flock, model, _, batches, batch=56):
    optimizer = torch.optim.LBFGS(model.double().parameters(), max_iter=4, line_search_fn="strong_wolfe")

    def closure():
        optimizer.zero_grad()
        total = 0.0
        for points, labels, _ in flock.loader(batches.dataset, batch // flock.size, shuffle=False):
            loss = cross_entropy(model(points.double()), labels)
            loss.backward()
            total += loss.item()
        return total

    optimizer.step(closure)


def previewed_batches(flock, model, optimizer, batches):
    preview = iter(batches)
    next(preview), next(preview)
    train(model, optimizer, batches)


def manual_updates(flock, model, _, batches):
    for points, labels, _ in batches:
        model.zero_grad()
        cross_entropy(model(points), labels).backward()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad


def always_no_sync(flock, model, optimizer, batches):
    with flock.no_sync():
        train(model, optimizer, batches)


def compiled(flock, model, optimizer, batches):
    step = torch.compile(train, backend="aot_eager")  # Includes backward() and the optimizer.
    for batch in batches:
        step(model, optimizer, [batch])
    train(torch.compile(model, backend="aot_eager"), optimizer, batches)


def replaced_head(flock, model, optimizer, batches):
    train(model, optimizer, batches)
    torch.manual_seed(7)
    model[-1] = nn.Linear(16, 3)
    train(model, sgd(model), batches)


def complex_parameter(flock, model, _, batches):
    model.phase = nn.Parameter(torch.full((3,), 1 + 1j))
    train(lambda points: (model(points) * model.phase.square()).imag, sgd(model), batches)


def gan_with_gradient_penalty(flock, generator, optimizer, batches):
    critic = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
    critic_optimizer = sgd(critic)
    other = (dunlin.join if flock.size > 1 else SingleProcess)(critic, critic_optimizer)
    for points, _, _ in batches:
        real, fake = points[:, :3].clone().requires_grad_(), generator(points)
        critic.zero_grad()
        (input_gradient,) = torch.autograd.grad(critic(real).sum(), real, create_graph=True)
        (softplus(-critic(real)).mean() + input_gradient.square().mean()).backward()
        softplus(critic(fake.detach())).mean().backward()
        critic_optimizer.step()
        generator.zero_grad()
        softplus(-critic(fake)).mean().backward()
        optimizer.step()
    other.leave()


def checkpointed_on_one_rank(flock, model, optimizer, batches):
    def forward(points):
        return checkpoint(model[1:], model[0](points), use_reentrant=True) if flock.rank else model(points)

    train(forward, optimizer, batches)


def backward_that_raises(flock, model, optimizer, batches):
    hidden = model[0](torch.ones(6))
    hidden.register_hook(lambda _: 1 / 0)
    with suppress(ZeroDivisionError):
        model[1:](hidden).sum().backward()
    train(model, optimizer, batches)


def saliency_on_one_rank(flock, model, optimizer, batches):
    for batch in chain(batches, batches):
        train(model, optimizer, [batch])
        if flock.rank == 0:
            with flock.no_sync():
                model(batch[0]).sum().backward()


def zipped_loaders(flock, model, optimizer, batches):
    other = flock.loader(classification(55), 12 // flock.size, shuffle=False)
    pairs = zip(batches, other, strict=True)
    train(model, optimizer, ([torch.cat(parts) for parts in zip(*pair, strict=True)] for pair in pairs))


def run_loop(loop, join=dunlin.join, options=None):
    model = mlp()
    optimizer = sgd(model)
    flock = join(model, optimizer, **options or {})
    loop(flock, model, optimizer, flock.loader(classification(55), 12 // flock.size, shuffle=False))
    flock.leave()
    return model.state_dict()


@pytest.mark.parametrize(
    "loop",
    [
        lbfgs,
        assigned_gradients,
        clipped_after_autograd_grad,
        closure_without_backward,
        lbfgs_over_an_epoch,
        previewed_batches,
        manual_updates,
        always_no_sync,
        compiled,
        replaced_head,
        complex_parameter,
        gan_with_gradient_penalty,
        checkpointed_on_one_rank,
        backward_that_raises,
        saliency_on_one_rank,
        zipped_loaders,
    ],
)
def test_loop_matches_a_single_process(loop):
    replicas = launch(run_loop, loop)
    assert_identical(replicas)
    torch.testing.assert_close(replicas[0], run_loop(loop, SingleProcess))


def ten_epochs(flock, model, optimizer, batches):
    for _ in range(10):
        train(model, optimizer, batches)


@pytest.mark.parametrize("transfer", ["bf16", "int8"])
def test_quantized_gradients_stay_close(transfer):
    replicas = launch(run_loop, ten_epochs, dunlin.join, {"transfer": transfer})
    assert_identical(replicas)
    assert 1e-6 < (replicas[0]["0.weight"] - run_loop(ten_epochs, SingleProcess)["0.weight"]).abs().max() < 2e-3


def averaged_gradient(dtype, values, transfer="f32"):
    model = nn.Linear(1, 1, bias=False).to(dtype)
    flock = dunlin.join(model, sgd(model), transfer=transfer)
    (model.weight * values[flock.rank]).sum().backward()
    flock.leave()
    return model.weight.grad.item()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_16_bit_gradients_are_summed_without_overflow(dtype):
    assert launch(averaged_gradient, dtype, [32768, 49152]) == [40960] * 2


def test_an_overflow_survives_quantization():
    assert launch(averaged_gradient, torch.float32, [1, torch.inf], "int8") == [torch.inf] * 2


def uneven_shards(lengths):
    model = mlp()
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    train(model, optimizer, list(DataLoader(classification(), 4))[flock.rank :: 3][: lengths[flock.rank]])
    flock.leave()
    return model.state_dict()


def test_uneven_shards_match_a_single_process():
    lengths, model, data = [1, 5, 3], mlp(), classification()
    steps = [[12 * step + index for index in range(12) if step < lengths[index // 4]] for step in range(5)]
    train(model, sgd(model), [data[indices] for indices in steps])
    replicas = launch(uneven_shards, lengths, ranks=3)
    assert_identical(replicas)
    torch.testing.assert_close(replicas[0], model.state_dict())


def prefetching(flock, model, optimizer, batches):
    iterator = iter(batches)
    batch = next(iterator)
    while batch is not None:
        following = next(iterator, None)
        train(model, optimizer, [batch])
        batch = following


def listed(flock, model, optimizer, batches):
    train(model, optimizer, list(batches))


def test_prefetching_does_not_apply_the_weights_of_another_batch():
    assert_identical([launch(run_loop, loop)[0] for loop in (prefetching, listed)])


def summed_losses(flock, model, optimizer, batches):
    loss = 0
    for index, (points, labels, _) in enumerate(batches):
        loss += cross_entropy(model(points), labels)
        if index % 2 == 0:
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            loss = 0


def test_losses_of_differently_split_batches_count_equally():
    model, data = mlp(), classification(55)
    optimizer = sgd(model)
    for offsets in ([0, 6, 12], [12, 18, 24, 30, 36], [36, 42, 48, 51, 55]):
        optimizer.zero_grad()
        for start, end in pairwise(offsets):
            points, labels, _ = data[start:end]
            (cross_entropy(model(points), labels) / 2).backward()
        optimizer.step()
    torch.testing.assert_close(launch(run_loop, summed_losses)[0], model.state_dict())


def wide_model(is_irregular):
    from dunlin._parallel.gradients import Reduction

    overlapped, original = [], Reduction.__init__
    Reduction.__init__ = lambda *args: overlapped.append(bool(args[-1])) or original(*args)
    torch.manual_seed(0)  # These layers are created before `mlp` sets its seed.
    model = mlp(nn.Linear(600, 600), nn.Tanh(), nn.Linear(600, 600), width=600)
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    for step, (points, labels, _) in enumerate(flock.loader(classification(95), 6)):
        hidden = model[0](points)
        if is_irregular and (flock.rank, step) == (1, 6):
            break
        for _ in range({(0, 1): 2, (1, 4): 0}.get((flock.rank, step), 1) if is_irregular else 1):
            hidden = checkpoint(model[1:-1], hidden, use_reentrant=True)
        optimizer.zero_grad()
        cross_entropy(model[-1](hidden), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    flock.leave()
    return model.state_dict(), overlapped


@pytest.mark.parametrize("is_irregular", [False, True])
def test_overlap_between_hosts_is_bitwise_identical(is_irregular):
    local, remote = launch(wide_model, is_irregular), launch(wide_model, is_irregular, address=REMOTE)
    assert_identical([state for state, _ in local + remote])
    assert not any(local[0][1])
    assert any(remote[0][1])
    assert all(remote[0][1][1:]) != is_irregular


#: Ways in which a script may hold on to the memory of a gradient.
ALIASES = {
    "none": lambda gradient: gradient,
    "view": lambda gradient: gradient[:],
    "data": lambda gradient: gradient.data,
    "numpy": lambda gradient: gradient.numpy(),
    "dlpack": torch.from_dlpack,
}


def large_gradients():
    shapes = dict.fromkeys([*ALIASES, "external", "kept", "shared"], (300, 300)) | {"empty": (0, 300)}
    weights = {name: torch.zeros(shape) for name, shape in shapes.items()} | {"transposed": torch.zeros(300, 300).t()}
    for dtype in ("float64", "complex64", "bfloat16"):
        weights[f"as_{dtype}"] = torch.zeros(300, 300, dtype=getattr(torch, dtype))
    model, pattern = nn.ParameterDict(weights), torch.arange(300.0) % 4
    flock = dunlin.join(model, sgd(model))
    for name in ALIASES:
        model[name].grad = torch.zeros(300, 300)
    aliases = [alias(model[name].grad) for name, alias in ALIASES.items()] + [torch.zeros(300, 300).numpy().copy()]
    model["external"].grad, kept = torch.from_numpy(aliases[-1]), []
    model["shared"].grad = torch.zeros(300, 300).share_memory_()
    for step in range(1, 4):
        model["kept"].grad, address = None, model["none"].grad.data_ptr()
        model.zero_grad(set_to_none=False)
        sum((weight.real * pattern * step * 2 * flock.rank).sum() for weight in model.values()).backward()
        for gradient in [*(weight.grad for weight in model.values()), *map(torch.as_tensor, aliases)]:
            assert (gradient == step * pattern).all()
        assert model["none"].grad.data_ptr() != address
        assert model["shared"].grad.is_shared()
        kept.append(model["kept"].grad)
    flock.leave()
    return [gradient[0, 1].item() for gradient in kept]


@pytest.mark.parametrize("options", [{}, {"address": REMOTE}])
def test_every_reference_to_a_large_gradient_sees_the_mean(options):
    assert launch(large_gradients, **options) == [[1, 2, 3]] * 2


def clamp_data(weight):
    weight.grad.data.clamp_(-1, 1)


def clipped_in_a_hook():
    model, found = nn.Linear(600, 600, bias=False), []
    flock = dunlin.join(model, sgd(model))
    model.weight.register_post_accumulate_grad_hook(clamp_data)
    for _ in range(3):
        model.zero_grad()
        (5 * model.weight.sum()).backward()
        found.append(model.weight.grad.max().item())
    flock.leave()
    return found


def test_overlap_waits_for_the_hooks_of_the_script():
    assert launch(clipped_in_a_hook, address=REMOTE) == [[1, 1, 1]] * 2


def flat_gradient_buffer(method):
    model, flat, found = nn.Linear(2, 1), torch.zeros(3), []
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer)
    model.weight.grad, model.bias.grad = flat[None, :2], flat[2:]
    loader = flock.loader(torch.ones(10, 2), batch=2, weighted=True)
    for step, points in enumerate(chain(loader, loader)):
        if (step, flock.rank) == (1, 2):  # This batch is split unevenly.
            die()
        flat.zero_()
        if method == "assigned":
            flat.add_(2)
        else:
            with flock.no_sync():
                model(points).mean().backward()
            with flock.no_sync() if method == "accumulated" else nullcontext():
                model(points).mean().backward()
        optimizer.step()
        found += [model.weight.grad[0, 0].item(), model.bias.grad.item(), flat[0].item()]
    flock.leave()
    return found


@pytest.mark.parametrize("method", ["assigned", "accumulated", "averaged"])
def test_gradients_may_be_views_of_one_buffer(method):
    found = launch(flat_gradient_buffer, method, ranks=3)[0]
    assert len(found) >= 15
    assert found == pytest.approx([2] * len(found))


def convolution(directory):
    torch.manual_seed(launcher_rank())
    model = nn.Conv2d(2, 2, 2)
    model.register_buffer("ids", torch.tensor([2**60 + 1 + launcher_rank()]))
    optimizer = sgd(model)
    flock = dunlin.join(model, optimizer, "allreduce:every=2")
    save_model(model, f"{directory}/{flock.rank}")
    model.to(memory_format=torch.channels_last)
    for _ in range(3):
        model(torch.randn(1, 2, 2, 2)).sum().backward()
        optimizer.step()
    flock.leave()
    assert model.weight.is_contiguous(memory_format=torch.channels_last)
    return model.state_dict()


def test_parameters_can_be_saved_and_moved(tmp_path):
    assert_identical(launch(convolution, tmp_path))
    saved = [load_file(tmp_path / rank) for rank in "01"]
    assert_identical(saved)
    assert saved[1]["ids"].item() == 2**60 + 1


def drift_while_training(flock, model, optimizer, batches):
    train(model, optimizer, batches)
    optimizer.param_groups[0]["lr"] += 0.01 * flock.rank
    train(model, optimizer, batches)
    raise AssertionError("not detected before leave()")


def drift_at_the_end(flock, model, optimizer, batches):
    model[2].bias.data += flock.rank


def extra_backward(flock, model, optimizer, batches):
    if flock.rank == 0:
        model(torch.ones(6)).sum().backward()
    train(model, optimizer, batches)


def swallowed_error(*arguments):
    with suppress(RuntimeError):
        extra_backward(*arguments)


def different_datasets(flock, model, optimizer, _):
    train(model, optimizer, flock.loader(classification(50 + flock.rank), 6))


def different_models(flock, *_):
    model = mlp(width=4 + flock.rank)
    dunlin.join(model, sgd(model), check_every=2)


def synchronized_batch_norm(flock, *_):
    model = mlp(nn.SyncBatchNorm(16))
    dunlin.join(model, sgd(model), check_every=2)


def sharded_optimizer(flock, model, _, batches):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    torch.distributed.init_process_group("gloo")
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    with pytest.raises(ValueError, match="ZeroRedundancyOptimizer is unsupported"):
        dunlin.join(model, optimizer, check_every=2)
    train(model, optimizer, batches)


def clipped_inside_no_sync(flock, model, optimizer, _):
    with flock.no_sync():
        model(torch.ones(6)).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()


@pytest.mark.parametrize(
    ("loop", "message"),
    [
        (drift_while_training, "diverged: parameter 0.weight"),
        (drift_at_the_end, "diverged: parameter 2.bias"),
        (extra_backward, "must make the same calls"),
        (swallowed_error, "must make the same calls"),
        (different_datasets, "needs the same dataset"),
        (different_models, "rank 1 has 0.weight of model 2 [5, 6]"),
    ],
)
def test_mismatched_ranks_all_report_the_difference(loop, message):
    for failure in launch(run_loop, loop, dunlin.join, {"check_every": 2}, may_fail=True):
        assert message in failure


@pytest.mark.parametrize(
    ("loop", "message"),
    [
        (clipped_inside_no_sync, "modified before it was averaged"),
        (partial(clipped_after_autograd_grad, assigns=True), "from torch.autograd.grad was clipped"),
        (partial(lbfgs_over_an_epoch, batch=12), "a line search is unsupported"),
        (synchronized_batch_norm, "layer 1 is a SyncBatchNorm"),
        (sharded_optimizer, "RuntimeError: dunlin.join: ZeroRedundancyOptimizer is unsupported"),
    ],
)
def test_unsupported_loop_fails_on_every_rank(loop, message):
    first, second = launch(run_loop, loop, dunlin.join, {"check_every": 2}, may_fail=True)
    assert message in first
    # Each rank detects these on its own, so rank 0 may exit while rank 1 is still in the previous collective.
    assert message in second or "rank 0 failed" in second


def unsupported_after_a_failure(flock, model, optimizer, batches):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    torch.distributed.init_process_group("gloo")
    sharded = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    await_all_ranks()
    if flock.rank == 1:
        die()
    train(model, optimizer, batches)
    assert flock.size == 1
    with pytest.raises(ValueError, match="ZeroRedundancyOptimizer is unsupported"):
        dunlin.join(model, sharded)
    train(model, sharded, batches)


def test_the_last_surviving_rank_rejects_a_sharded_optimizer():
    survivor, _ = launch(run_loop, unsupported_after_a_failure, may_fail=True)
    assert "RuntimeError: dunlin.join: ZeroRedundancyOptimizer is unsupported" in survivor


def trained_copy(flock, model, _, batches):
    copy = deepcopy(model)
    with pytest.warns(RuntimeWarning, match="no parameter of a joined model") as warned:
        train(copy, sgd(copy), batches)
    assert len(warned) == 1


def test_training_a_model_that_was_not_joined_warns():
    assert all(launch(run_loop, trained_copy))


def spawned_without_a_launcher():
    rank, size = int(os.environ.pop("RANK")), int(os.environ.pop("WORLD_SIZE"))
    torch.distributed.init_process_group("gloo", rank=rank, world_size=size)
    torch.distributed.barrier()
    run_loop(ten_epochs)


def test_processes_of_torch_distributed_do_not_train_alone():
    for failure in launch(spawned_without_a_launcher, may_fail=True):
        assert "each would train alone" in failure


def longer_on_rank_1(flock, model, optimizer, _):
    train(model, optimizer, DataLoader(classification(8), 4))
    flock.mean()
    if flock.rank == 0:
        model.load_state_dict(mlp().state_dict())
    with pytest.warns(RuntimeWarning, match="flock.rank 0 has changed its weights"):
        flock.mean()
    train(model, optimizer, DataLoader(classification(8 + 8 * flock.rank), 4))


def test_local_sgd_warns_about_swapped_weights_and_rejects_uneven_inputs():
    results = launch(run_loop, longer_on_rank_1, dunlin.join, {"strategy": "allreduce:every=2"}, may_fail=True)
    assert "needs equally many optimizer steps" in results[1]


def test_without_checks_leave_copies_rank_0():
    assert_identical([mlp().state_dict(), *launch(run_loop, drift_at_the_end, dunlin.join, {"check_every": 0})])


def stalled():
    model = mlp()
    flock = dunlin.join(model, sgd(model), timeout=3, min_workers=2)
    while flock.rank == 1:
        time.sleep(0.05)
    flock.leave()


def test_an_eviction_respects_min_workers():
    assert "at least 2 are required" in launch(stalled, may_fail=True, may_evict=True)[0]


@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        (nn.LazyLinear(2), {}, "weight is lazy"),
        (nn.Linear(2, 2).half(), {"strategy": "gossip"}, "weight is torch.float16"),
        (nn.Linear(2, 2), {"timeout": 0}, "timeout=0"),
        (nn.Linear(2, 2), {"transfer": "f8"}, 'transfer="f8": unknown format'),
        (nn.Linear(2, 2), {"check_every": -1}, "check_every=-1"),
    ],
)
def test_bad_arguments(model, options, message):
    with pytest.raises(ValueError, match=message):
        dunlin.join(model, sgd(model), **options)


def test_a_list_of_optimizers_is_rejected():
    model = mlp()
    with pytest.raises(TypeError, match="optimizer is a list"):
        dunlin.join(model, [sgd(model)])


def run_guide_examples():
    page = (Path(__file__).parents[3] / "docs/guides/pytorch.md").read_text()
    section, _ = page.split("## Pipeline-parallel training")
    names = {}
    for example in re.findall(r"^```python\n(.*?)^```", section, re.MULTILINE | re.DOTALL):
        exec(example, names)
    return names["model"].state_dict()


def test_the_examples_of_the_guide_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert_identical(launch(run_guide_examples))
