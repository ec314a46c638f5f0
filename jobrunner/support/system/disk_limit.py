"""A limit on the size of some directories, which makes them look like a disk of that size to this process.

A pod has such a limit, but its file system does not show it. Several processes write to the directories, and they
share nothing: each measures them again once it has written a small part of the limit.
"""

import contextlib
import errno
import os
import time
from collections.abc import Iterable

import msgspec

# All writers together may write this fraction of the limit without measuring, so that much stays in reserve.
_UNMEASURED_DIVISOR = 32

# A measurement is reused for this many times as long as it took, since there may be very many files.
_REUSE_FACTOR = 10

_BLOCK_BYTES = 4096  # The least that a file occupies.


class DiskLimit(msgspec.Struct, frozen=True):
    directories: tuple[str, ...] = ()
    bytes: int = 0
    writers: int = 1  # The processes that may write at once.


_limit = DiskLimit()
_allowed_bytes = 0  # What this process may write before it measures again.
_last_free_bytes = 0
_measure_at = 0.0


def set_disk_limit(limit: DiskLimit) -> None:
    global _limit
    _limit = limit


def disk_status(path: str | os.PathLike[str]) -> os.statvfs_result:
    """Like `os.statvfs`, but the size and the available space are at most those of the limit. Raises OSError."""
    global _last_free_bytes, _measure_at
    disk = os.statvfs(path)
    if not _is_limited(path):
        return disk

    if (began := time.monotonic()) >= _measure_at:
        _last_free_bytes = _free_bytes()
        _measure_at = began + _REUSE_FACTOR * (time.monotonic() - began)
    blocks = min(disk.f_blocks, _limit.bytes // disk.f_frsize)
    available = min(disk.f_bavail, _last_free_bytes // disk.f_frsize)
    return os.statvfs_result((disk.f_bsize, disk.f_frsize, blocks, available, available, *disk[5:]))


def claim_space(path: str, size: int) -> None:
    """Raise the error of a full disk if `size` more bytes in this file would exceed the limit."""
    global _allowed_bytes
    if not _is_limited(path):
        return

    _allowed_bytes -= max(size, _BLOCK_BYTES)
    if _allowed_bytes < 0:
        if size > _free_bytes():
            raise OSError(errno.ENOSPC, f"No space left on device (worker.disk_bytes is {_limit.bytes:,})", path)
        _allowed_bytes = _limit.bytes // _UNMEASURED_DIVISOR // _limit.writers


def _is_limited(path: str | os.PathLike[str]) -> bool:
    return any(f"{path}/".startswith(f"{directory}/") for directory in _limit.directories)


def _free_bytes() -> int:
    reserve = _limit.bytes // _UNMEASURED_DIVISOR
    return max(0, _limit.bytes - reserve - used_bytes(_limit.directories))


def used_bytes(directories: Iterable[str | os.PathLike[str]]) -> int:
    sizes: dict[int, int] = {}  # By inode, because kept work has hard links to map output.
    for directory in directories:
        for parent, _, files in os.walk(directory):
            for name in (".", *files):
                # Another process may have deleted it.
                with contextlib.suppress(OSError):
                    status = os.lstat(f"{parent}/{name}")
                    sizes[status.st_ino] = status.st_blocks * 512
    return sum(sizes.values())
