"""Gives all workers the same buffers, and sends only those that differ."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from .._checksum import checksum
from .._torch_state import dumps, loads
from .group import Group, Header
from .state import load_tensors


def describe(buffers: dict[str, Tensor]) -> Header:
    """Return the header field that the other functions need from this worker."""
    return {"buffers": {name: [list(buffer.shape), checksum(buffer)] for name, buffer in buffers.items()}}


def differing(headers: list[Header]) -> list[str]:
    """Return the names of the buffers whose values differ. Caches that differ in shape stay local."""
    names = []
    for name, (shape, value) in headers[0]["buffers"].items():
        shapes, values = zip(*(header["buffers"].get(name, (None, None)) for header in headers), strict=True)
        if all(other == shape for other in shapes) and any(other != value for other in values):
            names.append(name)
    return names


def broadcast(group: Group, buffers: dict[str, Tensor], headers: list[Header]) -> Callable[[], None]:
    """Send the first worker's values of the `differing` buffers, and return a function that loads them."""
    data = None
    if names := differing(headers):
        data = group.broadcast(headers[0]["rank"], lambda: dumps({name: buffers[name].detach() for name in names}))
    return lambda: load_tensors(buffers, {} if data is None else loads(data))
