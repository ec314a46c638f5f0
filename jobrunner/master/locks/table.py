"""The lock table: fencing tokens, output paths, and the winner of each output partition.

A winner is the attempt whose output a partition keeps, and a partition with a winner is sealed. All masters must
compute the same result from the log, so nothing here depends on a clock, randomness or set order.

Winners are stored packed, because they dominate the state of large jobs and are rarely read:

    data        reserved bytes, then alternating msgpack of a partition and of its output, in sealing order
    positions   for each partition, its output's offset in `data`, shifted by 24 bits, plus its size; 0 if not sealed

With a msgpack map header prepended, `data` is also the snapshot format, so it is copied rather than re-encoded.

Source: Burrows, The Chubby lock service, OSDI 2006, section 2.4 (sequencers).
"""

import struct
from array import array
from collections.abc import Container, Iterator, Mapping

import msgspec

from jobrunner.protocol.values import OutputFile
from jobrunner.support.ids import JobId, SessionId, StageName, Token


class SealedOutput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An attempt's complete, durable output files, and a digest of the input that it read."""

    attempt: int
    token: Token
    session: SessionId  # Used only to locate the attempt's logs.
    files: list[OutputFile]
    input_digest: int


_HEADER_BYTES_MAX = 5  # The largest msgpack map header.
_SIZE_BITS = 24
_SIZE_MAX = (1 << _SIZE_BITS) - 1  # Sixteen times the largest message that can report an output.
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SealedOutput).decode
_decode_map = msgspec.msgpack.Decoder(dict[int, msgspec.Raw]).decode


class PackedWinners(Mapping[int, SealedOutput]):
    """One stage's winners by partition. Entries are decoded on access and never replaced."""

    def __init__(self) -> None:
        # Reserved for the map header, so that a snapshot copies the data only once.
        self._data = bytearray(_HEADER_BYTES_MAX)
        self._positions = array("Q")
        self._count = 0

    def add(self, partition: int, output: SealedOutput) -> None:
        """Add a winner. Raises ValueError if the partition has one."""
        key = _encode(partition)
        encoded = _encode(output)
        self._index(partition, len(self._data) + len(key), len(encoded))
        self._data += key + encoded

    def _index(self, partition: int, start: int, size: int) -> None:
        # Append zeros, with some spare room so that growth is rare.
        if partition >= len(self._positions):
            self._positions.extend(bytes(partition + partition // 8 + 64 - len(self._positions)))
        if self._positions[partition]:
            raise ValueError(f"partition {partition} has a winner")
        if size > _SIZE_MAX:
            raise ValueError(f"the output of partition {partition} has {size} bytes")
        self._positions[partition] = start << _SIZE_BITS | size
        self._count += 1

    def __getitem__(self, partition: int) -> SealedOutput:
        if partition not in self:
            raise KeyError(partition)
        start = self._positions[partition] >> _SIZE_BITS
        size = self._positions[partition] & _SIZE_MAX
        return _decode(memoryview(self._data)[start : start + size])

    def __contains__(self, partition: object) -> bool:
        return isinstance(partition, int) and 0 <= partition < len(self._positions) and self._positions[partition] > 0

    def __iter__(self) -> Iterator[int]:
        return (partition for partition, position in enumerate(self._positions) if position)

    def __len__(self) -> int:
        return self._count

    def pack(self) -> msgspec.Raw:
        """Return a msgpack map from partition to output. It is a view, and must be released before the next `add`."""
        header = _msgpack_map_header(self._count)
        first = _HEADER_BYTES_MAX - len(header)
        self._data[first:_HEADER_BYTES_MAX] = header
        return msgspec.Raw(memoryview(self._data)[first:])

    @classmethod
    def unpack(cls, data: msgspec.Raw) -> "PackedWinners":
        """Rebuild the result of `pack`. Raises MsgspecError or ValueError if it is damaged."""
        unpacked = cls()
        outputs = _decode_map(data)
        unpacked._data += memoryview(data)[len(_msgpack_map_header(len(outputs))) :]
        offset = _HEADER_BYTES_MAX
        for partition, output in outputs.items():
            offset += len(_encode(partition))
            size = len(memoryview(output))
            unpacked._index(partition, offset, size)
            offset += size
        if offset != len(unpacked._data):
            raise ValueError(f"winners end at {offset}, not at {len(unpacked._data)}")
        return unpacked


def _msgpack_map_header(count: int) -> bytes:
    if count < 16:
        return bytes([0x80 | count])  # fixmap
    if count < 1 << 16:
        return struct.pack(">BH", 0xDE, count)  # map 16
    return struct.pack(">BI", 0xDF, count)  # map 32


class LockTable:
    """Tokens, output paths and write-once winners. Neither a lost worker nor a timeout removes a winner.

    Winners are removed only when the job is evicted (`forget`), or when output must be rewritten before any of it is
    published (`unseal`).
    """

    def __init__(self) -> None:
        self.last_token = 0
        self.winners: dict[tuple[JobId, StageName], PackedWinners] = {}
        self.paths: dict[str, JobId] = {}

    def next_token(self) -> Token:
        """Return the next fencing token. The counter is replicated, so it survives leader changes and restarts."""
        self.last_token += 1
        return Token(self.last_token)

    def winner(self, job: JobId, stage: StageName, partition: int) -> SealedOutput | None:
        winners = self.winners.get((job, stage))
        if winners is None:
            return None
        return winners.get(partition)

    def seal(self, job: JobId, stage: StageName, partition: int, output: SealedOutput) -> SealedOutput:
        """Make `output` the winner unless there already is one. Return the winner. Idempotent."""
        winners = self.winners.setdefault((job, stage), PackedWinners())
        if partition in winners:
            return winners[partition]
        winners.add(partition, output)
        return output

    def unseal(self, job: JobId, stage: StageName, partitions: Container[int]) -> None:
        """Remove the winners of these partitions, which will be written again."""
        remaining = PackedWinners()
        for partition, output in self.winners[job, stage].items():
            if partition not in partitions:
                remaining.add(partition, output)
        self.winners[job, stage] = remaining

    def reserve_path(self, url: str, job: JobId) -> JobId:
        """Reserve `url` for `job` unless another live job holds it. Return the holder. Idempotent."""
        return self.paths.setdefault(url, job)

    def find_overlapping(self, url: str) -> tuple[str, JobId] | None:
        """Find a live job whose output path contains `url` or lies inside it. Return the path and the job."""
        for path, job in self.paths.items():
            if path.startswith(f"{url}/") or url.startswith(f"{path}/"):
                return path, job
        return None

    def release_path(self, url: str, job: JobId) -> None:
        """Release `url` if `job` holds it. Idempotent."""
        if self.paths.get(url) == job:
            del self.paths[url]

    def forget(self, job: JobId, stages: list[StageName]) -> None:
        for stage in stages:
            self.winners.pop((job, stage), None)
