"""Converts the user's files, tables, arrays and ratings into the inputs of the Rust extension module."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from . import _core, _label_types, _tables
from ._ids import UNKNOWN, Ids, as_ids  # Pickles of earlier releases refer to `dunlin._data.Ids`.
from ._messages import Code, literal, warn
from ._partitions import is_distributed
from ._paths import input_path
from ._tables import Column, class_name, column_names

#: The reading options that do not apply to data in memory.
_FILE_OPTIONS = {"format", "encoding", "header", "zero_based", "vocabulary", "documents", "hash-bits"}
#: The reading options that a numeric array accepts without going through the table reader.
_ARRAY_OPTIONS = {"blocks", "decimal"}
#: The reading options that refer to columns.
_COLUMN_OPTIONS = ("label", "weight", "ignore", "numeric", "categorical", "text")


def file_list(data: object) -> str | None:
    """Returns the paths in `data`, one per line, or `None` if `data` is not a path or a list of paths."""
    if isinstance(data, str | os.PathLike):
        return input_path(data)
    if isinstance(data, list) and data and all(isinstance(name, str | os.PathLike) for name in data):
        return "\n".join(input_path(name) for name in data)
    return None


def describe(data: Any, prefix: str = "") -> Any:
    """Returns the source code that stands for `data` in a suggested call: its paths, or a name such as `df`."""
    if file_list(data) is not None:
        return data
    if is_distributed(data):
        return Code(prefix + "dataset")
    if isinstance(data, tuple):
        names = ["None" if part is None else prefix + name for part, name in zip(data, "Xyw", strict=False)]
        return Code(f"({', '.join(names)})")
    return Code(prefix + ("df" if column_names(data) else "X"))


def sparse(data: Any) -> _core.Sparse:
    """Converts a sparse matrix to CSR format with sorted, unique column indices."""
    rows = data.tocsr()
    if not rows.has_canonical_format:
        rows = rows.copy()  # Do not modify the caller's matrix.
        rows.sum_duplicates()
    values = rows.data if rows.data.dtype == np.float32 else rows.data.astype(np.float64)
    return rows.indptr.astype(np.int64), rows.indices.astype(np.int32), values, rows.shape[1]


def counts(data: Any) -> _core.Sparse:
    """Converts a matrix of word counts to CSR format."""
    if hasattr(data, "tocsr"):
        return sparse(data)
    array = np.asarray(data, dtype=np.float64)
    if array.ndim != 2:
        raise ValueError(f"expected a matrix of word counts with one row per document, got shape {array.shape}")
    rows, words = np.nonzero(array)
    offsets = np.searchsorted(rows, np.arange(len(array) + 1)).astype(np.int64)
    return offsets, words.astype(np.int32), array[rows, words], array.shape[1]


class Reader:
    """A converter that treats new data like a model's training data.

    Files and tables go to the Rust table reader. Numeric arrays need no parsing and are passed directly.
    """

    # Pickles of earlier releases lack these attributes, and fall back to the class-level defaults.
    #: The feature columns of the in-memory table that the model was trained on; they name the columns of an array.
    table_columns: tuple[str, ...] = ()
    #: The distinct labels of that table, with their Python types.
    label_values: tuple[Any, ...] = ()
    #: The name of the series that held the training labels, if it had one.
    label_name: str | None = None
    #: Whether the model has hashed features, which `columns` omits.
    is_hashed: bool = False
    #: Whether the training data had durations or periods, with which the table reader compares new columns.
    has_time_units: bool = False
    #: The columns that the model reads as categories or words.
    text_columns: tuple[str, ...] = ()

    def __init__(self, kind: str, ids: tuple[Ids, Ids] | None = None, classes: list[str] | None = None) -> None:
        """Creates a reader for this kind of data. IDs and classes default to those of the training data."""
        self.kind = kind
        self.ids = ids
        self.classes = classes
        #: The names of the features, if they have any.
        self.columns: list[str] = []

    def use_names(
        self,
        rows: list[str],
        columns: list[str],
        classes: list[str],
        is_hashed: bool,
        text_columns: list[str],
        has_text_ids: Sequence[bool] = (False, False),
    ) -> None:
        """Adopts the names that the Rust reader found in the training data."""
        if self.kind == "ratings":
            self.ids = Ids.parse(rows, has_text_ids[0]), Ids.parse(columns, has_text_ids[1])
        self.columns, self.classes, self.is_hashed = columns, classes, is_hashed
        self.text_columns = tuple(text_columns)

    def use_names_of(self, core: _core.Trained) -> None:
        """Adopts the names of a trained model."""
        self.label_values = self.label_values or _label_types.restore(core.class_names(), core.label_type())
        self.has_time_units = core.has_time_units()
        self.use_names(
            core.row_names(),
            core.column_names(),
            core.class_names(),
            core.is_hashed(),
            core.text_columns(),
            core.has_text_ids(),
        )

    def training_data(
        self, data: Any, flags: _core.Flags, needs_labels: bool
    ) -> tuple[_core.LabeledInput, _core.Flags]:
        """Converts training data. Also returns `flags` with the defaults for in-memory tables added."""
        if (converted := self._convert_without_parsing(data, flags, needs_labels)) is not None:
            if self.kind != "ratings":
                rows, labels, _ = _split_labels_and_weights(data)
                self.columns = column_names(rows)
                self.label_name = name if isinstance(name := getattr(labels, "name", None), str) else None
            if self.kind == "features" and self.columns:
                flags = {**flags, "missing": ["mean"]}  # For missing values in later tables.
            return converted, flags
        columns, roles = self._columns(data, flags)
        flags = {**flags, **roles}
        if self.kind == "features":
            flags = self._add_table_defaults(columns, flags)
        return (_table("train", columns, {}, _label_types.name_of(self.label_values)), None, None), flags

    def test_data(self, data: Any, flags: _core.Flags, needs_labels: bool, name: str) -> _core.LabeledInput:
        """Converts data to evaluate on. Error messages and warnings refer to the data as `name`."""
        if (converted := self._convert_without_parsing(data, flags, needs_labels)) is not None:
            return converted
        columns, roles = self._columns(data, flags)
        if "label" not in flags and self.label_name in column_names(data):
            roles["label"] = [str(self.label_name)]
        for label_name in {**flags, **roles}.get("label", []):
            label = _tables.find(columns, label_name)
            # Boolean labels in an array were trained as the classes 0 and 1, so convert these labels to match.
            if label is not None and label.distinct and not self.classes:
                label.distinct = [int(value) if isinstance(value, bool) else value for value in label.distinct]
        return _table(name, columns, roles), None, None

    def prediction_data(self, data: Any, flags: _core.Flags) -> _core.Input:
        """Converts data to predict on."""
        if file_list(data) is None and not column_names(data):
            if self.kind != "ratings":
                data = (data, None)
            elif len(data) == 2:
                data = (*data, np.zeros(len(as_ids(data[0]))))
            else:
                raise ValueError("expected (users, items), a table or a file as the input of a recommender")
        return self.test_data(data, flags, False, "data")[0]

    def _convert_without_parsing(self, data: Any, flags: _core.Flags, needs_labels: bool) -> _core.LabeledInput | None:
        """Converts files and numeric data; returns `None` for a table that needs the table reader."""
        if (files := file_list(data)) is not None:
            return files, None, None
        if file_only := sorted(flags.keys() & _FILE_OPTIONS):
            raise ValueError(f"`{file_only[0]}` applies only to files; remove it for data in memory")
        options = sorted(flags.keys() - _ARRAY_OPTIONS)
        if self.kind == "ratings":
            if column_names(data):
                return None
            if not isinstance(data, tuple | list) or len(data) not in (2, 3):
                raise ValueError("ratings must be a table or three sequences: (users, items, ratings)")
            return None if options or len(data) == 2 else (self.ratings(*data), None, None)
        rows, labels, weights = _split_labels_and_weights(data)
        if self.kind == "documents" and _tables.has_text(rows):
            return None
        features: _core.Input | None
        if self.kind == "documents" or hasattr(type(rows), "tocsr"):
            if options:
                raise ValueError(f"`{options[0]}` applies to tables, not to sparse matrices or word counts")
            features = counts(self._reorder_word_columns(rows))
        else:
            contains_labels = needs_labels and labels is None and column_names(rows)
            needs_types = (self.is_hashed or self.has_time_units) and column_names(rows)
            needs_reader = options or self.table_columns or contains_labels or needs_types
            features = None if needs_reader else _tables.numeric_matrix(rows, self.columns)
        if features is None:
            return None
        if weights is not None:
            weights = np.ascontiguousarray(_tables.with_explicit_nulls(weights), dtype=np.float64).ravel()
        return features, None if labels is None else self.labels(labels), weights

    def _reorder_word_columns(self, rows: Any) -> Any:
        """Puts the columns of a table of word counts in the order of the training data."""
        if not column_names(rows):
            return rows
        if (matrix := _tables.numeric_matrix(rows, self.columns)) is None:
            raise ValueError("a table of word counts needs a column for every word of the model, with numbers only")
        return matrix

    def _columns(self, data: Any, flags: _core.Flags) -> tuple[list[Column], _core.Flags]:
        """Returns the columns of a table, including separate labels and weights, and the options that name these."""
        if self.kind == "ratings" and not column_names(data):
            names = ["user", "item", "rating"][: len(data)]
            return list(map(Column.convert, names, data)), {"columns": [f"{name}={name}" for name in names]}
        rows, labels, weights = _split_labels_and_weights(data)
        columns, roles = self._convert_table(rows, flags), {}
        if isinstance(data, tuple) and "label" not in flags:
            roles["label"] = ["none"]
        for role, values in (("label", labels), ("weight", weights)):
            if values is None:
                continue
            if role in flags:
                raise ValueError(f"`{role}` names a column, but the tuple also contains {role}s; pass only one of them")
            name = getattr(values, "name", None)
            name = name.strip() if isinstance(name, str) and name.strip() else role
            while any(column.name.strip().lower() == name.lower() for column in columns):
                name += "_"
            columns.append(Column.convert(name, values))
            roles[role] = [name]
        return columns, roles

    def _convert_table(self, rows: Any, flags: _core.Flags) -> list[Column]:
        """Converts the columns of a table. Lists of numbers become text if they have another role than features."""
        named = _tables.named_series(rows, list(self.table_columns), self.columns)
        names = {name for name, _ in named}
        roles = {name.lower(): "text" for name in self.text_columns}
        roles |= {value.strip().lower(): option for option in _COLUMN_OPTIONS for value in flags.get(option, [])}
        last_position = max((int(value) for value in roles.keys() - names if value.isdecimal()), default=0)
        known = {name.lower() for name in (*self.columns, *self.text_columns)}
        absent = (name for name in (*self.columns, *self.text_columns) if name.endswith("]") and name not in names)
        known_lists = {element[1] for name in absent if (element := re.fullmatch(r"(.*)\[\d+]", name))}

        def convert(position: int, name: str, source: Any) -> Column:
            role = roles.get(name.strip().lower(), None if str(position) in names else roles.get(str(position)))
            if name in known_lists:
                return Column.convert_lists(name, source)
            if role not in (None, "ignore", "numeric"):
                return Column.convert(name, source)
            if not _tables.has_lists(source):
                return Column.convert_feature(name, source)
            is_unknown = bool(known) and name.strip().lower() not in known
            if role == "ignore" or (self.kind == "features" and is_unknown):
                return Column(name, np.full(len(source), np.nan))  # The column is unused.
            if self.kind != "features":
                return Column.convert(name, source)
            if position < last_position:  # The reader counts each element as a column.
                raise ValueError(f"column {literal(name)} has lists; refer to later columns by name, not by position")
            return Column.convert_lists(name, source)

        return [convert(position, name, source) for position, (name, source) in enumerate(named)]

    def _add_table_defaults(self, columns: list[Column], flags: _core.Flags) -> _core.Flags:
        """Adds the defaults for an in-memory table: text columns are categorical, and missing values are imputed."""

        def columns_named_by(*options: str) -> list[Column]:
            found = (_tables.find(columns, name) for option in options for name in flags.get(option, []))
            return [column for column in found if column is not None]

        def columns_not_named_by(*options: str) -> list[Column]:
            excluded = {column.name for column in columns_named_by(*options)}
            return [column for column in columns if column.name not in excluded]

        self.table_columns = tuple(column.name for column in columns_not_named_by("label", "weight"))
        for label in columns_named_by("label"):
            self.label_values = tuple(label.distinct or ())
            if "missing" not in flags:
                _check_labels(label, columns)
        for column in columns_not_named_by("ignore", "numeric", "categorical"):
            # Reject infinite values, because the Rust reader would treat `inf` as a category.
            if len(rows := column.infinite_rows()):
                name = literal(column.name)
                fix = f"numeric=[{name}] treats this as missing" if column.elements is None else "use NaN instead"
                raise ValueError(f"row {rows[0]}: column {name} is infinite; {fix}")
        # Without `label`, the last column must remain available as the label.
        declared_categorical = [
            column.name
            for column in columns_not_named_by(*_COLUMN_OPTIONS)
            if column.is_categorical and ("label" in flags or column is not columns[-1])
        ]
        incomplete = [column.name for column in columns_not_named_by("ignore", "text") if column.has_missing()]
        if incomplete and "missing" not in flags:
            overflow_note = f" and {len(incomplete) - 10} more" if len(incomplete) > 10 else ""
            warn(
                f"train: missing values in {', '.join(map(literal, incomplete[:10]))}{overflow_note} are imputed; "
                'missing="mean" confirms this, and missing="drop" skips such rows'
            )
        categorical = list(dict.fromkeys(["auto", *flags.get("categorical", []), *declared_categorical]))
        return {"missing": ["mean"], **flags, "categorical": categorical}

    def labels(self, data: Any) -> _core.Labels:
        """Converts labels to numbers. A text label becomes the index of its class, or -1 if it is unknown."""
        column = Column.convert("label", np.array(data, dtype=object) if isinstance(data, list | tuple) else data)
        _check_labels(column)
        # Work on the distinct labels, and expand them at the end.
        values = column.values if column.distinct is None else np.array(column.distinct)
        if self.classes is None:
            self.classes = [] if values.dtype.kind in "biuf" else sorted(set(map(str, column.distinct or ())))
        if self.classes:
            texts = values if column.distinct is None else list(map(str, column.distinct))
            indices = Ids(np.array(self.classes)).indices(texts).astype(np.int64)
            # If the labels are numbers and none of them is a class name, they are already class indices.
            if values.dtype.kind not in "biuf" or (indices != UNKNOWN).any():
                values = np.where(indices == UNKNOWN, -1, indices)
        try:
            values = values.astype(np.int64 if values.dtype.kind in "biu" else np.float64)
        except (TypeError, ValueError) as error:
            raise ValueError(f"the training labels are numbers, but these labels are not: {error}") from None
        return values if column.distinct is None else values[column.values]

    def ratings(self, users: Any, items: Any, values: Any) -> _core.Ratings:
        """Converts ratings, replacing IDs by their indices."""
        scores = np.ascontiguousarray(_tables.with_explicit_nulls(values), dtype=np.float32).ravel()
        if self.ids is not None:
            user_ids, item_ids = self.ids
            indices = user_ids.indices_or_warn(users, "user"), item_ids.indices_or_warn(items, "item")
            return *indices, scores, [], [], [False, False]
        (user_ids, user_indices), (item_ids, item_indices) = Ids.factorize(users, "user"), Ids.factorize(items, "item")
        self.ids = user_ids, item_ids
        has_strings = [ids.has_strings() for ids in self.ids]
        return user_indices, item_indices, scores, user_ids.names(), item_ids.names(), has_strings

    def typed_classes(self, classes: list[Any]) -> list[Any]:
        """Returns the classes of a model with the values and types that they had in the training table."""
        values = {class_name(value): value for value in self.label_values}
        return [values.get(str(name), name) for name in classes]

    def class_weight(self, weights: Any) -> Any:
        """Converts the setting `class_weight`, naming the classes as the extension module knows them."""
        if isinstance(weights, str) and all("=" in part for part in weights.split(",")):
            weights = dict(part.rsplit("=", 1) for part in weights.split(","))
        if not isinstance(weights, Mapping):
            return "none" if weights is None else weights
        # Convert keys such as True and 1.0 to the class 1, as is done for the labels.
        integer_like = (bool, np.bool_, float, np.floating)
        weights = {
            int(k) if isinstance(k, integer_like) and k == int(k) else k: weight for k, weight in weights.items()
        }
        texts = {value: class_name(value) for value in self.label_values}
        indices = {label: index for index, label in enumerate(self.classes or [])}
        for name in weights:
            if indices and str(name) not in indices:
                raise ValueError(f"class_weight: unknown class {name} (available: {', '.join(indices)})")
        return ",".join(f"{indices.get(str(name), texts.get(name, name))}={weight}" for name, weight in weights.items())


def column_means(rows: _core.Input, flags: _core.Flags) -> list[float]:
    """Returns the values to impute for a numeric table that bypasses the table reader."""
    return list(rows.mean(axis=0, dtype=np.float64)) if isinstance(rows, np.ndarray) and "missing" in flags else []


def _split_labels_and_weights(data: Any) -> tuple[Any, Any, Any]:
    """Returns the rows, labels and weights of `X`, `(X, y)` or `(X, y, weights)`."""
    if not isinstance(data, tuple):
        return data, None, None
    if len(data) not in (2, 3):
        raise ValueError("expected the tuple (X, y) or, with weights, (X, y, weights)")
    return data[0], data[1], data[2] if len(data) == 3 else None


def _table(name: str, columns: list[Column], flags: _core.Flags, label_type: str | None = None) -> _core.Table:
    return {
        "name": name,
        "columns": [column.to_core() for column in columns],
        "value_types": [column.value_type() for column in columns],
        "label_type": label_type,
        "flags": flags,
    }


def _check_labels(labels: Column, table: list[Column] | None = None) -> None:
    """Rejects missing labels. The message ends with a suggested flag, in the format of the Rust reader's errors.

    Rows without any value in `table` are exempt, since the reader skips them as it does in a file.
    """
    rows = labels.missing_rows()
    if table and len(rows):
        empty_rows = functools.reduce(np.intersect1d, (column.missing_rows() for column in table))
        rows = np.setdiff1d(rows, empty_rows)
    if len(rows):
        raise ValueError(
            f"row {rows[0]}: the label is missing ({len(rows):,} of {len(labels.values):,} rows have none); "
            "remove these rows, or let `missing` skip them; add --missing mean"
        )


def settings(pairs: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Formats settings as the CLI expects them: names, numbers, `true`, `false` and `null`."""
    literals = {True: "true", False: "false", None: "null"}
    return [
        (key, literals[value] if value is None or isinstance(value, bool) else str(value))
        for key, value in pairs.items()
    ]
