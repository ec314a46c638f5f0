"""Block files, which hold a map attempt's output on its worker's local disk, and the protocol for fetching them.

    magic (8) │ block 0 │ block 1 ... │ index │ description: msgpack │ schemas │ trailer

A block is one partition of the output: pairs, stably sorted by key (see `runs.py`), or record batches (see
`batch_blocks.py`). An empty block has length 0. The index has 12 bytes for each block: its end and its checksum. A
reader needs only the trailer, the schemas and the entries of its own blocks, so its cost does not depend on the number
of blocks in the file. Only files with record batches have schemas. Numbers are little-endian.

The path is JOB/STAGE/<partition>-<attempt>-<token>.jrb under the worker's blocks directory. This module never decodes
rows, so agents can use it without pyarrow.
"""

import contextlib
import mmap
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import partial
from operator import add
from pathlib import Path
from typing import BinaryIO, Final, Literal

import msgspec

from jobrunner.protocol.values import Weights
from jobrunner.protocol.worker import BlockOffer, MapResult
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData
from jobrunner.support.failpoints import failpoint
from jobrunner.support.ids import AttemptId, Token
from jobrunner.support.spec.notes import AttemptNotes, TallyFunction, empty_tally
from jobrunner.support.system.files import open_with_named_errors

SUFFIX = ".jrb"
CHUNK_BYTES = 1 << 18  # Read size.

# The version of the row encoding and the key hash. Different versions must never mix.
ROWS_VERSION: Final = 4

_MAGIC = b"JRBLOCK%d" % ROWS_VERSION

# The offset of a block's end, and the crc32 of its bytes.
_INDEX_ENTRY = struct.Struct("<QI")

# The fields of `_Trailer` before `schemas`, and the length of the schemas.
_FIELDS = struct.Struct("<QQIIII")

_TRAILER_END = struct.Struct("<I8s")  # The crc32 of the schemas and the fields, and the magic.
_TRAILER_BYTES = _FIELDS.size + _TRAILER_END.size

ReadAt = Callable[[int, int], bytes]  # Takes a length and an offset, like `os.pread`.


class _Trailer(msgspec.Struct, frozen=True):
    digest: int  # The digest of the whole map output.
    index_offset: int
    partitions: int
    description_length: int
    description_checksum: int
    schemas: bytes


class BlockDescription(msgspec.Struct, frozen=True, array_like=True):
    """A map attempt's report, stored in its block file in case the worker exits before sending the report."""

    attempt: AttemptId
    token: Token
    rows: int
    weights: Weights  # The sizes of the largest partitions and keys.
    counters: dict[str, int]
    notes: AttemptNotes
    input_digest: int  # The digest of the map outputs that the attempt read.


class BlockIndex(msgspec.Struct, frozen=True):
    """The locations of consecutive blocks of a file. Each list has one entry per block."""

    digest: int  # The digest of the whole map output.
    schemas: bytes
    offsets: list[int]
    lengths: list[int]
    checksums: list[int]


_decoder = msgspec.msgpack.Decoder(BlockDescription)


def block_file(root: str, attempt: AttemptId, token: Token) -> str:
    return f"{root}/{attempt.job}/{attempt.stage}/{attempt.partition}-{attempt.attempt}-{token}{SUFFIX}"


def block_path(root: Path, attempt: AttemptId, token: Token) -> Path:
    return Path(block_file(str(root), attempt, token))


class PartitionFile:
    """A writer of partitioned files that records the length, row count and checksum of each partition.

    Call `end` after each partition. Leaving the `with` block without calling `finish` or `publish` deletes the file.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offsets: list[int] = []
        self.lengths: list[int] = []
        self.rows: list[int] = []
        self.checksums: list[int] = []
        self._file: BinaryIO = open_with_named_errors(path)
        self.position = self._file.write(_MAGIC)
        self._start = self.position  # The offset of the current partition.
        self._checksum = 0
        self._finished = False

    def __enter__(self) -> "PartitionFile":
        return self

    def __exit__(self, *error: object) -> None:
        self._file.close()
        if not self._finished:
            self.path.unlink(missing_ok=True)

    def write(self, data: bytes | memoryview) -> None:
        self._checksum = crc32(data, self._checksum)
        self.position += self._file.write(data)

    def write_all(self, pieces: Iterable[bytes | memoryview]) -> None:
        for piece in pieces:
            self.write(piece)

    def end(self, rows: int) -> None:
        """End the current partition, which has `rows` rows, and start the next."""
        self.offsets.append(self._start)
        self.lengths.append(self.position - self._start)
        self.rows.append(rows)
        self.checksums.append(self._checksum)
        self._start = self.position
        self._checksum = 0

    def close(self) -> None:
        """Close the file, which can then be read until the `with` block ends."""
        self._file.close()

    def finish(self) -> None:
        """Close and keep the file. Used for spills, which only this process reads."""
        self._file.close()
        self._finished = True

    def publish(
        self,
        path: Path,
        *,
        attempt: AttemptId,
        token: Token,
        digest: int,
        weights: Weights,
        schemas: bytes = b"",
        tally: TallyFunction = empty_tally,
        input_digest: int = 0,
    ) -> int:
        """Append the index, rename the file to `path` and return its size. `tally` returns the counters and notes."""
        counters, notes = tally()
        description = BlockDescription(
            attempt=attempt,
            token=token,
            rows=sum(self.rows),
            weights=weights,
            counters=counters,
            notes=notes,
            input_digest=input_digest,
        )
        index = BlockIndex(
            digest=digest, schemas=schemas, offsets=self.offsets, lengths=self.lengths, checksums=self.checksums
        )

        size = self.position + self._file.write(_encode_tail(index, description))
        self._file.close()
        failpoint("map.block.temp")

        # A restarted worker reuses the files that have their final names, so only a complete file is renamed. There is
        # no fsync: if a power failure tears the file, a checksum fails and the map is rerun.
        os.replace(self.path, path)
        self._finished = True
        failpoint("map.block.after")
        return size


def _encode_tail(index: BlockIndex, description: BlockDescription) -> bytes:
    """Encode the index, description, schemas and trailer, which follow the last block of a file."""
    ends = map(add, index.offsets, index.lengths)
    entries = b"".join(map(_INDEX_ENTRY.pack, ends, index.checksums))
    encoded = msgspec.msgpack.encode(description)
    fields = _FIELDS.pack(
        index.digest, _blocks_end(index), len(index.lengths), len(encoded), crc32(encoded), len(index.schemas)
    )
    end = _TRAILER_END.pack(crc32(index.schemas + fields), _MAGIC)
    return b"".join([entries, encoded, index.schemas, fields, end])


def _blocks_end(index: BlockIndex) -> int:
    return len(_MAGIC) + sum(index.lengths)


def adopt_block(copy: Path, path: Path, report: MapResult, *, partitions: int = 0) -> int:
    """Verify a copy of another attempt's block file, and move it to `path` as the output that `report` describes.

    If it has fewer than `partitions`, it gets empty ones: a resumed run with `on_error="keep"` has one more.
    Return its new size in bytes. Raises CorruptData if the copy is damaged or does not match `report`.
    """
    with BlockReader(copy) as reader:
        index = reader.index()
        description = reader.description()
        # Verify every block now. Once the copy is accepted, a draining worker may leave with the intact original.
        for partition in range(len(index.lengths)):
            reader.check(index, partition)
    # A report omits rows sent to all reducers.
    if index.digest != report.digest or description.rows < report.rows:
        raise CorruptData(f"{copy}: not the recorded output", path=str(copy))
    # After a restart, `scan_blocks` deletes a file whose description and path name different attempts.
    description = msgspec.structs.replace(
        description, attempt=report.attempt, token=report.token, counters=report.counters, notes=report.notes
    )
    for _ in range(len(index.lengths), partitions):
        index.offsets.append(_blocks_end(index))
        index.lengths.append(0)
        index.checksums.append(0)
    with open(copy, "r+b") as file:
        file.seek(_blocks_end(index))
        file.write(_encode_tail(index, description))
        size = file.truncate()
    os.replace(copy, path)
    return size


def locate_blocks(read_at: ReadAt, size: int, partitions: range | None, name: str) -> BlockIndex:
    """Read the index entries of some partitions, or of all, from a block file of `size` bytes.

    Raises CorruptData, which names the file `name`. A damaged entry that is still plausible fails its block's checksum.
    """
    trailer = _read_trailer(read_at, size, name)
    if partitions is None:
        partitions = range(trailer.partitions)
    if partitions.stop > trailer.partitions:
        raise CorruptData(f"{name}: has {trailer.partitions} partitions, not {partitions.stop}", path=name)

    # A block starts where the previous one ends.
    first = max(partitions.start - 1, 0)
    length = (partitions.stop - first) * _INDEX_ENTRY.size
    data = _read_exactly(read_at, length, trailer.index_offset + first * _INDEX_ENTRY.size, name)
    entries = _INDEX_ENTRY.iter_unpack(data)
    start = len(_MAGIC)
    if partitions.start:
        start, _ = next(entries)

    index = BlockIndex(digest=trailer.digest, schemas=trailer.schemas, offsets=[], lengths=[], checksums=[])
    for end, checksum in entries:
        if not len(_MAGIC) <= start <= end <= trailer.index_offset:
            raise CorruptData(f"{name}: the index is damaged", path=name)
        index.offsets.append(start)
        index.lengths.append(end - start)
        index.checksums.append(checksum)
        start = end
    return index


def _read_trailer(read_at: ReadAt, size: int, name: str) -> _Trailer:
    if size < len(_MAGIC) + _TRAILER_BYTES:
        raise CorruptData(f"{name}: {size} bytes is too short for a block file", path=name)
    data = _read_exactly(read_at, _TRAILER_BYTES, size - _TRAILER_BYTES, name)
    digest, index_offset, partitions, description_length, description_crc, schemas_length = _FIELDS.unpack_from(data)
    checksum, magic = _TRAILER_END.unpack_from(data, _FIELDS.size)
    schemas_offset = index_offset + partitions * _INDEX_ENTRY.size + description_length
    if magic != _MAGIC or schemas_offset + schemas_length + _TRAILER_BYTES != size:
        raise CorruptData(f"{name}: not a block file, or torn", path=name)
    schemas = _read_exactly(read_at, schemas_length, schemas_offset, name)
    if crc32(schemas + data[: _FIELDS.size]) != checksum:
        raise CorruptData(f"{name}: the trailer is damaged", path=name)
    return _Trailer(digest, index_offset, partitions, description_length, description_crc, schemas)


def _read_exactly(read_at: ReadAt, length: int, offset: int, name: str) -> bytes:
    data = b""
    # One call reads less than 2 GiB.
    while len(data) < length:
        more = read_at(length - len(data), offset + len(data))
        if not more:
            raise CorruptData(f"{name}: ends {length - len(data)} bytes early", path=name)
        data += more
    return data


class BlockReader:
    """An open block file. Use it in a `with` block. Raises FileNotFoundError, and CorruptData that names the file."""

    def __init__(self, path: Path | str) -> None:
        self.name = str(path)
        self._descriptor = os.open(path, os.O_RDONLY)
        self._read_at = partial(os.pread, self._descriptor)

    def __enter__(self) -> "BlockReader":
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._descriptor)

    def _size(self) -> int:
        return os.lseek(self._descriptor, 0, os.SEEK_END)

    def index(self, partitions: range | None = None) -> BlockIndex:
        """Return the locations of the blocks of some partitions, or of all."""
        return locate_blocks(self._read_at, self._size(), partitions, self.name)

    def description(self) -> BlockDescription:
        trailer = _read_trailer(self._read_at, self._size(), self.name)
        data = self.read(trailer.index_offset + trailer.partitions * _INDEX_ENTRY.size, trailer.description_length)
        if crc32(data) != trailer.description_checksum:
            raise CorruptData(f"{self.name}: the description is damaged", path=self.name)
        try:
            return _decoder.decode(data)
        except msgspec.DecodeError as error:
            raise CorruptData(f"{self.name}: the description is not readable: {error}", path=self.name) from error

    def read(self, offset: int, length: int) -> bytes:
        """Return bytes without verifying them."""
        return _read_exactly(self._read_at, length, offset, self.name)

    def block(self, index: BlockIndex, number: int) -> bytes:
        """Read and verify the block that is at position `number` of `index`."""
        data = self.read(index.offsets[number], index.lengths[number])
        self._verify_checksum(crc32(data), index, number)
        return data

    def mapped(self, index: BlockIndex, number: int) -> memoryview:
        """Like `block`, but return a view of the file, which outlives this reader. Block files never change."""
        file = mmap.mmap(self._descriptor, 0, access=mmap.ACCESS_READ, trackfd=False)
        data = memoryview(file)[index.offsets[number] :][: index.lengths[number]]
        self._verify_checksum(crc32(data), index, number)
        return data

    def check(self, index: BlockIndex, number: int) -> None:
        """Verify a block like `block`, without retaining its data."""
        checksum = 0
        end = index.offsets[number] + index.lengths[number]
        for start in range(index.offsets[number], end, CHUNK_BYTES):
            checksum = crc32(self.read(start, min(CHUNK_BYTES, end - start)), checksum)
        self._verify_checksum(checksum, index, number)

    def _verify_checksum(self, checksum: int, index: BlockIndex, number: int) -> None:
        if checksum != index.checksums[number]:
            raise CorruptData(f"{self.name}: the block at byte {index.offsets[number]} is damaged", path=self.name)


def read_range(path: Path | str, offset: int, length: int) -> Iterator[bytes]:
    """Yield a file range in chunks. Raises CorruptData if the file is truncated."""
    if not length:
        return
    with open(path, "rb", buffering=0) as file:
        file.seek(offset)
        while length:
            data = file.read(min(length, CHUNK_BYTES))
            if not data:
                raise CorruptData(f"{path}: ends {length} bytes early", path=str(path))
            length -= len(data)
            yield data


def scan_blocks(root: Path) -> list[BlockOffer]:
    """Return the complete block files under `root`, sorted by attempt, to offer to the masters. Delete other files.

    The agent calls this at startup, before any attempt runs. It does not verify the blocks: reducers do.
    """
    offers = []
    for directory, _, names in os.walk(root):
        for name in names:
            path = Path(directory, name)
            offer = None
            if name.endswith(SUFFIX):
                offer = _read_offer(root, path)
            if offer is None:
                path.unlink(missing_ok=True)
            else:
                offers.append(offer)
    return sorted(offers, key=lambda offer: (offer.attempt, offer.token))


def delete_blocks(root: Path, blocks: Iterable[BlockOffer]) -> None:
    """Delete the files of these blocks, ignoring disk errors."""
    for block in blocks:
        with contextlib.suppress(OSError):
            block_path(root, block.attempt, block.token).unlink(missing_ok=True)


def _read_offer(root: Path, path: Path) -> BlockOffer | None:
    try:
        with BlockReader(path) as file:
            digest = file.index(range(0)).digest
            description = file.description()
    except CorruptData, OSError:
        return None
    if block_path(root, description.attempt, description.token) != path:
        return None
    return BlockOffer(digest=digest, bytes=path.stat().st_size, **msgspec.structs.asdict(description))


# A reducer fetches map output from another worker's agent with `POST /blocks`.
#
#     request:   BlocksRequest as msgpack
#     response:  for each map, in request order, a HEADER, and if its status is OK:
#                the schemas, unless they equal the previous ones │ a BLOCK_ENTRY for each block │ the blocks
#
# If a response is truncated, the reducer keeps the blocks of the complete maps and requests the rest again.

PATH = "/blocks"
MAPS_MAX = 2_000  # Keeps requests well below the server's size limit.

# The limit for a request with several maps. It bounds the server's memory for index entries.
BLOCKS_MAX = 100_000


class BlocksRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request for the partitions from `first` up to but excluding `end` of the given map outputs."""

    job: str
    stage: str
    first: int
    end: int
    maps: list[tuple[int, int, int]]  # The task number, attempt number and fencing token of each map.
    rows_version: Literal[4]  # ROWS_VERSION


class BlockStatus(IntEnum):
    OK = 0
    MISSING = 1
    CORRUPT = 2


# The map's task number, status, digest of the whole output, whether schemas follow, their length, their crc32.
HEADER = struct.Struct("<IBQ?II")
BLOCK_ENTRY = struct.Struct("<QI")  # The length and the crc32 of a block.
