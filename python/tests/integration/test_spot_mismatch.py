"""Workers with a different script, dataset or parameters are rejected, and the run is unaffected."""

import itertools
import json
import re
from dataclasses import replace
from functools import partial
from random import SystemRandom

import numpy as np
import pytest
import torch
from dunlin import spot
from dunlin._spot import divergence
from dunlin._spot.codec import pack, unpack
from dunlin._spot.dataset_digest import _encode, reproducible_digest, scan
from dunlin._spot.fingerprint import take_fingerprint
from dunlin._spot.model import Model
from dunlin._spot.optimizers import as_factory
from dunlin._spot.placeholders import placeholder
from dunlin._spot.replica import Replica
from dunlin._spot.run_hooks import RunHooks
from spot_support import SCRIPT, classifier, fault_free_result, launch, ledger
from torch import nn
from torch.utils.data import default_collate


def replica(program, exact=True):
    model = Model(program.model, program.loss, program.data, program.optimizer, 0)
    fingerprint = take_fingerprint(model, 3, {"exact": exact})
    fingerprint.digests = scan(model)
    return Replica(model, fingerprint=fingerprint)


def rejection(leader, worker, exact=True):
    return replica(leader, exact).compare_fingerprint(replica(worker, exact).fingerprint())


VARIANTS = {
    "the optimizer of layer 0 is `SGD(lr=0.2": lambda value: classifier(optimizer=spot.SGD(lr=value)),
    "layer 1 is `GELU": lambda value: classifier(nn.ReLU() if value == 0.1 else nn.GELU()),
    "p=0.2": lambda value: classifier(nn.Dropout(value)),
    "the output of layer 1": lambda value: classifier(nn.LeakyReLU(value)),
    "label_smoothing=0.2": lambda value: classifier(loss=nn.CrossEntropyLoss(label_smoothing=value)),
    "the output of the loss": lambda value: classifier(loss=lambda x, y: value * nn.functional.cross_entropy(x, y)),
}


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("message", VARIANTS)
def test_a_different_script_is_described(message, exact):
    make = VARIANTS[message]
    assert rejection(make(0.1), make(0.1), exact) is None
    assert message in rejection(make(0.1), make(0.2), exact)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("message", ["the optimizer of layer 0 is `SGD(lr=0.2", "the output of layer 1"])
def test_resuming_with_a_different_script_is_reported_once(tmp_path, message):
    make = VARIANTS[message]
    make(0.2).train(out=tmp_path, steps=1)
    make(0.2).train(out=tmp_path, steps=2)
    with pytest.warns(UserWarning, match=f"different script: {re.escape(message)}.* in the earlier run"):
        make(0.1).train(out=tmp_path, steps=3)
    make(0.1).train(out=tmp_path, steps=4)


@pytest.mark.filterwarnings("error")
def test_resuming_with_a_different_schedule_is_reported_once(tmp_path):
    def train(steps, horizon):
        classifier(schedule=horizon and (lambda step: 1 - step / horizon)).train(out=tmp_path, steps=steps)

    train(2, horizon=4)
    train(3, horizon=4)
    with pytest.warns(UserWarning, match="schedule: step 3 used 0.5 times the initial rate, but .* gives 0.75"):
        train(4, horizon=8)
    train(5, horizon=8)
    with pytest.warns(UserWarning, match="step 5 used 0.5 times the initial rate, but this schedule gives 1"):
        train(6, horizon=None)


@pytest.mark.parametrize("convert", [list, lambda data: data])
def test_any_single_changed_label_is_detected(convert):
    leader = replica(replace(classifier(), data=convert(classifier().data)))
    for index in range(len(classifier().data)):
        worker = classifier()
        worker.data.tensors[1][index] ^= 1
        worker.data = convert(worker.data)
        assert "different samples" in leader.compare_fingerprint(replica(worker).fingerprint())


@pytest.mark.filterwarnings("error")
def test_resuming_with_one_changed_sample_warns(tmp_path):
    def train(steps, label):
        program = classifier()
        program.data.tensors[1][7] = label
        program.train(collate=augment, out=tmp_path, steps=steps)

    def augment(samples):
        points, labels = default_collate(samples)
        return points + torch.rand(points.shape), labels

    train(1, label=0)
    train(2, label=0)
    with pytest.warns(UserWarning, match="resuming although the dataset has different samples"):
        train(3, label=1)


def test_an_array_of_objects_is_hashed_by_value():
    first, second, other = (np.array([f"id-{number}"], object) for number in (1, 1, 2))
    assert _encode(first) == _encode(second) != _encode(other)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("load", [lambda point: point + SystemRandom().random(), lambda _: 1 / 0])
def test_a_sample_that_a_scan_cannot_reproduce_does_not_prevent_resuming(load, tmp_path):
    class Irregular(list):
        def __getitem__(self, index):
            point, label = super().__getitem__(index)
            return load(point) if index == 420 else point, label

    for steps in (1, 2):
        classifier().train(data=Irregular(10 * list(classifier().data)), out=tmp_path, steps=steps)


@pytest.mark.parametrize("other", ["group 1", "no group"])
def test_other_members_of_a_parameter_group_are_described(other):
    def make(first, second):
        program = classifier()
        groups = [{"params": [program.model[0].get_parameter(name)]} for name in (first, second)]
        optimizer = torch.optim.SGD(groups if other == "group 1" else groups[:1], lr=0.1)
        return replica(replace(program, optimizer=as_factory(optimizer)))

    earlier, now = make("weight", "bias").fingerprint(), make("bias", "weight")
    expected = f"the optimizer has weight of layer 0 in group 0 in the earlier run but in {other} now"
    assert now.compare_stored_fingerprint(earlier) == expected
    former_version = {
        name: value for name, value in unpack(earlier).items() if name not in ("groups", "initial_values")
    }
    assert now.compare_stored_fingerprint(pack(former_version | {"digests": {}})) is None


def test_a_generator_that_dunlin_cannot_seed_is_reported(tmp_path):
    def noisy(generator):
        def collate(samples):
            points, labels = default_collate(samples)
            return points + torch.rand(points.shape, generator=generator), labels

        return collate

    program, private = classifier(), noisy(torch.Generator())
    model = partial(Model, program.model, program.loss, program.data, program.optimizer, 0, is_distributed=True)
    reproducible_digest(model(collate=noisy(None)))
    with pytest.raises(ValueError, match="different values for the same sample and seed"):
        reproducible_digest(model(collate=private))
    with pytest.warns(UserWarning, match="cannot use workers or resume"):
        program.train(collate=private, out=tmp_path, steps=1, strict=False)


def test_initial_weights_and_buffers_may_differ():
    layers = [nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)) for _ in range(2)]
    assert rejection(*map(classifier, layers)) is None


def test_a_small_difference_is_detected_with_16_bit_layers():
    def make(slope):
        program = classifier(nn.LeakyReLU(slope))
        return replace(program, model=program.model.bfloat16(), data=[(x.bfloat16(), y) for x, y in program.data])

    assert rejection(make(0.1), make(0.1)) is None
    assert "the output of layer 1" in rejection(make(0.1), make(0.12))


@pytest.mark.parametrize("convert", [float, torch.tensor])
def test_a_constant_without_effect_on_the_probe_is_compared(convert):
    def make(value):
        limit = convert(value)
        return classifier(loss=lambda x, y: nn.functional.cross_entropy(x.clamp(max=limit), y))

    assert rejection(make(20.0), make(20.0)) is None
    assert "the loss calls `clamp(" in rejection(make(20.0), make(30.0))


def test_statistics_for_logging_may_differ():
    def make(start):
        calls, averages = itertools.count(start), []

        def loss(x, y):
            averages.append(x.detach().sum() / next(calls))
            return nn.functional.cross_entropy(x, y)

        return classifier(loss=loss)

    assert rejection(make(1), make(100)) is None


@pytest.mark.parametrize("derive", [lambda weight: weight, torch.clone])
def test_a_teacher_with_placeholder_weights_is_named(derive):
    def make(value):
        teacher = derive(nn.Parameter(value))
        return classifier(loss=lambda x, _: nn.functional.cross_entropy(x, (x.detach() @ teacher).argmax(1)))

    leader, worker = make(torch.eye(4)), make(placeholder(torch.eye(4)))
    assert re.match("the loss reads NaN .* dunlin.spot.pretrained .* teacher", rejection(leader, worker))


def test_a_malformed_fingerprint_is_rejected():
    leader = replica(classifier())
    assert "unreadable" in leader.compare_fingerprint(leader.fingerprint()[:50])


@pytest.mark.parametrize(
    ("same_platform", "error", "diverged"), [(True, 1e-7, True), (False, 1e-7, False), (False, 1e-2, True)]
)
def test_rounding_is_tolerated_only_across_platforms(same_platform, error, diverged, monkeypatch):
    leader, worker = replica(classifier()), classifier()
    if not same_platform:
        monkeypatch.setattr(divergence, "platform_of", lambda _: "another")
    with torch.no_grad():
        worker.model[2].bias[1] += error
    assert ("layer 2" in str(leader.compare_checksum(replica(worker).checksum(1, 3)))) == diverged


def test_the_run_is_unaffected_by_rejected_workers(tmp_path):
    result = launch(SCRIPT, tmp_path, "relabel=1", "diverge=20", workers=3)
    assert result.stdout.split() == fault_free_result()
    messages = " ".join(event["text"] for event in ledger(tmp_path / "run", "remark"))
    assert "different samples" in messages
    assert "has diverged" in messages
    assert result.stderr.count("the leader rejected this worker") == 2


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("text", ["rejected a worker on host: reason", "the leader rejected this worker: reason"])
def test_a_rejection_is_printed_in_a_quiet_run_that_ignores_warnings(text, capsys):
    hooks = RunHooks(is_worker=False, verbose=False, total_steps=1, steps_per_epoch=1)
    with hooks:
        hooks.on_event(json.dumps({"event": "remark", "text": text}))
    assert capsys.readouterr().err == f"dunlin: {text}\n"
