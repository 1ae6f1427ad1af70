"""Frozen quantized layers, which keep some of their values outside ordinary parameters and buffers."""

import pytest
import torch
from dunlin._spot.building import build_model
from spot_support import assert_matches_plain, classifier
from test_join_tensor_types import QuantizedScale
from test_spot_mismatch import rejection
from torch import nn

pytestmark = pytest.mark.filterwarnings("ignore:resuming with")


class Codes(nn.Parameter):
    """Integer weights that, like those of bitsandbytes, have their scales in an attribute."""


class IntegerLinear(nn.Module):
    """A layer that saves its scales in its `state_dict`, and casts its frozen bias in the first pass."""

    def __init__(self, seed):
        super().__init__()
        self.weight = Codes(torch.eye(8, dtype=torch.int8), requires_grad=False)
        self.weight.scales = torch.full((8,), seed + 1.0)
        self.bias = nn.Parameter(torch.linspace(0, 1, 8), requires_grad=False)

    def forward(self, hidden):
        """Dequantizes the weights."""
        self.bias.data = self.bias.data.bfloat16()
        return hidden @ (self.weight * self.weight.scales[:8]) + self.bias

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}scales"] = self.weight.scales


class IntegerLinearWithOwnStateDict(IntegerLinear):
    """Like the layers of HQQ, it has an ordinary parameter and overrides `state_dict`."""

    _save_to_state_dict = nn.Module._save_to_state_dict

    def __init__(self, seed):
        super().__init__(seed)
        self.weight.__class__ = nn.Parameter

    def state_dict(self, **options):
        """Adds the scales."""
        return {**super().state_dict(**options), "scales": self.weight.scales}


LAYERS = pytest.mark.parametrize("layer", [IntegerLinear, IntegerLinearWithOwnStateDict, QuantizedScale])


@LAYERS
def test_a_resumed_run_matches_plain_pytorch(layer, tmp_path):
    losses = classifier(layer(0)).train(out=tmp_path, steps=2, callbacks=[lambda _: None])
    losses += classifier(layer(0)).train(out=tmp_path, steps=4)
    torch.testing.assert_close(losses, classifier(layer(0)).train_plain())


@LAYERS
def test_resuming_with_other_quantized_weights_is_an_error(layer, tmp_path):
    classifier(layer(0)).train(out=tmp_path, steps=2)
    with pytest.raises(ValueError, match="has other quantized weights"):
        classifier(layer(1)).train(out=tmp_path, steps=4)


@LAYERS
def test_a_worker_with_other_quantized_weights_is_rejected(layer):
    assert rejection(classifier(layer(0)), classifier(layer(0))) is None
    assert "quantized weights of layer 1" in rejection(classifier(layer(0)), classifier(layer(1)))


def test_scales_in_a_plain_attribute_affect_the_comparison():
    def make(scale):
        layer = nn.Linear(8, 8)
        layer.codes, scales = (
            nn.Parameter(torch.ones(8, dtype=torch.uint8), requires_grad=False),
            torch.full([2000], scale),
        )
        layer.register_forward_hook(lambda module, _, output: output + (module.codes[0] * scales).mean())
        return classifier(layer)

    assert rejection(make(1.0), make(1.0)) is None
    assert "the output of layer 1" in rejection(make(1.0), make(2.0))


@pytest.mark.filterwarnings("ignore:resuming a checkpoint")
def test_a_checkpoint_may_have_a_cast_that_the_first_batch_does_not_cause(tmp_path):
    first, resumed = (classifier(nn.Linear(8, 8).requires_grad_(False)) for _ in range(2))
    resumed.model[1].load_state_dict(first.model[1].state_dict())
    for program, dtype in [(first, torch.bfloat16), (resumed, torch.float32)]:
        program.model[1].bias.data = program.model[1].bias.data.to(dtype)
        program.model[1].forward = lambda hidden, layer=program.model[1]: hidden + layer.bias
    first.train(out=tmp_path, steps=2)
    resumed.train(out=tmp_path, steps=3)
    torch.testing.assert_close(resumed.model[1].bias, first.model[1].bias, rtol=0, atol=0)


def test_a_trainable_tensor_subclass_cannot_be_sent_to_workers():
    program = classifier(QuantizedScale(0).requires_grad_())
    options = {"optimizer": program.optimizer, "seed": 0, "micro_batch": 3, "may_split": True, "is_distributed": True}
    options |= dict.fromkeys(["collate", "compute_loss", "autocast"])
    with pytest.raises(ValueError, match=r"1\.weight is a trainable parameter of the tensor subclass Quantized"):
        build_model(program.model, program.loss, program.data, **options)


@pytest.mark.filterwarnings("ignore:.*quantized tensor creation", "ignore:could not compare")
def test_a_buffer_may_have_a_quantized_type():
    def make():
        program = classifier()
        program.model[0].register_buffer("table", torch.quantize_per_tensor(torch.ones(8), 0.1, 0, torch.qint8))
        return program

    assert_matches_plain(make)
