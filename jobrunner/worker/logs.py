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
import threading
from collections import deque
from collections.abc import Container
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO, NamedTuple

from jobrunner.files import make_directories, start_of, write_atomically
from jobrunner.ids import AttemptId, JobId
from jobrunner.protocol.worker import CommitTaskDone, Ended, Failed
from jobrunner.spec.settings import Settings
from jobrunner.storage.filesystem import open_filesystem, use_config_dir
from jobrunner.storage.urls import is_local, local_path, refuse_password, scheme_of, shown_url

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
        _make_space(jobs, [os.path.join(jobs, name) for name in names[surplus:] if name not in running])


def _make_space(jobs: str, oldest_first: list[str]) -> None:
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


# --- log store -------------------------------------------------------------------------------------------------------
# Copies logs of attempts to `worker.logs_url`, where they outlive the worker's disk, and reads them back.
#
#     URL/JOB/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}
#
# Every worker can read the logs of all others there. So masters and clients ask any worker, and need no access to the
# store. Nothing is deleted there: a rule of the bucket may do that.


_THREADS = 2
_WAITING_MAX = 1_000  # Attempts whose logs wait to be copied. Those of later ones are left out.
_TRIES_MAX = 3
_WITH_DIRECTORIES = ("hdfs", "webhdfs", "sftp")  # The others make the path of a new file, or have no directories.


class LogStore:
    """The logs below `worker.logs_url`. Without this setting the methods do nothing. Only `keep` never blocks."""

    def __init__(self, settings: Settings, cluster_dir: str) -> None:
        """Raises SpecError if the URL has a password."""
        self._url = settings.worker.logs_url.rstrip("/")
        self._keeps_all = settings.worker.logs_kept == "all"
        self._config_dir = settings.storage.config_dir
        self._cluster_dir = cluster_dir
        self._threads: ThreadPoolExecutor | None = None
        self._waiting = 0
        self._left_out = 0
        self._lock = threading.Lock()
        if self._url:
            refuse_password(self._url, "worker.logs_url")

    # --- copy --------------------------------------------------------------------------------------------------------

    def keep(self, ended: Ended) -> None:
        """Copy the logs of an attempt that has ended, in the background."""
        if not self._url or not (isinstance(ended, Failed) or self._keeps_all) or isinstance(ended, CommitTaskDone):
            return
        with self._lock:
            if self._waiting >= _WAITING_MAX:
                self._left_out += 1
                return
            self._waiting += 1
        self._threads = self._threads or ThreadPoolExecutor(_THREADS, "log-store")
        self._threads.submit(self._copy, ended.attempt)

    def _copy(self, attempt: AttemptId) -> None:
        for tries in range(1, _TRIES_MAX + 1):
            try:
                for stream in STREAMS:
                    self._copy_stream(attempt, stream)
                break
            except Exception as error:  # Each library of a store has errors of its own.
                if tries == _TRIES_MAX:
                    logger.warning("%s: its logs are not in %s: %s", attempt, shown_url(self._url), error)
        with self._lock:
            self._waiting -= 1
            left_out, self._left_out = self._left_out, 0
        if left_out:
            logger.warning("logs of %d attempts are not in %s: it is too slow", left_out, shown_url(self._url))

    def _copy_stream(self, attempt: AttemptId, stream: str) -> None:
        try:
            with open(os.path.join(log_directory(self._cluster_dir, attempt), stream), "rb") as file:
                data = file.read()
        except FileNotFoundError:  # The attempt has written nothing there.
            return
        url = f"{self._url}/{attempt}/{stream}"
        if is_local(url):
            path = local_path(url)
            os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
            write_atomically(path, data, sync_file=False, sync_name=False)
            return
        use_config_dir(self._config_dir)
        filesystem, path = open_filesystem(url)
        if scheme_of(url) in _WITH_DIRECTORIES:
            filesystem.makedirs(os.path.dirname(path), exist_ok=True)
        filesystem.pipe_file(path, data)

    # --- read --------------------------------------------------------------------------------------------------------

    def read(self, attempt: AttemptId, *, stream: str, offset: int, bytes_max: int) -> LogRead | None:
        """Do what `read_log` does. Return None if the store does not have the log. Raises OSError."""
        if not self._url:
            return None
        url = f"{self._url}/{attempt}/{stream}"
        try:
            if is_local(url):
                with open(local_path(url), "rb") as file:
                    data = file.read()
            else:
                use_config_dir(self._config_dir)
                filesystem, path = open_filesystem(url)
                data = bytes(filesystem.cat_file(path))
        except FileNotFoundError:
            return None
        began = start_of(offset, len(data))
        return LogRead(data[began : began + bytes_max], began, len(data))

    def close(self) -> None:
        """Give up what waits. What is being copied goes on."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
