"""The scan of Delta and Iceberg tables. Filters skip files by the table's statistics, and row groups by the footers."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import compress, islice

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.types import is_list, with_fields
from jobrunner.data.formats.file_checks import map_files
from jobrunner.data.formats.inputs import ScanSelection, TableScan
from jobrunner.data.formats.read_context import InputSplit, ReadContext, ScanWork, opening_bytes, planning_of
from jobrunner.data.formats.scans import CONSTANT_BYTES, NO_ROWS, ScanFilter, TableSize
from jobrunner.data.formats.tabular.parquet_footers import Footer
from jobrunner.data.formats.tabular.value_ranges import UNKNOWN, ValueRange
from jobrunner.data.formats.tabular.widening import unified_schema
from jobrunner.data.storage.filesystem import InputChanged, stat_input
from jobrunner.lakehouse.format import scan as snapshots
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.table import ParquetSnapshot, TableAddress, table_errors
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.spec.plan_values import InputFile

# The maximum number of footers to read, either to skip row groups or to measure a small table.
_FOOTERS_MAX = 256


class ScannedTable:
    """One version of a table. If `scan` lists only the files of a pruned `part`, pass that too. Raises SpecError."""

    def __init__(
        self,
        address: TableAddress,
        snapshot: ParquetSnapshot,
        scan: snapshots.SnapshotScan,
        part: ParquetSnapshot | None = None,
    ) -> None:
        self.address = address
        self.snapshot = snapshot  # A job that writes to its own input commits on this, so it must have all files.
        self._part = part or snapshot
        self.file_count = len(scan.files) if self._part is snapshot else snapshot.file_count()
        self.scan = scan
        self.scan.check_decodable()
        self.schema = self.scan.schema
        self._footers: dict[str, Footer | None] = {}
        self._ranges: dict[str, dict[str, ValueRange]] = {}  # By column and URL.

    def select_files(self, filter: ScanFilter) -> list[ScanFile]:
        """Return the files to read, with their row groups."""
        is_kept = filter.may_match(self._file_ranges, blocks=len(self.scan.files))
        files = list(compress(self.scan.files, is_kept))
        names = set(filter.columns)
        # Partition values are constants.
        candidates = [file for file in files if not names <= file.constants.keys()]
        candidates.sort(key=lambda file: file.bytes, reverse=True)
        pruned_files = self._select_row_groups(candidates[:_FOOTERS_MAX], filter)
        files = [pruned_files.get(file.url, file) for file in files]
        # () means that every row group is ruled out.
        return [file for file in files if file.groups != ()]

    def _file_ranges(self, name: str, data_type: pa.DataType) -> list[ValueRange]:
        ranges = self._recorded_ranges(name, data_type)
        return [ranges.get(file.url, UNKNOWN) for file in self.scan.files]

    def _recorded_ranges(self, name: str, data_type: pa.DataType) -> dict[str, ValueRange]:
        """Return a column's minimum and maximum, by file URL."""
        # Another table of the source has added the column, or has a wider type for it.
        if name not in self.schema.names or self.schema.field(name).type != data_type:
            return {}
        if name not in self._ranges:
            with table_errors("read", self.address):
                self._ranges[name] = self._part.value_ranges(self.scan.stored_schema.field(name), self.scan.files)
        return self._ranges[name]

    def _select_row_groups(self, files: Sequence[ScanFile], filter: ScanFilter) -> dict[str, ScanFile]:
        """Return the files in which some row groups are skipped, by URL."""
        footers = [(file, footer) for file, footer in zip(files, self.footers(files), strict=True) if footer]

        def ranges_of(name: str, data_type: pa.DataType) -> list[ValueRange]:
            recorded = self._recorded_ranges(name, data_type)
            ranges = []
            for file, footer in footers:
                stored = self.stored_names(file, footer, [name])
                if stored:
                    ranges += footer.value_ranges(stored[0], data_type)
                else:
                    ranges += [recorded.get(file.url, UNKNOWN)] * len(footer.groups)
            return ranges

        blocks = sum(len(footer.groups) for _, footer in footers)
        is_kept = iter(filter.may_match(ranges_of, blocks=blocks))
        pruned_files = {}
        for file, footer in footers:
            count = len(footer.groups)
            groups = tuple(compress(range(count), list(islice(is_kept, count))))
            if len(groups) < count:
                size = sum(end - start for start, end in footer.spans(groups))
                pruned_files[file.url] = replace(file, groups=groups, bytes=size, whole_bytes=file.bytes)
        return pruned_files

    def footers(self, files: Sequence[ScanFile]) -> list[Footer | None]:
        """Return each file's footer, or None if it cannot be opened here. Raises SpecError for damaged files."""
        sizes = {file.url: file.bytes for file in self.scan.files}
        unread = [InputFile(file.url, sizes[file.url], -1) for file in files if file.url not in self._footers]
        try:
            self._footers.update(zip((file.url for file in unread), map_files(_read_footer, unread), strict=True))
        except BadInput as error:
            raise SpecError(f"input: {error.message}") from error
        return [self._footers[file.url] for file in files]

    def stored_names(self, file: ScanFile, footer: Footer, names: Sequence[str]) -> list[str]:
        """Return the physical names of the given columns in a file, omitting columns that are not read from it."""
        fields = [field for field in self.scan.stored_schema if field.name in names]
        try:
            return list(snapshots.stored_names(file, fields, footer.source.schema_arrow).values())
        except ValueError:
            # The task that reads the file reports the error.
            return []

    def estimate_work(self, files: Sequence[ScanFile], columns: Sequence[str]) -> ScanWork:
        largest = max(files, key=lambda file: file.bytes)
        (footer,) = self.footers([largest])
        if footer is None:
            return ScanWork(share=1.0, groups=len(files))
        largest_groups = len(largest.groups or footer.groups)
        groups = sum(max(1, largest_groups * file.bytes // max(1, largest.bytes)) for file in files)
        return ScanWork(
            share=footer.stored_share(self.stored_names(largest, footer, columns)),
            groups=groups,
            rows=footer.metadata.num_rows * sum(file.bytes for file in files) // footer.size,
            opening_bytes=opening_bytes(file.url for file in files),
        )


def _read_footer(file: InputFile) -> Footer | None:
    try:
        with suppress(BadInput):
            return Footer(file)
        # The file may be intact, and only the size that the table records be wrong.
        return Footer(stat_input(file.url))
    except InputChanged, FileNotFoundError, PermissionError:
        # The task that reads the file reports the error, unless workers have permissions that this client lacks.
        return None


class LakehouseScan(TableScan):
    """`tables_for` returns the source's tables, with at least the files that may have rows for a filter."""

    def __init__(self, tables_for: Callable[[ScanFilter], list[ScannedTable]], *, is_latest: bool) -> None:
        self.schema = unified_schema((table.address.name, table.schema) for table in tables_for(NO_ROWS))
        self._tables_for = tables_for
        self._is_latest = is_latest
        self._pruned_types: Mapping[str, pa.DataType] = {}

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> TableScan:
        scan = copy(self)
        scan.schema = pa.schema([field.with_type(types.get(field.name, field.type)) for field in self.schema])
        scan._pruned_types = types
        return scan

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        chosen = {table: table.select_files(filter) for table in self._tables_for(filter)}
        files = sum(map(len, chosen.values()))
        return ScanSelection(
            splits=partial(_splits, columns, self._pruned_types, chosen),
            snapshots=[table.snapshot for table in chosen if self._is_latest],
            measure=partial(_measure, columns, chosen),
            files=files,
            stored_bytes=sum(file.bytes for table_files in chosen.values() for file in table_files),
            skipped_files=sum(table.file_count for table in chosen) - files,
            is_cheap_to_repeat=True,
        )


def _pruned_field(field: pa.Field, pruned: pa.DataType) -> pa.Field:
    """Give the null type to the parts of a table's field that have it in `pruned`, and keep all annotations."""
    if pa.types.is_struct(field.type) and pa.types.is_struct(pruned):
        children = [_pruned_field(child, pruned[child.name].type) for child in field.type]
    elif is_list(field.type) and is_list(pruned):
        children = [_pruned_field(field.type.value_field, pruned.value_type)]
    else:
        return field.with_nullable(True).with_type(pruned) if pruned == pa.null() else field
    return field.with_type(with_fields(field.type, children))


def _splits(
    columns: Sequence[str],
    pruned_types: Mapping[str, pa.DataType],
    chosen: dict[ScannedTable, list[ScanFile]],
    context: ReadContext,
) -> Iterator[InputSplit]:
    scan_tasks = planning_of(context).scan_tasks
    for table, files in chosen.items():
        fields = [field for field in table.scan.stored_schema if field.name in columns]
        pruned = [_pruned_field(field, pruned_types.get(field.name, field.type)) for field in fields]
        scan = snapshots.make_scan(pruned, files)
        name = f"version {table.snapshot.version}"
        tasks = -(-context.tasks // len(chosen))  # Rounded up.
        choose_rows = planning_of(context).task_rows
        if choose_rows and files:
            rows = table.estimate_work(files, columns).rows
            if task_rows := choose_rows(rows):
                tasks = -(-rows // task_rows)
        # Whether several tasks may share a row group.
        cuts_groups = tasks > 0
        if not tasks and files and scan_tasks is not None:
            work = table.estimate_work(files, columns)
            tasks = scan_tasks(sum(file.bytes for file in files), work)
            cuts_groups = tasks > work.groups
        yield from snapshots.plan_splits(scan, name, context, tasks, cuts_groups=cuts_groups)


def _measure(columns: Sequence[str], chosen: dict[ScannedTable, list[ScanFile]]) -> TableSize | None:
    rows = 0
    size = 0
    for table, files in chosen.items():
        if len(files) > _FOOTERS_MAX:
            return None
        for file, footer in zip(files, table.footers(files), strict=True):
            if footer is None:
                return None
            groups = file.groups or range(len(footer.groups))
            stored = table.stored_names(file, footer, columns)
            file_rows = sum(footer.groups[number].num_rows for number in groups)
            rows += file_rows
            size += footer.memory_bytes(groups, stored) + file_rows * (len(columns) - len(stored)) * CONSTANT_BYTES
    return TableSize(rows=rows, bytes=size)
