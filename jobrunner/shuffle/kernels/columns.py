"""Shuffle rows: Arrow record batches with the columns `key` (binary, encoded by functions/keys.py) and `value`.

    int64, float64          all values are 64-bit ints, or all are floats
    struct(total, count)    partial results of Mean(), tuples in Python; total is int64 or float64
    binary                  values encoded like keys: strings, bytes and nulls from tables, and sorted values
    large_binary            pickled values, for everything else

The type of a value column depends only on its values. This module also decodes rows to plain columns, and builds and
splits composite keys.
"""

import pickle
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import binary_column, binary_scalar, number_column
from jobrunner.functions import local_classes
from jobrunner.functions.keys import UnsupportedKey, decode_keys, encode_key, encode_keys, fixed_width, without_tags
from jobrunner.functions.reducers import BadValue

PICKLED = pa.large_binary()
ENCODED = pa.binary()
_UNPICKLABLE = (pickle.PicklingError, AttributeError, TypeError)


def rows_schema(value_type: Any) -> Any:
    return pa.schema([("key", pa.binary()), ("value", value_type)])


def make_rows(keys: Any, values: Any) -> Any:
    """Build a pa.RecordBatch from key and value columns of equal length."""
    return pa.RecordBatch.from_arrays([keys, values], schema=rows_schema(values.type))


def value_column(values: Sequence[Any]) -> Any:
    """Return the values as a column of the narrowest type that round-trips them exactly."""
    kinds = set(map(type, values))
    if kinds <= {int}:
        try:
            return number_column(np.array(array("q", values)))
        except OverflowError:
            pass
    if kinds == {float}:
        return number_column(np.array(values, np.float64))
    return pickled_column(pickle_all(values))


def pickle_all(values: Sequence[Any]) -> list[bytes]:
    """Pickle each value. Raises BadValue naming the first one that cannot be pickled."""
    try:
        return [pickle.dumps(value, 5) for value in values]
    except _UNPICKLABLE:
        return list(map(pickle_one, values))


def pickle_one(value: Any) -> bytes:
    """Pickle a value. Raises BadValue on failure."""
    try:
        try:
            return pickle.dumps(value, 5)
        except _UNPICKLABLE:
            return local_classes.dumps(value)
    except _UNPICKLABLE as error:
        kind = type(value).__name__
        raise BadValue(f"value {value!r:.200} of type {kind} cannot be pickled: {error}") from error


def pickled_column(pickles: Sequence[bytes]) -> Any:
    return binary_column(pickles, PICKLED)


def as_pickled(rows: Any) -> Any:
    """Return the same rows with pickled values."""
    values = rows.column("value")
    if values.type == PICKLED:
        return rows
    return make_rows(rows.column("key"), pickled_values(values))


def pickled_values(values: Any) -> Any:
    """Return a value column with all values pickled."""
    if values.type == PICKLED:
        return values
    return pickled_column([pickle.dumps(value, 5) for value in values_list(values)])


def mean_column(totals: Any, counts: Any = None) -> Any:
    """Build partial results of Mean() from sums and counts. `counts` defaults to all ones."""
    if counts is None:
        counts = number_column(np.ones(len(totals), np.int64))
    return pa.StructArray.from_arrays([totals, counts], names=["total", "count"])


def is_mean(values: Any) -> bool:
    return bool(pa.types.is_struct(values.type))


def values_list(values: Any) -> list[Any]:
    """Return a value column as a list of Python values."""
    if values.type == ENCODED:
        return decode_keys(values)
    if is_mean(values):
        return list(zip(values.field(0).to_pylist(), values.field(1).to_pylist(), strict=True))
    plain: list[Any] = values.to_pylist()
    return list(map(pickle.loads, plain)) if values.type == PICKLED else plain


def one_type(types: Sequence[Any]) -> Any:
    """Return the value type that can hold all the given types, or int64 if there are none."""
    distinct = set(types)
    if not distinct:
        return pa.int64()
    return distinct.pop() if len(distinct) == 1 else PICKLED


def concat_rows(batches: Sequence[Any]) -> Any:
    """Concatenate one or more batches into a pa.RecordBatch. Values are pickled if their types differ."""
    if len(batches) == 1:
        return batches[0]
    if one_type([batch.schema.field("value").type for batch in batches]) == PICKLED:
        batches = [as_pickled(batch) for batch in batches]
    columns = [pa.concat_arrays([batch.column(i) for batch in batches]) for i in range(2)]
    return pa.RecordBatch.from_arrays(columns, schema=batches[0].schema)


def rows_bytes(rows: Any) -> int:
    """Return the size of keys and values, plus 8 bytes per row for offsets. Independent of the buffer layout."""
    return _size(rows.column("key")) + _size(rows.column("value")) + 8 * len(rows) if len(rows) else 0


def largest_row(rows: Any) -> tuple[int, int]:
    """Return the index of the largest row and its size, measured as in `rows_bytes`."""
    sizes = np.diff(_ends(rows.column("key")) + _ends(rows.column("value")), prepend=0) + 8
    row = int(sizes.argmax())
    return row, int(sizes[row])


def cut_rows(rows: Any, *, rows_max: int, bytes_max: int) -> Iterator[Any]:
    """Yield slices of at most `rows_max` rows and `bytes_max` bytes. A slice of a single row may be larger."""
    count = len(rows)
    if count == 0:
        return
    if rows_bytes(rows) * min(rows_max, count) <= bytes_max * count and rows.column("value").type != PICKLED:
        for start in range(0, count, rows_max):
            yield rows.slice(start, rows_max)
        return
    ends = _ends(rows.column("key")) + _ends(rows.column("value")) + np.arange(1, count + 1) * 8
    start, base = 0, 0
    while start < count:
        stop = int(np.searchsorted(ends, base + bytes_max, side="right"))
        stop = min(max(stop, start + 1), start + rows_max, count)
        yield rows.slice(start, stop - start)
        start, base = stop, int(ends[stop - 1])


def column_offsets(column: Any) -> Any:
    """Return the data buffer offsets of a binary column as int64, including the end of the last row."""
    kind = np.int64 if pa.types.is_large_binary(column.type) else np.int32
    return np.frombuffer(column.buffers()[1], kind)[column.offset : column.offset + len(column) + 1].astype(np.int64)


def cells_of(column: Any) -> Any:
    """View a pa.binary() column as a byte matrix. Return None unless all rows have the same non-zero length."""
    count = len(column)
    if not pa.types.is_binary(column.type) or count == 0:
        return None
    _, ends, data = column.buffers()
    offsets = np.frombuffer(ends, np.int32, count + 1, 4 * column.offset)
    start, size = offsets.item(0), offsets.item(count) - offsets.item(0)
    width = size // count
    # The first row rules out most columns without scanning all offsets.
    if width == 0 or offsets.item(1) - start != width or not (offsets[1:] - offsets[:-1] == width).all():
        return None
    return np.frombuffer(data, np.uint8, size, start).reshape(count, width)


def _is_binary(column: Any) -> bool:
    return bool(pa.types.is_binary(column.type) or pa.types.is_large_binary(column.type))


def _size(column: Any) -> int:
    if not _is_binary(column):
        return _fixed_bytes(column) * len(column)
    kind = np.int64 if pa.types.is_large_binary(column.type) else np.int32
    offsets = np.frombuffer(column.buffers()[1], kind)
    return int(offsets.item(column.offset + len(column)) - offsets.item(column.offset))


def _fixed_bytes(column: Any) -> int:
    return 16 if is_mean(column) else 8


def _ends(column: Any) -> Any:
    """Return the cumulative size of the column at the end of each row."""
    if not _is_binary(column):
        return np.arange(1, len(column) + 1, dtype=np.int64) * _fixed_bytes(column)
    offsets = column_offsets(column)
    return offsets[1:] - offsets[0]


# --- decoded columns, for writers that accept columns ---


_NONE, _STR, _BYTES = 0x01, 0x06, 0x07


def plain_columns(rows: Any) -> tuple[Any, Any] | None:
    """Return keys and values as pa.string(), pa.binary(), pa.int64(), pa.float64() or pa.null() columns.

    Return None if a column has mixed or other types; the caller must then convert to Python values.
    """
    keys, values = _plain(rows.column("key")), rows.column("value")
    if values.type == ENCODED:
        values = _plain(values)
    elif not (pa.types.is_int64(values.type) or pa.types.is_float64(values.type)):
        return None
    return None if keys is None or values is None else (keys, values)


def plain_cells(rows: Any) -> tuple[Any, Any] | None:
    """Return keys and values as zero-copy byte matrices.

    Return None unless each column is either all bytes of equal length or all None.
    """
    if rows.column("value").type != ENCODED:
        return None
    keys, values = (_cells(rows.column(i)) for i in range(2))
    return None if keys is None or values is None else (keys, values)


def _cells(column: Any) -> Any:
    cells = cells_of(column)
    if cells is None:
        return None
    tag = _BYTES if cells.shape[1] > 1 else _NONE
    return cells[:, 1:] if (cells[:, 0] == tag).all() else None


def _plain(column: Any) -> Any:
    """Decode a column that is all strings, all bytes or all None. Return None for other columns."""
    if not len(column):
        return None
    offsets = column_offsets(column)
    tags = np.frombuffer(column.buffers()[2], np.uint8)[offsets[:-1]]
    tag = int(tags[0])
    if not (tags == tag).all() or tag not in (_NONE, _STR, _BYTES):
        return None
    if tag == _NONE:
        return pa.nulls(len(column))
    body = _without_tag(column)
    if tag == _BYTES:
        return body
    try:
        return body.cast(pa.string())
    except pa.ArrowInvalid:  # Arrow rejects lone surrogates as invalid UTF-8.
        return None


def _without_tag(column: Any) -> Any:
    """Return the column without the first byte of each row."""
    cells = cells_of(column)
    if cells is not None and cells.shape[1] > 1:  # Fast path for fixed-width rows.
        return fixed_width(np.ascontiguousarray(cells[:, 1:]))
    return without_tags(column)


# --- composite keys ---
# A composite key encodes key and value together, so that sorting by it also sorts each key's values.
#
#     composite key = encoded key, each 00 replaced by 00 ff │ 00 │ encoded value
#
# Sorting, spilling and merging need no special handling; only partitioning and grouping use the key alone.
# `sort_values` and Distinct() use composite keys. The value column of such rows is 0.

_END = b"\x00"


def encode_values(keys: Sequence[Any], values: Sequence[Any], *, why: str) -> Any:
    """Encode values with the key encoding, as a pa.BinaryArray.

    Raises BadValue naming the key, the value and `why`, the option that requires this encoding.
    """
    try:
        return encode_keys(values)
    except UnsupportedKey as error:
        for key, value in zip(keys, values, strict=True):
            try:
                encode_key(value)
            except UnsupportedKey:
                shown = f"{value!r:.200} of type {type(value).__name__}"
                message = f"{why} cannot take value {shown} of key {key!r:.200}: it has no canonical order"
                raise BadValue(message, reducer=why, key=repr(key)) from error
        raise


def compose(keys: Any, values: Any) -> Any:
    """Combine encoded keys and encoded values into a column of composite keys."""
    if len(keys) == 0:
        return keys
    nested = pc.replace_substring(keys, _END, b"\x00\xff")
    return pc.binary_join_element_wise(nested, values, binary_scalar(_END))


def split_composite(column: Any) -> tuple[Any, Any]:
    """Return the encoded keys and the encoded values of a column of composite keys."""
    count = len(column)
    if count == 0:
        return column, column
    offsets = column_offsets(column)
    raw = np.frombuffer(column.buffers()[2], np.uint8)[: offsets[-1]]
    zeros = np.flatnonzero(raw == 0)
    # A zero byte within the key is followed by ff. The terminating zero is followed by a tag, which is less than ff.
    zeros = zeros[raw[np.minimum(zeros + 1, len(raw) - 1)] != 0xFF]
    cuts = np.empty(3 * count + 1, np.int32)
    cuts[0::3] = offsets
    cuts[1::3] = zeros[np.searchsorted(zeros, offsets[:-1])]
    cuts[2::3] = cuts[1::3] + 1
    parts = pa.Array.from_buffers(pa.binary(), 3 * count, [None, pa.py_buffer(cuts), column.buffers()[2]])
    positions = np.arange(0, 3 * count, 3)
    keys = pc.replace_substring(parts.take(number_column(positions)), b"\x00\xff", _END)
    return keys, parts.take(number_column(positions + 2))


def split_batches(batches: Iterable[Any]) -> Iterator[Any]:
    """Convert rows with composite keys to rows of keys and encoded values (a `pa.binary()` column)."""
    for batch in batches:
        yield make_rows(*split_composite(batch.column("key")))
