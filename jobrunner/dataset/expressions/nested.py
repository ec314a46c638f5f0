"""The functions that take or give lists, maps and JSON. A wrong type raises Mismatch, and a bad row NoResult."""

from functools import partial

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    array_of,
    integers_of,
    number_column,
    offsets_of,
    python_values,
    text_scalar,
    validity,
    validity_bitmap,
)
from jobrunner.data.columns.conversion import as_list, child_arrays
from jobrunner.data.columns.types import ColumnTypeError, Family, contains_type, family, is_list
from jobrunner.data.formats.values.json_columns import json_column
from jobrunner.dataset.expressions.arrays import (
    both_valid,
    broadcast,
    convert_rows,
    fail_where,
    is_true,
    of_equal_length,
    repeated,
    take_rows,
    to_plain,
)
from jobrunner.dataset.expressions.casts import branch_type, cast_stored, to_branch_type
from jobrunner.dataset.expressions.comparisons import compare
from jobrunner.dataset.expressions.errors import Mismatch, NoResult
from jobrunner.dataset.expressions.text import as_text
from jobrunner.support.system.imports import pc

# Beyond the end of any list, yet safe to add to its length.
_POSITION_MAX = 2**62


def as_list_array(array: pa.Array) -> pa.Array:
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.list_(pa.null()))

    # A map is a list of entries.
    array = as_list(array)
    if not is_list(array.type):
        raise Mismatch("the method needs a list; the methods for text are under .str")
    return array


def _items_and_lengths(array: pa.Array) -> tuple[pa.Array, Integers]:
    lists = as_list_array(array)
    return lists.flatten(), integers_of(pc.list_value_length(lists))


def _item_rows(lengths: Integers) -> Integers:
    return np.repeat(np.arange(len(lengths)), lengths)


def _lists_of(items: pa.Array, lengths: Integers, valid: Mask | None) -> pa.Array:
    offsets = number_column(offsets_of(lengths)).cast(pa.int32())
    buffers = [validity_bitmap(valid), offsets.buffers()[1]]
    return pa.Array.from_buffers(pa.list_(items.type), len(lengths), buffers, children=[items])


def _take_spans(items: pa.Array, *, starts: Integers, lengths: Integers) -> pa.Array:
    offsets = offsets_of(lengths)
    positions = np.repeat(starts - offsets[:-1], lengths) + np.arange(offsets[-1])
    return items.take(number_column(positions))


def _matches(items: pa.Array, lengths: Integers, wanted: pa.Array) -> tuple[Integers, Integers]:
    """Return the positions of the items that equal their row's `wanted` value, and the rows of those items."""
    rows = _item_rows(lengths)
    positions = np.flatnonzero(is_true(compare("==", to_plain(items), take_rows(wanted, rows))))
    return positions, rows[positions]


# --- lists -----------------------------------------------------------------------------------------------------------


def list_length(array: pa.Array) -> pa.Array:
    return pc.list_value_length(as_list_array(array)).cast(pa.int64())


def list_item(array: pa.Array, *, index: int) -> pa.Array:
    items, lengths = _items_and_lengths(array)
    ends = np.cumsum(lengths)
    starts = ends - lengths

    index = max(-len(items) - 1, min(index, len(items)))
    positions = index + (ends if index < 0 else starts)
    return items.take(array_of(positions, pa.int64(), (starts <= positions) & (positions < ends)))


def list_contains(array: pa.Array, item: pa.Array) -> pa.Array:
    array = repeated(array, max(len(array), len(item)))
    _, rows = _matches(*_items_and_lengths(array), item)

    is_found = np.bincount(rows, minlength=len(array)) > 0
    return array_of(is_found, pa.bool_(), both_valid(validity(array), validity(item), len(array)))


def list_slice(array: pa.Array, *, offset: int, length: int | None) -> pa.Array:
    """Slice each list. Arrow's own function takes no negative offset."""
    items, lengths = _items_and_lengths(array)
    origins = lengths * (offset < 0)

    def clamped(position: int) -> Integers:
        return np.clip(origins + max(-_POSITION_MAX, min(position, _POSITION_MAX)), 0, lengths)

    starts = clamped(offset)
    ends = lengths if length is None else clamped(offset + length)
    kept = _take_spans(items, starts=offsets_of(lengths)[:-1] + starts, lengths=ends - starts)
    return _lists_of(kept, ends - starts, validity(array))


def list_join(array: pa.Array, *, separator: str, ignore_nulls: bool) -> pa.Array:
    items, lengths = _items_and_lengths(array)
    items = to_plain(items)
    if family(items.type) not in (Family.TEXT, Family.NULL):
        raise Mismatch("the method needs a list of text")

    strings = items.cast(pa.string())
    if ignore_nulls and strings.null_count:
        lengths = np.bincount(_item_rows(lengths)[validity(strings)], minlength=len(array))
        strings = strings.drop_null()
    return pc.binary_join(_lists_of(strings, lengths, validity(array)), text_scalar(separator))


def concat_list(*arrays: pa.Array) -> pa.Array:
    """Concatenate the lists of each row. Any other value counts as a list of one item."""
    operands = of_equal_length(arrays)
    ones = np.ones(len(operands[0]), np.int64)
    lists = [array if is_list(array.type) else _lists_of(array, ones, None) for array in operands]
    parts = list(map(_items_and_lengths, lists))

    item_types = {items.type for items, _ in parts}
    item_type = item_types.pop() if len(item_types) == 1 else branch_type([items for items, _ in parts])
    converted = []
    for items, lengths in parts:
        try:
            converted.append(to_branch_type(items, item_type))
        except NoResult as failure:
            raise NoResult(int(_item_rows(lengths)[failure.row]), str(failure)) from None

    # These matrices have a row for each operand, so their transposes are in the order of the result.
    sizes = np.stack([lengths for _, lengths in parts])
    starts = offsets_of(sizes.ravel())[:-1].reshape(sizes.shape)
    valid = np.logical_and.reduce([is_true(array.is_valid()) for array in lists])
    sizes = sizes * valid
    joined = _take_spans(pa.concat_arrays(converted), starts=starts.T.ravel(), lengths=sizes.T.ravel())
    return _lists_of(joined, sizes.sum(axis=0), valid)


def concat_str(*arrays: pa.Array, separator: str, ignore_nulls: bool) -> pa.Array:
    strings = [cast_stored(array, type=pa.string()) for array in arrays]
    if ignore_nulls:
        return list_join(concat_list(*strings), separator=separator, ignore_nulls=True)
    return pc.binary_join_element_wise(*broadcast(*strings), text_scalar(separator))


# --- maps ------------------------------------------------------------------------------------------------------------


def _map_part(array: pa.Array, part: int) -> pa.Array:
    if family(array.type) is Family.NULL:
        return as_list_array(array)
    if not pa.types.is_map(array.type):
        raise Mismatch("the method needs a map; a dict is a struct, unless types= or schema= declares a pyarrow.map_()")
    return _lists_of(child_arrays(array)[part], integers_of(list_length(array)), validity(array))


map_keys = partial(_map_part, part=0)
map_values = partial(_map_part, part=1)


def map_get(array: pa.Array, key: pa.Array) -> pa.Array:
    array = repeated(array, max(len(array), len(key)))
    positions, rows = _matches(*_items_and_lengths(map_keys(array)), key)

    counts = np.bincount(rows, minlength=len(array))
    fail_where(counts > 1, None, "the map has this key more than once")

    sources = np.zeros(len(array), np.int64)
    sources[rows] = positions
    return map_values(array).flatten().take(array_of(sources, pa.int64(), counts > 0))


# --- JSON ------------------------------------------------------------------------------------------------------------


def json_decode(array: pa.Array, *, type: pa.DataType) -> pa.Array:
    """Parse JSON with the decoder and the conversions of `read_json`."""
    if type.num_fields and contains_type(type, pa.types.is_decimal):
        raise Mismatch("a nested decimal cannot be decoded; decode it as float64 or string, and cast() that field")

    decoder = msgspec.json.Decoder(float_hook=str if pa.types.is_decimal(type) else None)

    def decode(texts: pa.Array) -> pa.Array:
        try:
            values = list(map(decoder.decode, python_values(texts)))
        except (msgspec.DecodeError, RecursionError) as error:
            raise ColumnTypeError(str(error)) from None
        return json_column(values, pa.field("value", type), skips_other_fields=True)

    return convert_rows(decode, pc.coalesce(as_text(array), text_scalar("null")))
