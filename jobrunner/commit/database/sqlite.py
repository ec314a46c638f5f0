"""SQLite's sessions and staging. A transaction locks the whole file, and only the end of its process breaks that."""

import contextlib
import errno
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import msgspec

from jobrunner.commit.database.session import CREATE_JOBS, JOBS, DatabaseSession, Send, definition, names
from jobrunner.commit.directory.disk import PosixDisk, WritableFile
from jobrunner.data.formats.database import sqlite
from jobrunner.data.formats.database.address import DatabaseAddress, TableName
from jobrunner.data.formats.database.writing.parts import RowBlock, TargetColumn
from jobrunner.data.storage.filesystem import is_directory
from jobrunner.support.errors import SpecError
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import JobId

_CHUNK_BYTES = 1 << 20
_INFIX = "-jobrunner-"
_KIND = "SELECT type FROM sqlite_master WHERE name = $1 COLLATE NOCASE AND type IN ('table', 'view')"
_CASCADING = """
SELECT other.name FROM sqlite_master AS other, pragma_foreign_key_list(other.name) AS key
WHERE other.type = 'table' AND key."table" = $1 COLLATE NOCASE AND other.name <> $1 COLLATE NOCASE
    AND key.on_delete NOT IN ('NO ACTION', 'RESTRICT')"""


class SqliteSession(DatabaseSession):
    def __init__(self, address: DatabaseAddress, table: TableName, *, wait_s: float, may_create: bool) -> None:
        super().__init__(table)
        self._address = address
        self._connection = sqlite.connect(address, mode="rwc" if may_create else "rw")
        self._connection.execute(f"PRAGMA busy_timeout = {round(wait_s * 1000)}")
        self._connection.execute("PRAGMA foreign_keys = ON")

    def close(self) -> None:
        self._connection.close()

    def execute(self, template: str, *values: object) -> list[tuple[Any, ...]]:
        return self._connection.execute(self.statement(template.replace("$", "?")), values).fetchall()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        self.execute("BEGIN EXCLUSIVE")  # Waits for readers now, instead of after all the work.
        with self._connection:
            self.execute("PRAGMA defer_foreign_keys = ON")
            yield

    def staged_jobs(self) -> set[str]:
        directory, prefix = os.path.split(self._address.path + _INFIX)
        return {name.removeprefix(prefix) for name in os.listdir(directory) if name.startswith(prefix)}

    def staging(self, job: JobId) -> "DirectoryStaging":
        return DirectoryStaging(self._address, job)

    def schemas_with_jobs(self) -> list[str]:
        return ["" for _ in self.execute(_KIND, JOBS)]

    def create_jobs(self) -> None:
        self.execute(CREATE_JOBS.replace("table_name text", "table_name text COLLATE NOCASE"))  # As for its tables.

    def columns(self) -> tuple[TargetColumn, ...] | None:
        query = 'SELECT name, type, hidden, "notnull" AND dflt_value IS NULL AND NOT pk FROM pragma_table_xinfo($1)'
        columns = []
        for name, type, hidden, needs_value in self.execute(query, self.table.name):
            columns.append(
                TargetColumn(name, type, is_generated=bool(hidden), is_required=bool(needs_value and not hidden))
            )
        return tuple(columns) or None

    def check_writable(self, *, deletes: bool) -> None:
        if self.execute(_KIND, self.table.name) == [("view",)]:
            raise SpecError(f"{self.table} is a view; name a table")
        if deletes and (others := self.execute(_CASCADING, self.table.name)):
            raise self.cascade_error(others[0][0])

    def check_replication(self) -> None:
        pass

    def lock(self, *, excludes_writers: bool) -> tuple[TargetColumn, ...] | None:
        return self.columns()  # The transaction has locked the whole file.

    def create(self, columns: Sequence[TargetColumn]) -> None:
        self._connection.execute(f"CREATE TABLE {self.table.sql} ({definition(columns)})")

    def insert(self, columns: Sequence[TargetColumn], blocks: Iterable[RowBlock]) -> None:
        statement = f"INSERT INTO {self.table.sql} ({names(columns)}) VALUES ({', '.join('?' * len(columns))})"
        for block in blocks:
            self._connection.executemany(statement, zip(*msgspec.msgpack.decode(block.data), strict=True))
            failpoint("database.publish.inserting")


class DirectoryStaging:
    """A directory next to the database, with a file for each part."""

    def __init__(self, address: DatabaseAddress, job: JobId) -> None:
        self.place = address.path + _INFIX + job

    def create(self) -> None:
        with contextlib.suppress(FileExistsError):
            os.mkdir(self.place)

    def exists(self) -> bool:
        return is_directory(self.place)

    def open_new(self, token: int, send: Send) -> WritableFile:
        return cast(WritableFile, send(lambda: PosixDisk().open_new(f"{self.place}/{token}")))

    def size(self, token: int) -> int:
        return os.path.getsize(f"{self.place}/{token}")

    def sizes(self) -> dict[int, int]:
        sizes = {}
        for name in filter(str.isdecimal, os.listdir(self.place)):
            with contextlib.suppress(FileNotFoundError):  # A losing attempt has deleted it.
                sizes[int(name)] = os.path.getsize(f"{self.place}/{name}")
        return sizes

    def chunks(self, token: int) -> Iterator[bytes]:
        with open(f"{self.place}/{token}", "rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk

    def delete(self, token: int) -> None:
        os.unlink(f"{self.place}/{token}")

    def drop(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self.place)
        if self.exists():
            raise OSError(errno.EAGAIN, "an attempt has changed the directory", self.place)
