"""Avoids or shortens the imports that PyTorch defers to the first use of a feature.

They take a third of the time until a replacement worker joins. Importing this module does not import PyTorch.
"""

from __future__ import annotations

import gc
import inspect
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.optim import Optimizer

#: The methods of `Optimizer` whose only decorator excludes them from `torch.compile`, which it imports.
_UNCOMPILED_METHODS = ("add_param_group", "state_dict", "load_state_dict", "zero_grad")


@dataclass(frozen=True, eq=False)
class StandardOptimizer:
    """A factory for a class of `torch.optim`."""

    name: str
    settings: dict[str, Any]

    def __call__(self, parameters: list[Any]) -> Optimizer:
        """Creates the optimizer."""
        import torch

        return getattr(torch.optim, self.name)(parameters, **self.settings)

    def without_compiler(self, parameters: list[Any]) -> Optimizer:
        """Creates an optimizer that runs the same code, but must not be compiled."""
        import torch

        base = getattr(torch.optim, self.name)
        methods = {name: undecorated(getattr(base, name)) for name in _UNCOMPILED_METHODS}
        # The decorator of `step` also disables gradients. The constructor adds the wrapper that runs step hooks.
        methods["step"] = torch.no_grad()(undecorated(base.step))
        return type(self.name, (base,), methods)(parameters, **self.settings)


def undecorated(method: Any) -> Any:
    """Removes PyTorch's decorators, but none that a script has added."""
    return inspect.unwrap(method, stop=lambda wrapper: not _is_from_torch(wrapper))


def _is_from_torch(function: Any) -> bool:
    # A wrapper's `__module__` is that of the function that it wraps.
    return str(getattr(function, "__globals__", {}).get("__name__")).startswith("torch.")


def preload(optimizer: object) -> None:
    """Triggers the imports that training needs with garbage collection off, which saves a quarter of their time."""
    import torch

    if "torch._dynamo" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        weight = torch.zeros(1, requires_grad=True)
        weight.backward(torch.zeros(1))
        if not isinstance(optimizer, StandardOptimizer):
            torch.optim.SGD([weight], lr=0.0)
    finally:
        # Move the new objects to the oldest generation, or the next collections would traverse them anyway. That would
        # also unfreeze any objects that the script has frozen.
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
        gc.enable()
