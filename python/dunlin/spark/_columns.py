"""Validation of DataFrame columns, and conversions of their Arrow form."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import scipy.sparse
from pyspark.errors import AnalysisException
from pyspark.ml.linalg import VectorUDT
from pyspark.sql import Column, DataFrame, SparkSession, functions, types
from pyspark.sql.pandas.types import from_arrow_schema

from .._vectors import DENSE, feature_indices, vector_sizes

if TYPE_CHECKING:
    from numpy.typing import NDArray

#: The smallest and the largest positive number in single precision, in which training stores its data.
MIN_SINGLE, MAX_SINGLE = float(np.finfo(np.float32).smallest_subnormal), float(np.finfo(np.float32).max)
#: The number of rows of a batch from which `spread` takes the typical values.
_TYPICAL_ROWS = 64


def column(name: str) -> Column:
    """Returns the top-level column `name`, which may contain dots."""
    return functions.col("`" + name.replace("`", "``") + "`")


def name_key(dataset: DataFrame) -> Callable[[str], str]:
    """Returns the function by whose result Spark compares column names. By default, it ignores case."""
    return str if dataset.sparkSession.conf.get("spark.sql.caseSensitive").lower() == "true" else str.lower


def find(dataset: DataFrame, name: str) -> types.StructField | None:
    """Returns the column that Spark resolves `name` to."""
    key = name_key(dataset)
    return next((field for field in dataset.schema if key(field.name) == key(name)), None)


def resolve(dataset: DataFrame, name: str) -> tuple[Column, Any]:
    """Returns a column and its type. Unless a top-level column has this name, it may be a path such as `s.features`."""
    if (field := find(dataset, name)) is not None:
        return column(name), field.dataType
    if "." in name or "`" in name:
        with suppress(AnalysisException):
            return functions.col(name), dataset.select(name).schema[0].dataType
    raise ValueError(f"column {name!r} does not exist (available: {', '.join(dataset.columns)})")


def _wrong_type(name: str, found: Any, expected: str) -> ValueError:
    return ValueError(f"column {name!r} has the type {found.simpleString()}; expected {expected}")


def numbers(dataset: DataFrame, name: str) -> Column:
    """Returns a numeric column as doubles."""
    value, found = resolve(dataset, name)
    if not isinstance(found, types.NumericType):
        raise _wrong_type(name, found, "numbers")
    return value.cast("double")


def ids(dataset: DataFrame, name: str) -> Column:
    """Returns a column of IDs as 64-bit integers."""
    value, found = resolve(dataset, name)
    if not isinstance(found, types.NumericType):
        raise _wrong_type(name, found, "integer IDs; convert other IDs with StringIndexer")
    if isinstance(found, types.IntegralType):
        return value.cast("long")
    # A fractional ID becomes null, which is rejected on the executors.
    return functions.when(value == functions.floor(value), value.try_cast("long"))


def vectors(dataset: DataFrame, name: str) -> Column:
    """Returns a column of vectors or numeric arrays as the struct in which Spark stores a vector.

    Dense vectors get empty `indices` instead of null. Spark converts a run of null lists to Arrow in quadratic time,
    which would take five times as long as the values do.
    """
    value, found = resolve(dataset, name)
    no_indices = functions.array().cast("array<int>")
    if isinstance(found, VectorUDT):
        struct = functions.unwrap_udt(value)
        return struct.withField("indices", functions.coalesce(struct["indices"], no_indices))
    if not isinstance(found, types.ArrayType) or not isinstance(found.elementType, types.NumericType):
        raise _wrong_type(name, found, "pyspark.ml vectors, as from VectorAssembler")
    struct = functions.struct(
        functions.lit(DENSE).cast("byte").alias("type"),
        functions.lit(None).cast("int").alias("size"),
        no_indices.alias("indices"),
        value.cast("array<double>").alias("values"),
    )
    return functions.when(value.isNotNull(), struct)


def size_of(vector: Column) -> Column:
    """Returns the size of each vector in a result of `vectors`."""
    return functions.when(vector["type"] == DENSE, functions.size(vector["values"])).otherwise(vector["size"])


@contextmanager
def checking(name: str) -> Iterator[None]:
    """Adds the selected column `name` to a `ValueError`, in the format of the CLI."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f'{error} (column "{name}")') from None


def to_numpy(array: Any, role: str) -> NDArray[Any]:
    """Converts an Arrow array of numbers, all of which must be finite. `role` names one value in the error."""
    values: NDArray[Any] = array.to_numpy(zero_copy_only=False)
    if array.null_count or not np.isfinite(values).all():
        raise ValueError(f"a {role} is null, NaN or otherwise invalid; remove or correct such rows")
    return values


def to_training_values(array: Any, role: str) -> NDArray[Any]:
    """Converts an Arrow array like `to_numpy`, and checks that its numbers are within the range of single precision."""
    values: NDArray[Any] = array.to_numpy(zero_copy_only=False)
    if not -MAX_SINGLE <= values.min(initial=0) <= values.max(initial=0) <= MAX_SINGLE:  # Null has become NaN.
        largest = values[np.abs(to_numpy(array, role)).argmax()]
        raise ValueError(
            f"the {role} {largest:g} is outside the range of single precision, ±{MAX_SINGLE:.2g}; "
            "scale the column or remove such rows"
        )
    return values


def check_same_size(sizes: Iterable[int]) -> None:
    """Checks that the feature vectors, which have these `sizes`, all have the same one."""
    if len(distinct := sorted(set(sizes))) > 1:
        with checking("features"):
            raise ValueError(
                f"the feature vectors differ in size: found {distinct[0]} and {distinct[1]}; "
                "pad them to one size or remove such rows"
            )


def scale_vectors(array: Any, factor: float | NDArray[Any]) -> Any:
    """Returns the vectors multiplied by `factor`, which is a number or has one element per feature."""
    if isinstance(factor, np.ndarray):
        factor = factor[feature_indices(array, len(factor))]
    fields = {field.name: array.field(field.name) for field in array.type}
    values = fields["values"]
    offsets, scaled = values.offsets.to_numpy(), values.flatten().to_numpy(zero_copy_only=False) * factor
    fields["values"] = pa.ListArray.from_arrays(offsets - offsets[0], scaled, type=values.type)
    return pa.StructArray.from_arrays(list(fields.values()), fields=list(array.type))


def to_matrix(array: Any, size: int) -> Any:
    """Converts vectors that must have this `size` to a NumPy matrix if all are dense, and otherwise to CSR format."""
    if len(others := np.setdiff1d(vector_sizes(array), [size])):
        raise ValueError(f"a feature vector has the size {others[0]}, but the model was trained on the size {size}")
    values = to_numpy(array.field("values").flatten(), "feature")
    if (array.field("type").to_numpy() == DENSE).all():
        return values.reshape(-1, size)
    offsets = np.append(0, array.field("values").value_lengths().to_numpy().cumsum())
    return scipy.sparse.csr_matrix((values, feature_indices(array, size), offsets), shape=(len(array), size))


def spread(array: Any, size: int) -> tuple[float, int]:
    """Returns the largest sum of squares of a feature, in units of its typical value, and that feature.

    The typical value is the geometric mean of the nonzeros in the first rows, which outliers barely change.
    """
    matrix = to_matrix(array, size)
    _, features, values = scipy.sparse.find(matrix[:_TYPICAL_ROWS])
    features, positions = np.unique(features, return_inverse=True)
    if not len(features):
        return 0.0, 0
    log_means = np.bincount(positions, np.log(np.abs(values))) / np.bincount(positions)
    if scipy.sparse.issparse(matrix):
        squares = np.bincount(matrix.indices, np.square(matrix.data, dtype=np.float64))
    else:
        squares = np.einsum("ij,ij->j", matrix, matrix, dtype=np.float64)
    ratios = squares[features] / np.exp(2 * np.maximum(log_means, np.log(MIN_SINGLE)))
    return float(ratios.max()), int(features[ratios.argmax()])


def to_lists(matrix: NDArray[Any]) -> Any:
    """Converts a matrix to an Arrow array with one list per row."""
    offsets = np.arange(len(matrix) + 1) * matrix.shape[1]
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), matrix.ravel())


def max_batch_rows(session: SparkSession) -> int:
    """Returns Spark's limit on the rows of an Arrow batch. It is zero or negative if there is none."""
    return int(session.conf.get("spark.sql.execution.arrow.maxRecordsPerBatch"))


def to_frame(session: SparkSession, table: Any) -> DataFrame:
    """Returns an Arrow table as a DataFrame."""
    if max_batch_rows(session) > 0:
        return session.createDataFrame(table)
    # PySpark passes the setting to PyArrow, which rejects it.
    return session.createDataFrame(table.to_pylist(), from_arrow_schema(table.schema))
