"""Any database with a Python driver as input: `read_database(connect, ...)`.

`connect` returns a connection of the DB-API (PEP 249), which ADBC implements too. Nothing is known about the dialect,
so names go into standard SQL as the user has written them, and neither columns nor filters are pushed down.
"""

import importlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Protocol

import msgspec
import pyarrow as pa

from jobrunner.connectors.database.address import packages_of, refuse_sqlalchemy
from jobrunner.connectors.database.format import check_sql_options
from jobrunner.connectors.database.read_ahead import read_ahead
from jobrunner.connectors.database.source import ALWAYS, BATCH_BYTES, ColumnRange, range_conditions
from jobrunner.data.columns.conversion import conform_batch
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.inputs import DataSource, InputFormat
from jobrunner.data.formats.options import normalize_column_names
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.read_context import InputSplit, ReadContext, planning_of
from jobrunner.data.formats.source_kinds import QuerySource
from jobrunner.data.formats.values.batches import batch_of_rows
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput, JobrunnerError, SpecError, StorageFailed
from jobrunner.support.spec.plan_values import InputFile

_FIRST_BATCH_ROWS = 16
_BATCH_ROWS_MAX = 8_192
_MESSAGE_CHARS_MAX = 400
_EPOCH = datetime(1970, 1, 1)
_SECOND = timedelta(seconds=1)

# The databases whose ADBC drivers change values, and the URLs that read them exactly. ADBC 1.13 puts PostgreSQL's
# `infinity` in the past, flattens its matrices, and rounds SQLite's floats.
_URLS_INSTEAD_OF_ADBC = {"SQLite": "sqlite:///shop.db", "PostgreSQL": "postgresql://USER@HOST/DATABASE"}

# In Arrow, DuckDB wraps the first around, drops the offset of the second, and gives its internal bytes for the others.
_CHANGED_BY_DUCKDB = re.compile(r"\b(UHUGEINT|TIME WITH TIME ZONE|BIT|BIGNUM|VARINT)(?=$|[\[,)])")

# They have no server with timeouts, so reading ahead would only fill the disk. sqlite3 also refuses a second thread.
_IN_PROCESS_DRIVERS = frozenset({"duckdb", "sqlite3"})

DriverRow = Sequence[object] | Mapping[str, object]


class DriverCursor(Protocol):
    @property
    def description(self) -> Sequence[Sequence[object]] | None: ...
    def fetchmany(self, size: int, /) -> Sequence[DriverRow]: ...


class DriverQuery(msgspec.Struct, InputFormat, frozen=True, kw_only=True):
    """A table or query behind a function that connects. For its options, see `read_database`."""

    connect: Callable[[], object]
    table: str | None
    query: str | None
    partition_on: str | None
    columns: tuple[str, ...]
    schema: pa.Schema | None

    def __post_init__(self) -> None:
        if (self.table is None) == (self.query is None):
            raise SpecError("read_database() needs either table= or query=")
        check_sql_options(self, "table", "query", "partition_on")
        normalize_column_names(self, "columns")

    @property
    def name(self) -> str:
        return "the query" if self.table is None else f"table {self.table}"

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        """Check the statement without reading a row. Return the declared schema, or else the cursor's if it has one."""
        with self._executed(self._select("1 = 0"), error_class=SpecError) as (_, cursor):
            if problem := self._column_problem(cursor):
                raise SpecError(f"input: {problem}")
            if self.schema is None and (reader := _arrow_reader(cursor)) is not None:
                return reader.schema.remove_metadata()
        return self.schema

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        bounds = self._bounds(self.partition_on) if self.partition_on else None
        conditions = range_conditions(f"({self.partition_on})", bounds, context.tasks)
        for number, condition in enumerate(conditions, 1):
            name = self.name if len(conditions) == 1 else f"{self.name}, range {number} of {len(conditions)}"
            yield InputSplit(name, self._select(condition).encode())

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterator[pa.RecordBatch | dict[str, object]]:
        resources = ExitStack()
        # Drivers do not agree on which errors are transient, so the task is retried after any of them.
        connection, cursor = resources.enter_context(self._executed(split.data.decode(), error_class=StorageFailed))
        batches = self._batches(cursor, split)
        with ExitStack() as stack:
            if packages_of(connection) & _IN_PROCESS_DRIVERS:
                stack.enter_context(resources)
            else:
                ahead = read_ahead(batches, resources, connection, planning_of(context).scratch_directory)
                batches = stack.enter_context(closing(ahead))
            for batch in batches:
                yield from batch if isinstance(batch, list) else [batch]

    def _batches(self, cursor: DriverCursor, split: InputSplit) -> Iterator[pa.RecordBatch | list[dict[str, object]]]:
        if problem := self._column_problem(cursor):
            raise BadInput(problem, url=split.name, offset=0)
        try:
            if (reader := _arrow_reader(cursor)) is not None:
                for batch in reader:
                    yield batch if self.schema is None else conform_batch(batch, self.schema)
            else:
                for rows in _row_batches(cursor):
                    yield rows if self.schema is None else batch_of_rows(rows, self.schema)
        except ColumnTypeError as error:
            message = f"{self.name} does not match schema=: {error}"
            raise BadInput(message, url=split.name, offset=0) from None

    def _select(self, condition: str, columns: Sequence[str] = ()) -> str:
        selected = ", ".join(columns or self.columns) or "*"
        if self.query is None:
            return f"SELECT {selected} FROM {self.table} WHERE {condition}"

        # A database may ignore the ORDER BY of a subquery.
        statement = self.query.rstrip("; \t\r\n")
        if selected == "*" and condition == ALWAYS:
            return statement
        # The line break ends any trailing comment. Oracle allows no AS before the alias.
        return f"SELECT {selected} FROM ({statement}\n) jobrunner_source WHERE {condition}"

    def _column_problem(self, cursor: DriverCursor) -> str:
        """Return why the cursor's columns cannot be read, or "". A missing column would otherwise become None."""
        names = _column_names(cursor)
        for name in names:
            if names.count(name) > 1:
                return f"{self.name} has several columns named {name!r}; rename them with AS"
        if self.schema is not None and set(names) != set(self.schema.names):
            return (
                f"{self.name} has the columns {names}, but schema= has {self.schema.names}; select them with columns="
            )
        return ""

    def _bounds(self, column: str) -> ColumnRange | None:
        """Return the range of a column, or None if it is empty or unbounded. Raises SpecError."""
        statement = self._select(ALWAYS, [f"MIN({column}) AS lowest", f"MAX({column}) AS highest"])
        with self._executed(statement, error_class=SpecError) as (_, cursor):
            reader = _arrow_reader(cursor)
            [[row]] = _row_batches(cursor) if reader is None else map(rows_of, filter(len, reader))
        low, high = row.values()

        operand = f"({column})"
        match low, high:
            case None, None:
                return None
            case datetime() as first, datetime() as last:
                epoch = _EPOCH if first.tzinfo is None else _EPOCH.replace(tzinfo=UTC)
                start, end = (Decimal((time - epoch) // _SECOND) for time in (first, last))
                return ColumnRange(operand, start, end, partial(_timestamp_literal, epoch), is_integral=True)
            case date() as first_day, date() as last_day:
                start, end = Decimal(first_day.toordinal()), Decimal(last_day.toordinal())
                return ColumnRange(operand, start, end, _date_literal, is_integral=True)
            case int() | float() | Decimal() as lowest, int() | float() | Decimal() as highest:
                start, end = Decimal(lowest), Decimal(highest)
                if not (start.is_finite() and end.is_finite()):
                    return None
                return ColumnRange(operand, start, end, str, is_integral=isinstance(lowest, int))

        raise SpecError(
            f"partition_on= must be numbers, dates or timestamps, but the driver returns {low!r:.50} to {high!r:.50} "
            f"for {column}; choose another column, or convert it with CAST"
        )

    @contextmanager
    def _executed(self, statement: str, *, error_class: type[JobrunnerError]) -> Iterator[tuple[object, DriverCursor]]:
        """Run a statement on a new connection. Driver errors, also those of the `with` block, become `error_class`."""
        try:
            with _opened(self.connect) as connection, _streamed(connection, statement) as cursor:
                yield connection, cursor
        except JobrunnerError, MemoryError:
            raise
        # Each driver has its own exception classes.
        except Exception as error:
            reason = shown_url(" ".join(str(error).split()))[:_MESSAGE_CHARS_MAX]
            raise error_class(f"database: cannot read {self.name}: {type(error).__name__}: {reason}") from error

    def open_source(self) -> DataSource:
        return _DriverSource(self)


class _DriverSource(QuerySource):
    format: DriverQuery

    def provenance(self, urls: Sequence[str]) -> Provenance:
        sql = self.format.table or self.format.query or ""
        return Provenance(identity=tuple(urls), relations=((None, sql),))


@contextmanager
def _opened(connect: Callable[[], object]) -> Iterator[object]:
    """Yield the driver's own connection, and close it. Raises SpecError for one that is known to change values."""
    connection = returned = connect()
    if hasattr(returned, "driver_connection") and hasattr(returned, "detach"):
        # SQLAlchemy's pool must not get back a connection with unread rows, or share one with a fork.
        connection = returned.driver_connection
        returned.detach()
    else:
        refuse_sqlalchemy(returned)

    if not (hasattr(connection, "cursor") and hasattr(connection, "close")):
        found = type(connection).__name__
        raise SpecError(f"read_database(): the function must return a DB-API or ADBC connection, not {found}")

    try:
        vendor = connection.adbc_get_info().get("vendor_name") if hasattr(connection, "adbc_get_info") else None
        if vendor in _URLS_INSTEAD_OF_ADBC:
            url = _URLS_INSTEAD_OF_ADBC[vendor]
            raise SpecError(f"ADBC's driver for {vendor} changes some values without an error; use a URL such as {url}")
        yield connection
    finally:
        _close_quietly(connection.close)


@contextmanager
def _streamed(connection: Any, statement: str) -> Iterator[DriverCursor]:
    """Run a statement, if possible without loading its whole result into memory, as some drivers' cursors do."""
    packages = packages_of(connection)
    if "duckdb" in packages:
        yield _duckdb_result(connection, statement)
        return

    with ExitStack() as stack:
        if "pymysql" in packages:
            cursor = connection.cursor(importlib.import_module("pymysql.cursors").SSCursor)
            stack.callback(_abandon_result, cursor)
        else:
            # psycopg keeps the rows of a named cursor on the server. Such a cursor needs a transaction.
            is_named = "psycopg" in packages and not connection.autocommit
            cursor = connection.cursor("jobrunner") if is_named else connection.cursor()
            stack.callback(_close_quietly, cursor.close)

        if "psycopg2" in packages:
            _read_bytea_as_bytes(cursor)
        cursor.execute(statement)
        yield cursor


def _duckdb_result(connection: Any, statement: str) -> DriverCursor:
    # The package adds `sql` to the native class. A worker may have imported only the native `connect`.
    importlib.import_module("duckdb")

    # A cursor would be a new session, without the schema, time zone and variables that the user has set.
    relation: DriverCursor = connection.sql(statement)
    for name, data_type, *_ in relation.description or ():
        if changed := _CHANGED_BY_DUCKDB.search(str(data_type)):
            problem = f"DuckDB changes values of the type {changed[0]} when it converts them to Arrow"
            raise SpecError(f"column {name!r}: {problem}; cast it to VARCHAR in query=, or omit it with columns=")
    return relation


def _read_bytea_as_bytes(cursor: object) -> None:
    """Keep psycopg2 from returning memoryviews, which can be neither pickled nor sorted."""
    extensions = importlib.import_module("psycopg2.extensions")
    as_view = importlib.import_module("psycopg2").BINARY

    def as_bytes(text: str | None, cursor: object) -> bytes | None:
        return None if text is None else bytes(as_view(text, cursor))

    scalar = extensions.new_type(as_view.values, "BYTEA", as_bytes)
    extensions.register_type(scalar, cursor)
    extensions.register_type(extensions.new_array_type(extensions.BINARYARRAY.values, "BYTEA[]", scalar), cursor)


def _abandon_result(cursor: object) -> None:
    """Keep PyMySQL from reading all remaining rows, as it would when the cursor is closed or collected."""
    if (result := getattr(cursor, "_result", None)) is not None:
        result.unbuffered_active = False


def _close_quietly(close: Callable[[], object]) -> None:
    # A connection that is lost cannot be closed, and the loss is the error to report.
    with suppress(Exception):
        close()


def _column_names(cursor: DriverCursor) -> list[str]:
    return [str(column[0]) for column in cursor.description or ()]


def _arrow_reader(cursor: DriverCursor) -> pa.RecordBatchReader | None:
    """Return the rows as a stream of Arrow batches, if the cursor offers DuckDB's or ADBC's method for that."""
    if hasattr(cursor, "to_arrow_reader"):
        return cursor.to_arrow_reader(_BATCH_ROWS_MAX)
    if hasattr(cursor, "fetch_record_batch"):
        return cursor.fetch_record_batch()
    return None


def _row_batches(cursor: DriverCursor) -> Iterator[list[dict[str, object]]]:
    """Yield lists of rows. They grow until their text and bytes reach about BATCH_BYTES."""
    names = _column_names(cursor)
    count = _FIRST_BATCH_ROWS
    while fetched := cursor.fetchmany(count):
        rows = [dict(row if isinstance(row, Mapping) else zip(names, row, strict=True)) for row in fetched]

        sample = rows[-_FIRST_BATCH_ROWS:]
        sample_bytes = sum(len(value) for row in sample for value in row.values() if isinstance(value, str | bytes))
        fitting_rows = BATCH_BYTES * len(sample) // max(1, sample_bytes)
        count = max(1, min(2 * count, fitting_rows, _BATCH_ROWS_MAX))
        yield rows


def _timestamp_literal(epoch: datetime, seconds: str) -> str:
    type_name = "TIMESTAMP" if epoch.tzinfo is None else "TIMESTAMP WITH TIME ZONE"
    return f"{type_name} '{epoch + int(seconds) * _SECOND}'"


def _date_literal(ordinal: str) -> str:
    return f"DATE '{date.fromordinal(int(ordinal))}'"
