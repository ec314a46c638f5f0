"""The values of one field of rows without a schema, which may have several types.

No result may depend on which rows share a batch. So each value has the Arrow type that it would have alone: a 1 stays
an integer even if another row has 1.5, a Decimal keeps its scale, and a time keeps its zone.
"""

from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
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
from jobrunner.data.columns.fields import Float32, MapDict
from jobrunner.data.columns.inference import literal_arrow_type
from jobrunner.data.columns.object_reuse import IMMUTABLE, copy_if_mutable
from jobrunner.data.columns.rows import capture_rows, column_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.tables.keys import Codes, groups_of, stable_order
from jobrunner.support.errors import Fatal

Part = tuple[Integers, pa.Array]  # Ascending row indices, and the values of those rows.

_SIMPLE_TYPES = frozenset({bool, int, float, str, bytes, date})
_PLAIN_TYPES = _SIMPLE_TYPES | {NoneType, time, timedelta, Decimal, datetime, UUID, Float32}


class MixedColumn:
    """A field as Python values, as Arrow `arrays`, or both. Each form is converted from the other at most once.

    Usually one array has all rows. Otherwise the layout is that of a dense union: `_members` has the number of each
    row's array, and `_offsets` its position there.
    """

    def __init__(self, *, values: list[Any] | None = None, arrays: Sequence[pa.Array] = ()) -> None:
        self._values = values
        self._arrays = arrays
        self._is_lossless = values is None  # Whether the arrays convert back to exactly the same values.
        self._members = self._offsets = np.empty(0, np.int64)

    def values(self) -> list[Any]:
        """Return the Python values. Raises Fatal for a value that Python cannot hold."""
        if self._values is None:
            try:
                lists = list(map(python_values, self._arrays))
            except NoPythonValue as error:
                raise Fatal(f"{error}; cast() it, or declare a schema") from None
            self._values = lists[0]
            if len(lists) > 1:
                members = map(lists.__getitem__, self._members.tolist())
                self._values = list(map(list.__getitem__, members, self._offsets.tolist()))
        return self._values

    def copied(self) -> "MixedColumn":
        """Return a column that shares no mutable value with this one, since a later function may modify either."""
        result = copy(self)
        if self._values and not IMMUTABLE.issuperset(map(type, self._values)):
            result._values = list(map(copy_if_mutable, self._values))
        return result

    def with_marked_floats(self) -> "MixedColumn":
        """Return a column whose Python values are `Float32`s wherever its arrays have that type."""
        is_float32 = [array.type == pa.float32() for array in self._arrays]
        if not any(is_float32):
            return self

        values = self.values()
        members = self._members.tolist() if len(self._arrays) > 1 else [0] * len(values)
        marked = [
            Float32(value) if is_float32[member] and value is not None else value
            for value, member in zip(values, members, strict=True)
        ]
        return MixedColumn(values=marked)

    def take(self, rows: Integers) -> "MixedColumn":
        taken = MixedColumn(arrays=self._arrays)
        if not self._is_lossless:
            taken = MixedColumn(values=list(map(self.values().__getitem__, rows.tolist())), arrays=self._arrays)
        if len(self._arrays) == 1:
            taken._arrays = [self._arrays[0].take(number_column(rows))]
        elif self._arrays:
            taken._members = self._members[rows]
            taken._offsets = self._offsets[rows]
        return taken

    def simple_array(self) -> pa.Array | None:
        """Return the values as one Arrow array if the conversion is cheap and lossless, and otherwise None."""
        if not self._arrays:
            value_types = set(map(type, self.values())) - {NoneType}
            if len(value_types) <= 1 and value_types <= _SIMPLE_TYPES:
                with suppress(ColumnTypeError):
                    array = column_of(self.values())
                    if int not in value_types or array.type == pa.int64():
                        self._arrays = [array]
                        self._is_lossless = True
        if self._is_lossless and len(self._arrays) == 1:
            return self._arrays[0]
        return None

    def convert(self, name: str) -> None:
        """Convert the values to Arrow. Raises ColumnTypeError, with the field's `name` and the failing row."""
        if self._arrays or self.simple_array() is not None:
            return
        try:
            self.assign(_parts_of(self.values(), name))
        except ColumnTypeError:
            for row, value in enumerate(self.values()):
                try:
                    _parts_of([value], name)
                except ColumnTypeError as error:
                    error.row = row
                    raise
            raise

    def assign(self, parts: Sequence[Part]) -> None:
        """Set the Arrow form. Each row is in one of the parts."""
        if len(parts) == 1:
            self._arrays = [parts[0][1]]
            return
        by_type: dict[pa.DataType, list[Part]] = {}
        for rows, array in parts:
            by_type.setdefault(array.type, []).append((rows, array))
        self._members, self._offsets = np.empty((2, sum(len(rows) for rows, _ in parts)), np.int64)
        arrays = list[pa.Array]()
        for same_type in by_type.values():
            rows = np.concatenate([rows for rows, _ in same_type])
            self._members[rows] = len(arrays)
            self._offsets[rows] = np.arange(len(rows))
            arrays.append(pa.concat_arrays([array for _, array in same_type]))
        non_null = [member for member, data_type in enumerate(by_type) if data_type != pa.null()] or [0]
        if len(non_null) == 1:  # Apart from nulls there is only one type, so one array can hold all rows.
            arrays = [arrays[non_null[0]].take(array_of(self._offsets, pa.int64(), self._members == non_null[0]))]
        self._arrays = arrays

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


def _parts_of(values: list[Any], name: str) -> list[Part]:
    """Group the values by type, and convert each group to an Arrow array. Raises ColumnTypeError."""
    if not _PLAIN_TYPES.issuperset(map(type, values)):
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
    (row,) = capture_rows([{name: value}])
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
    if value_type is datetime:
        return str(value.tzinfo), value.utcoffset()
    if value_type is list:
        return value_type, *dict.fromkeys(map(_type_signature, value))
    if value_type is tuple:
        return value_type, *map(_type_signature, value)
    if value_type is dict:
        return value_type, tuple(value), *map(_type_signature, value.values())
    if value_type is MapDict:
        return value.encoded_type, *dict.fromkeys(map(_type_signature, value.values()))
    if value_type is np.ndarray:
        return str(value.dtype), value.ndim
    return value_type


def _operand_type(value: Any, name: str) -> pa.DataType:
    """Return the Arrow type in which a value survives a round trip unchanged. Raises ColumnTypeError."""
    value_type = type(value)
    if value_type in (Decimal, datetime):
        return literal_arrow_type(value)
    if value_type is UUID:
        return pa.uuid()
    if value_type is dict and {str}.issuperset(map(type, value)):
        return pa.struct([(field, _operand_type(item, f"{name}.{field}")) for field, item in value.items()])
    if value_type is not list:
        return column_of([value], None, name).type
    if value and all(type(item) is tuple and len(item) == 2 and item[0] is not None for item in value):
        keys, entries = zip(*value, strict=True)  # As a map, each pair keeps the types of its two items.
        return pa.map_(_item_type(keys, name), pa.field(PAIR_ITEM, _item_type(entries, name)))
    return pa.list_(_item_type(value, name))


def _item_type(items: Sequence[object], name: str) -> pa.DataType:
    examples = {_type_signature(item): item for item in items if item is not None}
    data_types = {_operand_type(item, name) for item in examples.values()}
    if len(data_types) == 1:
        return data_types.pop()
    return column_of(items, None, name).type
