"""Logs of user code, and the files that `jobrunner replay` needs.

    jobs/JOB/logs/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}
    jobs/JOB/plan, jobs/JOB/code          kept once an attempt of the job has failed: the masters delete theirs

A log keeps the first bytes, up to a limit, and a last line that says how many were dropped. The end of both streams
stays in memory for the report of a failure. A file is created at its first byte. All agents of a host share these
directories, and delete those of the oldest jobs if there are too many or if they fill the disk.
"""

import contextlib
import logging
import os
import shutil
from collections import deque
from collections.abc import Container
from pathlib import Path
from typing import BinaryIO, NamedTuple

from jobrunner.files import make_directories, start_of, write_atomically
from jobrunner.ids import AttemptId, JobId

logger = logging.getLogger(__name__)

STREAMS = ("stdout", "stderr", "traceback")
_LOW_SHARE, _LOW_BYTES = 10, 1 << 30  # A disk is nearly full with less than a tenth, and less than 1 GiB, free.


class Tail:
    """The last bytes of stdout and stderr together."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._pieces: deque[bytes] = deque()
        self._bytes = 0

    def add(self, data: bytes) -> None:
        self._pieces.append(data[-self.bytes_max :])
        self._bytes += len(self._pieces[-1])
        while self._bytes - len(self._pieces[0]) >= self.bytes_max:
            self._bytes -= len(self._pieces.popleft())

    def text(self) -> str:
        return b"".join(self._pieces)[-self.bytes_max :].decode(errors="replace")


class StreamLog:
    """The file of one stream of an attempt. It has at most `bytes_max` bytes and the last line."""

    def __init__(self, cluster_dir: str, path: str, bytes_max: int, tail: Tail) -> None:
        self._cluster_dir = cluster_dir
        self._path = path
        self._room = bytes_max
        self._dropped = 0
        self._tail = tail
        self._file: BinaryIO | None = None

    def write(self, data: bytes) -> None:
        """Write what fits, and count the rest. Raises OSError."""
        self._tail.add(data)
        kept = data[: self._room]
        self._dropped += len(data) - len(kept)
        self._room -= len(kept)
        if kept:
            if self._file is None:
                _make_below(self._cluster_dir, os.path.dirname(self._path))
                self._file = open(self._path, "ab", buffering=0)  # noqa: SIM115
            self._file.write(kept)

    def close(self) -> None:
        """Write how many bytes were dropped, and close the file."""
        if self._file is not None:
            with contextlib.suppress(OSError), self._file as file:  # A full disk must not end the agent.
                if self._dropped:
                    file.write(f"\n[{self._dropped} more bytes dropped: attempt.log_bytes_max]\n".encode())
            self._file = None


class AttemptLog:
    """The log of one attempt, or of the import of a job's modules."""

    def __init__(self, cluster_dir: str, directory: str, *, bytes_max: int, tail_bytes_max: int) -> None:
        self._cluster_dir = cluster_dir
        self.directory = directory
        self.tail = Tail(tail_bytes_max)
        self.stdout = StreamLog(cluster_dir, os.path.join(directory, "stdout"), bytes_max, self.tail)
        self.stderr = StreamLog(cluster_dir, os.path.join(directory, "stderr"), bytes_max, self.tail)

    def tail_only(self) -> "AttemptLog":
        """Return a log that only keeps the end, in memory."""
        return AttemptLog(self._cluster_dir, self.directory, bytes_max=0, tail_bytes_max=self.tail.bytes_max)

    def traceback(self, text: str) -> None:
        """Write the user's traceback beside the streams. Raises OSError."""
        _make_below(self._cluster_dir, self.directory)
        with open(os.path.join(self.directory, "traceback"), "w", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text)

    def close(self) -> None:
        self.stdout.close()
        self.stderr.close()


def _make_below(cluster_dir: str, directory: str) -> None:
    make_directories(directory, levels=len(Path(directory).relative_to(cluster_dir).parts))


def log_directory(cluster_dir: str, attempt: AttemptId) -> str:
    return os.path.join(
        cluster_dir, "jobs", attempt.job, "logs", attempt.stage, str(attempt.partition), str(attempt.attempt)
    )


class LogRead(NamedTuple):
    """A piece of a log. `offset` is where it begins, and `total` the size of the log now."""

    data: bytes
    offset: int
    total: int


def read_log(cluster_dir: str, attempt: AttemptId, *, stream: str, offset: int, bytes_max: int) -> LogRead | None:
    """Read up to `bytes_max` of a log from `offset`, which counts from the end if it is negative.

    Return None if the job's logs are not here. Raises OSError.
    """
    assert stream in STREAMS, stream
    try:
        with open(os.path.join(log_directory(cluster_dir, attempt), stream), "rb") as file:
            total = os.fstat(file.fileno()).st_size
            began = start_of(offset, total)
            file.seek(began)
            return LogRead(file.read(bytes_max), began, total)
    except FileNotFoundError:  # The attempt has written nothing, or the logs of its job were deleted.
        return LogRead(b"", 0, 0) if os.path.isdir(os.path.join(cluster_dir, "jobs", attempt.job)) else None


def prune_logs(cluster_dir: str, jobs_max: int, running: Container[str] | None = None) -> None:
    """Delete the logs of all but the newest jobs. Job ids sort by time. Several agents may do this at once.

    With `running`, also delete the logs of other jobs if they fill the disk. Raises OSError.
    """
    jobs = os.path.join(cluster_dir, "jobs")
    try:
        names = sorted(os.listdir(jobs))
    except FileNotFoundError:
        return
    surplus = max(0, len(names) - jobs_max)
    for name in names[:surplus]:
        shutil.rmtree(os.path.join(jobs, name), ignore_errors=True)
    if running is not None:
        _make_room(jobs, [os.path.join(jobs, name) for name in names[surplus:] if name not in running])


def _make_room(jobs: str, oldest_first: list[str]) -> None:
    """On a disk that is short of bytes or inodes, delete logs until the rest takes no more than is free.

    So small logs stay on a disk that something else has nearly filled: deleting them would not help.
    """
    disk = os.statvfs(jobs)
    free_bytes, free_inodes = disk.f_bavail * disk.f_frsize, disk.f_favail
    lacks_bytes = free_bytes < min(disk.f_blocks * disk.f_frsize // _LOW_SHARE, _LOW_BYTES)
    lacks_inodes = free_inodes < disk.f_files // _LOW_SHARE
    if not (lacks_bytes or lacks_inodes):
        return
    usages = [_usage(path) for path in oldest_first]
    excess_bytes = sum(size for size, _ in usages) - free_bytes if lacks_bytes else 0
    excess_inodes = sum(inodes for _, inodes in usages) - free_inodes if lacks_inodes else 0
    for path, (size, inodes) in zip(oldest_first, usages, strict=True):
        if excess_bytes <= 0 and excess_inodes <= 0:
            return
        logger.warning("the disk is nearly full: deleting the logs in %s", path)
        shutil.rmtree(path, ignore_errors=True)
        excess_bytes -= 2 * size  # The logs take less, and as much more is free.
        excess_inodes -= 2 * inodes


def _usage(path: str) -> tuple[int, int]:
    """Return the bytes and the inodes that a directory occupies."""
    size = inodes = 0
    for parent, _, files in os.walk(path):
        for name in (".", *files):
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(parent, name)).st_blocks * 512
                inodes += 1
    return size, inodes


# --- files for replay -------------------------------------------------------------------------------------------------


REPLAY_FILES = ("plan", "code")


def replay_file(cluster_dir: str, job: JobId, name: str) -> str:
    assert name in REPLAY_FILES, name
    return os.path.join(cluster_dir, "jobs", job, name)


def keep_for_replay(cluster_dir: str, job: JobId, *, plan: str, code: str) -> None:
    """Keep the job's plan and code, which are in these files. Raises OSError."""
    _make_below(cluster_dir, os.path.join(cluster_dir, "jobs", job))
    for name, blob in (("code", code), ("plan", plan)):
        kept = replay_file(cluster_dir, job, name)
        try:
            os.link(blob, kept)
        except FileExistsError:
            continue
        except OSError:  # Another file system.
            with open(blob, "rb") as file:
                write_atomically(kept, file.read(), sync_file=False, sync_name=False)


def read_replay_file(cluster_dir: str, job: JobId, name: str) -> bytes | None:
    """Read one of REPLAY_FILES. Return None if it is not kept here. Raises OSError."""
    try:
        with open(replay_file(cluster_dir, job, name), "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None
