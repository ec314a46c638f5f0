"""Arrow IPC files, as output."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, BinaryIO

import msgspec

from jobrunner.formats.lazy import pa
from jobrunner.formats.outputs import (
    OutputFormat,
    RecordWriter,
    StoredPart,
)
from jobrunner.formats.tables import TableWriter, read_pairs


class Arrow(msgspec.Struct, OutputFormat, frozen=True):
    """Output only: an Arrow IPC file with the columns `key` and `value`."""

    extension = ".arrow"

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return ArrowWriter(stream, schema)

    def read_back(self, part: StoredPart) -> Iterator[Any]:
        return read_pairs(part, _read_batches)

    def dataset_format(self, types: list[Any]) -> Any:
        return "ipc"

    def reading_hint(self, parts: str) -> str:
        return f"polars.read_ipc('{parts}')"


class ArrowWriter(TableWriter):
    def _new_writer(self, schema: pa.Schema) -> Any:
        return pa.ipc.new_file(self._file, schema)


def _read_batches(file: BinaryIO) -> Iterator[pa.RecordBatch]:
    reader = pa.ipc.open_file(file)
    return map(reader.get_batch, range(reader.num_record_batches))
