"""Maps user and item IDs of any type to the row indices of a model."""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _core
from ._messages import warn
from ._tables import is_missing, to_text, with_explicit_nulls

if TYPE_CHECKING:
    from numpy.typing import NDArray

#: The index of a user or an item that was not seen in training.
UNKNOWN = np.uint32(0xFFFFFFFF)

#: Matches text that survives a round trip through a 64-bit integer.
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")


class Ids:
    """Distinct IDs of any type. The index of an ID is its position in `known`."""

    def __init__(self, known: NDArray[Any]) -> None:
        self.known = known
        #: The index of each ID, built on first use. Pickles record the attribute's name, so it must not change.
        self._numbers: dict[Any, int] | None = None
        self._is_sorted = known.dtype.kind in "iuM" and bool((known[:-1] < known[1:]).all())

    @staticmethod
    def factorize(values: Any, noun: str) -> tuple[Ids, NDArray[np.uint32]]:
        """Returns the distinct IDs among `values`, sorted, and the index of each value."""
        array = as_ids(values)
        pandas = sys.modules.get("pandas")  # It is faster than NumPy, with the same result.
        if array.dtype.kind in "OfM":
            missing = np.flatnonzero(list(map(is_missing, array)) if pandas is None else pandas.isna(array))
            if len(missing):
                raise ValueError(f"row {missing[0]}: the {noun} ID is missing; remove the rows without an ID")
        if array.dtype.kind == "f" and (large := array[np.abs(array) >= 2 / np.finfo(array.dtype).eps]).size:
            warn(
                f"{noun} IDs such as {large[0]:.0f} are floating-point numbers that may have been rounded, which "
                f"merges or splits {noun}s; pass the IDs as integers or text"
            )
        if pandas is not None:
            indices, known = pandas.factorize(array, sort=True)
        else:
            known, indices = np.unique(array, return_inverse=True)
        return Ids(np.asarray(known)), indices.astype(np.uint32)

    @staticmethod
    def parse(names: list[str], is_text: bool) -> Ids:
        """Returns the IDs with these stored names: integers if all of them are, unless their type `is_text`."""
        if not is_text and all(map(_INTEGER.fullmatch, names)):
            return Ids(np.array(list(map(int, names)), dtype=np.int64))
        return Ids(np.array(names))

    def has_strings(self) -> bool:
        """Returns whether all IDs are strings."""
        return self.known.dtype.kind == "U" or all(isinstance(value, str) for value in self.known)

    def names(self) -> list[str]:
        """Returns the IDs as text, which depends on their values but not on their type: `7.0` becomes `"7"`."""
        return list(map(str if self.known.dtype.kind in "iuU" else to_text, _to_objects(self.known)))

    def names_for_warm_start(self, parent: Ids, parent_names: list[str]) -> list[str]:
        """Returns `names`, but with the name in `parent_names` for a `parent` ID that would not match as text.

        Equal IDs can differ as text, for example in their time zone, or because an earlier release named them.
        """
        names = self.names()
        matches = _core.find_ids(parent_names, names)
        unmatched = [index for index, match in enumerate(matches) if match is None]
        found = parent.indices(self.known[unmatched]).tolist()
        # Names must stay distinct.
        claims = Counter(matches) + Counter(found)
        for index, match in zip(unmatched, found, strict=True):
            if match != UNKNOWN and claims[match] == 1:
                names[index] = parent_names[match]
        return names

    def extend(self, parent: Ids, parent_names: list[str], names: list[str]) -> tuple[Ids, NDArray[np.uint32]]:
        """Returns the IDs of a model that was trained on these from a parent, and the new index of each `parent` ID.

        The two models store their IDs as `names` and `parent_names`. The IDs that only the parent has come last.
        """
        positions = {name: index for index, name in enumerate(parent_names)}
        absent = parent.known[[positions[name] for name in names[len(self.known) :]]]
        known = _concatenate(self.known, absent) if len(absent) else self.known
        indices = [UNKNOWN if index is None else index for index in _core.find_ids(names, parent_names)]
        return Ids(known), np.array(indices, dtype=np.uint32)

    def indices(self, values: Any) -> NDArray[np.uint32]:
        """Returns the index of each value, or `UNKNOWN`. As in files, `7`, `7.0` and `"7"` are the same ID."""
        array = as_ids(values)
        if self._is_sorted and array.dtype.kind == self.known.dtype.kind:
            positions = np.searchsorted(self.known, array).clip(max=len(self.known) - 1)
            return np.where(self.known[positions] == array, positions, UNKNOWN).astype(np.uint32)
        indices = self._find(_to_objects(array))
        if array.dtype.kind in "mM" and (is_unknown := indices == UNKNOWN).any():
            # Earlier releases stored times in this form, which is an integer for nanoseconds.
            indices[is_unknown] = self._find(array[is_unknown].tolist(), str)
        return indices

    def _find(self, queries: list[Any], spell: Callable[[Any], str] = to_text) -> NDArray[np.uint32]:
        """Looks up each query by its value, and then by the text that `spell` returns for it."""
        if self._numbers is None:
            self._numbers = {name: index for index, name in enumerate(_to_objects(self.known))}
        found = {value: self._numbers.get(value) for value in set(queries)}
        if unmatched := [value for value, index in found.items() if index is None and not is_missing(value)]:
            found.update(zip(unmatched, self._find_texts(list(map(spell, unmatched))), strict=True))
        indices = {value: UNKNOWN if index is None else index for value, index in found.items()}
        return np.fromiter(map(indices.__getitem__, queries), np.uint32, len(queries))

    def indices_or_warn(self, values: Any, noun: str) -> NDArray[np.uint32]:
        """Returns the same as `indices`, and warns about unknown IDs."""
        indices = self.indices(values)
        if (is_unknown := indices == UNKNOWN).any():
            examples = ", ".join(dict.fromkeys(map(repr, as_ids(values)[is_unknown][:5].tolist())))
            warn(f"{is_unknown.sum():,} of {len(indices):,} {noun} IDs were not seen in training, such as {examples}")
        return indices

    @cached_property
    def _by_text(self) -> dict[str, int]:
        by_text = {name: index for index, name in enumerate(self.names())}
        if self.known.dtype.kind in "MO":  # Also accept a date with the time 00:00:00.
            return {str(value): index for index, value in enumerate(_to_objects(self.known))} | by_text
        return by_text

    def _find_texts(self, texts: list[str]) -> list[int | None]:
        exact = [self._by_text.get(text) for text in texts]
        if None not in exact:
            return exact
        # Trim the remaining IDs, because the reader trims those in files and tables.
        trimmed = [text if text in self._by_text else text.strip() for text in texts]
        return _core.find_ids(self.names(), trimmed)


def as_ids(values: Any) -> NDArray[Any]:
    """Returns IDs as a one-dimensional array."""
    array = np.asarray(with_explicit_nulls(values))
    if array.ndim > 1:
        raise ValueError(f"expected a one-dimensional sequence of IDs, got shape {array.shape}")
    if array.dtype.kind == "f" and isinstance(values, list | tuple) and (np.abs(array) >= np.float64(2**53)).any():
        # NumPy rounds large integers if the list also has floats, or both signed and unsigned 64-bit integers.
        exact = [int(value) if isinstance(value, np.integer) else value for value in values]
        is_unsigned = all(isinstance(value, int) and value >= 0 for value in exact)
        return np.array(exact, dtype=np.uint64 if is_unsigned else object)
    return np.atleast_1d(array)


def _to_objects(ids: NDArray[Any]) -> list[Any]:
    """Converts IDs to Python objects. Unlike with `tolist`, the result for a time does not depend on its unit."""
    if ids.dtype.kind not in "mM":
        return list(ids.tolist())
    microseconds = ids.astype(f"{ids.dtype.kind}8[us]")
    objects: list[Any] = microseconds.tolist()
    for index in np.flatnonzero(microseconds != ids):  # Python has no type for finer times.
        objects[index] = ids[index]
    return objects


def _concatenate(first: NDArray[Any], second: NDArray[Any]) -> NDArray[Any]:
    """Concatenates IDs without changing their values. The result has objects if no other type can hold them all."""
    if first.dtype.kind == second.dtype.kind:
        joined = np.concatenate([first, second])
        # A finer unit of time has a smaller range.
        parts = (joined[: len(first)], first), (joined[len(first) :], second)
        if joined.dtype.kind not in "mM" or all((new.astype(old.dtype) == old).all() for new, old in parts):
            return joined
    return np.fromiter(_to_objects(first) + _to_objects(second), dtype=object)
