"""Only the last layer that uses a tied parameter updates and saves it."""

import sys
from copy import deepcopy
from io import BytesIO
from threading import Lock
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from dunlin import _torch_state, spot
from dunlin._spot.model import Model
from dunlin._spot.placeholders import is_placeholder
from dunlin._spot.replica import Replica
from spot_support import assert_matches_plain, classifier, launch, layer_state
from torch import nn
from torch.nn.utils import prune


def tied(**settings):
    """Returns a problem whose layers 1 to 3 share a transposed weight. Layer 2 has no other parameter."""
    torch.manual_seed(0)
    middle = [nn.Linear(8, 8), nn.Linear(8, 8, bias=False), nn.Linear(8, 8)]
    weight = nn.Parameter(middle[0].weight.detach().T)
    for layer in middle:
        layer.weight = weight
    return classifier(*middle, **settings)


def replica_of(program):
    model = Model(program.model, program.loss, program.data, program.optimizer, seed=0)
    return model, Replica(model)


class ReplacingSGD(torch.optim.SGD):
    """It replaces the memory of each parameter, and needs a gradient for all of them."""

    def step(self):
        """Takes a step."""
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data - 0.1 * parameter.grad


def grouped_adam(parameters):
    """Omits empty groups."""
    groups = [{"params": [each for each in parameters if each.ndim == rank], "lr": rank / 100} for rank in (2, 1)]
    return torch.optim.Adam([group for group in groups if group["params"]])


@pytest.mark.parametrize("optimizer", [ReplacingSGD, grouped_adam])
def test_training_matches_plain_pytorch(optimizer):
    assert_matches_plain(lambda: tied(optimizer=optimizer, clip=0.1))


def test_a_gradient_hook_gets_the_sum_over_all_uses():
    def make():
        program = tied()
        program.model[1].weight.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))
        return program

    assert_matches_plain(make)


def test_one_process_holds_and_saves_the_weight_once():
    model, replica = replica_of(tied())
    assert len({layer.weight.data_ptr() for layer in model.layers[1:4]}) == 1
    saved = [sorted(_torch_state.loads(layer_state(replica, index).data)["parameters"]) for index in (1, 2, 3)]
    assert saved == [["bias"], [], ["bias", "weight"]]
    assert replica.borrowed_weight_bytes() == [0, 256, 256, 0, 0, 0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_borrowed_weight_keeps_its_type_and_strides_until_it_is_released(dtype):
    programs = tied(), tied()
    for program in programs:
        program.model.to(dtype)
    (source, owner), (model, borrower) = map(replica_of, programs)
    borrower.retain_layers(0, 3)
    source.layers[3].weight.data += 1
    borrower.set_borrowed_weights(0, owner.tied_weights(0))
    for layer in model.layers[1:3]:
        torch.testing.assert_close(layer.weight, source.layers[3].weight, rtol=0, atol=0, check_stride=True)
    borrower.set_borrowed_weights(0, None)
    assert is_placeholder(model.layers[1].weight)


@pytest.mark.parametrize("optimizer", [spot.AdamW(lr=0.01), grouped_adam])
def test_a_layer_that_was_saved_with_its_own_copy_keeps_its_other_state(optimizer):
    program = tied(optimizer=optimizer)
    old = deepcopy(program.model[1])
    old_optimizer = optimizer(list(old.parameters()))
    old(torch.randn(3, 8)).square().sum().backward()
    old_optimizer.step()
    file = BytesIO()
    state = {"parameters": dict(old.state_dict()), "buffers": {}, "running": []}
    _torch_state.dump(state | {"optimizer": old_optimizer.state_dict()}, file)

    _, replica = replica_of(program)
    replica.restore(1, np.frombuffer(file.getbuffer(), np.uint8))
    found = _torch_state.loads(layer_state(replica, 1).data)
    torch.testing.assert_close(found["parameters"], {"bias": old.bias})
    torch.testing.assert_close(found["optimizer"]["state"], {0: old_optimizer.state[old.bias]})


def test_replacing_one_copy_in_a_pass_is_an_error():
    def clamp(layer, _inputs):
        layer.weight.data = layer.weight.data.clamp(-limit, limit)

    program = tied(optimizer=spot.AdamW(lr=0.1))
    limit = float(program.model[1].weight.detach().abs().max())
    program.model[1].register_forward_pre_hook(clamp)
    with pytest.raises(ValueError, match="layer 1, Linear, has a tied parameter whose `data` a forward pass"):
        program.train()


class NoisySGD(torch.optim.SGD):
    """Separate updates of the copies would add different noise."""

    def step(self):
        """Takes a step."""
        for parameter in self.param_groups[0]["params"]:
            parameter.data += 0.01 * torch.randn(parameter.shape) - 0.1 * parameter.grad


def test_the_returned_model_is_the_trained_one_with_a_random_optimizer():
    one_step, two_steps = (tied(optimizer=NoisySGD) for _ in range(2))
    one_step.train(steps=1)
    inputs, target = one_step.data[12:24]
    assert two_steps.train(steps=2)[1] == pytest.approx(one_step.loss(one_step.model(inputs), target).item())


class Scaled(nn.Module):
    """A layer with one factor in an attribute and one in a configuration."""

    def __init__(self, inner):
        super().__init__()
        self.inner, self.factor, self.config = inner, 1.0, SimpleNamespace(factor=1.0)

    def forward(self, x):
        """Applies both factors."""
        return self.inner(x) * self.factor * self.config.factor


@pytest.mark.filterwarnings("ignore:a callback changed")
@pytest.mark.parametrize("inner", [nn.Tanh, lambda: nn.Linear(8, 8)])
def test_a_callback_changes_every_use_of_a_shared_module(inner):
    def train(**options):
        torch.manual_seed(0)
        shared = Scaled(inner())

        def anneal(progress):
            shared.factor, shared.config.factor = 1 + progress.step, 1 + progress.step / 2

        return classifier(shared, nn.Linear(8, 8), shared).train(callbacks=[anneal], **options)

    assert train() == pytest.approx(train(split=False), rel=1e-5)


class Tempered(Scaled):
    """It has more factors in non-persistent buffers, and a replaceable activation."""

    def __init__(self):
        super().__init__(nn.Sequential(nn.Linear(8, 8), nn.Tanh()))
        self.register_buffer("temperature", torch.tensor(1.0), persistent=False)
        self.register_buffer("mask", torch.ones(70_000), persistent=False)

    def forward(self, x):
        """Applies all factors."""
        return super().forward(x) * self.temperature * self.mask[:8]


CHANGES = {
    "helper": lambda shared, value: setattr(shared.config, "factor", value),
    "new helper": lambda shared, value: setattr(shared, "config", SimpleNamespace(factor=value)),
    "buffer": lambda shared, value: shared.temperature.fill_(value),
    "tensor": lambda shared, value: setattr(shared, "factor", torch.tensor(value)),
    "submodule": lambda shared, value: setattr(shared.inner, "1", nn.LeakyReLU(value)),
    "wrapper": lambda shared, value: setattr(shared, "inner", nn.Sequential(shared.inner, nn.LeakyReLU(value))),
    "hook": lambda shared, value: shared.register_forward_hook(lambda _module, _inputs, output: output * value),
    "large buffer": lambda shared, value: shared.mask.fill_(value),
    "snapshot": lambda shared, _: shared._modules.setdefault("best", deepcopy(shared.inner)),
    "lock": lambda shared, _: setattr(shared, "lock", Lock()),
}


@pytest.mark.filterwarnings("ignore:a callback changed")
@pytest.mark.parametrize("name", CHANGES)
def test_a_callback_changes_every_use_of_a_shared_module_with_a_non_persistent_buffer(name):
    def train(**options):
        torch.manual_seed(0)
        shared = Tempered()
        callbacks = [lambda progress: CHANGES[name](shared, 1 + progress.step / 2)]
        return classifier(shared, nn.Linear(8, 8), shared).train(callbacks=callbacks, **options)

    assert train() == pytest.approx(train(split=False), rel=1e-5)


def test_a_pruned_module_can_be_shared():
    def make():
        torch.manual_seed(0)
        shared = prune.l1_unstructured(nn.Linear(8, 8), "weight", 0.3)
        return classifier(shared, nn.Tanh(), shared)

    assert make().train() == pytest.approx(make().train_plain(), rel=1e-5)


def result(**options):
    program = tied(optimizer=grouped_adam, clip=0.1)
    return f"{program.train(**options)} {program.model[1].weight.tolist()}"


@pytest.mark.parametrize("data_plane", ["dunlin", "gloo"])
def test_one_stage_per_layer_gives_the_result_of_one_process(tmp_path, data_plane):
    assert launch(__file__, tmp_path, data_plane, workers=6).stdout.strip() == result()


if __name__ == "__main__":
    print(result(stages=6, leader_copy=False, out=sys.argv[1], data_plane=sys.argv[2]))
