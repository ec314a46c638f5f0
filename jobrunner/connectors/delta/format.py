"""The format `Delta` and its sink. `log.py` has the code that needs the library."""

from __future__ import annotations

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.lakehouse.format.formats import LakehouseFormat, TableSource
from jobrunner.lakehouse.format.parquet_sink import ParquetTableSink
from jobrunner.lakehouse.format.parquet_source import ParquetTableSource
from jobrunner.lakehouse.format.table import LakehouseTable, TableAddress, TableSink
from jobrunner.support.extras import Extra


class Delta(LakehouseFormat, frozen=True, kw_only=True):
    """A Delta Lake table, named by its path or URL. It needs the extra `delta`.

    On input, a record is a row as a dict. On output, the job's rows are committed in one transaction.

    Args:
        version: For input, the version to read. By default, the version that is current at submission.
        columns: For input, the columns to read. By default, all.
        mode: For output to a table that exists: "error", "append", "overwrite", "overwrite_partitions", which replaces
            only the partitions that the job has rows for, or "merge", which needs a dataset.
        on: The key columns of a merge. A row replaces all rows with its key, or else is inserted. A key with None
            fails the job. With the mode "overwrite", the rows are merged into an empty table.
        sequence_by: A column that orders the rows of one key. The greatest value wins, and a new row wins a tie with
            the table. A tie between different new rows fails the job, as does any repeated key without this option.
        delete_if: A boolean column, which is not stored. A winning row in which it is true deletes its key.
        schema: The schema of a new table. By default, the types of the rows.
        partition_by: The partition columns of a new table.
        schema_mode: By default, rows must fit the table. "merge" adds new columns and struct fields as nullable,
            except those that have only None. "overwrite" replaces the schema, and needs the mode "overwrite".
        on_error: What to do with a dataset's row that does not fit the types or has no key: "fail", "skip" or "keep".

    Raises:
        SpecError: If an option is invalid.
    """

    version: int | None = None

    def open_source(self) -> TableSource:
        return ParquetTableSource(self, self.version)

    def open_sink(self) -> TableSink:
        return DeltaSink(self)


class DeltaSink(ParquetTableSink):
    kind = "delta"
    required_extra = Extra("delta", ("deltalake",))
    log_directory = "_delta_log"
    own_names = (log_directory,)
    uncompactable_features = "deletion vectors, or paths with URL escapes that deltalake cannot handle"

    def open_table(self, address: TableAddress) -> LakehouseTable:
        from jobrunner.connectors.delta.log import DeltaLog

        return DeltaLog(address)

    def stored_type(self, data_type: pa.DataType) -> pa.DataType:
        data_type = super().stored_type(data_type)
        return pa.binary() if pa.types.is_fixed_size_binary(data_type) else data_type

    def can_store(self, data_type: pa.DataType) -> bool:
        return super().can_store(data_type) or data_type in (pa.int8(), pa.int16())
