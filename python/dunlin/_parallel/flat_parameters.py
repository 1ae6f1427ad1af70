"""The copy of the parameters that a strategy averages."""

from __future__ import annotations

import torch
from torch import Tensor

from .._tensor_memory import gpu_memory_bytes, host_buffer
from .replica import Slot

#: The part of a GPU's memory that the copy may take. The ``torch.distributed`` backend briefly needs twice that.
_MAX_GPU_FRACTION = 0.05


class FlatParameters:
    """A float32 copy of some parameters, in one array.

    The engine needs it in host memory, but local SGD only once per interval. In between, a copy of GPU parameters stays
    on their GPU if it fits, so that a step transfers nothing.
    """

    def __init__(self, slots: list[Slot], *, is_needed_in_every_step: bool = True) -> None:
        size, has_gpu = sum(slot.parameter.numel() for slot in slots), any(slot.parameter.is_cuda for slot in slots)
        self._host = host_buffer([size], torch.float32, for_gpu=has_gpu).zero_()
        device = None if is_needed_in_every_step else _gpu_with_room(slots, 4 * size)
        self._values = self._host if device is None else torch.zeros_like(self._host, device=device)
        #: The array for the engine. It has the values of `views` only after `to_host`.
        self.array = self._host.numpy()
        #: The values of each parameter.
        self.views = split(self._values, slots)

    def to_host(self) -> None:
        """Give `array` the values of `views`."""
        if self._values is not self._host:
            self._host.copy_(self._values)

    def from_host(self) -> None:
        """Give `views` the values of `array`."""
        if self._values is not self._host:
            self._values.copy_(self._host)


def split(flat: Tensor, slots: list[Slot]) -> dict[Slot, Tensor]:
    """Return a view of `flat` for each parameter, in its shape."""
    parts = flat.split_with_sizes([slot.parameter.numel() for slot in slots])
    return {slot: part.view(slot.parameter.shape) for slot, part in zip(slots, parts, strict=True)}


def _gpu_with_room(slots: list[Slot], size_bytes: int) -> torch.device | None:
    """Return the GPU that has all the parameters, if it can spare `size_bytes`."""
    devices = {slot.parameter.device for slot in slots}
    if len(devices) != 1 or (device := devices.pop()).type != "cuda":
        return None
    return device if size_bytes <= _MAX_GPU_FRACTION * gpu_memory_bytes(device) else None
