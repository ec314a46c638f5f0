"""Opening the scan of a source whose columns are known.

    open_scan(source) ──► Scan ──narrow(columns, filters)──► PrunedSource ──► .input for a stage, or .read() locally

A scan lists its files or loads its table once, so the job reads the same data that the compiler saw.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.client.submission.pipes import pipe_name, read_pipe_ahead
from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.read_context import ExpectedColumns, with_planning
from jobrunner.data.formats.registry import input_format, require_extras
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.data.formats.source_kinds import may_know_columns, urls_or_default
from jobrunner.data.storage.filesystem import is_file_server, preload
from jobrunner.data.storage.listing import Listing, list_sources
from jobrunner.data.storage.traffic import BackgroundCall
from jobrunner.data.storage.urls import is_local
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.scans.interface import Scan, local_context
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.imports import fast_imports


def open_scan(
    source: Input,
    settings: Settings | Mapping[str, object] | None,
    *,
    incremental: ChosenInput | None = None,
    expected: ExpectedColumns | None = None,
    hints: Sequence[Expression] = (),
    pending_listing: BackgroundCall[Listing] | None = None,
) -> Scan | None:
    """Return the scan of a source, or None if its format has no known columns. `settings` is as for `Job.run`.

    With `incremental`, only the new files that it lists are opened. `pending_listing` comes from `begin_listing`.
    Partitions that the `hints` rule out may stay unopened, and are then never read.
    Raises UnreadableSourceError, and SpecError if the files of the source disagree about the type of a column.
    """
    format = input_format(source.format)
    if not may_know_columns(format):
        return None
    with fast_imports():
        from jobrunner.dataset.scans import files, splits  # Lazy, because they import pyarrow.

    urls = parse_urls("input", source.urls)
    run_settings = checked_settings(settings)
    expected = expected or ExpectedColumns()
    if source.incremental and isinstance(format, ColumnOptions):
        expected = replace(expected, optional=expected.optional.union(format.types))
    input_settings = replace(run_settings.input, bad_records=source.on_error or run_settings.input.bad_records)
    context = with_planning(local_context(input_settings), expected=expected)
    if isinstance(format, FileInputFormat) and incremental is not None:
        if not any(file.bytes for file in incremental.files):
            return None
        require_extras([format])
        return files.open_files(urls, format, Listing(tuple(incremental.files)), context, hints=())
    if isinstance(format, FileInputFormat):
        pending_listing = pending_listing or begin_listing(source, run_settings)
        return files.open_files(urls, format, pending_listing.result(), context, hints)
    if incremental is not None:
        context = with_planning(context, table_scans=incremental.table_scans())
    return splits.open_splits(urls_or_default(format, urls), format, context)


def begin_listing(source: Input, settings: Settings | Mapping[str, object] | None) -> BackgroundCall[Listing]:
    """Return a future for a source's file list. A remote listing may start now, in the background."""
    from jobrunner.client.submission.input_check import check_directories

    def list_files() -> Listing:
        bytes_max = run_settings.limits.job_data_bytes_max
        pipes = {url: read_pipe_ahead(url, bytes_max=bytes_max) for url in urls if pipe_name(url)}
        try:
            require_extras([format])
            listing = list_sources([urls], stored=pipes)
            return check_directories(listing, refuses=run_settings.input.directory_checks == "fail", warns=False)
        except SpecError as error:
            raise UnreadableSourceError(error.message) from error

    format = input_format(source.format)
    urls = parse_urls("input", source.urls)
    run_settings = checked_settings(settings)
    if any(is_local(url) or is_file_server(url) for url in urls):
        # Runs only when its result is requested.
        return BackgroundCall(list_files, is_deferred=True)
    preload(urls)
    return BackgroundCall(list_files)


def is_file_scan(source: Input) -> bool:
    format = input_format(source.format)
    return isinstance(format, FileInputFormat) and may_know_columns(format)
