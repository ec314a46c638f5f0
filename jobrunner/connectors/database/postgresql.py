"""Connections to PostgreSQL. libpq finds the password, in PGPASSWORD or in ~/.pgpass."""

import os
from urllib.parse import quote

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import TupleRow

from jobrunner.connectors.database.address import DatabaseAddress, TableName

Connection = psycopg.Connection[TupleRow]

_CONNECT_TIMEOUT_S = 30

# The schema that the table name $1 resolves to, or else the one in which the table would be created.
SCHEMA_OF_TABLE = """
SELECT coalesce(
    (SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE pg_class.oid = to_regclass($1)),
    current_schema())"""


def locate(address: DatabaseAddress, table: TableName) -> tuple[str, TableName]:
    """Return a database's URL and a table's name, with all defaults resolved. Raises psycopg's errors."""
    with connect(address) as connection:
        [(schema,)] = psycopg.RawCursor(connection).execute(SCHEMA_OF_TABLE, [table.sql]).fetchall()
        host = connection.info.host
        if host.startswith(("/", "@")):  # A Unix socket.
            host = "localhost"
        elif ":" in host:
            host = f"[{host}]"
        url = f"postgresql://{host}:{connection.info.port}/{quote(connection.info.dbname, safe='')}"
    return url, TableName(table.schema or schema or "", table.name)


def connect(address: DatabaseAddress) -> Connection:
    """Return a connection in autocommit mode, whose text is UTF-8. Raises psycopg's errors."""
    user_timeout = conninfo_to_dict(address.url).get("connect_timeout") or os.environ.get("PGCONNECT_TIMEOUT")
    return psycopg.connect(
        address.url,
        autocommit=True,
        # A pool such as PgBouncer may give each transaction another session.
        prepare_threshold=None,
        client_encoding="UTF8",
        connect_timeout=user_timeout or _CONNECT_TIMEOUT_S,
        fallback_application_name="jobrunner",
    )
