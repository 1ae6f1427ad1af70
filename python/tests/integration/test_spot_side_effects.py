"""Callbacks, validation and the caller's context must not silently change what `spot.train` computes."""

import copy
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from dunlin import spot
from dunlin._spot import building, verification
from spot_support import assert_matches_plain, classifier
from torch import nn
from torch.ao.quantization import FakeQuantize
from torch.nn import functional as F
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, Subset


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


OPTIMIZER_CHANGES = [
    ("the parameter groups", lambda it: it.add_param_group({"params": [nn.Parameter(torch.ones(1))]})),
    ("the parameter groups", lambda it: it.param_groups[0]["params"].pop()),
    (r"param_groups\[0\]\['lr'\]", lambda it: it.param_groups[0].update(lr=np.float64(0.5))),
    (r"param_groups\[0\]\['betas'\]", lambda it: it.param_groups[0].update(betas=[0.5, 0.9])),
    (r"state\[", lambda it: it.state.clear()),
    (r"state\[", lambda it: it.load_state_dict(it.state_dict() | {"state": {}})),
    (r"state\['calls'\]", lambda it: it.state.update(calls=1)),
    (r"state.*'exp_avg'", lambda it: [state["exp_avg"].zero_() for state in it.state.values()]),
]


@pytest.mark.parametrize(("message", "change"), OPTIMIZER_CHANGES)
def test_a_callback_that_changes_the_optimizer_is_an_error(message, change):
    program = classifier(micro_batches=1)
    optimizer = torch.optim.Adam(program.model.parameters())
    with pytest.raises(ValueError, match=f"a callback changed {message}.* of the optimizer"):
        program.train(optimizer=optimizer, callbacks=[lambda _: change(optimizer)])


class Anchored(torch.optim.Optimizer):
    """SGD with state that it never writes, creates late, or keeps for all parameters."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["anchor"] = weight.detach().clone()

    @torch.no_grad()
    def step(self):
        """Updates the parameters, and pulls them toward their initial values in every second step."""
        count = self.state["count"] = self.state.get("count", 0) + 1
        for weight in self.param_groups[0]["params"]:
            weight.sub_(0.1 * weight.grad)
            if count == 6:
                self.state[weight]["late"] = torch.ones(())
            if count % 2 == 0:
                weight.lerp_(self.state[weight]["anchor"], 0.5)


def test_the_initial_state_of_an_optimizer_may_belong_to_no_parameter():
    found, expected = (classifier(micro_batches=1) for _ in range(2))
    optimizer, plain = (Anchored(it.model.parameters()) for it in (found, expected))
    optimizer.state["count"] = plain.state["count"] = 1
    found.train(optimizer=optimizer)
    replace(expected, optimizer=lambda _: plain).train_plain()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_an_optimizer_without_a_learning_rate_is_an_error():
    program = classifier()
    optimizer = Anchored(program.model.parameters())
    del optimizer.param_groups[0]["lr"]
    with pytest.raises(TypeError, match="Anchored has no learning rate"):
        program.train(optimizer=optimizer)


STATE_CHANGES = {
    "acc_delta": (torch.optim.Adadelta, lambda state, weight: state[weight]["acc_delta"].zero_()),
    "mu": (torch.optim.ASGD, lambda state, weight: state[weight].pop("mu")),
    "step_size": (torch.optim.Rprop, lambda state, weight: state[weight].update(step_size=torch.ones(8, 6))),
    "anchor": (Anchored, lambda state, weight: state[weight]["anchor"].zero_()),
    "late": (Anchored, lambda state, weight: state[weight].get("late", torch.ones(())).zero_()),
    "sum": (torch.optim.Adagrad, lambda state, weight: state[weight]["sum"].zero_()),
    "count": (Anchored, lambda state, _: state.update(count=0)),
}


@pytest.mark.filterwarnings("ignore:lost the step")
@pytest.mark.parametrize("name", STATE_CHANGES)
def test_changing_any_state_that_the_optimizer_uses_is_an_error_after_a_resume(name, tmp_path):
    kind, change = STATE_CHANGES[name]
    program, expected = (classifier(micro_batches=1, global_batch=5, optimizer=kind) for _ in range(2))
    optimizer, weight = kind(program.model.parameters()), program.model[0].weight
    options = {"optimizer": optimizer, "out": tmp_path, "save_every": 1e-4}
    program.train(**options, steps=1)
    with pytest.raises(ValueError, match=rf"a callback changed state.*\b{name}\b.* of the optimizer"):
        program.train(**options, callbacks=[lambda _: change(optimizer.state, weight) is ...])
    program.train(**options)
    expected.train_plain()
    torch.testing.assert_close(program.model.state_dict(), expected.model.state_dict())


def test_the_entries_of_the_optimizer_are_known_if_the_startup_comparison_fails(tmp_path, monkeypatch):
    program = classifier(micro_batches=1)
    optimizer, weight = torch.optim.Adam(program.model.parameters()), program.model[0].weight
    program.train(optimizer=optimizer, out=tmp_path, steps=1)
    monkeypatch.setattr(verification, "_plain_step", None)
    with pytest.warns(UserWarning, match="could not compare"), pytest.raises(ValueError, match="'exp_avg'"):
        program.train(optimizer=optimizer, out=tmp_path, callbacks=[lambda _: optimizer.state[weight].pop("exp_avg")])


@pytest.mark.parametrize("change", [lambda state, _: state.clear(), STATE_CHANGES["acc_delta"][1]])
def test_a_step_hook_that_changes_the_state_is_an_error(change):
    program = classifier(micro_batches=1)
    optimizer = torch.optim.Adadelta(program.model.parameters())
    optimizer.register_step_post_hook(lambda *_: change(optimizer.state, program.model[0].weight))
    with pytest.raises(ValueError, match="an optimizer step hook changed state"):
        program.train(optimizer=optimizer)


@pytest.mark.parametrize("is_in_place", [True, False])
def test_a_callback_that_changes_one_value_of_a_large_state_is_an_error(is_in_place):
    program = classifier(nn.Linear(8, 4096), nn.Linear(4096, 8), micro_batches=1)
    optimizer, weight = torch.optim.Adam(program.model.parameters()), program.model[1].weight

    def change(_):
        state = optimizer.state[weight]
        if not is_in_place:
            state["exp_avg"] = state["exp_avg"].clone()
        state["exp_avg"][0, 1] += 1

    with pytest.raises(ValueError, match=r"a callback changed state.*'exp_avg'"):
        program.train(optimizer=optimizer, callbacks=[change])


class Counting(torch.optim.Optimizer):
    """SGD that counts its steps in each group, and reads an optional setting and an attribute."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.calls, self.scale = 0, 1.0

    @torch.no_grad()
    def step(self):
        """Updates the parameters."""
        self.calls += 1
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            self._update(group)

    def _update(self, group):
        for weight in group["params"]:
            weight.mul_(1 - group.get("decay", 0)).sub_(weight.grad, alpha=self.scale * group["lr"] / group["count"])


def test_a_callback_sees_the_counters_of_the_optimizer():
    program, counts = classifier(micro_batches=1), []
    optimizer = Counting(program.model.parameters())
    group = optimizer.param_groups[0]

    def log(_):
        group["scale"] = "a label, although the step reads an attribute with this name"
        counts.append((group["count"], optimizer.calls))

    program.train(optimizer=optimizer, callbacks=[log])
    assert counts == [(1, 1), (2, 2), (3, 3), (4, 4)]


def test_a_statistic_that_differs_between_the_optimizers_of_the_layers_gives_a_warning():
    class Measuring(Counting):
        def _update(self, group):
            self.norm = sum(weight.grad.norm().item() for weight in group["params"])
            super()._update(group)

    program = classifier(micro_batches=1)
    with pytest.warns(UserWarning, match="the optimizer's 'norm', because each layer has its own value"):
        program.train(optimizer=Measuring(program.model.parameters()), callbacks=[lambda _: None])


@pytest.mark.parametrize("name", ["count", "decay"])
def test_a_callback_that_sets_an_entry_which_the_step_reads_is_an_error(name):
    program = classifier(micro_batches=1)
    optimizer = Counting(program.model.parameters())
    with pytest.raises(ValueError, match=rf"a callback changed param_groups\[0\]\['{name}'\]"):
        program.train(optimizer=optimizer, callbacks=[lambda _: optimizer.param_groups[0].update({name: 0})])


def test_a_step_hook_that_changes_an_attribute_which_the_step_reads_is_a_warning():
    program = classifier(micro_batches=1)
    optimizer = Counting(program.model.parameters())
    optimizer.label = ""
    optimizer.register_step_post_hook(lambda *_: vars(optimizer).update(label="seen", scale=0.1))
    with pytest.warns(UserWarning, match=r"hook changed optimizer\.scale, which has no effect") as caught:
        program.train(optimizer=optimizer)
    assert not any("label" in str(warning.message) for warning in caught)


def test_a_callback_may_assign_an_equal_setting():
    program = classifier(micro_batches=1)
    optimizer = torch.optim.Adam([{"params": program.model.parameters(), "best": float("nan")}], weight_decay=0)

    def assign(_):
        optimizer.param_groups[0].update(weight_decay=0.0, best=np.float32("nan"))

    assert len(program.train(optimizer=optimizer, callbacks=[assign])) == 4


def test_a_step_hook_that_halves_a_gradient_is_an_error():
    """Halving 512 values leaves the wrapping sum of their bits unchanged."""
    program = classifier(nn.Linear(8, 512), nn.Linear(512, 8), micro_batches=1)
    optimizer, bias = torch.optim.SGD(program.model.parameters(), lr=0.1), program.model[1].bias

    @optimizer.register_step_pre_hook
    def halve(*_):
        bias.grad.mul_(0.5)

    with pytest.raises(ValueError, match=r"an optimizer step hook changed the gradient of .*bias"):
        program.train(optimizer=optimizer)


def test_a_callback_keeps_entries_for_frozen_parameters_and_after_reloading_the_optimizer():
    program, counts = classifier(nn.Linear(8, 8).requires_grad_(False), micro_batches=1), []
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)

    def count(progress):
        optimizer.load_state_dict(optimizer.state_dict())
        for weight in program.model[0].weight, program.model[1].weight:
            counts.append(calls := optimizer.state[weight].get("calls", 0) + 1)
            optimizer.state[weight]["calls"] = calls
            if progress.step == 3:
                del optimizer.state[weight]

    with pytest.warns(UserWarning, match="checkpoints omit the entries .* for untrained parameters"):
        program.train(optimizer=optimizer, callbacks=[count])
    assert counts == [1, 1, 2, 2, 3, 3, 1, 1]


@pytest.mark.filterwarnings("error")
def test_a_callback_may_read_label_and_reload_the_optimizer():
    found, expected = (classifier(schedule=lambda step: 0.5**step, micro_batches=1) for _ in range(2))
    optimizer, plain = (torch.optim.Adam(it.model.parameters(), lr=0.1) for it in (found, expected))
    group, rates, saved = optimizer.param_groups[0], [], []

    def log(progress):
        rates.append(group["lr"])
        group["logged_step"] = progress.step
        saved.append(copy.deepcopy(optimizer.state_dict()))
        optimizer.load_state_dict(saved[-1])

    losses = found.train(optimizer=optimizer, callbacks=[log])
    torch.testing.assert_close(losses, replace(expected, optimizer=lambda _: plain).train_plain(), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(saved[-1]["state"], plain.state_dict()["state"])
    assert rates == [0.1, 0.05, 0.025, 0.0125]
    assert (group["lr"], "initial_lr" in group, optimizer.state) == (0.1, False, {})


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


@pytest.fixture
def as_leader(monkeypatch):
    """Makes a single process apply the checks of a distributed run."""
    build = building.build_model
    monkeypatch.setattr(building, "build_model", lambda *args, **kw: build(*args, **kw | {"is_distributed": True}))


PENALTY = 0.0


class Distillation:
    """A script whose loss and samples depend on state outside the model."""

    def __init__(self):
        self.program = classifier(nn.Dropout(0.0))
        self.teacher = copy.deepcopy(self.program.model)
        self.weights, self.options = {"hard": 1.0}, SimpleNamespace(soft_weight=0.0, term="soft", best=9.0)
        self.samples, self.history, self.total = [list(sample) for sample in self.program.data], [], torch.zeros(())

    def compute_loss(self, model, batch):
        """Returns the loss, and adds it to a total for logging."""
        inputs, labels = batch
        with torch.no_grad():
            guesses = self.teacher(inputs).argmax(1)  # a small change of the teacher rarely has an effect
        output = model(inputs)
        loss = self.weights["hard"] * F.cross_entropy(output, labels) + PENALTY * output.square().mean()
        loss = loss + getattr(self.options, f"{self.options.term}_weight") * F.cross_entropy(output, guesses)
        self.total += loss.detach()
        return loss

    def train(self, callback):
        """Returns the losses of a run."""
        options = {"loss": None, "compute_loss": self.compute_loss, "data": self.samples, "micro_batches": 2}
        return self.program.train(callbacks=[lambda progress: callback(self, progress) is ...], **options)


HIDDEN_CHANGES = {
    r"weights\['hard'\]": lambda script, progress: script.weights.update(hard=1.0 if progress.step < 3 else 0.5),
    r"options\.soft_weight": lambda script, _: setattr(script.options, "soft_weight", 0.1),
    r"teacher\.3\.bias": lambda script, _: script.teacher[3].bias.data.lerp_(script.program.model[3].bias.data, 0.001),
    "PENALTY": lambda *_: globals().update(PENALTY=0.1),
    r"model\.1\.p": lambda script, _: setattr(script.program.model[1], "p", 0.2),
    r"dataset\[1\]\[0\]": lambda script, _: script.samples[1][0].neg_(),
}


@pytest.mark.parametrize("path", HIDDEN_CHANGES)
@pytest.mark.usefixtures("as_leader")
def test_a_change_that_workers_would_miss_is_an_error(path, monkeypatch):
    monkeypatch.setitem(globals(), "PENALTY", 0.0)
    with pytest.raises(ValueError, match=f"a callback changed .*{path}.*workers would not see"):
        Distillation().train(HIDDEN_CHANGES[path])


@pytest.mark.filterwarnings("error")
@pytest.mark.usefixtures("as_leader")
def test_callbacks_may_log_evaluate_and_save(tmp_path):
    def log(script, progress):
        script.history.append(script.total.item())
        script.total.zero_()
        script.options.best = min(script.options.best, progress.loss)
        script.compute_loss(script.program.model.eval(), script.program.data[:5])
        torch.save(script.program.model.state_dict(), tmp_path / "model.pt")

    torch.testing.assert_close(Distillation().train(log), Distillation().program.train_plain(), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("is_scheduler", [False, True])
@pytest.mark.usefixtures("as_leader")
def test_a_callback_that_changes_the_schedule_of_workers_is_an_error(is_scheduler):
    program, plateau = classifier(micro_batches=1), {"decay_from": 100, "best": 9.0}
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)

    def multiplier(step):
        return 0.1 if step >= plateau["decay_from"] else 1

    def react(progress):
        plateau.update({"best": progress.loss} if progress.step == 1 else {"decay_from": progress.step + 1})

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, multiplier) if is_scheduler else multiplier
    with pytest.raises(ValueError, match=r"a callback changed plateau.*decay_from.*the learning rate schedule"):
        program.train(optimizer=optimizer, schedule=schedule, callbacks=[react])
    assert plateau["decay_from"] == 3


class Plateau(lr_scheduler.LRScheduler):
    """A scheduler with a setting outside its attributes, and attributes for logging."""

    def __init__(self, optimizer):
        self.options, self.losses, self.calls = SimpleNamespace(decay_from=100, best=9.0), [], []
        super().__init__(optimizer)

    def get_lr(self):
        """Returns the rates."""
        self.calls.append(self.last_epoch)
        return [rate * (0.1 if self.last_epoch >= self.options.decay_from else 1) for rate in self.base_lrs]

    def record(self, loss):
        """Logs a loss."""
        self.losses.append(loss)
        self.options.best = min(self.losses)


def scheduled():
    """Returns a program with nested schedulers, and those."""
    program = classifier(micro_batches=1)
    optimizer = program.optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1, momentum=0.9)
    parts = [
        Plateau(optimizer),
        lr_scheduler.ExponentialLR(optimizer, 0.9),
        lr_scheduler.MultiStepLR(optimizer, [777]),
        lr_scheduler.LambdaLR(optimizer, lambda _: 1),
    ]
    program.schedule = lr_scheduler.SequentialLR(optimizer, parts, [2, 10, 1000])
    return program, parts


def train_plain_with_scheduler(program, callback):
    losses = []
    for inputs, labels in DataLoader(program.data, program.global_batch):
        program.optimizer.zero_grad()
        losses.append(program.loss(program.model(inputs), labels))
        losses[-1].backward()
        program.optimizer.step()
        callback()
        program.schedule.step()
    return [loss.item() for loss in losses]


SCHEDULER_CHANGES = {
    r"\[0\]\.base_lrs": lambda _, parts: parts[0].base_lrs.__setitem__(0, 0.5),
    r"\[0\]\.options\.decay_from": lambda _, parts: setattr(parts[0].options, "decay_from", 1),
    r"\[1\]\.gamma": lambda _, parts: setattr(parts[1], "gamma", 0.5),
    r"\[2\]\.milestones": lambda _, parts: setattr(parts[2], "milestones", {778: 1}),
    r"\[3\]\.lr_lambdas": lambda _, parts: setattr(parts[3], "lr_lambdas", [lambda _: 0.5]),
    r"\.last_epoch": lambda scheduler, _: scheduler.step(),
}


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("path", SCHEDULER_CHANGES)
@pytest.mark.usefixtures("as_leader")
def test_a_callback_that_changes_the_scheduler_of_workers_is_an_error(path):
    program, parts = scheduled()
    with pytest.raises(ValueError, match=f"a callback changed schedule.*{path}.*the learning rate schedule"):
        program.train(callbacks=[lambda _: SCHEDULER_CHANGES[path](program.schedule, parts)], steps=1)


@pytest.mark.usefixtures("as_leader")
def test_a_step_hook_that_changes_the_scheduler_of_workers_is_an_error():
    program, parts = scheduled()
    program.optimizer.register_step_post_hook(lambda *_: setattr(parts[1], "gamma", 0.5))
    with pytest.raises(ValueError, match=r"step hook changed schedule.*gamma.*the learning rate schedule"):
        program.train(steps=1)


@pytest.mark.filterwarnings("error")
@pytest.mark.usefixtures("as_leader")
def test_a_callback_may_read_label_and_reload_the_scheduler():
    (found, parts), (expected, plain_parts) = scheduled(), scheduled()

    def log(progress):
        found.schedule.get_last_lr().append(progress.loss)
        found.schedule.logged_step = progress.step
        parts[0].record(progress.loss)
        found.schedule.load_state_dict(copy.deepcopy(found.schedule.state_dict()))

    losses = found.train(callbacks=[log])
    torch.testing.assert_close(losses, train_plain_with_scheduler(expected, lambda: None))
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())
    assert parts[0].calls == plain_parts[0].calls


class Polynomial(lr_scheduler.LRScheduler):
    """A scheduler that shares its configuration with the script, and is NaN after its last step."""

    def __init__(self, optimizer, config):
        self.config = config
        super().__init__(optimizer)

    def get_lr(self):
        """Decays the rates."""
        return [rate * np.power(1 - self.last_epoch / self.config["total"], 0.9) for rate in self.base_lrs]


@pytest.mark.usefixtures("as_leader")
def test_a_callback_may_change_only_the_unused_keys_of_a_schedulers_configuration():
    program, config = classifier(micro_batches=1), {"total": 10, "best": 9.0}
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)

    def react(progress):
        config.update({"best": progress.loss} if progress.step == 1 else {"total": 20})

    with pytest.raises(ValueError, match=r"a callback changed .*total.*the learning rate schedule"):
        program.train(optimizer=optimizer, schedule=Polynomial(optimizer, config), callbacks=[react])


def test_a_script_may_count_steps_in_the_state_of_sgd():
    program = classifier(micro_batches=1)
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    parameter, counts = next(program.model.parameters()), []
    optimizer.state[parameter]["step"] = 0

    def count(progress):
        optimizer.state[parameter]["step"] += 1
        counts.append(optimizer.state[parameter]["step"])

    program.train(optimizer=optimizer, callbacks=[count], steps=3)
    assert counts == [1, 2, 3]


def test_one_process_applies_a_change_of_the_scheduler():
    (found, parts), (expected, plain_parts) = scheduled(), scheduled()
    found.train(callbacks=[lambda _: setattr(parts[1], "gamma", 0.5)])
    train_plain_with_scheduler(expected, lambda: setattr(plain_parts[1], "gamma", 0.5))
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_one_process_applies_the_changes_of_a_callback():
    found = Distillation().train(lambda script, progress: script.weights.update(hard=0.5**progress.step))
    weights = (0.5**step for step in range(4))
    expected = replace(Distillation().program, loss=lambda output, y: next(weights) * F.cross_entropy(output, y))
    torch.testing.assert_close(found, expected.train_plain(), rtol=1e-5, atol=1e-5)


class Annealed(nn.Module):
    """A layer whose scale depends on the step."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.zeros(()))

    def forward(self, x):
        """Counts the step."""
        self.step += 1
        return x / self.step.clone()


def test_a_buffer_can_anneal_a_value():
    assert_matches_plain(lambda: classifier(Annealed()))


def observed_training(train, is_global):
    """Returns what step hooks see of a model with tied weights, and the moving average that they keep."""
    torch.manual_seed(0)
    program = classifier(nn.Linear(8, 8), nn.Linear(8, 8), schedule=lambda step: 1 / (1 + step), clip=0.5)
    program.model[2].weight = program.model[1].weight
    weights, seen = list(program.model.parameters()), []
    optimizer = torch.optim.SGD(weights, lr=0.1, momentum=0.9)
    average = [weight.detach().clone() for weight in weights]

    def before(optimizer, *_):
        seen.append([optimizer.param_groups[0]["lr"], [weight.grad.clone() for weight in weights]])

    def after(optimizer, *_):
        seen.append([optimizer.state[weight]["momentum_buffer"].clone() for weight in weights])
        for mean, weight in zip(average, weights, strict=True):
            mean.lerp_(weight.detach(), 0.1)

    with (
        (register_optimizer_step_pre_hook if is_global else optimizer.register_step_pre_hook)(before),
        (register_optimizer_step_post_hook if is_global else optimizer.register_step_post_hook)(after),
    ):
        return train(program, spot.SGD(lr=0.1, momentum=0.9) if is_global else optimizer), seen, average


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.usefixtures("as_leader")
def test_step_hooks_run_once_per_step_on_the_whole_model(is_global):
    def train_plain(program, optimizer):
        return replace(program, optimizer=optimizer if is_global else lambda _: optimizer).train_plain()

    found = observed_training(lambda program, optimizer: program.train(optimizer=optimizer), is_global)
    torch.testing.assert_close(found, observed_training(train_plain, is_global), rtol=1e-5, atol=1e-5)


def clamp(optimizer, *_):
    for weight in optimizer.param_groups[0]["params"]:
        weight.data.clamp_(-0.3, 0.3)


def hooked(hook):
    def make_optimizer(parameters):
        optimizer = torch.optim.SGD(parameters, lr=0.1)
        optimizer.register_step_post_hook(hook)
        return optimizer

    return make_optimizer


def test_only_the_hooks_of_a_layer_may_change_its_weights():
    assert_matches_plain(lambda: classifier(optimizer=hooked(clamp)))
    program, calls = classifier(), []
    with pytest.raises(ValueError, match="step hook changed weight of layer 0, Linear, but it runs only on the leader"):
        program.train(optimizer=hooked(clamp)(program.model.parameters()))
    with pytest.raises(ValueError, match="a step hook changes calls, but the function `optimizer` registers it"):
        program.train(optimizer=hooked(lambda *_: calls.append(1)))


class Extended(torch.optim.SGD):
    """SGD that passes itself to a function after each update."""

    total = 0

    def __init__(self, parameters, extension):
        super().__init__(parameters, lr=0.1)
        self.extension, self.count, self.history = extension, 0, []

    def step(self):
        """Updates the parameters."""
        super().step()
        self.count += 1
        self.extension(self)


def count_second_step():
    SECOND_STEPS.append(1)


SECOND_STEPS = []
SHARED_CHANGES = {
    "SECOND_STEPS": lambda optimizer: optimizer.count == 2 and count_second_step(),
    "PENALTY": lambda _: globals().update(PENALTY=PENALTY + 0.1),
    "Extended.total": lambda _: setattr(Extended, "total", Extended.total + 1),
    "optimizer.history": lambda optimizer: optimizer.history.append(1),
    "optimizer.teacher.bias": lambda optimizer: optimizer.teacher.bias.data.mul_(0.9),
    "optimizer.scale": lambda optimizer: optimizer.scale.mul_(0.9),
    "optimizer.weight": lambda optimizer: setattr(optimizer, "weight", 1 / optimizer.count),
}


@pytest.mark.parametrize("path", SHARED_CHANGES)
def test_a_step_method_that_changes_shared_state_is_an_error(path, monkeypatch):
    monkeypatch.setitem(globals(), "PENALTY", 0.0)
    program, scale = classifier(nn.Linear(8, 8).requires_grad_(False)), torch.ones(())
    optimizer = Extended(program.model.parameters(), SHARED_CHANGES[path])
    optimizer.teacher, optimizer.scale, optimizer.weight = program.model[1], scale, 1.0
    state = copy.deepcopy(program.model.state_dict())
    with pytest.raises(ValueError, match=f"Extended.step changes [a-z_.]*{path}, which"):
        program.train(optimizer=optimizer, loss=lambda output, y: optimizer.weight * F.cross_entropy(scale * output, y))
    torch.testing.assert_close(program.model.state_dict(), state, rtol=0, atol=0)
    assert scale == optimizer.weight == 1


@pytest.mark.filterwarnings("error")
def test_a_step_method_may_change_its_own_parameters_and_attributes():
    def extension(optimizer):
        optimizer.history.append(clamp(optimizer))

    assert_matches_plain(lambda: classifier(optimizer=lambda parameters: Extended(parameters, extension)))


def test_a_step_method_may_read_a_global_variable_only_after_its_first_step():
    def decay(optimizer):
        for weight in optimizer.param_groups[0]["params"]:
            weight.data.mul_(1 - 0.1 / np.sqrt(optimizer.count))

    extended = partial(Extended, extension=lambda optimizer: optimizer.count > 1 and decay(optimizer))
    assert_matches_plain(lambda: classifier(optimizer=extended))


def test_a_callback_that_changes_an_attribute_of_the_optimizer_is_a_warning():
    program = classifier(micro_batches=1)
    optimizer = Extended(program.model.parameters(), lambda _: None)
    with pytest.warns(UserWarning, match=r"a callback changed optimizer\.count, which has no effect"):
        program.train(optimizer=optimizer, callbacks=[lambda _: setattr(optimizer, "count", -1)], steps=1)


def test_a_replaced_step_method_is_an_error():
    program = classifier()
    optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    step = optimizer.step
    optimizer.step = lambda: (step(), clamp(optimizer))
    with pytest.raises(TypeError, match=r"replaced optimizer\.step"):
        program.train(optimizer=optimizer)


def test_step_hooks_need_the_copy_and_do_not_resume(tmp_path):
    program = classifier()
    options = {"optimizer": hooked(lambda *_: None)(program.model.parameters()), "out": tmp_path}
    with pytest.raises(ValueError, match="leader_copy=False does not support optimizer step hooks"):
        program.train(leader_copy=False, **options)
    program.train(steps=1, **options)
    with pytest.warns(UserWarning, match="step hooks start after step 1"):
        program.train(steps=2, **options)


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


class MergingAdapter(nn.Linear):
    """A layer that adds its adapter to the weight in evaluation mode, as those of `loralib` do."""

    def __init__(self):
        super().__init__(8, 8)
        self.adapter, self.is_merged = nn.Parameter(torch.randn(8, 8)), False

    def train(self, mode=True):
        """Merges or unmerges the adapter."""
        if self.is_merged == mode:
            self.weight.data.add_(self.adapter.data, alpha=-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        """Applies the weight and the adapter."""
        return super().forward(x) + (0 if self.is_merged else F.linear(x, self.adapter))


class CachedBias(nn.Linear):
    """A layer that caches its bias until it returns to training mode, as the attention of LeViT does."""

    def __init__(self):
        super().__init__(8, 8)
        self.cache = {}

    def train(self, mode=True):
        """Clears the cache for training."""
        self.cache = {} if mode else self.cache
        return super().train(mode)

    def forward(self, x):
        """Applies the weight and the bias."""
        return F.linear(x, self.weight, self.bias if self.training else self.cache.setdefault(0, self.bias.clone()))


@pytest.mark.parametrize("layer", [FakeQuantize, MergingAdapter, CachedBias])
def test_validation_does_not_change_the_model(layer):
    found = classifier(layer(), micro_batches=1)
    expected, plain = copy.deepcopy(found), copy.deepcopy(found)
    losses = found.train(validation=found.data, validate_every=1)
    expected.train()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
    # Plain PyTorch must not validate, because that would update the observer. It sees the same batches.
    torch.testing.assert_close(losses, plain.train_plain(), rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(found.model.state_dict(), plain.model.state_dict())
    output = found.model.eval()(torch.ones(2, 6))
    assert output.equal(expected.model.eval()(torch.ones(2, 6)))
    torch.testing.assert_close(output, plain.model.eval()(torch.ones(2, 6)))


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
