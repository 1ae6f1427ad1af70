"""The Python types of class labels, which a saved model stores as text together with the name of their type."""

from __future__ import annotations

import datetime
import decimal
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from ._tables import class_name

#: The types by their stored names, with the inverse of `class_name` for each. Subclasses come first.
_TYPES: dict[str, tuple[type, Callable[[str], Any]]] = {
    "bool": (bool, lambda text: bool(("False", "True").index(text))),
    "datetime": (datetime.datetime, datetime.datetime.fromisoformat),
    "date": (datetime.date, datetime.date.fromisoformat),
    "time": (datetime.time, datetime.time.fromisoformat),
    "decimal": (decimal.Decimal, decimal.Decimal),
}


def name_of(labels: Sequence[Any]) -> str | None:
    """Returns the name of the type of all `labels`, unless they are strings or plain numbers, or cannot be restored."""
    for name, (kind, _) in _TYPES.items():
        if labels and all(isinstance(label, kind) for label in labels):
            return name if restore(list(map(class_name, labels)), name) == tuple(labels) else None
    return None


def restore(classes: Sequence[str], type_name: str | None) -> tuple[Any, ...]:
    """Returns the values of the `classes`. A class of a parent model may have another type, and is omitted."""
    values = []
    if type_name in _TYPES:
        for text in classes:
            with suppress(ValueError, decimal.InvalidOperation):
                values.append(_TYPES[type_name][1](text))
    return tuple(values)
