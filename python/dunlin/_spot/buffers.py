"""Handles module buffers that change in the forward pass, such as the running means of batch normalization.

Every micro-batch starts from the same values. After the step, a buffer becomes the mean of the micro-batches' results.
A buffer that is only a cache is restored by `caches` first, and so does not count as changed.
"""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from .._module_buffers import Buffer, buffers_of
from .._tensor_memory import overwrite
from .codec import flat_bytes

#: The size up to which a buffer is checked for changes after every micro-batch. Larger buffers are checked only if they
#: changed during profiling.
MAX_CHECKED_ELEMENTS = 1 << 16


def identical(first: Tensor, second: Tensor) -> bool:
    """Returns whether two tensors are bitwise identical."""
    if first.shape != second.shape:
        return False
    # Converting to NumPy would make the storage non-resizable, but quantization observers resize their buffers.
    one, other = flat_bytes(first), flat_bytes(second).to(first.device)
    # PyTorch compares one element at a time, so wider elements are faster.
    if all(size % 8 == 0 for each in (one, other) for size in (each.numel(), each.storage_offset())):
        one, other = one.view(torch.int64), other.view(torch.int64)
    return bool(one.equal(other))


def is_overwritten(old: Tensor | None, new: Tensor | None) -> bool:
    """Returns whether a buffer has other values of the same shape and type, unlike a table that has grown."""
    is_comparable = old is not None and new is not None and (old.shape, old.dtype) == (new.shape, new.dtype)
    return is_comparable and not identical(old, new)


class Snapshot:
    """The saved buffers of a layer: all of them, or the small persistent ones and those named in `mutable`."""

    def __init__(self, layer: nn.Module, mutable: Collection[str] | None = None) -> None:
        self._saved = [
            (buffer, buffer.tensor.detach().clone())
            for buffer in buffers_of(layer)
            if mutable is None
            or buffer.name in mutable
            or (buffer.is_persistent and buffer.tensor.numel() <= MAX_CHECKED_ELEMENTS)
        ]
        self._in_place: list[tuple[Tensor, Tensor]] = []
        #: The buffers that the last `rewind` has restored.
        self.restored: list[Buffer] = []

    def overwritten(self) -> list[str]:
        """Returns the buffers that have other values of the same shape."""
        return [buffer.name for buffer, saved in self._saved if is_overwritten(saved, buffer.current())]

    def rewind(self) -> dict[str, Tensor]:
        """Restores the saved values, and returns the new values of the buffers that had changed."""
        changed, self._in_place, self.restored = {}, [], []
        for buffer, saved in self._saved:
            if buffer.is_persistent and not hasattr(buffer.module, buffer.attribute):  # `train()` may delete a cache
                buffer.module.register_buffer(buffer.attribute, buffer.tensor)
            current = buffer.current()
            if current is None or (not buffer.is_persistent and current.shape != saved.shape):
                continue  # this is a cache, and restoring only the buffer could contradict the module's attributes
            if not identical(current, saved):
                if buffer.is_persistent and current.layout != torch.strided:
                    raise ValueError(
                        f"sparse buffer {buffer.attribute} of {type(buffer.module).__name__} changes in the forward "
                        "pass, which is unsupported; store it as a dense tensor"
                    )
                changed[buffer.name] = current.detach().clone()
                self.restored.append(buffer)
                if current is buffer.tensor:
                    self._in_place.append((current, changed[buffer.name]))
                else:
                    setattr(buffer.module, buffer.attribute, buffer.tensor)
                overwrite(buffer.tensor, saved)
        return changed

    def replay(self) -> None:
        """Reapplies the in-place changes that `rewind` undid, because the backward pass may read them."""
        for tensor, value in self._in_place:
            overwrite(tensor, value)


def average(layer: nn.Module, micro_batches: list[tuple[float, dict[str, Tensor]]]) -> dict[str, Tensor]:
    """Returns the new buffers of a layer, given each micro-batch's share of the samples and its changed buffers."""
    averaged = {}
    for name in sorted({name for _, changed in micro_batches for name in changed}):
        current = layer.get_buffer(name).cpu()
        values = [(share, changed.get(name, current)) for share, changed in micro_batches]
        first = values[0][1]
        if any(value.shape != first.shape for _, value in values):
            raise ValueError(
                f"the shape of buffer {name} of {type(layer).__name__} differs between micro-batches; "
                "register it with persistent=False if it is a cache, or use micro_batches=1"
            )
        if all(identical(value, first) for _, value in values[1:]):
            averaged[name] = first
        else:
            terms = [share * (value.cdouble() if value.is_complex() else value.double()) for share, value in values]
            mean = sum(terms[1:], terms[0])
            averaged[name] = (mean if first.is_floating_point() or first.is_complex() else mean.round()).to(first.dtype)
    return averaged
