"""The format with which tasks write a table. The committer derives it from the user's `LakehouseFormat`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, BinaryIO

import msgspec

from jobrunner.data.formats.lazy_imports import known_columns, pa
from jobrunner.data.formats.outputs import DataSink, DerivedPartitionSink, OutputFormat, PartSink, RowWriter
from jobrunner.data.formats.registry import required_extra
from jobrunner.lakehouse.format.table import CatalogTableSink, LakehouseTarget
from jobrunner.support.extras import NeedsExtra

if TYPE_CHECKING:
    from jobrunner.data.formats.values.known_columns import KnownColumns

# A later merge rewrites each file that holds one of its keys, each in one task, so files must stay small.
_FILE_BYTES_MAX = 48 << 20


class LakehouseOutput(msgspec.Struct, OutputFormat, frozen=True):
    target: LakehouseTarget
    checked_columns: tuple[str, ...] | None  # The columns that the user's `checks=` read, or None for all.

    @property
    def extension(self) -> str:  # type: ignore[override]
        return self.target.address.sink.format.extension

    @property
    def preload(self) -> tuple[str, ...]:  # type: ignore[override]
        return self.target.address.sink.format.preload

    def partitioning(self) -> Sequence[str]:
        if not isinstance(self.target.address.sink, CatalogTableSink):
            return [field.column for field in self.target.partition]

        # Readers take such values from the metadata, so the directories only need distinct, valid names.
        names = [re.sub(r"\W", "_", field.name).lstrip("_") or "p" for field in self.target.partition]
        return [f"{name}-{index}" if names.count(name) > 1 else name for index, name in enumerate(names)]

    def row_schema(self) -> pa.Schema | None:
        return self.target.rows

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.writer import TableRowWriter

        return TableRowWriter(stream, schema, self.target)

    def open_sink(self) -> DataSink:
        has_catalog = isinstance(self.target.address.sink, CatalogTableSink)
        return _PlannedCatalogSink(self) if has_catalog else _PlannedTableSink(self)


class _PlannedTableSink(PartSink, NeedsExtra):
    format: LakehouseOutput

    def __init__(self, format: LakehouseOutput) -> None:
        super().__init__(format)
        self._table = format.target.address.sink
        self.required_extra = required_extra(self._table.format)

    @property
    def name(self) -> str:
        return self._table.name

    def rows_only_reason(self) -> str:
        return f"{self.name} writes only rows"

    def known_columns(self) -> KnownColumns | None:
        target = self.format.target
        layout = target.layout
        if target.rows is None:
            # The schema of the rows is not known in advance.
            if layout is None or target.schema_mode != "merge":
                return None
            return known_columns.KnownColumns(layout.schema, can_grow=True, checked=self.format.checked_columns)

        # Only an existing table has an id.
        if layout is not None and layout.table_id and target.schema_mode is None:
            return known_columns.KnownColumns(target.rows, can_grow=False, checked=self.format.checked_columns)
        fix = "schema= must have all new fields, and none can be added to the values of a map"
        return known_columns.KnownColumns(target.rows, can_grow=False, fix=fix, checked=self.format.checked_columns)

    def file_bytes_max(self) -> int | None:
        return _FILE_BYTES_MAX


class _PlannedCatalogSink(_PlannedTableSink, DerivedPartitionSink):
    format: LakehouseOutput

    def derive_partitions(self, batch: pa.RecordBatch) -> list[pa.Array]:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.writer import partition_values

        return partition_values(batch, self.format.target)
