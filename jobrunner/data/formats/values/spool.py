"""A temporary file of Arrow tables, for output that must wait until its schema or its destination is known."""

from __future__ import annotations

import struct
import tempfile
from collections.abc import Callable
from typing import IO

import msgspec

from jobrunner.data.formats.lazy_imports import pa


class WriterContext(msgspec.Struct, frozen=True):
    """The task's callbacks for a writer that buffers its output on disk."""

    # Returns the directory for temporary files, or None for the system's default.
    directory: Callable[[], str | None] = lambda: None
    progress: Callable[[], None] = lambda: None  # Resets the task's timeout.


_LENGTH = struct.Struct("<Q")


def encode_table(table: pa.Table | pa.RecordBatch, compression: str | None = None) -> pa.Buffer:
    """Return a table or record batch as an IPC stream."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression=compression, use_threads=False)
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write(table)
    return sink.getvalue()


def open_ipc_stream(source: bytes | pa.Buffer | IO[bytes]) -> pa.RecordBatchStreamReader:
    """Open a stream without Arrow's threads, which abort the process if they release a Python object as it exits."""
    return pa.ipc.open_stream(source, options=pa.ipc.IpcReadOptions(use_threads=False))


def decode_table(data: bytes) -> pa.Table:
    return open_ipc_stream(data).read_all()


class TableSpool:
    """Tables in an anonymous temporary file, which is created on first use and deleted with this object."""

    def __init__(self, workspace: WriterContext, *, compression: str | None = "lz4") -> None:
        self._workspace = workspace
        self._compression = compression
        self._file: IO[bytes] | None = None
        self._end = 0

    def add(self, table: pa.Table | pa.RecordBatch) -> int:
        """Store a table or record batch, and return its position. Raises OSError."""
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=self._workspace.directory())  # noqa: SIM115
        data = encode_table(table, self._compression)
        position = self._file.seek(self._end)
        self._end += self._file.write(_LENGTH.pack(len(data)))
        self._end += self._file.write(data)
        return position

    def read(self, position: int) -> pa.Table:
        """Return the table at a position. Raises OSError."""
        assert self._file is not None
        self._file.seek(position)
        (size,) = _LENGTH.unpack(self._file.read(_LENGTH.size))
        return decode_table(self._file.read(size))

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()
