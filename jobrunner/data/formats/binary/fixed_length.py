"""Fixed-length records without separators, read as bytes or as (key, value) pairs of bytes.

A record belongs to the byte range in which it starts. A file whose size is not a multiple of the length is corrupt.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from jobrunner.data.formats.inputs import SeekingFormat
from jobrunner.data.formats.lazy_imports import arrow, np, pa
from jobrunner.data.formats.outputs import (
    BadOutput,
    ChunkedWriter,
    DataSink,
    OutputFormat,
    PartSink,
    RecordWriter,
    StoredPart,
)
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.textual.text import as_binary, as_bytes
from jobrunner.data.storage.filesystem import changed_error
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import InputFile

if TYPE_CHECKING:
    import numpy.typing as npt

BLOCK_BYTES = 1 << 22


class FixedLength(msgspec.Struct, SeekingFormat, OutputFormat, frozen=True):
    """Binary records of a fixed length, without separators.

    Args:
        length: The size of a record in bytes, at most 1 MiB.
        key_length: The number of leading bytes that are the key. With 0, records are bytes, not (key, value) pairs.

    Raises:
        SpecError: If a size is out of range.
    """

    length: int
    key_length: int = 0

    extension = ".bin"

    def __post_init__(self) -> None:
        if type(self.length) is not int or not 1 <= self.length <= 1 << 20:
            raise SpecError(f"FixedLength: length= must be 1 to {1 << 20} bytes, not {self.length!r}")
        if type(self.key_length) is not int or not 0 <= self.key_length <= self.length:
            raise SpecError(f"FixedLength: key_length= must be 0 to {self.length} bytes, not {self.key_length!r}")

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return RecordsReader(stream, byte_range, self)

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        return {}

    def open(self, stream: BinaryIO, schema: str) -> RecordWriter:
        return RecordsWriter(stream, self.length)

    def open_sink(self) -> DataSink:
        return _RecordsSink(self)


class _RecordsSink(PartSink):
    def read_back(self, part: StoredPart) -> Iterator[Any]:
        raise part.unreadable("fixed-length records do not mark the end of the key; read them with open(part)")


class RecordsReader(RecordReader):
    def __init__(self, stream: BinaryIO, byte_range: ByteRange, options: FixedLength) -> None:
        self._stream = stream
        self._range = byte_range
        self._length = options.length
        self._key_length = options.key_length
        self._offset = 0

    def __iter__(self) -> Iterator[list[Any]]:
        length = self._length
        key_length = self._key_length
        for data in self._blocks():
            records = [data[start : start + length] for start in range(0, len(data), length)]
            if key_length:
                yield [(record[:key_length], record[key_length:]) for record in records]
            else:
                yield records

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches with the columns `key` and `value`, or the single column `record`."""
        for data in self._blocks():
            matrix = np.frombuffer(data, np.uint8).reshape(-1, self._length)
            if self._key_length:
                columns = [
                    _to_binary_column(matrix[:, : self._key_length]),
                    _to_binary_column(matrix[:, self._key_length :]),
                ]
                yield pa.RecordBatch.from_arrays(columns, names=["key", "value"])
            else:
                yield pa.RecordBatch.from_arrays([_to_binary_column(matrix)], names=["record"])

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self._range.file.url, self._offset + record * self._length)

    def _blocks(self) -> Iterator[bytes]:
        """Yield blocks of whole records. Raises InputChanged, BadInput, OSError."""
        input_file = self._range.file
        length = self._length
        if excess := input_file.bytes % length:
            reason = f"{input_file.bytes} bytes is not a multiple of the record length {length}"
            message = f"{shown_url(input_file.url)}: {reason}"
            raise BadInput(message, url=input_file.url, offset=input_file.bytes - excess)
        start = -(-self._range.start // length) * length  # Rounded up to a record boundary.
        end = -(-self._range.end // length) * length
        size = max(1, BLOCK_BYTES // length) * length
        self._stream.seek(start)
        for offset in range(start, end, size):
            self._offset = offset
            block_bytes = min(size, end - offset)
            data = self._stream.read(block_bytes)
            if len(data) < block_bytes:
                raise changed_error(input_file.url, f"ends at {offset + len(data)} of {input_file.bytes} bytes")
            yield data


def _to_binary_column(matrix: npt.NDArray[np.uint8]) -> pa.Array:
    rows, width = matrix.shape
    if width == 0:
        return pa.array([b""] * rows, pa.binary())
    return arrow.array_of(matrix, pa.binary(width))


class RecordsWriter(ChunkedWriter):
    """A writer of one fixed-length record per pair: the key's bytes followed by the value's."""

    def __init__(self, file: BinaryIO, length: int) -> None:
        super().__init__(file)
        self._length = length

    def _convert_pair(self, key: Any, value: Any) -> bytes:
        record = as_bytes(key) + as_bytes(value)
        if len(record) != self._length:
            pair = key, value
            raise BadOutput(f"{pair!r:.200} produces a record of {len(record)} bytes, expected {self._length}")
        return record

    def _write_chunk(self, records: list[bytes]) -> None:
        self._file.write(b"".join(records))

    def write_columns(self, keys: pa.Array, values: pa.Array) -> bool:
        key_matrix = _as_byte_matrix(keys)
        value_matrix = _as_byte_matrix(values)
        if key_matrix is None or value_matrix is None:
            # The caller then writes the columns as pairs.
            return False
        if key_matrix.shape[1] + value_matrix.shape[1] != self._length:
            return False
        self._file.write(np.hstack((key_matrix, value_matrix)).data.cast("B"))
        return True


def _as_byte_matrix(column: pa.Array) -> npt.NDArray[np.uint8] | None:
    """View equal-length strings or bytes as a two-dimensional uint8 array. Return None for other columns."""
    if pa.types.is_null(column.type):
        return np.empty((len(column), 0), np.uint8)
    column = as_binary(column)
    if column is None or not len(column):
        return None
    raw, offsets = arrow.binary_contents(column)
    width = int(offsets[1])
    if not (np.diff(offsets) == width).all():
        return None
    return raw.reshape(len(column), width)
