"""`open_output`, for output directories and for tables."""

import os
import sys

from jobrunner.commit import reader
from jobrunner.commit.reader import NoOutput, Output
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import is_table
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.protocol.values import BAD_RECORDS_NAME, MAIN_OUTPUT
from jobrunner.support.errors import SpecError

# An audit event for reads that raise none themselves. A task that raises it is not reused by a resumed job.
_UNOBSERVED = "jobrunner.unobserved_output"


def open_output(
    url: str | os.PathLike[str], *, name: str = MAIN_OUTPUT, format: OutputFormat | str | None = None
) -> Output:
    """Open the committed output at a path or URL. If the job wrote several outputs, `name` selects one.

    The name "bad_records" selects the records that `on_error="keep"` and `input.bad_records` have kept: those of a
    directory's job, or of all jobs that have committed to a table. Each is a dict with `job_id`, `function`, `file`,
    `byte`, `line`, `reason`, `record` and `is_cut`.

    `format` is needed to iterate over an output whose format is neither built in nor registered by an entry point.

    For a Delta or Iceberg table, the result has all rows of the current snapshot. An Iceberg table is named by its
    directory or its identifier; for an identifier in another catalog than the default, pass `Iceberg(catalog=...)`.

    Raises SpecError if there is no committed output or it cannot be read, and CorruptData if its _SUCCESS is corrupt or
    belongs to a failed job.
    """
    from jobrunner.data.formats.database.address import is_database_url

    url = os.fspath(url)
    if is_database_url(url):
        raise SpecError("the output is a table in a database; read it with read_database(url, table=...)")
    if not is_local(url):
        sys.audit(_UNOBSERVED, url)
    if is_table(format):
        table = _open_table(url, name, format)
    else:
        try:
            return _open_directory(url, name, format)
        except NoOutput:
            if (table := _open_table(url, name, None)) is None:
                raise
    if name not in (MAIN_OUTPUT, BAD_RECORDS_NAME):
        allowed = f"{MAIN_OUTPUT} or {BAD_RECORDS_NAME}"
        raise SpecError(f"name: found {name!r}, allowed: {allowed}, because {shown_url(url)} is a table")
    assert table is not None
    return table


def _open_directory(url: str, name: str, format: OutputFormat | str | None) -> Output:
    if name != BAD_RECORDS_NAME:
        return reader.open_output(url, name=name, format=format)
    from jobrunner.commit.bad_records import kept_records

    output = reader.open_output(url)
    return kept_records(output.url, [output.manifest])


def _open_table(url: str, name: str, format: OutputFormat | str | None) -> Output | None:
    from jobrunner.commit.lakehouse.maintenance import open_kept_records, open_table_output

    sys.audit(_UNOBSERVED, url)
    try:
        if name == BAD_RECORDS_NAME:
            return open_kept_records(url, format)
        return open_table_output(url, format)
    except OSError as error:
        raise SpecError(f"{shown_url(url)} cannot be read: {shown_url(error.strerror or str(error))}") from error
