"""Conversion of pandas, Polars and Arrow tables into columns for the Rust table reader.

This module only transfers values. The reader infers column types, encodes categories and imputes missing values, as it
does for files.
"""

from __future__ import annotations

import datetime
import decimal
import itertools
import numbers
import re
import sys
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from . import _vectors
from ._messages import warn
from ._partitions import is_distributed

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from . import _core

_NUMBER_TYPES = ("float", "double", "halffloat", "int", "uint")
#: The starts of the names of types whose values cannot be lists.
_SCALAR_TYPES = (*_NUMBER_TYPES, "str", "large_str", "bool", "date", "time", "duration", "decimal")
#: The same for types that pandas, Polars and Arrow can all encode with a dictionary.
_ENCODED_TYPES = ("str", "large_str", "bool", "date", "categor", "enum")
#: The types of structs, maps and lists of these in pandas, Polars and Arrow.
_STRUCT_TYPE = re.compile(r"(\w*(list|array)[<(](\w+: )?)*(struct|map)[<(]")
#: The types of timestamps without a time zone in NumPy, Arrow and Polars.
_NAIVE_TIMESTAMP = re.compile(r"(datetime64|timestamp)\[\w+]|datetime\(.*time_zone=none\)")
#: The parts that make a binary value a key instead of a string, and the parts that are escaped in a key.
_UNPRINTABLE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udcff]|\\(?=x)")
_ESCAPED = re.compile(rf"{_UNPRINTABLE.pattern}|[\t\n\r]|\A | \Z")
_MAX_INTEGER_BYTES = 8
#: The type in Arrow and pandas whose values the file reader formats as UUIDs, or a dictionary of such values.
_UUID_TYPE = re.compile(r"(dictionary<values=)?fixed_size_binary\[16]")


def is_missing(value: Any) -> bool:
    """Returns whether a value is `None`, NaN, NaT or `pandas.NA`."""
    if value is None or value is getattr(sys.modules.get("pandas"), "NA", None):
        return True
    return not isinstance(value, np.ndarray) and bool(value != value)


def to_text(value: Any) -> str:
    """Formats a value as a field of a CSV file, independently of the library that stored it."""
    if isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return _binary_to_text(value)
    if isinstance(value, float | np.floating) and float(value).is_integer():
        return str(int(value))
    if isinstance(value, datetime.datetime):
        return str(value).removesuffix(" 00:00:00")
    return str(value)


def _binary_to_text(value: bytes) -> str:
    """Returns the text that `crates/data/src/binary_text.rs` gives for a binary value in a Parquet file."""

    def escape(match: re.Match[str]) -> str:
        return "".join(f"\\x{byte:02x}" for byte in match[0].encode(errors="surrogateescape"))

    text = value.decode(errors="surrogateescape")
    is_key = len(value) <= _MAX_INTEGER_BYTES or _UNPRINTABLE.search(text)
    return _ESCAPED.sub(escape, text) if is_key else text


@dataclass
class Column:
    """A column of a table: numbers, indices into a list of distinct values, or lists of numbers."""

    name: str
    #: Numbers or timestamps, which are NaN if missing. Indices into `distinct` and the lengths of lists are then -1.
    values: NDArray[Any]
    distinct: list[Any] | None = None
    #: Whether the table declares the column as categorical, whatever its values look like.
    is_categorical: bool = False
    #: The concatenated lists.
    elements: NDArray[Any] | None = None
    #: Whether `distinct` has the bytes of UUIDs.
    has_uuids: bool = False
    #: Whether the values may be categories or classes, which must be exact.
    may_be_keys: bool = True

    @staticmethod
    def convert(name: str, source: Any) -> Column:
        """Converts a series, an Arrow array, a NumPy array or a list."""
        source = _unmask(source)
        if len(getattr(source, "shape", ())) > 1:
            if source.shape[0] > 1 and np.prod(source.shape[1:]) > 1:
                raise ValueError(f"column {name!r} has the shape {source.shape}; expected one value per row")
            source = np.asarray(source).ravel()
        type_name = _type_name(source)
        if type_name.startswith(_NUMBER_TYPES):
            array = np.asarray(source)
            if array.dtype.kind in "iu" and np.can_cast(array.dtype, np.int64):
                return Column(name, np.ascontiguousarray(array, dtype=np.int64))
            # Nullable integers arrive as floats. Use them only if they are small enough not to have been rounded.
            if array.dtype.kind == "f" and not ("int" in type_name and (np.abs(array) >= 2**53).any()):
                return Column(name, np.ascontiguousarray(array, dtype=np.promote_types(array.dtype, np.float32)))
        return Column(name, *_factorize(source), _is_categorical(source), has_uuids=bool(_UUID_TYPE.match(type_name)))

    @staticmethod
    def convert_feature(name: str, source: Any) -> Column:
        """Like `convert`, but faster for a list of floats and for timestamps, whose Python values it does not keep."""
        if isinstance(source, list) and all(type(value) is float for value in source):
            return Column(name, np.array(source), may_be_keys=False)
        if _NAIVE_TIMESTAMP.fullmatch(_type_name(source)) and (times := np.asarray(_unmask(source))).ndim == 1:
            microseconds = np.ascontiguousarray(times, "M8[us]")
            if times.dtype.kind == "M" and np.array_equal(times, microseconds, equal_nan=True):
                return Column(name, microseconds)
        column = Column.convert(name, source)
        return replace(column, may_be_keys=column.is_categorical)

    @staticmethod
    def convert_lists(name: str, source: Any) -> Column:
        """Converts a matrix, or a column of lists of numbers or of Spark vectors. Rejects other structs and maps."""
        if _has_structs(source):
            return Column._convert_vectors(name, source)
        rows = _rows(source)
        try:
            if getattr(rows, "ndim", 1) == 2:
                lengths, elements = np.full(len(rows), rows.shape[1]), rows.ravel()
            else:
                lengths = np.array([-1 if is_missing(row) else len(row) for row in rows])
                elements = np.concatenate([np.empty(0, np.float32), *itertools.compress(rows, lengths > 0)])
            elements = np.ascontiguousarray(elements, np.float32 if elements.dtype == np.float32 else np.float64)
        except (TypeError, ValueError) as error:
            raise ValueError(f"column {name!r} needs a flat list of numbers in every row: {error}") from None
        return Column(name, lengths.astype(np.int64), elements=elements)

    @staticmethod
    def _convert_vectors(name: str, source: Any) -> Column:
        """Converts Spark vectors to lists, because the extension module takes no sparse columns."""
        rows = _objects(source)
        is_present = np.array([_vectors.is_struct(row) or not is_missing(row) for row in rows], bool)
        vectors = list(itertools.compress(rows, is_present))
        if not all(map(_vectors.is_vector, vectors)):
            raise ValueError(
                f"column {name!r} has structs, maps or dicts other than Spark vectors and cannot be read; "
                f"make a column of each field, or skip it with ignore=[{name!r}]"
            )
        try:
            matrix = _vectors.to_dense(vectors) if vectors else np.empty((0, 0))
        except (TypeError, ValueError) as error:
            raise ValueError(f"column {name!r}: {error}") from None
        return Column(name, np.where(is_present, matrix.shape[1], -1).astype(np.int64), elements=matrix.ravel())

    def value_type(self) -> _core.ValueType:
        """Returns the type that all values have. If `distinct` is empty, they count as strings."""
        if self.distinct is None:
            return "other"
        if all(isinstance(value, str) for value in self.distinct):
            return "string"
        return "duration" if all(isinstance(value, datetime.timedelta) for value in self.distinct) else "other"

    def has_missing(self) -> bool:
        """Returns whether a value or an element of a list is missing."""
        return len(self.missing_rows()) > 0 or (self.elements is not None and bool(np.isnan(self.elements).any()))

    def infinite_rows(self) -> NDArray[np.intp]:
        """Returns the positions of the infinite values, or of the lists that have one."""
        if self.elements is None:
            return np.flatnonzero(np.isinf(self.values))
        return np.searchsorted(self.values.clip(0).cumsum(), np.flatnonzero(np.isinf(self.elements)), side="right")

    def missing_rows(self) -> NDArray[np.intp]:
        """Returns the positions of the missing values."""
        is_numeric = self.distinct is None and self.elements is None
        return np.flatnonzero(np.isnan(self.values) if is_numeric else self.values < 0)

    def to_core(self) -> _core.Column:
        """Returns the column in the form that the extension module takes."""
        if self.elements is not None:
            return self.name, (self.values, self.elements)
        if self.may_be_keys:
            self._warn_if_rounded()
        if self.distinct is None:
            return self.name, self.values
        distinct = [uuid.UUID(bytes=value) for value in self.distinct] if self.has_uuids else self.distinct
        return self.name, (self.values, list(map(_to_field, distinct)))

    def _warn_if_rounded(self) -> None:
        """Warns about floats that may be rounded 64-bit integers. Hashing would silently give them other features."""
        values = self.values if self.distinct is None else np.array([x for x in self.distinct if isinstance(x, float)])
        if values.dtype != np.float64:
            return
        if len(large := values[(np.abs(values) >= 2.0**53) & (np.abs(values) <= 2.0**64)]):
            warn(
                f"column {self.name!r} has floating-point numbers such as {large[0]:.0f} that may be rounded integers, "
                "which changes or merges categories; pass IDs as integers or text, as in an Arrow table"
            )


def _to_field(value: Any) -> str | float:
    """Returns a value as text, or as a number if its text depends on the decimal separator."""
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, float | np.floating | decimal.Decimal) and abs(value) < 2**53:
        return float(value)
    return to_text(value)


def class_name(label: Any) -> str:
    """Returns the name that the table reader gives the class of `label`."""
    return to_text(_to_field(label)).strip()


def _factorize(source: Any) -> tuple[NDArray[np.int64], list[Any]]:
    """Returns the index of each value, or -1 if it is missing, and the distinct values."""
    source = _decode_dictionary(source)
    if (encoded := _dictionary_encode(source)) is None:
        return _factorize_objects(source)
    codes, dictionary = encoded
    indices, distinct = _factorize_objects(dictionary)
    return np.append(indices, -1)[np.asarray(codes)], distinct


def _dictionary_encode(source: Any) -> tuple[Any, Any] | None:
    """Lets a column's library find the distinct values, which avoids a Python object per row. Nulls get the code -1."""
    type_name = _type_name(source)
    if not type_name.startswith(_ENCODED_TYPES) or type_name.startswith(("struct", "string_view")):
        return None
    if hasattr(source, "factorize"):  # pandas
        codes, dictionary = source.factorize()
        return codes, dictionary
    if hasattr(source, "dictionary_encode"):  # Arrow
        encoded = source.dictionary_encode()
        encoded = encoded.combine_chunks() if hasattr(encoded, "chunks") else encoded
        return encoded.indices.cast("int64").fill_null(-1), encoded.dictionary
    if hasattr(source, "replace_strict") and source.null_count() < len(source):  # Polars
        dictionary = source.drop_nulls().unique(maintain_order=True)
        return source.replace_strict(dictionary, range(len(dictionary)), default=-1), dictionary
    return None


def _factorize_objects(source: Any) -> tuple[NDArray[np.int64], list[Any]]:
    if isinstance(source, np.ndarray) and source.dtype.kind in "mM":
        source = source.astype(f"{source.dtype.kind}8[us]")  # `tolist` turns nanoseconds into integers.
    method = next((name for name in ("tolist", "to_list", "to_pylist") if hasattr(source, name)), None)
    values = list(source) if method is None else getattr(source, method)()
    try:
        indices = dict.fromkeys(values, -1)
    except TypeError:  # Nested values, such as lists, are not hashable.
        return _factorize_objects([None if is_missing(value) else to_text(value) for value in values])
    distinct = [value for value in indices if not is_missing(value)]
    indices.update(zip(distinct, range(len(distinct)), strict=True))
    return np.fromiter(map(indices.__getitem__, values), np.int64, len(values)), distinct


def materialize(data: Any) -> Any:
    """Converts lazy tables, Arrow streams and records (dicts of values) to tables; returns other data unchanged."""
    if is_distributed(data):
        raise TypeError("only `train` reads distributed data; apply the model to each batch, as with Ray's map_batches")
    if isinstance(data, tuple) and data:
        return (materialize(data[0]), *data[1:])
    if type(data) is dict and not all(map(_is_sequence, data.values())):
        if any(map(_is_sequence, data.values())):
            raise ValueError("the dict mixes single values and sequences; pass whole columns, or a list of records")
        data = [data]
    if isinstance(data, list) and data and all(isinstance(record, Mapping) for record in data):
        names = dict.fromkeys(name for record in data for name in record)
        return {name: [record.get(name) for record in data] for name in names}
    if hasattr(type(data), "collect_schema") and hasattr(type(data), "collect"):
        return data.collect()
    if hasattr(data, "__arrow_c_stream__") and not hasattr(data, "__array__"):
        import pyarrow

        return pyarrow.table(data)
    return data


def _is_sequence(value: Any) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, str | bytes)


def column_names(data: Any) -> list[str]:
    """Returns the column names of a table, or an empty list for other data."""
    attribute = "column_names" if hasattr(type(data), "column_names") else "columns"
    return [str(name) for name in (data if isinstance(data, Mapping) else getattr(data, attribute, []))]


def has_text(data: Any) -> bool:
    """Returns whether documents are a table with a column that is not numeric. Rejects structs, which are not text."""
    columns = named_series(data) if column_names(data) else []
    for name, source in columns:
        if _has_structs(source):
            raise ValueError(
                f"column {name!r} has Spark vectors or other structs, which topic models cannot read from a table in "
                "memory; pass the path of a Parquet file or a sparse matrix of word counts, or drop the column"
            )
    return any(np.asarray(source[:1]).dtype.kind not in "biuf" for _, source in columns)


def _series(data: Any) -> list[Any]:
    """Returns the columns of a table or of a two-dimensional array, in their library's type."""
    if hasattr(data, "items") and column_names(data):
        return [column for _, column in data.items()]
    if hasattr(data, "get_columns"):
        return list(data.get_columns())
    return list(data.columns if hasattr(data, "column_names") else matrix(data).T)


def _unmask(data: Any) -> Any:
    """Replaces the masked values of a NumPy array with NaN or NaT."""
    if not (isinstance(data, np.ma.MaskedArray) and data.mask.any()):
        return data
    values = data.data.astype(data.dtype if data.dtype.kind in "fmM" else object)
    values[data.mask] = "NaT" if data.dtype.kind in "mM" else np.nan
    return values


def _decode_dictionary(data: Any) -> Any:
    """Decodes an Arrow column of dictionaries, which may differ between its chunks and have unused entries."""
    if not (hasattr(type(data), "chunks") and _type_name(data).startswith("dictionary")):
        return data
    import pyarrow

    try:
        return pyarrow.chunked_array([chunk.dictionary_decode() for chunk in data.chunks], data.type.value_type)
    except pyarrow.ArrowNotImplementedError:
        return data.to_pylist()


def with_explicit_nulls(data: Any) -> Any:
    """Prepares a column for `np.asarray`, which would replace masked values and the nulls of Arrow's dictionaries."""
    return _unmask(_decode_dictionary(data))


def matrix(data: Any) -> NDArray[Any]:
    """Converts data to a two-dimensional array."""
    array = np.asarray(_unmask(data))
    if array.ndim != 2:
        raise ValueError(f"expected a two-dimensional array or a table, got shape {array.shape}")
    return array


def named_series(data: Any, *default_names: list[str]) -> list[tuple[str, Any]]:
    """Returns a table's columns. Those of an array get the first `default_names` that fit, or their positions."""
    series = _series(data)
    positions = [str(position) for position in range(len(series))]
    names = next(names for names in (column_names(data), *default_names, positions) if len(names) == len(series))
    return list(zip(names, series, strict=True))


def _rows(source: Any) -> Any:
    return source if isinstance(source, list | tuple) else np.asarray(_unmask(source))


def _objects(source: Any) -> Any:
    """Returns the values of a column as Python objects. Polars would convert structs to the rows of a matrix."""
    return source.to_list() if hasattr(source, "to_arrow") else _rows(source)


def _has_structs(source: Any) -> bool:
    """Returns whether a column has the type of a struct or map, or its first nonempty value is one."""
    type_name = _type_name(source)
    if _STRUCT_TYPE.match(type_name):
        return True
    if getattr(source, "ndim", 1) != 1 or not (type_name in ("", "object") or type_name.startswith("extension")):
        return False
    for row in _rows(source):
        if _vectors.is_struct(row):
            return True
        if not isinstance(row, list | tuple | np.ndarray):
            if not is_missing(row):
                break
        elif len(row):  # Arrow converts a map to a list of pairs.
            return _vectors.is_struct(row[0]) or (isinstance(row[0], tuple) and len(row[0]) == 2)
    return False


def has_lists(source: Any) -> bool:
    """Returns whether `convert_lists` applies: to a matrix, structs, or a column that starts with a list of numbers."""
    if getattr(source, "ndim", 1) == 2:
        return bool(source.shape[1] > 1)
    if _has_structs(source):
        return True
    if _type_name(source).startswith(_SCALAR_TYPES) or _is_categorical(source):
        return False
    for row in itertools.filterfalse(is_missing, _rows(source)):
        if not isinstance(row, list | tuple | np.ndarray):
            break
        if len(row):
            return all(isinstance(value, numbers.Number | np.bool_ | None) for value in row)
    return False


def find(columns: list[Column], name: str) -> Column | None:
    """Returns the column that an option refers to: by its exact name, ignoring case, or by position."""
    found = [column for column in columns if column.name == name]
    found += [column for column in columns if column.name.strip().lower() == name.strip().lower()]
    found += columns[int(name) :] if name.isdecimal() else []
    return found[0] if found else None


def numeric_matrix(data: Any, selected: list[str]) -> NDArray[Any] | None:
    """Returns the `selected` columns (all by default) as a matrix, or `None` if the data need the table reader."""
    if names := column_names(data):
        series = _series(data)
        if selected and selected != names:
            by_name = dict(zip(names, series, strict=True))
            if len(by_name) < len(names) or not all(name in by_name for name in selected):
                return None
            series = [by_name[name] for name in selected]
        arrays = []
        for source in series:
            array = np.asarray(with_explicit_nulls(source))
            is_numeric = array.dtype.kind in "biuf" and array.ndim == 1
            if not is_numeric or np.isnan(array).any() or (not selected and _is_categorical(source)):
                return None
            arrays.append(array)
        data = np.array(arrays).T
    array = matrix(data)
    try:
        return np.ascontiguousarray(array, dtype=np.float32 if np.can_cast(array.dtype, np.float32) else np.float64)
    except (TypeError, ValueError):  # The array contains text.
        return None


def _type_name(source: Any) -> str:
    dtype = getattr(source, "dtype", None)
    return str(getattr(source, "type", "") if dtype is None else dtype).lower()


def _is_categorical(source: Any) -> bool:
    return _type_name(source).startswith(("categor", "enum", "dictionary"))
