"""Options that control how tables and files are read."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from os import PathLike
from typing import Any, TypedDict

from . import _core


class ReadOptions(TypedDict, total=False):
    """The reading options of `train`, `Model.predict` and `Model.evaluate`, named after the flags of the CLI."""

    label: str | int | None
    weight: str | int | None
    ignore: str | Iterable[str | int] | None
    categorical: str | Iterable[str | int] | None
    numeric: str | Iterable[str | int] | None
    missing: str | None
    columns: str | Mapping[str, str | int] | None
    header: bool | str | None
    decimal: str | None
    encoding: str | None
    format: str | None
    hash_bits: int | None
    zero_based: bool | None
    vocabulary: str | PathLike[str] | None
    blocks: int | None
    text: str | Iterable[str | int] | None
    documents: str | None
    min_df: int | None
    max_df: float | None
    max_words: int | None
    weighting: str | None
    char_ngrams: int | None


def to_flags(options: Mapping[str, Any], column_names: list[str]) -> _core.Flags:
    """Converts reading options to the values of the equivalent CLI flags."""
    flags = {}
    for name, value in options.items():
        if name not in ReadOptions.__annotations__:
            close_matches = difflib.get_close_matches(name, ReadOptions.__annotations__, n=1)
            hint = (
                f"did you mean {close_matches[0]!r}?"
                if close_matches
                else "the settings of a model go in train(set={...})"
            )
            raise TypeError(f"unexpected keyword argument {name!r}; {hint}")
        if value is not None and (name != "zero_based" or value):
            flags[name if name == "zero_based" else name.replace("_", "-")] = _values(name, value, column_names)
    return flags


def _values(name: str, value: Any, column_names: list[str]) -> list[str]:
    if name in ("ignore", "categorical", "numeric", "columns", "text"):
        if isinstance(value, str):
            return [value] if value in column_names else value.split(",")
        if isinstance(value, Mapping):
            return [f"{role}={column}" for role, column in value.items()]
        if isinstance(value, Iterable):
            return [str(column) for column in value]
    elif isinstance(value, Iterable) and not isinstance(value, str):
        hint = "; pass separate labels and weights as (X, y, weights)" if name in ("label", "weight") else ""
        raise TypeError(f"{name} takes a single name or number, not a {type(value).__name__}{hint}")
    if name == "header" and isinstance(value, bool):
        return ["yes" if value else "no"]
    if name == "decimal":
        return [{",": "comma", ".": "point"}.get(value, str(value))]
    return [str(value)]
