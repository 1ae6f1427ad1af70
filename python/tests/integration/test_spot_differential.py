"""`spot.train` gives the losses and the model that plain PyTorch gives on the same global batches."""

import sys
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import spot_programs
import torch
from dunlin import spot
from spot_programs import BATCH_LOSSES, LOSSES, Masked, as_dict, random_program
from spot_support import Program, assert_matches_plain, classifier, launch, ledger
from torch import nn
from torch.ao import quantization
from torch.nn import functional as F
from torch.utils.data import TensorDataset

pytestmark = pytest.mark.filterwarnings("error:could not compare")


@pytest.mark.parametrize("seed", range(25))
def test_random_feature_combinations(seed):
    assert_matches_plain(lambda: random_program(seed))


@pytest.mark.parametrize(("seed", "loss"), list(enumerate(LOSSES | BATCH_LOSSES, 100)))
def test_losses_are_normalized_over_the_global_batch(seed, loss):
    assert_matches_plain(lambda: random_program(seed, loss))


@pytest.mark.parametrize(("seed", "loss", "stages"), [(1, "two_heads", 1), (3, "contrastive", 2)])
def test_workers_are_bitwise_identical_to_one_process(seed, loss, stages, tmp_path):
    # Data-parallel replicas run in real interpreters, each with its own hash seed and memory layout.
    python = sys.executable if stages == 1 else None
    launch(spot_programs.__file__, seed, loss, stages, tmp_path, workers=2, python=python)
    program = random_program(seed, loss)
    expected = [program.train(), program.model.state_dict()]
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), expected, rtol=0, atol=0)
    assert ledger(tmp_path, "layout")[-1]["stages"] == stages
    assert not ledger(tmp_path, "gone")


@pytest.mark.parametrize("loss", ["ignore_index", "weighted", "selected", "masked_sum", "python_count"])
def test_a_single_denominator_needs_no_second_attempt(loss):
    def samples_processed(epochs):
        program, sizes = random_program(0, loss), []
        program.model[-1].register_forward_hook(lambda _layer, _input, logits: sizes.append(len(logits)))
        program.train(epochs=epochs)
        return sum(sizes)

    assert samples_processed(2) - samples_processed(1) == len(random_program(0, loss).data)


def per_sample(x, y):
    return F.cross_entropy(x, y, reduction="none")


RARE_PADDING = {
    "reciprocal": lambda x, y: per_sample(x, y).sum() * (y >= 0).sum().float().reciprocal(),
    "python_count": lambda x, y: per_sample(x, y).sum() / sum(1 for label in y if label >= 0),
    "keepdim": lambda x, y: (per_sample(x, y).sum(0, keepdim=True) / (y >= 0).sum(0, keepdim=True)).squeeze(),
    "branches": lambda x, y: per_sample(x, y)[y >= 0].mean() if (y < 0).any() else F.cross_entropy(x, y),
}


@pytest.mark.parametrize("loss", RARE_PADDING)
def test_padding_that_the_startup_comparison_does_not_see(loss):
    class PaddedLater(list):
        is_training = False

        def __getitem__(self, index):
            x, y = super().__getitem__(index)
            return x, torch.tensor(-100) if self.is_training and index >= 12 and index % 5 == 0 else y

    def make():
        data = PaddedLater(classifier().data)

        def schedule(_step):
            data.is_training = True
            return 1

        return replace(classifier(loss=RARE_PADDING[loss], schedule=schedule), data=data)

    assert_matches_plain(make)


def test_the_leader_does_not_evaluate_a_loss_that_depends_on_the_last_forward_pass():
    def make():
        program, state = classifier(), {"step": 0}
        program.model[0].register_forward_pre_hook(lambda _, inputs: state.update(mean=inputs[0].mean().item()))
        return replace(
            program,
            loss=lambda x, y: F.cross_entropy(x, y) + min(state["step"], 1) * state["mean"],
            schedule=lambda step: state.update(step=step) or 1,
        )

    # The schedules run at different times in the first two steps.
    torch.testing.assert_close(make().train()[2:], make().train_plain()[2:], rtol=1e-5, atol=1e-5)


def test_parameter_hooks_receive_the_gradient_of_the_global_batch():
    def make():
        program = classifier(loss=nn.CrossEntropyLoss(ignore_index=0), clip=0.2)
        for parameter in program.model.parameters():
            parameter.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
        return program

    assert_matches_plain(make)


def test_parameter_groups_chosen_by_identity_include_tied_weights():
    def make():
        program = classifier(nn.Linear(8, 8), nn.Linear(8, 8))
        shared = program.model[2].weight = program.model[1].weight

        def optimizer(parameters):
            groups = [{"params": [parameter], "weight_decay": 0.1 * (parameter is shared)} for parameter in parameters]
            return torch.optim.AdamW(groups, lr=0.01, eps=1e-3)

        return replace(program, optimizer=optimizer)

    assert_matches_plain(make)


@pytest.mark.parametrize("optimizer", [torch.optim.SparseAdam, torch.optim.Adagrad])
def test_sparse_optimizers(optimizer):
    def make():
        data = TensorDataset(torch.randint(50, (48, 2)), torch.randint(4, (48,)))
        model = nn.Sequential(nn.EmbeddingBag(50, 4, sparse=True))
        return Program(model, nn.CrossEntropyLoss(ignore_index=0), data, lambda params: optimizer(params, lr=0.1))

    assert_matches_plain(make)


class RunningScale(nn.Module):
    """A layer whose backward pass reads a buffer that its forward pass has updated."""

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.ones(8))

    def forward(self, x):
        """Divides by the running mean of the magnitude."""
        return x / self.scale.lerp_(x.detach().abs().mean(0), 0.5)


def per_channel_quantized():
    return torch.ao.nn.qat.Linear(8, 8, qconfig=quantization.get_default_qat_qconfig(version=0))


@pytest.mark.parametrize(
    "layer", [quantization.FakeQuantize, per_channel_quantized, RunningScale, lambda: nn.BatchNorm1d(8)]
)
def test_buffers_with_one_micro_batch(layer):
    assert_matches_plain(lambda: classifier(layer(), micro_batches=1, clip=0.1))


def test_spectral_norm():
    assert_matches_plain(lambda: classifier(nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))))


def test_startup_checks_do_not_consume_a_data_dependent_initialization():
    class Centered(nn.Linear):
        initialized = False

        def forward(self, x):
            if not self.initialized:
                self.bias.data -= super().forward(x).detach().mean(0)
                self.initialized = True
            return super().forward(x)

    assert_matches_plain(lambda: classifier(Centered(8, 8), micro_batches=1))


def test_a_loss_that_the_last_layer_computes():
    class Head(nn.Linear):
        def forward(self, batch):
            return {"loss": F.cross_entropy(super().forward(batch["x"]), batch["labels"], ignore_index=0)}

    data = [({"x": x, "labels": y}, y) for x, y in classifier().data]
    assert_matches_plain(lambda: Program(nn.Sequential(Head(6, 4)), lambda output, _: output["loss"], data))


def test_weight_penalty_in_the_loss():
    def make():
        program = classifier()
        weights = list(program.model.parameters())
        return replace(program, loss=lambda x, y: F.cross_entropy(x, y) + 0.05 * sum(w.square().sum() for w in weights))

    assert_matches_plain(make)


def test_a_tensor_dataset_subclass_receives_single_indices():
    class Mirrored(TensorDataset):
        def __getitem__(self, index):
            x, y = super().__getitem__(index)
            return x.flip(0), y

    assert_matches_plain(lambda: replace(classifier(), data=Mirrored(*classifier().data.tensors)))


@pytest.mark.parametrize("wrap", [Masked, as_dict, lambda *pair: pair])
def test_inputs_are_unpacked_for_a_layer_with_several_arguments(wrap):
    class Add(nn.Module):
        def forward(self, values, mask=0):
            return values + mask

    expected, found = classifier(), classifier()
    data = [(wrap(x / 2, x / 2), Masked(y, y)) for x, y in found.data]
    spot.train(
        [Add(), *found.model],
        lambda x, y: F.cross_entropy(x, y.values),
        data,
        optimizer=found.optimizer,
        global_batch=12,
        shuffle=False,
    )
    expected.train_plain()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_a_module_dict_is_an_ordinary_model():
    class Named(nn.ModuleDict):
        def forward(self, x):
            return 2 * self["body"](x)

    assert_matches_plain(lambda: replace(classifier(), model=Named({"body": classifier().model})))


@pytest.mark.parametrize(
    ("result", "stops"),
    [
        (True, True),
        (np.True_, True),
        (torch.tensor(True), True),
        (torch.tensor(False), False),
        (17, False),
        ([None], False),
    ],
)
def test_only_a_true_boolean_from_a_callback_stops_training(result, stops, capfd):
    assert (len(classifier().train(steps=9, callbacks=[lambda _: result])) < 9) == stops
    assert capfd.readouterr().err.count("callbacks[0] returned True") == stops


class ScaledSgd(torch.optim.Optimizer):
    """SGD with a rate for each parameter, which it may divide by the norm of the group's first parameter."""

    def __init__(self, parameters, reads_first):
        rates = [0.1 * (1 + position) for position in range(len(parameters))]
        self.shared = (0.9,) * len(parameters)
        defaults = {"lr": 1.0, "reads_first": reads_first, "rates": (), "decays": self.shared}
        super().__init__([{"params": parameters, "rates": rates, "betas": self.shared}], defaults)

    @torch.no_grad()
    def step(self):
        """Updates the parameters."""
        for group in self.param_groups:
            assert group["betas"] == group["decays"] == self.shared
            for weight, rate in zip(group["params"], group["rates"], strict=False):
                if weight.grad is not None:
                    weight.sub_(rate * weight.grad / (group["params"][0].norm() if group["reads_first"] else 1))


def with_scaled_sgd(reads_first):
    torch.manual_seed(0)
    program = classifier(nn.Linear(8, 8), optimizer=partial(ScaledSgd, reads_first=reads_first))
    program.model[0].requires_grad_(False)
    return program


def test_a_list_in_a_parameter_group_is_divided_with_the_parameters():
    found, expected = with_scaled_sgd(False), with_scaled_sgd(False)
    losses = found.train(optimizer=found.optimizer(list(found.model.parameters())))
    torch.testing.assert_close(losses, expected.train_plain(), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_an_optimizer_that_reads_a_frozen_parameter_is_an_error():
    program = with_scaled_sgd(True)
    program.model[1].requires_grad_(False)
    with pytest.raises(ValueError, match="without frozen parameters"):
        program.train(optimizer=program.optimizer(list(program.model.parameters())))
