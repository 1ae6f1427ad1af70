"""Gives all workers the same buffers, and sends only those that differ."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

import torch
from torch import Tensor
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors

from .._checksum import checksum
from .._torch_state import dumps, loads
from .group import Group, Header
from .state import load_tensors

#: Small buffers of these types, such as running statistics, are concatenated. Each would cost a transfer from the GPU.
_COALESCED_TYPES = (torch.float32, torch.int64)
_MAX_COALESCED_ELEMENTS = 1 << 14

#: Groups of names, each with its only buffer or with the concatenation of its buffers.
_Coalesced = list[tuple[list[str], Tensor]]


def describe(buffers: dict[str, Tensor]) -> Header:
    """Return the header field that the other functions need from this worker."""
    on_gpu = {name: buffer for name, buffer in buffers.items() if not buffer.is_cpu}
    values = buffers | _split(_coalesce(on_gpu), on_gpu, "cpu")
    return {"buffers": {name: [list(buffer.shape), checksum(values[name])] for name, buffer in buffers.items()}}


def differing(headers: list[Header]) -> list[str]:
    """Return the names of the buffers whose values differ. Caches that differ in shape stay local."""
    first, *others = (header["buffers"] for header in headers)
    changed, local = set[str](), set[str]()
    for other in others:
        for name, own in first.items():
            if (theirs := other.get(name)) != own:
                (changed if theirs is not None and theirs[0] == own[0] else local).add(name)
    return [name for name in first if name in changed and name not in local]


def broadcast(group: Group, buffers: dict[str, Tensor], headers: list[Header]) -> Callable[[], None]:
    """Send the first worker's values of the `differing` buffers, and return a function that loads them."""
    data = None
    if names := differing(headers):
        data = group.broadcast(headers[0]["rank"], lambda: dumps(_coalesce({name: buffers[name] for name in names})))
    return lambda: load_tensors(buffers, {} if data is None else _split(loads(data), buffers))


def _coalesce(buffers: dict[str, Tensor]) -> _Coalesced:
    groups = defaultdict[object, dict[str, Tensor]](dict)
    for name, buffer in buffers.items():
        is_plain = type(buffer) is Tensor and buffer.layout == torch.strided and buffer.dtype in _COALESCED_TYPES
        is_small = buffer.numel() <= _MAX_COALESCED_ELEMENTS
        groups[(buffer.device, buffer.dtype) if is_plain and is_small else name][name] = buffer.detach()
    return [(list(group), _concatenate(list(group.values()))) for group in groups.values()]


def _concatenate(tensors: list[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else _flatten_dense_tensors(tensors)


def _split(coalesced: _Coalesced, like: dict[str, Tensor], device: str | None = None) -> dict[str, Tensor]:
    """Reverse `_coalesce`. Each concatenation is first moved to `device`, by default that of its buffers in `like`."""
    values = {}
    for names, tensor in coalesced:
        if len(names) == 1:
            values[names[0]] = tensor
        else:
            buffers = [like[name] for name in names]
            values |= zip(names, _unflatten_dense_tensors(tensor.to(device or buffers[0].device), buffers), strict=True)
    return values
