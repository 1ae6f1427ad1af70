"""Callbacks, validation and the caller's context must not silently change what `spot.train` computes."""

import pytest
import torch
from dunlin import spot
from spot_support import classifier
from torch import nn
from torch.ao.quantization import FakeQuantize
from torch.nn import functional as F
from torch.utils.data import Subset


def test_gradients_that_a_callback_computes_are_not_applied():
    found, expected = classifier(), classifier()
    losses = found.train(callbacks=[lambda _: found.model(torch.ones(2, 6)).sum().backward()])
    torch.testing.assert_close(losses, expected.train_plain(), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


CHANGES = {
    r"layers\[0\]\.weight": lambda model, _: model[0].weight.data.clamp_(-0.1, 0.1),
    r"layers\[0\]\.bias": lambda model, _: model[0].bias.requires_grad_(False),
    r"running_mean.*call model\.eval": lambda model, _: model(torch.randn(2, 6)),
    r"param_groups\[0\]\['lr'\].*schedule=": lambda _, optimizer: optimizer.param_groups[0].update(lr=0.01),
}


@pytest.mark.parametrize("message", CHANGES)
def test_a_callback_that_changes_the_training_state_is_an_error(message):
    program = classifier(nn.BatchNorm1d(8), micro_batches=1)
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match=f"a callback changed .*{message}"):
        program.train(optimizer=optimizer, callbacks=[lambda _: CHANGES[message](program.model, optimizer) is ...])


def test_a_callback_may_evaluate_other_weights_if_it_restores_the_model():
    found, expected = (classifier(nn.BatchNorm1d(8), micro_batches=1) for _ in range(2))

    def evaluate(_):
        current = {name: value.clone() for name, value in found.model.state_dict().items()}
        found.model.load_state_dict(expected.model.state_dict())
        found.model.eval()(torch.ones(2, 6))
        found.model.load_state_dict(current)

    torch.testing.assert_close(found.train(callbacks=[evaluate]), expected.train_plain(), rtol=1e-5, atol=1e-5)


def test_a_callback_that_changes_an_attribute_is_a_warning():
    program = classifier(nn.Dropout(0.1))
    with pytest.warns(UserWarning, match=r"a callback changed layers\[1\]\.p, which workers do not see"):
        program.train(callbacks=[lambda _: setattr(program.model[1], "p", 0.2)])


class WarmUp(nn.Module):
    """A layer that is skipped during the first forward passes."""

    def __init__(self):
        super().__init__()
        self.passes = 0

    def forward(self, x):
        """Counts the pass."""
        self.passes += 1
        return x if self.passes < 1000 else x.relu()


def test_a_counter_outside_the_buffers_is_a_warning():
    with pytest.warns(UserWarning, match=r"layers\[1\]\.passes changes in every forward pass"):
        classifier(WarmUp()).train(steps=1)


def test_validation_does_not_update_buffers():
    found, expected = (classifier(FakeQuantize(), micro_batches=1) for _ in range(2))
    found.train(validation=found.data, validate_every=1)
    expected.train_plain()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_validation_does_not_end_with_a_single_sample():
    program = classifier(loss=lambda output, y: F.binary_cross_entropy_with_logits(output[:, 0].squeeze(), y / 3))
    validation = Subset(program.data, range(7))
    options = {"global_batch": 6, "micro_batches": 2, "validation": validation}
    result = spot.train(program.model, program.loss, program.data, **options)
    inputs, labels = program.data[:7]
    assert result.validation_losses[result.steps] == pytest.approx(program.loss(program.model(inputs), labels).item())


def test_training_inside_autocast_is_an_error():
    with torch.autocast("cpu", torch.bfloat16), pytest.raises(ValueError, match=r"pass autocast=torch\.bfloat16"):
        classifier().train()
