"""The formats with which tasks write a table. The committer derives them from the user's `Delta` or `Iceberg`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import BinaryIO

import msgspec

from jobrunner.data.formats.lakehouse.table import EXTRAS, LakehouseTarget
from jobrunner.data.formats.lazy_imports import known_columns, pa
from jobrunner.data.formats.outputs import OutputFormat, RowWriter

_MERGED_FILE_BYTES = 64 << 20  # A later merge rewrites each file that holds one of its keys, so files must stay small.


class LakehouseOutput(msgspec.Struct, OutputFormat, frozen=True):
    target: LakehouseTarget
    checked_columns: tuple[str, ...] | None  # The columns that the user's `checks=` read, or None for all.

    extension = ".parquet"
    preload = ("pyarrow.parquet",)

    def _rows_only_reason(self) -> str:
        return f"{self.target.address.kind.title()} writes only rows"

    def row_schema(self) -> pa.Schema | None:
        return self.target.rows

    def _known_columns(self) -> known_columns.KnownColumns | None:
        target = self.target
        layout = target.layout  # The table's columns and partitioning. None if they come from the job's rows.
        if target.rows is None:  # The schema of the rows is not known in advance.
            if layout is None or target.schema_mode != "merge":
                return None
            return known_columns.KnownColumns(layout.schema, can_grow=True, checked=self.checked_columns)
        if layout is not None and layout.table_id and target.schema_mode is None:  # Only an existing table has an id.
            return known_columns.KnownColumns(target.rows, can_grow=False, checked=self.checked_columns)
        fix = "schema= must have all new fields, and none can be added to the values of a map"
        return known_columns.KnownColumns(target.rows, can_grow=False, fix=fix, checked=self.checked_columns)

    def _file_bytes_max(self) -> int | None:
        return None if self.target.merge is None else _MERGED_FILE_BYTES

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        from jobrunner.data.formats.lakehouse.writer import DataFileWriter  # It imports pyarrow.

        return DataFileWriter(stream, schema, self.target)


class DeltaOutput(LakehouseOutput, frozen=True):
    _required_extra = EXTRAS["delta"]

    def partitioning(self) -> Sequence[str]:
        return [field.column for field in self.target.partition]


class IcebergOutput(LakehouseOutput, frozen=True):
    _required_extra = EXTRAS["iceberg"]
    _keeps_partition_columns = _derives_partitions = True  # Directories hold transforms of columns, such as day().

    def partitioning(self) -> Sequence[str]:
        """Return distinct, valid names for the directories. Iceberg's readers ignore directory names."""
        names = [re.sub(r"\W", "_", field.name).lstrip("_") or "p" for field in self.target.partition]
        return [f"{name}-{index}" if names.count(name) > 1 else name for index, name in enumerate(names)]

    def _derive_partitions(self, batch: pa.RecordBatch) -> list[pa.Array]:
        from jobrunner.data.formats.lakehouse.writer import partition_values  # It imports pyarrow.

        return partition_values(batch, self.target.partition)
