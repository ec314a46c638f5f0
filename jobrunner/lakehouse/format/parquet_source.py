"""The source of the built-in tables, whose data files are Parquet."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, cast

from jobrunner.data.formats.inputs import TableScan
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.read_context import InputSplit, ReadContext, planning_of
from jobrunner.data.formats.scans import ScanFilter, UnreadableSourceError
from jobrunner.lakehouse.format.formats import TableSource
from jobrunner.lakehouse.format.table import ParquetSnapshot, TableAddress, as_parquet, table_errors
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.scan import SnapshotScan

logger = logging.getLogger(__name__)

_TINY_FILE_BYTES = 4 << 20

# Suggest a compaction if it would eliminate more tiny files than this.
_EXCESS_FILES_MAX = 100


class ParquetTableSource(TableSource):
    pins_versions = True

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.selection import LakehouseScan, ScannedTable

        with _as_unreadable():
            snapshots = [(address, as_parquet(self.snapshot(address))) for address in self.addresses(urls)]
        # A table that cannot prune its metadata is listed only once.
        listed: dict[ParquetSnapshot, ScannedTable] = {}

        def table_for(filter: ScanFilter, address: TableAddress, snapshot: ParquetSnapshot) -> ScannedTable:
            with _as_unreadable(), table_errors("read", address):
                # The files of an incremental source have been chosen already.
                part = snapshot if planning_of(context).table_scans else snapshot.pruned(filter)
                if part not in listed:
                    listed[part] = ScannedTable(address, snapshot, self._data_files(address, part, context), part)
            return listed[part]

        def tables_for(filter: ScanFilter) -> list[ScannedTable]:
            return [table_for(filter, address, snapshot) for address, snapshot in snapshots]

        return LakehouseScan(tables_for, is_latest=self.pinned_version is None)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.scan import plan_splits

        addresses = self.addresses(urls)
        for address in addresses:
            snapshot = as_parquet(self.snapshot(address))
            scan = self._data_files(address, snapshot, context)
            tasks = -(-context.tasks // len(addresses))
            yield from plan_splits(scan, f"version {snapshot.version}", context, tasks)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[pa.RecordBatch]:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.scan import read_split

        return read_split(split.data, context)

    def _data_files(self, address: TableAddress, snapshot: ParquetSnapshot, context: ReadContext) -> SnapshotScan:
        """Return the files that the job reads (only new files if incremental). Raises SpecError."""
        with table_errors("read", address):
            if planning_of(context).table_scans:
                scan = cast("SnapshotScan", planning_of(context).table_scans[snapshot.location])
            else:
                scan = snapshot.scan()
                if self.pinned_version is None:
                    _suggest_compaction(address, snapshot, scan)
        return scan.select(self.format.columns)


@contextmanager
def _as_unreadable() -> Iterator[None]:
    try:
        yield
    except SpecError as error:
        raise UnreadableSourceError(error.message) from error


def _suggest_compaction(address: TableAddress, snapshot: ParquetSnapshot, scan: SnapshotScan) -> None:
    tiny_files = {file.url for file in scan.files if file.bytes < _TINY_FILE_BYTES}
    if len(tiny_files) > _EXCESS_FILES_MAX:
        # jobrunner cannot compact every table that it can read.
        with suppress(SpecError, ValueError):
            snapshot.compacted_schema()  # Raises if the table cannot be compacted.
            partitions = [partition for url, partition in snapshot.compactable_files().items() if url in tiny_files]
            if len(partitions) - len(set(partitions)) > _EXCESS_FILES_MAX:
                logger.warning("%s has %d small files: run `jobrunner compact` or jr.compact", address, len(tiny_files))
