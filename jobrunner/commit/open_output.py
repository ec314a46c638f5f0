"""`open_output`, for output directories and for tables."""

import os
import sys

from jobrunner.commit import reader
from jobrunner.commit.bad_records import KeptRecords
from jobrunner.commit.reader import NoOutput, Output, manifest_of
from jobrunner.commit.registry import TABLE, committer_named
from jobrunner.data.formats.outputs import DatabaseFormat, OutputFormat, TransactionalFormat
from jobrunner.data.formats.registry import resolve_format
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.options import DEFAULT_STORAGE, StorageOptions, current_storage
from jobrunner.data.storage.urls import is_database_url, is_local, shown_url
from jobrunner.protocol.default_options import configured_options
from jobrunner.protocol.values import BAD_RECORDS_NAME, MAIN_OUTPUT
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call

# An audit event for reads that Python's own audit events miss. A resumed job reruns any task that raised this event.
_UNTRACKED_READ_EVENT = "jobrunner.unobserved_output"


@public_call
def open_output(
    url: str | os.PathLike[str], *, name: str = MAIN_OUTPUT, format: OutputFormat | str | None = None
) -> Output:
    """Open the committed output of a job, or the current snapshot of a table, such as a Delta table.

    It is read with the `storage.config_dir` that `configure` has set at the time of this call.

    Args:
        url: The path or URL of the directory, or the identifier of an Iceberg table.
        name: Selects one of a job's named outputs. "bad_records" selects the records that `on_error="keep"` has kept,
            which for a table includes those of all jobs. Each is a dict with `job_id`, `function`, `file`, `byte`,
            `line`, `reason`, `record` and `is_cut`, which is true if `record` was truncated.
        format: Needed for a custom format that no entry point registers, and as `Iceberg(catalog=...)` for an
            identifier outside the default catalog.

    Returns:
        An `Output`, which you can iterate over, or pass to pyarrow, Polars or DuckDB.

    Raises:
        SpecError: There is no such committed output, or it cannot be read.
        CorruptData: Its _SUCCESS file is damaged or belongs to a failed job.

    Examples:
        >>> result = jr.from_items([{"id": 1}]).write_json("out")
        >>> list(jr.open_output("out"))
        [{'id': 1}]
    """
    with configured_storage().applied():
        return _open(os.fspath(url), name, format)


def configured_storage() -> StorageOptions:
    """Return the storage options of a call that takes no settings: those of its job, if any, or else the defaults."""
    if current_storage() is not DEFAULT_STORAGE:
        return current_storage()

    # Lazy: workers do not need it.
    from jobrunner.support.settings.loader import checked_settings

    return StorageOptions(checked_settings(configured_options().get("settings")).storage)


def _open(url: str, name: str, format: OutputFormat | str | None) -> Output:
    if is_database_url(url):
        raise SpecError("the output is a table in a database; read it with read_database(url, table=...)")
    if not is_local(url):
        sys.audit(_UNTRACKED_READ_EVENT, url)
    resolved = None if format is None else resolve_format("output_format", format, OutputFormat)
    if isinstance(resolved, TransactionalFormat) and not isinstance(resolved, DatabaseFormat):
        table = _open_table(url, name, resolved)
    else:
        try:
            return _open_directory(url, name, format)
        except NoOutput:
            if (table := _open_table(url, name, None)) is None:
                raise
    if name not in (MAIN_OUTPUT, BAD_RECORDS_NAME):
        raise SpecError(f"{shown_url(url)} is a table, so name= must be 'main' or 'bad_records', not {name!r}")
    assert table is not None
    return table


def _open_directory(url: str, name: str, format: OutputFormat | str | None) -> Output:
    if name != BAD_RECORDS_NAME:
        return reader.open_output(url, name=name, format=format)
    output = reader.open_output(url)
    return KeptRecords(output.url, [manifest_of(output)])


def _open_table(url: str, name: str, format: TransactionalFormat | None) -> Output | None:
    sys.audit(_UNTRACKED_READ_EVENT, url)
    with storage_errors(f"{url} cannot be read", brief=True):
        return committer_named(TABLE).open_table(url, name, format)
