"""Detects optimizers whose state holds a second copy of the weights, which averaging the parameters does not reach."""

from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._optimizer_state import has_evaluation_weights
from .group import Group

#: The steps of an optimizer after which it is checked. Lookahead creates its copy only after a few.
_CHECKED_STEPS = (1, 32)
#: A tensor counts as a copy of a parameter within this relative distance.
_MAX_DISTANCE = 0.5
#: The momentum of a smaller parameter can be that close by chance.
_MIN_ELEMENTS = 16


class WeightCopyCheck:
    """Rejects schedule-free optimizers, whose copies drift apart without limit, and warns about other copies."""

    def __init__(self, group: Group, strategy: str) -> None:
        self._group, self._strategy = group, strategy
        self._steps = WeakKeyDictionary[Optimizer, int]()

    def after_step(self, optimizer: Optimizer) -> None:
        """Count a step that other workers take too, and check `optimizer` if that is due."""
        if len(self._group.members) == 1:
            return
        steps = self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        if steps not in _CHECKED_STEPS or (key := _find_copy(optimizer)) is None:
            return
        problem = (
            f"{type(optimizer).__name__} keeps a copy of the weights in its state {key!r}, which strategy "
            f"{self._strategy!r} does not average"
        )
        advice = "use the strategy 'allreduce' or another optimizer"
        # `auto` averages gradients for as long as all workers keep up.
        if has_evaluation_weights(optimizer) and self._strategy != "auto":
            self._group.fail(f"{problem}, so optimizer.eval() would give a poor model; {advice}")
        self._group.warn_once("weight copy", f"{problem}. Steps that use the copy can undo the averaging; {advice}")


def _find_copy(optimizer: Optimizer) -> str | None:
    """Return the key of the state that resembles the largest parameter, if any."""
    parameters = [key for key, state in optimizer.state.items() if isinstance(key, Tensor) and isinstance(state, dict)]
    parameters = [parameter for parameter in parameters if parameter.numel() >= _MIN_ELEMENTS]
    # Of PyTorch's optimizers, only ASGD has a copy, and it never reads it back.
    if not parameters or type(optimizer).__module__.startswith("torch.optim"):
        return None
    largest = max(parameters, key=Tensor.numel)
    weights = largest.detach()
    for key, value in optimizer.state[largest].items():
        is_comparable = isinstance(value, Tensor) and value.shape == weights.shape and value.layout == torch.strided
        if is_comparable and weights.dist(value.to(weights)) < _MAX_DISTANCE * weights.norm():
            return str(key)
    return None
