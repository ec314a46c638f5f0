"""What is known about the columns of a plan node: their types, and their origins in the node's inputs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Set
from enum import Enum, auto
from functools import cached_property

import msgspec

from jobrunner.dataset.expressions.tree import Column, Expression, columns_in
from jobrunner.support.system.imports import pa

# In a set of column names, this member stands for whole records. The planner reserves its prefix.
EVERY_COLUMN = "__jobrunner_every"


class RowSchema(msgspec.Struct, frozen=True, eq=False, dict=True):
    """The fields whose types are known, and whether there may be more.

    Rows with a closed schema stay in Arrow, and only such a schema is shown to users. Other records are Python values.
    """

    types: dict[str, pa.DataType]
    is_open: bool
    declared: pa.Schema | None = None  # The `schema=` of a function, with its metadata.

    @classmethod
    def closed(cls, schema: pa.Schema) -> RowSchema:
        return cls(dict(zip(schema.names, schema.types, strict=True)), is_open=False)

    @cached_property
    def arrow(self) -> pa.Schema:
        """The known fields."""
        return pa.schema(self.types)

    def may_have(self, name: str) -> bool:
        return self.is_open or name in self.types


UNKNOWN_SCHEMA = RowSchema({}, is_open=True)


class Derivation(Enum):
    """How a value of the result relates to an expression on one input."""

    SAME_ROW = auto()  # It is the expression's value for the input row, or for every row of the group.
    WIDENED = auto()  # The same, but in the common type of all inputs, each of which supplies some of the rows.
    PADDED = auto()  # The same, or None in the rows to which this input has contributed nothing.
    MATCHED = auto()  # It comes from another input, and is equal to the expression's value as a key.
    CHOSEN = auto()  # It is the expression's value for one of several rows, as with `Max`.
    DEPENDENT = auto()  # It depends on the expression in any other way, as a sum or the item of a list does.


COPYING = frozenset({Derivation.SAME_ROW, Derivation.WIDENED, Derivation.PADDED})


class ColumnOrigin(msgspec.Struct, frozen=True, eq=False):
    expression: Expression
    derivation: Derivation

    @property
    def column(self) -> str | None:
        """The name of the input column, unless the expression computes something."""
        return self.expression.name if isinstance(self.expression, Column) else None


class Lineage(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    """Where the columns of a node come from in one of its inputs, provided that the input has such columns.

    It lists only what the node changes, so its size does not depend on the width of the rows.
    """

    named: Mapping[str, ColumnOrigin]  # By their names in the result.
    others: Derivation | None  # How all other input columns reach the result under their own names, if they do.
    removed: Set[str] = frozenset()  # The exceptions to `others`.
    may_clash: bool = False  # A name from `others` may be taken, which is found only by looking at all fields.
    suffix: str = ""  # Any of the `others` may get this suffix. The schemas do not tell which.
    spread: tuple[str, ...] = ()  # The structs whose fields, which are unknown, become columns.
    is_opaque: bool = False  # A user's function makes the records, so they may have any fields.

    def origin(self, name: str) -> ColumnOrigin | None:
        """Return the origin of a result column, or None unless it is certain."""
        if name in self.named:
            return self.named[name]
        if self.others is None or name in self.removed or self.suffix:
            return None
        return ColumnOrigin(Column(name), self.others)

    def sources(self, names: Set[str], columns_of: Callable[[Expression], Iterable[str]] = columns_in) -> set[str]:
        """Return the input columns on which these result columns may depend, apart from those in `spread`."""
        read = (column for origin in self._named_origins(names) for column in columns_of(origin.expression))
        sources = self._passed(names)
        sources.update(read)
        return sources

    def copied_from(self, names: Set[str], derivations: Container[Derivation] = COPYING) -> set[str]:
        """Return the input columns of which these result columns may be copies."""
        columns = (origin.column for origin in self._named_origins(names) if origin.derivation in derivations)
        return self._passed(names).union(column for column in columns if column is not None)

    def copies_of(self, names: Iterable[str], derivations: Container[Derivation] = COPYING) -> dict[str, str]:
        """Map each result column that certainly copies one of these input columns to that column, in their order."""
        new_names = defaultdict(list)
        for new_name, origin in self.named.items():
            new_names[origin.column].append(new_name)

        copies = {}
        for name in names:
            for candidate in (name, *new_names[name]):
                found = self.origin(candidate)
                if found is not None and found.column == name and found.derivation in derivations:
                    copies[candidate] = name
        return copies

    def _named_origins(self, names: Set[str]) -> list[ColumnOrigin]:
        return [origin for name, origin in self.named.items() if name in names or EVERY_COLUMN in names]

    def _passed(self, names: Set[str]) -> set[str]:
        if self.others is None:
            return set()

        passed = set(names)
        passed.difference_update(self.named, self.removed)
        if self.suffix:
            passed |= {name.removesuffix(self.suffix) for name in passed}
        return passed


UNCHANGED = Lineage(named={}, others=Derivation.SAME_ROW)
NO_COLUMNS = Lineage(named={}, others=None)
OPAQUE = Lineage(named={}, others=None, is_opaque=True)
