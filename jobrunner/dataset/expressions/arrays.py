"""Arrow arrays as operands: their families of types, their plain layouts, and the way to and from NumPy and Python.

An operand has one value for each row, or a single value that stands for all rows. Without rows, it is empty.
"""

from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.data.columns.arrow import (
    NoPythonValue,
    cast_bytes,
    number_column,
    numbers_of,
    python_values,
    text_column,
)
from jobrunner.data.formats.values.types import ColumnTypeError
from jobrunner.dataset.expressions.errors import Mismatch, NoResult

Mask = npt.NDArray[np.bool_]
Numbers = npt.NDArray[Any]

_CONVERSION_ERRORS = (pa.ArrowInvalid, pa.ArrowNotImplementedError, ColumnTypeError, NoPythonValue)


class Family(Enum):
    """The types that differ only in size, unit or layout."""

    NULL = "None"
    BOOL = "a boolean"
    INTEGER = "an integer"
    DECIMAL = "a decimal"
    FLOAT = "a float"
    TEXT = "text"
    BYTES = "bytes"
    DATE = "a date"
    DATETIME = "a timestamp without a zone"
    INSTANT = "a timestamp with a zone"
    TIME = "a time of day"
    DURATION = "a duration"
    LIST = "a list"
    STRUCT = "a struct"
    OTHER = "a value of another type"


EXACT = frozenset({Family.INTEGER, Family.DECIMAL})
NUMBERS = EXACT | {Family.FLOAT}
WALL_CLOCK = frozenset({Family.DATE, Family.DATETIME})
MOMENTS = WALL_CLOCK | {Family.INSTANT}
TEMPORAL = MOMENTS | {Family.TIME, Family.DURATION}

_TESTS = {
    Family.NULL: (pa.types.is_null,),
    Family.BOOL: (pa.types.is_boolean,),
    Family.INTEGER: (pa.types.is_integer,),
    Family.DECIMAL: (pa.types.is_decimal,),
    Family.FLOAT: (pa.types.is_floating,),
    Family.TEXT: (pa.types.is_string, pa.types.is_large_string, pa.types.is_string_view),
    Family.BYTES: (
        pa.types.is_binary, pa.types.is_large_binary, pa.types.is_binary_view, pa.types.is_fixed_size_binary,
    ),
    Family.DATE: (pa.types.is_date,),
    Family.TIME: (pa.types.is_time,),
    Family.DURATION: (pa.types.is_duration,),
    Family.LIST: (
        pa.types.is_list, pa.types.is_large_list, pa.types.is_fixed_size_list, pa.types.is_list_view,
        pa.types.is_large_list_view,
    ),
    Family.STRUCT: (pa.types.is_struct,),
}  # fmt: skip
_FAMILY_BY_ID: dict[int, Family] = {}


def family(kind: pa.DataType) -> Family:
    if pa.types.is_timestamp(kind):
        if kind.tz:
            return Family.INSTANT
        return Family.DATETIME
    if kind.id not in _FAMILY_BY_ID:
        matches = (found for found, tests in _TESTS.items() if any(test(kind) for test in tests))
        _FAMILY_BY_ID[kind.id] = next(matches, Family.OTHER)
    return _FAMILY_BY_ID[kind.id]


# --- layouts ---------------------------------------------------------------------------------------------------------


def plain(array: pa.Array) -> pa.Array:
    """Return the same values in a layout that the operations handle. All floats become float64.

    A UUID becomes text, as it does in a Python row. Any other extension type becomes its storage.
    """
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == "arrow.uuid":
            return text_column([_uuid_text(value) for value in array.storage.to_pylist()])
        if kind.extension_name == "arrow.bool8":
            return array.storage.cast(pa.bool_())
        return plain(array.storage)
    if pa.types.is_dictionary(kind):
        return plain(array.dictionary).take(array.indices)
    if pa.types.is_run_end_encoded(kind):
        return plain(pc.run_end_decode(array))
    if pa.types.is_floating(kind) and kind.bit_width < 64:
        with np.errstate(invalid="ignore"):
            return array_of(stored(array, f"f{kind.byte_width}").astype(np.float64), pa.float64(), validity(array))
    if pa.types.is_decimal(kind) and kind.bit_width < 128:
        return array.cast(pa.decimal128(kind.precision, kind.scale))
    if pa.types.is_date64(kind):
        return array.cast(pa.date32(), safe=False)
    if pa.types.is_fixed_size_binary(kind):
        return array.cast(pa.binary())
    return without_views(array)


def _uuid_text(value: bytes | None) -> str | None:
    if value is None:
        return None
    digits = value.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def without_views(array: pa.Array) -> pa.Array:
    """Replace string and binary views at any depth, because Arrow cannot take rows from them."""
    kind = _type_without_views(array.type)
    if kind is None:
        return array
    return cast_bytes(array, kind)


def _type_without_views(kind: pa.DataType) -> pa.DataType | None:
    """Return None if the type has no views."""
    if pa.types.is_string_view(kind):
        return pa.string()
    if pa.types.is_binary_view(kind):
        return pa.binary()
    fields = [kind.field(number) for number in range(kind.num_fields)]
    replaced = [_type_without_views(field.type) for field in fields]
    if all(child is None for child in replaced):
        return None
    fields = [field if child is None else field.with_type(child) for field, child in zip(fields, replaced, strict=True)]
    if pa.types.is_struct(kind):
        return pa.struct(fields)
    if pa.types.is_map(kind):
        return pa.map_(*fields[0].type)
    if family(kind) is Family.LIST:
        return pa.large_list(fields[0])
    return None


def take_rows(array: pa.Array, rows: Numbers) -> pa.Array:
    """Return some rows of an operand."""
    if len(array) == 1:
        return array.slice(0, min(1, len(rows)))
    if pa.types.is_run_end_encoded(array.type):
        array = plain(array)
    return without_views(array).take(number_column(rows))


def repeated(array: pa.Array, length: int) -> pa.Array:
    """Return an operand with one value for each row."""
    if len(array) == length:
        return array
    return without_views(array).take(number_column(np.zeros(length, np.int32)))


def broadcast(*arrays: pa.Array) -> list[pa.Array | pa.Scalar]:
    """Return operands as the arguments of an Arrow function."""
    if len(set(map(len, arrays))) == 1:
        return list(arrays)
    return [array[0] if len(array) == 1 else array for array in arrays]


# --- NumPy -----------------------------------------------------------------------------------------------------------


def stored(array: pa.Array, dtype: npt.DTypeLike) -> Numbers:
    """Return a view of the values of a fixed-width array, including whatever lies under its nulls."""
    item = np.dtype(dtype)
    if not len(array):
        return np.empty(0, item)
    return np.frombuffer(array.buffers()[1], item, len(array), array.offset * item.itemsize)


def validity(array: pa.Array) -> Mask | None:
    """Return which values are not null, or None if all are."""
    if not array.null_count:
        return None
    return numbers_of(array.is_valid()).view(np.bool_)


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
    """Return where a boolean array is true, rather than false or null."""
    if array.null_count:
        array = pc.and_kleene(array, array.is_valid())
    return numbers_of(array).view(np.bool_)


def array_of(values: Numbers, kind: pa.DataType, valid: Mask | None = None) -> pa.Array:
    """Wrap values that have the layout of `kind`, or booleans."""
    if pa.types.is_boolean(kind):
        data = np.packbits(values, bitorder="little")
    else:
        data = np.ascontiguousarray(values).reshape(-1)
    bitmap = None
    if valid is not None:
        bitmap = pa.py_buffer(np.packbits(valid, bitorder="little"))
    return pa.Array.from_buffers(kind, len(values), [bitmap, pa.py_buffer(data)])


@lru_cache(maxsize=2)
def boolean(value: bool) -> pa.Scalar:
    return array_of(np.array([value]), pa.bool_())[0]


# --- failures --------------------------------------------------------------------------------------------------------


def fail_where(is_bad: Mask, valid: Mask | None, reason: str) -> None:
    """Raise NoResult for the first bad row that is not null."""
    if valid is not None:
        is_bad = is_bad & valid
    if is_bad.any():
        raise NoResult(int(is_bad.argmax()), reason)


def locating(convert: Callable[[Any], Any], values: pa.Array | list[object]) -> Any:
    """Call a conversion that does not tell which value it has failed on. Raises NoResult, Mismatch."""
    try:
        return convert(values)
    except _CONVERSION_ERRORS as error:
        reason = str(error)
    try:
        convert(values[:0])
    except _CONVERSION_ERRORS as error:
        raise Mismatch(str(error)) from None
    good = 0
    bad = len(values)  # The lengths of a prefix that converts, and of one that does not.
    while bad - good > 1:
        middle = (good + bad) // 2
        try:
            convert(values[:middle])
            good = middle
        except _CONVERSION_ERRORS as error:
            reason = str(error)
            bad = middle
    raise NoResult(good, reason)


def map_distinct(array: pa.Array, convert: Callable[[Any], object], dtype: npt.DTypeLike) -> Numbers:
    """Call a Python function once for each distinct value, and return the result for each row, or 0 for a null.

    Raises NoResult for the first row for which the function raises ValueError or OverflowError.
    """
    encoded = array.dictionary_encode()  # In order of first occurrence.
    indices = stored(encoded.indices, np.int32)
    valid = validity(array)
    if valid is not None:
        indices = np.where(valid, indices, len(encoded.dictionary))
    results = []
    try:
        for value in python_values(encoded.dictionary):
            results.append(convert(value))
    except (ValueError, OverflowError) as error:
        raise NoResult(int(np.argmax(indices == len(results))), str(error)) from None
    by_index = np.array([*results, 0], dtype)
    return by_index[indices]
