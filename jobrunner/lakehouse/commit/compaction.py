"""`compact`, which rewrites the small files of a table in the caller's process.

    group the small files of each partition ─► write one file for each group ─► commit the groups that are unchanged

pyiceberg has no compaction, and deltalake's compaction deletes expired log entries regardless of its options, after
which a delayed commit could be applied again (findings/delta_compaction_ignores_options.sh).
"""

import logging
import os
import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from typing import BinaryIO, cast, get_args
from uuid import UUID

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.open_output import configured_storage
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import contains_type
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.tabular.parquet import Compression
from jobrunner.data.formats.tabular.parquet_footers import Footer
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.urls import refuse_password, shown_url
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.commit.discovery import find_table
from jobrunner.lakehouse.commit.protocol import TableJob
from jobrunner.lakehouse.commit.reading import manifests_of
from jobrunner.lakehouse.commit.verification import file_problems
from jobrunner.lakehouse.format.formats import LakehouseFormat, load_snapshot
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.scan import SnapshotScan, read_scan
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.schemas import encode_schema, schema_mismatch
from jobrunner.lakehouse.format.table import (
    DataFile,
    FilePartition,
    JobMark,
    JobOutcome,
    TableAddress,
    TableChange,
    TableLayout,
    TableSnapshot,
    as_parquet,
    table_errors,
)
from jobrunner.lakehouse.format.writer import DataFileWriter, inspect_file
from jobrunner.protocol.default_options import configured_options
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.ids import new_job_id
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.system.clock import wall_ms

logger = logging.getLogger(__name__)

_SMALL_FILE_BYTES = 32 << 20

# Larger files would make each merge rewrite more rows.
_TARGET_FILE_BYTES = 64 << 20

_ROW_GROUP_BYTES = 32 << 20  # Measured in memory, before compression.


class CompactionReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `compact`.

    Attributes:
        files_removed: The number of small data files that the table no longer uses.
        files_added: The number of data files that replace them.
        files_kept: The number of data files that were left as they are.
    """

    files_removed: int
    files_added: int
    files_kept: int


def compact(url: str | os.PathLike[str], format: OutputFormat | str | None = None) -> CompactionReport:
    """Combine the small files of each partition of a Delta or Iceberg table, in one transaction that changes no row.

    Files below 32 MiB are rewritten in this process. Others may commit meanwhile, and old versions stay readable.

    Args:
        url: The table's directory, or the identifier of an Iceberg table.
        format: `Iceberg(catalog=...)` for an identifier outside the default catalog. By default, it is detected.

    Returns:
        The numbers of data files that were removed, added and kept.

    Raises:
        SpecError: There is no such table, or it cannot be compacted.
        CorruptData: A data file is damaged.
        RequestRefused: The commit failed.
    """
    with configured_storage().applied():
        address = _table_named(os.fspath(url), format)
        with table_errors("compact", address):
            return _Compaction(address).run()


def _table_named(url: str, format: OutputFormat | str | None) -> TableAddress:
    refuse_password(url, "table")
    if format is not None:
        resolved = input_format(format)
        if (
            not isinstance(resolved, LakehouseFormat)
            or resolved.open_source().pinned_version is not None
            or resolved.columns
        ):
            raise SpecError("the format to compact must be delta or iceberg, without a version, a snapshot or columns")
        return resolved.open_sink().address(url)
    with storage_errors(f"{url} cannot be read", brief=True):
        address = find_table(url)
    if address is None:
        raise SpecError(f"{shown_url(url)!r} is not an existing Delta or Iceberg table")
    return address


class _Compaction:
    def __init__(self, address: TableAddress) -> None:
        if not isinstance(address.sink, ParquetTableSink):
            raise SpecError(f"jobrunner cannot compact {address}; use the tools of its format")
        self._sink = address.sink
        self._address = address
        self._snapshot = as_parquet(load_snapshot(address))

        settings = checked_settings(configured_options().get("settings")).output
        check_file_system(self._snapshot.location, settings, role="table")
        check_file_system(address.catalog_file, settings, role="catalog", is_sqlite=True)
        for path in (self._snapshot.location, address.catalog_file):
            if os.path.exists(path) and not os.access(path, os.W_OK):
                raise SpecError(f"cannot compact {address}: no permission to write {path}; its owner can chmod g+w it")

        self._schema = self._snapshot.compacted_schema()
        self._directory = open_directory(self._snapshot.location)
        id = new_job_id(wall_ms(), secrets.randbits(80))
        self._job = TableJob(self._directory, address, id, OutputSection())
        self._written: list[tuple[DataFile, list[ScanFile]]] = []  # Each new file, with the files it replaces.
        self._sent_paths: set[str] = set()  # The files of all attempted commits, since a failed commit may still apply.
        self._transactions: list[UUID] = []
        self._change = TableChange("append", [])  # The change that was tried last.

    def run(self) -> CompactionReport:
        scan = self._snapshot.scan()
        partitions = self._snapshot.compactable_files()
        if skipped := len(scan.files) - len(partitions):
            features = self._sink.uncompactable_features
            logger.warning("%s: another engine must compact %d files with %s", self._address, skipped, features)

        groups = list(_file_groups(scan.files, partitions))
        files_to_copy = [file for files in groups for file in files]
        manifests = manifests_of(self._directory.url, files_to_copy)
        # Once corrupt data is rewritten, `verify` can no longer detect it.
        if problems := file_problems(self._directory.url, files_to_copy, manifests):
            raise CorruptData(f"cannot compact {self._address}: {problems[0]}", url=self._directory.url)

        try:
            for files in groups:
                new_file = self._write(replace(scan, files=files), partitions[files[0].url])
                self._written.append((new_file, files))
            if self._written:
                self._job.transact(self._commit, JobOutcome.COMMITTED)
        finally:
            with suppress(OSError):
                self._directory.delete(*(set(self._job.written_files()) - self._sent_paths))
                self._job.prune()

        if len(self._transactions) > 1:
            load_snapshot(self._address).delete_unapplied(self._job.job, self._transactions)

        removed_count = len(self._change.removed)
        if removed_count < sum(len(files) for _, files in self._written):
            logger.warning("another writer has changed %s, so small files may remain", self._address)
        kept_count = len(scan.files) - removed_count
        return CompactionReport(files_removed=removed_count, files_added=len(self._change.added), files_kept=kept_count)

    def _write(self, scan: SnapshotScan, partition: FilePartition) -> DataFile:
        float_columns = [field.name for field in self._schema if contains_type(field.type, pa.types.is_floating)]
        path = f"{self._job.data_prefix}{partition.directory}compacted-{len(self._written):05d}.parquet"
        layout = TableLayout(encode_schema(self._schema), partition=())
        with closing(OutputWriter(self._directory.open_new(path), path)) as file:
            with closing(DataFileWriter(cast(BinaryIO, file), self._schema, _codec(scan.files))) as writer:
                for batch in read_scan(scan.select(float_columns)) if float_columns else ():
                    # Columns with NaN must get no min/max statistics.
                    writer.record_nan_columns(batch)
                for batch in _row_groups(read_scan(scan)):
                    columns = [conform(batch[field.name], field.type, field.name) for field in self._schema]
                    writer.write_batch(pa.RecordBatch.from_arrays(columns, schema=self._schema))
                    file.records += len(batch)
            file.finish()
        self._directory.sync_names([path])
        parent, name = os.path.split(f"{self._directory.url}/{path}")
        new_file = inspect_file(parent, name, self._address, layout, size=file.bytes, records=file.records)
        return replace(new_file, path=path, partition=partition.values, spec_id=partition.spec_id)

    def _commit(self, snapshot: TableSnapshot | None, mark: JobMark) -> None:
        if snapshot is None or (snapshot.table_id, snapshot.location) != (self._snapshot.table_id, self._directory.url):
            raise SpecError(f"{self._address} was dropped, replaced or moved during the compaction")
        snapshot = as_parquet(snapshot)
        if schema_mismatch(list(self._schema), list(snapshot.compacted_schema())):
            raise SpecError(f"the columns of {self._address} changed during the compaction: run it again")
        # If another writer has removed a file or deleted rows from it, our copy would bring those rows back.
        live = {file.url: file for file in snapshot.scan().files}
        unchanged = [(new, files) for new, files in self._written if all(live.get(file.url) == file for file in files)]
        added = [new for new, _ in unchanged if new.footer.num_rows]
        removed = [file.url for _, files in unchanged for file in files]
        self._change = TableChange("append", added, removed, changes_rows=False)
        if removed:
            self._sent_paths.update(file.path for file in added)
            self._transactions.append(mark.transaction)
            snapshot.commit(mark, self._change)


def _codec(files: Iterable[ScanFile]) -> Compression:
    """Return the compression of the largest file."""
    groups = Footer(max(files, key=lambda file: file.bytes).stored).groups
    codec = groups[0].column(0).compression.lower() if groups else ""
    return cast(Compression, codec) if codec in get_args(Compression) else "snappy"


def _file_groups(files: Iterable[ScanFile], partitions: Mapping[str, FilePartition]) -> Iterator[list[ScanFile]]:
    """Yield the files to combine. Order is preserved, so that min/max statistics on sorted keys stay selective."""
    groups: dict[FilePartition, list[ScanFile]] = {}
    sizes: dict[FilePartition, int] = {}
    for file in files:
        if file.bytes < _SMALL_FILE_BYTES and file.url in partitions:
            partition = partitions[file.url]
            groups.setdefault(partition, []).append(file)
            sizes[partition] = sizes.get(partition, 0) + file.bytes
            if sizes[partition] >= _TARGET_FILE_BYTES:
                del sizes[partition]
                yield groups.pop(partition)
    yield from (group for group in groups.values() if len(group) > 1)


def _row_groups(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    buffered = []
    buffered_bytes = 0
    for batch in filter(len, batches):
        buffered.append(batch)
        buffered_bytes += batch.nbytes
        if buffered_bytes >= _ROW_GROUP_BYTES:
            yield from pa.Table.from_batches(buffered).combine_chunks().to_batches()
            buffered = []
            buffered_bytes = 0
    if buffered:
        yield from pa.Table.from_batches(buffered).combine_chunks().to_batches()
