"""Logs of user code, the files that `jobrunner replay` needs, and the remote log store.

    jobs/JOB/logs/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}
    jobs/JOB/plan, jobs/JOB/code          kept once an attempt has failed, because the masters delete their copies

A log is truncated at a size limit and then ends with a line that gives the number of dropped bytes. The tail of both
streams is kept in memory for failure reports. Files are created on the first write. All agents on a host share these
directories, and prune the oldest jobs when there are too many or the disk is nearly full.
"""

import contextlib
import logging
import os
import shutil
import threading
from collections.abc import Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

from jobrunner.data.storage.filesystem import open_filesystem, use_config_dir
from jobrunner.data.storage.urls import is_local, local_path, refuse_password, scheme_of, shown_url
from jobrunner.protocol.values import LogChunk
from jobrunner.protocol.worker import AttemptFailure, CommitTaskResult, Ended
from jobrunner.support.ids import HASH, AttemptId, JobId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import clamp_offset, make_directories, write_atomically

logger = logging.getLogger(__name__)

STREAMS = ("stdout", "stderr", "traceback")
TAIL_BYTES = 16_384  # The end of a failed attempt's log, which the masters store.
# A disk is nearly full if less than a tenth of it and less than 1 GiB is free.
_LOW_SPACE_DIVISOR = 10
_LOW_SPACE_BYTES = 1 << 30


class Tail:
    """The last bytes of stdout and stderr, interleaved."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._data = bytearray()

    def add(self, data: bytes) -> None:
        self._data += data[-self.bytes_max :]
        del self._data[: -self.bytes_max]

    def text(self) -> str:
        return self._data.decode(errors="replace")


class StreamLog:
    """The log file for one stream of an attempt: at most `bytes_max` bytes plus a truncation note."""

    def __init__(self, cluster_dir: str, path: str, bytes_max: int, tail: Tail) -> None:
        self._cluster_dir = cluster_dir
        self._path = path
        self._remaining = bytes_max
        self._dropped = 0
        self._tail = tail
        self._file: BinaryIO | None = None

    def write(self, data: bytes) -> None:
        """Write up to the size limit, and count the dropped bytes. Raises OSError."""
        self._tail.add(data)
        kept_data = data[: self._remaining]
        self._dropped += len(data) - len(kept_data)
        self._remaining -= len(kept_data)
        if kept_data:
            if self._file is None:
                _make_subdirectory(self._cluster_dir, os.path.dirname(self._path))
                self._file = open(self._path, "ab", buffering=0)  # noqa: SIM115
            self._file.write(kept_data)

    def close(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError), self._file as file:  # A full disk must not crash the agent.
                if self._dropped:
                    file.write(f"\n[{self._dropped} more bytes dropped: attempt.log_bytes_max]\n".encode())
            self._file = None


class AttemptLog:
    """The log of one attempt, or of the import of a job's modules."""

    def __init__(self, cluster_dir: str, directory: str, *, bytes_max: int, tail_bytes_max: int = TAIL_BYTES) -> None:
        self._cluster_dir = cluster_dir
        self.directory = directory
        self.tail = Tail(tail_bytes_max)
        self.stdout = StreamLog(cluster_dir, os.path.join(directory, "stdout"), bytes_max, self.tail)
        self.stderr = StreamLog(cluster_dir, os.path.join(directory, "stderr"), bytes_max, self.tail)

    def tail_only(self) -> "AttemptLog":
        return AttemptLog(self._cluster_dir, self.directory, bytes_max=0)  # Its streams write no files.

    def traceback(self, text: str) -> None:
        """Write the user's traceback next to the stream files. Raises OSError."""
        _make_subdirectory(self._cluster_dir, self.directory)
        Path(self.directory, "traceback").write_text(text, encoding="utf-8", errors="backslashreplace")

    def close(self) -> None:
        self.stdout.close()
        self.stderr.close()


def _make_subdirectory(cluster_dir: str, directory: str) -> None:
    make_directories(directory, levels=len(Path(directory).relative_to(cluster_dir).parts))


def log_directory(cluster_dir: str, attempt: AttemptId) -> str:
    return os.path.join(
        cluster_dir, "jobs", attempt.job, "logs", attempt.stage, str(attempt.partition), str(attempt.attempt)
    )


def read_log(cluster_dir: str, attempt: AttemptId, *, stream: str, offset: int, bytes_max: int) -> LogChunk | None:
    """Read up to `bytes_max` bytes of a log from `offset`, which is relative to the end if negative.

    Return None if the job's logs are not on this host. Raises OSError.
    """
    assert stream in STREAMS, stream
    try:
        with open(os.path.join(log_directory(cluster_dir, attempt), stream), "rb") as file:
            total = os.fstat(file.fileno()).st_size
            start = clamp_offset(offset, total)
            file.seek(start)
            return LogChunk(file.read(bytes_max), start, total)
    except FileNotFoundError:  # The attempt wrote nothing, or its job's logs were deleted.
        if not os.path.isdir(os.path.join(cluster_dir, "jobs", attempt.job)):
            return None
        return LogChunk(b"", 0, 0)


def prune_logs(cluster_dir: str, jobs_max: int, running: Container[str] | None = None) -> None:
    """Delete the logs of all but the newest jobs. Job ids sort by time. Safe to run concurrently in several agents.

    If `running` is given, also delete the logs of jobs outside it if the disk is nearly full. Raises OSError.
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
    """If the disk is low on bytes or inodes, delete logs until the rest use no more than the free space.

    Small logs are thus kept on a disk that is full for other reasons, where deleting them would not help.
    """
    disk = os.statvfs(jobs)
    free_bytes = disk.f_bavail * disk.f_frsize
    free_inodes = disk.f_favail
    lacks_bytes = free_bytes < min(disk.f_blocks * disk.f_frsize // _LOW_SPACE_DIVISOR, _LOW_SPACE_BYTES)
    lacks_inodes = free_inodes < disk.f_files // _LOW_SPACE_DIVISOR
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
        excess_bytes -= 2 * size  # Usage shrinks and free space grows by the same amount.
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


def is_replay_file(name: str) -> bool:
    return name in REPLAY_FILES or HASH.fullmatch(name) is not None


def replay_file(cluster_dir: str, job: JobId, name: str) -> str:
    """Return the path of one of REPLAY_FILES, or of the large blob with this hash."""
    assert is_replay_file(name), name
    return os.path.join(cluster_dir, "jobs", job, name)


def keep_for_replay(cluster_dir: str, job: JobId, *, plan: str, code: str, large_blobs: Sequence[str] = ()) -> None:
    """Preserve the job's plan and code for replay, and its large blobs if they can be linked. Raises OSError."""
    _make_subdirectory(cluster_dir, os.path.join(cluster_dir, "jobs", job))
    for name, blob in (("code", code), ("plan", plan)):
        target = replay_file(cluster_dir, job, name)
        try:
            os.link(blob, target)
        except FileExistsError:
            continue
        except OSError:  # Hard links do not work across file systems.
            write_atomically(target, Path(blob).read_bytes(), sync_file=False, sync_name=False)
    for blob in large_blobs:
        with contextlib.suppress(FileExistsError):
            os.link(blob, replay_file(cluster_dir, job, os.path.basename(blob)))


def replay_blobs(cluster_dir: str) -> dict[JobId, list[str]]:
    """Return the paths of the large blobs that are kept for replay, by job."""
    paths: dict[JobId, list[str]] = {}
    for path in Path(cluster_dir).glob("jobs/*/" + "[0-9a-f]" * 64):
        paths.setdefault(JobId(path.parent.name), []).append(str(path))
    return paths


# --- log store -------------------------------------------------------------------------------------------------------
# Attempt logs are copied to `worker.logs_url`, where they outlive the worker's disk.
#
#     URL/JOB/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}
#
# Every worker can read all logs in the store, so masters and clients can query any worker and need no access of their
# own. Nothing is deleted from the store; a bucket lifecycle rule can do that.


_THREADS = 2
_PENDING_UPLOADS_MAX = 1_000  # Further logs are skipped.
_TRIES_MAX = 3
_SCHEMES_WITH_DIRECTORIES = ("hdfs", "webhdfs", "sftp")  # Other stores need no parent directories to be created.


class LogArchive:
    """The logs under `worker.logs_url`. All methods are no-ops if that is unset. Only `keep` is non-blocking."""

    def __init__(self, settings: Settings, cluster_dir: str) -> None:
        """Raises SpecError if the URL contains a password."""
        self._url = settings.worker.logs_url.rstrip("/")
        self._keeps_all = settings.worker.logs_kept == "all"
        self._config_dir = settings.storage.config_dir
        self._cluster_dir = cluster_dir
        self._threads: ThreadPoolExecutor | None = None
        self._pending_uploads = 0
        self._skipped = 0
        self._lock = threading.Lock()
        if self._url:
            refuse_password(self._url, "worker.logs_url")

    # --- copy --------------------------------------------------------------------------------------------------------

    def keep(self, ended: Ended) -> None:
        """Upload the logs of a finished attempt in the background."""
        should_upload = isinstance(ended, AttemptFailure) or (
            self._keeps_all and not isinstance(ended, CommitTaskResult)
        )
        if not self._url or not should_upload:
            return
        with self._lock:
            if self._pending_uploads >= _PENDING_UPLOADS_MAX:
                self._skipped += 1
                return
            self._pending_uploads += 1
        self._threads = self._threads or ThreadPoolExecutor(_THREADS, "log-store")
        self._threads.submit(self._copy, ended.attempt)

    def _copy(self, attempt: AttemptId) -> None:
        for tries in range(1, _TRIES_MAX + 1):
            try:
                for stream in STREAMS:
                    self._copy_stream(attempt, stream)
                break
            except Exception as error:  # Each storage library raises its own exception types.
                if tries == _TRIES_MAX:
                    logger.warning("%s: cannot upload its logs to %s: %s", attempt, shown_url(self._url), error)
        with self._lock:
            self._pending_uploads -= 1
            skipped = self._skipped
            self._skipped = 0
        if skipped:
            logger.warning("skipped the logs of %d attempts: %s is too slow", skipped, shown_url(self._url))

    def _copy_stream(self, attempt: AttemptId, stream: str) -> None:
        try:
            data = Path(log_directory(self._cluster_dir, attempt), stream).read_bytes()
        except FileNotFoundError:  # The attempt wrote nothing to this stream.
            return
        url = f"{self._url}/{attempt}/{stream}"
        if is_local(url):
            path = local_path(url)
            os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
            write_atomically(path, data, sync_file=False, sync_name=False)
            return
        use_config_dir(self._config_dir)
        filesystem, path = open_filesystem(url)
        if scheme_of(url) in _SCHEMES_WITH_DIRECTORIES:
            filesystem.makedirs(os.path.dirname(path), exist_ok=True)
        filesystem.pipe_file(path, data)

    # --- read --------------------------------------------------------------------------------------------------------

    def read(self, attempt: AttemptId, *, stream: str, offset: int, bytes_max: int) -> LogChunk | None:
        """Like `read_log`, but read from the store. Return None if the log is not there. Raises OSError."""
        if not self._url:
            return None
        url = f"{self._url}/{attempt}/{stream}"
        try:
            if is_local(url):
                data = Path(local_path(url)).read_bytes()
            else:
                use_config_dir(self._config_dir)
                filesystem, path = open_filesystem(url)
                data = bytes(filesystem.cat_file(path))
        except FileNotFoundError:
            return None
        start = clamp_offset(offset, len(data))
        return LogChunk(data[start : start + bytes_max], start, len(data), "store")

    def close(self) -> None:
        """Cancel pending uploads. Uploads in progress continue."""
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
