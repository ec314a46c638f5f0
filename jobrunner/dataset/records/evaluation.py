"""Expressions on rows of Python values.

    chunk of rows ─► the fields that are named ─► rows with the same types ─► Arrow ─► Evaluator ─► Python values

The result for a row must not depend on the rows beside it. So each value has the Arrow type that it would have alone: a
1 stays an integer beside a 1.5, a Decimal keeps its scale, a time keeps its zone, and None has the null type.
"""

from collections.abc import Hashable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import repeat
from operator import attrgetter, is_
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import NoPythonValue, python_values, struct_of
from jobrunner.data.columns.rows import capture_rows, column_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.expressions.errors import ExpressionError, RowError
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.tree import Call, Column, Expression
from jobrunner.dataset.fields import FieldReader
from jobrunner.dataset.records.chunks import Chunk
from jobrunner.engine.functions.context import task
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import Fatal

_DECIMAL_DIGITS = 38
_WIDE_DECIMAL_DIGITS = 76
_INT64 = range(-(1 << 63), 1 << 63)
_ARROW_TYPES: dict[type, pa.DataType] = {
    NoneType: pa.null(), bool: pa.bool_(), float: pa.float64(), str: pa.string(), bytes: pa.binary(),
    date: pa.date32(), time: pa.time64("us"), timedelta: pa.duration("us"),
}  # fmt: skip
_PLAIN = frozenset({*_ARROW_TYPES, int, Decimal, datetime, UUID})


class RowEvaluator:
    """Evaluates expressions on rows in one task. `method` is named in errors."""

    def __init__(self, method: str, expressions: Sequence[Expression]) -> None:
        self._method = method
        self._names = list(dict.fromkeys(name for expression in expressions for name in expression.columns))
        self._fields = FieldReader(method, self._names)
        self._nested: dict[tuple[str, str], tuple[str, FieldReader]] = {}  # By the struct's name and its field's.
        self._expressions = list(map(self._flattened, expressions))
        # Expressions of other columns are evaluated apart, because each further column divides the rows again.
        positions: dict[tuple[str, ...], list[int]] = {}
        for position, expression in enumerate(self._expressions):
            if not isinstance(expression, Column):
                positions.setdefault(tuple(sorted(expression.columns)), []).append(position)
        self._evaluators = [
            (names, some, Evaluator([self._expressions[position] for position in some]))
            for names, some in positions.items()
        ]

    def _flattened(self, expression: Expression) -> Expression:
        """Replace each field of a column by a column of its own, so that the other fields need no Arrow type."""
        if not isinstance(expression, Call):
            return expression
        operands = tuple(map(self._flattened, expression.operands))
        if expression.name != "struct.field" or not isinstance(operands[0], Column):
            return msgspec.structs.replace(expression, operands=operands)
        parent = operands[0].name
        field = expression.options["field"]
        if (parent, field) not in self._nested:
            taken = {*self._names, *(name for name, _ in self._nested.values())}
            name = f"{parent}.{field}"
            while name in taken:
                name += "_"
            self._nested[parent, field] = name, FieldReader(f"{self._method}, in {parent!r}", [field])
        name, _ = self._nested[parent, field]
        return Column(name)

    def evaluate(self, chunk: Chunk) -> list[list[object]]:
        """Return a list of values for each expression. Those of a bare column are not converted. Raises Fatal."""
        rows = chunk.records
        fields = {name: self._fields.column(rows, name) for name in self._names}
        for (parent, field), (name, reader) in self._nested.items():
            fields[name] = [_nested_value(reader, value, field) for value in fields[parent]]
        results: dict[int, list[object]] = {}
        for position, expression in enumerate(self._expressions):
            if isinstance(expression, Column):
                results[position] = fields[expression.name]
            else:
                results[position] = [None] * len(rows)
        columns: dict[str, _FieldValues] = {}
        for names, positions, evaluator in self._evaluators:
            for name in names:
                if name not in columns:
                    columns[name] = _FieldValues(self._method, name, fields[name], chunk)
            for indexes in _alike([columns[name] for name in names], len(rows)):
                arrays = {name: columns[name].to_arrow(indexes) for name in names}
                batch = pa.RecordBatch.from_struct_array(struct_of(arrays, len(indexes)))
                try:
                    lists = list(map(python_values, evaluator.evaluate(batch)))
                except RowError as error:
                    failure = error.__cause__ or error  # That of a user's function is retried, as in map().
                    raise chunk.blame(failure, indexes[error.row]) from failure.__cause__
                except (ExpressionError, NoPythonValue) as error:
                    raise chunk.blame(Fatal(f"{self._method}: {error}"), indexes[0]) from None
                for position, values in zip(positions, lists, strict=True):
                    _scatter(values, indexes, into=results[position])
        task().progress()
        return list(results.values())


def _nested_value(reader: FieldReader, parent: object, field: str) -> object:
    if parent is None or is_missing(parent):
        return None
    return reader.field(parent, field)


def _scatter(values: list[object], indexes: Sequence[int], *, into: list[object]) -> None:
    if len(values) == len(into):
        into[:] = values
        return
    for index, value in zip(indexes, values, strict=True):
        into[index] = value


class _FieldValues:
    """A field of some rows, as built-in values. Values have the same Arrow type if they have equal `forms`."""

    def __init__(self, method: str, name: str, values: list[object], chunk: Chunk) -> None:
        self._method = method
        self._name = name
        self._chunk = chunk
        self._values = values
        self._whole: pa.Array | None = None
        if not _PLAIN.issuperset(map(type, values)):
            self._values = list(map(self._plain, range(len(values))))
        self.forms: list[Hashable]
        if _classes_tell_types(self._values):
            self.forms = list(map(type, self._values))
        else:
            self.forms = list(map(self._type_at, range(len(values))))

    def to_arrow(self, indexes: Sequence[int]) -> pa.Array:
        """Convert values that have equal forms. Raises Fatal."""
        if len(indexes) < len(self._values):
            return self._converted(indexes)
        if self._whole is None:
            self._whole = self._converted(indexes)
        return self._whole

    def _converted(self, indexes: Sequence[int]) -> pa.Array:
        values = list(map(self._values.__getitem__, indexes))
        try:
            return column_of(values, self._type_at(indexes[0]), self._name)
        except ColumnTypeError as error:
            if len(indexes) > 1:  # Find the row.
                for index in indexes:
                    self._converted([index])
            raise self._refuse(indexes[0], error) from None

    def _plain(self, index: int) -> object:
        value = self._values[index]
        if type(value) in _PLAIN:
            return value
        try:
            (row,) = capture_rows([{self._name: value}])
        except ColumnTypeError as error:
            raise self._refuse(index, error) from None
        plain = row[self._name]
        if getattr(plain, "ndim", None) == 0:  # A number of numpy.
            return plain.item()
        return plain

    def _type_at(self, index: int) -> pa.DataType:
        try:
            return _arrow_type(self._values[index], self._name)
        except ColumnTypeError as error:
            raise self._refuse(index, error) from None

    def _refuse(self, index: int, error: ColumnTypeError) -> Fatal:
        message = f"{self._method}: {error}; an expression needs values that Arrow can hold, so use map() or filter(fn)"
        return self._chunk.blame(Fatal(message), index)


def _alike(columns: Sequence[_FieldValues], count: int) -> list[Sequence[int]]:
    """Divide the indexes of rows into lists, in each of which every column has one type."""
    mixed = [column.forms for column in columns if column.forms.count(column.forms[0]) < count]
    if not mixed:
        return [range(count)]
    indexes: dict[Hashable, list[int]] = {}
    for index, forms in enumerate(zip(*mixed, strict=True)):
        indexes.setdefault(forms, []).append(index)
    return list(indexes.values())


def _classes_tell_types(values: Sequence[Any]) -> bool:
    """Return True if it is quick to see that values of the same class have the same `_arrow_type`."""
    kinds = set(map(type, values))
    for kind in kinds - _ARROW_TYPES.keys() - {UUID}:
        some = values
        if len(kinds) > 1:
            some = [value for value in values if type(value) is kind]
        if kind is int:
            is_uniform = min(some) in _INT64 and max(some) in _INT64
        elif kind is Decimal:
            largest = max(some, key=Decimal.adjusted)
            is_uniform = all(map(largest.same_quantum, some)) and _decimal_digits(largest)[0] <= _DECIMAL_DIGITS
        elif kind is datetime:
            zone = some[0].tzinfo
            has_one_zone = all(map(is_, map(attrgetter("tzinfo"), some), repeat(zone)))
            is_uniform = has_one_zone and (bool(_name_of_zone(zone)) or len(set(map(datetime.utcoffset, some))) == 1)
        else:
            is_uniform = False
        if not is_uniform:
            return False
    return True


def _arrow_type(value: Any, name: str) -> pa.DataType:
    """Return the Arrow type of one built-in value of the field `name`. Raises ColumnTypeError."""
    kind = type(value)
    if kind in _ARROW_TYPES:
        return _ARROW_TYPES[kind]
    if kind is int and value in _INT64:
        return pa.int64()
    if kind is Decimal:
        return _decimal_type(value, name)
    if kind is datetime:
        return _timestamp_type(value)
    if kind is UUID:
        return pa.uuid()
    if kind is dict and {str}.issuperset(map(type, value)):
        return pa.struct([(field, _arrow_type(item, f"{name}.{field}")) for field, item in value.items()])
    if kind is list:
        items = [item for item in value if item is not None]
        if len(set(map(type, items))) == 1 and _classes_tell_types(items):
            return pa.list_(_arrow_type(items[0], name))
        if items and all(type(item) is tuple and len(item) == 2 and item[0] is not None for item in value):
            keys, entries = zip(*items, strict=True)  # Arrow's maps become such lists of pairs.
            return pa.map_(_item_type(keys, name), _item_type(entries, name))
    return column_of([value], None, name).type


def _item_type(items: Sequence[object], name: str) -> pa.DataType:
    kind = _arrow_type(list(items), name)
    if pa.types.is_map(kind):  # The items are pairs themselves.
        kind = column_of([list(items)], None, name).type
    return kind.value_type


def _decimal_digits(value: Decimal) -> tuple[int, int]:
    """Return the number of digits that a column needs for a value, and how many of them follow the point."""
    exponent = value.as_tuple().exponent
    if not isinstance(exponent, int):  # NaN or infinity.
        return _WIDE_DECIMAL_DIGITS + 1, 0
    scale = max(0, -exponent)
    return max(0, value.adjusted() + 1) + scale, scale


def _decimal_type(value: Decimal, name: str) -> pa.DataType:
    digits, scale = _decimal_digits(value)
    if digits <= _DECIMAL_DIGITS:
        return pa.decimal128(_DECIMAL_DIGITS, scale)
    if digits <= _WIDE_DECIMAL_DIGITS:
        return pa.decimal256(_WIDE_DECIMAL_DIGITS, scale)
    raise ColumnTypeError(
        f"field {name!r}: {value!r:.200} is not a finite number of at most {_WIDE_DECIMAL_DIGITS} digits"
    )


def _name_of_zone(zone: object) -> str | None:
    return getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo, then pytz.


def _timestamp_type(value: datetime) -> pa.DataType:
    """Return a type in which the value has the same local time. A zone without a name becomes a fixed offset."""
    if name := _name_of_zone(value.tzinfo):
        return pa.timestamp("us", name)
    offset = value.strftime("%z")  # Such as "+0530".
    if not offset:
        return pa.timestamp("us")
    if offset == "+0000":
        return pa.timestamp("us", "UTC")
    if len(offset) > len("+0000"):
        raise ColumnTypeError(f"the offset of {value!r} is not a whole number of minutes")
    return pa.timestamp("us", f"{offset[:3]}:{offset[3:]}")
