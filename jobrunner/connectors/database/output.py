"""The format with which tasks write a database table. The committer derives it from the user's `Database`."""

from __future__ import annotations

from typing import Any, BinaryIO

import msgspec

from jobrunner.connectors.database.address import EXTRAS
from jobrunner.connectors.database.writing.parts import DatabaseTarget
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.outputs import DataSink, OutputFormat, PartSink, RowWriter
from jobrunner.support.extras import NeedsExtra


class DatabaseOutput(msgspec.Struct, OutputFormat, frozen=True):
    target: DatabaseTarget

    extension = ".blocks"  # Each part is a sequence of blocks of rows, encoded for the database.

    @property
    def preload(self) -> tuple[str, ...]:  # type: ignore[override]
        return (
            "jobrunner.connectors.database.writing.writer",
            f"jobrunner.connectors.database.commit.{self.target.address.kind}",
        )

    def stored_schema(self, schema: pa.Schema) -> pa.Schema:
        # It imports pyarrow.
        from jobrunner.connectors.database.writing.writer import check_schema

        check_schema(schema, self.target)
        return schema

    def open_rows(self, stream: BinaryIO, schema: pa.Schema) -> RowWriter:
        # It imports pyarrow.
        from jobrunner.connectors.database.writing.writer import BlockWriter

        return BlockWriter(stream, schema, self.target)

    def open_sink(self) -> DataSink:
        return _PlannedDatabaseSink(self)


class _PlannedDatabaseSink(PartSink, NeedsExtra):
    format: DatabaseOutput
    name = "Database"

    def __init__(self, format: DatabaseOutput) -> None:
        super().__init__(format)
        self.required_extra = EXTRAS[format.target.address.kind]

    def adapt_rows(self, rows: list[dict[str, Any]]) -> None:
        # It imports pyarrow.
        from jobrunner.connectors.database.writing.writer import adapt_rows

        adapt_rows(rows, self.format.target)
