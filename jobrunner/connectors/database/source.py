"""The interface that PostgreSQL and SQLite implement for reading, and the logic that they share.

A declared type may map to several Arrow types, its *candidates*. The first candidate that fits a sample of the rows is
chosen. All later values are checked too, so each value is either read exactly or raises an error.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from decimal import ROUND_FLOOR, Context, Decimal, localcontext
from itertools import pairwise
from typing import NamedTuple

import pyarrow as pa

from jobrunner.connectors.database.address import Relation, quoted
from jobrunner.data.columns.arrow import batch_of
from jobrunner.support.error_text import nearest
from jobrunner.support.errors import BadInput, SpecError

SAMPLE_ROWS = 10_000

# A batch ends with the row that reaches this size.
BATCH_BYTES = 8 << 20

BATCH_ROWS = 1 << 16
ALWAYS = "1 = 1"  # The SQL condition that every row satisfies.

_ROUNDING = Context(prec=100, rounding=ROUND_FLOOR)
# Range boundaries with few digits stay in order when a database converts them to floats, and never underflow.
_FRACTION_DIGITS = 12
_FRACTION_UNIT = Decimal("1e-9")


class InexactValueError(Exception):
    """An Arrow type cannot represent a value exactly. The message names the value and suggests an SQL conversion."""


class SourceColumn(NamedTuple):
    """A column of a table or query. If it cannot be read, `problem` says why."""

    name: str
    declared: str  # The type in the database.
    kind: pa.DataType  # The type in Arrow.
    problem: str = ""

    @property
    def sql(self) -> str:
        # SQLite would read an unknown, unqualified name as a string.
        return f"source.{quoted(self.name)}"


class FetchedRows(NamedTuple):
    """A batch of raw rows. `columns` has a function per column that converts its values to a given Arrow type."""

    rows: int
    columns: Sequence[Callable[[pa.DataType], pa.Array]]


class ColumnRange(NamedTuple):
    """The range of a column's finite values, mapped to the numbers from `low` to `high`.

    operand:     The SQL expression that is compared with the split boundaries.
    to_sql:      Converts a number back to an SQL value of the column's type. It must be monotonic.
    is_integral: True if `to_sql` takes only integers.
    """

    operand: str
    low: Decimal
    high: Decimal
    to_sql: Callable[[str], str]
    is_integral: bool


class DatabaseSource:
    """A table or query on an open, read-only connection. Methods raise the driver's errors."""

    def __init__(self, relation: Relation, connection: object) -> None:
        self.relation = relation
        self.connection = connection
        self.name = relation.name
        self.sql = f"{relation.sql} AS source"

    # --- what each database implements ---

    def declared_types(self) -> list[tuple[str, str]]:
        """Return the name and the declared type of each column, without running the query."""
        raise NotImplementedError

    def candidates(self, declared: str) -> Sequence[pa.DataType]:
        """Return a column's possible Arrow types, the preferred first. Raises InexactValueError if there are none."""
        raise NotImplementedError

    def fetch(self, columns: Sequence[SourceColumn], clause: str) -> Generator[FetchedRows, None, None]:
        """Stream the rows, in a deterministic order. `clause` is the SQL that follows the FROM clause."""
        raise NotImplementedError

    def sample(self, columns: Sequence[SourceColumn]) -> Iterator[FetchedRows]:
        """Yield sample rows, from which one candidate type is chosen for each of these columns."""
        return self.fetch(columns, f"LIMIT {SAMPLE_ROWS}")

    def column_range(self, column: SourceColumn) -> ColumnRange | None:
        """Return the range of a column of numbers, dates or times, or None if it has no finite value."""
        raise NotImplementedError

    def comparison(self, column: SourceColumn, operator: str, values: Sequence[object]) -> str | None:
        """Translate a comparison in a dataset's filter to SQL, or return None. The SQL may keep extra rows.

        `operator` is a comparison operator of SQL with one value, or IN with any number. No value is None.
        """
        raise NotImplementedError

    # --- columns ---

    def columns(self, selection: Sequence[str]) -> list[SourceColumn]:
        """Return the columns named in `selection`, or all columns if it is empty. Raises SpecError."""
        declared = self.declared_types()
        names = [name for name, _ in declared]
        for name in selection or names:
            if name not in names:
                raise SpecError(f"input: {self.name} has no column {name!r}{nearest(name, names)}")
            if names.count(name) > 1:
                raise SpecError(f"input: {self.name} has several columns named {name!r}; rename them with AS")
        types = dict(declared)
        columns = [self._with_preferred_type(name, types[name]) for name in selection or names]
        ambiguous = [column for column in columns if not column.problem and len(self.candidates(column.declared)) > 1]
        typed_columns = self._choose_types(ambiguous)
        return [typed_columns.get(column.name, column) for column in columns]

    def _with_preferred_type(self, name: str, declared: str) -> SourceColumn:
        try:
            return SourceColumn(name, declared, self.candidates(declared)[0])
        except InexactValueError as error:
            return SourceColumn(name, declared, pa.null(), problem=str(error))

    def _choose_types(self, columns: Sequence[SourceColumn]) -> dict[str, SourceColumn]:
        """Give each column the first candidate type that fits the sample. If none fits, set its `problem`."""
        if not columns:
            return {}

        remaining = {column.name: list(self.candidates(column.declared)) for column in columns}
        problems: dict[str, str] = {}
        for fetched in self.sample(columns):
            for column, convert in zip(columns, fetched.columns, strict=True):
                for kind in remaining[column.name].copy():
                    try:
                        convert(kind)
                    except InexactValueError as error:
                        remaining[column.name].remove(kind)
                        if kind == column.kind:
                            problems[column.name] = str(error)

        typed_columns = {}
        for column in columns:
            if kinds := remaining[column.name]:
                typed_columns[column.name] = column._replace(kind=kinds[0])
            else:
                typed_columns[column.name] = column._replace(problem=problems[column.name])
        return typed_columns

    def changed_column(self, planned: Sequence[SourceColumn]) -> str:
        """Describe the first column that is gone or has another declared type, or return ""."""
        types = dict(self.declared_types())
        for column in planned:
            if column.name not in types:
                return f"{self.name} no longer has the column {column.name!r}"
            if types[column.name] != column.declared:
                return f"column {column.name!r} of {self.name} was {column.declared}, and is now {types[column.name]}"
        return ""

    def describe(self, column: SourceColumn, problem: str) -> str:
        return f"column {column.name!r} of {self.name} {problem}, or leave the column out"

    # --- rows ---

    def ranges(self, name: str, count: int) -> list[str]:
        """Return the `range_conditions` for a column. Raises SpecError."""
        (column,) = self.columns([name])
        if not _is_partitionable(column.kind):
            problem = f"{name!r} has the type {column.declared or column.kind}"
            raise SpecError(f"partition_on= must be a column of numbers, dates, timestamps or times, but {problem}")
        bounds = None
        if count > 1:
            bounds = self.column_range(column)
        return range_conditions(column.sql, bounds, count)

    def batches(self, columns: Sequence[SourceColumn], clause: str) -> Generator[pa.RecordBatch, None, None]:
        """Yield the rows in the planned types. Raises BadInput."""
        if change := self.changed_column(columns):
            raise BadInput(f"{change}; columns must not change while the job runs", url=self.name, offset=0)
        schema = schema_of(columns)
        with closing(self.fetch(columns, clause)) as chunks:
            for fetched in chunks:
                arrays = []
                for column, convert in zip(columns, fetched.columns, strict=True):
                    try:
                        arrays.append(convert(column.kind))
                    except InexactValueError as error:
                        raise BadInput(self.describe(column, str(error)), url=self.name, offset=0) from None
                yield batch_of(arrays, fetched.rows, schema)


def range_conditions(column: str, bounds: ColumnRange | None, count: int) -> list[str]:
    """Return up to `count` SQL conditions on a column, such that every row matches exactly one.

    The first and last ranges are unbounded, so they also cover infinities and values that are added later. The last
    range includes nulls and NaN, whether a database sorts it after all numbers or finds every comparison false.
    """
    if count <= 1 or bounds is None or bounds.low >= bounds.high:
        return [ALWAYS]

    boundaries = [bounds.to_sql(f"{boundary:f}") for boundary in _boundaries(bounds, count)]
    operand = bounds.operand
    inner_ranges = [f"{operand} > {low} AND {operand} <= {high}" for low, high in pairwise(boundaries)]
    last_range = f"NOT ({operand} <= {boundaries[-1]}) OR {column} IS NULL"
    return [f"{operand} <= {boundaries[0]}", *inner_ranges, last_range]


def schema_of(columns: Sequence[SourceColumn]) -> pa.Schema:
    return pa.schema([(column.name, column.kind) for column in columns])


def sql_string_literal(text: str) -> str:
    escaped = text.replace("'", "''")
    return f"'{escaped}'"


def _is_partitionable(data_type: pa.DataType) -> bool:
    numbers = (pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal)
    return any(test(data_type) for test in (*numbers, pa.types.is_date, pa.types.is_timestamp, pa.types.is_time))


def _boundaries(bounds: ColumnRange, count: int) -> list[Decimal]:
    """Return from 1 to `count - 1` increasing numbers below `bounds.high`, evenly spaced."""
    with localcontext(_ROUNDING) as context:
        step = (bounds.high - bounds.low) / count
        unrounded = [bounds.low + step * number for number in range(1, count)]
        if bounds.is_integral or step >= 1:
            return sorted({boundary.to_integral_value() for boundary in unrounded})
        rounded = [(boundary / _FRACTION_UNIT).to_integral_value() * _FRACTION_UNIT for boundary in unrounded]
        context.prec = _FRACTION_DIGITS
        return sorted(set(map(context.plus, rounded)))
