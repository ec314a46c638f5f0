"""Conversion of tables from batch functions to shuffle rows, with the same result as for equivalent pairs.

    key and value columns of any Arrow type ─► fold, if keys are plain strings ─► encode the keys ─► rows

Strings and numbers are converted a column at a time. Nulls and other types are converted value by value in Python.
"""

from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NoPythonValue, numbers_of, python_values
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.keys import encode_ints, fixed_width
from jobrunner.engine.functions.user_function import BadPair
from jobrunner.engine.shuffle.kernels.columns import KeyColumns, encode_values, key_columns, make_rows
from jobrunner.engine.shuffle.kernels.fold import fold_rows, kernel_for, with_first_originals
from jobrunner.engine.shuffle.kernels.key_counts import TextCounter, add_prefix, common_first_byte, count_rows
from jobrunner.engine.shuffle.map_side.buffer import converts_values, partial_column, partial_numbers

_STR_TAG = b"\x06"  # The first byte of an encoded key gives its type.
_BYTES_TAG = b"\x07"


def table_chunks(table: object, *, bytes_max: int, keys_only: bool) -> Iterator[tuple[pa.Array, pa.Array | None]]:
    """Yield a table's key and value columns in chunks of about `bytes_max` bytes. Values are None if `keys_only`.

    Raises BadPair if the columns are not `key` and `value`.
    """
    if not isinstance(table, pa.RecordBatch | pa.Table):
        expected = "a pa.RecordBatch or pa.Table with columns key and value"
        raise BadPair(f"expected {expected}, got {table!r:.200} of type {type(table).__name__}")

    names = list(table.schema.names)
    allowed_names = [["key", "value"], ["value", "key"]]
    allowed = "key and value"
    if keys_only:
        allowed_names.append(["key"])
        allowed = "key and optionally value"
    if names not in allowed_names:
        raise BadPair(f"expected a table with columns {allowed}, got columns {', '.join(names) or 'none'}")

    chunks = [table]
    if isinstance(table, pa.Table):
        chunks = table.to_batches()
    for chunk in chunks:
        rows_max = max(1, bytes_max * len(chunk) // (chunk.nbytes + 1))
        for start in range(0, len(chunk), rows_max):
            rows = chunk.slice(start, rows_max)
            keys = _normalize_layout(rows.column("key"))
            if keys_only:
                yield keys, None
            else:
                yield keys, _normalize_layout(rows.column("value"))


def table_pairs(table: object) -> Iterator[tuple[object, object]]:
    """Yield the rows of a table as pairs of Python values. Raises BadPair."""
    for keys, values in table_chunks(table, bytes_max=1 << 22, keys_only=False):
        yield from zip(_values(keys), _values(values), strict=True)


def rows_of(keys: pa.Array, values: pa.Array, reducer: Aggregate | None) -> pa.RecordBatch:
    """Encode two columns as rows, and let any reducer fold (combine) equal keys. Raises UnsupportedKey, BadValue."""
    column = _partial_column_from_arrow(keys, values, reducer)
    if reducer is None:
        return column_keys(keys).with_values(column)
    tag, raw = _raw_text(keys)
    if tag and kernel_for(reducer, column):
        rows = fold_rows(make_rows(raw, column), reducer)
        return make_rows(add_prefix(rows.column("key"), tag), rows.column("value"))
    return fold_rows(column_keys(keys).with_values(column), reducer)


class CountedKeys:
    """A key counter for Count() that accumulates across columns. User code may reuse a column's memory after `add`."""

    def __init__(self, short_keys_max: int) -> None:
        """Buffer up to `short_keys_max` short keys (those that fit in a 64-bit integer) before counting them."""
        self._counter = TextCounter(short_keys_max)
        self._tag = b""  # First byte of the encoded keys in the counter.

    def add(self, keys: pa.Array) -> Iterator[pa.RecordBatch]:
        """Count a non-empty table column. Yields (key, count) rows when the counter is full."""
        tag, raw = _raw_text(keys)
        yield from self._switch_tag(tag)
        if tag:
            self._counter.add(raw)
            yield from self._take_if_full()
        else:
            encoded = column_keys(keys)
            # Adds each key as it was emitted.
            yield with_first_originals(count_rows(encoded.encoded), encoded)

    def add_encoded(self, keys: pa.Array) -> Iterator[pa.RecordBatch]:
        """Count a non-empty encoded column. Yields rows when the counter is full."""
        tag = common_first_byte(keys)
        if tag in (_STR_TAG, _BYTES_TAG):
            yield from self._switch_tag(tag)
            if self._counter.add_if_mostly_short(keys, len(tag)):
                yield from self._take_if_full()
                return
        yield count_rows(keys)

    def _switch_tag(self, tag: bytes) -> Iterator[pa.RecordBatch]:
        if tag != self._tag:
            yield from self.take()
            self._tag = tag

    def _take_if_full(self) -> Iterator[pa.RecordBatch]:
        if self._counter.is_full():
            yield self._counter.take(self._tag)

    def take(self) -> Iterator[pa.RecordBatch]:
        if self._tag:
            yield self._counter.take(self._tag)
            self._tag = b""


def column_keys(keys: pa.Array) -> KeyColumns:
    """Encode a table's column of keys, of any Arrow type. Raises UnsupportedKey."""
    encoded = _encode_natively(keys)
    if encoded is not None:
        return KeyColumns(encoded)
    try:
        distinct = keys.dictionary_encode("encode")
    except pa.ArrowNotImplementedError:
        return key_columns(_values(keys))
    return key_columns(_values(distinct.dictionary)).take(distinct.indices)


def _encode_natively(column: pa.Array) -> pa.Array | None:
    """Encode a column of strings, bytes, ints or nulls like keys. Return None for any other column."""
    tag, raw = _raw_text(column)
    if tag:
        return add_prefix(raw, tag)
    if pa.types.is_null(column.type):
        # None is encoded as the byte 1.
        return fixed_width(np.full((len(column), 1), 1, np.uint8))
    if column.null_count == 0 and pa.types.is_integer(column.type) and column.type != pa.uint64():
        return encode_ints(numbers_of(column.cast(pa.int64())))
    return None


def _normalize_layout(column: pa.Array) -> pa.Array:
    """Normalize a column's physical layout, such as dictionary encoding, without changing its values."""
    data_type = column.type
    if pa.types.is_dictionary(data_type):
        return _normalize_layout(column.dictionary_decode())
    if pa.types.is_large_string(data_type) or data_type == pa.string_view():
        return column.cast(pa.string())
    if pa.types.is_fixed_size_binary(data_type) and data_type.byte_width and column.null_count == 0:
        cells = np.frombuffer(column.buffers()[1], np.uint8).reshape(-1, data_type.byte_width)
        # Unlike a cast, this does not copy.
        return fixed_width(cells[column.offset : column.offset + len(column)])
    if pa.types.is_large_binary(data_type) or pa.types.is_fixed_size_binary(data_type) or data_type == pa.binary_view():
        return column.cast(pa.binary())
    return column


def _raw_text(keys: pa.Array) -> tuple[bytes, pa.Array | None]:
    """Return the key encoding's type tag and the bytes of a string or binary column without nulls, or (b"", None)."""
    if keys.null_count == 0 and pa.types.is_string(keys.type):
        return _STR_TAG, keys.view(pa.binary())
    if keys.null_count == 0 and pa.types.is_binary(keys.type):
        return _BYTES_TAG, keys
    return b"", None


def _partial_column_from_arrow(keys: pa.Array, values: pa.Array, reducer: Aggregate | None) -> pa.Array:
    """Return the value column of shuffle rows, which holds states if there is a reducer. Raises BadValue."""
    data_type = values.type
    is_converted = converts_values(reducer)
    if values.null_count == 0:
        fits_int64 = pa.types.is_integer(data_type) and data_type != pa.uint64()
        # The numbers are copied, because user code may own their memory and reuse it.
        if fits_int64 or (pa.types.is_boolean(data_type) and is_converted):
            return partial_numbers(numbers_of(values.cast(pa.int64())).copy(), reducer)
        if pa.types.is_float64(data_type):
            return partial_numbers(numbers_of(values).copy(), reducer)
    if not is_converted and (encoded := _encode_natively(values)) is not None:
        return encoded
    return partial_column(_values(keys), _values(values), reducer)


def distinct_values(keys: pa.Array, values: pa.Array) -> pa.Array:
    """Encode a table's values like keys, for CountDistinct(). Raises BadValue."""
    encoded = _encode_natively(values)
    if encoded is None:
        return encode_values(_values(keys), _values(values), required_by="CountDistinct()")
    return encoded


def _values(column: pa.Array) -> list[object]:
    try:
        return python_values(column)
    except NoPythonValue as error:
        raise BadPair(f"a column of {error}") from error
