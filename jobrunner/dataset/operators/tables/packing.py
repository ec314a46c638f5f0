"""Packed columns, in which any Python values pass through the table operators, and come back unchanged.

Values get an ordinary Arrow type only if it returns each of them exactly. Lists, and dicts with the same names, are
packed item by item and field by field. Everything else is pickled, a mutable part together with its containers.

The type is chosen for each batch, and the plan does not know it. Where batches meet, the parts on which they disagree
are pickled too. That loses nothing, so no value depends on its neighbours.
"""

import struct
from collections.abc import Sequence, Set
from contextlib import suppress
from functools import reduce
from itertools import chain, compress, islice, repeat
from operator import attrgetter, is_not
from types import NoneType
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Mask,
    array_of,
    binary_column,
    number_column,
    offsets_of,
    python_values,
    struct_of,
    text_column,
    validity,
)
from jobrunner.data.columns.object_reuse import IMMUTABLE
from jobrunner.data.columns.rows import column_of, shared_fields
from jobrunner.data.formats.dict_rows import dicts_of
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.pickling import RowPickler, load_rows
from jobrunner.support.dates import Standard

PACKED_PREFIX = f"{HIDDEN_PREFIX}packed_"  # It starts the name of every packed column.
PLAIN_TYPES = (
    pa.null(),
    pa.bool_(),
    pa.int64(),
    pa.float64(),
    pa.string(),
    pa.binary(),
    pa.date32(),
    pa.timestamp("us"),
)

_PICKLES = pa.large_binary()
_PLAIN_CLASSES = frozenset({bool, float, str, bytes, Standard.date})

# Beyond these, the overhead of each array outweighs that of pickling.
_DEPTH_MAX = 8
_FIELDS_MAX = 500


class _MayBeLinked(Exception):
    """The parts of a value may refer to one another, so that a separate pickle of each would hold them all."""


def packed(values: Sequence[Any], parents: Sequence[Set[int]] = ()) -> pa.Array:
    """Return a packed column, in which None is null. `parents` has the ids of the containers at each outer level."""
    classes = set(map(type, values))
    if classes <= {NoneType}:
        return pa.nulls(len(values))
    if NoneType in classes:
        are_present = list(map(is_not, values, repeat(None)))
        present = packed(list(compress(values, are_present)), parents)
        return with_nulls(present, np.frombuffer(bytes(are_present), np.bool_))

    if (array := plain_array(values, classes)) is not None:
        return array
    if classes <= IMMUTABLE:
        return pickled(values)

    try:
        return _packed_containers(values, classes, parents)
    except _MayBeLinked:
        if parents:
            raise
        return pickled(values)


def _packed_containers(values: Sequence[Any], classes: Set[type], parents: Sequence[Set[int]]) -> pa.Array:
    """Pack lists item by item, or dicts field by field. Raises _MayBeLinked for all other values."""
    if classes not in ({list}, {dict}) or len(parents) == _DEPTH_MAX:
        raise _MayBeLinked

    # Only a pickle can hold a container that contains itself.
    ids = set(map(id, values))
    if not all(map(ids.isdisjoint, parents)):
        raise _MayBeLinked

    if classes == {list}:
        offsets = offsets_of(np.fromiter(map(len, values), np.int64, len(values)))
        items = packed(list(chain.from_iterable(values)), [*parents, ids])
        return pa.ListArray.from_arrays(number_column(offsets).cast(pa.int32()), items)

    fields = shared_fields(values)
    if fields is None or not are_field_names(list(fields)):
        raise _MayBeLinked
    return struct_of({name: packed(column, [*parents, ids]) for name, column in fields.items()}, len(values))


def are_field_names(names: Sequence[str]) -> bool:
    return len(names) <= _FIELDS_MAX and "".join(names).isprintable()


def plain_array(values: Sequence[Any], classes: Set[type]) -> pa.Array | None:
    """Convert None and values of these `classes` to one of `PLAIN_TYPES`, or return None if any would change."""
    if classes == {str}:
        with suppress(pa.ArrowCapacityError):
            return text_column(values)
    if classes == {int}:
        # This is the fastest way, but it fails for None and for integers that are too large.
        with suppress(struct.error):
            return number_column(np.frombuffer(struct.pack(f"{len(values)}q", *values), np.int64))

    if classes == {Standard.datetime}:
        is_plain = not any(any(map(attrgetter(name), filter(None, values))) for name in ("tzinfo", "fold"))
    elif classes == {int}:
        is_plain = max(map(int.bit_length, filter(None, values)), default=0) < 64
    else:
        is_plain = len(classes) <= 1 and classes <= _PLAIN_CLASSES
    return column_of(values) if is_plain else None


def pickled(values: Sequence[object]) -> pa.Array:
    """Return a packed column without nulls. Raises BadValue."""
    pickler = RowPickler()
    if IMMUTABLE.issuperset(map(type, values)):
        return binary_column(pickler.dump_immutable(values), _PICKLES)
    return binary_column(list(map(pickler.dump, values)), _PICKLES)


def with_nulls(present: pa.Array, valid: Mask | None) -> pa.Array:
    """Spread values over the rows in which `valid` is true."""
    return present if valid is None else present.take(array_of(np.cumsum(valid) - 1, pa.int64(), valid))


def unpacked(column: pa.Array) -> list[Any]:
    """Return the values of a packed column, which share no mutable object."""
    if column.type in PLAIN_TYPES:
        return python_values(column)
    if (valid := validity(column)) is not None:
        present = iter(unpacked(column.drop_null()))
        return [next(present) if is_valid else None for is_valid in valid.tolist()]

    if column.type == _PICKLES:
        return load_rows(b"".join(column.to_pylist()))
    if pa.types.is_list(column.type):
        items = iter(unpacked(column.flatten()))
        return [list(islice(items, length)) for length in python_values(column.value_lengths())]

    names = [field.name for field in column.type]
    if not names:
        return [{} for _ in range(len(column))]
    return dicts_of(names, [unpacked(field) for field in column.flatten()])


def has_inferred_type(column: pa.Array) -> bool:
    """Return whether a packed column is what `column_of` would make of its values."""
    if column.null_count == len(column):
        return bool(column.type == pa.null())
    if pa.types.is_struct(column.type):
        return all(map(has_inferred_type, column.flatten()))
    return has_inferred_type(column.flatten()) if pa.types.is_list(column.type) else column.type != _PICKLES


def in_common_type(columns: Sequence[pa.Array]) -> list[pa.Array]:
    """Give packed columns one type, so that they can be concatenated."""
    data_type = reduce(_common_type, (column.type for column in columns))
    return [_repacked(column, data_type) for column in columns]


def _common_type(left: pa.DataType, right: pa.DataType) -> pa.DataType:
    if left == right or pa.null() in (left, right):
        return right if left == pa.null() else left
    if pa.types.is_list(left) and pa.types.is_list(right):
        return pa.list_(_common_type(left.value_type, right.value_type))

    are_structs = pa.types.is_struct(left) and pa.types.is_struct(right)
    if are_structs and [field.name for field in left] == [field.name for field in right]:
        return pa.struct({field.name: _common_type(field.type, right[field.name].type) for field in left})
    return _PICKLES


def _repacked(column: pa.Array, data_type: pa.DataType) -> pa.Array:
    if column.type == data_type:
        return column
    if column.null_count == len(column):
        return pa.nulls(len(column), data_type)
    if column.null_count:
        return with_nulls(_repacked(column.drop_null(), data_type), validity(column))

    if data_type == _PICKLES:
        return pickled(unpacked(column))
    if pa.types.is_list(data_type):
        # The offsets of a copy start at 0.
        lists = pa.concat_arrays([column])
        return pa.ListArray.from_arrays(lists.offsets, _repacked(lists.values, data_type.value_type))
    return struct_of({field.name: _repacked(column.field(field.name), field.type) for field in data_type}, len(column))
