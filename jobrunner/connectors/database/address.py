"""The names of databases and of their tables, and the errors of their drivers."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal
from urllib.parse import unquote, urlsplit

import msgspec

from jobrunner.data.storage.urls import DATABASE_URL, is_database_url, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra

Kind = Literal["postgresql", "sqlite"]

EXTRAS: dict[Kind, Extra] = {"postgresql": Extra("postgresql", ("psycopg",)), "sqlite": Extra("sqlite", ("sqlite3",))}

_URL_FORMS = "postgresql://USER@HOST:PORT/DATABASE, sqlite:///relative/path or sqlite:////absolute/path"
_WITH_SQLALCHEMY = "a function that connects, such as lambda: sqlalchemy.create_engine(url).raw_connection()"
# The second alternative matches a password with an unescaped slash. The lookahead excludes port numbers.
_USER_PASSWORD = re.compile(r"[^/]*:[^/]*@|[^/@\[]*:(?!\d*[/?,])[^@]*@")
_SECRET_PARAMETER = re.compile(r"[?&]\s*\w*(?:password|passwd|pwd|secret|_key)\s*=", re.IGNORECASE)
_NAME_PART = r'"(?:[^"]|"")+"|[^."][^.]*'
_TABLE = re.compile(rf"(?:(?P<schema>{_NAME_PART})\.)?(?P<name>{_NAME_PART})")
_QUOTED = re.compile(r'"(?:[^"]|"")+"')

# The server silently truncates longer names.
_POSTGRESQL_NAME_BYTES_MAX = 63

_DRIVERS = ("psycopg", "sqlite3")
_UNDEFINED_TABLE = "42P01"
_SQLITE_TRANSIENT = ("SQLITE_BUSY", "SQLITE_LOCKED", "SQLITE_IOERR", "SQLITE_CANTOPEN", "SQLITE_FULL")


class DatabaseAddress(msgspec.Struct, frozen=True):
    """A database. `url` has no password. For SQLite, `path` is the absolute path of the file."""

    kind: Kind
    url: str
    path: str = ""

    def __str__(self) -> str:
        return shown_url(self.url)

    def may_be(self, other: "DatabaseAddress") -> bool:
        """Return whether two addresses may name one database. Hosts are ignored, because a server has many names."""
        return self.path == other.path and urlsplit(self.url).path == urlsplit(other.url).path


def parse_address(text: object) -> DatabaseAddress:
    """Parse a URL. Raises SpecError, whose message never repeats text that may hold a password."""
    if callable(text):
        raise SpecError(
            "database: only read_database takes a function that connects, because a write through it could not be "
            "exactly once; write Parquet and load that, as docs/recipes/warehouse.md shows"
        )
    if not isinstance(text, str):
        raise SpecError(f"database: the URL must be a string, not {type(text).__name__}; use {_URL_FORMS}")

    match = DATABASE_URL.fullmatch(text)
    if match is None:
        if scheme := re.match(r"[\w+:]+://", text):
            raise SpecError(
                f"database: a URL that starts with {scheme[0]} is not supported; use {_URL_FORMS}. To read another "
                f"database, pass {_WITH_SQLALCHEMY}"
            )
        raise SpecError(f"database: the given text is not a URL; use {_URL_FORMS}")

    rest = match["rest"]
    if _USER_PASSWORD.match(rest) or _SECRET_PARAMETER.search(unquote(rest)):
        raise SpecError(
            "database: the URL contains a password, which would be stored with the job; remove it, and set "
            "PGPASSWORD or write ~/.pgpass for the submitter and for every worker"
        )

    if match["scheme"].lower() == "sqlite":
        return _sqlite_address(rest)
    return DatabaseAddress("postgresql", f"postgresql://{rest}")


def packages_of(value: object) -> set[str]:
    """Return the packages that define the class of a value and its bases. A native `_duckdb` counts as `duckdb`."""
    return {cls.__module__.partition(".")[0].lstrip("_") for cls in type(value).__mro__}


def refuse_sqlalchemy(value: object) -> None:
    """Raise SpecError for an engine, connection or session of SQLAlchemy, or for one of their methods."""
    owner = getattr(value, "__self__", value)
    if "sqlalchemy" in packages_of(owner):
        raise SpecError(f"read_database() cannot use SQLAlchemy's {type(owner).__name__}; pass {_WITH_SQLALCHEMY}")


def _sqlite_address(rest: str) -> DatabaseAddress:
    """Parse the part of a URL after "sqlite://". As in SQLAlchemy and pyiceberg, the path follows the third slash."""
    host, _, path = rest.partition("/")
    if host or path in ("", ":memory:") or re.search(r"\?\w+=", path):
        fix = "use sqlite:///relative/path or sqlite:////absolute/path"
        raise SpecError(f"database: {shown_url(f'sqlite://{rest}')} is not a file without options; {fix}")
    path = os.path.realpath(os.path.expanduser(path))
    return DatabaseAddress("sqlite", f"sqlite:///{path}", path)


# --- tables ----------------------------------------------------------------------------------------------------------


def quoted(name: str) -> str:
    """Quote an SQL identifier, for both PostgreSQL and SQLite."""
    escaped = name.replace('"', '""')
    return f'"{escaped}"'


class TableName(msgspec.Struct, frozen=True):
    """The exact name of a table. With an empty `schema`, the database uses its search path."""

    schema: str
    name: str

    @property
    def sql(self) -> str:
        return ".".join(map(quoted, self._parts))

    def __str__(self) -> str:
        """Return text that `parse_table` accepts."""
        if any("." in part or '"' in part for part in self._parts):
            return self.sql
        return ".".join(self._parts)

    @property
    def _parts(self) -> list[str]:
        return [part for part in (self.schema, self.name) if part]


class Relation(msgspec.Struct, frozen=True):
    """A table or query to read: its name in messages, and its SQL in a FROM clause."""

    name: str
    sql: str

    @property
    def is_query(self) -> bool:
        return self.sql.startswith("(")


def parse_table(text: object, kind: Kind) -> TableName:
    """Parse `name` or `schema.name`. Case is kept, and only a part with a dot needs double quotes. Raises SpecError."""
    match = None
    if isinstance(text, str) and "\0" not in text and not is_database_url(text):
        match = _TABLE.fullmatch(text)
    if match is None:
        expected = "NAME or SCHEMA.NAME, with double quotes around a part that has a dot"
        raise SpecError(f"the table must be {expected}, not {shown_url(repr(text))}")
    table = TableName(schema=_unquoted(match["schema"] or ""), name=_unquoted(match["name"]))
    longest_part_bytes = max(len(part.encode(errors="replace")) for part in (table.schema, table.name))
    if kind == "postgresql" and longest_part_bytes > _POSTGRESQL_NAME_BYTES_MAX:
        raise SpecError(f"the table name {text!r} is too long: a name has at most {_POSTGRESQL_NAME_BYTES_MAX} bytes")
    return table


def _unquoted(part: str) -> str:
    if _QUOTED.fullmatch(part):
        return part[1:-1].replace('""', '"')
    return part


# --- errors ----------------------------------------------------------------------------------------------------------


class DatabaseError(SpecError):
    """A database driver's error. The field `is_transient` is true if a retry, possibly on another host, may succeed.

    `is_missing` is true if a table does not exist.
    """


@contextmanager
def database_errors(address: DatabaseAddress, action: str) -> Iterator[None]:
    """Convert the errors of the drivers to a DatabaseError of one line. `action` completes "cannot ..."."""
    try:
        yield
    except Exception as error:
        if type(error).__module__.partition(".")[0] not in _DRIVERS:
            raise
        message = f"cannot {action} in {address}: {_error_reason(error)}"
        is_missing = getattr(error, "sqlstate", "") == _UNDEFINED_TABLE or str(error).startswith("no such table")
        raise DatabaseError(message, is_transient=_is_transient(error), is_missing=is_missing) from error


def _error_reason(error: Exception) -> str:
    diagnostic = getattr(error, "diag", None)
    reason = getattr(diagnostic, "message_primary", None) or str(error)
    reason = " ".join(reason.split())
    if getattr(error, "sqlstate", None) is None and "password" in reason:
        reason += "; set PGPASSWORD or write ~/.pgpass for the submitter and for every worker"
    return reason


def _is_transient(error: Exception) -> bool:
    if type(error).__module__ == "sqlite3":
        return getattr(error, "sqlite_errorname", "").startswith(_SQLITE_TRANSIENT)
    return any(base.__name__ == "OperationalError" for base in type(error).__mro__)
