"""Replacements for pyarrow functions that trigger slow imports.

`pa.array` on a numpy array imports numpy.ma, and `Table.group_by` imports all of pyarrow.dataset. `pa.array` on a list,
`pa.scalar` and `to_numpy` import pandas if it is installed. jobrunner needs none of these modules, and importing them
would slow down the start of every process that does not inherit them through a fork.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from functools import cache, lru_cache
from itertools import repeat
from operator import is_not
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.fields import MapDict
from jobrunner.data.columns.types import (
    DIGITS_MAX,
    children,
    contains_type,
    has_only_scalars,
    is_float32_vector,
    is_list,
    is_number,
    is_tensor,
    map_children,
)

Integers = np.ndarray[Any, np.dtype[np.signedinteger[Any]]]  # Indices, offsets, lengths or counts.
Words = np.ndarray[Any, np.dtype[np.uint64]]
Bytes = np.ndarray[Any, np.dtype[np.uint8]]  # A flat buffer, or a matrix with one row per value.
Mask = npt.NDArray[np.bool_]

NUMPY = (np.generic, np.ndarray)  # The classes of numpy's scalars and arrays, for `isinstance`.
# The name of the item field of a map that only holds a list of pairs from Python, and must become that list again.
PAIR_ITEM = "__jobrunner_pair"

# The maximum number of rows in an operator's output batch, chosen so that keys and row numbers fit in the CPU cache.
BATCH_ROWS = 1 << 17
_BYTES_MAX = (1 << 31) - 1  # The size limit of a column with 32-bit offsets.
_BINARY = pa.binary()
_SHORT_TEXT_CHARS = 48
_FEW_TEXTS = 64
_WIDE_COLUMNS_MIN = 64

# The `date` objects for this many days since 1970 are created once and shared.
_CACHED_DAYS = 36_525

# Building the shared dates does not pay off for shorter columns.
_SHARED_DATES_ROWS_MIN = 512

# The default context rounds to 28 digits.
EXACT = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_FIRST_DAY, _END_DAY = np.datetime64("0001-01-01"), np.datetime64("10000-01-01")  # The range of Python's dates.
_TYPE_BY_DTYPE = {np.dtype(kind): pa.from_numpy_dtype(kind) for kind in (np.int32, np.int64, np.uint64, np.float64)}


def number_column(values: np.ndarray) -> pa.Array:
    """Wrap a numpy array (int32, int64, uint64 or float64) as a zero-copy column."""
    values = np.ascontiguousarray(values)
    return pa.Array.from_buffers(_TYPE_BY_DTYPE[values.dtype], len(values), [None, pa.py_buffer(values)])


def array_of(values: np.ndarray, data_type: pa.DataType, valid: Mask | None = None) -> pa.Array:
    """Wrap a numpy array as an Arrow array. Except for booleans, it must already have the type's memory layout."""
    if pa.types.is_boolean(data_type):
        data = np.packbits(values, bitorder="little")
    else:
        data = np.ascontiguousarray(values).reshape(-1)
    return pa.Array.from_buffers(data_type, len(values), [validity_bitmap(valid), pa.py_buffer(data)])


def validity_bitmap(valid: Mask | None) -> pa.Buffer | None:
    """Pack a mask of the values that are not null, or return None if there are no nulls."""
    if valid is None or valid.all():
        return None
    return pa.py_buffer(np.packbits(valid, bitorder="little"))


def native_reader(data: bytes) -> pa.BufferReader:
    """Return a reader of a copy of `data` in Arrow's own memory, for the parsers that use Arrow's I/O threads.

    Those threads may release their input after the call has returned. Releasing a Python object needs the GIL, and
    aborts the process if the interpreter is exiting.
    """
    copy = pa.allocate_buffer(len(data))
    pa.FixedSizeBufferWriter(copy).write(data)
    return pa.BufferReader(copy)


@lru_cache(maxsize=8)
def schema_of(serialized: bytes) -> pa.Schema:
    """Return a schema from its serialized form. A task needs the same one for each of its files."""
    return pa.ipc.read_schema(pa.py_buffer(serialized))


def stored(array: pa.Array, dtype: npt.DTypeLike) -> np.ndarray:
    """Return a view of the value buffer of a fixed-width array. The values at null positions are undefined."""
    item = np.dtype(dtype)
    if not len(array):
        return np.empty(0, item)
    return np.frombuffer(array.buffers()[1], item, len(array), array.offset * item.itemsize)


def integers_of(array: pa.Array) -> Integers:
    """Return signed integers, dates or times as int64, with 0 for nulls."""
    numbers: Integers = stored(array, f"int{array.type.bit_width}").astype(np.int64, copy=False)
    valid = validity(array)
    return numbers if valid is None else numbers * valid


def validity(array: pa.Array) -> Mask | None:
    """Return a mask of the values that are not null, or None if there are no nulls."""
    if not array.null_count:
        return None
    return numbers_of(array.is_valid()).view(np.bool_)


def struct_of(columns: Mapping[str, pa.Array], length: int) -> pa.StructArray:
    """Return a struct array without nulls. Unlike `from_arrays`, this keeps the length if there are no columns."""
    data_type = pa.struct([(str.__str__(name), column.type) for name, column in columns.items()])
    return pa.Array.from_buffers(data_type, length, [None], children=list(columns.values()))


def batch_of(
    columns: Mapping[str, pa.Array] | Sequence[pa.Array], rows: int, schema: pa.Schema | None = None
) -> pa.RecordBatch:
    """Return a batch of named columns, or of the columns of `schema`. It has a length even without columns."""
    if not columns:
        return pa.RecordBatch.from_struct_array(struct_of({}, rows))
    if isinstance(columns, Mapping):
        return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def batch_bytes(batch: pa.RecordBatch | pa.Array) -> int:
    """Return the approximate size of the values, without the rest of the buffers of which they are a slice."""
    # `nbytes` takes ten times as long for each column, but it also counts dictionaries.
    if isinstance(batch, pa.RecordBatch) and batch.num_columns >= _WIDE_COLUMNS_MIN and has_only_scalars(batch.schema):
        return int(pa.ipc.get_record_batch_size(batch))

    try:
        return int(batch.nbytes)
    except pa.ArrowTypeError, pa.ArrowNotImplementedError:
        # Arrow cannot measure a slice of a view type.
        return int(batch.get_total_buffer_size())


def join_batches(batches: list[pa.RecordBatch]) -> list[pa.RecordBatch]:
    """Concatenate batches of one schema into as few as fit their offset and index types. A lone batch is not copied."""
    if len(batches) < 2:
        return batches
    try:
        return [_concatenate(batches)]
    except pa.ArrowInvalid, pa.ArrowCapacityError, pa.ArrowNotImplementedError:
        middle = len(batches) // 2
        return join_batches(batches[:middle]) + join_batches(batches[middle:])


def _concatenate(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    """Copy batches into one. As struct arrays, all their columns take a single call of Arrow."""
    rows = pa.concat_arrays([batch.to_struct_array() for batch in batches])
    return pa.RecordBatch.from_struct_array(rows).replace_schema_metadata(batches[0].schema.metadata)


def pieces(sizes: Integers, bytes_max: int, *, rows_max: int = BATCH_ROWS) -> Iterator[slice]:
    """Divide rows of these sizes into slices of at most `bytes_max` bytes. A larger row gets a slice of its own."""
    ends = np.cumsum(sizes)
    start = 0
    while start < len(ends):
        bytes_before = ends[start] - sizes[start]
        fitting_end = int(np.searchsorted(ends, bytes_before + bytes_max, side="right"))
        stop = min(max(fitting_end, start + 1), start + rows_max)
        yield slice(start, stop)
        start = stop


def offsets_of(lengths: Integers) -> Integers:
    """Return 0 and the running totals of `lengths`."""
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=offsets[1:])
    return offsets


def decoded(column: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return column.dictionary_decode()
    return column


def text_column(values: Sequence[str | None]) -> pa.Array:
    """Convert strings to a string column.

    Lone surrogates, which represent undecodable bytes, are encoded like other code points, as in the shuffle.
    """
    texts = cast("Sequence[str]", values)
    valid = None
    try:
        joined = "".join(texts)
    except TypeError:
        # Some values are None.
        valid = validity_bitmap(np.frombuffer(bytes(map(is_not, values, repeat(None))), bool))
        texts = [value or "" for value in values]
        joined = "".join(texts)
    data = joined.encode("utf-8", "surrogatepass")
    if len(data) > _BYTES_MAX:
        raise pa.ArrowCapacityError(f"{len(data)} bytes in one column")
    ends = np.zeros(len(values) + 1, np.int32)
    ends[1:] = _text_ends(texts, joined)
    return pa.Array.from_buffers(pa.string(), len(values), [valid, pa.py_buffer(ends), pa.py_buffer(data)])


def _text_ends(texts: Sequence[str], joined: str) -> Integers:
    """Return the offset after each string in the UTF-8 of their concatenation, `joined`."""
    are_short = len(joined) <= _SHORT_TEXT_CHARS * len(texts)
    # Finding separators is faster than measuring each of many strings.
    if len(texts) > _FEW_TEXTS and are_short and "\0" not in joined:
        separated = np.frombuffer("\0".join(texts).encode("utf-8", "surrogatepass") + b"\0", np.uint8)
        return np.flatnonzero(separated == 0) - np.arange(len(texts))
    parts: Sequence[str | bytes] = texts
    if not joined.isascii():
        parts = [text.encode("utf-8", "surrogatepass") for text in texts]
    return np.fromiter(map(len, parts), np.int64, len(texts)).cumsum()


def decimal_column(values: Sequence[Decimal], data_type: pa.DataType) -> pa.Array:
    """Convert decimals to a column of a decimal type. Raises ArrowInvalid unless each value fits exactly."""
    strings = list(map(Decimal.to_eng_string, values))  # Faster than `str`.
    # Even a zero has an exponent if it has many decimal places.
    if "E" in "".join(strings):
        strings = [string if value else "0" for string, value in zip(strings, values, strict=True)]
    texts = text_column(strings)
    if pa.types.is_decimal128(data_type) and _can_parse(texts, data_type.scale):
        # `_unscaled` below raises an error that names the value.
        with suppress(pa.ArrowInvalid):
            return texts.cast(data_type)
    numbers = [_unscaled(value, data_type).to_bytes(data_type.byte_width, "little", signed=True) for value in values]
    return pa.Array.from_buffers(data_type, len(values), [None, pa.py_buffer(b"".join(numbers))])


def _can_parse(texts: pa.Array, scale: int) -> bool:
    """Return True if the numbers cannot overflow 128 bits at this scale. Arrow's parser would silently wrap around."""
    _, offset_buffer, data_buffer = texts.buffers()
    offsets = np.frombuffer(offset_buffer, np.int32)
    codes = np.frombuffer(data_buffer, np.uint8)
    longest = np.diff(offsets).max(initial=0)
    has_letters = codes.max(initial=0) > ord("9")  # An exponent, NaN or infinity.
    if has_letters or scale < 0 or longest > DIGITS_MAX:
        return False
    if longest + scale <= DIGITS_MAX:
        return True
    decimal_points = np.flatnonzero(codes == ord("."))
    boundaries = np.sort(np.concatenate([offsets, decimal_points]))
    is_whole_part = codes[boundaries[:-1]] != ord(".")
    return bool(np.diff(boundaries)[is_whole_part].max(initial=0) + scale <= DIGITS_MAX)


def _unscaled(value: Decimal, data_type: pa.DataType) -> int:
    """Return the unscaled integer that represents a value in a decimal type. Raises ArrowInvalid."""
    if not value:
        return 0
    if value.is_finite() and value.adjusted() < data_type.precision - data_type.scale:
        scaled = value.scaleb(data_type.scale, EXACT)
        number = int(scaled)
        if number == scaled:
            return number
    raise pa.ArrowInvalid(f"{value!r:.100} does not fit the type {data_type}")


class NoPythonValue(ValueError):
    """A value has no Python equivalent, such as a nanosecond timestamp or a date after the year 9999."""


def describe_cast_error(error: Exception) -> str:
    """Return Arrow's message, with advice if it is about times that are finer than a microsecond."""
    if re.search(r"from \w+\[ns.* to \w+\[us.* would lose data", str(error)):
        return f'{error}; to truncate such times, read their files with nanoseconds="drop"'
    return str(error)


def python_values(column: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Convert a column to Python values. Raises NoPythonValue.

    The result does not depend on whether pandas is installed, although pyarrow would use it for nanoseconds.
    """
    data_type = in_microseconds(column.type)
    try:
        if data_type == column.type:
            microsecond_column = column
        else:
            microsecond_column = column.cast(data_type)
        values: list[Any] = _fast_values(microsecond_column) or microsecond_column.to_pylist()
    except UnicodeDecodeError:
        values = list(map(_with_surrogates, microsecond_column))
    except (pa.ArrowInvalid, OverflowError, ValueError) as error:
        raise NoPythonValue(f"{column.type}: Python has no type for a value: {describe_cast_error(error)}") from error

    if data_type.num_fields and contains_type(data_type, is_tensor):
        values = [with_typed_lists(value, data_type, is_tensor) for value in values]
    if data_type.num_fields and contains_type(data_type, pa.types.is_map):
        values = list(map(map_converter(column.type), values))
    return values


def map_converter(data_type: pa.DataType) -> Callable[[Any], Any]:
    """Return a function that turns the maps in a value, which pyarrow gives as lists of pairs, into `MapDict`s."""
    if not contains_type(data_type, pa.types.is_map):
        return lambda value: value

    converters = {field.name: map_converter(field.type) for field in children(data_type)}
    if pa.types.is_struct(data_type):
        return lambda value: value and {name: converters[name](item) for name, item in value.items()}

    *_, convert_item = converters.values()
    if is_list(data_type):
        return lambda value: value and list(map(convert_item, value))

    # A dict cannot have lists or structs as keys.
    if data_type.key_type.num_fields or data_type.item_field.name == PAIR_ITEM:
        return lambda pairs: pairs and [(key, convert_item(item)) for key, item in pairs]

    encoded_type = pa.schema({"": data_type}).serialize().to_pybytes()

    def convert(pairs: list[tuple[object, object]] | None) -> MapDict | None:
        if pairs is None:
            return None

        result = MapDict([(key, convert_item(item)) for key, item in pairs], encoded_type)
        if len(result) < len(pairs):
            raise NoPythonValue(f"a map has the same key twice, which a dict cannot hold: {pairs!r:.200}")
        return result

    return convert


def _fast_values(column: pa.Array | pa.ChunkedArray) -> list[Any] | None:
    """Convert a column as `to_pylist` does, which is much slower for some types. Return None to fall back to it."""
    data_type = column.type
    convert: Callable[[pa.Array], list[Any] | None]
    if pa.types.is_decimal128(data_type):
        convert = _decimals
    elif is_tensor(data_type):
        convert = _tensors
    elif pa.types.is_date32(data_type):
        convert = _dates
    elif pa.types.is_timestamp(data_type):
        convert = _datetimes
    elif (pa.types.is_integer(data_type) or pa.types.is_floating(data_type)) and not column.null_count:
        convert = _numbers
    else:
        return None

    if column.null_count == len(column):
        return None
    if isinstance(column, pa.ChunkedArray):
        column = pa.concat_arrays(column.chunks)
    if not column.null_count:
        return convert(column)

    non_null_values = convert(column.drop_null())
    if non_null_values is None:
        return None
    values = np.full(len(column), None)
    values[numbers_of(column.is_valid()).view(bool)] = _object_array(non_null_values)
    return cast("list[Any]", values.tolist())


def _object_array(values: list[Any]) -> np.ndarray:
    # `np.array` would inspect each value.
    return np.fromiter(values, object, len(values))


class Float32List(list[float]):
    """A list that came from a float32 vector. The class marks it, so that it is written as float32 again."""


def with_typed_lists(value: Any, data_type: pa.DataType, is_wanted: Callable[[pa.DataType], bool]) -> Any:
    """Convert the lists in a Python value to tensors or `Float32List`s, where their Arrow type passes `is_wanted`."""
    if value is None or not contains_type(data_type, is_wanted):
        return value
    if is_float32_vector(data_type):
        return Float32List(value)
    if is_tensor(data_type):
        return _tensors(data_type.wrap_array(pa.array([value], data_type.storage_type)))[0]
    if pa.types.is_struct(data_type):
        return {field.name: with_typed_lists(value[field.name], field.type, is_wanted) for field in data_type}
    return [with_typed_lists(item, data_type.value_type, is_wanted) for item in value] if is_list(data_type) else value


def _tensors(column: pa.Array) -> list[Any]:
    return [tensor.copy() for tensor in stacked_tensors(column)]


def stacked_tensors(column: pa.Array) -> np.ndarray:
    """Like `numbers_of`, for tensors. The first axis has the rows."""
    items = column.storage.flatten()
    flat = array_of_numbers(items) if is_number(items.type) and not items.null_count else np.array(python_values(items))
    axes = column.type.permutation or range(len(column.type.shape))
    return flat.reshape(len(column), *column.type.shape).transpose(0, *(axis + 1 for axis in axes))


def _numbers(column: pa.Array) -> list[Any]:
    return cast("list[Any]", numbers_of(column).tolist())


def _decimals(column: pa.Array) -> list[Any]:
    """Convert each distinct value only once. Decimals are immutable, so rows can share them."""
    words = np.frombuffer(column.buffers()[1], np.int64, 2 * len(column), 16 * column.offset)  # Two words per value.
    low = words[::2]
    high = words[1::2]
    if not np.array_equal(high, low >> 63):
        # Some value needs more than 64 bits.
        encoded = column.dictionary_encode()
        values = list(map(Decimal, encoded.dictionary.cast(pa.string()).to_pylist()))
    else:
        encoded = number_column(low).dictionary_encode()
        unit = Decimal(f"1E{-column.type.scale}")
        values = list(map(EXACT.multiply, _numbers(encoded.dictionary), repeat(unit)))
    if len(values) == len(column):
        return values
    return cast("list[Any]", _object_array(values).take(numbers_of(encoded.indices)).tolist())


def _dates(column: pa.Array) -> list[Any] | None:
    days = stored(column, np.int32)
    if len(days) >= _SHARED_DATES_ROWS_MIN and days.min() >= 0 and days.max() < _CACHED_DAYS:
        return cast("list[Any]", _cached_dates().take(days).tolist())
    if not fit_python_dates(days, "D"):
        return None
    return cast("list[Any]", days.astype("M8[D]").tolist())


@cache
def _cached_dates() -> np.ndarray:
    return np.arange(_CACHED_DAYS).astype("M8[D]").astype(object)


def _datetimes(column: pa.Array) -> list[Any] | None:
    numbers = numbers_of(column.view(pa.int64()))
    unit = column.type.unit
    if not fit_python_dates(numbers, unit):
        return None
    if not column.type.tz:
        return cast("list[Any]", numbers.astype(f"M8[{unit}]").tolist())
    in_utc = map(_EPOCH.__add__, numbers.astype(f"m8[{unit}]").tolist())
    # The `as_py` of a time with a zone imports pandas.
    zone = pa.lib.string_to_tzinfo(column.type.tz)
    return list(map(datetime.astimezone, in_utc, repeat(zone)))


def fit_python_dates(numbers: Integers, unit: str) -> bool:
    """Return True if all times are in the range of Python's dates. numpy converts other times to integers."""
    first, end = np.array([_FIRST_DAY, _END_DAY], f"M8[{unit}]").view(np.int64)
    return bool(first <= numbers.min() and numbers.max() < end)


def from_numpy(value: Any) -> Any:
    """Convert a numpy scalar to the equal Python value, or an array to a list. NaT and masked items become None.

    Raises NoPythonValue where numpy's `tolist` would return a time as an integer or leave a value unconverted.
    """
    dtype = value.dtype
    if dtype.names:
        if value.ndim:
            return list(map(from_numpy, value))
        fields = (value[name] for name in dtype.names)
        return tuple(from_numpy(field) if isinstance(field, NUMPY) else field for field in fields)
    if dtype.kind in "mM":
        unit, _ = np.datetime_data(dtype)
        if unit in ("ns", "ps", "fs", "as"):
            value = _cast_exactly(value, f"{dtype.kind}8[us]", "Python's times have microseconds")
        if int in set(map(type, np.ravel(value).tolist())):
            raise NoPythonValue(f"Python has no type for a value of this {dtype}")
    elif dtype.char == "g":  # A long double.
        value = _cast_exactly(value, "float64", "Python's floats have 64 bits")
    elif dtype.char == "G":  # A complex number of long doubles.
        value = _cast_exactly(value, "complex128", "Python's floats have 64 bits")
    return value.tolist()


def _cast_exactly(value: Any, dtype: str, reason: str) -> Any:
    """Cast a numpy scalar or array. Raises NoPythonValue if the cast is lossy."""
    narrow = value.astype(dtype)
    # NaN and NaT never equal themselves, so ignore them.
    if np.any((narrow != value) & (value == value)):
        raise NoPythonValue(f"{reason}; round it with .astype({dtype!r})")
    return narrow


def _with_surrogates(scalar: pa.Scalar) -> object:
    """Convert a scalar to Python, preserving the lone surrogates encoded by `text_column`."""
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.StringScalar):
        return scalar.as_buffer().to_pybytes().decode("utf-8", "surrogatepass")
    if isinstance(scalar, pa.StructScalar):
        return {name: _with_surrogates(scalar[name]) for name in scalar}
    if isinstance(scalar, pa.ListScalar) and not isinstance(scalar, pa.MapScalar):
        return list(map(_with_surrogates, scalar.values))
    return scalar.as_py()


def in_microseconds(data_type: pa.DataType) -> pa.DataType:
    """Return the type with nanosecond units replaced by microseconds, recursively."""
    if pa.types.is_timestamp(data_type) and data_type.unit == "ns":
        return pa.timestamp("us", data_type.tz)
    if data_type == pa.time64("ns"):
        return pa.time64("us")
    if data_type == pa.duration("ns"):
        return pa.duration("us")
    if data_type.num_fields and not (pa.types.is_list_view(data_type) or pa.types.is_large_list_view(data_type)):
        return map_children(data_type, in_microseconds)
    # Arrow cannot decode a dictionary of string or binary views.
    if pa.types.is_dictionary(data_type) and not str(data_type.value_type).endswith("_view"):
        return in_microseconds(data_type.value_type)
    return data_type


def as_array(column: pa.ChunkedArray) -> pa.Array:
    # `combine_chunks` would copy it.
    if column.num_chunks == 1:
        return column.chunk(0)
    return column.combine_chunks()


def numbers_of(column: pa.Array | pa.ChunkedArray) -> np.ndarray:
    """Return a column without nulls as a numpy array: zero-copy for numbers, and as uint8 for booleans."""
    if isinstance(column, pa.ChunkedArray):
        column = as_array(column)
    assert not column.null_count, column.type
    if pa.types.is_boolean(column.type):
        byte, bit = divmod(column.offset, 8)
        packed = np.frombuffer(column.buffers()[1] or b"", np.uint8)[byte:]
        return np.unpackbits(packed, count=bit + len(column), bitorder="little")[bit:]
    return stored(column, numpy_type(column.type))


def array_of_numbers(column: pa.Array) -> np.ndarray:
    """Like `numbers_of`, but booleans keep their type."""
    return numbers_of(column).view(np.bool_) if pa.types.is_boolean(column.type) else numbers_of(column)


@cache
def numpy_type(data_type: pa.DataType) -> np.dtype:
    """Return the numpy dtype for a numeric Arrow type. Before pyarrow 26, `to_pandas_dtype` imports pandas."""
    if pa.types.is_floating(data_type):
        return np.dtype(f"float{data_type.bit_width}")
    assert pa.types.is_integer(data_type), data_type
    return np.dtype(str(data_type))


def binary_column(values: Sequence[bytes], data_type: pa.DataType = _BINARY) -> pa.Array:
    """Convert byte strings to a pa.binary() or pa.large_binary() column."""
    ends = offsets_of(np.fromiter(map(len, values), np.int64, len(values)))
    if data_type == _BINARY:
        if ends[-1] > _BYTES_MAX:
            raise pa.ArrowCapacityError(f"{ends[-1]} bytes in one column")
        ends = ends.astype(np.int32)
    return pa.Array.from_buffers(data_type, len(values), [None, pa.py_buffer(ends), pa.py_buffer(b"".join(values))])


def wrap_binary(data: bytes | bytearray | Bytes, offsets: list[int] | Integers) -> pa.Array:
    """Return the binary column whose row i is data[offsets[i]:offsets[i + 1]], without copying `data`."""
    buffers = [None, pa.py_buffer(np.ascontiguousarray(offsets, np.int32)), pa.py_buffer(data)]
    return pa.Array.from_buffers(_BINARY, len(offsets) - 1, buffers)


def binary_contents(column: pa.Array) -> tuple[Bytes, Integers]:
    """View the bytes of a pa.binary() or pa.string() column, and the offsets of its rows in them, including the end."""
    _, ends, data = column.buffers()
    offsets = np.frombuffer(ends, np.int32, len(column) + 1, 4 * column.offset)
    contents = np.frombuffer(data or b"", np.uint8)[offsets[0] : offsets[-1]]
    if offsets[0]:
        offsets = offsets - offsets[0]
    return contents, offsets


def binary_spans(data: bytes | bytearray | Bytes, starts: Integers, ends: Integers) -> pa.Array:
    """Return the binary column whose row i is data[starts[i]:ends[i]]. The spans must be in order and not overlap."""
    offsets = np.zeros(2 * len(starts) + 1, np.int32)  # The offsets of alternating gaps and spans.
    offsets[1::2] = starts
    offsets[2::2] = ends
    return wrap_binary(data, offsets).take(number_column(np.arange(1, len(offsets), 2, dtype=np.int32)))


@lru_cache(maxsize=64)
def binary_scalar(value: bytes, data_type: pa.DataType = _BINARY) -> pa.Scalar:
    return binary_column([value], data_type)[0]


@lru_cache(maxsize=64)
def text_scalar(value: str) -> pa.Scalar:
    return binary_column([value.encode()]).cast(pa.string())[0]


def aggregate(function: str, keys: pa.Array | pa.ChunkedArray, *values: pa.Array | pa.ChunkedArray) -> list[pa.Array]:
    """Return the distinct keys in any order, followed by each column of `values` reduced by a function such as "sum".

    The function "count_all" takes no values, and counts the rows of each key.
    """
    try:
        from pyarrow._acero import AggregateNodeOptions, Declaration, TableSourceNodeOptions
    except ImportError:
        # The private module may move between pyarrow versions.
        from pyarrow.acero import AggregateNodeOptions, Declaration, TableSourceNodeOptions

    names = [str(number) for number in range(len(values))]
    kernel = f"hash_{function}"
    aggregates = [([name], kernel, None, name) for name in names] or [([], kernel, None, "rows")]
    steps = [
        Declaration("table_source", TableSourceNodeOptions(pa.table([keys, *values], ["key", *names]))),
        Declaration("aggregate", AggregateNodeOptions(aggregates, keys=["key"])),
    ]
    return list(map(as_array, Declaration.from_sequence(steps).to_table(use_threads=False).columns))


def copy_if_table(item: object) -> object:
    """Copy a table or batch, whose buffers may belong to a larger table or to an array that is overwritten later."""
    if isinstance(item, pa.RecordBatch) and item.num_columns:
        return _concatenate([item])
    if isinstance(item, pa.Table):
        return pa.Table.from_batches(map(copy_if_table, item.to_batches()), item.schema)
    return item
