"""The sink of the built-in tables, whose data files are Parquet."""

from __future__ import annotations

from typing import BinaryIO, get_args

from jobrunner.data.formats.lazy_imports import pa, pq
from jobrunner.data.formats.outputs import RowWriter
from jobrunner.lakehouse.format.lazy_imports import table_schemas
from jobrunner.lakehouse.format.table import FileFooter, Mode, TableSink
from jobrunner.support.extras import NeedsExtra


class ParquetTableSink(TableSink, NeedsExtra):
    modes = get_args(Mode)
    log_directory = ""  # A subdirectory that identifies its tables.
    uncompactable_features: str  # Why a compaction may skip a file.

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        return table_schemas.portable_type(data_type)

    def can_store(self, data_type: pa.DataType) -> bool:
        return table_schemas.is_portable(data_type)

    def open_file(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        # It imports pyarrow.
        from jobrunner.lakehouse.format.writer import DataFileWriter

        return DataFileWriter(stream, schema)

    def read_footer(self, url: str, stream: BinaryIO) -> FileFooter:
        footer = pq.read_metadata(stream)
        return FileFooter(footer.schema.to_arrow_schema(), footer.num_rows, footer)
