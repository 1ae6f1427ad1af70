"""Stores user and item IDs in NumPy files exactly, without pickling them."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np

from ._ids import as_ids

if TYPE_CHECKING:
    from numpy.typing import NDArray

_MICROSECOND = datetime.timedelta(microseconds=1)

#: The type, the formatter and the parser for each type name in a file. A subclass precedes its base class.
_CODECS: dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]] = {
    "str": (str, str.__str__, str),
    "bytes": (bytes, bytes.hex, bytes.fromhex),
    "int": (int, int.__repr__, int),
    "float": (float, float.__repr__, float),
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
    "datetime": (datetime.datetime, datetime.datetime.isoformat, datetime.datetime.fromisoformat),
    "date": (datetime.date, str, datetime.date.fromisoformat),
    "time": (datetime.time, str, datetime.time.fromisoformat),
    "timedelta": (datetime.timedelta, lambda span: str(span // _MICROSECOND), lambda text: int(text) * _MICROSECOND),
    "datetime64": (np.datetime64, str, np.datetime64),
}


def encode_ids(key: str, ids: NDArray[Any]) -> dict[str, NDArray[Any]]:
    """Returns the arrays that store `ids` under `key`. Python objects are stored as text and type names."""
    if not ids.dtype.hasobject:
        return {key: ids}
    values = ids.tolist()
    if set(map(type, values)) in ({str}, {int}, {float}) and not (array := as_ids(values)).dtype.hasobject:
        return {key: array}
    types, texts = zip(*(_encode(key, value) for value in values), strict=True)
    return {key: np.array(texts), f"{key}_types": np.array(types)}


def decode_ids(key: str, arrays: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
    """Returns the IDs that `encode_ids` stored under `key`."""
    if f"{key}_types" not in arrays:
        return arrays[key]
    pairs = zip(arrays[f"{key}_types"].tolist(), arrays[key].tolist(), strict=True)
    return np.array([_CODECS[name][2](text) for name, text in pairs], dtype=object)


def _encode(key: str, value: Any) -> tuple[str, str]:
    if isinstance(value, np.generic) and value.dtype.kind not in "mM":
        value = value.item()
    for name, (kind, to_text, parse) in _CODECS.items():
        with suppress(ValueError):
            if isinstance(value, kind) and parse(text := to_text(value)) == value:
                return name, text
    raise TypeError(
        f"cannot save the {key}: the ID {value!r} of type {type(value).__name__} cannot be stored exactly; "
        "use strings, numbers, dates or UUIDs as IDs, or pickle the recommender"
    )
