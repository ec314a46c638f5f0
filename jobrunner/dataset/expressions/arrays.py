"""Arrow arrays as operands: undoing encodings such as dictionaries, and converting to and from NumPy and Python.

An operand has one value for each row, or a single value that is broadcast to all rows. It is empty if the batch is.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any
from uuid import UUID

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Mask,
    NoPythonValue,
    array_of,
    number_column,
    numbers_of,
    python_values,
    stored,
    text_column,
    validity,
)
from jobrunner.data.columns.conversion import first_failure, in_plain_layout
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.support.system.fallback_time import fallback_time
from jobrunner.support.system.imports import pc

Numbers = npt.NDArray[Any]

_CONVERSION_ERRORS = (pa.ArrowInvalid, pa.ArrowNotImplementedError, ColumnTypeError, NoPythonValue)


# --- layouts ---------------------------------------------------------------------------------------------------------


def to_plain(array: pa.Array) -> pa.Array:
    """Return the same values in a layout that the operations handle. All floats become float64.

    A UUID becomes text, as it does in a Python row. Any other extension type becomes its storage array.
    """
    data_type = array.type
    if isinstance(data_type, pa.BaseExtensionType):
        if data_type.extension_name == "arrow.uuid":
            return text_column([value and str(UUID(bytes=value)) for value in array.storage.to_pylist()])
        if data_type.extension_name == "arrow.bool8":
            return array.storage.cast(pa.bool_())
        return to_plain(array.storage)

    if pa.types.is_dictionary(data_type):
        return to_plain(array.dictionary).take(array.indices)
    if pa.types.is_run_end_encoded(data_type):
        return to_plain(pc.run_end_decode(array))

    if pa.types.is_floating(data_type) and data_type.bit_width < 64:
        with np.errstate(invalid="ignore"):
            return array_of(stored(array, f"f{data_type.byte_width}").astype(np.float64), pa.float64(), validity(array))
    if pa.types.is_decimal(data_type) and data_type.bit_width < 128:
        return array.cast(pa.decimal128(data_type.precision, data_type.scale))
    if pa.types.is_date64(data_type):
        return array.cast(pa.date32(), safe=False)
    if pa.types.is_fixed_size_binary(data_type):
        return array.cast(pa.binary())
    return in_plain_layout(array)


def take_rows(array: pa.Array, rows: Numbers) -> pa.Array:
    # A single value stands for all rows.
    if len(array) == 1:
        return array.slice(0, min(1, len(rows)))
    return in_plain_layout(array).take(number_column(rows))


def repeated(array: pa.Array, length: int) -> pa.Array:
    """Expand a single value to `length` rows. An array that already has that length is unchanged."""
    if len(array) == length:
        return array
    return in_plain_layout(array).take(number_column(np.zeros(length, np.int32)))


def of_equal_length(arrays: Sequence[pa.Array]) -> list[pa.Array]:
    """Expand the single values among operands to the length of the others."""
    length = max(map(len, arrays))
    return [repeated(array, length) for array in arrays]


def broadcast(*arrays: pa.Array) -> list[pa.Array | pa.Scalar]:
    """Prepare operands for an Arrow function. If their lengths differ, single values become scalars."""
    if len(set(map(len, arrays))) == 1:
        return list(arrays)
    return [array[0] if len(array) == 1 else array for array in arrays]


# --- NumPy -----------------------------------------------------------------------------------------------------------


def both_valid(left: Mask | None, right: Mask | None, length: int) -> Mask | None:
    if left is None:
        valid = right
    elif right is None:
        valid = left
    else:
        valid = left & right
    if valid is None:
        return None
    return np.broadcast_to(valid, length)


def is_true(array: pa.Array) -> Mask:
    """Return a mask of the rows in which a boolean array is true, rather than false or null."""
    if array.null_count:
        array = pc.and_kleene(array, array.is_valid())
    return numbers_of(array).view(np.bool_)


@lru_cache(maxsize=2)
def boolean(value: bool) -> pa.Scalar:
    return array_of(np.array([value]), pa.bool_())[0]


# --- failures --------------------------------------------------------------------------------------------------------


def fail_where(is_bad: Mask, valid: Mask | None, reason: str) -> None:
    """Raise NoResult for the first bad row that is not null."""
    if valid is not None:
        is_bad = is_bad & valid
    if is_bad.any():
        raise NoResult(int(is_bad.argmax()), reason, is_bad=is_bad)


def convert_rows(convert: Callable[[Any], Any], values: pa.Array | list[object]) -> Any:
    """Call a conversion, and if it fails, search for the row that causes it. Raises NoResult or Mismatch."""
    try:
        return convert(values)
    except _CONVERSION_ERRORS as error:
        reason = str(error)
    try:
        # If even an empty input fails, the type is at fault, and not a row.
        convert(values[:0])
    except _CONVERSION_ERRORS as error:
        raise Mismatch(str(error)) from None
    row = first_failure(len(values), lambda start, end: convert(values[start:end]))
    try:
        convert(values[row : row + 1])
    except _CONVERSION_ERRORS as error:
        reason = str(error)
    raise NoResult(row, reason)


def convert_or_null(convert: Callable[[pa.Array], pa.Array], array: pa.Array) -> pa.Array:
    """Call a kernel, with null for the rows that fail. Exceptions are slow, so reject rows in bulk where possible."""
    try:
        return convert(array)
    except NoResult as failure:
        if failure.is_bad is not None:
            good_rows = array_of(np.arange(len(array)), pa.int64(), ~np.asarray(failure.is_bad))
            return convert_or_null(convert, array.take(good_rows))

    if array.type.num_fields:
        return _convert_in_pieces(convert, array)
    encoded = array.dictionary_encode()
    return _convert_in_pieces(convert, encoded.dictionary).take(encoded.indices)


def _convert_in_pieces(convert: Callable[[pa.Array], pa.Array], array: pa.Array) -> pa.Array:
    pieces = [convert(array[:0])]
    size = 1
    while len(array):
        try:
            pieces.append(convert(array[:size]))
            size *= 2
        except NoResult as failure:
            # First convert the rows before the one that has failed.
            size = max(1, failure.row)
            if failure.row:
                continue
            pieces.append(pa.nulls(1, pieces[0].type))
        array = array[len(pieces[-1]) :]
    return pa.concat_arrays(pieces)


@fallback_time.measuring()
def map_distinct(
    array: pa.Array,
    convert: Callable[[Any], object],
    dtype: npt.DTypeLike,
    *,
    none_on: tuple[type[Exception], ...] = (),
) -> Numbers:
    """Call a Python function once for each distinct value, and return the result for each row, or 0 for a null.

    Raises NoResult for the first row for which the function raises ValueError or OverflowError.
    The errors in `none_on` give None instead, so they need the dtype `object`.
    """
    # The dictionary is in order of first occurrence.
    encoded = array.dictionary_encode()
    indices = stored(encoded.indices, np.int32)
    valid = validity(array)
    if valid is not None:
        indices = np.where(valid, indices, len(encoded.dictionary))
    results = []
    reasons: dict[int, str] = {}
    for index, value in enumerate(python_values(encoded.dictionary)):
        try:
            results.append(convert(value))
        except none_on:
            results.append(None)
        except (ValueError, OverflowError) as error:
            reasons[index] = str(error)
    if reasons:
        fail_where(np.isin(indices, list(reasons)), None, reasons[min(reasons)])
    by_index = np.array([*results, 0], dtype)
    return by_index.take(indices)
