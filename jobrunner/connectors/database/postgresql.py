"""Connections to PostgreSQL. libpq finds the password, in PGPASSWORD or in ~/.pgpass."""

import os

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import TupleRow

from jobrunner.connectors.database.address import DatabaseAddress

Connection = psycopg.Connection[TupleRow]

_CONNECT_TIMEOUT_S = 30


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
