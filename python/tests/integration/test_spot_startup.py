"""The startup checks reject what would train differently from plain PyTorch, and nothing else."""

import itertools
import random
from copy import deepcopy
from dataclasses import replace
from functools import partial

import dunlin.spot
import pytest
import torch
from dunlin._spot.model import Model
from dunlin._spot.startup import prepare
from optimizer_support import ScheduleFreeSgd
from spot_support import Program, assert_matches_plain, classifier
from torch import nn
from torch.ao.quantization import FakeQuantize
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate


class Apply(nn.Module):
    """A function of the input and of some submodules."""

    def __init__(self, function, *modules):
        super().__init__()
        self.function, self.parts = function, nn.ModuleList(modules)

    def forward(self, x):
        """Calls the function."""
        return self.function(x, *self.parts)


def whole_model_optimizer():
    program = classifier()
    return replace(program, optimizer=lambda _: torch.optim.SGD(program.model.parameters(), lr=0.1))


def clipping_optimizer(parameters, limit=0.01):
    def clip(*_):
        nn.utils.clip_grad_norm_(parameters, limit)

    optimizer = torch.optim.SGD(parameters, lr=0.1)
    optimizer.register_step_pre_hook(clip)
    return optimizer


def custom_forward():
    class Doubled(nn.Sequential):
        def forward(self, x):
            return 2 * super().forward(x)

    return replace(classifier(), model=Doubled(*classifier().model))


def root_with_penalty():
    program = classifier()
    weight = program.model[0].weight
    return replace(program, loss=lambda x, y: F.cross_entropy(x, y).sqrt() + 1e-6 * weight.square().sum())


def balanced_router():
    """Returns a program whose last layer computes a small auxiliary loss from batch statistics."""
    program = classifier(loss=lambda output, y: F.cross_entropy(output[0], y) + 0.01 * output[1])
    program.model.append(Apply(lambda x: (x, 4 * x.softmax(1).mean(0).square().sum())))
    return program


class PrivateMomentum(torch.optim.SGD):
    """SGD with momentum that is not in `state`."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.1)
        self.velocities = {}

    def step(self):
        """Updates the parameters."""
        for weight in self.param_groups[0]["params"]:
            weight.grad = self.velocities[weight] = 0.9 * self.velocities.get(weight, 0) + weight.grad
        super().step()


def private_momentum_instance():
    program = classifier()
    return replace(program, optimizer=PrivateMomentum(program.model.parameters()))


class LateNormalization(torch.optim.SGD):
    """SGD that tracks the norm of all gradients, and divides by it after `delay` steps."""

    def __init__(self, parameters, delay):
        super().__init__(parameters, lr=0.1)
        self.delay = delay

    def step(self):
        """Updates the parameters."""
        group, self.delay = self.param_groups[0], self.delay - 1
        group["norm"] = sum(weight.grad.norm().item() for weight in group["params"])
        for weight in group["params"] if self.delay < 0 else []:
            weight.grad /= group["norm"]
        super().step()


def replaced_parameter():
    def forward(x, layer):
        layer.bias = nn.Parameter(0.9 * layer.bias + 0.1 * x.mean(0))
        return layer(x)

    torch.manual_seed(0)
    return classifier(Apply(forward, nn.Linear(8, 8)), micro_batches=1)


def clamped_in_backward():
    def clamp(weight):
        weight.grad.clamp_(-1e-3, 1e-3)

    torch.manual_seed(0)
    layer = nn.Linear(8, 8)
    layer.weight.register_post_accumulate_grad_hook(clamp)
    return classifier(layer)


STRAY = nn.Parameter(torch.ones(()))
REJECTED = {
    "if it uses parameters directly": root_with_penalty,
    "layer 3, Apply, combines the samples": balanced_router,
    "differently when it is created per layer": lambda: classifier(optimizer=partial(clipping_optimizer, limit=50)),
    "the loss uses a parameter": lambda: classifier(loss=lambda x, y: F.cross_entropy(x * STRAY, y)),
    "the loss must return a scalar": lambda: classifier(loss=nn.CrossEntropyLoss(reduction="none")),
    "layer 1, Apply, uses a parameter": lambda: classifier(Apply(lambda x: x * STRAY)),
    "layer 2, Apply, combines the samples": lambda: classifier(nn.Dropout(), Apply(lambda x: x - x.mean(0))),
    "use Parameter.register_hook": clamped_in_backward,
    "torch.complex64 parameter weight": lambda: classifier(nn.Linear(8, 8, dtype=torch.complex64)),
    "layer 1, FakeQuantize": lambda: classifier(FakeQuantize()),
    "running_mean gets a different value": lambda: classifier(*[nn.BatchNorm1d(8)] * 2),
    "optimizer created for layer 0": whole_model_optimizer,
    "the optimizer updates layer 0": lambda: classifier(optimizer=clipping_optimizer),
    "state that its state_dict omits": lambda: classifier(optimizer=PrivateMomentum),
    "keep that in optimizer.state": private_momentum_instance,
    "data-parallel with split=False": lambda: classifier(optimizer=partial(LateNormalization, delay=20)),
    r"optimizer.eval\(\) swaps in": lambda: classifier(optimizer=ScheduleFreeSgd),
    "LBFGS needs a closure": lambda: classifier(optimizer=torch.optim.LBFGS),
    "Doubled whose own forward": custom_forward,
    "replaces the parameter bias of Linear": replaced_parameter,
}


@pytest.mark.parametrize("message", REJECTED)
def test_rejected_programs_leave_the_model_unchanged(message):
    program = REJECTED[message]()
    with pytest.raises(ValueError, match=message):
        program.train()
    torch.testing.assert_close(program.model.state_dict(), REJECTED[message]().model.state_dict(), rtol=0, atol=0)


def test_an_optimizer_may_log_a_statistic_of_all_gradients():
    assert_matches_plain(lambda: classifier(optimizer=partial(LateNormalization, delay=10**9)))


def test_collate_may_need_pairs_of_samples():
    def collate(samples):
        assert len(samples) % 2 == 0
        return default_collate(samples)

    def train(**options):
        torch.manual_seed(0)
        model, data = nn.Linear(3, 1), list(zip(torch.randn(16, 3), torch.randn(16, 1), strict=True))
        return dunlin.spot.train(model, F.mse_loss, data, global_batch=8, micro_batches=2, **options).losses

    with pytest.warns(UserWarning, match="could not compare"):
        assert train(collate=collate) == train()


@pytest.mark.filterwarnings("error:could not compare")
def test_collate_may_change_its_samples():
    def collate(samples):
        for sample in samples:
            sample["x"] /= 2
            sample["y"].append(0)
        return torch.stack([sample.pop("x") for sample in samples]), torch.tensor([sum(s["y"][-2:]) for s in samples])

    expected, found = (classifier(loss=nn.CrossEntropyLoss(reduction="sum")) for _ in range(2))
    found.data = [{"x": 2 * x, "y": [int(y)]} for x, y in found.data]
    torch.testing.assert_close(found.train(collate=collate), expected.train_plain(), rtol=1e-5, atol=1e-5)


def autocast(x, layer):
    with torch.autocast("cpu", torch.bfloat16):
        return layer(x).float()


def on_sequence(layer):
    return nn.Sequential(nn.Unflatten(1, (2, 4)), layer, nn.Flatten())


def noisy_block():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(inplace=True), nn.Dropout())


ACCEPTED = {
    "dropout and batch norm": noisy_block,
    "batch norm without running statistics": lambda: nn.BatchNorm1d(8, track_running_stats=False),
    "instance norm": lambda: on_sequence(nn.InstanceNorm1d(2, track_running_stats=True)),
    "functional dropout": lambda: Apply(F.dropout),
    "reparameterization": lambda: Apply(lambda x: x + x.exp() * torch.randn_like(x)),
    "stochastic depth": lambda: Apply(lambda x: x + x * x.new_empty(len(x), 1).bernoulli_(0.5)),
    "layer drop": lambda: Apply(lambda x, layer: layer(x) if random.random() < 0.5 else x, nn.Linear(8, 8)),
    "transformer": lambda: on_sequence(nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)),
    "attention": lambda: on_sequence(Apply(lambda x: F.scaled_dot_product_attention(x, x, x, dropout_p=0.2))),
    "lstm": lambda: on_sequence(Apply(lambda x, rnn: rnn(x)[0], nn.LSTM(4, 4, 2, dropout=0.3, batch_first=True))),
    "checkpointing": lambda: Apply(lambda x, block: checkpoint(block, x, use_reentrant=True), noisy_block()),
    "autocast": lambda: Apply(autocast, nn.Linear(8, 8)),
}


@pytest.mark.filterwarnings("error:could not compare")
@pytest.mark.parametrize("name", ACCEPTED)
def test_correct_programs_are_accepted(name):
    torch.manual_seed(0)
    program = classifier(ACCEPTED[name]())
    assert len(program.train()) == 4
    assert all(module.training for module in program.model.modules())


@pytest.mark.parametrize("function", [lambda x: x.view(3, 8), F.gumbel_softmax])
def test_an_impossible_comparison_is_a_warning(function):
    with pytest.warns(UserWarning, match="could not compare"):
        classifier(Apply(function), micro_batches=4).train(steps=2)


def test_a_difference_is_a_warning_without_strict():
    with pytest.warns(UserWarning, match="would differ from plain PyTorch"):
        assert len(REJECTED["layer 3, Apply, combines the samples"]().train(strict=False)) == 4


def test_batch_normalization_per_micro_batch_is_a_warning():
    with pytest.warns(UserWarning, match="layer 1, BatchNorm1d, computes batch normalization statistics per micro"):
        classifier(nn.BatchNorm1d(8)).train(steps=1)


def test_batch_normalization_outside_the_standard_layers_is_a_warning():
    normalize = partial(F.batch_norm, running_mean=None, running_var=None, training=True)
    with pytest.warns(UserWarning, match="layer 1, Apply, computes batch normalization statistics"):
        classifier(Apply(normalize)).train(steps=1)
    with pytest.warns(UserWarning, match="the loss computes batch normalization statistics"):
        classifier(loss=lambda x, y: F.cross_entropy(normalize(x), y)).train(steps=1)


def test_rounding_in_the_bias_gradient_of_large_images_is_not_a_difference():
    def make():
        model = nn.Sequential(nn.Conv2d(3, 4, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten())
        data = torch.utils.data.TensorDataset(torch.randn(64, 3, 128, 128), torch.arange(64) % 4)
        return Program(model, nn.CrossEntropyLoss(), data, global_batch=32, micro_batches=8)

    assert_matches_plain(make, state_rtol=1e-3)


def test_rounding_in_the_embedding_gradient_of_long_sequences_is_not_a_difference():
    def make():
        model = nn.Sequential(nn.Embedding(4, 8), nn.LayerNorm(8), nn.Linear(8, 2))
        data = torch.utils.data.TensorDataset(torch.randint(4, (16, 4096)), (torch.rand(16, 4096) < 0.05).long())
        return Program(model, lambda x, y: F.cross_entropy(x.flatten(0, 1), y.flatten()), data, global_batch=8)

    assert_matches_plain(make, loss_atol=1e-4, state_rtol=1e-2)


def test_a_loss_that_combines_samples_only_in_large_batches_is_exact_or_rejected():
    def make(hardest, wrap=lambda layer: layer):
        def loss(output, target):
            return (output - target).square().flatten().topk(min(hardest, len(target))).values.mean()

        data = torch.utils.data.TensorDataset(torch.randn(2048, 6), torch.randn(2048, 1))
        return Program(wrap(nn.Linear(6, 1)), loss, data, global_batch=1024, micro_batches=4)

    assert_matches_plain(lambda: make(1024))
    assert_matches_plain(lambda: make(600, nn.Sequential))
    with pytest.raises(ValueError, match="cannot be a function of the whole batch"):
        make(600).train()


@pytest.mark.filterwarnings("error:could not compare")
def test_the_comparison_does_not_pass_a_huge_batch_through_frozen_layers():
    class Wide(nn.Module):
        def forward(self, x):
            assert len(x) <= 256, "out of memory"
            return x[..., None].expand(-1, -1, 2**14)[..., 0]

    data = torch.utils.data.TensorDataset(torch.randn(1024, 6), torch.randn(1024, 1))
    program = Program(nn.Sequential(Wide(), nn.Linear(6, 1)), F.mse_loss, data, global_batch=1024, micro_batches=16)
    assert len(program.train()) == 1


def test_rounding_in_an_ill_conditioned_model_is_not_a_difference():
    # The offset cancels, but rounds the activations differently for each batch size.
    layer = Apply(lambda x: ((x + 1e3 + len(x) / 7) - (1e3 + len(x) / 7)).relu())
    assert len(classifier(layer).train()) == 4


def test_a_function_of_the_batch_needs_exact_true():
    with pytest.raises(ValueError, match=r"whole batch.*with exact=False"):
        classifier(loss=lambda x, y: F.cross_entropy(x, y).sqrt()).train(exact=False)


def test_a_function_of_the_batch_in_an_ordinary_model_is_not_blamed_on_its_layers():
    with pytest.raises(ValueError, match=r"cannot be a function of the whole batch.*micro_batches=1\. Pass strict"):
        classifier(loss=lambda x, y: F.cross_entropy(x, y).sqrt()).train(split=False)


def test_unfreezing_a_parameter_during_training_is_an_error():
    program = classifier()
    program.model[0].requires_grad_(False)
    program.schedule = lambda _: program.model[0].requires_grad_(True) and 1
    with pytest.raises(ValueError, match="parameter weight of layer 0, Linear, was frozen"):
        program.train()


def test_an_optimizer_that_wraps_another_must_be_created_per_layer():
    def wrapped(parameters):
        inner = torch.optim.SGD(parameters, lr=0.1)
        outer = torch.optim.SGD(inner.param_groups, lr=0.1)
        outer.inner = inner
        outer.register_step_post_hook(lambda optimizer, *_: optimizer.inner.step())
        return outer

    program = classifier()
    with pytest.raises(TypeError, match=r"SGD wraps another.*pass a function"):
        program.train(optimizer=wrapped(program.model.parameters()))
    assert_matches_plain(lambda: classifier(optimizer=wrapped))


def test_an_error_in_the_scheduler_names_it():
    program = classifier()
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=2)
    with pytest.raises(ValueError, match="the scheduler OneCycleLR failed after step 3"):
        program.train(optimizer=optimizer, schedule=scheduler)


def test_a_nondeterministic_layer_needs_exact_false():
    calls = itertools.count()
    program = classifier(Apply(lambda x: x + next(calls) / 20))
    with pytest.raises(ValueError, match="layer 1, Apply, gives different results"):
        program.train()
    with pytest.warns(UserWarning, match="could not compare"):
        program.train(exact=False)


def prepare_distributed(program, stages):
    model = Model(program.model, program.loss, program.data, program.optimizer, 0, is_distributed=True)
    return prepare(model, [], micro_batch=3, lanes=4, stages=stages, exact=True, strict=True, has_copy=True)


@pytest.mark.parametrize(
    "read",
    [
        lambda layer: layer.weight,
        lambda layer: layer.weight.data,
        lambda layer: layer.last,
        lambda layer: torch.ones_like(layer.last),
        lambda layer: torch.tensor(float(bool(layer.is_finite))),
    ],
)
def test_using_another_layers_tensors_needs_one_stage(read):
    program = classifier()
    program.model[0].register_forward_hook(
        lambda layer, _, output: vars(layer).update(last=output, is_finite=output.isfinite().all())
    )
    program.loss = lambda x, y: F.cross_entropy(x, y) + read(program.model[0]).square().mean()
    with pytest.raises(ValueError, match="the loss uses a tensor of layer 0"):
        prepare_distributed(program, 2)
    with pytest.warns(UserWarning, match="stages=1"):
        assert prepare_distributed(program, None).stages == 1


def test_modifying_parameters_in_the_forward_pass_needs_one_process():
    def clamped(x, layer):
        layer.weight.data.clamp_(-0.1, 0.1)
        return layer(x)

    renormalized = Apply(lambda x, table: table(x.argmax(1)), nn.Embedding(8, 8, max_norm=100.0))
    for layer in [Apply(clamped, nn.Linear(8, 8)), renormalized]:
        with pytest.raises(ValueError, match="layer 1, Apply, modifies its"):
            prepare_distributed(classifier(layer), None)


@pytest.mark.parametrize("write", [lambda x: x.data.clamp_(max=9), lambda x: setattr(x, "data", x.data.clamp(max=9))])
def test_a_constraint_that_has_no_effect_yet_is_a_warning_with_workers(write):
    def forward(x, layer):
        write(layer.bias)
        return layer(x)

    with pytest.warns(UserWarning, match=r"writes to the parameter layers\[1\].parts.0.bias"):
        prepare_distributed(classifier(Apply(forward, nn.Linear(8, 8))), None)


def with_moving_average(momentum=0.9):
    def forward(x, student, teacher):
        teacher.weight.data.lerp_(student.weight.data, 1 - momentum)
        return student(x) + teacher(x)

    student = nn.Linear(8, 8)
    return classifier(Apply(forward, student, deepcopy(student).requires_grad_(False)))


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_moving_average_in_parameters_needs_one_pass_per_step():
    with pytest.raises(ValueError, match=r"updates the parameter layers\[1\].parts.1.weight.*several passes"):
        with_moving_average(0.9999).train()
    with pytest.raises(ValueError, match="moving average, so workers would diverge"):
        prepare_distributed(with_moving_average(), None)
    assert_matches_plain(with_moving_average, micro_batches=1)


def test_one_process_may_constrain_parameters_in_the_forward_pass():
    def normalized(x, layer):
        layer.weight.data = F.normalize(layer.weight.data)
        return layer(x)

    assert_matches_plain(lambda: classifier(Apply(normalized, nn.Linear(8, 8))))


def test_an_unsuitable_validation_set_fails_before_training():
    program, steps = classifier(), []
    validation = [(torch.zeros(5), 0)]
    with pytest.raises(RuntimeError, match="first batch of the validation set"):
        dunlin.spot.train(
            program.model,
            program.loss,
            program.data,
            validation=validation,
            global_batch=8,
            callbacks=[steps.append],
        )
    assert steps == []


def test_an_optimizer_from_before_the_layers_were_replaced_is_an_error():
    program = classifier()
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    program.model.requires_grad_(False)
    program.model[-1] = nn.Linear(8, 4)
    with pytest.raises(ValueError, match="none of the model's trainable parameters"):
        dunlin.spot.train(program.model, program.loss, program.data, optimizer=optimizer)


def test_a_nan_loss_is_reported_without_another_error(capfd):
    program, optimizer = classifier(), dunlin.spot.SGD(lr=float("inf"))
    with pytest.raises(RuntimeError, match="is NaN"):
        dunlin.spot.train(program.model, program.loss, program.data, optimizer=optimizer, steps=2, verbose=True)
    assert "step 2 of 2 · loss nan" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("dtype", "eps", "warns"),
    [(torch.float16, 1e-7, True), (torch.float16, 1e-4, False), (torch.bfloat16, 1e-8, False)],
)
def test_an_epsilon_that_is_too_small_for_float16_gives_a_warning(dtype, eps, warns, recwarn):
    program = classifier(optimizer=dunlin.spot.AdamW(eps=eps))
    program.model.to(dtype)
    program.data = [(inputs.to(dtype), target) for inputs, target in program.data]
    program.train(steps=1)
    assert any("eps is too small" in str(warning.message) for warning in recwarn) == warns


LISTS, TENSORS = [{"ids": [1, 2, 3] * 200}] * 8, [{"ids": torch.tensor([1, 2, 3])}] * 8


@pytest.mark.parametrize(
    ("dataset", "validation", "message"),
    [
        (LISTS, None, "the samples hold 'ids' as a list, so pass `collate`"),
        (TENSORS, LISTS, "validation set failed.*the samples hold 'ids' as a list"),
        ([{"ids": [1] * length} for length in range(1, 9)], None, "pass a `collate` that pads them"),
    ],
)
def test_samples_that_need_a_collate_function_are_explained(dataset, validation, message):
    options = {"dataset": dataset, "validation": validation, "global_batch": 8, "micro_batches": 2}
    with pytest.raises(RuntimeError, match=message) as raised:
        dunlin.spot.train(nn.Embedding(4, 2), compute_loss=lambda model, batch: model(batch["ids"]).mean(), **options)
    assert len(str(raised.value)) < 500
