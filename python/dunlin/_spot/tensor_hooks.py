"""Tells the hooks that user code registers from Dunlin's own. A graph does not expose the hooks of its tensors."""

from typing import Any

from torch.utils.hooks import RemovableHandle

from .nested import differentiable

_own_hooks = 0


def make_gradients_contiguous(activations: Any) -> None:
    """Gives the gradients at a cut the strides that they would have in a message, because rounding depends on them."""
    global _own_hooks
    for tensor in differentiable(activations):
        if not tensor.is_leaf:
            tensor.register_hook(lambda gradient: None if gradient is None else gradient.contiguous())
            _own_hooks += 1


def count_other_hooks() -> int:
    """Returns a number that increases whenever any other hook is registered."""
    return int(RemovableHandle.next_id) - _own_hooks
