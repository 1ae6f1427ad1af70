"""Checkpoints of `spot.train`: damage, format versions and mismatched models."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from dunlin import spot
from dunlin._spot.constants import Constants, GeneratorState
from dunlin._spot.model import Model
from spot_support import classifier, ledger
from torch import nn
from torch.utils.data import TensorDataset


def train(out, steps):
    program = classifier(nn.BatchNorm1d(8), optimizer=spot.Adam(lr=0.01))
    return program.train(out=out, steps=steps), program.model.state_dict()


class Decaying(torch.optim.Optimizer):
    """SGD whose rate decays with step counts that are not in `state`, as in the optimizers of Apex and timm."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1.0, "count": 0})
        self.count, self.tensor_count = 0, torch.zeros(())

    @torch.no_grad()
    def step(self):
        """Updates the parameters."""
        self.count += 1
        self.tensor_count += 1
        for group in self.param_groups:
            group["count"] += 1
            for parameter in group["params"]:
                parameter -= group["lr"] / (group["count"] + self.count + self.tensor_count) * parameter.grad


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_state_in_parameter_groups_and_attributes_of_the_optimizer_is_kept(has_scheduler, tmp_path):
    expected = classifier(optimizer=Decaying, schedule=lambda step: 0.9**step if has_scheduler else 1)
    expected.train_plain()
    for steps in (1, 2, 4):
        found = classifier()
        optimizer = Decaying(found.model.parameters())
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) if has_scheduler else None
        found.train(optimizer=optimizer, schedule=scheduler, out=tmp_path, steps=steps)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_the_optimizer_state_of_16_bit_parameters_keeps_its_precision(tmp_path):
    def make():
        program = classifier(optimizer=torch.optim.NAdam, micro_batches=1)
        points, labels = program.data.tensors
        return replace(program, model=program.model.bfloat16(), data=TensorDataset(points.bfloat16(), labels))

    (expected := make()).train_plain()
    for steps in (2, 4):
        (found := make()).train(out=tmp_path, steps=steps)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


def test_a_process_resumes_with_the_scheduler_that_it_has_advanced(tmp_path):
    (expected := classifier(schedule=lambda step: 0.5**step)).train_plain()
    found = classifier()
    found.optimizer = torch.optim.SGD(found.model.parameters(), lr=0.1)
    found.schedule = torch.optim.lr_scheduler.ExponentialLR(found.optimizer, 0.5)
    for steps in (2, 4):
        found.train(out=tmp_path, steps=steps)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())
    with pytest.raises(ValueError, match="the scheduler has advanced in another run"):
        found.train()


@pytest.mark.filterwarnings("ignore:resuming a checkpoint of a different script")
@pytest.mark.parametrize("frozen", [[], ["1.weight"], ["1.weight", "1.bias"]])
def test_optimizer_state_is_matched_by_name(frozen, tmp_path):
    def freeze(program):
        for name in frozen:
            program.model.get_parameter(name).requires_grad_(False)

    def freeze_after_two_steps(step):
        if step == 2:
            freeze(expected)
        return 1

    expected = classifier(nn.LayerNorm(8), optimizer=torch.optim.Adam, schedule=freeze_after_two_steps)
    expected.train_plain()
    classifier(nn.LayerNorm(8)).train(optimizer=torch.optim.Adam, out=tmp_path, steps=2)
    freeze(found := classifier(nn.LayerNorm(8)))
    found.train(optimizer=lambda parameters: torch.optim.Adam(parameters[::-1]), out=tmp_path, steps=4)
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


@pytest.mark.filterwarnings("ignore:resuming a checkpoint of a different script")
def test_resuming_with_incompatible_state_is_an_error(tmp_path):
    classifier(optimizer=torch.optim.RMSprop).train(out=tmp_path, steps=2)
    with pytest.raises(ValueError, match="saved optimizer state does not fit this Adam"):
        classifier(optimizer=torch.optim.Adam).train(out=tmp_path)
    program = classifier(optimizer=torch.optim.RMSprop)
    program.model[0].register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
    with pytest.raises(ValueError, match=r"bfloat16.*its saved state has.*float32"):
        program.train(model=program.model.bfloat16(), out=tmp_path)


class Scale(nn.Module):
    """A layer that multiplies by the first values of a buffer or a frozen parameter."""

    def __init__(self, values, kind="non-persistent"):
        super().__init__()
        if kind == "frozen":
            self.values = nn.Parameter(values, requires_grad=False)
        else:
            self.register_buffer("values", values, persistent=kind == "persistent")

    def forward(self, x):
        """Scales the input."""
        return x * self.values[:8]


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def frequencies(base):
    return base ** -torch.linspace(0, 1, 8)


@pytest.mark.filterwarnings("error")
def test_changed_class_weights_take_effect_as_in_plain_pytorch(tmp_path):
    def make(value):
        return classifier(loss=nn.CrossEntropyLoss(torch.tensor([1, value, 1, 1])))

    earlier, expected = make(2.0), make(9.0)
    replace(earlier, data=list(earlier.data)[:12]).train_plain()
    expected.model.load_state_dict(earlier.model.state_dict())
    losses = replace(expected, data=list(expected.data)[12:]).train_plain()
    make(2.0).train(out=tmp_path, steps=1, split=False)
    with pytest.warns(UserWarning, match=r"other values of loss.weight than .* the script's new values"):
        found = make(9.0).train(out=tmp_path, steps=2, split=False)
    found += make(9.0).train(out=tmp_path, split=False)
    torch.testing.assert_close(found, losses)


@pytest.mark.filterwarnings("error")
def test_a_random_non_persistent_buffer_is_restored_without_a_warning(tmp_path):
    def make(seed):
        program = classifier(nn.Identity())
        torch.manual_seed(seed)
        program.model[1] = Scale(torch.randn(8))
        return program

    losses = make(1).train(out=tmp_path, steps=2) + make(2).train(out=tmp_path)
    torch.testing.assert_close(losses, make(1).train_plain())


@pytest.mark.parametrize("make", [frequencies, lambda seed: torch.rand(16, generator=seeded(seed)).sort().values])
def test_a_buffer_that_looks_edited_is_restored_with_a_warning(make, tmp_path):
    losses = classifier(Scale(make(2))).train(out=tmp_path, steps=2)
    with pytest.warns(UserWarning, match=r"other values of layers\[1\].values .* replace the script's"):
        losses += classifier(Scale(make(9))).train(out=tmp_path)
    torch.testing.assert_close(losses, classifier(Scale(make(2))).train_plain())


class CopyingSgd(torch.optim.SGD):
    """SGD that reads all entries of its state, and replaces the dictionaries."""

    def step(self):
        """Updates the parameters."""
        self.state.update({weight: entries.copy() | dict(entries.items()) for weight, entries in self.state.items()})
        for weight in self.param_groups[0]["params"]:
            weight.data.sub_(0.1 * weight.grad)


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.SGD, CopyingSgd])
def test_a_callback_keeps_its_own_entries_in_the_optimizer_state_across_a_resume(kind, tmp_path):
    def make(averages):
        program = classifier(micro_batches=1)
        optimizer, weight = kind(program.model.parameters(), lr=0.1), program.model[0].weight
        if kind is not torch.optim.Adam:  # it initializes only an empty state
            optimizer.state[weight]["calls"] = 10

        def average(*_):
            state = optimizer.state[weight]
            state = optimizer.state[weight] = {**state, "calls": state.get("calls", 0) + 1}
            state.setdefault("average", torch.zeros_like(weight)).lerp_(weight.detach(), 0.5)
            averages.append((type(state) is dict, state["calls"], state["average"].clone()))

        return program, optimizer, average

    found, expected = [], []
    for steps in (2, 4):
        program, optimizer, average = make(found)
        program.train(optimizer=optimizer, callbacks=[average], out=tmp_path, steps=steps)
    program, optimizer, average = make(expected)
    optimizer.register_step_post_hook(average)
    replace(program, optimizer=lambda _: optimizer).train_plain()
    torch.testing.assert_close(found, expected)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("size", "kind"), [(8, "frozen"), (80, "frozen"), (500, "frozen"), (80, "persistent")])
def test_another_base_model_is_reported_whenever_the_run_resumes(size, kind, tmp_path):
    def make(seed):
        program = classifier(Scale(torch.zeros(size), kind))  # the model has 92 other weights
        program.model[1].load_state_dict({"values": torch.randn(size, generator=seeded(seed))})
        return program

    losses = make(1).train(out=tmp_path, steps=1) + make(1).train(out=tmp_path, steps=2)
    for steps in (3, 4):
        with pytest.warns(UserWarning, match=r"other values of layers\[1\].values .* belongs to the earlier model"):
            losses += make(2).train(out=tmp_path, steps=steps)
    torch.testing.assert_close(losses, make(1).train_plain())


def large_table(changed=slice(0), scale=1.0):
    values = torch.randn(200_000, generator=seeded(0)) * scale
    values[changed] *= -1
    return values


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("has_sketches", [True, False])
def test_a_change_outside_the_sampled_values_is_reported(has_sketches, tmp_path):
    def make(**changes):
        return classifier(Scale(large_table(**changes), "frozen"))

    losses = make().train(out=tmp_path, steps=1)
    if not has_sketches:
        edit_manifest(tmp_path / "saved" / "1", format=None, checksums=None)
        for path in (tmp_path / "saved" / "1").glob("layer-*"):
            del (state := torch.load(path))["origin"]["sketches"]
            torch.save(state, path)
    for steps in (2, 3):
        with pytest.warns(UserWarning, match=r"other values of layers\[1\].values"):
            losses += make(changed=slice(1, 8)).train(out=tmp_path, steps=steps)
    losses += make(scale=1.0009).train(out=tmp_path)
    torch.testing.assert_close(losses, make().train_plain())


@pytest.mark.filterwarnings("error")
def test_the_unused_original_of_a_peft_head_may_be_random(tmp_path):
    for steps in (1, 2):
        head = nn.Linear(8, 8)
        head.original_module = Scale(torch.randn(80, generator=seeded(steps)), "frozen")
        classifier(head).train(out=tmp_path, steps=steps)


@pytest.mark.filterwarnings("error", "ignore:resuming a checkpoint of a different script")
def test_another_base_model_is_reported_if_all_weights_are_trained(tmp_path):
    def make(source, scale):
        program = classifier()
        program.model[0].config = SimpleNamespace(name_or_path=source)
        program.model[0].weight.data *= scale
        return program

    make("base", 1).train(out=tmp_path, steps=1)
    make("moved/base", 1).train(out=tmp_path, steps=2)
    with pytest.warns(UserWarning, match="continues from the earlier model"):
        make("other", 2).train(out=tmp_path, steps=3)


def wide_classifier(seed):
    program = classifier()
    torch.manual_seed(seed)
    program.model[1] = nn.Sequential(nn.Linear(8, 100), nn.Tanh(), nn.Linear(100, 8))
    return program


@pytest.mark.filterwarnings("error")
def test_a_seed_after_the_model_is_built_gives_no_warning(tmp_path):
    for steps in (1, 2):
        program = wide_classifier(steps)
        torch.manual_seed(7)
        assert len(program.train(out=tmp_path, steps=steps)) == 1


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("edit", ["scaled", "pruned", "new head", "loaded"])
def test_other_starting_weights_are_reported(edit, tmp_path):
    for steps, seed in enumerate([1, 1, 2], 1):  # the same weights, and then a new random draw
        (program := wide_classifier(seed)).train(out=tmp_path, steps=steps)
    program.train(out=tmp_path, steps=4)  # the checkpoint's weights
    if edit == "scaled":
        program = wide_classifier(3)
        program.model[1][0].weight.data *= 3
    elif edit == "loaded":
        weights = wide_classifier(3).model.state_dict()
        (program := wide_classifier(1)).model.load_state_dict(weights)
    elif edit == "pruned":
        program.model[1][0].weight.data[:50] = 0
    else:
        program.model[1][2].reset_parameters()
    with pytest.warns(UserWarning, match=r"other values of layers\[[01]\].*weight .* replace the script's"):
        program.train(out=tmp_path, steps=5)


@pytest.mark.filterwarnings("error", "ignore:resuming a checkpoint of a different script")
def test_weights_that_were_trained_before_they_were_frozen_are_not_compared(tmp_path):
    for steps, is_trained in enumerate([False, True, False, False], 1):
        classifier(nn.LayerNorm(8).requires_grad_(is_trained)).train(
            out=tmp_path, steps=steps, optimizer=spot.SGD(lr=1)
        )


@pytest.mark.filterwarnings("error")
def test_a_checkpoint_without_the_origin_of_its_constants_resumes(tmp_path):
    classifier(Scale(frequencies(2))).train(out=tmp_path, steps=1)
    edit_manifest(tmp_path / "saved" / "1", format=None, checksums=None)
    for path in (tmp_path / "saved" / "1").glob("layer-*"):
        torch.save({key: value for key, value in torch.load(path).items() if key != "origin"}, path)
    classifier(Scale(frequencies(2))).train(out=tmp_path, steps=2)
    with pytest.warns(UserWarning, match="other values"):
        classifier(Scale(frequencies(9))).train(out=tmp_path, steps=3)


def compare_constants(old, new, kind="non-persistent", platform=None):
    def constants(values, generator):
        model = Model([Scale(values, kind)], None, None, None, 0)
        return Constants(model, GeneratorState(generator, is_unused=False), has_copy=False)

    earlier = constants(old, 2).describe()
    earlier["context"]["platform"] = platform or earlier["context"]["platform"]
    constants(new, 1).compare_description(earlier)


@pytest.mark.filterwarnings("error")
def test_a_changed_row_is_distinguished_from_the_rounding_of_another_platform():
    compare_constants(large_table(), large_table().bfloat16().float(), "frozen", "another")
    with pytest.warns(UserWarning, match="other values"):
        compare_constants(large_table(), large_table(changed=slice(1, 200)), "frozen", "another")


@pytest.mark.filterwarnings("error")
def test_edits_are_distinguished_from_random_draws():
    torch.manual_seed(0)
    weights = torch.randn(5000)
    draws = [torch.randn, torch.rand, lambda size: torch.randperm(size).int(), lambda size: torch.rand(size) < 0.3]
    draws += [lambda size: torch.randn(size).bfloat16(), lambda size: torch.cat([weights, torch.randn(size)])]
    for draw in draws:
        for size in (1, 3, 20, 100, 5000):
            compare_constants(draw(size), draw(size))
    edits = [(weights, weights + 0.01 * torch.randn(5000)), (weights, 3 * torch.randn(5000))]
    edits += [(frequencies(100), frequencies(500)), (torch.tensor([0.07]), torch.tensor([0.1]))]
    edits += [(torch.tensor(2.0), torch.tensor(4.0)), (torch.ones(3), torch.tensor([1.0, 5, 20]))]
    for old, new in edits:
        with pytest.warns(UserWarning, match="The checkpoint's .* replace the script's"):
            compare_constants(old, new)


def edit_manifest(checkpoint, **changes):
    manifest = json.loads((checkpoint / "course.json").read_text()) | changes
    remaining = {key: value for key, value in manifest.items() if value is not None}
    (checkpoint / "course.json").write_text(json.dumps(remaining))


def zero_weights(checkpoint):
    path = checkpoint / "layer-0"
    weights = torch.load(path)["parameters"]["weight"].numpy().tobytes()
    path.write_bytes(path.read_bytes().replace(weights, bytes(len(weights))))


DAMAGE = {
    "zeroed": zero_weights,
    "truncated": lambda path: (path / "layer-3").write_bytes((path / "layer-3").read_bytes()[:100]),
    "missing": lambda path: (path / "settled").unlink(),
    "empty manifest": lambda path: (path / "course.json").write_text(""),
    "edited manifest": lambda path: edit_manifest(path, batch=13),
}


@pytest.mark.parametrize(("damage", "version"), [*((name, 1) for name in DAMAGE), ("zeroed", 0), ("truncated", 0)])
def test_a_damaged_checkpoint_is_reported_and_skipped(damage, version, tmp_path):
    for steps in (2, 4):
        train(tmp_path, steps)
        if version == 0:
            edit_manifest(tmp_path / "saved" / str(steps), format=None, checksums=None)
    DAMAGE[damage](tmp_path / "saved" / "4")
    with pytest.warns(UserWarning, match="damaged checkpoint .*saved/4: .*resuming after step 2"):
        found = train(tmp_path, 6)
    losses, state = train(None, 6)
    torch.testing.assert_close(found, (losses[2:], state), rtol=0, atol=0)
    assert sorted(path.name for path in (tmp_path / "saved").iterdir()) == ["2", "6", "damaged-4"]
    assert "damaged" in ledger(tmp_path, "remark")[0]["text"]


def test_training_does_not_restart_if_every_checkpoint_is_damaged(tmp_path):
    train(tmp_path, 2)
    zero_weights(tmp_path / "saved" / "2")
    with pytest.raises(ValueError, match=r"every checkpoint is damaged.*layer-0"):
        train(tmp_path, 4)


def test_a_newer_format_is_rejected(tmp_path):
    train(tmp_path, 2)
    edit_manifest(tmp_path / "saved" / "2", format=3, samples=None)
    with pytest.raises(ValueError, match="format 3 is newer"):
        train(tmp_path, 4)


def test_a_model_with_other_shapes_is_rejected(tmp_path):
    classifier(nn.PReLU(1)).train(out=tmp_path, steps=2)
    with pytest.raises(ValueError, match="layer 1, PReLU, has"):
        classifier(nn.PReLU(8)).train(out=tmp_path)


def test_a_finished_run_is_loaded_without_training(tmp_path):
    _, state = train(tmp_path, 2)
    with pytest.warns(UserWarning, match="nothing was trained"):
        torch.testing.assert_close(train(tmp_path, 2), ([], state), rtol=0, atol=0)


@pytest.mark.filterwarnings("error")
def test_continuing_a_run_that_a_callback_stopped_is_reported_once(tmp_path):
    steps = len(classifier().train(out=tmp_path, callbacks=[lambda progress: progress.step == 1]))
    with pytest.warns(UserWarning, match="nothing was trained"):
        classifier().train(out=tmp_path, steps=steps)
    with pytest.warns(UserWarning, match="a callback stopped this run, but training now continues"):
        classifier().train(out=tmp_path, steps=steps + 1)
    classifier().train(out=tmp_path, steps=steps + 2)


@pytest.mark.filterwarnings("error")
def test_reusing_an_optimizer_is_reported_if_that_loses_its_state(tmp_path):
    program = classifier()
    stateless, adam = (kind(program.model.parameters(), 0.1) for kind in (torch.optim.SGD, torch.optim.Adam))
    for steps in (1, 2):
        program.train(optimizer=stateless, steps=1)
        program.train(optimizer=adam, out=tmp_path, steps=steps)
    with pytest.warns(UserWarning, match="without the state that an earlier one built up for this Adam"):
        program.train(optimizer=adam, steps=1)


@pytest.mark.filterwarnings("ignore:Sparse", "ignore:resuming with")
def test_a_checkpoint_restores_a_csr_buffer(tmp_path):
    def make(shift):
        program = classifier()
        program.model[0].register_buffer("graph", torch.eye(8).roll(shift, 0).to_sparse_csr())
        return program

    make(1).train(out=tmp_path, steps=2)
    (resumed := make(2)).train(out=tmp_path, steps=3)
    assert resumed.model[0].graph.to_dense().equal(torch.eye(8).roll(1, 0))


@pytest.mark.filterwarnings("error")
def test_a_model_with_a_float8_buffer_resumes(tmp_path):
    def run(out, steps):
        layer = nn.Identity()
        layer.register_buffer("scales", torch.arange(8.0).to(torch.float8_e4m3fn))
        return classifier(layer).train(out=out, steps=steps)

    assert run(tmp_path, 1) + run(tmp_path, 3) == run(None, 3)


def test_settings_that_train_nothing_are_reported():
    with pytest.raises(ValueError, match="pass clip=None to disable clipping"):
        classifier(clip=0).train()
    with pytest.warns(UserWarning, match="steps is 0, so nothing was trained"):
        classifier().train(steps=0)


def test_an_unsupported_url_is_not_a_run_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="ftp://"):
        train("ftp://127.0.0.1/run", 1)
