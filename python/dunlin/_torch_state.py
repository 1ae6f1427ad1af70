"""Serialization of PyTorch state for other processes, without running code on load."""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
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


def loads(data: bytes) -> Any:
    """Deserialize the result of `dumps`, placing tensors on the CPU."""
    import torch

    return _map_leaves(torch.load(BytesIO(data), map_location="cpu", weights_only=True), _decode_float)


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
