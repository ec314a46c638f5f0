"""Reader for fixed-length records without separators, as bytes or as (key, value) pairs of bytes.

A record belongs to the byte range in which it starts. A file whose size is not a multiple of the length is corrupt.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.errors import BadInput
from jobrunner.formats.lines import changed, check_unchanged, open_planned
from jobrunner.ids import RecordPosition
from jobrunner.spec.formats import Records
from jobrunner.spec.plan_values import InputFile, Piece
from jobrunner.storage.filesystem import read_exactly

BLOCK_BYTES = 1 << 22


class RecordReader:
    """A source of record lists or batches. `position` and `url` refer to the most recently yielded one."""

    def __init__(self, inputs: Sequence[InputFile], pieces: Sequence[Piece], shape: Records) -> None:
        self.url = ""
        self._inputs, self._pieces = inputs, pieces
        self._length, self._key = shape.length, shape.key
        self._offset = 0

    def __iter__(self) -> Iterator[list[Any]]:
        length, key = self._length, self._key
        for data in self._blocks():
            records = [data[at : at + length] for at in range(0, len(data), length)]
            yield [(record[:key], record[key:]) for record in records] if key else records

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield non-empty record batches with the columns `key` and `value`, or the single column `record`."""
        for data in self._blocks():
            cells = np.frombuffer(data, np.uint8).reshape(-1, self._length)
            if self._key:
                columns = [_fixed(cells[:, : self._key]), _fixed(cells[:, self._key :])]
                yield pa.RecordBatch.from_arrays(columns, names=["key", "value"])
            else:
                yield pa.RecordBatch.from_arrays([_fixed(cells)], names=["record"])

    def position(self, record: int) -> RecordPosition:
        """Return the position of a record, given its index in the last list or batch."""
        return RecordPosition(self.url, self._offset + record * self._length)

    def _blocks(self) -> Iterator[bytes]:
        """Yield blocks of whole records. Raises InputChanged, BadInput, OSError."""
        for piece in self._pieces:
            planned = self._inputs[piece.file]
            self.url = planned.url
            if planned.bytes % self._length:
                raise BadInput(
                    f"{planned.url}: {planned.bytes} bytes is not a multiple of the record length {self._length}",
                    url=planned.url, offset=planned.bytes - planned.bytes % self._length,
                )  # fmt: skip
            start = -(-piece.start // self._length) * self._length
            end = -(-(piece.start + piece.length) // self._length) * self._length
            size = max(1, BLOCK_BYTES // self._length) * self._length
            with open_planned(planned) as file:
                file.seek(start)
                for at in range(start, end, size):
                    self._offset = at
                    data = read_exactly(file, min(size, end - at))
                    if len(data) < min(size, end - at):
                        raise changed(planned.url, f"ends at {at + len(data)} of {planned.bytes} bytes")
                    yield data
            check_unchanged(planned)


def _fixed(cells: Any) -> pa.Array:
    """Convert a two-dimensional byte array to a binary column."""
    rows, width = cells.shape
    if width == 0:
        return pa.array([b""] * rows, pa.binary())
    return pa.Array.from_buffers(pa.binary(width), rows, [None, pa.py_buffer(np.ascontiguousarray(cells))])
