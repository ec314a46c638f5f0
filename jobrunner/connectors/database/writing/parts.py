"""The table that a job writes, and the layout of its part files: a sequence of blocks, each preceded by its length."""

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, Literal

import msgspec

from jobrunner.connectors.database.address import DatabaseAddress, TableName
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.merge_rule import MergeRule

Mode = Literal["error", "append", "overwrite", "merge"]

_LENGTH = struct.Struct("<Q")
_CODEC = "lz4"


class TargetColumn(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A column of a table. `type` is spelled as the database reports it, with domains resolved."""

    name: str
    type: str
    is_generated: bool = False  # Only the server may set it.
    is_required: bool = False  # It has no default, and allows no nulls.


class DatabaseTarget(msgspec.Struct, frozen=True):
    """The table that a job writes, as the submitter found it."""

    address: DatabaseAddress
    table: TableName
    mode: Mode
    columns: tuple[TargetColumn, ...] | None = None  # None if the job creates the table.
    merge: MergeRule | None = None
    new_key: tuple[str, ...] = ()  # As in `LoadTerms`.

    def stores(self, name: str) -> bool:
        """Return whether the table stores a field. Only the flag that marks a merge's deletions is not stored."""
        return self.merge is None or name != self.merge.delete_if


class RowBlock(msgspec.Struct, frozen=True, array_like=True):
    """A block of rows, encoded for `columns`. An empty part has one block without rows, to record the columns."""

    columns: tuple[TargetColumn, ...]
    rows: int
    bytes: int  # The size before compression.
    compressed: memoryview

    @property
    def data(self) -> memoryview:
        """The decompressed rows: CSV for PostgreSQL, or a MessagePack list of columns for SQLite."""
        return memoryview(pa.decompress(self.compressed, self.bytes, _CODEC)).cast("B")

    def write_to(self, write: Callable[[memoryview], object]) -> None:
        encoded = msgspec.msgpack.encode(self)
        write(memoryview(_LENGTH.pack(len(encoded))))
        write(memoryview(encoded))


def write_block(stream: BinaryIO, columns: tuple[TargetColumn, ...], rows: int, data: memoryview) -> None:
    compressed = memoryview(pa.compress(data, _CODEC))
    RowBlock(columns, rows, data.nbytes, compressed).write_to(stream.write)


def read_blocks(chunks: Iterable[bytes]) -> Iterator[RowBlock]:
    """Yield the complete blocks of a part, given its bytes in arbitrary chunks. Raises msgspec.DecodeError."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer)
            end = _LENGTH.size + length
            if len(buffer) < end:
                break
            encoded = buffer[_LENGTH.size : end]
            del buffer[:end]
            yield msgspec.msgpack.decode(encoded, type=RowBlock)
