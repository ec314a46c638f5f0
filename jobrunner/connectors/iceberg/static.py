"""Tables that are named by a path instead of by a catalog. They can only be read, since a commit needs the catalog."""

from pyiceberg.catalog.noop import NoopCatalog
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import StaticTable

from jobrunner.connectors.iceberg.file_io import StorageFileIO
from jobrunner.connectors.iceberg.names import METADATA_SUFFIX, VERSION_HINT
from jobrunner.data.storage.filesystem import exists, open_input
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError

# What may follow vN. pyiceberg cannot read the last form, but to overlook it would mean to read an old version.
_VERSION_SUFFIXES = (METADATA_SUFFIX, f".gz{METADATA_SUFFIX}", f"{METADATA_SUFFIX}.gz")


def load_static_table(url: str) -> StaticTable:
    """Load a metadata file, or the current one of a directory with a version hint. Raises SpecError and OSError."""
    location = url if url.endswith(METADATA_SUFFIX) else _current_metadata(url)
    # `StaticTable.from_metadata` would import whatever module the table's properties name.
    io = StorageFileIO()
    metadata = FromInputFile.table_metadata(io.new_input(location))
    return StaticTable(("static", location), metadata, location, io, NoopCatalog("static"))


def _current_metadata(directory: str) -> str:
    with open_input(f"{directory}/{VERSION_HINT}") as file:
        hint = file.read(100).strip()
    current = _metadata_file(directory, int(hint)) if hint.isdigit() else None
    if current is None:
        raise SpecError(
            f"{shown_url(directory)}/{VERSION_HINT} has no number of an existing version: pass the path of the current "
            f"{METADATA_SUFFIX} file instead"
        )

    # A commit writes the hint last, so it may lag.
    version = int(hint)
    while later := _metadata_file(directory, version + 1):
        current = later
        version += 1
    return current


def _metadata_file(directory: str, version: int) -> str | None:
    return next(filter(exists, (f"{directory}/metadata/v{version}{suffix}" for suffix in _VERSION_SUFFIXES)), None)
