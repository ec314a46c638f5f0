"""Columns of JSON values whose objects were decoded as structs of their used fields. See `json_shapes.py`.

Field access, `explode` and `unnest` work on the structs. For any other use, the structs become dicts.
"""

from functools import cached_property
from itertools import chain, repeat
from operator import attrgetter
from types import NoneType
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from jobrunner.data.columns.arrow import Integers
from jobrunner.data.formats.textual.json_shapes import JsonStruct
from jobrunner.dataset.operators.records.mixed_columns import MixedColumn, ValueColumn


class PrunedColumn(ValueColumn):
    """The values at one position in a block of JSON records. All structs among `decoded` have the same class."""

    def __init__(self, block: list[Any], rows: Integers | None = None) -> None:
        """The column has these `rows` of the `block`, by default all."""
        self._block = block
        self._rows = rows
        self._converted = None

    @cached_property
    def decoded(self) -> list[Any]:
        """The values with their structs. They are gathered late, because many columns are never read again."""
        return self._block if self._rows is None else list(map(self._block.__getitem__, self._rows.tolist()))

    @cached_property
    def _values(self) -> list[Any]:  # type: ignore[override]
        return list(msgspec.to_builtins(self.decoded))

    @cached_property
    def classes(self) -> set[type]:
        return set(map(type, self.decoded))

    @cached_property
    def _struct(self) -> type[JsonStruct] | None:
        """The class of the structs, if all other values are None."""
        first, *others = self.classes - {NoneType} or {JsonStruct}
        return first if issubclass(first, JsonStruct) and not others else None

    def take(self, rows: Integers) -> MixedColumn:
        return PrunedColumn(self._block, rows if self._rows is None else self._rows[rows])

    def repeated(self, rows: Integers) -> MixedColumn:
        return self.take(rows)

    def copied(self) -> MixedColumn:
        return PrunedColumn(self._block, self._rows)

    def field(self, name: str) -> MixedColumn | None:
        """Return a field, with None where it is missing. Return None unless each value is a struct or None."""
        if self._struct is None:
            return None

        column = self._stored_field(self._struct, name)
        if UnsetType not in column.classes:
            return column
        values = column.decoded if isinstance(column, PrunedColumn) else column.values()
        return type(column)([None if value is UNSET else value for value in values])

    def fields(self) -> dict[str, MixedColumn] | None:
        """Return all fields, or None unless the values are structs that have the same fields."""
        if self._struct is None or NoneType in self.classes:
            return None

        columns = {name: self._stored_field(self._struct, name) for name in self._struct.attributes}
        present = {name: column for name, column in columns.items() if column.classes != {UnsetType}}
        return None if any(UnsetType in column.classes for column in present.values()) else dict(present)

    def may_have(self, path: tuple[str, ...]) -> bool:
        """Return False if it is certain that no value, and no item of a list, has a nested field."""
        if self.classes - {NoneType} == {list}:
            return PrunedColumn(list(chain.from_iterable(filter(None, self.decoded)))).may_have(path)
        if self._struct is None:
            return True
        if path[0] not in self._struct.attributes:
            return False

        column = self.field(path[0])
        return len(path) == 1 or not isinstance(column, PrunedColumn) or column.may_have(path[1:])

    def _stored_field(self, struct: type[JsonStruct], name: str) -> ValueColumn:
        """Return a field that is UNSET in the structs that lack it."""
        attribute = struct.attributes.get(name)
        if attribute is None:
            return ValueColumn([None] * len(self.decoded))

        if NoneType in self.classes:
            values = list(map(getattr, self.decoded, repeat(attribute), repeat(None)))
        else:
            values = list(map(attrgetter(attribute), self.decoded))
        return ValueColumn(values) if name in struct.whole_fields else PrunedColumn(values)
