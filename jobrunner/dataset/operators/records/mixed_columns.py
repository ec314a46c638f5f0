"""The values of one field of rows without a schema, which may have several types.

No result may depend on which rows share a batch. So each value has the Arrow type that it would have alone: a 1 stays
an integer even if another row has 1.5, a Decimal keeps its scale, and a time keeps its zone.

A field that was read from records is a `ValueColumn`, one that has crossed a shuffle a `PackedColumn`, and the result
of an expression an `ArrowColumn`. A column never changes, and converts itself to the other form at most once.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import time, timedelta
from decimal import Decimal
from functools import cached_property, reduce
from operator import itemgetter
from types import NoneType
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    PAIR_ITEM,
    Integers,
    NoPythonValue,
    array_of,
    batch_of,
    number_column,
    python_values,
    validity,
)
from jobrunner.data.columns.fields import Float32, MapDict, MarkedArray
from jobrunner.data.columns.inference import literal_arrow_type
from jobrunner.data.columns.ndarrays import marked_arrays, needs_marks
from jobrunner.data.columns.object_reuse import IMMUTABLE, copy_if_mutable
from jobrunner.data.columns.rows import capture_row, column_of, field_column
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.operators.records.float_marks import float32_paths, marked_at
from jobrunner.dataset.operators.tables.keys import Codes, groups_of, stable_order
from jobrunner.dataset.operators.tables.packing import PLAIN_TYPES, has_inferred_type, packed, plain_array, unpacked
from jobrunner.support.dates import Standard
from jobrunner.support.errors import NonRetryableError

Part = tuple[Integers, pa.Array]  # Ascending row indices, and the values of those rows.

_NO_ROWS = np.empty(0, np.int64)
_SCALAR_CLASSES = {
    NoneType,
    bool,
    int,
    float,
    str,
    bytes,
    Standard.date,
    time,
    timedelta,
    Decimal,
    Standard.datetime,
    UUID,
    Float32,
}


class MixedColumn(ABC):
    """What operators can do with a field in either form."""

    @abstractmethod
    def values(self) -> list[Any]:
        """Return the Python values. Raises NonRetryableError for a value that Python cannot hold."""

    @abstractmethod
    def in_arrow(self, name: str) -> "ArrowColumn":
        """Return the form for expressions. Raises ColumnTypeError, with the field's `name` and the failing row."""

    @abstractmethod
    def simple_array(self) -> pa.Array | None:
        """Return the values as one Arrow array if the conversion is cheap and lossless, and otherwise None."""

    @abstractmethod
    def take(self, rows: Integers) -> "MixedColumn":
        """Return the column of these rows."""

    @abstractmethod
    def copied(self) -> "MixedColumn":
        """Return a column that shares no mutable value with this one, since a later function may modify either."""

    def repeated(self, rows: Integers) -> "MixedColumn":
        """Like `take`, for rows that may occur many times. They share their values, which may be large."""
        return ValueColumn(list(map(self.values().__getitem__, rows.tolist())))

    def packed(self) -> pa.Array:
        """Return the values as a packed column. Raises NonRetryableError, BadValue."""
        array = self.simple_array()
        return array if array is not None and array.type in PLAIN_TYPES else packed(self.values())

    def output_array(self, name: str) -> pa.Array:
        """Return the values in the type that an output infers for them. Raises ColumnTypeError."""
        return field_column(self.values(), None, name)

    def with_marked_floats(self) -> "MixedColumn":
        """Return a column whose Python values are marked wherever Arrow has computed a float32 or an array."""
        return self


class ValueColumn(MixedColumn):
    """Python values. `converted` is their Arrow form, if that is known."""

    def __init__(self, values: list[Any], converted: "ArrowColumn | None" = None) -> None:
        self._values = values
        self._converted = converted

    def values(self) -> list[Any]:
        return self._values

    def in_arrow(self, name: str) -> "ArrowColumn":
        if self._converted is None:
            simple = self.simple_array()
            self._converted = _convert_each_type(self._values, name) if simple is None else ArrowColumn([simple])
        return self._converted

    def simple_array(self) -> pa.Array | None:
        return self._simple_array

    @cached_property
    def _simple_array(self) -> pa.Array | None:
        return plain_array(self._values, self.classes - {NoneType})

    def output_array(self, name: str) -> pa.Array:
        array = self._simple_array
        return super().output_array(name) if array is None else array

    @cached_property
    def classes(self) -> set[type]:
        return set(map(type, self._values))

    def take(self, rows: Integers) -> MixedColumn:
        converted = None if self._converted is None else self._converted.take(rows)
        if converted is not None and self.simple_array() is not None:
            return converted
        return ValueColumn(list(map(self._values.__getitem__, rows.tolist())), converted)

    def copied(self) -> MixedColumn:
        if IMMUTABLE.issuperset(self.classes):
            return self
        return ValueColumn(list(map(copy_if_mutable, self._values)), self._converted)


class PackedColumn(ValueColumn):
    """Values that are unpacked only if something reads them."""

    def __init__(self, array: pa.Array) -> None:
        self._array = array
        self._converted = None

    @cached_property
    def _values(self) -> list[Any]:  # type: ignore[override]
        return unpacked(self._array)

    def simple_array(self) -> pa.Array | None:
        return self._array if self._array.type in PLAIN_TYPES else super().simple_array()

    def take(self, rows: Integers) -> MixedColumn:
        return PackedColumn(self._array.take(number_column(rows)))

    def copied(self) -> MixedColumn:
        return PackedColumn(self._array)

    def packed(self) -> pa.Array:
        return self._array

    def output_array(self, name: str) -> pa.Array:
        return self._array if has_inferred_type(self._array) else super().output_array(name)


class ArrowColumn(MixedColumn):
    """One Arrow array for each type. Usually one array has all rows.

    Otherwise the layout is that of a dense union: `members` has the number of each row's array, and `offsets` its
    position there.
    """

    def __init__(self, arrays: Sequence[pa.Array], members: Integers = _NO_ROWS, offsets: Integers = _NO_ROWS) -> None:
        self._arrays = arrays
        self._members = members
        self._offsets = offsets

    @classmethod
    def from_parts(cls, parts: Sequence[Part]) -> "ArrowColumn":
        """Return the column whose rows are each in one of the parts."""
        if len(parts) == 1:
            return cls([parts[0][1]])

        by_type: dict[pa.DataType, list[Part]] = {}
        for rows, array in parts:
            by_type.setdefault(array.type, []).append((rows, array))

        members, offsets = np.empty((2, sum(len(rows) for rows, _ in parts)), np.int64)
        arrays = list[pa.Array]()
        for same_type in by_type.values():
            rows = np.concatenate([rows for rows, _ in same_type])
            members[rows] = len(arrays)
            offsets[rows] = np.arange(len(rows))
            arrays.append(pa.concat_arrays([array for _, array in same_type]))

        # If there is only one type apart from nulls, one array can hold all rows.
        first, *others = [member for member, data_type in enumerate(by_type) if data_type != pa.null()] or [0]
        if others:
            return cls(arrays, members, offsets)
        return cls([arrays[first].take(array_of(offsets, pa.int64(), members == first))])

    def values(self) -> list[Any]:
        return self._values

    @cached_property
    def _values(self) -> list[Any]:
        try:
            lists = list(map(python_values, self._arrays))
        except NoPythonValue as error:
            raise NonRetryableError(f"{error}; cast() it, or declare a schema") from None
        return self._in_row_order(lists)

    def _in_row_order(self, lists: list[list[Any]]) -> list[Any]:
        """Merge the values of each of the arrays."""
        if len(lists) == 1:
            return lists[0]
        members = map(lists.__getitem__, self._members.tolist())
        return list(map(list.__getitem__, members, self._offsets.tolist()))

    def in_arrow(self, name: str) -> "ArrowColumn":
        return self

    def simple_array(self) -> pa.Array | None:
        return self._arrays[0] if len(self._arrays) == 1 else None

    def take(self, rows: Integers) -> "ArrowColumn":
        if len(self._arrays) == 1:
            return ArrowColumn([self._arrays[0].take(number_column(rows))])
        return ArrowColumn(self._arrays, self._members[rows], self._offsets[rows])

    def repeated(self, rows: Integers) -> MixedColumn:
        # Python values would lose most other types.
        return super().repeated(rows) if self.types in ([pa.string()], [pa.binary()]) else self.take(rows)

    def copied(self) -> MixedColumn:
        return ArrowColumn(self._arrays, self._members, self._offsets)

    def with_marked_floats(self) -> MixedColumn:
        if any(needs_marks(array.type) for array in self._arrays):
            return self._with_marked_arrays()
        return self._with_marked_float32s()

    def _with_marked_float32s(self) -> MixedColumn:
        paths = [list(float32_paths(array.type, ())) for array in self._arrays]
        if not any(paths):
            return self

        values = self.values()
        members = self._members.tolist() if len(self._arrays) > 1 else [0] * len(values)
        marked = [reduce(marked_at, paths[member], value) for value, member in zip(values, members, strict=True)]
        return ValueColumn(marked)

    def _with_marked_arrays(self) -> MixedColumn:
        lists = []
        for array in self._arrays:
            cells, others = marked_arrays(array) if needs_marks(array.type) else ({}, array)
            values = ArrowColumn([others])._with_marked_float32s().values()
            lists.append([cells.get(row, value) for row, value in enumerate(values)])
        return ValueColumn(self._in_row_order(lists))

    @property
    def types(self) -> list[pa.DataType]:
        return [array.type for array in self._arrays if array.null_count < len(array)]

    def type_codes(self, *, separates_nulls: bool) -> Integers | None:
        """Return a code for each row's type, or None if all have the same. With `separates_nulls`, a null gets 0."""
        if len(self._arrays) == 1:
            valid = validity(self._arrays[0])
            if valid is None or not separates_nulls:
                return None
            return valid.astype(np.int64)

        codes = self._members + 1
        for member, array in enumerate(self._arrays):
            if (valid := validity(array)) is not None:
                rows = np.flatnonzero(self._members == member)
                codes[rows] *= valid[self._offsets[rows]]
        return codes

    def array_of(self, rows: Integers) -> pa.Array:
        """Return the values of rows that have the same type code."""
        array = self._arrays[0]
        if len(self._arrays) > 1:
            array = self._arrays[self._members[rows[0]]]
            if not array[int(self._offsets[rows[0]])].is_valid:
                return pa.nulls(len(rows))
            return array.take(number_column(self._offsets[rows]))

        if len(rows) < len(array):
            array = array.take(number_column(rows))
        if array.null_count == len(array):
            return pa.nulls(len(rows))
        return array


def group_rows_by_codes(codes: Sequence[Integers | None], count: int) -> list[Integers]:
    """Group `count` rows by their codes in all columns, and return the groups in order of appearance."""
    code_columns = {
        str(number): number_column(column_codes)
        for number, column_codes in enumerate(codes)
        if column_codes is not None
    }
    if not code_columns:
        return [np.arange(count)]
    groups = groups_of(batch_of(code_columns, count), list(code_columns))
    order = stable_order(Codes(groups.ids, len(groups.first_rows)))
    return sorted(np.split(order, np.cumsum(np.bincount(groups.ids))[:-1]), key=itemgetter(0))


def _convert_each_type(values: list[Any], name: str) -> ArrowColumn:
    """Convert values of any types. Raises ColumnTypeError, with the first row that fails."""
    try:
        return ArrowColumn.from_parts(_parts_of(values, name))
    except ColumnTypeError:
        for row, value in enumerate(values):
            try:
                _parts_of([value], name)
            except ColumnTypeError as error:
                error.row = row
                raise
        raise


def _parts_of(values: list[Any], name: str) -> list[Part]:
    """Group the values by type, and convert each group to an Arrow array. Raises ColumnTypeError."""
    if not _SCALAR_CLASSES.issuperset(map(type, values)):
        values = [_plain_value(value, name) for value in values]
    signatures = list(map(_type_signature, values))
    numbers = {signature: number for number, signature in enumerate(dict.fromkeys(signatures))}
    codes = np.fromiter(map(numbers.__getitem__, signatures), np.int64, len(signatures))
    parts = []
    for rows in group_rows_by_codes([codes], len(values)):
        same_type = list(map(values.__getitem__, rows.tolist()))
        parts.append((rows, column_of(same_type, _operand_type(same_type[0], name), name)))
    return parts


def _plain_value(value: object, name: str) -> object:
    if type(value) is Float32:
        return value
    row = capture_row({name: value})
    if getattr(row[name], "ndim", None) == 0:  # A NumPy scalar.
        return row[name].item()
    return row[name]


def _type_signature(value: Any) -> object:
    """Return a key that is quick to compute, and that only values with the same `_operand_type` share."""
    value_type = type(value)
    if value_type is int and value.bit_length() > 63:
        return value.bit_length(), value < 0, value == -(1 << 63)
    if value_type is Decimal:
        return value.as_tuple().exponent, value.adjusted()
    if value_type is Standard.datetime:
        return str(value.tzinfo), value.utcoffset()
    if value_type is list:
        return value_type, *dict.fromkeys(map(_type_signature, value))
    if value_type is tuple:
        return value_type, *map(_type_signature, value)
    if value_type is dict:
        return value_type, tuple(value), *map(_type_signature, value.values())
    if value_type is MapDict:
        return value.encoded_type, *dict.fromkeys(map(_type_signature, value.values()))
    if value_type is MarkedArray:
        return value_type, value.dtype, value.shape if value.is_stacked else len(value.shape)
    if value_type is np.ndarray:
        return str(value.dtype), value.ndim
    return value_type


def _operand_type(value: Any, name: str) -> pa.DataType:
    """Return the Arrow type in which a value survives a round trip unchanged. Raises ColumnTypeError."""
    value_type = type(value)
    if value_type in (Decimal, Standard.datetime):
        return literal_arrow_type(value)
    if value_type is UUID:
        return pa.uuid()
    if value_type is dict and {str}.issuperset(map(type, value)):
        return pa.struct([(field, _operand_type(item, f"{name}.{field}")) for field, item in value.items()])
    if value_type is not list:
        return column_of([value], None, name).type
    if value and all(type(item) is tuple and len(item) == 2 and item[0] is not None for item in value):
        # As a map, each pair keeps the types of its two items.
        keys, entries = zip(*value, strict=True)
        return pa.map_(_item_type(keys, name), pa.field(PAIR_ITEM, _item_type(entries, name)))
    return pa.list_(_item_type(value, name))


def _item_type(items: Sequence[object], name: str) -> pa.DataType:
    examples = {_type_signature(item): item for item in items if item is not None}
    data_types = {_operand_type(item, name) for item in examples.values()}
    if len(data_types) == 1:
        return data_types.pop()
    return column_of(items, None, name).type
