"""Protection against untrusted pyiceberg properties, from files that other users may have written.

The properties of a catalog or a table can name modules, which pyiceberg imports. A catalog server can set them too.
"""

import contextlib
import os
import sqlite3
from collections import deque
from collections.abc import Mapping
from pathlib import Path

from pyiceberg.catalog import Catalog
from pyiceberg.io import FileIO
from pyiceberg.utils.config import PYICEBERG_HOME, PYICEBERG_YML, Config

from jobrunner.connectors.iceberg.file_io import StorageFileIO
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.lakehouse.format.table import TableAddress
from jobrunner.support.errors import SpecError
from jobrunner.support.system.ownership import other_writers

# They only locate a catalog, and cannot load code.
_LOCATION_PROPERTIES = ("name", "type", "uri", "warehouse")

_LOCATION_PROVIDER = "write.py-location-provider.impl"
_TRUSTED_CATALOGS_MAX = 64

_trusted_catalogs: deque[dict[str, str]] = deque(maxlen=_TRUSTED_CATALOGS_MAX)  # The catalogs that the user named.


def trust(properties: dict[str, str]) -> dict[str, str]:
    """Mark a user-specified catalog as trusted, so that it is also accepted if a file in a table names it."""
    if properties not in _trusted_catalogs:
        _trusted_catalogs.append(properties)
    return properties


def trusted_config() -> Config:
    """Return pyiceberg's configuration. Raises SpecError if it is another user's file in the working directory."""
    homes = filter(None, (os.environ.get(PYICEBERG_HOME), os.path.expanduser("~")))
    has_home_config = any(os.path.isfile(os.path.join(home, PYICEBERG_YML)) for home in homes)
    if not has_home_config and (reason := other_writers(os.path.abspath(PYICEBERG_YML))):
        raise SpecError(f"catalog: {reason}, and pyiceberg would load settings from it: work in another directory")
    return Config()


def trusted_catalog(address: TableAddress, record_url: str) -> dict[str, str]:
    """Return the safe properties of the catalog that the file `record_url` names. Raises SpecError if untrusted."""
    if address.catalog in _trusted_catalogs:
        return address.catalog
    properties = {key: value for key, value in address.catalog.items() if key in _LOCATION_PROPERTIES}
    name = properties.setdefault("name", "default")
    uri = properties.get("uri", "")
    configured = trusted_config().get_catalog_config(name)
    # The path of a local SQLite catalog, if it is one.
    file = address.catalog_file
    if file and uri == f"sqlite:///{file}" and _is_catalog(file):
        return properties | {"type": "sql"}
    if configured is not None and uri in ("", configured.get("uri")):
        return {"name": name} | {key: str(configured[key]) for key in properties if key in configured}
    is_private = is_local(record_url) and not other_writers(record_url)
    has_location = uri or "type" in properties
    if is_private and has_location and "?" not in uri and not file:
        return properties
    raise SpecError(
        f"{shown_url(record_url)} names the catalog {name!r} at {shown_url(uri) or 'no URI'}, and another user may "
        f"have written that: if you trust the catalog, configure it under that name in ~/{PYICEBERG_YML}"
    )


def _is_catalog(path: str) -> bool:
    """Return False for an existing file that is not a SQLite catalog. pyiceberg would create its tables in it."""
    if not os.path.lexists(path):
        return True
    uri = f"{Path(path).absolute().as_uri()}?mode=ro"
    try:
        with contextlib.closing(sqlite3.connect(uri, uri=True)) as database:
            names = [name for (name,) in database.execute("select name from sqlite_master where type = 'table'")]
    except sqlite3.OperationalError:
        # The file is locked or unreadable. pyiceberg will wait or report the error.
        return True
    except sqlite3.DatabaseError:
        return False
    return not names or any(name.startswith("iceberg_") for name in names)


def force_storage_io(catalog: Catalog) -> Catalog:
    """Make a catalog ignore `py-io-impl` among a table's properties, which would override the catalog's own."""

    def load_file_io(properties: Mapping[str, str] | None = None, location: str | None = None) -> FileIO:
        return StorageFileIO()

    vars(catalog)["_load_file_io"] = load_file_io
    return catalog


def check_no_plugin(address: TableAddress, properties: Mapping[str, str]) -> None:
    """Raise SpecError if writing to a table would import a module that the table names."""
    if _LOCATION_PROVIDER in properties:
        raise SpecError(f"{address} names Python code in its property {_LOCATION_PROVIDER}: remove it to write there")
