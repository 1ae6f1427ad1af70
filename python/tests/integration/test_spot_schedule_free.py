"""Schedule-free optimizers in `spot.train`: the weights that `optimizer.eval()` swaps in."""

import copy
import sys
from types import SimpleNamespace

import pytest
import torch
from optimizer_support import ScheduleFreeSgd
from spot_support import classifier, launch
from torch import nn

pytestmark = pytest.mark.filterwarnings("error")


class Counting(ScheduleFreeSgd):
    """Keeps its mode and a step count in its group, as the `schedulefree` package does."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.param_groups[0].update(k=0, train_mode=True)

    def step(self):
        """Takes a step with a growing rate."""
        group = self.param_groups[0]
        assert group["train_mode"]
        group["k"] += 1
        group["lr"] = 0.1 * group["k"]
        super().step()

    def eval(self):
        """Swaps in the weights for evaluation."""
        self.param_groups[0]["train_mode"] = False
        super().eval()

    def train(self):
        """Reverses `eval`."""
        self.param_groups[0]["train_mode"] = True
        super().train()


def tied():
    torch.manual_seed(0)
    program = classifier(nn.Linear(8, 8), nn.Linear(8, 8))
    program.model[2].weight = program.model[1].weight
    program.optimizer = Counting(program.model.parameters())
    return program


def evaluated(program):
    """Returns the loss of the dataset and the weights in evaluation mode, without changing `program`."""
    model, optimizer = copy.deepcopy((program.model, program.optimizer))
    optimizer.eval()
    return program.loss(model(program.data[:][0]), program.data[:][1]).item(), model.state_dict()


def plain(epochs):
    program = tied()
    optimizer, program.optimizer = program.optimizer, lambda _: optimizer
    for _ in range(epochs):
        program.train_plain()
    program.optimizer = optimizer
    return evaluated(program)


def test_validation_callbacks_and_the_script_get_the_weights_for_evaluation():
    program, seen = tied(), []

    def evaluate(progress):
        seen.append((progress.validation_loss, evaluated(program)[1]))

    program.train(validation=program.data, validate_every=2, callbacks=[evaluate])
    torch.testing.assert_close([seen[-1], evaluated(program)], [plain(1)] * 2)


def test_the_state_is_returned_after_a_resume_and_serves_another_call(tmp_path):
    for steps in (2, 4):
        tied().train(out=tmp_path, steps=steps)
    with pytest.warns(UserWarning, match="nothing was trained"):
        (program := tied()).train(out=tmp_path, steps=4)
    torch.testing.assert_close(evaluated(program), plain(1))
    program.train()
    torch.testing.assert_close(evaluated(program), plain(2))


def test_an_optimizer_in_evaluation_mode_is_switched_to_training(tmp_path):
    def train(program):
        program.optimizer.eval()
        program.train(out=tmp_path)
        torch.testing.assert_close(evaluated(program), plain(1))

    train(program := tied())
    with pytest.warns(UserWarning, match="nothing was trained|different script"):
        train(program)


def test_a_function_is_rejected_even_if_the_first_steps_change_nothing():
    class Silent(ScheduleFreeSgd):
        def step(self):
            self.param_groups[0]["lr"] = 0.0
            super().step()

    with pytest.raises(ValueError, match=r"optimizer.eval\(\) swaps in"):
        classifier(optimizer=Silent).train()


def test_errors_name_the_alternative():
    base = (program := tied()).optimizer
    with pytest.raises(TypeError, match=r"wraps another.*AdamWScheduleFree"):
        program.train(optimizer=SimpleNamespace(base=base, train=base.train, eval=base.eval))
    for callback in (lambda _: base.eval(), lambda _: ScheduleFreeSgd.eval(base)):
        with pytest.raises(ValueError, match=r"only on the result of copy.deepcopy"):
            program.train(callbacks=[callback])


def test_the_leader_of_two_stages_returns_the_state(tmp_path):
    launch(__file__, tmp_path / "result.pt", workers=2)
    torch.testing.assert_close(torch.load(tmp_path / "result.pt"), plain(1))


def test_the_leader_needs_its_copy(tmp_path):
    with pytest.raises(ValueError, match="leader_copy=False does not support schedule-free"):
        tied().train(out=tmp_path, leader_copy=False)


if __name__ == "__main__":
    trained = tied()
    trained.train(stages=2, validation=trained.data, validate_every=1)
    torch.save(evaluated(trained), sys.argv[1])
