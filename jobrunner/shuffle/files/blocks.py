"""Block files, which hold a map attempt's output on its worker's local disk, and the protocol for fetching them.

    magic (8) │ partition 0: Arrow IPC stream │ partition 1 ... │ index: msgpack │ trailer
    trailer: index offset u64, index length u32, crc32 of index u32, magic (8), little-endian

A partition holds pairs, stably sorted by key, or record batches (see `stored.py`). An empty partition has length 0.

A file is written under a temporary name and then renamed, so a file with its final name is complete. It is not synced,
so a power failure can corrupt it. The index and partitions have checksums, and the map is rerun if one does not match.

The path is JOB/STAGE/<partition>-<attempt>-<token>.jrb under the worker's blocks directory. This module never decodes
rows, so agents can use it without pyarrow.
"""

import contextlib
import os
import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, Final, Literal

import msgspec

from jobrunner.encoding.checksum import crc32
from jobrunner.errors import CorruptData
from jobrunner.failpoints import failpoint
from jobrunner.ids import AttemptId, Token
from jobrunner.protocol.values import Weights, heaviest_partitions
from jobrunner.protocol.worker import BlockOffer, MapDone
from jobrunner.spec.notes import AttemptNotes, TallyFunction, empty_tally
from jobrunner.system.files import open_named

SUFFIX = ".jrb"
CHUNK_BYTES = 1 << 18  # Read size.

ROWS_VERSION: Final = 2  # Version of the key and value encoding. Workers must not exchange rows of different versions.

_MAGIC = b"JRBLOCK%d" % ROWS_VERSION
_TRAILER = struct.Struct("<QII8s")


class BlockIndex(msgspec.Struct, frozen=True, array_like=True):
    """The index of a block file. Each list has one entry per partition."""

    attempt: AttemptId
    token: Token
    digest: int
    offsets: list[int]
    lengths: list[int]
    rows: list[int]
    checksums: list[int]  # crc32 of the partition's bytes.
    counters: dict[str, int] = {}  # The map's counters, in case the worker exits before reporting them.
    input_digest: int = 0  # For a merge task: the digest of the map outputs that it read.
    peaks: list[int] = []  # Size of the partition's largest batch, which a reader holds in memory.
    notes: AttemptNotes = msgspec.field(default_factory=AttemptNotes)  # Like `counters`.


_decoder = msgspec.msgpack.Decoder(BlockIndex)


def block_file(root: str, attempt: AttemptId, token: Token) -> str:
    """Return the path of an attempt's block file under the blocks directory `root`."""
    return f"{root}/{attempt.job}/{attempt.stage}/{attempt.partition}-{attempt.attempt}-{token}{SUFFIX}"


def block_path(root: Path, attempt: AttemptId, token: Token) -> Path:
    """Return `block_file` as a Path."""
    return Path(block_file(str(root), attempt, token))


class PartitionFile:
    """A writer of partitioned files that records the length, row count and checksum of each partition.

    Write each partition between `begin` and `end`. pyarrow can use this object as a binary file. Leaving the `with`
    block without calling `finish` or `publish` deletes the file.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offsets: list[int] = []
        self.lengths: list[int] = []
        self.rows: list[int] = []
        self.checksums: list[int] = []
        self.peaks: list[int] = []
        self._file: BinaryIO = open_named(path)
        self.position = self._file.write(_MAGIC)
        self._checksum = 0
        self._finished = False

    def __enter__(self) -> "PartitionFile":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()
        if not self._finished:
            self.path.unlink(missing_ok=True)

    def begin(self) -> None:
        self.offsets.append(self.position)
        self._checksum = 0

    def write(self, data: "bytes | memoryview") -> int:
        self._checksum = crc32(data, self._checksum)
        count = self._file.write(data)
        self.position += count
        return count

    def end(self, rows: int, *, peak: int = 0) -> None:
        self.peaks.append(peak)
        self.lengths.append(self.position - self.offsets[-1])
        self.rows.append(rows)
        self.checksums.append(self._checksum)

    # pyarrow requires `closed` and `flush`.
    closed = False

    def flush(self) -> None:
        pass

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
        tally: TallyFunction = empty_tally,
        input_digest: int = 0,
    ) -> int:
        """Append the index, rename the file to `path` and return its size in bytes."""
        counters, notes = tally()
        index = BlockIndex(
            attempt=attempt,
            token=token,
            digest=digest,
            offsets=self.offsets,
            lengths=self.lengths,
            rows=self.rows,
            checksums=self.checksums,
            counters=counters,
            input_digest=input_digest,
            peaks=self.peaks,
            notes=notes,
        )
        size = self.position + self._file.write(_encode_index(index, self.position))
        self._file.close()
        failpoint("map.block.temp")
        os.replace(self.path, path)
        self._finished = True
        failpoint("map.block.after")
        return size


def _encode_index(index: BlockIndex, offset: int) -> bytes:
    data = msgspec.msgpack.encode(index)
    return data + _TRAILER.pack(offset, len(data), crc32(data), _MAGIC)


def adopt_block(copy: Path, path: Path, report: MapDone) -> int:
    """Verify a copy of another attempt's block file, and move it to `path` as the output that `report` describes.

    Return its new size in bytes. Raises CorruptData if it is damaged or has other rows.
    """
    index = read_index(copy)
    if index.digest != report.digest or sum(index.rows) < report.rows:  # A report does not count header rows.
        raise CorruptData(f"{copy}: not the recorded output", path=str(copy))
    for partition in range(len(index.lengths)):
        check_partition(copy, index, partition)
    index = msgspec.structs.replace(
        index, attempt=report.attempt, token=report.token, counters=report.counters, notes=report.notes
    )
    with open(copy, "r+b") as file:
        end = file.seek(index.offsets[-1] + index.lengths[-1])
        index_bytes = file.write(_encode_index(index, end))
        size = file.truncate(end + index_bytes)
    os.replace(copy, path)
    return size


def read_index(path: Path) -> BlockIndex:
    """Read the index of a block file. Raises CorruptData (naming the file) or FileNotFoundError."""
    with open(path, "rb") as file:
        return _index_of(file, path)


def _index_of(file: BinaryIO, path: Path) -> BlockIndex:
    size = file.seek(0, os.SEEK_END)
    if size < len(_MAGIC) + _TRAILER.size:
        raise CorruptData(f"{path}: {size} bytes is too short for a block file", path=str(path))
    file.seek(size - _TRAILER.size)
    offset, length, checksum, magic = _TRAILER.unpack(file.read(_TRAILER.size))
    if magic != _MAGIC or offset + length + _TRAILER.size != size:
        raise CorruptData(f"{path}: not a block file, or torn", path=str(path))
    file.seek(offset)
    data = file.read(length)
    if crc32(data) != checksum:
        raise CorruptData(f"{path}: the index is damaged", path=str(path))
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise CorruptData(f"{path}: the index is not readable: {error}", path=str(path)) from error


def batch_peak(index: BlockIndex, partition: int) -> int:
    """Return the size in bytes of the partition's largest batch, or 0 if unknown."""
    if not index.peaks:
        return 0
    return index.peaks[partition]


def read_range(path: Path, offset: int, length: int) -> Iterator[bytes]:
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


def check_partition(path: Path, index: BlockIndex, partition: int) -> None:
    """Verify a partition's checksum without retaining its data. Raises CorruptData."""
    checksum = 0
    left = index.lengths[partition]
    chunk = memoryview(bytearray(min(left, CHUNK_BYTES)))  # Reused, so that it stays in the CPU cache.
    with open(path, "rb", buffering=0) as file:
        file.seek(index.offsets[partition])
        while left and (count := file.readinto(chunk[:left])):
            checksum = crc32(chunk[:count], checksum)
            left -= count
    if left or checksum != index.checksums[partition]:
        raise CorruptData(f"{path}: partition {partition} is damaged", path=str(path), partition=partition)


def read_partition_bytes(path: Path, partition: int, index: BlockIndex | None = None) -> bytes:
    """Read and verify a partition, which is an Arrow IPC stream or empty. Raises CorruptData, FileNotFoundError."""
    index = index or read_index(path)
    with open(path, "rb") as file:
        file.seek(index.offsets[partition])
        data = file.read(index.lengths[partition])  # A single read avoids the copy of joining chunks.
    if crc32(data) != index.checksums[partition]:
        raise CorruptData(f"{path}: partition {partition} is damaged", path=str(path), partition=partition)
    return data


def scan_blocks(root: Path) -> list[BlockOffer]:
    """Return all complete block files under `root`, sorted by attempt, and delete all other files.

    The agent calls this at startup, before any attempt runs. Only indexes are verified; reducers detect corrupt
    partitions.
    """
    offers = []
    for directory, _, names in os.walk(root):
        for name in names:
            path = Path(directory, name)
            offer = None
            if name.endswith(SUFFIX):
                offer = _offer(root, path)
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


def _offer(root: Path, path: Path) -> BlockOffer | None:
    try:
        index = read_index(path)
    except (CorruptData, OSError):
        return None
    if block_path(root, index.attempt, index.token) != path:
        return None
    return BlockOffer(
        attempt=index.attempt,
        token=index.token,
        digest=index.digest,
        rows=sum(index.rows),
        bytes=path.stat().st_size,
        counters=index.counters,
        notes=index.notes,
        input_digest=index.input_digest,
        weights=Weights(heaviest_partitions(index.lengths, index.rows)),
    )


# A reducer fetches map output from another worker's agent with `POST /blocks`.
#
#     request:   BlocksRequest as msgpack
#     response:  for each map, in request order: a header, then `length` bytes of the partition
#
# If a response is truncated, the reducer keeps the complete partitions and requests the rest again.

PATH = "/blocks"
MAPS_MAX = 2_000  # Keeps requests well below the server's size limit.


class BlocksRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request for partition `reducer` of the given map outputs."""

    job: str
    stage: str
    reducer: int
    maps: list[tuple[int, int, int]]  # (partition, attempt, token)
    rows_version: Literal[2]  # ROWS_VERSION


class Status(IntEnum):
    OK = 0
    MISSING = 1
    CORRUPT = 2


# Map partition, status, length, crc32 of the data, digest of the whole output, size of the largest batch.
HEADER = struct.Struct("<IBQIQQ")
