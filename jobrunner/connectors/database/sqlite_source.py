"""Reading from SQLite: its types, and its SQL for ranges and filters.

SQLite can store an integer, a float, text or bytes in any column, whatever its declared type. The declared type is
therefore only the first candidate for a column's Arrow type. The types of those four storage classes come next.
"""

import re
import sqlite3
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import date
from decimal import Decimal
from functools import partial
from operator import length_hint

import pyarrow as pa

from jobrunner.connectors.database.address import DatabaseAddress, Relation
from jobrunner.connectors.database.source import (
    BATCH_BYTES,
    BATCH_ROWS,
    SAMPLE_ROWS,
    ColumnRange,
    DatabaseSource,
    FetchedRows,
    InexactValueError,
    SourceColumn,
    sql_string_literal,
)
from jobrunner.connectors.database.sqlite import connect
from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.conversion import first_failure
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError, decimal_with
from jobrunner.data.formats.values import text_types

_STORAGE_TYPES = (pa.string(), pa.int64(), pa.float64(), pa.binary())
_TIMESTAMP_TYPES = [pa.timestamp("us"), pa.timestamp("us", "UTC")]
# The candidate Arrow types, keyed by the first word of the declared type.
_TYPES_BY_NAME = {
    "BOOL": [pa.bool_()],
    "BOOLEAN": [pa.bool_()],
    "DATE": [pa.date32()],
    "TIME": [pa.time64("us")],
    "DATETIME": _TIMESTAMP_TYPES,
    "TIMESTAMP": _TIMESTAMP_TYPES,
    "TIMESTAMPTZ": _TIMESTAMP_TYPES[::-1],
    "INTERVAL": [pa.duration("us")],
    "UUID": [pa.uuid()],
    "JSON": [pa.json_()],
}
# SQLite's rules for the affinity of a column, in their order: https://sqlite.org/datatype3.html
_AFFINITIES = (
    ("INT", pa.int64()),
    ("CHAR|CLOB|TEXT", pa.string()),
    ("BLOB", pa.binary()),
    ("REAL|FLOA|DOUB", pa.float64()),
)
_DECIMAL = re.compile(r"(DECIMAL|NUMERIC)[A-Z_ ]*\(\s*(?P<precision>\d+)\s*(,\s*(?P<scale>\d+)\s*)?\)")

# A view adds such a suffix to duplicate column names.
_RENAMED_COLUMN = re.compile(r"(?P<name>.*):\d+", re.DOTALL)

_INT64_RANGE = range(-(1 << 63), 1 << 63)
_VALUE_BYTES = 32  # The memory overhead of a Python value, excluding its content.

# SQLite would compare a bare number with a TEXT column as text.
_AS_NUMBER_SQL = "CAST({} AS NUMERIC)"

_CONVERSION_ERRORS = (ColumnTypeError, text_types.TextParseError, pa.ArrowInvalid)


@contextmanager
def open_source(address: DatabaseAddress, relation: Relation) -> Iterator[DatabaseSource]:
    with closing(connect(address, mode="ro")) as connection:
        connection.execute("BEGIN")
        yield _SqliteSource(relation, connection)


class _SqliteSource(DatabaseSource):
    connection: sqlite3.Connection

    def declared_types(self) -> list[tuple[str, str]]:
        """Read the types from a temporary view, because the driver hides the declared types of a query."""
        self.connection.execute(f"CREATE TEMP VIEW IF NOT EXISTS jobrunner_source AS SELECT * FROM {self.sql}")
        columns = self.connection.execute("SELECT name, type FROM pragma_table_info('jobrunner_source')").fetchall()
        names = {name for name, _ in columns}
        declared = []
        for name, kind in columns:
            renamed = _RENAMED_COLUMN.fullmatch(name)
            if renamed and renamed["name"] in names and self.relation.is_query:
                name = renamed["name"]
            declared.append((name, kind.upper()))
        return declared

    def candidates(self, declared: str) -> Sequence[pa.DataType]:
        first_word = re.split(r"\W", declared)[0]
        kinds = [*_decimal_type(declared), *_TYPES_BY_NAME.get(first_word, []), *_affinity(declared), *_STORAGE_TYPES]
        # SQLite stores 2.0 as an integer, and the next value may be 2.5.
        if first_word in ("DECIMAL", "NUMERIC"):
            kinds.insert(len(_decimal_type(declared)), pa.float64())
        return list(dict.fromkeys(kinds))

    def fetch(self, columns: Sequence[SourceColumn], clause: str) -> Generator[FetchedRows, None, None]:
        selected = ", ".join(column.sql for column in columns) or "NULL"
        row_bytes = _VALUE_BYTES * len(columns)
        rows = []
        size = 0
        for row in self.connection.execute(f"SELECT {selected} FROM {self.sql} {clause}"):
            rows.append(row)
            size += sum(map(length_hint, row), row_bytes)
            if size >= BATCH_BYTES or len(rows) == BATCH_ROWS:
                yield _fetched_rows(rows, len(columns))
                rows = []
                size = 0
        if rows:
            yield _fetched_rows(rows, len(columns))

    def sample(self, columns: Sequence[SourceColumn]) -> Iterator[FetchedRows]:
        """Yield the first rows. If an untyped column is null in all of them, also yield rows in which it is not."""
        # In a view, newer versions of SQLite report an untyped column as BLOB.
        all_null_columns = {number for number, column in enumerate(columns) if column.declared in ("", "BLOB")}
        for fetched in super().sample(columns):
            all_null_columns = {number for number in all_null_columns if _is_all_null(fetched, number)}
            yield fetched
        for number in sorted(all_null_columns):
            yield from self.fetch(columns, f"WHERE {columns[number].sql} IS NOT NULL LIMIT {SAMPLE_ROWS}")

    def column_range(self, column: SourceColumn) -> ColumnRange | None:
        kind = column.kind
        operand = column.sql
        is_time = pa.types.is_temporal(kind)
        # Text does not sort numerically.
        if not is_time and _affinity(column.declared) == [pa.string()]:
            operand = f"CAST({operand} AS REAL)"

        # SQL templates from a value to a number and back. For times, the number is in seconds.
        to_number = "{}"
        to_sql = _AS_NUMBER_SQL
        # 9e999 is infinity. Text sorts above it.
        is_comparable_sql = f"{operand} > -9e999 AND {operand} < 9e999"
        if is_time:
            to_number = "strftime('%s', substr({}, 1, 19))"
            to_sql = "datetime({}, 'unixepoch')"
            is_comparable_sql = f"{operand} >= ''"  # Excludes numbers, which sort before all text.
        if pa.types.is_time(kind):
            to_number = "strftime('%s', substr({}, 1, 8))"
            to_sql = "time({}, 'unixepoch')"

        bounds = [to_number.format(f"{end}({operand})") for end in ("min", "max")]
        query = f"SELECT {', '.join(bounds)} FROM {self.sql} WHERE {is_comparable_sql}"
        ((low, high),) = self.connection.execute(query).fetchall()
        if low is None or high is None:
            return None

        is_integral = is_time or pa.types.is_integer(kind)
        return ColumnRange(operand, low=Decimal(low), high=Decimal(high), to_sql=to_sql.format, is_integral=is_integral)

    def comparison(self, column: SourceColumn, operator: str, values: Sequence[object]) -> str | None:
        # Only equality is safe: a collation may sort in any order, but identical strings are always equal.
        if column.kind == pa.string() and operator not in ("=", "IN"):
            return None
        literals = [_sql_literal(column, value) for value in values]
        if None in literals:
            return None
        return f"{column.sql} {operator} ({', '.join(map(str, literals))})"


def _sql_literal(column: SourceColumn, value: object) -> str | None:
    """Return an SQL literal for a value, or None unless SQLite can compare it exactly with the column.

    Floats are excluded because SQLite may round them when parsing, and timestamps because their stored format varies.
    """
    kind = column.kind
    is_text_column = _affinity(column.declared) == [pa.string()]
    if type(value) is str and kind == pa.string() and is_text_column and value.isprintable():
        return sql_string_literal(value)
    if type(value) is date and kind == pa.date32():
        return sql_string_literal(value.isoformat())
    if type(value) is bool and kind == pa.bool_():
        return _AS_NUMBER_SQL.format(int(value))
    if type(value) is int and kind in (pa.int64(), pa.float64()) and value in _INT64_RANGE:
        return _AS_NUMBER_SQL.format(value)
    return None


# --- types -----------------------------------------------------------------------------------------------------------


def _affinity(declared: str) -> list[pa.DataType]:
    """Return the type of a column's affinity as a list, which is empty for the affinity NUMERIC."""
    return [kind for pattern, kind in _AFFINITIES if re.search(pattern, declared)][:1]


def _decimal_type(declared: str) -> list[pa.DataType]:
    match = _DECIMAL.fullmatch(declared)
    if match is None:
        return []
    precision = int(match["precision"])
    scale = int(match["scale"] or 0)
    if precision >= max(scale, 1) and (decimal := decimal_with(precision, scale)):
        return [decimal]
    return []


def _fetched_rows(rows: list[tuple[object, ...]], count: int) -> FetchedRows:
    columns = list(zip(*rows, strict=True))[:count]
    return FetchedRows(len(rows), [partial(_convert, values) for values in columns])


def _is_all_null(fetched: FetchedRows, column: int) -> bool:
    try:
        # Convert the column to the type null, which only nulls fit.
        fetched.columns[column](pa.null())
    except InexactValueError:
        return False
    return True


def _convert(values: Sequence[object], data_type: pa.DataType) -> pa.Array:
    """Convert values to a column. Raises InexactValueError, which names the first value that does not fit."""
    try:
        return _exact_column(values, data_type)
    except _CONVERSION_ERRORS:
        row = first_failure(len(values), lambda start, end: _exact_column(values[start:end], data_type))
    raise InexactValueError(
        f"holds {values[row]!r:.100}, which does not fit {data_type}; read it in a query with CAST(column AS TEXT)"
    )


def _exact_column(values: Sequence[object], data_type: pa.DataType) -> pa.Array:
    """Convert values to a column without changing any. Raises one of _CONVERSION_ERRORS."""
    classes = set(map(type, values)) - {type(None)}
    if not classes:
        return pa.nulls(len(values), data_type)
    if not classes <= _classes_of(data_type):
        raise ColumnTypeError("a value has another class")

    if data_type in _STORAGE_TYPES:
        return column_of(values, data_type)
    if pa.types.is_duration(data_type):
        return column_of(values, pa.int64()).cast(data_type)
    if pa.types.is_boolean(data_type):
        if not set(values) <= {0, 1, None}:
            raise ColumnTypeError("a value is neither 0 nor 1")
        return column_of(values, pa.int64()).cast(data_type)

    strings = text_column([None if value is None else str(value) for value in values])
    if data_type == pa.json_():
        return pa.ExtensionArray.from_storage(data_type, strings)

    # A plain cast rejects surrounding spaces, which would break SQL comparisons.
    if pa.types.is_date(data_type):
        return strings.cast(data_type)

    parsed = text_types.parse_texts(strings, data_type)
    if parsed.null_count > strings.null_count:
        raise ColumnTypeError("a text is empty")
    return parsed


def _classes_of(data_type: pa.DataType) -> set[type]:
    """Return the Python classes that sqlite3 may return for the values of an Arrow type."""
    if pa.types.is_null(data_type):
        return set()
    if pa.types.is_decimal(data_type) or data_type == pa.json_():
        return {int, float, str}
    if data_type == pa.float64():
        return {int, float}
    if data_type in (pa.int64(), pa.bool_(), pa.duration("us")):
        return {int}
    if data_type == pa.binary():
        return {bytes}
    return {str}
