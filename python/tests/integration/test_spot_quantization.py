"""Frozen quantized layers, which keep some of their values outside ordinary parameters and buffers."""

import pytest
import torch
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


LAYERS = pytest.mark.parametrize("layer", [IntegerLinear, QuantizedScale])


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


def test_a_trainable_tensor_subclass_is_an_error():
    with pytest.raises(ValueError, match="trainable parameter weight of the tensor subclass Quantized"):
        classifier(QuantizedScale(0).requires_grad_()).train()


@pytest.mark.filterwarnings("ignore:.*quantized tensor creation", "ignore:could not compare")
def test_a_buffer_may_have_a_quantized_type():
    def make():
        program = classifier()
        program.model[0].register_buffer("table", torch.quantize_per_tensor(torch.ones(8), 0.1, 0, torch.qint8))
        return program

    assert_matches_plain(make)
