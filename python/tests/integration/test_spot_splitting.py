"""`spot.train` splits an ordinary module only where that preserves its result."""

from dataclasses import dataclass, replace
from enum import IntEnum
from functools import partial
from itertools import combinations, product
from types import SimpleNamespace

import dunlin
import numpy as np
import pytest
import torch
from dunlin import spot
from dunlin._spot.building import build_model
from dunlin._spot.replica import Replica
from dunlin._spot.shared_memory import find_shared_memory
from spot_support import assert_matches_plain, classifier, layer_state
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.filterwarnings("error:could not compare")


class Net(nn.Module):
    """Three blocks between an input and an output layer, which `function` connects."""

    def __init__(self, function, dropout=0.0):
        super().__init__()
        self.function, self.offset = function, nn.Parameter(torch.randn(8))
        self.stem, self.head, self.unused = nn.Linear(6, 8), nn.Linear(8, 4), nn.Linear(8, 8)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Dropout(dropout)) for _ in range(3))
        self.register_buffer("scale", torch.rand(8))

    def forward(self, x):
        """Calls the function."""
        return self.function(self, x)


def chain(net, x, run=lambda block, hidden: block(hidden)):
    hidden = net.stem(x).relu_() + net.offset
    for block in net.blocks:
        hidden = run(block, hidden)
    return hidden


def plain(net, x):
    return net.head(chain(net, x))


def shared_mask(net, x):
    mask = (x[:, :1] > 0) + net.scale
    return net.head(chain(net, x, lambda block, hidden: block(hidden * mask)))


def transposes(net, x):
    hidden = net.stem(x)
    for block in net.blocks:
        hidden = block(hidden.T.contiguous().sin().T)
    return net.head(hidden + net.offset)


def skip_connection(net, x):
    first = net.blocks[0](net.stem(x))
    return net.head(net.blocks[2](net.blocks[1](first)) + first)


def frozen_mask(net, x):
    hidden = net.blocks[0](net.stem(x))
    return net.head(net.blocks[2](net.blocks[1](hidden)) * (hidden > 0))


def python_scale(net, x):
    hidden = net.blocks[1](net.blocks[0](net.stem(x)))
    scale = 1 if hidden.isfinite().all() else 2
    return net.head(net.blocks[2](hidden)) * scale


def python_side_channel(net, x):
    calls = []
    with net.blocks[0][0].register_forward_hook(lambda *_: calls.append(1)):
        return plain(net, x) * (1 + len(calls))


def modifies_input(net, x):
    x += 1
    return plain(net, x) + x[:, :4]


def checkpoints(wrap=lambda block: block, reentrant=False):
    return lambda net, x: net.head(chain(net, x, lambda block, h: checkpoint(wrap(block), h, use_reentrant=reentrant)))


#: Each model's forward function, and the number of layers into which it can be split.
MODELS = {
    "plain": (plain, 4),
    "shared mask": (shared_mask, 4),
    "transposes between blocks": (transposes, 4),
    "modifies its input": (modifies_input, 4),
    "functional weight tying": (lambda net, x: (chain(net, x) @ net.stem.weight)[:, :4], 4),
    "reuses a parameter": (lambda net, x: net.head(chain(net, x) * net.offset), 4),
    "reuses a module": (lambda net, x: net.head(chain(net, x) + net.stem(x)), 4),
    "checkpoints blocks": (checkpoints(), 4),
    "skip connection": (skip_connection, 2),
    "mask from activations": (frozen_mask, 2),
    "branches on activations": (python_scale, 3),
    "repeats a block": (lambda net, x: net.head(net.blocks[0](chain(net, x))), 3),
    "residual outside the blocks": (lambda net, x: net.head(chain(net, x, lambda block, h: h + block(h))), 1),
    "python side channel": (python_side_channel, 1),
    "checkpoints more than a block": (checkpoints(lambda block: lambda h: block(h).sin()), 1),
    "reentrant checkpoints": (checkpoints(reentrant=True), 1),
    "ignores its blocks": (lambda net, x: net.head(net.stem(x)), 1),
}


def program(function, dropout=0.0):
    return replace(classifier(), model=Net(function, dropout), clip=0.5)


def build(task, compute_loss=None):
    settings = {"collate": None, "optimizer": task.optimizer, "autocast": None, "seed": 0, "may_split": True}
    loss = None if compute_loss else task.loss
    return build_model(task.model, loss, task.data, compute_loss=compute_loss, micro_batch=3, **settings)


@pytest.mark.parametrize("name", MODELS)
def test_training_matches_plain_pytorch(name):
    function, layers = MODELS[name]
    model = build(program(function))
    assert len(model) == layers
    assert (model.split_obstacle is None) == (layers == 4)
    assert_matches_plain(lambda: program(function))


@pytest.mark.parametrize(("owner", "layers"), [("head", 4), ("blocks.1", 2), ("stem", 1)])
def test_a_step_counter_may_be_read_outside_its_module(owner, layers):
    def count(module, _):
        module.step += 1

    def make():
        task = program(lambda net, x: plain(net, x) / net.get_submodule(owner).step)
        task.model.get_submodule(owner).register_buffer("step", torch.zeros(()))
        task.model.get_submodule(owner).register_forward_pre_hook(count)
        return task

    assert len(build(make())) == layers
    assert_matches_plain(make)


def computes_statistics(net, x):
    hidden = net.stem(x) + net.offset / net.offset.abs().mean()
    hidden.mean().detach()  # as if for a log
    for block in net.blocks:
        hidden = block(hidden)
    return net.head(hidden)


@pytest.mark.parametrize("frozen", [(), ("offset", "stem", "blocks"), ("offset", "stem", "blocks.1.0.bias")])
def test_the_checks_accept_frozen_parameters_and_statistics_before_the_blocks(frozen, tmp_path):
    def make():
        task = program(computes_statistics)
        for name, parameter in task.model.named_parameters():
            parameter.requires_grad_(not name.startswith(frozen))
        return task

    assert len(build(make())) == 4
    assert_matches_plain(make, out=tmp_path)  # a run directory needs a fingerprint, as a worker does


def run_stages(function, bounds, recompute=False):
    """Returns a micro-batch's loss and gradient, with a separate model for each stage that holds only that stage."""
    leader, stages, value, gradient, chunks = Replica(build(program(function, 0.3))), [], None, None, []
    for first, last in bounds:
        task = program(function, 0.3)
        for tensor in task.model.state_dict().values():
            tensor.normal_()  # a worker's initial state may differ
        stages.append(Replica(build(task)))
        for layer in range(first, last):
            stages[-1].restore(layer, layer_state(leader, layer))
        stages[-1].retain_layers(first, last)
        for parameter, (*_, (owner, _, _)) in enumerate(leader.tied_parameters(first, last)):
            if owner >= last:
                stages[-1].set_borrowed_weights(parameter, leader.tied_weights(parameter))
        value = stages[-1].forward((0, 0, np.arange(5, dtype=np.uint32), 1.0), first, last, value, recompute)
    for stage, (first, last) in reversed(list(zip(stages, bounds, strict=True))):
        own, gradient = stage.backward((0, 0, 1.0), first, last, gradient)
        chunks = [own.flatten().numpy(), *chunks]
    return value, np.concatenate(chunks).tolist()


@pytest.mark.parametrize("name", [name for name in MODELS if MODELS[name][1] > 1])
def test_stages_need_no_other_weights(name):
    function, layers = MODELS[name]
    expected, stages = run_stages(function, [(0, layers)]), [(layer, layer + 1) for layer in range(layers)]
    assert run_stages(function, stages) == expected
    assert run_stages(function, stages, recompute=True) == expected


@pytest.mark.parametrize(("name", "passes"), [("checkpoints blocks", 3), ("transposes between blocks", 2)])
def test_the_blocks_of_a_stage_share_one_pass(name, passes):
    calls, task = [], program(MODELS[name][0])
    model = build(task)
    task.model.register_forward_pre_hook(lambda *_: calls.append(1))
    Replica(model).forward((0, 0, np.arange(5, dtype=np.uint32), 1.0), 0, 4, None, False)
    # The head has a pass of its own, and so has the first block if it holds `offset`, which has no unit.
    assert len(calls) == passes
    assert not model.has_backward_hooks


def test_every_stage_draws_the_same_noise():
    noises = []

    def denoise(net, batch):
        noise = torch.randn(len(batch[0]), 4)
        output = net(batch[0])
        noises.append(noise)
        return F.mse_loss(output, noise)

    def layer_noise(net, x):
        hidden = net.blocks[0](net.stem(x))
        noises.append(torch.randn(len(x), 4))
        return net.head(net.blocks[2](net.blocks[1](hidden))) + noises[-1]

    model = build(program(layer_noise, dropout=0.3), denoise)
    noises.clear()
    Replica(model).forward((0, 0, np.arange(5, dtype=np.uint32), 1.0), 0, 4, None, True)
    # Recomputed layers are not joined. Three of the four draw the inner noise, and only the last finishes the loss.
    assert len(noises) == 4
    assert noises[0].equal(noises[1])
    assert noises[0].equal(noises[2])
    assert not noises[0].equal(noises[3])


def test_cuts_suit_inputs_that_the_first_micro_batch_lacks():
    def with_optional_gate(net, x, gate=None):
        first = net.blocks[0](net.stem(x))
        hidden = net.blocks[2](net.blocks[1](first))
        return net.head(hidden if gate is None else hidden + first * gate)

    def make():
        task = program(lambda net, inputs: with_optional_gate(net, **inputs))
        samples = [({"x": x} if i < 24 else {"x": x, "gate": x[:1]}, y) for i, (x, y) in enumerate(task.data)]
        return replace(task, data=samples, micro_batches=1)

    assert len(build(make())) == 2  # only the cut after the first block remains
    with pytest.warns(UserWarning, match="could not compare"):  # the default collator cannot mix the kinds of samples
        assert_matches_plain(make)


def test_a_malformed_sample_removes_no_cut():
    task = program(plain)
    malformed = [(torch.zeros(2, 2), torch.tensor(0))] * 3
    assert len(build(replace(task, data=[*task.data, *malformed]))) == len(build(task)) == 4


def test_parameters_that_share_memory_cannot_be_loaded(tmp_path):
    def make(start):
        task, flat = program(plain), torch.randn(8, 16)
        task.model.blocks[0][0].weight.data = flat[:, :8]
        task.model.blocks[1][0].weight.data = flat[:, start : start + 8]
        return task

    assert build(make(8)).load_obstacle is None
    assert_matches_plain(partial(make, 4), out=tmp_path)
    with pytest.raises(ValueError, match=r"blocks\.0\.0\.weight and .* share their memory"):
        make(4).train(out=tmp_path, epochs=2)


def test_shared_memory_is_found_for_any_two_views():
    cuts = [0, 2, slice(None), slice(1, None), slice(None, None, 2), slice(1, None, 2)]
    indices, matrix = torch.arange(20).view(4, 5), torch.zeros(4, 5, dtype=torch.bfloat16)
    for views in combinations(product(cuts, repeat=2), 2):
        module = nn.ParameterList(nn.Parameter(matrix[view]) for view in views)
        assert bool(find_shared_memory(module)) == torch.isin(*(indices[view].clone() for view in views)).any(), views


def test_control_flow_that_changes_later_is_an_error():
    def sometimes_shallow(net, x):
        return net.head(net.stem(x)) if len(x) == 1 else plain(net, x)

    with pytest.raises(Exception, match=r"called head at an unexpected point.*split=False"):
        program(sometimes_shallow).train(global_batch=5, micro_batches=4, strict=False)
    assert len(program(sometimes_shallow).train(global_batch=5, micro_batches=4, strict=False, split=False)) == 9


class MultiTask(nn.Module):
    """A trunk with one stem and one head per task. The head of the last task is outside the list."""

    def __init__(self):
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(8, 4) for _ in range(2))
        self.stems = nn.ModuleList(nn.Linear(6, 8) for _ in range(3))
        self.blocks = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        self.last_head = nn.Linear(8, 4)

    def forward(self, x):
        """Takes the task of each sample from its first value."""
        tasks = [(task, rows) for task in range(3) if (rows := x[:, 0] == task).any()]
        hidden = self.blocks(sum(self.stems[task](x) * rows[:, None] for task, rows in tasks)).tanh()
        return sum([*self.heads, self.last_head][task](hidden) * rows[:, None] for task, rows in tasks)


def test_batches_may_choose_among_stems_and_heads():
    def make():
        base = program(plain)
        x, y = torch.randn(36, 6), torch.arange(36) % 4
        x[:, 0] = (1 + torch.arange(36) // 12) % 3
        return replace(base, model=MultiTask(), data=list(zip(x, y, strict=True)))

    assert len(build(make())) == 3
    assert_matches_plain(make)


class Tagged(torch.Tensor):
    """A subclass without behavior of its own."""


class TaggedParameter(nn.Parameter):
    """The same for a parameter."""


def write_to_view(hidden):
    buffer = torch.zeros(hidden.shape)
    buffer[:, :2].copy_(hidden[:, :2])
    return buffer


@pytest.mark.parametrize(
    ("derive", "source"),
    [
        (lambda _, hidden: hidden, "an earlier activation"),
        (lambda _, hidden: hidden > 0, "an earlier activation"),
        (lambda _, hidden: write_to_view(hidden), "an earlier activation"),
        (lambda _, hidden: torch.tensor(hidden.max().item() > 0), "an earlier activation"),
        (lambda _, hidden: hidden.as_subclass(Tagged), "an earlier activation"),
        (lambda _, hidden: torch.zeros(hidden.shape).as_subclass(Tagged).copy_(hidden), "an earlier activation"),
        (lambda net, _: net.stem.weight[:, 0], "the parameter stem.weight"),
        (lambda net, _: net.stem.bias, "the parameter stem.bias"),
        (lambda net, _: net.stem.bias > 0, "the parameter stem.bias"),
    ],
)
def test_a_rare_branch_that_bypasses_a_cut_is_an_error(derive, source):
    def sometimes_bypasses(net, x):
        hidden = net.stem(x)
        extra = derive(net, hidden) if len(x) == 1 else torch.zeros_like(hidden)
        for block in net.blocks:
            hidden = block(hidden)
        return net.head(hidden + extra.float().nan_to_num())

    model = build(program(sometimes_bypasses))
    model.objective.model.stem.weight.__class__ = TaggedParameter
    assert len(model) == 4
    with pytest.raises(RuntimeError, match=f"needed {source} for .*split=False"):
        Replica(model).forward((0, 0, np.arange(1, dtype=np.uint32), 1.0), 0, 4, None, False)
    assert {type(parameter) for parameter in model.objective.parameters()} == {nn.Parameter, TaggedParameter}


@pytest.mark.parametrize("select", [lambda mask: mask, lambda mask: mask[:, :2]])
def test_a_rare_change_of_a_shared_argument_is_an_error(select):
    class Block(nn.Linear):
        def forward(self, hidden, mask):
            hidden.relu_()  # this change is harmless, because the caller does not use the tensor again
            return super().forward(hidden) * (mask.mul_(0.5) if len(mask) == 1 else mask).sum(1, keepdim=True)

    def masked(net, x):
        mask = x.abs()
        return net.head(chain(net, x, lambda block, hidden: block(hidden, select(mask))))

    task = program(masked)
    task.model.blocks = nn.ModuleList(Block(8, 8) for _ in range(3))
    model = build(task)
    assert len(model) == 4
    with pytest.raises(RuntimeError, match=r"needed an earlier activation .*split=False"):
        Replica(model).forward((0, 0, np.arange(1, dtype=np.uint32), 1.0), 0, 4, None, False)


class Signaling(nn.Linear):
    """A block that scales its output by the size of a shared object, and changes that object for a single sample."""

    def forward(self, hidden, shared, change, size):
        """Applies both functions."""
        scale = size(shared)
        if len(hidden) == 1:
            change(shared, hidden)
        return super().forward(hidden) * (1 + scale)


@dataclass(slots=True)
class Slotted:
    """A helper without a `__dict__`."""

    n: int


def loss_with_signals(make, change, size):
    """Returns the loss of one sample if each block has its own pass, and in plain PyTorch."""

    def signals(net, x):
        shared = make()
        return net.head(chain(net, x, lambda block, hidden: block(hidden, shared, change, size=size)))

    task = program(signals)
    task.model.blocks = nn.ModuleList(Signaling(8, 8) for _ in range(3))
    (inputs, target), model = task.data[:1], build(task)
    assert len(model) == 4
    found = Replica(model).forward((0, 0, np.arange(1, dtype=np.uint32), 1.0), 0, 4, None, True)
    return found, task.loss(task.model(inputs), target).item()


@pytest.mark.parametrize(
    ("make", "change", "size"),
    [
        (dict, lambda shared, _: shared.update(flag=np.True_), len),
        (lambda: dict.fromkeys("abc"), lambda shared, _: shared.popitem(), len),
        (lambda: {"seen": []}, lambda shared, hidden: shared["seen"].append(hidden), lambda it: len(it["seen"])),
        (lambda: [1, 2, 3], lambda shared, _: shared.pop(0), sum),
        (set, lambda shared, _: shared.add(len(shared)), len),
        (lambda: SimpleNamespace(n=0), lambda shared, _: setattr(shared, "n", shared.n + 1), lambda it: it.n),
        (lambda: [Slotted(0)], lambda shared, _: setattr(shared[0], "n", 2), lambda it: it[0].n),
        (list, lambda shared, _: shared.append(np.float32(0.5)), lambda it: float(sum(it))),
        (lambda: np.zeros(2), lambda shared, _: shared.fill(1), lambda it: float(it[0])),
    ],
)
def test_a_rare_change_of_a_python_argument_reaches_later_stages(make, change, size):
    found, expected = loss_with_signals(make, change, size)
    assert found == pytest.approx(expected)


def test_a_tensor_that_is_rarely_passed_in_a_python_argument_is_an_error():
    with pytest.raises(RuntimeError, match=r"needed an earlier activation .*split=False"):
        loss_with_signals(dict, lambda shared, hidden: shared.update(last=hidden), lambda it: it.get("last", 0))


@pytest.mark.parametrize("value", [IntEnum("Mode", "FAST").FAST, object()])
def test_an_object_that_is_rarely_passed_in_a_python_argument_is_an_error(value):
    with pytest.raises(RuntimeError, match=r"stored an object in an argument of blocks\.0 .*split=False"):
        loss_with_signals(list, lambda shared, _: shared.append(value), len)


def test_changes_of_an_argument_that_outlives_the_pass_are_not_repeated():
    log = []
    loss_with_signals(lambda: log, lambda shared, _: shared.append(0), lambda _: 0)
    assert len(log) == 2 * 3


@pytest.mark.parametrize("draw", [lambda: torch.rand(()), np.random.uniform])
@pytest.mark.parametrize("dropped", [[0], [2], [0, 1, 2]])
def test_blocks_that_are_skipped_at_random_prevent_splitting(draw, dropped):
    def layer_drop(rate):
        def run(net, block, hidden):
            return hidden if list(net.blocks).index(block) in dropped and draw() < rate else block(hidden)

        return program(lambda net, x: net.head(chain(net, x, partial(run, net))))

    assert len(build(layer_drop(0.0))) == 4
    for rate in [0.2, 0.8]:
        assert "at random" in build(layer_drop(rate)).split_obstacle


def test_a_batch_that_cannot_be_sent_prevents_splitting():
    def compute_loss(net, batch):
        return net(torch.from_numpy(batch)).square().mean()

    settings = {"loss": None, "data": np.ones((20, 6), np.float32), "collate": np.stack, "compute_loss": compute_loss}
    with pytest.warns(UserWarning, match="data-parallel, because a ndarray cannot be sent"):
        assert len(program(plain).train(stages=2, **settings)) == 2


def test_a_callback_can_stop_training():
    task = program(plain)
    assert len(task.train(epochs=5, callbacks=[lambda progress: progress.step == 2])) == 3


def test_a_stopped_run_validates_its_final_weights():
    task = classifier()
    inputs, targets = task.data.tensors
    settings = {"validation": task.data, "callbacks": [lambda _: True], "global_batch": 4}
    result = spot.train(list(task.model), task.loss, task.data, **settings)
    assert result.validation_losses == pytest.approx({2: task.loss(task.model(inputs), targets).item()})


def test_a_list_of_layers_takes_collate_and_validation():
    task = classifier()
    inputs, targets = task.data.tensors

    def collate(samples):
        return 2 * torch.stack([x for x, _ in samples]), torch.stack([y for _, y in samples])

    result = spot.train(list(task.model), task.loss, task.data, collate=collate, validation=task.data, global_batch=20)
    assert result.validation_losses == pytest.approx({3: task.loss(task.model(2 * inputs), targets).item()})


def test_an_optimizer_updates_only_its_parameters():
    task = program(plain)
    before = {name: weight.clone() for name, weight in task.model.named_parameters()}
    task.train(optimizer=torch.optim.Adagrad(task.model.blocks[1].parameters()))
    changed = [name for name, weight in task.model.named_parameters() if not weight.equal(before[name])]
    assert changed == ["blocks.1.0.weight", "blocks.1.0.bias"]


@pytest.mark.parametrize("exact", [True, False])
def test_exact_requests_deterministic_kernels_when_cuda_is_in_use(monkeypatch, exact):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda: None)
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":16:8")
    seen, is_enabled = [], torch.are_deterministic_algorithms_enabled
    classifier().train(steps=1, exact=exact, callbacks=[lambda _: seen.append(is_enabled())])
    assert (seen, is_enabled()) == ([exact], False)


def scheduled(model, kind=torch.optim.lr_scheduler.LinearLR):
    return kind(torch.optim.SGD(model.parameters(), lr=0.1))


MISTAKES = {
    "returned no scalar loss": lambda model: {"loss": None, "data": torch.randn(20, 6)},
    "needs samples that are pairs": lambda model: {"data": [{"x": torch.randn(6)}] * 20},
    "not both": lambda model: {"compute_loss": print},
    "a list of layers needs `loss`": lambda model: {"model": [model], "loss": None},
    "autocast must be torch.bfloat16": lambda model: {"autocast": torch.float16},
    "pass it as schedule=": lambda model: {"optimizer": scheduled(model).optimizer},
    "belongs to another optimizer": lambda model: {"schedule": scheduled(model)},
    "ReduceLROnPlateau": lambda model: {"schedule": scheduled(model, torch.optim.lr_scheduler.ReduceLROnPlateau)},
    "got EarlyStopping": lambda model: {"callbacks": [dunlin.EarlyStopping()]},
    "pass validation=": lambda model: {"validate_every": 2},
}


@pytest.mark.parametrize("message", MISTAKES)
def test_mistakes_are_explained(message):
    task = program(plain)
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        task.train(**MISTAKES[message](task.model))
