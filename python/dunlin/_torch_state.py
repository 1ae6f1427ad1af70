"""Serialization of PyTorch state for other processes, without running code on load."""

from __future__ import annotations

from collections.abc import Callable
from io import SEEK_SET, BytesIO, RawIOBase
from typing import Any

#: Floats are stored as strings with this prefix, because PyTorch 1.13 cannot load them with ``weights_only``.
_FLOAT_PREFIX = "float:"


def dump(state: Any, file: Any) -> None:
    """Serialize nested dicts, lists and tuples of tensors and scalars to an object with `write` and `flush`."""
    import torch

    torch.save(_map_leaves(state, _encode_float), file)


def dumps(state: Any) -> bytes:
    """Return what `dump` would write."""
    file = BytesIO()
    dump(state, file)
    return file.getvalue()


def load(file: Any, **options: Any) -> Any:
    """Deserialize what `dump` has written, placing tensors on the CPU. The options are those of `torch.load`."""
    import torch

    return _map_leaves(torch.load(file, map_location="cpu", weights_only=True, **options), _decode_float)


def loads(data: bytes | memoryview) -> Any:
    """Deserialize the result of `dumps`."""
    return load(MemoryReader(data))


class MemoryReader(RawIOBase):
    """A file that reads from memory. Unlike `BytesIO`, it does not copy a view first."""

    def __init__(self, data: bytes | memoryview) -> None:
        self._data, self._position = memoryview(data), 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = SEEK_SET) -> int:
        self._position = max(0, offset + (0, self._position, len(self._data))[whence])
        return self._position

    def readinto(self, buffer: Any) -> int:
        part = self._data[self._position : self._position + len(buffer)]
        buffer[: len(part)] = part
        self._position += len(part)
        return len(part)


def _encode_float(value: Any) -> Any:
    return _FLOAT_PREFIX + value.hex() if isinstance(value, float) else value


def _decode_float(value: Any) -> Any:
    if isinstance(value, str) and value.startswith(_FLOAT_PREFIX):
        return float.fromhex(value.removeprefix(_FLOAT_PREFIX))
    return value


def _map_leaves(state: Any, convert: Callable[[Any], Any]) -> Any:
    if isinstance(state, dict):
        return {key: _map_leaves(value, convert) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(_map_leaves(value, convert) for value in state)
    return convert(state)
