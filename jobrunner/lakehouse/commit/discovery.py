"""Finding the table that a URL or an identifier names, and the jobs that have files in it.

A directory is identified by the log of a built-in format, or else by the address that a job has recorded in it.
"""

import contextlib
import re
from collections.abc import Iterable

from jobrunner.data.formats.registry import CATALOG_TABLE, TABLES, resolve_format
from jobrunner.data.storage.filesystem import exists, is_directory
from jobrunner.data.storage.urls import canonical_url
from jobrunner.lakehouse.commit.directory import STAGING, TableDirectory, open_directory
from jobrunner.lakehouse.commit.protocol import read_json
from jobrunner.lakehouse.format.formats import LakehouseFormat, open_table, planned_snapshot, stored_address
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.table import (
    CatalogTableSink,
    TableAddress,
    is_identifier,
    recorded_address,
    table_errors,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JOB_ID_PATTERN, JobId

_JOB_ID = re.compile(JOB_ID_PATTERN)
_JOB_FILE = re.compile(rf"(?:.*/)?(?P<job>{JOB_ID_PATTERN})[/-](?P<name>.+)")


def find_table(url: str) -> TableAddress | None:
    """Return the table in a directory, or the one with this identifier in the default catalog. Raises OSError."""
    if _names_catalog_entry(url):
        with contextlib.suppress(SpecError):
            address = _catalog_format().open_sink().address(url)
            with table_errors("read", address):
                return address if open_table(address).load() else None
        return None

    url = canonical_url(url)
    if logged := find_table_by_log(url):
        return logged
    if not has_job_files(url):
        return None

    directory = open_directory(url)
    submitted = (submitted_address(directory, job) for job in job_ids(directory.names(STAGING)))
    return stored_address(url) or next(filter(None, submitted), None)


def find_table_by_log(url: str) -> TableAddress | None:
    """Return the table at a canonical URL if it has the log of a built-in format. Raises OSError."""
    for address in (TableAddress(kind, url) for kind in TABLES):
        sink = address.sink
        if isinstance(sink, ParquetTableSink) and sink.log_directory and is_directory(f"{url}/{sink.log_directory}"):
            return address
    return None


def has_job_files(url: str) -> bool:
    """Return whether a job has begun to write a table in this directory. Raises OSError."""
    return is_directory(f"{canonical_url(url)}/{STAGING.rpartition('/')[0]}")


def submitted_address(directory: TableDirectory, job: JobId) -> TableAddress | None:
    """Return the address in a job's sentinel, or None if it has no sentinel."""
    sentinel = f"{STAGING}/{job}/SUBMITTED"
    address = read_json(directory, sentinel, TableAddress)
    return address and recorded_address(address, directory=directory.url, record=sentinel)


def location_of(url: str, format: LakehouseFormat | None = None) -> str:
    """Resolve a path or an identifier to the table's directory. With `format`, the table need not exist yet."""
    if format is None and _names_catalog_entry(url):
        format = _catalog_format()
    if format is None or not (isinstance(format.open_sink(), CatalogTableSink) and is_identifier(url)):
        return canonical_url(url)

    address = format.open_sink().address(url)
    with table_errors("read", address):
        snapshot = planned_snapshot(address)
        return snapshot.location if snapshot else open_table(address).new_location()


def _catalog_format() -> LakehouseFormat:
    format: LakehouseFormat = resolve_format("format", CATALOG_TABLE, LakehouseFormat)
    return format


def _names_catalog_entry(url: str) -> bool:
    return is_identifier(url) and not exists(url)


def job_ids(names: Iterable[str]) -> list[JobId]:
    """Return the names that are job ids. No other name may become part of the paths that a cleanup deletes."""
    return [JobId(name) for name in names if _JOB_ID.fullmatch(name)]


def job_file(path: str) -> tuple[JobId, str] | None:
    """Split the path or URL of a data file into its job and its name there. Return None if no job wrote it."""
    match = _JOB_FILE.fullmatch(path)
    return (JobId(match["job"]), match["name"]) if match else None
