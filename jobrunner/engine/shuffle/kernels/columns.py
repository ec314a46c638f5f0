"""Shuffle rows: Arrow record batches with the columns `key`, `value` and, if any row needs it, `original`.

`key` is the canonical encoding of functions/keys.py, which all equal keys share. `original` is the key as user code
emitted it, pickled, and is empty if the key can be decoded instead. The type of `value` depends only on the values:

    int64, float64          all values are 64-bit ints, or all are floats
    struct(total, count)    partial results of Mean(), tuples in Python; total is int64 or float64
    binary                  values encoded like keys: all are strings, all are bytes, or all are None
    large_binary            pickled values (functions/pickling.py), for everything else

This module also decodes rows to plain columns, and builds and splits composite keys.
"""

import contextlib
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from types import NoneType
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Bytes,
    Integers,
    binary_column,
    binary_scalar,
    binary_spans,
    number_column,
    numbers_of,
    pieces,
)
from jobrunner.data.columns.object_reuse import IMMUTABLE
from jobrunner.engine.functions.keys import (
    UnsupportedKey,
    are_decodable,
    decode_keys,
    encode_key,
    encode_keys,
    normalize_key,
    without_tags,
)
from jobrunner.engine.functions.pickling import RowPickler, layouts, load_rows
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.support.system.imports import pc

PICKLED = pa.large_binary()
ENCODED = pa.binary()

# Total length of the strings in one new ENCODED column, whose offsets have 32 bits.
_ENCODED_LENGTH_MAX = 1 << 26

# A larger mutable container is pickled immediately, so that its size is known.
_FLAT_ITEMS_MAX = 64


def make_rows(keys: pa.Array, values: pa.Array, originals: pa.Array | None = None) -> pa.RecordBatch:
    if originals is None or not column_bytes(originals):
        return pa.RecordBatch.from_arrays([keys, values], names=["key", "value"])
    return pa.RecordBatch.from_arrays([keys, values, originals], names=["key", "value", "original"])


class KeyColumns(msgspec.Struct, frozen=True):
    """The `key` and `original` columns of some rows."""

    encoded: pa.Array
    originals: pa.Array | None = None

    def __len__(self) -> int:
        return len(self.encoded)

    @property
    def bytes(self) -> int:
        if self.originals is None:
            return column_bytes(self.encoded)
        return column_bytes(self.encoded) + column_bytes(self.originals)

    def sizes(self) -> Integers:
        """Return the size of each key in bytes, as an int64 array."""
        offsets = column_offsets(self.encoded)
        if self.originals is not None:
            offsets += column_offsets(self.originals)
        return np.diff(offsets)

    def take(self, indices: pa.Array) -> "KeyColumns":
        if self.originals is None:
            return KeyColumns(self.encoded.take(indices))
        return KeyColumns(self.encoded.take(indices), self.originals.take(indices))

    def with_values(self, values: pa.Array) -> pa.RecordBatch:
        return make_rows(self.encoded, values, self.originals)

    def to_list(self) -> list[Any]:
        """Return the keys as user code emitted them."""
        if self.originals is None:
            return decode_keys(self.encoded)
        originals = _load_pickles(self.originals)
        if len(originals) == len(self):
            return originals
        is_decodable = np.diff(column_offsets(self.originals)) == 0
        decodable = self.encoded.take(number_column(np.flatnonzero(is_decodable)))
        sources = {False: iter(originals), True: iter(decode_keys(decodable))}
        return [next(sources[choice]) for choice in is_decodable.tolist()]


def key_columns(keys: Sequence[object]) -> KeyColumns:
    """Encode a list of keys. Raises UnsupportedKey."""
    encoded = encode_keys(keys)
    if are_decodable(keys, encoded):
        return KeyColumns(encoded)
    pickler = RowPickler(with_code=False)  # A key's builtin value is far smaller than the definition of its class.
    try:
        originals = pickler.dump_immutable(keys)
    except BadValue:
        originals = [_pickle_key(pickler, key) for key in keys]
    return KeyColumns(encoded, binary_column(originals, PICKLED))


def _pickle_key(pickler: RowPickler, key: object) -> bytes:
    try:
        return pickler.dump(key)
    except BadValue:
        # For example, a string that refers to the document that it was parsed from.
        return pickler.dump(normalize_key(key))


def keys_of(rows: pa.RecordBatch) -> KeyColumns:
    if rows.num_columns == 3:
        return KeyColumns(rows.column(0), rows.column(2))
    return KeyColumns(rows.column(0))


def concat_keys(parts: Sequence[KeyColumns]) -> KeyColumns:
    if len(parts) == 1:
        return parts[0]
    encoded = pa.concat_arrays([part.encoded for part in parts])
    if all(part.originals is None for part in parts):
        return KeyColumns(encoded)
    empty = binary_scalar(b"", PICKLED)
    originals = [pa.repeat(empty, len(part)) if part.originals is None else part.originals for part in parts]
    return KeyColumns(encoded, pa.concat_arrays(originals))


def value_column(values: Sequence[Any], kind: type | None = None) -> pa.Array:
    """Return the values as a column of the narrowest type that round-trips them exactly. Raises BadValue.

    `kind` is the type of all values, if it is known.
    """
    kinds = {kind} if kind else set(map(type, values))
    if kinds <= {int}:
        try:
            return number_column(np.array(array("q", values)))
        except OverflowError:
            pass
    if kinds == {float}:
        return number_column(np.array(values, np.float64))
    is_short_text = kinds in ({str}, {bytes}) and sum(map(len, values)) <= _ENCODED_LENGTH_MAX
    if is_short_text or kinds == {NoneType}:
        return encode_keys(values, kind=kinds.pop())
    return _pickle_all(values, are_immutable=kinds <= IMMUTABLE)


def _pickle_all(values: Sequence[object], *, are_immutable: bool) -> pa.Array:
    if are_immutable:
        return binary_column(RowPickler().dump_immutable(values), PICKLED)
    captured = CapturedValues()
    captured.extend(values)
    return captured.column()


class CapturedValues:
    """Snapshots of values, for a pickled column.

    Immutable values and small containers of them are pickled together at the end, and all others immediately. A value's
    row must not depend on its neighbors, because the digest of a map's output is independent of their order.
    """

    def __init__(self) -> None:
        self.snapshots: list[Any] = []  # A copy of each value, or None if it is pickled already.
        self.bytes = 0  # Size of the pickles so far.
        self._kinds: list[type | None] = []  # The type of each value, or None if it is pickled already.
        self._pickles: dict[int, bytes] = {}
        self._pickler = RowPickler()
        self._copiers = {kind: layout.snapshot for kind, layout in layouts().items()}  # Copy functions, by type.

    def extend(self, values: Iterable[Any], bytes_max: int = sys.maxsize) -> None:
        """Capture each value before taking the next one. Stop early if `bytes` exceeds `bytes_max`. Raises BadValue."""
        snapshots = self.snapshots
        kinds = self._kinds
        copiers = self._copiers
        immutable = IMMUTABLE

        for value in values:
            kind = type(value)
            copy = value
            if kind not in immutable:
                if kind is tuple:
                    items = value
                elif kind not in copiers:
                    # The value is mutable, so it is pickled below.
                    items = (value,)
                else:
                    items = copy = copiers[kind](value)
                    if len(items) > _FLAT_ITEMS_MAX:
                        items = (value,)
                    elif kind is dict:
                        items = (*copy.values(), *copy)

                for item in items:
                    if type(item) not in immutable:
                        row = self._pickles[len(snapshots)] = self._pickler.dump(value)
                        self.bytes += len(row)
                        kind = copy = None  # type: ignore[assignment]
                        break

            snapshots.append(copy)
            kinds.append(kind)
            if kind is None and self.bytes > bytes_max:
                return

    def column(self) -> pa.Array:
        """Return all values as a column. Raises BadValue."""
        if len(self._pickles) == len(self.snapshots):
            return binary_column(list(self._pickles.values()), PICKLED)
        rows = self._pickler.dump_snapshots(self.snapshots, self._kinds)
        for index, row in self._pickles.items():
            rows[index] = row
        return binary_column(rows, PICKLED)


def _load_pickles(column: pa.Array) -> list[Any]:
    """Unpickle the rows of a column. Empty rows are skipped."""
    if not column_bytes(column):
        return []
    offsets = np.frombuffer(column.buffers()[1], np.int64)
    start = offsets[column.offset]
    end = offsets[column.offset + len(column)]
    return load_rows(memoryview(column.buffers()[2])[start:end])


def concat_values(columns: Sequence[pa.Array]) -> pa.Array:
    """Concatenate one or more value columns. Values are pickled if their types differ."""
    if len({column.type for column in columns}) > 1:
        columns = [_as_pickled(column) for column in columns]
    if len(columns) == 1:
        return columns[0]
    return pa.concat_arrays(columns)


def _as_pickled(column: pa.Array) -> pa.Array:
    if column.type == PICKLED:
        return column
    return _pickle_all(values_list(column), are_immutable=True)


def mean_column(totals: pa.Array, counts: pa.Array | None = None) -> pa.StructArray:
    """Build partial results of Mean() from sums and counts. `counts` defaults to all ones."""
    if counts is None:
        counts = number_column(np.ones(len(totals), np.int64))
    return pa.StructArray.from_arrays([totals, counts], names=["total", "count"])


def is_mean(values: pa.Array) -> bool:
    return bool(pa.types.is_struct(values.type))


def values_list(values: pa.Array) -> list[Any]:
    if values.type == ENCODED:
        return decode_keys(values)
    if is_mean(values):
        return list(zip(values_list(values.field(0)), values_list(values.field(1)), strict=True))
    if values.type == PICKLED:
        return _load_pickles(values)
    numbers: list[int | float] = numbers_of(values).tolist()
    return numbers


def concat_rows(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    """Concatenate one or more batches. Values are pickled if their types differ."""
    if len(batches) == 1:
        return batches[0]

    # A merge joins many small slices, so the cost of each matters.
    with contextlib.suppress(pa.ArrowInvalid):  # The schemas differ.
        return make_rows(*pa.concat_batches(list(batches)).columns)
    keys = concat_keys([keys_of(rows) for rows in batches])
    values = concat_values([rows.column(1) for rows in batches])
    return keys.with_values(values)


def rows_bytes(rows: pa.RecordBatch) -> int:
    """Return the size of keys and values, plus 8 bytes per row for offsets. Independent of the buffer layout."""
    if not len(rows):
        return 0
    return sum(map(column_bytes, rows.columns)) + 8 * len(rows)


def row_sizes(rows: pa.RecordBatch) -> Integers:
    """Return the size of each row, measured as in `rows_bytes`."""
    sizes = np.full(len(rows), 8, np.int64)
    for column in rows.columns:
        sizes += np.diff(column_offsets(column)) if _is_binary(column) else _fixed_bytes(column)
    return sizes


def cut_rows(rows: pa.RecordBatch, *, rows_max: int, bytes_max: int) -> Iterator[pa.RecordBatch]:
    """Yield slices of at most `rows_max` rows and `bytes_max` bytes. A slice of a single row may be larger."""
    count = len(rows)
    if count == 0:
        return
    size = rows_bytes(rows)
    average_rows_fit = size * rows_max <= bytes_max * count
    if size <= bytes_max or (average_rows_fit and not _is_binary(rows.column("value"))):
        for start in range(0, count, rows_max):
            yield rows.slice(start, rows_max)
        return
    for piece in pieces(row_sizes(rows), bytes_max, rows_max=rows_max):
        yield rows[piece]


def column_offsets(column: pa.Array) -> Integers:
    """Return the data buffer offsets of a binary column as int64, including the end of the last row."""
    return _all_offsets(column)[column.offset : column.offset + len(column) + 1].astype(np.int64)


def _all_offsets(column: pa.Array) -> Integers:
    """View the offset buffer of a binary column. If the column is a slice, the buffer also covers other rows."""
    if pa.types.is_large_binary(column.type) or pa.types.is_large_string(column.type):
        return np.frombuffer(column.buffers()[1], np.int64)
    return np.frombuffer(column.buffers()[1], np.int32)


def as_byte_matrix(column: pa.Array) -> Bytes | None:
    """View a pa.binary() column as a byte matrix. Return None unless all rows have the same non-zero length."""
    count = len(column)
    if not pa.types.is_binary(column.type) or count == 0:
        return None
    _, ends, data = column.buffers()
    offsets = np.frombuffer(ends, np.int32, count + 1, 4 * column.offset)
    start = offsets.item(0)
    size = offsets.item(count) - start
    width = size // count
    # The first row rules out most columns without scanning all offsets.
    if width == 0 or offsets.item(1) - start != width or not (offsets[1:] - offsets[:-1] == width).all():
        return None
    return np.frombuffer(data, np.uint8, size, start).reshape(count, width)


def _is_binary(column: pa.Array) -> bool:
    return bool(pa.types.is_binary(column.type) or pa.types.is_large_binary(column.type))


def column_bytes(column: pa.Array) -> int:
    """Return the size of a column's data, without offsets."""
    if not len(column) or not _is_binary(column):
        return _fixed_bytes(column) * len(column)
    offsets = _all_offsets(column)
    return int(offsets.item(column.offset + len(column)) - offsets.item(column.offset))


def _fixed_bytes(column: pa.Array) -> int:
    if is_mean(column):
        return 16
    return 8


# A tag is the first byte of an encoded key, and identifies its type.
_NONE_TAG = 0x01

_STR_TAG = 0x06
_BYTES_TAG = 0x07


def plain_columns(rows: pa.RecordBatch) -> tuple[pa.Array, pa.Array] | None:
    """Return keys and values as pa.string(), pa.binary(), pa.int64(), pa.float64() or pa.null() columns.

    Return None if a column has mixed or other types; the caller must then convert to Python values.
    """
    if keys_of(rows).originals is not None:
        return None
    keys = _decode_uniform(rows.column("key"))
    values = rows.column("value")
    if values.type == ENCODED:
        values = _decode_uniform(values)
    elif not (pa.types.is_int64(values.type) or pa.types.is_float64(values.type)):
        return None
    if keys is None or values is None:
        return None
    return keys, values


def _decode_uniform(column: pa.Array) -> pa.Array | None:
    """Decode a column that is all strings, all bytes or all None. Return None for other columns."""
    if not len(column):
        return None
    offsets = column_offsets(column)
    tags = np.frombuffer(column.buffers()[2], np.uint8)[offsets[:-1]]
    tag = int(tags[0])
    if not (tags == tag).all() or tag not in (_NONE_TAG, _STR_TAG, _BYTES_TAG):
        return None
    if tag == _NONE_TAG:
        return pa.nulls(len(column))
    body = without_tags(column)
    if tag == _BYTES_TAG:
        return body
    try:
        return body.cast(pa.string())
    except pa.ArrowInvalid:
        # Arrow rejects lone surrogates as invalid UTF-8.
        return None


# A composite key encodes key and value together, so that CountDistinct() can drop duplicate values by folding equal
# rows.
#
#     composite key = encoded key, each 00 replaced by 00 ff │ 00 │ encoded value
#
# Sorting, spilling and merging need no special handling; only partitioning and grouping use the key alone. Each key
# also has a header row with an empty value. It sorts before the key's other rows, and holds the original key.

_KEY_TERMINATOR = b"\x00"


def encode_values(keys: Iterable[object], values: Sequence[object], *, required_by: str) -> pa.Array:
    """Encode values with the key encoding, as a pa.BinaryArray.

    Raises BadValue naming the key, the value and `required_by`, the option that requires this encoding.
    """
    try:
        return encode_keys(values)
    except UnsupportedKey as error:
        for key, value in zip(keys, values, strict=False):
            try:
                encode_key(value)
            except UnsupportedKey:
                shown = f"{value!r:.200} of type {type(value).__name__}"
                message = f"{required_by} cannot take value {shown} of key {key!r:.200}: it has no canonical order"
                raise BadValue(message, reducer=required_by, key=repr(key)) from error
        raise


def compose(keys: pa.Array, values: pa.Array | pa.Scalar) -> pa.Array:
    """Combine encoded keys and encoded values, a column or a scalar, into a column of composite keys."""
    if len(keys) == 0:
        return keys
    escaped_keys = pc.replace_substring(keys, _KEY_TERMINATOR, b"\x00\xff")
    return pc.binary_join_element_wise(escaped_keys, values, binary_scalar(_KEY_TERMINATOR))


def key_prefixes(column: pa.Array) -> pa.Array:
    """Return the encoded keys of a column of composite keys."""
    if len(column) == 0:
        return column
    offsets = column_offsets(column)
    raw = np.frombuffer(column.buffers()[2], np.uint8)[: offsets[-1]]
    zeros = np.flatnonzero(raw == 0)
    # A zero byte within the key is followed by ff. The terminating zero is followed by a tag, which is less than ff.
    zeros = zeros[raw[np.minimum(zeros + 1, len(raw) - 1)] != 0xFF]
    starts = offsets[:-1]
    escaped_keys = binary_spans(raw, starts, zeros[np.searchsorted(zeros, starts)])
    return pc.replace_substring(escaped_keys, b"\x00\xff", _KEY_TERMINATOR)
