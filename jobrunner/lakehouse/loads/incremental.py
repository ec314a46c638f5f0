"""Selection of the files that incremental sources read: the files not yet loaded into the output table.

    list the sources ─► drop the files that the table has loaded ─► apply the query's filters ─► NewFiles

Each source is listed here and nowhere else, so the job reads exactly the files that it records. The *record* is the
table's list of loaded files. It is stored in files called *segments*, and is checked again at commit time (see
`lakehouse/commit/loaded_files.py`).
"""

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Protocol, cast

import msgspec
from msgspec.structs import replace

from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.input_check import check_directories
from jobrunner.client.submission.output_choice import choose_output
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.client.submission.repeats import locate_output
from jobrunner.commit.committer import OutputRequest
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import FileInputFormat, FileSource, unwrapped
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat
from jobrunner.data.formats.source_kinds import listing_options
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.globs import ListingOptions
from jobrunner.data.storage.listing import Listing, list_inputs, refuse_inputs
from jobrunner.data.storage.urls import canonical_url, is_local, refuse_ray_working_directory, shown_url
from jobrunner.engine.graph.stages import JobGraph, Source
from jobrunner.engine.planner.request import JobRequest
from jobrunner.lakehouse.commit.destination import Destination
from jobrunner.lakehouse.commit.loaded_files import (
    FileEntries,
    LoadedFiles,
    encode_files,
    file_key,
)
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.parquet_source import ParquetTableSource
from jobrunner.lakehouse.loads.corrections import Corrections, refuse_unreadable, replaced_column
from jobrunner.lakehouse.loads.file_changes import SHOWN_FILES_MAX, FileChanges, parents
from jobrunner.lakehouse.loads.load import NewInput, checked_load, new_input, per_run_error, rules_of
from jobrunner.lakehouse.loads.source_tables import find_increments, positions_to_record
from jobrunner.protocol.run_options import parse_urls
from jobrunner.protocol.run_report import RunOutcome, RunReport
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import CommitRefused, SpecError, StorageFailed
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.job_key import text_of
from jobrunner.support.spec.plan_values import InputFile, NewFiles
from jobrunner.support.spelling import option

logger = logging.getLogger(__name__)

_SUPPORTED_MODES = ("append", "merge", "overwrite")
_READS_CHANGED = ("load", "replace")
_CHOICES = (
    'on_changed="replace" replaces the rows of a corrected file, if they were loaded with include_file_paths=; '
    'on_changed="skip" (--on-changed skip) ignores changed input, and so loses any new rows in it; on_changed="load" '
    "takes it as new, and so doubles the rows that were loaded before, unless the load merges by key; one run with "
    'mode="overwrite" rebuilds the table, and so loses the rows of deleted files and of other jobs; if a file is '
    "still being written, leave it out of the input's pattern"
)
_COPY_CHOICES = (
    'if it is a delivery of its own, rename it; on_changed="skip" (--on-changed skip) ignores all changed input'
)
_RELOAD = 'to load them again, run this job once with mode="overwrite", which drops the rows of deleted input files'
_WILDCARD = re.compile(r"[*?\[]")


class _KeepsRecord(Protocol):
    """The committer of a table or of a database."""

    def open_destination(self, request: OutputRequest) -> Destination: ...


class _ListingArguments(msgspec.Struct, frozen=True):
    """The arguments of a listing. Sources with equal arguments share one listing."""

    urls: tuple[str, ...]
    options: ListingOptions

    @classmethod
    def of(cls, source: Source) -> "_ListingArguments":
        return cls(parse_urls("input", source.urls), listing_options(source.format))

    def list_files(self, settings: Settings, *, warns: bool = True) -> Listing:
        listing = list_inputs(self.urls, self.options, may_be_empty=True)
        checked = check_directories(listing, refuses=settings.input.directory_checks == "fail", warns=warns)
        return Listing(checked.files, listing.directories, missing=listing.missing, links=listing.links)

    def may_overlap(self, other: "_ListingArguments") -> bool:
        return any(a.startswith(b) or b.startswith(a) for a in self._prefixes() for b in other._prefixes())

    def _prefixes(self) -> list[str]:
        return [canonical_url(_WILDCARD.split(url)[0] or ".") for url in self.urls]


def _check_request(request: JobRequest) -> None:
    """Raise SpecError unless the run can record the files of its incremental sources. Does no I/O."""
    format = request.graph.output_format
    if not isinstance(format, DatabaseFormat) and not isinstance(format.open_sink(), ParquetTableSink):
        raise SpecError(
            f"{option('incremental', True)} needs a Delta or Iceberg table or a database as the output, to record what "
            "it has loaded"
        )

    assert isinstance(format, TransactionalFormat)
    if format.mode not in _SUPPORTED_MODES:
        raise SpecError(
            f"{option('incremental', True)} needs the mode append or merge, or overwrite to start again, not "
            f"{format.mode}"
        )
    if request.limit:
        raise SpecError(
            f"{option('incremental', True)} cannot be combined with {option('limit')}, which would record files that "
            "are not read in full"
        )

    for source, urls in zip(request.graph.sources, request.input, strict=True):
        if source.incremental is None:
            continue
        opened = source.format.open_source()
        if not isinstance(opened, FileSource | ParquetTableSource):
            format_name = type(unwrapped(source.format)).__name__
            raise SpecError(f"an incremental source must be files, Delta or Iceberg, not {format_name}")
        if isinstance(opened, ParquetTableSource) and opened.pinned_version is not None:
            raise SpecError("an incremental source cannot have a fixed version or snapshot")
        if isinstance(opened, ParquetTableSource) and source.incremental.on_changed in _READS_CHANGED:
            raise SpecError(
                f"{option('on_changed', source.incremental.on_changed)} is only for files; to load a changed table "
                'again, run this job once with mode="overwrite"'
            )
        for name in filter(None, map(pipe_name, urls)):
            raise SpecError(f"an incremental source must be files, directories, globs or URLs, not the pipe {name}")

        # Loaded files are known by their paths, so they would all be new after each edit.
        for url in filter(is_local, urls):
            refuse_ray_working_directory("incremental source", canonical_url(_WILDCARD.split(url)[0] or "."))

    # An overwrite reads all files.
    if request.graph.logical_plan is None and not request.options["per_run"] and format.mode != "overwrite":
        _check_job_steps(request.graph)


def _check_job_steps(graph: JobGraph) -> None:
    """Raise SpecError unless a `Job`, which cannot merge, only maps new records."""
    if graph.has_reduce:
        raise per_run_error("the job's reduce function would see only the records of one run")
    if not all(source.incremental for source in graph.sources):
        raise per_run_error("the job's other inputs would be appended again in every run")


def with_new_files(request: JobRequest, settings: Settings) -> JobGraph:
    """Return the request's graph with its load, and the files of its incremental sources.

    Raises IdleRun (nothing to do) if none is new, and SpecError if a loaded file has changed or the record is damaged.
    """
    _check_request(request)
    column = replaced_column(request)
    graph = request.graph
    is_overwrite = request.mode == "overwrite"

    file_sources = [
        source for source in graph.sources if source.incremental and isinstance(source.format, FileInputFormat)
    ]
    listings = _list_together(map(_ListingArguments.of, file_sources), settings)

    committer, output_request = choose_output(request, settings)
    table = cast(_KeepsRecord, committer).open_destination(output_request)
    loaded = LoadedFiles() if is_overwrite else table.read_record()
    if table.was_restored(loaded):
        _refuse_restored(graph, table)

    recorded = loaded.entries()
    changes = _compare(file_sources, listings, recorded, table)

    def with_files(source: Source) -> Source:
        if source.incremental is None:
            return source
        input = NewInput(source.incremental.on_changed, earlier_loads=loaded.loads)
        if isinstance(source.format.open_source(), ParquetTableSource):
            tables = find_increments(source, loaded.tables, table.snapshot)  # The new data of each source table.
            return replace(source, incremental=replace(input, tables=tables))
        return replace(source, incremental=_with_files(input, listings[_ListingArguments.of(source)], changes))

    graph = graph.with_sources(with_files)
    # The rules tell source tables apart by their ids, which are known only now.
    load = checked_load(replace(request, graph=graph), settings)
    if rules := rules_of(graph):
        load = replace(load, inferred_types=loaded.types)
        graph = rules.with_wanted_files(replace(graph, load=load), settings)

    loaded_sources = [source for source in graph.sources if source.incremental and not source.is_for_checks]
    # Files that are read only for data checks are not recorded as loaded.
    if not loaded_sources:
        return graph

    inputs = list(filter(None, map(new_input, loaded_sources)))
    files = [file for input in inputs for file in input.files]
    increments = [table for input in inputs for table in input.tables]
    with storage_errors("input"):
        entries = changes.entries_to_record(files, _filters_to_record(inputs, table))
    new_files = replace(encode_files(entries, base=loaded.segment), tables=positions_to_record(increments))

    if column is not None and files:
        corrections = Corrections(column, loaded, recorded, table, request.job)
        replacement = corrections.replacement(files, changes)
        columns = set(committer.existing_columns(output_request).types).union(*loaded.types.values())
        for source, input in zip(loaded_sources, inputs, strict=True):
            for file in (file for file in input.files if file_key(file.url) in changes.changed):
                refuse_unreadable(source, file, columns, settings)
        new_files = replace(
            encode_files({**corrections.entries, **entries}, base=loaded.segment), types=corrections.notes
        )
        if isinstance(graph.output_format, DatabaseFormat):
            new_files = replace(new_files, replaced=(column, replacement.paths))
        load = replace(load, terms=replace(load.terms, replacement=replacement))

    # An overwrite must reset the record even if the source was replaced by an empty table.
    if not files and not any(table.scan.files or is_overwrite for table in increments):
        if loaded.segment is not None:
            # Another program may have emptied the table, whose record still applies.
            if table.is_empty():
                logger.warning("%s is empty, but the files of earlier runs still count as loaded; %s", table, _RELOAD)
            if new_files.tables or entries:
                _record_without_rows(table, new_files, request, settings)
        raise _nothing_new(request, table, settings)

    if not table.exists and graph.output_format.row_schema() is None and not any(map(_has_data, loaded_sources)):
        # Empty files give no schema for a new table; a later run records them.
        raise _nothing_new(request, table, settings)
    return replace(graph, load=replace(load, new_files=new_files))


def _with_files(input: NewInput, listing: Listing, changes: FileChanges) -> NewInput:
    """Divide a source's files into those to read and those that are loaded. Links may lead to a file several times."""
    files = []
    loaded = defaultdict[str, list[InputFile]](list)
    for file in listing.files:
        key = file_key(file.url)
        if key in changes.new or (key in changes.changed and input.on_changed in _READS_CHANGED):
            files.append(file)
        elif version := changes.recorded(key):
            loaded[version.filters].append(file)
    input = replace(input, files=files, loaded=dict(loaded))
    return replace(input, filtered_otherwise=input.loaded_otherwise())


def _filters_to_record(inputs: Sequence[NewInput], table: Destination) -> dict[str, str]:
    """Return the `filters` of each file that gets new ones. Raises SpecError if a loaded file had others."""
    for input in (input for input in inputs if input.filtered_otherwise):
        problem = (
            f"incremental: {shown_url(input.filtered_otherwise[0].url)} was loaded into {table} with another filter, "
            "and the rows that it left out count as loaded"
        )
        if input.on_changed != "skip":
            raise SpecError(
                f'{problem}; give each filter its own output, or run this job once with on_changed="skip" to apply it '
                'only to new files, or once with mode="overwrite" to load all that it selects, which loses the rows of '
                "deleted files and of other jobs"
            )
        logger.warning("%s", problem)

    digests = defaultdict[str, set[str]](set)
    refiltered = {file.url for input in inputs for file in input.filtered_otherwise}
    for input in inputs:
        loaded = (file for files in input.loaded.values() for file in files if file.url in refiltered)
        for file in (*input.files, *loaded):
            digests[file_key(file.url)].add(input.filters)
    return {key: " ".join(sorted(of_file)) for key, of_file in digests.items()}


def _refuse_restored(graph: JobGraph, table: Destination) -> None:
    """Raise SpecError unless the user has chosen to do without the rows that a restore has removed."""
    problem = f"{table} was restored, but the rows of undone runs still count as loaded; {_RELOAD}"
    loads = (source.incremental for source in graph.sources if source.incremental and not source.is_for_checks)
    if any(options.on_changed != "skip" for options in loads):
        raise SpecError(f"{problem}; to go on without them, pass {option('on_changed', 'skip')} until a run commits")
    logger.warning("%s", problem)


def _record_without_rows(table: Destination, new_files: NewFiles, request: JobRequest, settings: Settings) -> None:
    """Record renamed files and the versions of source tables, so that later runs need not find them again."""
    try:
        table.record_without_rows(new_files, request.job, settings.output)
    except (CommitRefused, SpecError, StorageFailed) as error:
        logger.warning("incremental: the state of the sources was not recorded: %s", error.message)


def _nothing_new(request: JobRequest, table: Destination, settings: Settings) -> IdleRun:
    snapshot = table.snapshot
    output = snapshot.location if snapshot else locate_output(request, settings)
    report = RunReport(outcome=RunOutcome.NOTHING_NEW, job_id=text_of(request.key), committed_by=None, output=output)
    if snapshot and snapshot.version >= 0:
        report = replace(report, table_version=snapshot.version)
    return IdleRun(request, report)


def _has_data(source: Source) -> bool:
    input = new_input(source)
    assert input is not None
    if any(table.scan.files for table in input.tables):
        return True
    return isinstance(source.format, Files) or any(file.bytes for file in input.files)


def _list_together(all_arguments: Iterable[_ListingArguments], settings: Settings) -> dict[_ListingArguments, Listing]:
    """List the sources consistently: a file that arrives meanwhile is listed for all sources that match it, or none.

    Otherwise one source would record the file, and another would never read it.
    """
    listings = {arguments: arguments.list_files(settings) for arguments in dict.fromkeys(all_arguments)}
    to_relist = {earlier for earlier, later in combinations(listings, 2) if earlier.may_overlap(later)}
    if not to_relist:
        return listings
    seen_urls = {file.url for listing in listings.values() for file in listing.files}
    for arguments in to_relist:
        relisted = arguments.list_files(settings, warns=False)
        listings[arguments] = replace(relisted, files=tuple(file for file in relisted.files if file.url in seen_urls))
    return listings


def _compare(
    sources: Sequence[Source],
    listings: Mapping[_ListingArguments, Listing],
    entries: FileEntries,
    address: Destination,
) -> FileChanges:
    """Compare the listings with the record. Raises SpecError for changed input, unless its sources allow it."""
    source_files = [(source, listings[_ListingArguments.of(source)].files) for source in sources]
    header_lines = {
        file.url: lines for source, files in source_files if (lines := _header_lines(source)) for file in files
    }
    with storage_errors("input"):
        changes = FileChanges(list(listings.values()), entries, header_lines=header_lines)
    for listing in listings.values():
        _check_missing_paths(listing, entries)
    if not changes.changed:
        return changes

    skipped = dict[str, str]()
    for source, files in source_files:
        assert source.incremental is not None
        keys = (file_key(file.url) for file in files)
        changed = {key: changes.changed[key] for key in keys if key in changes.changed}
        if changed and source.incremental.on_changed == "fail":
            choices = _COPY_CHOICES if changed.keys() <= changes.copies else _CHOICES
            raise SpecError(f"input: {_describe(changed, entries, address)}; {choices}")
        if source.incremental.on_changed == "skip":
            skipped |= changed
    if skipped:
        logger.warning("input: %s; changed files are skipped", _describe(skipped, entries, address))
    return changes


def _header_lines(source: Source) -> int:
    format = unwrapped(source.format)
    if not isinstance(format, Csv):
        return 0
    return format.skip_rows + format.open_source().has_header


def _check_missing_paths(listing: Listing, entries: FileEntries) -> None:
    """Raise SpecError for a missing path, unless files were loaded from it. After any load, a pattern only warns."""
    if not listing.missing:
        return
    loaded_paths = {*entries, *(link for version in entries.values() if version for link in version.links)}
    loaded_paths |= {directory for path in loaded_paths for directory in parents(path)}
    unknown = [url for url in listing.missing if loaded_paths.isdisjoint([file_key(url), *listing.links.get(url, ())])]
    if any(entries.values()):
        # A pattern may name a directory for each day.
        for pattern in filter(_WILDCARD.search, unknown):
            logger.warning("input: %s", listing.missing[pattern])
        unknown = [url for url in unknown if not _WILDCARD.search(url)]
    refuse_inputs(sorted(listing.missing[url] for url in unknown))


def _describe(changed: Mapping[str, str], entries: FileEntries, address: Destination) -> str:
    first, *others = sorted(changed)
    problem = "has changed since it was loaded into" if entries.get(first) else "is changed input for"
    text = f"{first} {problem} {address} ({changed[first]})"
    if not others:
        return text
    return f"{text}; also changed: {first_few(others, SHOWN_FILES_MAX)}"
