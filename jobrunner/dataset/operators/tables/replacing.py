"""The operators of a load with `on_changed="replace"`. `lakehouse/loads/corrections.py` plans it.

    new rows ──────────────────► CheckPaths ───┬─► the table's writer
    the table's candidate files ─► DropPaths ──┘

Like the last step of a merge, DropPaths rewrites whole files, and reports them to the commit in a `Footprint`.
"""

from collections.abc import Iterator, Set
from functools import lru_cache

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.fields import as_written_row
from jobrunner.dataset.operators.chain import Operator
from jobrunner.engine.functions.context import task
from jobrunner.lakehouse.format.merging import ranges_of_texts
from jobrunner.lakehouse.format.scan import SnapshotScan, read_scan
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.table import Footprint
from jobrunner.protocol.values import FOOTPRINT
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.file_counts import DELETED, INSERTED
from jobrunner.support.system.imports import pc


@lru_cache(maxsize=1)
def _decode_paths(encoded: bytes) -> Set[str]:
    return msgspec.msgpack.decode(encoded, type=frozenset[str])


class CheckPaths(Operator, frozen=True):
    """Fail unless each new row has the path of a file that the job reads. No correction could find it otherwise."""

    column: str

    def run(self, items: Iterator[object]) -> Iterator[object]:
        paths = _decode_paths(task().plan.merge_files)
        rows = 0
        for record in items:
            self._check((as_written_row(record) or {}).get(self.column), paths)
            rows += 1
            yield record
        task().count(INSERTED, rows)

    def _check(self, path: object, paths: Set[str]) -> None:
        if not isinstance(path, str) or path not in paths:
            raise NonRetryableError(
                f'on_changed="replace" needs the column {self.column!r} to reach the table unchanged, but a row has '
                f"{path!r:.200} there, which is not the path of a file that this run reads"
            )


class CheckPathsOfBatches(CheckPaths, frozen=True):
    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        paths = _decode_paths(task().plan.merge_files)
        for batch in items:
            column = batch.column(self.column) if self.column in batch.schema.names else pa.nulls(len(batch))
            for path in column.unique().to_pylist():
                self._check(path, paths)
            task().count(INSERTED, len(batch))
            yield batch


class DropPaths(Operator, frozen=True):
    """For each of the table's files that has rows with one of the job's paths, emit its other rows."""

    column: str
    encoded_schema: bytes  # That of the table's `SnapshotScan`.
    paths: tuple[str, ...]

    gives = "batches"

    def run(self, items: Iterator[ScanFile]) -> Iterator[pa.RecordBatch]:
        paths = text_column(self.paths)
        footprint = Footprint(keys=ranges_of_texts(self.column, self.paths), replaced=[])

        def are_dropped(batch: pa.RecordBatch) -> pa.BooleanArray:
            task().progress()
            return pc.is_in(batch.column(self.column), paths)

        for file in items:
            scan = SnapshotScan(self.encoded_schema, [file])
            if dropped := sum(are_dropped(batch).true_count for batch in read_scan(scan.select([self.column]))):
                task().count(DELETED, dropped)
                footprint.replaced.append(file.url)
                yield from filter(len, (batch.filter(pc.invert(are_dropped(batch))) for batch in read_scan(scan)))
        task().write_named(FOOTPRINT, {"json": msgspec.json.encode(footprint).decode()})
