"""The binary format of PostgreSQL's COPY, decoded a column at a time.

Unlike text, it is exact and depends on no setting of the session. All integers are big-endian.

    row     int16 number of values, then the values
    value   int32 length, which is -1 for NULL, then that many bytes
    array   int32 dimensions, int32 flags, int32 type, for each dimension int32 length and int32 first index, the values

psycopg's loaders create a Python object for each value, which takes about twice as long, and far longer for embeddings.

Source: the section "Binary Format" of COPY in PostgreSQL's manual, and the function array_send.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.connectors.database.source import InexactValueError
from jobrunner.data.columns.arrow import Bytes, Integers, Mask, array_of, binary_spans, numpy_type, validity_bitmap
from jobrunner.data.formats.values import text_types

# The signature, the flags and the length of the header extension, which precede the first row.
HEADER_BYTES = 19

TRAILER = b"\xff\xff"

# Prevents out-of-bounds reads: values are gathered even for a NULL at the buffer's end.
_PADDING = bytes(128)

_DAY_US = 86_400_000_000

# PostgreSQL counts from 2000, and Arrow from 1970.
_EPOCH_DAYS = 10_957

_INT32 = np.iinfo(np.int32)
_INT64 = np.iinfo(np.int64)
_LENGTH = struct.Struct(">i")
_ARROW_INTERVAL = np.dtype([("months", "i4"), ("days", "i4"), ("nanoseconds", "i8")])
_INFINITY_PROBLEM = (
    "holds infinity, or a time too far away for Arrow; read it with a query that has "
    "CASE WHEN isfinite(column) THEN column END or column::text"
)
_LONG_INTERVAL_PROBLEM = "holds an interval that is too long for Arrow; read it with a query that has column::text"


class Cells(NamedTuple):
    """The positions of values in a buffer, in ascending order. A length of -1 stands for NULL."""

    data: Bytes
    starts: Integers
    lengths: Integers

    @property
    def is_valid(self) -> Mask:
        return self.lengths >= 0

    def numbers(self, dtype: npt.DTypeLike, offset: int = 0) -> npt.NDArray[np.generic]:
        """Return the item at `offset` in each value, and zero for NULL."""
        items = _items_at(self.data, self.starts + offset, dtype)
        items[~self.is_valid] = 0
        return items

    def integers(self, dtype: str, offset: int = 0) -> Integers:
        return self.numbers(dtype, offset).astype(np.int64)


def columns_of(rows: bytearray, row_starts: list[int], count: int) -> Iterator[Cells]:
    """Yield the cells of each of the `count` columns in a buffer of complete rows. Modifies the buffer."""
    rows += _PADDING
    data = np.frombuffer(rows, np.uint8)
    # Skip each row's int16 number of values.
    positions = np.array(row_starts, np.int64) + 2
    for _ in range(count):
        cells = _cells_at(data, positions)
        yield cells
        positions = cells.starts + np.maximum(cells.lengths, 0)


def _items_at(data: Bytes, positions: Integers, dtype: npt.DTypeLike) -> npt.NDArray[np.generic]:
    """Gather fixed-width items from unaligned byte positions, through a view with a stride of one byte."""
    count = len(data) - np.dtype(dtype).itemsize + 1
    overlapping = np.ndarray((count,), dtype, buffer=data, strides=(1,))
    return overlapping[positions]


def _cells_at(data: Bytes, positions: Integers) -> Cells:
    lengths = _items_at(data, positions, ">i4").astype(np.int64)
    return Cells(data, positions + 4, lengths)


def decode(cells: Cells, data_type: pa.DataType) -> pa.Array:
    """Convert values to the Arrow type `data_type`. Decimals must have been sent as text. Raises InexactValueError."""
    if pa.types.is_list(data_type):
        return _decode_lists(cells, data_type)
    if data_type in (pa.string(), pa.binary()):
        return _decode_bytes(cells).view(data_type)
    if data_type == pa.json_():
        return pa.ExtensionArray.from_storage(data_type, decode(cells, pa.string()))
    if data_type == pa.uuid():
        storage = array_of(cells.numbers("(2,)u8"), data_type.storage_type, cells.is_valid)  # 16 bytes per value.
        return pa.ExtensionArray.from_storage(data_type, storage)
    if pa.types.is_decimal(data_type):
        return _parse_decimals(decode(cells, pa.string()), data_type)
    if pa.types.is_boolean(data_type):
        return array_of(cells.integers("u1") != 0, data_type, cells.is_valid)
    if pa.types.is_temporal(data_type):
        return array_of(_temporal_values(cells, data_type), data_type, cells.is_valid)
    native = numpy_type(data_type)
    return array_of(cells.numbers(native.newbyteorder(">")).astype(native), data_type, cells.is_valid)


def _decode_bytes(cells: Cells) -> pa.Array:
    ends = cells.starts + np.maximum(cells.lengths, 0)
    values = binary_spans(cells.data, cells.starts, ends)
    return pa.Array.from_buffers(pa.binary(), len(values), [validity_bitmap(cells.is_valid), *values.buffers()[1:]])


def _parse_decimals(numbers: pa.Array, data_type: pa.DataType) -> pa.Array:
    try:
        return text_types.parse_texts(numbers, data_type)
    except text_types.TextParseError as error:
        fix = "column::numeric(precision, scale)"
        if error.text[-1].isalpha():
            fix = f"NULLIF(column, '{error.text}')"
        raise InexactValueError(
            f"holds {error.text:.100}, which does not fit {data_type}; read it with a query that has {fix}, "
            "column::float8 or column::text"
        ) from None


# --- times -----------------------------------------------------------------------------------------------------------


def _temporal_values(cells: Cells, data_type: pa.DataType) -> npt.NDArray[np.generic]:
    """Return what Arrow stores for dates, times, timestamps and intervals."""
    if pa.types.is_date(data_type):
        days = cells.integers(">i4")
        if ((days == _INT32.min) | (days == _INT32.max)).any():
            raise InexactValueError(_INFINITY_PROBLEM)
        return (days + _EPOCH_DAYS).astype(np.int32)

    microseconds = cells.integers(">i8")
    if pa.types.is_timestamp(data_type):
        epoch = _EPOCH_DAYS * _DAY_US
        if ((microseconds == _INT64.min) | (microseconds > _INT64.max - epoch)).any():
            raise InexactValueError(_INFINITY_PROBLEM)
        return microseconds + epoch

    if pa.types.is_time(data_type):
        if (microseconds == _DAY_US).any():
            raise InexactValueError("holds 24:00:00, which Arrow lacks; read it with a query that has column::interval")
        return microseconds

    # An interval is int64 microseconds, int32 days and int32 months.
    days = cells.integers(">i4", 8)
    months = cells.integers(">i4", 12)
    if pa.types.is_duration(data_type):
        return _durations(months=months, days=days, microseconds=microseconds)
    if (np.abs(microseconds.astype(np.float64)) * 1_000 >= _INT64.max).any():
        raise InexactValueError(_LONG_INTERVAL_PROBLEM)
    return np.rec.fromarrays([months, days, microseconds * 1_000], dtype=_ARROW_INTERVAL)


def _durations(*, months: Integers, days: Integers, microseconds: Integers) -> Integers:
    if months.any():
        raise InexactValueError(
            "holds an interval with months, which have no fixed length; read it with a query that has column::text "
            "or extract(epoch FROM column)"
        )
    sizes = np.abs(days.astype(np.float64)) * _DAY_US + np.abs(microseconds.astype(np.float64))
    if (sizes >= _INT64.max).any():
        raise InexactValueError(_LONG_INTERVAL_PROBLEM)
    return days * _DAY_US + microseconds


# --- arrays ----------------------------------------------------------------------------------------------------------


def _decode_lists(cells: Cells, data_type: pa.DataType) -> pa.Array:
    levels = [data_type]
    while pa.types.is_list(levels[-1].value_type):
        levels.append(levels[-1].value_type)
    shapes = _array_shapes(cells, len(levels))
    # Three int32 fields, and two more for each dimension.
    header_bytes = 12 + 8 * len(levels)
    items = _locate_items(cells, header_bytes, counts=shapes.prod(axis=0))
    array = decode(items, levels[-1].value_type)
    for depth in reversed(range(len(levels))):
        lists_in_row = shapes[:depth].prod(axis=0)
        ends = np.cumsum(np.repeat(shapes[depth], lists_in_row))
        offsets = np.concatenate([[0], ends]).astype(np.int32)
        validity = None
        if not depth:
            validity = validity_bitmap(cells.is_valid)
        array = pa.Array.from_buffers(levels[depth], len(ends), [validity, pa.py_buffer(offsets)], children=[array])
    return array


def _array_shapes(cells: Cells, depth: int) -> Integers:
    """Return the lengths of the arrays, with the shape (depth, rows). They are 0 for NULL and for an empty array."""
    dimensions = cells.integers(">i4")
    has_items = dimensions > 0
    differing = dimensions[has_items & (dimensions != depth)]
    if len(differing):
        raise InexactValueError(
            f"holds arrays with different numbers of dimensions, {depth} and {differing[0]}; read it with a query that "
            "has to_jsonb(column)"
        )
    shapes = np.array([cells.integers(">i4", 12 + 8 * level) for level in range(depth)])
    first_indexes = np.array([cells.integers(">i4", 16 + 8 * level) for level in range(depth)])
    if (first_indexes[:, has_items] != 1).any():
        raise InexactValueError("holds an array whose first index is not 1; read it with a query that has column[:]")
    shapes[:, ~has_items] = 0
    return shapes


def _locate_items(arrays: Cells, header_bytes: int, *, counts: Integers) -> Cells:
    """Locate the items of all arrays. This is vectorized unless the items of some array differ in size."""
    first_positions = arrays.starts + header_bytes
    strides = (arrays.lengths - header_bytes) // np.maximum(counts, 1)
    item_indices = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
    item_strides = np.repeat(strides, counts)
    fixed_stride_cells = _cells_at(arrays.data, np.repeat(first_positions, counts) + item_indices * item_strides)
    if np.array_equal(4 + np.maximum(fixed_stride_cells.lengths, 0), item_strides):
        return fixed_stride_cells
    data = arrays.data.data
    positions = []
    for position, count in zip(first_positions.tolist(), counts.tolist(), strict=True):
        for _ in range(count):
            positions.append(position)
            (length,) = _LENGTH.unpack_from(data, position)
            position += 4 + max(length, 0)
    return _cells_at(arrays.data, np.array(positions, np.int64))
