"""Log segments: the file format, the open segment, and the frame index.

    header  magic 6 "JRRAFT", version u16, member 32 (uuid, zero-padded), first_index u64, seed u32, crc u32 of these
    frame   magic 4 "JRF1", length u32, seed u32, check u32, head u32, payload
    payload kind 1 byte, then msgpack: (term, vote, commit, [(index, term, kind, data), ...])

All integers are little-endian. A frame is one synced write. `check` is the payload's CRC-32, seeded with `seed`. A
frame's seed is the previous frame's `check`, even across segments, and the header repeats the first seed. This chain
detects missing, duplicated and reordered frames. `head` is the CRC-32 of the frame's first 16 bytes, seeded with the
header's CRC. It protects the length, and distinguishes this file's frames from frames embedded in a payload.

The header layout never changes. A higher version or an unknown payload kind indicates a newer release.

The last frame may be followed by preallocated zeros, because syncs are faster if the file does not grow each time.

A crash can corrupt only the last frame of the last segment, because each write is synced before the next. That frame is
considered torn if no valid frame follows it, and either the file ends within it or one of its 512-byte sectors is all
zeros (sector writes are atomic). Any other failed check is corruption.

Source: etcd, server/storage/wal.
"""

import struct
import zlib
from array import array
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from jobrunner.consensus.core.messages import Entry
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.support.errors import CorruptData, LogTooNew
from jobrunner.support.ids import MemberId
from jobrunner.support.system.files import FileHandle

VERSION = 1
RECORD = 1  # The payload kind that this version writes.
SECTOR = 512

_HEADER = struct.Struct("<6sH32sQI")
_FRAME = struct.Struct("<4sIII")
_CRC = struct.Struct("<I")
_FRAME_MAGIC = b"JRF1"
HEADER_BYTES = _HEADER.size + _CRC.size
FRAME_BYTES = _FRAME.size + _CRC.size  # Size of a frame without its payload.


class _LogRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    term: int
    vote: MemberId | None
    commit: int
    entries: tuple[Entry, ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_LogRecord)


class SegmentHeader(msgspec.Struct, frozen=True):
    member: MemberId
    first_index: int  # Index of the next entry when the segment was created.
    seed: int
    crc: int  # CRC of the header. It seeds every frame's `head`.


class LogFrame(msgspec.Struct, frozen=True):
    offset: int
    length: int  # Length of the whole frame.
    check: int  # CRC of the payload.
    save: SaveRequest


def encode_header(member: MemberId, *, first_index: int, seed: int) -> tuple[bytes, SegmentHeader]:
    name = member.encode("ascii")
    assert 0 < len(name) <= 32, member
    data = _HEADER.pack(b"JRRAFT", VERSION, name, first_index, seed)
    crc = zlib.crc32(data)
    return data + _CRC.pack(crc), SegmentHeader(member, first_index, seed, crc)


def decode_header(data: bytes, path: str) -> SegmentHeader:
    """Decode a segment header. Raises CorruptData or LogTooNew.

    The header is never torn, because a segment is renamed into place only once its header is durable.
    """
    if len(data) < HEADER_BYTES:
        raise CorruptData(f"{path}: {len(data)} bytes are too short for a log segment", path=path, offset=0)
    magic, version, name, first_index, seed = _HEADER.unpack_from(data)
    (crc,) = _CRC.unpack_from(data, _HEADER.size)
    if magic != b"JRRAFT" or crc != zlib.crc32(data[: _HEADER.size]):
        raise CorruptData(f"{path}: the header of the log segment is damaged (offset 0)", path=path, offset=0)
    if version > VERSION:
        raise LogTooNew(f"{path}: log version {version}; this release supports {VERSION}", path=path, version=version)
    return SegmentHeader(MemberId(name.rstrip(b"\0").decode("ascii")), first_index, seed, crc)


def encode_frame(save: SaveRequest, header: SegmentHeader, seed: int) -> tuple[bytes, int]:
    """Return the encoded frame and its `check`, which seeds the next frame."""
    state = save.state
    payload = bytes((RECORD,)) + _encoder.encode(_LogRecord(state.term, state.vote, state.commit, save.entries))
    check = zlib.crc32(payload, seed)
    head = _FRAME.pack(_FRAME_MAGIC, len(payload), seed, check)
    return b"".join((head, _CRC.pack(zlib.crc32(head, header.crc)), payload)), check


def decode_payload(payload: bytes, path: str, offset: int) -> SaveRequest:
    """Decode the record of a valid frame. Raises LogTooNew if a newer release wrote it."""
    if payload[:1] != bytes((RECORD,)):
        raise LogTooNew(f"{path}: record of unknown kind {payload[:1].hex()} at offset {offset}", path=path)
    try:
        record = _decoder.decode(payload[1:])
    except msgspec.MsgspecError as error:
        raise LogTooNew(f"{path}: record at offset {offset} has a newer format ({error})", path=path) from None
    return SaveRequest(HardState(record.term, record.vote, record.commit), record.entries)


def read_frames(data: bytes, header: SegmentHeader, *, path: str, is_last: bool) -> Iterator[LogFrame]:
    """Yield the frames of a segment in order. In the last segment, stop at a torn frame.

    Raises CorruptData, with the file and offset, on any corruption.
    """
    offset = HEADER_BYTES
    seed = header.seed
    while offset < len(data):
        length = check_frame(data, offset, header)
        if length is None and end_of_nonzero(data, offset) == offset:
            # Only zeros follow. If frames were lost here, the next segment's seed will not match.
            return
        if length is None:
            if not (is_last and _is_torn(data, offset, header) and not _frame_follows(data, offset, header)):
                raise CorruptData(f"{path}: damaged record at offset {offset}", path=path, offset=offset)
            return
        _, _, frame_seed, check = _FRAME.unpack_from(data, offset)
        if frame_seed != seed:
            raise CorruptData(f"{path}: records are missing before offset {offset}", path=path, offset=offset)
        payload = data[offset + FRAME_BYTES : offset + length]
        yield LogFrame(offset, length, check, decode_payload(payload, path, offset))
        offset = offset + length
        seed = check


def end_of_nonzero(data: bytes, offset: int) -> int:
    """Return the position after the last non-zero byte, or `offset` if only zeros follow."""
    return offset + len(data[offset:].rstrip(b"\0"))


def _declared_length(data: bytes, offset: int, header: SegmentHeader) -> int | None:
    """Return the length of the frame at `offset`, or None if the fields before its payload are corrupt."""
    if offset + FRAME_BYTES > len(data):
        return None
    magic, length, _, _ = _FRAME.unpack_from(data, offset)
    (head,) = _CRC.unpack_from(data, offset + _FRAME.size)
    if magic != _FRAME_MAGIC or head != zlib.crc32(data[offset : offset + _FRAME.size], header.crc):
        return None
    return FRAME_BYTES + int(length)


def check_frame(data: bytes, offset: int, header: SegmentHeader) -> int | None:
    """Return the length of the frame at `offset`, or None if any part of it is corrupt."""
    length = _declared_length(data, offset, header)
    if length is None or offset + length > len(data):
        return None
    _, _, seed, check = _FRAME.unpack_from(data, offset)
    if zlib.crc32(data[offset + FRAME_BYTES : offset + length], seed) == check:
        return length
    return None


def _is_torn(data: bytes, offset: int, header: SegmentHeader) -> bool:
    """Return whether the bytes from `offset` on could be a single partially written frame."""
    if offset + FRAME_BYTES > len(data):
        return True
    length = _declared_length(data, offset, header)
    if length is not None and offset + length > len(data):
        return True
    written_end = end_of_nonzero(data, offset)
    if length is not None and offset + length < written_end:
        return False
    start = offset
    frame_end = max(offset + (length or FRAME_BYTES), written_end)
    while start < frame_end:
        end = min(start // SECTOR * SECTOR + SECTOR, frame_end)
        if not any(data[start:end]):
            return True
        start = end
    return False


def _frame_follows(data: bytes, offset: int, header: SegmentHeader) -> bool:
    """Return whether a valid frame follows `offset`, which proves that the frame at `offset` was once durable."""
    position = data.find(_FRAME_MAGIC, offset + 1)
    while position >= 0:
        if check_frame(data, position, header) is not None:
            return True
        position = data.find(_FRAME_MAGIC, position + 1)
    return False


PREALLOCATED_BYTES = 65_536  # Zeros appended when a frame exceeds the preallocated space.


class OpenSegment(msgspec.Struct):
    number: int
    path: str
    file: FileHandle
    header: SegmentHeader
    size: int  # Offset after the last frame.
    last_index: int = 0  # The highest entry in this segment that no later frame has replaced.
    last_frame: int = HEADER_BYTES  # Offset of the last frame.
    preallocated: int = 0  # Zero bytes after `size`.

    def write(self, frame: bytes, *, bytes_max: int) -> None:
        """Append a frame. Preallocation does not grow the file beyond `bytes_max`.

        Raises OSError, after which the segment must not be written again.
        """
        preallocated = self.preallocated - len(frame)
        if preallocated < 0:
            preallocated = max(min(PREALLOCATED_BYTES, bytes_max - self.size - len(frame)), 0)
            frame += bytes(preallocated)
        try:
            self.file.write(self.size, frame)
        except OSError:
            # A partial frame, or zeros within a sector, would look like corruption.
            with suppress(OSError):
                self.file.truncate(self.size)
            raise
        self.preallocated = preallocated

    def drop_preallocated(self) -> None:
        """Truncate the preallocated space. This is best effort: the next `LogStore.open` does it too."""
        if self.preallocated:
            with suppress(OSError):
                self.file.truncate(self.size)
                self.preallocated = 0


class FrameIndex:
    """Index of entry positions: parallel arrays with one item per frame, sorted by first entry index."""

    def __init__(self) -> None:
        self.first_indexes = array("Q")
        self.segment_numbers = array("I")
        self.offsets = array("Q")
        self.lengths = array("Q")

    def add(self, first: int, number: int, offset: int, length: int) -> None:
        """Add a frame of the segment `number`. Its entries replace all entries from the index `first` on."""
        kept_count = len(self.first_indexes)
        while kept_count and self.first_indexes[kept_count - 1] >= first:
            kept_count -= 1
        for column, value in zip(self._columns(), (first, number, offset, length), strict=True):
            del column[kept_count:]
            column.append(value)

    def drop_segment(self, number: int) -> None:
        dropped_count = 0
        while dropped_count < len(self.segment_numbers) and self.segment_numbers[dropped_count] <= number:
            dropped_count += 1
        for column in self._columns():
            del column[:dropped_count]

    def _columns(self) -> "tuple[array[int], array[int], array[int], array[int]]":
        return self.first_indexes, self.segment_numbers, self.offsets, self.lengths
