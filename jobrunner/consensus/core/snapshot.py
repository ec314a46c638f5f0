"""Snapshot format and transfer. A snapshot holds the state as of an entry and replaces the log up to that entry.

    file  magic 6 "JRSNAP", version u16, meta length u32, data length u64, crc u32 of all the rest, meta, data
    meta  msgpack: (index, term, voters, learners, log index of that configuration)

All integers are little-endian. The CRC covers header, meta and data, so a corrupt file is always rejected. A follower
that is too far behind to catch up from the log receives the same bytes in chunks. Each chunk has its own CRC, and the
whole snapshot is verified again at the end.
"""

import struct
import zlib
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.messages import Configuration, Member, SnapshotChunk
from jobrunner.support.errors import CorruptData, LogTooNew

VERSION = 1
_MAGIC = b"JRSNAP"
_HEADER = struct.Struct("<6sHIQ")
_CRC = struct.Struct("<I")
_encoder = msgspec.msgpack.Encoder()


class _SnapshotMetadata(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    index: int
    term: int
    voters: tuple[Member, ...]
    learners: tuple[Member, ...]
    config_index: int


_decoder = msgspec.msgpack.Decoder(_SnapshotMetadata)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state machine's data and the membership as of the entry at (`index`, `term`)."""

    index: int
    term: int
    membership: Membership
    data: bytes | bytearray = field(repr=False)


class SnapshotReader(Protocol):
    """A stored snapshot that is read in chunks. It stays readable after a newer one replaces it."""

    index: int
    term: int
    size: int

    def read(self, offset: int, length: int) -> bytes: ...


def encode_head(snapshot: Snapshot) -> bytes:
    """Encode the header and metadata that precede the state machine's data."""
    membership = snapshot.membership
    configuration = membership.configuration
    meta = _encoder.encode(
        _SnapshotMetadata(
            index=snapshot.index,
            term=snapshot.term,
            voters=configuration.voters,
            learners=configuration.learners,
            config_index=membership.index,
        )
    )
    header = _HEADER.pack(_MAGIC, VERSION, len(meta), len(snapshot.data))
    crc = zlib.crc32(snapshot.data, zlib.crc32(meta, zlib.crc32(header)))
    return b"".join((header, _CRC.pack(crc), meta))


def decode_snapshot(data: bytes, path: str) -> Snapshot:
    """Decode a snapshot file. Raises CorruptData or LogTooNew."""
    start = _HEADER.size + _CRC.size
    if len(data) < start or not data.startswith(_MAGIC):
        raise CorruptData(f"{path} is not a snapshot", path=path, offset=0)
    _, version, meta_length, length = _HEADER.unpack_from(data)
    if version > VERSION:
        raise LogTooNew(
            f"{path}: snapshot version {version}; this release supports {VERSION}", path=path, version=version
        )
    (crc,) = _CRC.unpack_from(data, _HEADER.size)
    body = memoryview(data)[start:]
    if len(body) != meta_length + length or zlib.crc32(body, zlib.crc32(data[: _HEADER.size])) != crc:
        raise CorruptData(f"{path}: the snapshot is damaged or truncated", path=path, offset=0)
    try:
        meta = _decoder.decode(body[:meta_length])
    except msgspec.MsgspecError as error:
        raise LogTooNew(f"{path}: the snapshot has a newer format ({error})", path=path) from None
    membership = Membership.of(meta.config_index, Configuration(meta.voters, meta.learners))
    return Snapshot(meta.index, meta.term, membership, bytes(body[meta_length:]))


def read_chunk(source: SnapshotReader, *, term: int, offset: int, bytes_max: int) -> SnapshotChunk:
    data = source.read(offset, bytes_max)
    return SnapshotChunk(
        term=term,
        index=source.index,
        snapshot_term=source.term,
        offset=offset,
        size=source.size,
        crc=zlib.crc32(data),
        data=data,
    )


@dataclass(slots=True)
class IncomingSnapshot:
    index: int
    term: int
    size: int
    data: bytearray = field(default_factory=bytearray, repr=False)

    def matches(self, chunk: SnapshotChunk) -> bool:
        return (self.index, self.term, self.size) == (chunk.index, chunk.snapshot_term, chunk.size)

    def add(self, chunk: SnapshotChunk) -> Snapshot | None:
        """Add a chunk. Return the snapshot once it is complete.

        Corrupt and out-of-order chunks are ignored. If the complete snapshot is corrupt, the transfer restarts.
        """
        if chunk.offset != len(self.data) or zlib.crc32(chunk.data) != chunk.crc or not chunk.data:
            return None
        if len(self.data) + len(chunk.data) > self.size:
            self.data.clear()
            return None
        self.data += chunk.data
        if len(self.data) < self.size:
            return None
        try:
            snapshot = decode_snapshot(bytes(self.data), "a snapshot from the leader")
        except CorruptData:
            snapshot = None
        if snapshot is None or (snapshot.index, snapshot.term) != (self.index, self.term):
            self.data.clear()
            return None
        return snapshot
