"""SQLite's sessions and staging area. A transaction locks the whole file, and no other process can break that lock."""

import contextlib
import errno
import os
import re
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, cast

import msgspec

from jobrunner.commit.directory.disk import PosixDisk, WritableFile
from jobrunner.connectors.database import sqlite
from jobrunner.connectors.database.address import DatabaseAddress, TableName, quoted
from jobrunner.connectors.database.commit.session import (
    CREATE_JOBS,
    JOBS,
    MISSING_ROWS,
    RESERVED_PREFIX,
    DatabaseSession,
    MergeSteps,
    Send,
    column_list,
    table_definition,
)
from jobrunner.connectors.database.writing.parts import DatabaseTarget, RowBlock, TargetColumn
from jobrunner.data.storage.client_cache import refreshing_once
from jobrunner.data.storage.filesystem import is_directory, stat_input
from jobrunner.data.storage.permissions import make_working_directory
from jobrunner.support.errors import SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId

_VERSION_MIN = (3, 35)  # It added RETURNING.
_CHUNK_BYTES = 1 << 20
_STAGING_INFIX = "-jobrunner-"
# The text forms in which jobrunner writes UUIDs and times.
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TIME = re.compile(r"\d{4}-\d\d-\d\d|(\d{4}-\d\d-\d\d )?\d\d:\d\d:\d\d(\.\d+)?(\+00:00)?")
_RELATION_TYPE = "SELECT type FROM sqlite_master WHERE name = $1 COLLATE NOCASE AND type IN ('table', 'view')"
_CASCADING_TABLES = """
SELECT other.name FROM sqlite_master AS other, pragma_foreign_key_list(other.name) AS key
WHERE other.type = 'table' AND key."table" = $1 COLLATE NOCASE AND other.name <> $1 COLLATE NOCASE
    AND key.on_delete NOT IN ('NO ACTION', 'RESTRICT')"""
_SELF_CASCADING = """
SELECT 1 FROM pragma_foreign_key_list($1) WHERE "table" = $1 COLLATE NOCASE AND on_delete = 'CASCADE'"""


def check_sqlite_version() -> None:
    """Raise SpecError if this Python's SQLite cannot run the statements of a commit."""
    if sqlite3.sqlite_version_info < _VERSION_MIN:
        needed = ".".join(map(str, _VERSION_MIN))
        raise SpecError(
            f"writing to SQLite needs version {needed} or later, but this Python has {sqlite3.sqlite_version}; "
            "use a Python with a newer SQLite on the submitter and on all workers"
        )


class SqliteSession(DatabaseSession):
    temporary_table = TableName("temp", f"{RESERVED_PREFIX}rows")
    row_id = "_rowid_"
    parameter_mark = "?"
    binary_collation = "BINARY"

    def __init__(self, address: DatabaseAddress, table: TableName, *, wait_s: float, may_create: bool) -> None:
        super().__init__(table)
        self._address = address
        self._connection = sqlite.connect(address, mode="rwc" if may_create else "rw")
        self._connection.execute(f"PRAGMA busy_timeout = {round(wait_s * 1000)}")
        # SQLite commits by deleting its journal, and only this level makes that deletion durable.
        self._connection.execute("PRAGMA synchronous = EXTRA")
        self._connection.execute("PRAGMA foreign_keys = ON")
        self._connection.create_collation("jobrunner_decimal", _compare_decimals)
        self._connection.create_function("jobrunner_time", 1, _sortable_time, deterministic=True)
        self._connection.text_factory = lambda data: data.decode(errors="backslashreplace")  # A key may be bytes.

    def close(self) -> None:
        self._connection.close()

    def execute(self, template: str, *values: object) -> list[tuple[Any, ...]]:
        return self.run(self.expand_template(template.replace("$", "?")), *values)

    def run(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        return self._connection.execute(statement, values).fetchall()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        # Wait for readers now, instead of after all the work.
        self.execute("BEGIN EXCLUSIVE")
        with self._connection:
            self.execute("PRAGMA defer_foreign_keys = ON")
            yield

    def staged_jobs(self) -> set[str]:
        directory, prefix = os.path.split(self._address.path + _STAGING_INFIX)
        return {name.removeprefix(prefix) for name in os.listdir(directory) if name.startswith(prefix)}

    def staging(self, job: JobId) -> "DirectoryStaging":
        return DirectoryStaging(self._address, job)

    def schemas_with_jobs(self) -> list[str]:
        # SQLite has one schema, which we call "".
        return ["" for _ in self.execute(_RELATION_TYPE, JOBS)]

    def create_jobs_table(self) -> None:
        # Table names are case-insensitive in SQLite.
        self.execute(CREATE_JOBS.replace("table_name text", "table_name text COLLATE NOCASE"))

    def columns(self) -> tuple[TargetColumn, ...] | None:
        query = 'SELECT name, type, hidden, "notnull" AND dflt_value IS NULL AND NOT pk FROM pragma_table_xinfo($1)'
        columns = []
        for name, type, hidden, needs_value in self.execute(query, self.table.name):
            columns.append(
                TargetColumn(name, type, is_generated=bool(hidden), is_required=bool(needs_value and not hidden))
            )
        return tuple(columns) or None

    def check_writable(self, target: DatabaseTarget) -> None:
        is_overwrite = target.mode == "overwrite"
        if self.execute(_RELATION_TYPE, self.table.name) == [("view",)]:
            raise SpecError(f"{self.table} is a view; name a table")
        if is_overwrite and (dependents := self.execute(_CASCADING_TABLES, self.table.name)):
            raise self.cascade_error(dependents[0][0])

    def check_replication(self) -> None:
        # SQLite has no replication.
        pass

    def lock(self, *, excludes_writers: bool) -> tuple[TargetColumn, ...] | None:
        # The transaction has locked the whole file.
        return self.columns()

    def create(self, columns: Sequence[TargetColumn], *, key: Sequence[str]) -> None:
        self._connection.execute(f"CREATE TABLE {self.table.sql} ({table_definition(columns, key)})")

    def insert(self, table: TableName, columns: Sequence[TargetColumn], blocks: Iterable[RowBlock]) -> None:
        statement = f"INSERT INTO {table.sql} ({column_list(columns)}) VALUES ({', '.join('?' * len(columns))})"
        for block in blocks:
            self._connection.executemany(statement, zip(*msgspec.msgpack.decode(block.data), strict=True))
            failpoint("database.publish.inserting")

    def unique_indexes(self) -> list[dict[str, str]]:
        indexes = []
        table = self.table.name
        for (index,) in self.execute('SELECT name FROM pragma_index_list($1) WHERE "unique" AND NOT partial', table):
            key = self.execute("SELECT coalesce(name, ''), coll FROM pragma_index_xinfo($1) WHERE key", index)
            indexes.append({name: f"{quoted(name)} COLLATE {quoted(collation)}" for name, collation in key})
        # A rowid key has no index.
        primary = self.execute("SELECT name FROM pragma_table_info($1) WHERE pk", table)
        return [*indexes, {name: quoted(name) for (name,) in primary}]

    def deletion_sql(self, keys: Sequence[str], condition: str) -> str:
        table = self.table.sql
        return f"""
            DELETE FROM {table} WHERE ({", ".join(keys)}) IN (
                SELECT {", ".join(f"given.{term}" for term in keys)}
                FROM {self.temporary_table.sql} AS given, {table} AS stored WHERE {condition})"""

    def sort_term(self, value: str, column: TargetColumn) -> str:
        if column.type.upper().startswith("DECIMAL TEXT"):
            return f"{value} COLLATE jobrunner_decimal"
        return f"{self.canonical_term(value, column)} COLLATE BINARY"

    def canonical_term(self, value: str, column: TargetColumn) -> str:
        """Return SQL that normalizes UUIDs and times. They are detected from the new rows, as the type may be TEXT."""
        name = quoted(column.name)
        [(example,)] = self.run(f"SELECT max({name}) FROM {self.temporary_table.sql}")
        if _UUID.fullmatch(str(example)):
            return f"lower(iif(typeof({value}) = 'blob', hex({value}), replace({value}, '-', '')))"
        if not (_TIME.fullmatch(str(example)) or column.type.upper().startswith(("TIMESTAMP", "DATETIME"))):
            return value
        select_is_number = f"SELECT DISTINCT CAST({name} AS NUMERIC) = {name} FROM "
        type_queries = (
            f"{select_is_number}{table.sql} WHERE {name} NOT IN (0, '')" for table in (self.table, self.temporary_table)
        )
        # A numeric time may be in seconds, milliseconds or days.
        if len(self.run(" UNION ".join(type_queries))) > 1:
            raise SpecError(f"{column.name!r} would have times as both numbers and text; convert them to one spelling")
        return f"jobrunner_time({value})"

    def differs_sql(self, left: Sequence[str], right: Sequence[str]) -> str:
        exact = [f"{value} COLLATE BINARY" for value in left]
        return f"(({', '.join(exact)}) IS NOT ({', '.join(right)}))"

    def run_merge(self, statements: MergeSteps[str], *, missing: str) -> MergeSteps[int]:
        self.run(f"CREATE TEMP VIEW {MISSING_ROWS} AS {missing}")
        order = list(statements)
        # Move child rows before their old parent is deleted.
        if self.execute(_SELF_CASCADING, self.table.name):
            order = [statements.update, statements.delete, statements.insert]
        counts = {statement: self._connection.execute(statement).rowcount for statement in order if statement}
        self.run(f"DROP VIEW {MISSING_ROWS}")
        return MergeSteps(*(counts.get(statement, 0) for statement in statements))


def _compare_decimals(left: str, right: str) -> int:
    return int(Decimal(left).compare(Decimal(right)))


def _sortable_time(value: Any) -> Any:
    """Normalize an ISO 8601 time to UTC, since other programs may write a "T" separator or an offset."""
    with contextlib.suppress(TypeError, ValueError):
        is_time_of_day = value[2:3] == ":"
        time = datetime.fromisoformat(f"2000-01-01 {value}" if is_time_of_day else value)
        return time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC).isoformat(timespec="microseconds")
    return value


class DirectoryStaging:
    """A directory next to the database, with a file for each attempt's output, named after its fencing token."""

    def __init__(self, address: DatabaseAddress, job: JobId) -> None:
        self.location = address.path + _STAGING_INFIX + job
        self._database = address.path

    def create(self) -> None:
        make_working_directory(self.location, self._database)

    def exists(self) -> bool:
        return is_directory(self.location)

    def open_new(self, token: int, send: Send) -> WritableFile:
        """Create an attempt's staged file. `send` runs a request with retries."""
        return cast(WritableFile, send(lambda: PosixDisk().open_new(f"{self.location}/{token}")))

    def size(self, token: int) -> int:
        return stat_input(f"{self.location}/{token}").bytes

    @refreshing_once()
    def sizes(self) -> dict[int, int]:
        sizes = {}
        for name in filter(str.isdecimal, os.listdir(self.location)):
            # A losing attempt has deleted it.
            with contextlib.suppress(FileNotFoundError):
                sizes[int(name)] = self.size(int(name))
        return sizes

    def chunks(self, token: int) -> Iterator[bytes]:
        with open(f"{self.location}/{token}", "rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk

    def delete(self, token: int) -> None:
        os.unlink(f"{self.location}/{token}")

    def drop(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self.location)
        if self.exists():
            raise OSError(errno.EAGAIN, "an attempt has changed the directory", self.location)
