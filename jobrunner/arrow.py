"""Replacements for pyarrow functions that import slow modules.

`pa.array` of a numpy array imports numpy.ma, and `Table.group_by` imports all of pyarrow.dataset. `pa.array` of a list,
`pa.scalar` and `to_numpy` import pandas if it is installed. Each process that is not forked from another one would pay
for that, and nothing here needs these modules.
"""

from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Any, cast

import numpy as np
import pyarrow as pa

try:
    from pyarrow._acero import AggregateNodeOptions, Declaration, TableSourceNodeOptions
except ImportError:  # Another version of pyarrow may have it elsewhere.
    from pyarrow.acero import AggregateNodeOptions, Declaration, TableSourceNodeOptions

NUMPY = (np.generic, np.ndarray)  # Scalars and arrays.

_BYTES_MAX = (1 << 31) - 1  # In one column.
_BINARY = pa.binary()
_TYPES = {np.dtype(kind): pa.from_numpy_dtype(kind) for kind in (np.int32, np.int64, np.uint64, np.float64)}


def number_column(values: Any) -> Any:
    """Return a numpy array of numbers (int32, int64, uint64, float64) as a column that shares its memory."""
    values = np.ascontiguousarray(values)
    return pa.Array.from_buffers(_TYPES[values.dtype], len(values), [None, pa.py_buffer(values)])


def text_column(values: Sequence[str | None]) -> Any:
    """Return texts as a string column.

    Lone surrogates, which stand for bytes that are not text, are encoded like other characters. The shuffle does the
    same.
    """
    texts, valid = cast("Sequence[str]", values), None
    try:
        joined = "".join(texts)
    except TypeError:  # Some values are None.
        missing = np.fromiter((value is None for value in values), bool, len(values))
        valid = pa.py_buffer(np.packbits(~missing, bitorder="little"))
        texts = [value or "" for value in values]
        joined = "".join(texts)
    parts = texts if joined.isascii() else [text.encode("utf-8", "surrogatepass") for text in texts]
    ends = np.zeros(len(values) + 1, np.int64)
    np.cumsum(np.fromiter(map(len, parts), np.int64, len(values)), out=ends[1:])
    if ends[-1] >= 1 << 31:
        raise pa.ArrowCapacityError(f"{ends[-1]} bytes in one column")
    data = pa.py_buffer(joined.encode("utf-8", "surrogatepass"))
    return pa.Array.from_buffers(pa.string(), len(values), [valid, pa.py_buffer(ends.astype(np.int32)), data])


class NoPythonValue(ValueError):
    """Python has no type for a value, such as a time in nanoseconds or a date after the year 9999."""


def python_values(column: Any) -> list[Any]:
    """Return a column as Python values. The result does not depend on pandas, which pyarrow uses for nanoseconds if it
    can.

    Raises NoPythonValue.
    """
    kind = in_microseconds(column.type)
    try:
        values: list[Any] = (column if kind == column.type else column.cast(kind)).to_pylist()
        return values
    except UnicodeDecodeError:
        return list(map(_kept, column if kind == column.type else column.cast(kind)))
    except (pa.ArrowInvalid, OverflowError, ValueError) as error:
        raise NoPythonValue(f"{column.type}: Python has no type for a value: {error}") from error


def from_numpy(value: Any) -> Any:
    """Return a numpy scalar as the equal Python value, and an array as a list. NaT and masked items become None.

    Raises NoPythonValue where numpy's own `tolist` would give a time as an integer, or would not convert.
    """
    dtype = value.dtype
    if dtype.names:
        if value.ndim:
            return list(map(from_numpy, value))
        fields = (value[name] for name in dtype.names)
        return tuple(from_numpy(field) if isinstance(field, NUMPY) else field for field in fields)
    if dtype.kind in "mM":
        if np.datetime_data(dtype)[0] in ("ns", "ps", "fs", "as"):
            value = _narrowed(value, f"{dtype.kind}8[us]", "Python's times have microseconds")
        if int in set(map(type, np.ravel(value).tolist())):
            raise NoPythonValue(f"Python has no type for a value of this {dtype}")
    elif dtype.char in "gG":
        value = _narrowed(value, "float64" if dtype.char == "g" else "complex128", "Python's floats have 64 bits")
    return value.tolist()


def _narrowed(value: Any, dtype: str, reason: str) -> Any:
    """Cast a numpy scalar or array. Raises NoPythonValue if that changes a value."""
    narrow = value.astype(dtype)
    if np.any((narrow != value) & (value == value)):
        raise NoPythonValue(f"{reason}; round it with .astype({dtype!r})")
    return narrow


def _kept(scalar: Any) -> Any:
    """Return a value with the lone surrogates that `text_column` has encoded."""
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.StringScalar):
        return scalar.as_buffer().to_pybytes().decode("utf-8", "surrogatepass")
    if isinstance(scalar, pa.StructScalar):
        return {name: _kept(scalar[name]) for name in scalar}
    if isinstance(scalar, pa.ListScalar) and not isinstance(scalar, pa.MapScalar):
        return list(map(_kept, scalar.values))
    return scalar.as_py()


@cache
def in_microseconds(kind: Any) -> Any:
    """Return the type with microseconds instead of nanoseconds, at any depth."""
    if pa.types.is_timestamp(kind) and kind.unit == "ns":
        return pa.timestamp("us", kind.tz)
    if kind == pa.time64("ns"):
        return pa.time64("us")
    if kind == pa.duration("ns"):
        return pa.duration("us")
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(in_microseconds(field.type)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(in_microseconds(kind.key_type), in_microseconds(kind.item_type))
    if pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind):
        field = kind.value_field.with_type(in_microseconds(kind.value_type))
        if pa.types.is_fixed_size_list(kind):
            return pa.list_(field, kind.list_size)
        return pa.large_list(field) if pa.types.is_large_list(kind) else pa.list_(field)
    return in_microseconds(kind.value_type) if pa.types.is_dictionary(kind) else kind


def numbers_of(column: Any) -> Any:
    """Return a column of numbers, or of booleans as uint8, as a numpy array that shares its memory. Takes no nulls."""
    if isinstance(column, pa.ChunkedArray):
        column = pa.concat_arrays(column.chunks) if column.num_chunks != 1 else column.chunk(0)
    assert not column.null_count, column.type
    data = column.buffers()[1]
    if pa.types.is_boolean(column.type):
        byte, bit = divmod(column.offset, 8)
        packed = np.frombuffer(data or b"", np.uint8)[byte:]
        return np.unpackbits(packed, count=bit + len(column), bitorder="little")[bit:]
    kind = numpy_type(column.type)
    return np.frombuffer(data or b"", kind, len(column) if data else 0, column.offset * kind.itemsize if data else 0)


@cache
def numpy_type(kind: Any) -> Any:
    """Return numpy's type for an Arrow type of numbers. Before pyarrow 26, `to_pandas_dtype` imports pandas."""
    if pa.types.is_floating(kind):
        return np.dtype(f"float{kind.bit_width}")
    assert pa.types.is_integer(kind), kind
    return np.dtype(str(kind))


def cast_bytes(column: Any, kind: Any) -> Any:
    """Cast a column of text or bytes to pa.string() or pa.binary(). pyarrow 17 cannot cast the view types."""
    try:
        return column.cast(kind)
    except pa.ArrowNotImplementedError:
        if column.type not in (pa.string_view(), pa.binary_view()):
            raise
        return pa.array(column.to_pylist(), kind)


def binary_column(values: Sequence[bytes], kind: Any = _BINARY) -> Any:
    """Return bytes as a column of type pa.binary() or pa.large_binary()."""
    ends = np.zeros(len(values) + 1, np.int64)
    np.cumsum(np.fromiter(map(len, values), np.int64, len(values)), out=ends[1:])
    if kind == _BINARY:
        if ends[-1] > _BYTES_MAX:
            raise pa.ArrowCapacityError(f"{ends[-1]} bytes in one column")
        ends = ends.astype(np.int32)
    return pa.Array.from_buffers(kind, len(values), [None, pa.py_buffer(ends), pa.py_buffer(b"".join(values))])


def binary_scalar(value: bytes, kind: Any = _BINARY) -> Any:
    """Return bytes as an Arrow scalar, for Arrow's functions."""
    return binary_column([value], kind)[0]


@lru_cache(maxsize=64)
def text_scalar(value: str) -> Any:
    """Return a text as an Arrow scalar, for Arrow's functions."""
    return binary_column([value.encode()]).cast(pa.string())[0]


def aggregate(table: Any, aggregates: Sequence[tuple[str, str]], keys: Sequence[str] = ("key",)) -> Any:
    """Return one row for each distinct key in the columns `keys`, in any order.

    `aggregates` are pairs (column, function). The result of Arrow's function is in the column `column_function`. The
    pair ("", "count_all") counts the rows of each key, in the column `count_all`.
    """
    wanted = [
        ([column] if column else [], f"hash_{function}", None, f"{column}_{function}" if column else function)
        for column, function in aggregates
    ]
    steps = [
        Declaration("table_source", TableSourceNodeOptions(table)),
        Declaration("aggregate", AggregateNodeOptions(wanted, keys=list(keys))),
    ]
    return Declaration.from_sequence(steps).to_table(use_threads=False)
