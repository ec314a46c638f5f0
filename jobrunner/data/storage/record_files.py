"""Files of numbered records, each of which can be read on its own.

    offset of record 0, 1, ..., end of the last record │ CRC-32 and data of record 0 │ ...

Offsets have 8 bytes and checksums 4, both little-endian.
"""

import os
import struct
from collections.abc import Iterator, Sequence
from itertools import accumulate

from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData

_OFFSET = struct.Struct("<Q")
_BOUNDS = struct.Struct("<QQ")
_CHECKSUM = struct.Struct("<I")
_CHUNK_RECORDS = 1_024


def pack_records(records: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the content of a file with these records, in chunks."""
    sizes = (_CHECKSUM.size + len(record) for record in records)
    offsets = accumulate(sizes, initial=_OFFSET.size * (len(records) + 1))
    yield b"".join(map(_OFFSET.pack, offsets))
    for start in range(0, len(records), _CHUNK_RECORDS):
        yield b"".join(_CHECKSUM.pack(crc32(record)) + record for record in records[start : start + _CHUNK_RECORDS])


def read_record_part(path: str, number: int, *, offset: int, bytes_max: int) -> tuple[bytes, bool]:
    """Return part of a stored record, and whether more follows. `verified_record` takes the joined parts.

    Raises OSError, or CorruptData if the file has no such part.
    """
    with open(path, "rb", buffering=0) as file:
        descriptor = file.fileno()
        file_bytes = os.fstat(descriptor).st_size
        index_bytes = int.from_bytes(os.pread(descriptor, _OFFSET.size, 0), "little")
        position = _OFFSET.size * number
        if not 0 <= position <= min(index_bytes, file_bytes) - _BOUNDS.size:
            raise CorruptData(f"{path} has no record {number}")
        start, end = _BOUNDS.unpack(os.pread(descriptor, _BOUNDS.size, position))
        if not start <= start + offset < end <= file_bytes:
            raise CorruptData(f"record {number} of {path} has no byte {offset}")
        remaining = end - start - offset
        return os.pread(descriptor, min(remaining, bytes_max), start + offset), remaining > bytes_max


def verified_record(stored: bytes) -> bytes:
    """Return the data of a stored record. Raises CorruptData."""
    record = stored[_CHECKSUM.size :]
    if stored[: _CHECKSUM.size] != _CHECKSUM.pack(crc32(record)):
        raise CorruptData("a record does not match its checksum")
    return record
