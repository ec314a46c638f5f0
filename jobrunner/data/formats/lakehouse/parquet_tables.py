"""The source and sink of tables whose data files are Parquet, which jobrunner can prune, merge and compact."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO, cast, get_args

from jobrunner.data.formats.inputs import InputSplit, ReadContext, TableScan, planning_of
from jobrunner.data.formats.lakehouse.formats import TableSink, TableSource, load_snapshot
from jobrunner.data.formats.lakehouse.table import FileFooter, Mode, TableAddress, TableSnapshot, table_errors
from jobrunner.data.formats.lazy_imports import pa, pq, table_schemas
from jobrunner.data.formats.outputs import RowWriter
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.scan import SnapshotScan

logger = logging.getLogger(__name__)

_TINY_FILE_BYTES = 4 << 20

# Suggest a compaction if it would eliminate more tiny files than this.
_EXCESS_FILES_MAX = 100


class ParquetTableSource(TableSource):
    has_history = True

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan:
        # It imports pyarrow.
        from jobrunner.data.formats.lakehouse.selection import LakehouseScan, ScannedTable

        try:
            tables = [ScannedTable(address, *self.data_files(address, context)) for address in self.addresses(urls)]
        except SpecError as error:
            raise UnreadableSourceError(error.message) from error
        return LakehouseScan(tables, is_latest=self.pinned_version is None)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        # It imports pyarrow.
        from jobrunner.data.formats.lakehouse.scan import plan_splits

        addresses = self.addresses(urls)
        for address in addresses:
            snapshot, scan = self.data_files(address, context)
            tasks = -(-context.tasks // len(addresses))
            yield from plan_splits(scan, f"version {snapshot.version}", context, tasks)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[pa.RecordBatch]:
        # It imports pyarrow.
        from jobrunner.data.formats.lakehouse.scan import read_split

        return read_split(split.data, planning_of(context).hints)

    def data_files(self, address: TableAddress, context: ReadContext) -> tuple[TableSnapshot, SnapshotScan]:
        """Return the snapshot that the job reads and its files (only new files if incremental). Raises SpecError."""
        with table_errors("read", address):
            snapshot = load_snapshot(address, self.pinned_version)
            if planning_of(context).table_scans:
                scan = cast("SnapshotScan", planning_of(context).table_scans[snapshot.location])
            else:
                scan = snapshot.scan()
                if self.pinned_version is None:
                    _suggest_compaction(address, snapshot, scan)
        return snapshot, scan.select(self.format.columns)


def _suggest_compaction(address: TableAddress, snapshot: TableSnapshot, scan: SnapshotScan) -> None:
    tiny_files = {file.url for file in scan.files if file.bytes < _TINY_FILE_BYTES}
    if len(tiny_files) > _EXCESS_FILES_MAX:
        # jobrunner cannot compact every table that it can read.
        with suppress(SpecError, ValueError):
            snapshot.compacted_schema()  # Raises if the table cannot be compacted.
            partitions = [partition for url, partition in snapshot.compactable_files().items() if url in tiny_files]
            if len(partitions) - len(set(partitions)) > _EXCESS_FILES_MAX:
                logger.warning("%s has %d small files: run `jobrunner compact` or jr.compact", address, len(tiny_files))


class ParquetTableSink(TableSink):
    modes = get_args(Mode)
    has_history = can_partition = True
    uncompactable_features: str  # Why a compaction may skip a file.

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        return table_schemas.portable_type(data_type)

    def can_store(self, data_type: pa.DataType) -> bool:
        return table_schemas.is_portable(data_type)

    def open_file(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        # It imports pyarrow.
        from jobrunner.data.formats.lakehouse.writer import DataFileWriter

        return DataFileWriter(stream, schema)

    def read_footer(self, url: str, stream: BinaryIO) -> FileFooter:
        footer = pq.read_metadata(stream)
        return FileFooter(footer.schema.to_arrow_schema(), footer.num_rows, footer)
