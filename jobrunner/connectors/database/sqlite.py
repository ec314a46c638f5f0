"""Connections to SQLite files."""

import os
import sqlite3
from typing import Literal
from urllib.parse import quote

from jobrunner.connectors.database.address import DatabaseAddress, DatabaseError
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.permissions import make_sqlite_file

_BUSY_TIMEOUT_S = 60


def connect(address: DatabaseAddress, *, mode: Literal["ro", "rw", "rwc"]) -> sqlite3.Connection:
    """Return a connection in autocommit mode. Only "rwc" creates the file. Raises DatabaseError, sqlite3's errors."""
    refresh(address.path)
    if mode == "rwc":
        make_sqlite_file(address.path)
    elif not os.path.exists(address.path):
        hint = "an absolute path takes four slashes, as in sqlite:////data/shop.db, and every worker must see the file"
        raise DatabaseError(
            f"the SQLite database {address.path} does not exist; {hint}", is_transient=True, is_missing=True
        )
    uri = f"file:{quote(os.fsencode(address.path))}?mode={mode}"
    return sqlite3.connect(uri, uri=True, timeout=_BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
