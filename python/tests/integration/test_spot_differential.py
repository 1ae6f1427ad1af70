"""`spot.train` gives the losses and the model that plain PyTorch gives on the same global batches."""

from dataclasses import replace

import pytest
import spot_programs
import torch
from dunlin import spot
from spot_programs import LOSSES, Masked, as_dict, random_program
from spot_support import Program, assert_matches_plain, classifier, launch, ledger
from torch import nn
from torch.ao import quantization
from torch.nn import functional as F
from torch.utils.data import TensorDataset

pytestmark = pytest.mark.filterwarnings("error:could not compare")


@pytest.mark.parametrize("seed", range(40))
def test_random_feature_combinations(seed):
    assert_matches_plain(lambda: random_program(seed))


@pytest.mark.parametrize(("seed", "loss"), list(enumerate(LOSSES, 100)))
def test_losses_are_normalized_over_the_global_batch(seed, loss):
    assert_matches_plain(lambda: random_program(seed, loss))


@pytest.mark.parametrize(("seed", "loss", "stages"), [(1, "two_heads", 2), (2, "masked_sum", 1)])
def test_workers_are_bitwise_identical_to_one_process(seed, loss, stages, tmp_path):
    launch(spot_programs.__file__, seed, loss, stages, tmp_path, workers=2)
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
    expected.plain()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())
