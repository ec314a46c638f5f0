"""The conversion of arrays to a declared or wider type. A value that does not fit is an error that names its field.

`path` is that field's dotted name. A *family* is a group of types that differ only in size, unit or memory layout.
"""

from collections.abc import Callable, Mapping
from functools import partial
from uuid import UUID

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    array_of,
    batch_of,
    describe_cast_error,
    number_column,
    numbers_of,
    validity,
)
from jobrunner.data.columns.ndarrays import flat_tensors, tensor_lists
from jobrunner.data.columns.types import (
    DIGITS_MAX,
    LOST_CATEGORY_ORDER,
    NUMBERS,
    ColumnTypeError,
    Family,
    child_path_of,
    children,
    contains_type,
    family,
    field_error,
    has_only_scalars,
    is_list,
    is_nested,
    is_tensor,
    plain_type,
)
from jobrunner.support.system.imports import pc

CONVERSION_ERRORS = (ValueError, ArithmeticError, RecursionError, pa.ArrowException)

_ENCODINGS = (pa.DictionaryType, pa.RunEndEncodedType, pa.BaseExtensionType)


class UnknownField(ColumnTypeError):
    """A field that the declared schema lacks."""


def conform_batch(batch: pa.RecordBatch, schema: pa.Schema, constants: Mapping[str, pa.Scalar] = {}) -> pa.RecordBatch:
    """Return a batch with exactly this schema. `constants` fill the columns that it lacks. Raises ColumnTypeError."""
    if batch.schema.equals(schema, check_metadata=True):
        return batch

    batch_columns = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = []
    for field in schema:
        if field.name in batch_columns:
            column = batch_columns[field.name]
        elif field.name in constants:
            column = pa.repeat(constants[field.name], len(batch))
        else:
            column = pa.nulls(len(batch))
        columns.append(conform(column, field.type, field.name, is_stored=True))
    return batch_of(columns, len(batch), schema)


def conform(
    column: pa.Array, target: pa.DataType, path: str = "", *, is_stored: bool = False, prunes: bool = False
) -> pa.Array:
    """Convert an array to an Arrow type. Missing fields become null. Raises ColumnTypeError.

    The types must both be numbers, or differ only in size, unit or encoding, so text is not parsed and numbers are not
    formatted. Conversions must be exact, except that floats are rounded to a narrower float.

    is_stored: The column was read from a file, and `target` is its type in the table. Fields that `target` lacks are
               then dropped, nulls are not checked, and any of Arrow's casts is allowed, such as from bytes to text.
    prunes:    The values of fields that have the null type in `target` are dropped, instead of being an error.
    """
    data_type = column.type
    if data_type == target and (is_stored or allows_nulls(target)):
        return column
    try:
        if pa.types.is_null(data_type) or (prunes and pa.types.is_null(target)):
            return pa.nulls(len(column), target)
        if isinstance(data_type, _ENCODINGS) or isinstance(target, _ENCODINGS):
            return _conform_encoded(column, target, path, is_stored=is_stored)
        if pa.types.is_union(target) and not pa.types.is_union(data_type):
            return _as_union(column, target, path)
        if is_nested(data_type) and is_nested(target) and family(data_type) is family(target):
            return _conform_nested(column, target, path, is_stored=is_stored, prunes=prunes)
        return _conform_scalars(column, target, path, is_stored=is_stored)
    except pa.ArrowException as error:
        raise field_error(path, f"a value does not fit the type {target}: {describe_cast_error(error)}") from error


def _conform_encoded(column: pa.Array, target: pa.DataType, path: str, *, is_stored: bool) -> pa.Array:
    data_type = column.type
    convert = partial(conform, path=path, is_stored=is_stored)
    if pa.types.is_dictionary(data_type):
        # The categories keep their order.
        if pa.types.is_dictionary(target) and (is_stored or target.ordered):
            categories = convert(column.dictionary, target.value_type)
            indices = column.indices.cast(target.index_type)
            return pa.DictionaryArray.from_arrays(indices, categories, ordered=target.ordered)
        return convert(in_plain_layout(column.dictionary).take(column.indices), target)

    if pa.types.is_run_end_encoded(data_type):
        positions = np.arange(column.offset, column.offset + len(column))
        runs = np.searchsorted(numbers_of(column.run_ends), positions, side="right")
        return convert(in_plain_layout(column.values).take(number_column(runs)), target)

    if pa.types.is_dictionary(target):
        if target.ordered and column.null_count < len(column):
            raise field_error(path, LOST_CATEGORY_ORDER)
        return convert(column, target.value_type).dictionary_encode().cast(target)
    if pa.types.is_run_end_encoded(target):
        return pc.run_end_encode(convert(column, target.value_type), run_end_type=target.run_end_type)

    if is_tensor(data_type) and is_list(target) and not is_stored:
        return convert(tensor_lists(column), target)
    if isinstance(data_type, pa.BaseExtensionType):
        if not is_stored:
            raise _type_mismatch_error(column, target, path)
        return convert(column.storage, target)

    # Rows hold UUIDs as text.
    if target.extension_name == "arrow.uuid" and family(data_type) is Family.TEXT:
        column = _uuid_bytes(column, path)
    if target.extension_name == "arrow.bool8" and pa.types.is_boolean(data_type):
        column = column.cast(pa.int8())
    if is_tensor(target) and is_list(data_type) and is_list(data_type.value_type):
        column = flat_tensors(column, target, path)
    return pa.ExtensionArray.from_storage(target, convert(column, target.storage_type))


def in_plain_layout(column: pa.Array) -> pa.Array:
    """Return the same values in an encoding that pyarrow can take, filter and concatenate."""
    # A fast path for the common types.
    if isinstance(column, pa.NumericArray | pa.BooleanArray | pa.StringArray):
        return column
    return conform(column, plain_type(column.type), is_stored=True)


def without_unused_categories(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Remove unused values from dictionaries, except from ordered dictionaries, whose values define the order."""
    return _change_dictionaries(batch, _without_unused)


def without_null_categories(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Move nulls from the values of dictionaries to their indices, where Parquet and many kernels require them."""
    return _change_dictionaries(batch, _without_nulls)


def _change_dictionaries(batch: pa.RecordBatch, change: Callable[[pa.DictionaryArray], pa.Array]) -> pa.RecordBatch:
    def changed(column: pa.Array) -> pa.Array:
        if pa.types.is_dictionary(column.type):
            return change(column)
        if is_nested(column.type) and contains_type(column.type, pa.types.is_dictionary):
            return with_child_arrays(column, column.type, list(map(changed, child_arrays(column))))
        return column

    if has_only_scalars(batch.schema):
        return batch
    return batch_of(list(map(changed, batch.columns)), len(batch), batch.schema)


def _without_unused(column: pa.DictionaryArray) -> pa.Array:
    return column if column.type.ordered else _with_categories(column, column.indices.unique().drop_null().sort())


def _without_nulls(column: pa.DictionaryArray) -> pa.Array:
    if not column.dictionary.null_count:
        return column
    return _with_categories(column, pc.indices_nonzero(column.dictionary.is_valid()).cast(column.type.index_type))


def _with_categories(column: pa.DictionaryArray, kept: pa.Array) -> pa.Array:
    """Keep the values of a dictionary that have these indices. Rows with another value become null."""
    if len(kept) == len(column.dictionary):
        return column
    indices = pc.index_in(column.indices, kept).cast(column.type.index_type)
    return pa.DictionaryArray.from_arrays(indices, column.dictionary.take(kept), ordered=column.type.ordered)


def _uuid_bytes(texts: pa.Array, path: str) -> pa.Array:
    try:
        data = b"".join(bytes(16) if text is None else UUID(text).bytes for text in texts.to_pylist())
    except ValueError as error:
        raise field_error(path, f"a value is not a UUID: {error}") from error
    return array_of(np.frombuffer(data, "V16"), pa.binary(16), validity(texts))


def allows_nulls(data_type: pa.DataType) -> bool:
    if not data_type.num_fields:
        return True
    if pa.types.is_run_end_encoded(data_type):
        return allows_nulls(data_type.value_type)
    fields = [data_type.item_field] if pa.types.is_map(data_type) else children(data_type)
    return all(field.nullable and allows_nulls(field.type) for field in fields)


def _conform_nested(column: pa.Array, target: pa.DataType, path: str, *, is_stored: bool, prunes: bool) -> pa.Array:
    if pa.types.is_struct(target):
        return with_child_arrays(
            column, target, _conform_fields(column, target, path, is_stored=is_stored, prunes=prunes)
        )
    converted = []
    for child, field in zip(child_arrays(column), children(target), strict=True):
        converted.append(conform(child, field.type, path, is_stored=is_stored, prunes=prunes))
        if child.null_count and not (field.nullable or is_stored):
            subject = "an item" if is_list(target) else "a value of the map"
            raise field_error(path, f"{subject} is None, but the schema does not allow nulls")
    return with_child_arrays(column, target, converted)


def _conform_fields(
    column: pa.StructArray, target: pa.StructType, path: str, *, is_stored: bool, prunes: bool
) -> list[pa.Array]:
    # `flatten` hides the values of null structs.
    arrays = child_arrays(column) if is_stored else column.flatten()
    unmatched = {field.name: child for field, child in zip(column.type, arrays, strict=True)}
    columns = []
    for field in target:
        name = child_path_of(path, field.name)
        child = unmatched.pop(field.name, pa.nulls(len(column)))
        columns.append(conform(child, field.type, name, is_stored=is_stored, prunes=prunes))
        if not (field.nullable or is_stored) and columns[-1].null_count > column.null_count:
            raise field_error(name, "it is missing or None, but the schema does not allow nulls")
    if unmatched and not is_stored:
        unknown = child_path_of(path, next(iter(unmatched)))
        raise UnknownField(f"field {unknown!r}: the schema has no such field, only {[field.name for field in target]}")
    return columns


def as_list(column: pa.Array) -> pa.Array:
    """Convert a map array to an array of entry lists. Return any other array unchanged."""
    if not pa.types.is_map(column.type):
        return column
    entries = pa.list_(column.type.field(0))
    return pa.Array.from_buffers(entries, len(column), column.buffers()[:2], -1, column.offset, [column.values])


def child_arrays(column: pa.Array) -> list[pa.Array]:
    """Return the fields of structs, the items of lists, or the keys and the values of maps."""
    if is_list(column.type):
        return [column.flatten()]
    if pa.types.is_map(column.type):
        column = as_list(column).flatten()
    return [column.field(number) for number in range(column.type.num_fields)]


def with_child_arrays(column: pa.Array, target: pa.DataType, arrays: list[pa.Array]) -> pa.Array:
    """Return an array of the type `target` with the nulls and lengths of `column`, and `arrays` as children."""
    is_valid = numbers_of(column.is_valid()).view(np.bool_)
    buffers = [array_of(is_valid, pa.bool_()).buffers()[1] if column.null_count else None]
    if pa.types.is_struct(target):
        return pa.Array.from_buffers(target, len(column), buffers, children=arrays)
    if pa.types.is_map(target):
        arrays = [pa.StructArray.from_arrays(arrays, fields=children(target))]
    lengths = np.zeros(len(column), np.int64)
    lengths[is_valid] = numbers_of(as_list(column).value_lengths().drop_null())
    if not pa.types.is_fixed_size_list(target):
        width = pa.int64() if isinstance(target, pa.LargeListType | pa.LargeListViewType) else pa.int32()
        offsets = np.append(0, np.cumsum(lengths))
        buffers += [number_column(numbers).cast(width).buffers()[1] for numbers in (offsets, lengths)]
    elif np.any(lengths[is_valid] != target.list_size):
        raise pa.ArrowInvalid(f"each list must have {target.list_size} items")
    elif column.null_count:
        # In a fixed-size list array, a null also occupies `list_size` items.
        has_item = np.repeat(is_valid, target.list_size)
        arrays = [arrays[0].take(array_of(np.cumsum(has_item) - 1, pa.int64(), has_item))]
    return pa.Array.from_buffers(target, len(column), buffers[: target.num_buffers], children=arrays)


def _as_union(column: pa.Array, target: pa.UnionType, path: str) -> pa.Array:
    """Put all values into the member of a union that has their family of types. Raises ColumnTypeError.

    A Python value does not record the member that it came from, so exactly one member must match.
    """
    matches = [number for number, member in enumerate(target) if _are_same_family(member.type, column.type)]
    if len(matches) != 1:
        problem = f"{column.type}{_example(column)} matches {len(matches)} members of the union {target}"
        raise field_error(path, f"{problem}; drop() the column, or convert it to one type with jr.apply()")
    (chosen,) = matches
    rows = len(column)
    codes = np.full(rows, target.type_codes[chosen], np.int8)
    buffers = [None, pa.py_buffer(codes)]
    # Each member of a sparse union has a value for every row.
    unused_rows = rows
    if target.mode == "dense":
        offsets = np.arange(rows, dtype=np.int32)
        buffers.append(pa.py_buffer(offsets))
        unused_rows = 0
    members = [pa.nulls(unused_rows, member.type) for member in target]
    members[chosen] = conform(column, target.field(chosen).type, path)
    return pa.Array.from_buffers(target, rows, buffers, children=members)


def _conform_scalars(column: pa.Array, target: pa.DataType, path: str, *, is_stored: bool) -> pa.Array:
    source_family = family(column.type)
    target_family = family(target)
    is_float_to_decimal = source_family is Family.FLOAT and target_family is Family.DECIMAL
    are_numbers = {source_family, target_family} <= NUMBERS and not is_float_to_decimal
    if not (are_numbers or is_stored or _are_same_family(column.type, target)):
        raise _type_mismatch_error(column, target, path)
    if not are_numbers:
        return column.cast(target)

    if target_family is Family.FLOAT:
        source = column
        # Arrow's direct cast misses the nearest float: 19.99 becomes 19.990000000000002.
        if source_family is Family.DECIMAL:
            source = column.cast(pa.string())
        doubles = source.cast(pa.float64())
        result = doubles.cast(target)

        if not pc.is_inf(result.cast(pa.float64())).equals(pc.is_inf(doubles)):
            raise field_error(path, f"a value is too large for a {target}")
        if source_family is not Family.FLOAT and not result.cast(pa.float64()).cast(column.type).equals(column):
            raise field_error(path, f"a value has more digits than a {target}")
        return result

    if target_family is Family.DECIMAL:
        return _conform_decimals(column, target, path)
    return column.cast(target)


def _conform_decimals(column: pa.Array, target: pa.DataType, path: str) -> pa.Array:
    # A direct cast needs enough digits for any value of the integer type.
    if pa.types.is_integer(column.type):
        column = column.cast(pa.decimal128(DIGITS_MAX, 0))
    result = column.cast(target)
    # Arrow misses some overflows when it rescales.
    if not result.cast(column.type, safe=False).equals(column):
        raise field_error(path, f"a value has more digits than a {target}")
    return result


def _example(column: pa.Array) -> str:
    """Return the part of a message that shows a column's first value, if it has one."""
    non_null = column.drop_null()
    if not len(non_null):
        return ""
    try:
        shown = non_null[0].as_py()
    except ValueError, OverflowError:
        shown = column.type
    return f" such as {shown!r:.100}"


def _are_same_family(data_type: pa.DataType, other: pa.DataType) -> bool:
    if family(data_type) in (Family.LIST, Family.STRUCT, Family.OTHER):
        return bool(data_type == other)
    return family(data_type) is family(other)


def _type_mismatch_error(column: pa.Array, target: pa.DataType, path: str) -> ColumnTypeError:
    return field_error(path, f"it is {column.type}{_example(column)}, but the schema has {target}")


def first_failure(count: int, convert: Callable[[int, int], object]) -> int:
    """Bisect `count` values for the index of the first that fails to convert. `convert(start, end)` tries a range."""
    start = 0
    end = count
    while end - start > 1:
        middle = (start + end) // 2
        try:
            convert(start, middle)
            start = middle
        except CONVERSION_ERRORS:
            end = middle
    return start
