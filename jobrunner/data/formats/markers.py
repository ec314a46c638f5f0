"""Sync markers: the bytes between the blocks of a file, as in Avro, by which a split finds its first record."""

import hashlib
from typing import BinaryIO

_SEARCH_BYTES = 1 << 16


def find_marker(file: BinaryIO, marker: bytes, *, start: int, end: int) -> int | None:
    """Return the first offset in [start, end) at which `marker` starts, or None. Moves the file's position."""
    for offset in range(start, end, _SEARCH_BYTES):
        file.seek(offset)
        data = file.read(min(_SEARCH_BYTES, end - offset) + len(marker) - 1)
        if (index := data.find(marker)) >= 0:
            return offset + index
        if not data:
            break
    return None


def sync_marker(first_block: bytes) -> bytes:
    """Return a 16-byte sync marker for a new file, derived from a hash of its first records.

    A random marker would make the output of a job differ between runs. A constant marker would cause false split
    boundaries if a record contained another file of the same format.
    """
    return hashlib.sha256(first_block).digest()[:16]
