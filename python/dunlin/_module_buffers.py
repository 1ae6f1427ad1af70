"""Lists the buffers of a PyTorch module, with the places where they are registered."""

from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor, nn


class Buffer(NamedTuple):
    """A buffer and where it is registered."""

    name: str
    tensor: Tensor
    module: nn.Module
    attribute: str
    is_persistent: bool

    def current(self) -> Tensor | None:
        """Returns what the module now holds in place of `tensor`."""
        found: Tensor | None = getattr(self.module, self.attribute, None)
        return found


def buffers_of(layer: nn.Module) -> Iterator[Buffer]:
    """Yields the buffers of a layer."""
    for prefix, module in layer.named_modules():
        for attribute, tensor in module._buffers.items():
            if tensor is not None:
                is_persistent = attribute not in module._non_persistent_buffers_set
                yield Buffer(f"{prefix}.{attribute}".removeprefix("."), tensor, module, attribute, is_persistent)
