"""Selection of the files that incremental sources read: the files not yet loaded into the output table.

    list the sources ─► drop the files that the table has loaded ─► apply the query's filters ─► NewFiles

Each source is listed here and nowhere else, so the job reads exactly the files that it records. The *record* is the
table's list of loaded files. It is stored in files called *segments*, and is checked again at commit time (see
`commit/lakehouse/loaded_files.py`).
"""

import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations
from typing import cast

import msgspec
from msgspec.structs import replace

from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.input_check import check_directories
from jobrunner.client.submission.output_choice import checked_as_load
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.client.submission.source_tables import find_increments, positions_to_record
from jobrunner.commit.lakehouse.directory import open_directory
from jobrunner.commit.lakehouse.discovery import location_of
from jobrunner.commit.lakehouse.loaded_files import (
    LoadedFiles,
    delete_unused_segments,
    encode_files,
    file_key,
    read_loaded_files,
    record_positions,
    shared_paths,
)
from jobrunner.commit.lakehouse.protocol import TableJob
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import FileInputFormat, FileSource, unwrapped
from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, planned_snapshot
from jobrunner.data.formats.lakehouse.parquet_sink import ParquetTableSink
from jobrunner.data.formats.lakehouse.parquet_source import ParquetTableSource
from jobrunner.data.formats.lakehouse.table import JobOutcome, TableAddress, TableSnapshot, as_parquet, table_errors
from jobrunner.data.formats.source_kinds import shows_file_names
from jobrunner.data.storage.filesystem import exists
from jobrunner.data.storage.listing import Listing, list_inputs, refuse_inputs
from jobrunner.data.storage.partition_columns import file_columns, path_columns
from jobrunner.data.storage.urls import canonical_url, is_local, refuse_ray_working_directory, shown_url
from jobrunner.engine.graph.stages import JobGraph, Source, per_run_error
from jobrunner.engine.planner.request import JobRequest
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
_SHOWN_FILES_MAX = 4
_RELOAD = 'to load them again, run this job once with mode="overwrite", which drops the rows of deleted input files'
_WILDCARD = re.compile(r"[*?\[]")


class _ListingArguments(msgspec.Struct, frozen=True):
    """The arguments of a listing. Sources with equal arguments share one listing."""

    urls: tuple[str, ...]
    as_records: bool  # True if the job sees the files' names, and not only their contents.

    @classmethod
    def of(cls, source: Source) -> "_ListingArguments":
        return cls(parse_urls("input", source.urls), shows_file_names(source.format))

    def list_files(self, settings: Settings, *, warns: bool = True) -> Listing:
        listing = list_inputs(self.urls, as_records=self.as_records, may_be_empty=True)
        checked = check_directories(listing, refuses=settings.input.directory_checks == "fail", warns=warns)
        return Listing(checked.files, missing=listing.missing, links=listing.links)

    def may_overlap(self, other: "_ListingArguments") -> bool:
        return any(a.startswith(b) or b.startswith(a) for a in self._prefixes() for b in other._prefixes())

    def _prefixes(self) -> list[str]:
        return [canonical_url(_WILDCARD.split(url)[0] or ".") for url in self.urls]


class _Difference(msgspec.Struct, frozen=True):
    new: list[InputFile]
    changed: dict[str, str]  # A description of each file's change, by URL.


def _check_request(request: JobRequest) -> None:
    """Raise SpecError unless the run can record the files of its incremental sources. Does no I/O."""
    format = request.graph.output_format
    if not isinstance(format.open_sink(), ParquetTableSink):
        raise SpecError(
            f"{option('incremental', True)} needs a Delta or Iceberg table as the output, to record what it has "
            f"loaded; for a database, read all rows and write them with {option('mode', 'merge')}"
        )

    assert isinstance(format, LakehouseFormat)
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


def with_new_files(request: JobRequest, settings: Settings) -> JobRequest:
    """Return the request with the files of its incremental sources.

    Raises IdleRun (nothing to do) if none is new, and SpecError if a loaded file has changed or the record is damaged.
    """
    _check_request(request)
    graph = request.graph
    format = graph.output_format
    assert isinstance(format, LakehouseFormat)
    address = format.open_sink().address(request.output)

    file_sources = [
        source for source in graph.sources if source.incremental and isinstance(source.format, FileInputFormat)
    ]
    listings = _list_together(map(_ListingArguments.of, file_sources), settings)

    with table_errors("write to", address):
        snapshot = planned_snapshot(address)
    loaded = LoadedFiles()
    if format.mode != "overwrite":
        loaded = read_loaded_files(address, snapshot)
    with table_errors("read", address):
        if snapshot and loaded.commit and as_parquet(snapshot).was_rolled_back(*loaded.commit):
            logger.warning("%s was restored, but the rows of undone runs still count as loaded; %s", address, _RELOAD)

    # For each canonical path, the paths with symbolic links that lead to it.
    links = dict[str, set[str]]()
    for listing in listings.values():
        for url, paths in listing.links.items():
            links.setdefault(url, set()).update(paths)
    differences = {arguments: _compare(listing, loaded, links) for arguments, listing in listings.items()}
    _check_changes(file_sources, differences, address)

    def with_files(source: Source) -> Source:
        if source.incremental is None:
            return source
        options = replace(source.incremental, earlier_loads=loaded.loads)
        if isinstance(source.format.open_source(), ParquetTableSource):
            tables = find_increments(source, loaded.tables, snapshot)  # The new data of each source table.
            return replace(source, incremental=replace(options, tables=tables))
        return replace(source, incremental=replace(options, files=differences[_ListingArguments.of(source)].new))

    graph = graph.with_sources(with_files)
    # The rules tell source tables apart by their ids, which are known only now.
    graph = checked_as_load(replace(request, graph=graph), settings)
    if graph.logical_plan is not None:
        with_types = replace(graph, inferred_types=loaded.types)
        graph = graph.logical_plan.with_wanted_files(with_types, settings)

    loaded_sources = [source for source in graph.sources if source.incremental and not source.is_for_checks]
    # Files that are read only for data checks are not recorded as loaded.
    if not loaded_sources:
        return replace(request, graph=graph)

    files = [file for source in loaded_sources if source.incremental for file in source.incremental.files]
    increments = [table for source in loaded_sources if source.incremental for table in source.incremental.tables]
    links = _links_read(files, links)
    new_files = replace(encode_files(files, base=loaded.segment, links=links), tables=positions_to_record(increments))

    # An overwrite must reset the record even if the source was replaced by an empty table.
    if not files and not any(table.scan.files or format.mode == "overwrite" for table in increments):
        if snapshot is not None and loaded.segment is not None:
            # An earlier run has stored a record.
            _warn_if_empty(address, snapshot)
            if new_files.tables:
                job = TableJob(open_directory(snapshot.location), address, request.job, settings.output)
                _record_versions(job, new_files)
        raise _nothing_new(request, snapshot)

    if snapshot is None and format.row_schema() is None and not any(map(_has_data, loaded_sources)):
        # Empty files give no schema for a new table; a later run records them.
        raise _nothing_new(request, snapshot)
    return replace(request, graph=graph, new_files=new_files)


def _links_read(files: Iterable[InputFile], links: Mapping[str, set[str]]) -> dict[str, set[str]]:
    """Return the links to these files, except those in partitions that a filter has ruled out."""
    links_read = dict[str, set[str]]()
    for file in files:
        for link in links.get(file.url, ()):
            if path_columns(link).items() <= file_columns(file).items():
                links_read.setdefault(file.url, set()).add(link)
    return links_read


def _record_versions(job: TableJob, new_files: NewFiles) -> None:
    """Record the versions of source tables without new rows, so that later runs need no older history."""
    try:
        job.transact(partial(record_positions, new_files), JobOutcome.COMMITTED)
    except (CommitRefused, StorageFailed) as error:
        logger.warning("incremental: the versions of the sources were not recorded: %s", error.message)
    delete_unused_segments(job.address, job.job)


def _warn_if_empty(address: TableAddress, snapshot: TableSnapshot) -> None:
    """Warn if another program has emptied the table, because its record of loaded files still applies."""
    # A load may append to a table that it cannot read.
    with suppress(SpecError), table_errors("read", address):
        if not as_parquet(snapshot).scan().files:
            logger.warning("%s is empty, but the files of earlier runs still count as loaded; %s", address, _RELOAD)


def _nothing_new(request: JobRequest, snapshot: TableSnapshot | None) -> IdleRun:
    format = cast(LakehouseFormat, request.graph.output_format)
    output = snapshot.location if snapshot else location_of(request.output, format)
    report = RunReport(outcome=RunOutcome.NOTHING_NEW, job_id=text_of(request.key), committed_by=None, output=output)
    if snapshot and snapshot.version >= 0:
        report = replace(report, table_version=snapshot.version)
    return IdleRun(request, report)


def _has_data(source: Source) -> bool:
    assert source.incremental is not None
    if any(table.scan.files for table in source.incremental.tables):
        return True
    return isinstance(source.format, Files) or any(file.bytes for file in source.incremental.files)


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


def _compare(listing: Listing, loaded: LoadedFiles, links: Mapping[str, set[str]]) -> _Difference:
    """Return the new and the changed files. Raises SpecError for a missing path, unless files were loaded from it."""
    new_by_key = {file_key(file.url): file for file in listing.files}
    missing = {file_key(url): problem for url, problem in listing.missing.items()}
    changed = {}
    for block in loaded:
        for key, version in block.items():
            file = new_by_key.pop(key, None)
            if file is None:
                continue
            if change := version.change_in(file):
                changed[file.url] = change
            elif key in links and any(_adds_partition(link, key, version.links) for link in links[key]):
                changed[file.url] = "a link in another partition now leads to it; replace that link with a copy"
        if missing:
            loaded_paths = _with_parents(path for key, version in block.items() for path in (key, *version.links))
            missing = {url: missing[url] for url in missing if loaded_paths.isdisjoint([url, *links.get(url, ())])}
    refuse_inputs(sorted(missing.values()))
    # Links may lead to one file, which is then listed several times.
    urls = {file.url for file in new_by_key.values()}
    urls -= _moved_urls(new_by_key.values(), loaded, links)
    return _Difference([file for file in listing.files if file.url in urls], changed)


def _adds_partition(link: str, url: str, loaded_links: Sequence[str]) -> bool:
    """Return whether a link gives the file at `url` partition values with which it has not been loaded."""
    loaded_partitions = (path_columns(url) | path_columns(path) for path in (url, *loaded_links))
    return not any(path_columns(link).items() <= columns.items() for columns in loaded_partitions)


def _moved_urls(files: Iterable[InputFile], loaded: LoadedFiles, links: Mapping[str, set[str]]) -> set[str]:
    """Return the URLs of loaded files that only seem new because a symbolic link in their path has changed."""
    by_path = {path: file for file in files if is_local(file.url) for path in (file.url, *links.get(file.url, ()))}
    moved = set[str]()
    if not by_path:
        return moved
    copied = set[str]()
    for block in loaded:
        for path, key in shared_paths(block, by_path):
            file = by_path[path]
            if not block[key].change_in(file):
                moved.add(file.url)
            # Otherwise a link such as `latest` now points to a new file.
            elif key == path or not exists(key):
                copied.add(file.url)
    if replaced := sorted(copied - moved):
        reason = "have taken the paths of loaded files, but count as new because their sizes or times differ"
        logger.warning("input: these files %s: %s", reason, first_few(replaced, _SHOWN_FILES_MAX))
    return moved


def _with_parents(urls: Iterable[str]) -> set[str]:
    paths = set[str]()
    for url in urls:
        while url and url not in paths:
            paths.add(url)
            url = url.rpartition("/")[0]
    return paths


def _check_changes(
    sources: Sequence[Source], differences: dict[_ListingArguments, _Difference], address: TableAddress
) -> None:
    """Raise SpecError if a loaded file has changed, or warn if all sources with such files skip them."""
    skipped = dict[str, str]()
    for source in sources:
        assert source.incremental is not None
        changed = differences[_ListingArguments.of(source)].changed
        if changed and source.incremental.on_changed == "fail":
            raise SpecError(
                f"input: {_describe(changed, address)}; rename a file to load it as a new one, or ignore changes with "
                'on_changed="skip" (--on-changed skip)'
            )
        skipped |= changed
    if skipped:
        logger.warning("input: %s; changed files are skipped", _describe(skipped, address))


def _describe(changed: dict[str, str], address: TableAddress) -> str:
    first, *others = sorted(changed)
    text = f"{shown_url(first)} has changed since it was loaded into {address} ({changed[first]})"
    if not others:
        return text
    return f"{text}; also changed: {first_few(list(map(shown_url, others)), _SHOWN_FILES_MAX)}"
