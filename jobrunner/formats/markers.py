"""The search for the marker at which a byte range of a binary file starts."""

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
