"""The arguments and the results of a function with `batch_format=`: Arrow data, data frames, or numpy arrays."""

import sys
from collections.abc import Iterable, Iterator, Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    NoPythonValue,
    as_array,
    batch_of,
    copy_if_table,
    decoded,
    map_converter,
    number_column,
    python_values,
)
from jobrunner.data.columns.conversion import conform, conform_batch, in_plain_layout
from jobrunner.data.columns.ndarrays import (
    NUMPY_SCALARS,
    as_ndarray,
    cells_of,
    fixed_lists,
    flat_column,
    has_arrays,
    stack_of,
)
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import (
    ColumnTypeError,
    Family,
    contains_type,
    family,
    is_ordered_categorical,
    is_tensor,
    plain_schema,
    value_type,
)
from jobrunner.data.formats.values.data_frames import table_of_frame
from jobrunner.support.errors import NonRetryableError

if TYPE_CHECKING:
    import pandas as pd


def to_batch_format(
    batch: pa.RecordBatch | pa.Table, batch_format: str, *, method: str = "map_batches", is_spare: bool = False
) -> Any:
    """Convert rows to `batch_format`. Data frames and NumPy arrays are copies, which the function may modify.

    If the batch `is_spare`, nothing else has its memory or reads it again, so arrays may be views of it.
    """
    if batch_format == "arrow":
        return batch

    table = batch if isinstance(batch, pa.Table) else pa.Table.from_batches([batch])
    if batch_format == "pandas":
        return to_frame(table).copy()
    if batch_format == "polars":
        import polars as pl

        # An Enum would need the same categories in every batch, which separate files do not promise.
        for field in table.schema:
            if contains_type(field.type, is_ordered_categorical):
                raise NonRetryableError(
                    f"{method}: Polars would ignore the order of the categories of {field.name!r}; cast() that column "
                    "to text first, and to a pl.Enum in the function"
                )
        return pl.DataFrame(table)

    try:
        return {name: _to_numpy(as_array(table[name]), is_spare=is_spare) for name in table.column_names}
    except (ValueError, OverflowError) as error:
        raise NonRetryableError(f"{method}: {error}; drop() or cast() that column first") from None


def to_frame(table: pa.Table) -> "pd.DataFrame":
    """Convert a table as pyarrow does, but give integers with nulls a nullable dtype instead of rounding them."""
    import pandas as pd

    others = table
    for position, field in enumerate(table.schema):
        # pyarrow would make an object of each pixel of an image.
        if has_arrays(field.type):
            others = others.set_column(position, field.name, pa.nulls(len(table)))

    try:
        frame = others.to_pandas(integer_object_nulls=True, use_threads=False)
        for position, column in enumerate(table.columns):
            has_objects = contains_type(column.type, is_tensor) or contains_type(column.type, pa.types.is_map)
            if has_arrays(column.type):
                cells = [cells_of(chunk, _pyarrow_values) for chunk in column.chunks]
                frame.isetitem(position, np.concatenate([np.empty(0, object), *cells]))
            elif has_objects or _has_nested_times(column.type):
                frame.isetitem(position, _object_array(column))
    except (ValueError, OverflowError, pa.ArrowNotImplementedError) as error:
        raise NonRetryableError(f"pandas cannot hold a value: {error}; drop() or cast() its column first") from None
    for position, column in enumerate(table.columns):
        if pa.types.is_integer(column.type) and column.null_count:
            dtype = str(column.type).replace("uint", "UInt").replace("int", "Int")
            frame.isetitem(position, pd.array(frame.iloc[:, position], dtype=dtype))
    return frame


def _to_numpy(column: pa.Array, *, is_spare: bool) -> np.ndarray:
    """Convert a column. Integers with nulls become objects, not rounded floats. Fixed-size lists become a matrix."""
    column = decoded(column)
    if (stack := stack_of(column)) is not None:
        return np.require(stack, requirements=["C", "ALIGNED", "WRITEABLE"]) if is_spare else stack.copy()
    if pa.types.is_fixed_size_list(column.type) and not column.null_count:
        items = _to_numpy(column.flatten(), is_spare=is_spare)
        return items.reshape(len(column), column.type.list_size, *items.shape[1:])
    return cells_of(column, _pyarrow_values) if has_arrays(column.type) else _pyarrow_values(column)


def _pyarrow_values(column: pa.Array) -> np.ndarray:
    """Convert a column as pyarrow does, unless that loses something, or imports pandas for plain objects."""
    are_objects = is_tensor(column.type) or family(column.type) in (Family.TEXT, Family.BYTES, Family.NULL)
    if are_objects or _loses_values(column) or _has_nested_times(column.type):
        return _object_array(column)
    array: np.ndarray = column.to_numpy(zero_copy_only=False, writable=True)
    return array


def _has_nested_times(data_type: pa.DataType) -> bool:
    """Return whether a nested type contains times. pyarrow would turn those into integers, or drop their zones."""
    return bool(data_type.num_fields) and contains_type(data_type, lambda inner: hasattr(value_type(inner), "unit"))


def _object_array(column: pa.Array | pa.ChunkedArray) -> np.ndarray:
    try:
        values = python_values(column)
    except NoPythonValue:
        if not find_spec("pandas") or contains_type(column.type, pa.time64("ns").equals):
            raise
        # This returns pandas objects, which keep nanoseconds.
        values = list(map(map_converter(column.type), column.to_pylist()))
    return np.fromiter(values, object, len(column))


def _loses_values(column: pa.Array) -> bool:
    """Return whether pyarrow's own conversion would turn integers into floats, or UUIDs into bytes."""
    if pa.types.is_struct(column.type):
        return any(map(_loses_values, column.flatten()))
    if pa.types.is_map(column.type):
        return True
    if pa.types.is_nested(column.type) and not pa.types.is_union(column.type):
        return _loses_values(column.flatten())
    is_uuid = getattr(column.type, "extension_name", "") == "arrow.uuid"
    return is_uuid or (pa.types.is_integer(column.type) and column.null_count > 0)


def batches_in(result: object, schema: pa.Schema | None, *, method: str = "map_batches") -> Iterator[pa.RecordBatch]:
    """Yield a function's result as batches.

    They are copies, because the function may reuse its memory. Raises NonRetryableError.

    Python objects in the result are converted to the types of a declared `schema`.
    """
    types = {field.name: field.type for field in schema or ()}
    try:
        batches = _as_batches(result, types)
    except (ColumnTypeError, pa.ArrowException) as error:
        raise NonRetryableError(
            f"{method}: the function returned a {type(result).__name__} that is not a table: {error}",
            is_bad_result=True,
        ) from None
    except NonRetryableError as error:
        raise NonRetryableError(f"{method}: {error.message}") from None
    for batch in batches:
        names = batch.schema.names
        if len(set(names)) < len(names):
            raise NonRetryableError(f"{method}: the function returned columns with the same name: {names}; rename one")
        if len(batch):
            yield copy_if_table(conform_batch(batch, plain_schema(batch.schema)))


def conformed_result(batch: pa.RecordBatch, schema: pa.Schema, method: str) -> pa.RecordBatch:
    """Convert a batch that a function has returned to its declared schema. Raises NonRetryableError."""
    if batch.schema.equals(schema):
        return batch
    try:
        rows = conform(batch.to_struct_array(), pa.struct(list(schema)))
    except ColumnTypeError as error:
        raise NonRetryableError(f"{method}: {error}", is_bad_result=True) from None
    return pa.RecordBatch.from_struct_array(rows)


def column_in(result: object, data_type: pa.DataType) -> pa.Array:
    """Return a copy of the column that the function of `apply` has returned, as `data_type`.

    Raises NonRetryableError.
    """
    try:
        return pa.concat_arrays([conform(_result_column(result, data_type), data_type)])
    except (ColumnTypeError, pa.ArrowException) as error:
        raise NonRetryableError(f"apply: the result does not fit type={data_type}: {error}") from None


def values_in(result: object) -> Iterable[object]:
    """Return the values of a column that the function of `apply` has returned, whatever their type.

    Raises NonRetryableError.
    """
    if isinstance(result, list | tuple) or (isinstance(result, np.ndarray) and result.ndim and result.dtype == object):
        return result
    try:
        column = _result_column(result, None)
        # As Python's floats, the numbers of a vector would take more space, and much longer to convert.
        is_matrix = pa.types.is_fixed_size_list(column.type) and not column.null_count
        return _to_numpy(column, is_spare=False) if is_matrix and has_arrays(column.type) else python_values(column)
    except (ColumnTypeError, pa.ArrowException, NoPythonValue) as error:
        raise NonRetryableError(f"apply: the result is not a column of plain values: {error}") from None


def _result_column(result: object, data_type: pa.DataType | None) -> pa.Array:
    pandas = sys.modules.get("pandas")
    if pandas is not None and isinstance(result, pandas.Series):
        types = {} if data_type is None else {"result": data_type}
        result = table_of_frame(result.reset_index(drop=True).to_frame("result"), types)["result"]
    return in_plain_layout(_column("result", result, data_type))


def check_row_order(result: object) -> None:
    """Raise NonRetryableError for a pandas series that has the labels of its input in another order.

    pandas would align it by label, but after a lookup such as `prices.loc[ids]`, only the positions are right.
    """
    import pandas as pd

    if not isinstance(result, pd.Series):
        return

    # `groupby().apply()` puts its keys before the labels.
    labels = result.index.get_level_values(-1)
    if labels.dtype.kind != "i" or labels.is_monotonic_increasing:
        return

    if np.array_equal(labels.sort_values(), np.arange(len(labels))):
        raise NonRetryableError(
            "apply: the index of the returned series has the rows in another order; add .sort_index(level=-1) to "
            "match them by label, or .reset_index(drop=True) to match them by position"
        )


def _as_batches(result: object, types: Mapping[str, pa.DataType]) -> Iterable[pa.RecordBatch]:
    pandas = sys.modules.get("pandas")
    if pandas is not None and isinstance(result, pandas.DataFrame):
        result = table_of_frame(result, types)
    batches: Iterable[pa.RecordBatch]
    if isinstance(result, pa.RecordBatch):
        batches = [result]
    elif isinstance(result, pa.Table):
        batches = result.to_batches()
    elif isinstance(result, Mapping):
        batches = [_batch_of_arrays(result, types)]
    elif hasattr(result, "__arrow_c_stream__"):
        batches = pa.RecordBatchReader.from_stream(result)
    else:
        raise NonRetryableError(
            f"the function returned a {type(result).__name__}, expected a pyarrow table or batch, a data "
            "frame, a dict of arrays, or None"
        )
    return batches


def _batch_of_arrays(arrays: Mapping[object, object], types: Mapping[str, pa.DataType]) -> pa.RecordBatch:
    columns = {str(name): _column(str(name), values, types.get(str(name))) for name, values in arrays.items()}
    lengths = {name: len(column) for name, column in columns.items()}
    if len(set(lengths.values())) > 1:
        raise NonRetryableError(f"the function returned arrays of different lengths: {lengths}")
    return batch_of(columns, max(lengths.values(), default=0))


def _column(name: str, values: object, target: pa.DataType | None = None) -> pa.Array:
    values = as_ndarray(values)
    if isinstance(values, pa.Array):
        return values
    if isinstance(values, np.ndarray) and values.ndim > 1:
        return fixed_lists(_column(name, values.reshape(-1)), values.shape)
    if type(values) is np.ndarray and values.ndim == 1 and values.dtype.type in NUMPY_SCALARS:
        return flat_column(values)  # `pa.array` would import pandas.
    if isinstance(values, np.ndarray) and values.ndim == 1 and values.dtype.kind in "biufmM":  # Primitive dtypes.
        column = pa.array(values)
        if isinstance(column.type, pa.TimestampType) and isinstance(target, pa.TimestampType):
            # NumPy times have no zone, and are in UTC.
            return column.view(pa.timestamp(column.type.unit, target.tz))
        return column
    if hasattr(values, "__arrow_c_stream__"):  # A chunked array, or a series.
        return _combined(pa.chunked_array(values))
    if isinstance(values, list | tuple) or (isinstance(values, np.ndarray) and values.ndim):
        return column_of(list(values), target, name)
    raise NonRetryableError(
        f"the function returned {values!r:.200} for the column {name!r}, expected an array or a list"
    )


def _combined(column: pa.ChunkedArray) -> pa.Array:
    try:
        return column.combine_chunks()
    except pa.ArrowIndexError:
        # pyarrow imports an empty slice, such as the items of empty lists, with its offset but without its buffers.
        rebuilt = [
            in_plain_layout(chunk).take(number_column(np.arange(len(chunk)))) for chunk in column.chunks if chunk
        ]
        return pa.concat_arrays(rebuilt)
