"""Finds a parameter that every forward pass changes again, such as a moving average of other weights.

A constraint such as clipping gives the same result however often it is applied. These updates do not.
"""

from contextlib import suppress

import torch
from torch import Tensor, nn

from .._tensor_memory import is_wrapper
from .autograd_graph import discarding_activations
from .fingerprint import discarding_caches
from .model import Model
from .nested import call
from .placeholders import MAX_UNSHARED_ELEMENTS, synthetic_state
from .repeated_pass import relative_difference

#: The change that counts as rounding, in units of the parameter type's precision.
_TOLERANCE = 4


def find_running_parameter(model: Model, samples: int) -> str | None:
    """Returns the name of such a parameter. A pass with the real weights must have filled the caches."""
    with (
        suppress(Exception),  # synthetic weights may be invalid for a layer, or it may need gradients
        model.dry_run(),
        model.ties.restored(),
        discarding_caches(model),
        # A moving average starts as a copy, which an update with the real weights would not change.
        synthetic_state([nn.ModuleList(model.roots)], lambda tensor: isinstance(tensor, nn.Parameter)),
        discarding_activations(),
    ):
        first, second = _parameters_after_pass(model, samples), _parameters_after_pass(model, samples)
        for name, value in first.items():
            if relative_difference([value], [second[name]]) > _TOLERANCE * torch.finfo(value.dtype).eps:
                return name
    return None


def _parameters_after_pass(model: Model, samples: int) -> dict[str, Tensor]:
    """Runs the unsplit model and the loss, and returns copies of the small parameters."""
    value, target = model.load(0, 0, list(range(samples)))
    for root in model.roots:
        value = call(root, value)
    model.run_loss(value, target)
    return {
        name: parameter.detach().clone()
        for prefix, root in model.named_roots()
        for name, parameter in root.named_parameters(prefix)
        if parameter.is_floating_point() and not is_wrapper(parameter) and parameter.numel() <= MAX_UNSHARED_ELEMENTS
    }
