"""Optimizers whose state holds a copy of the weights."""

import torch


class ShadowSgd(torch.optim.Optimizer):
    """SGD on a copy of the weights, which the parameters follow halfway in each step."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        """Updates the copy and the parameters."""
        for weight in self.param_groups[0]["params"]:
            self.state[weight].setdefault("z", weight.clone()).sub_(weight.grad, alpha=self.param_groups[0]["lr"])
        self._move_toward_copy(0.5)

    @torch.no_grad()
    def _move_toward_copy(self, fraction):
        for weight, state in self.state.items():
            weight.lerp_(state["z"], fraction)


class ScheduleFreeSgd(ShadowSgd):
    """Also has the modes of a schedule-free optimizer."""

    def eval(self):
        """Extrapolates away from the copy."""
        self._move_toward_copy(-1.0)

    def train(self):
        """Reverses `eval`."""
        self._move_toward_copy(0.5)
