"""Arrow types: their families, their memory layouts, and type promotion."""

from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial

import numpy as np
import pyarrow as pa

ENCODED_TEXT = pa.dictionary(pa.int32(), pa.string())  # Arrow's type for a dictionary-encoded Parquet column.
DIGITS_MAX = 38  # The precision of decimal128, the widest decimal that all readers support.
WIDE_DIGITS_MAX = 76  # The precision of decimal256.
LOST_CATEGORY_ORDER = "plain values cannot restore the order of an ordered categorical; make that column a string"
NO_CATEGORY_ORDER = (
    "an ordered categorical cannot be compared or sorted by its categories; use is_in(), number them with jr.when(), "
    'or .cast("string") for the order of text'
)
UNITS = ("s", "ms", "us", "ns")
_WITHOUT_VIEWS = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}
_SCALAR_ALIASES = (
    "null", "bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64", "float32", "float64",
    "string", "large_string", "binary", "large_binary", "date32", "time64[us]", "timestamp[us]", "duration[us]",
)  # fmt: skip
_SCALAR_IDS = frozenset({pa.decimal128(DIGITS_MAX).id, *(pa.type_for_alias(alias).id for alias in _SCALAR_ALIASES)})


class NoCommonType(ValueError):
    """Two types cannot be promoted to a common type."""


class ColumnTypeError(ValueError):
    """The values cannot be stored in a column. If a batch of rows fails, `row` is the index of the first bad row."""

    row = 0
    reason = ""  # The problem alone, if it concerns the values themselves and not one of their fields.


def field_error(path: str, reason: object) -> ColumnTypeError:
    if path:
        return ColumnTypeError(f"field {path!r}: {reason}")

    error = ColumnTypeError(f"the rows have {reason}")
    error.reason = str(reason)
    return error


def child_path_of(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


class Family(Enum):
    """A group of types that differ only in size, unit or layout."""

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
WALL_CLOCK = frozenset({Family.DATE, Family.DATETIME})  # Points in time without a time zone.
MOMENTS = WALL_CLOCK | {Family.INSTANT}  # All points in time.
TEMPORAL = MOMENTS | {Family.TIME, Family.DURATION}
_FAMILY_TESTS = {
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


def family(data_type: pa.DataType) -> Family:
    if pa.types.is_timestamp(data_type):
        if data_type.tz:
            return Family.INSTANT
        return Family.DATETIME
    if data_type.id not in _FAMILY_BY_ID:
        matches = (candidate for candidate, tests in _FAMILY_TESTS.items() if any(test(data_type) for test in tests))
        _FAMILY_BY_ID[data_type.id] = next(matches, Family.OTHER)
    return _FAMILY_BY_ID[data_type.id]


def is_list(data_type: pa.DataType) -> bool:
    return family(data_type) is Family.LIST


def is_nested(data_type: pa.DataType) -> bool:
    return bool(is_list(data_type) or pa.types.is_struct(data_type) or pa.types.is_map(data_type))


def is_number(data_type: pa.DataType) -> bool:
    """Return True for the types that a numeric array of NumPy can have, which include booleans."""
    return family(data_type) in (Family.INTEGER, Family.FLOAT, Family.BOOL)


def is_tensor(data_type: pa.DataType) -> bool:
    return isinstance(data_type, pa.FixedShapeTensorType)


def is_float32_vector(data_type: pa.DataType) -> bool:
    return is_list(data_type) and bool(data_type.value_type == pa.float32())


def is_ordered_categorical(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_dictionary(data_type) and data_type.ordered)


def value_type(data_type: pa.DataType) -> pa.DataType:
    """Return the value type of a dictionary type. Return any other type unchanged."""
    if pa.types.is_dictionary(data_type):
        return data_type.value_type
    return data_type


def unscaled_range(data_type: pa.DataType) -> tuple[int, int]:
    """Return the minimum and maximum unscaled value of an integer, decimal or temporal type."""
    if pa.types.is_decimal(data_type):
        greatest = 10**data_type.precision - 1
        return -greatest, greatest
    if pa.types.is_unsigned_integer(data_type):
        return 0, 2**data_type.bit_width - 1
    half = 2 ** (data_type.bit_width - 1)
    return -half, half - 1


def decimal_with(precision: int, scale: int) -> pa.DataType | None:
    """Return a decimal128 type if the precision fits, otherwise a decimal256 type, or None if neither fits."""
    if precision <= DIGITS_MAX:
        return pa.decimal128(precision, scale)
    if precision <= WIDE_DIGITS_MAX:
        return pa.decimal256(precision, scale)
    return None


# --- layouts ---------------------------------------------------------------------------------------------------------


def children(data_type: pa.DataType) -> list[pa.Field]:
    """Return the fields of a struct, the element of a list, or the key and value of a map."""
    if pa.types.is_map(data_type):
        return [data_type.key_field, data_type.item_field]
    return [data_type.field(number) for number in range(data_type.num_fields)]


def with_fields(data_type: pa.DataType, fields: Sequence[pa.Field]) -> pa.DataType:
    """Replace the `children` of a struct, list or map type. List views become lists; other types are unchanged."""
    if pa.types.is_struct(data_type):
        return pa.struct(fields)
    if pa.types.is_map(data_type):
        return pa.map_(fields[0].with_nullable(False), fields[1], data_type.keys_sorted)
    if pa.types.is_fixed_size_list(data_type):
        return pa.list_(fields[0], data_type.list_size)
    if pa.types.is_large_list(data_type) or pa.types.is_large_list_view(data_type):
        return pa.large_list(fields[0])
    if is_list(data_type):
        return pa.list_(fields[0])
    return data_type


def map_children(data_type: pa.DataType, change: Callable[[pa.DataType], pa.DataType]) -> pa.DataType:
    """Change the types directly inside a type, and drop the metadata of their fields."""
    return with_fields(
        data_type, [pa.field(field.name, change(field.type), field.nullable) for field in children(data_type)]
    )


def contains_type(data_type: pa.DataType, test: Callable[[pa.DataType], bool]) -> bool:
    """Return whether `test` is true for a type or for any type nested in it."""
    return test(data_type) or any(contains_type(field.type, test) for field in children(data_type))


def has_only_scalars(schema: pa.Schema) -> bool:
    """Return whether no column is nested, encoded, a view or an extension. A wide table can then skip much work."""
    return _SCALAR_IDS.issuperset([data_type.id for data_type in schema.types])


def without_dictionaries(data_type: pa.DataType) -> pa.DataType:
    """Return a type in which each dictionary is replaced by the type of its values."""
    data_type = value_type(data_type)
    return with_fields(data_type, [field.with_type(without_dictionaries(field.type)) for field in children(data_type)])


def plain_schema(schema: pa.Schema) -> pa.Schema:
    """Return the schema with `plain_type`s and nullable columns. Drop its metadata, which a `select` may invalidate."""
    return pa.schema([pa.field(field.name, plain_type(field.type)) for field in schema])


def plain_type(data_type: pa.DataType) -> pa.DataType:
    """Return a type with the same values that pyarrow can take, filter and concatenate."""
    if isinstance(data_type, pa.BaseExtensionType):
        storage = plain_type(data_type.storage_type)
        if storage == data_type.storage_type:
            return data_type
        return storage
    if pa.types.is_run_end_encoded(data_type):
        return plain_type(data_type.value_type)
    if pa.types.is_dictionary(data_type):
        # Arrow's IPC format supports no dictionary of an extension type, and few kernels one of a nested type.
        if isinstance(data_type.value_type, pa.BaseExtensionType) or data_type.value_type.num_fields:
            return plain_type(data_type.value_type)
        index = data_type.index_type
        # A narrow index could overflow when the dictionaries of batches are combined.
        if index.bit_width < 32:
            index = pa.int32()
        return pa.dictionary(index, plain_type(data_type.value_type), data_type.ordered)
    if data_type.num_fields:
        return map_children(data_type, plain_type)
    return _WITHOUT_VIEWS.get(data_type, data_type)


# --- the common type -------------------------------------------------------------------------------------------------


def wider_type(
    left: pa.DataType, right: pa.DataType, *, is_exact: bool = False, is_computed: bool = False
) -> pa.DataType:
    """Return a type for the values of two `plain_type` results. Struct fields match by name. Raises NoCommonType.

    is_exact:    No value may change its type, so only null types and missing fields are filled in.
    is_computed: The rules of arithmetic apply too. A decimal and a float give a float, a date and a timestamp give a
                 timestamp, the left time zone wins, and a decimal128 does not grow into a decimal256.
    """
    if left == right or pa.types.is_null(right):
        return left
    if pa.types.is_null(left):
        return right

    wider = partial(wider_type, is_exact=is_exact, is_computed=is_computed)
    pair = (left, right)
    if all(map(pa.types.is_nested, pair)):
        return _wider_nested(left, right, wider)

    if is_exact or is_ordered_categorical(left) != is_ordered_categorical(right):
        raise NoCommonType
    if is_ordered_categorical(left):
        return pa.dictionary(pa.int32(), wider(left.value_type, right.value_type), ordered=True)
    if any(map(pa.types.is_dictionary, pair)):
        return wider(value_type(left), value_type(right))

    families = set(map(family, pair))
    if families <= NUMBERS:
        return _wider_number(pair, is_computed=is_computed)
    if families <= TEMPORAL:
        return _wider_time(left, right, is_computed=is_computed)
    if families == {Family.TEXT}:
        return pa.large_string()
    if families != {Family.BYTES}:
        raise NoCommonType
    return pa.large_binary() if pa.large_binary() in pair else pa.binary()


def _wider_number(pair: Sequence[pa.DataType], *, is_computed: bool) -> pa.DataType:
    families = set(map(family, pair))
    if families == {Family.FLOAT}:
        return max(pair, key=lambda kind: kind.bit_width)
    # pandas stores an integer column as floats if it has a missing value.
    if Family.FLOAT in families:
        if Family.DECIMAL in families and not is_computed:
            raise NoCommonType
        return pa.float64()

    if families == {Family.INTEGER}:
        common = np.promote_types(*map(str, pair))
        if common.kind == "f":  # A signed integer and a uint64.
            return pa.decimal128(DIGITS_MAX, 0)
        return pa.from_numpy_dtype(common)

    scale = max(getattr(kind, "scale", 0) for kind in pair)
    precision = scale + max(map(_integer_digits, pair))
    if is_computed:
        precision = WIDE_DIGITS_MAX if any(map(pa.types.is_decimal256, pair)) else DIGITS_MAX

    decimal = decimal_with(precision, scale)
    if decimal is None:
        raise NoCommonType
    return decimal


def _integer_digits(data_type: pa.DataType) -> int:
    if pa.types.is_decimal(data_type):
        return int(data_type.precision - data_type.scale)
    return len(str(np.iinfo(str(data_type)).max))


def _wider_time(left: pa.DataType, right: pa.DataType, *, is_computed: bool) -> pa.DataType:
    families = {family(left), family(right)}
    if families == {Family.DATE}:
        return pa.date64()
    if families == WALL_CLOCK and is_computed:
        return left if pa.types.is_timestamp(left) else right
    if len(families) > 1:
        raise NoCommonType
    finer = max(left, right, key=lambda kind: UNITS.index(kind.unit))
    if families != {Family.INSTANT} or left.tz == right.tz:
        return finer
    return pa.timestamp(finer.unit, left.tz if is_computed else "UTC")


def _wider_nested(
    left: pa.DataType, right: pa.DataType, wider: Callable[[pa.DataType, pa.DataType], pa.DataType]
) -> pa.DataType:
    if pa.types.is_struct(left) and pa.types.is_struct(right):
        types = {field.name: field.type for field in left}
        for field in right:
            types[field.name] = wider(types.get(field.name, pa.null()), field.type)
        return pa.struct(types)
    if pa.types.is_map(left) and pa.types.is_map(right):
        return pa.map_(wider(left.key_type, right.key_type), wider(left.item_type, right.item_type))
    if not (is_list(left) and is_list(right)):
        raise NoCommonType
    item = wider(left.value_type, right.value_type)
    if pa.types.is_large_list(left) or pa.types.is_large_list(right):
        return pa.large_list(item)
    return pa.list_(item)
