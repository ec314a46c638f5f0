"""Deletes saved task output from a local directory if it is too old or too large, or if the disk is nearly full.

A file with a second hard link belongs to a running job and takes no extra space, so deleting it would free none.
The output of an expensive stage is never deleted to make room on the disk. A job that lacks room names it.
"""

import contextlib
import errno
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from jobrunner.engine.resume.records import JOURNAL
from jobrunner.engine.resume.stores import DirectoryStore
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.system.disk_limit import disk_status
from jobrunner.support.system.files import remove_tree, user_cache
from jobrunner.support.system.ownership import other_writers

# The name of the store in a worker's directory, and in the user's cache.
FINISHED = "finished"

# A file with a job's id and this suffix lists the output of its expensive stages. An empty one stands for all files.
EXPENSIVE = ".expensive"

# A disk is nearly full if its free space is below a reserve: a tenth of its size, clamped to these bounds.
_RESERVE_DIVISOR = 10
_RESERVE_BYTES_MIN = 16 << 20
_RESERVE_BYTES_MAX = 1 << 30

# A full disk spares recent work of a hundredth of its size, up to this limit. It would gain little from deleting that,
# and a few kilobytes can hold many paid answers.
_SPARED_DIVISOR = 100
_SPARED_BYTES_MAX = 100 << 20


class _Usage(msgspec.Struct):
    """The disk usage of one lineage: the directory that is shared by a run and the runs that resume it."""

    path: str
    written_at: float
    # For each data file without a second hard link: whether it is cheap to compute, its size and its path.
    files: list[tuple[bool, int, str]] = []
    journal_bytes: int = 0  # The size of its journals, the files that record which tasks have finished.
    is_in_use: bool = False  # A running job has a hard link to one of its files.
    expensive_job: str = ""  # The last job that has marked it.

    @property
    def bytes(self) -> int:
        return self.journal_bytes + sum(size for _, size, _ in self.files)

    @property
    def cheap_bytes(self) -> int:
        return sum(size for is_cheap, size, _ in self.files if is_cheap)


def cache_store() -> DirectoryStore:
    """Return the store of this user's runs on embedded clusters. Its directory may not exist."""
    return DirectoryStore(os.path.abspath(os.path.join(user_cache(), "jobrunner", FINISHED)))


def stores_in_cluster_directory(directory: Path) -> list[DirectoryStore]:
    """Return the stores of a cluster's workers on this machine, for use while they are not running."""
    return [DirectoryStore(str(path)) for path in sorted(directory.absolute().glob(f"worker-*/{FINISHED}"))]


def create_cache() -> str:
    """Create the directory of `cache_store`, accessible only to this user, and return its path. Raises OSError."""
    path = cache_store().url
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    os.makedirs(path, mode=0o700, exist_ok=True)
    if reason := other_writers(os.path.dirname(path)) or other_writers(path):
        raise PermissionError(errno.EPERM, reason, path)
    return path


def is_disk_nearly_full(path: str) -> bool:
    """Return whether the disk of `path` is low on bytes or inodes. Raises OSError."""
    disk = disk_status(path)
    proportional_reserve = disk.f_blocks * disk.f_frsize // _RESERVE_DIVISOR
    reserve = min(max(proportional_reserve, _RESERVE_BYTES_MIN), _RESERVE_BYTES_MAX)
    lacks_bytes = disk.f_bavail * disk.f_frsize < reserve
    return lacks_bytes or _lacks_inodes(disk)


def room_on_filled_disk(error: BaseException, directory: str) -> int | None:
    """If an error shows that the disk of `directory` was full, return the bytes that are known to fit now."""
    cause = error if isinstance(error, OSError) else error.__cause__
    if not isinstance(cause, OSError) or cause.errno not in (errno.ENOSPC, errno.EDQUOT):
        return None

    # The error may have no path.
    with contextlib.suppress(OSError, TypeError, StopIteration):
        parent = next(filter(Path.exists, Path(cause.filename).parents))
        if parent.stat().st_dev == os.stat(directory).st_dev:
            disk = disk_status(directory)
            has_other_limit = cause.errno == errno.EDQUOT or _lacks_inodes(disk)
            return 0 if has_other_limit else disk.f_bavail * disk.f_frsize
    return None


def _lacks_inodes(disk: os.statvfs_result) -> bool:
    return disk.f_favail < disk.f_files // _RESERVE_DIVISOR


def prune(root: str, limits: ResumeSection, *, is_full: bool = False) -> None:
    """Delete expired work, and then the oldest work while there is too much, or the disk is low on space or `is_full`.

    Expensive work is deleted last, and only if it has expired or exceeds `limits.bytes_max`.
    A `limits.bytes_max` of 0 stops new work from being stored, but old work keeps the default limit. Ignores errors.
    """
    with contextlib.suppress(OSError):
        usages = [_usage(os.path.join(root, name)) for name in DirectoryStore(root).lineages()]
        bytes_max = limits.bytes_max or ResumeSection().bytes_max
        excess = sum(usage.bytes for usage in usages) - bytes_max
        expired_at = time.time() - limits.expiry_ms / 1000
        usages.sort(key=lambda usage: (bool(usage.expensive_job), usage.written_at))
        spared = set(_spared_paths(root, reversed(usages)))
        for usage in usages:
            is_expired = usage.written_at < expired_at and not usage.is_in_use
            if is_expired:
                excess -= _shrink(usage, usage.bytes)
            elif usage.path not in spared and (is_full or is_disk_nearly_full(root)):
                excess -= _shrink(usage, max(usage.cheap_bytes, excess))
            elif excess > 0:
                excess -= _shrink(usage, excess)


def _spared_paths(root: str, newest_first: Iterable[_Usage]) -> Iterator[str]:
    disk = disk_status(root)
    bytes_left = min(disk.f_blocks * disk.f_frsize // _SPARED_DIVISOR, _SPARED_BYTES_MAX)
    for usage in newest_first:
        if usage.cheap_bytes <= bytes_left and not _lacks_inodes(disk):
            bytes_left -= usage.cheap_bytes
            yield usage.path


def mark_expensive(directory: str, job: str, names: Iterable[str]) -> None:
    """Protect files of a lineage from a full disk. Raises OSError."""
    with open(os.path.join(directory, job + EXPENSIVE), "a") as marker:
        marker.write(" ".join(names) + "\n")


def describe_expensive_work(root: str) -> str:
    """Say which job's kept answers take the most room, if they take a megabyte. Ignores errors."""
    with contextlib.suppress(OSError, ValueError):
        usages = (_usage(os.path.join(root, name)) for name in DirectoryStore(root).lineages())
        largest = max((usage for usage in usages if usage.expensive_job), key=lambda usage: usage.bytes)
        if mebibytes := largest.bytes >> 20:
            return (
                f"{mebibytes:,} MiB of that disk keep the expensive work of job {largest.expensive_job}: "
                "resume that job, or delete its work with `jobrunner gc --delete`"
            )
    return ""


def expire(root: str, limits: ResumeSection) -> None:
    """Delete expired work, without measuring the rest. Ignores errors."""
    with contextlib.suppress(OSError):
        for name in DirectoryStore(root).lineages():
            path = os.path.join(root, name)
            if time.time() - os.stat(path).st_mtime > limits.expiry_ms / 1000:
                remove_tree(path)


def _usage(path: str) -> _Usage:
    usage = _Usage(path, time.time())
    # Another process may be deleting it.
    with contextlib.suppress(FileNotFoundError), os.scandir(path) as entries:
        usage.written_at = os.stat(path).st_mtime
        markers = [marker.read_text(errors="replace") for marker in Path(path).glob(f"*{EXPENSIVE}")]
        # The names of an attempt's files differ only in their last part.
        expensive = {name.rpartition(".")[0] for marker in markers for name in marker.split()}
        for entry in entries:
            status = entry.stat()
            if entry.name.endswith(JOURNAL):
                usage.journal_bytes += status.st_size
            elif entry.name.endswith(EXPENSIVE):
                usage.expensive_job = max(usage.expensive_job, entry.name.removesuffix(EXPENSIVE))
            elif status.st_nlink > 1:
                usage.is_in_use = True
            else:
                is_cheap = all(markers) and entry.name.rpartition(".")[0] not in expensive
                usage.files.append((is_cheap, status.st_size, entry.path))
    return usage


def _shrink(usage: _Usage, bytes_to_free: int) -> int:
    """Free about `bytes_to_free` of a lineage, cheap and large files first, and return the bytes freed."""
    if bytes_to_free >= usage.bytes - usage.journal_bytes and not usage.is_in_use:
        remove_tree(usage.path)
        return usage.bytes
    freed = 0
    for _, size, path in sorted(usage.files, reverse=True):
        if freed < bytes_to_free:
            remove_tree(path)
            freed += size

    # Deleting files must not postpone the expiry.
    with contextlib.suppress(OSError):
        os.utime(usage.path, (usage.written_at, usage.written_at))
    return freed


def move_to_cache(root: str, limits: ResumeSection) -> None:
    """Move the work in a directory on another file system to the user's cache, as far as it fits. Ignores errors."""
    with contextlib.suppress(OSError):
        for lineage in DirectoryStore(root).lineages():
            target = os.path.join(create_cache(), lineage)
            bytes_left = limits.bytes_max
            os.makedirs(target, mode=0o700, exist_ok=True)
            for path in sorted(Path(root, lineage).iterdir(), key=lambda path: path.suffix != JOURNAL):
                bytes_left -= path.stat().st_size
                # Append: tasks that wrote directly to the cache used the same name.
                if path.suffix in (JOURNAL, EXPENSIVE):
                    with open(os.path.join(target, path.name), "ab") as journal:
                        journal.write(path.read_bytes())
                elif bytes_left >= 0 and not is_disk_nearly_full(target):
                    shutil.move(path, os.path.join(target, path.name))
                path.unlink(missing_ok=True)
