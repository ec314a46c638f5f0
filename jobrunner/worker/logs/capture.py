"""The output of user code, in files on the worker's disk.

A log is truncated at a size limit and then ends with a line that gives the number of dropped bytes. The tail of both
streams is kept in memory for failure reports. Files are created on the first write.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from jobrunner.protocol.secret_masking import mask_stream, mask_values
from jobrunner.protocol.values import LogChunk
from jobrunner.support.ids import AttemptId, JobId
from jobrunner.support.system.files import clamp_offset, make_directories

STREAMS = ("stdout", "stderr", "traceback")
TAIL_BYTES = 16_384  # The end of a failed attempt's log, which the masters store.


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

    def __init__(self, cluster_dir: str, path: str, bytes_max: int, tail: Tail, secrets: Sequence[str]) -> None:
        self._cluster_dir = cluster_dir
        self._path = path
        self._remaining = bytes_max
        self._dropped = 0
        self._tail = tail
        self._file: BinaryIO | None = None
        self._secrets = secrets
        self._held = ""  # The end of the output so far, if the next write may complete it to a secret.

    def write(self, data: bytes) -> None:
        """Write the data with its secrets masked. Raises OSError."""
        if self._secrets:
            text, self._held = mask_stream(self._held + os.fsdecode(data), self._secrets)
            data = os.fsencode(text)
        self._append(data)

    def _append(self, data: bytes) -> None:
        """Write up to the size limit, and count the dropped bytes. Raises OSError."""
        self._tail.add(data)
        kept_data = data[: self._remaining]
        self._dropped += len(data) - len(kept_data)
        self._remaining -= len(kept_data)
        if kept_data:
            if self._file is None:
                make_subdirectory(self._cluster_dir, os.path.dirname(self._path))
                self._file = open(self._path, "ab", buffering=0)  # noqa: SIM115
            self._file.write(kept_data)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._append(os.fsencode(mask_values(self._held, self._secrets)))
        self._held = ""
        if self._file is not None:
            # A full disk must not crash the agent.
            with contextlib.suppress(OSError), self._file as file:
                if self._dropped:
                    file.write(f"\n[{self._dropped} more bytes dropped: attempt.log_bytes_max]\n".encode())
            self._file = None


class AttemptLog:
    """The log of one attempt, or of the import of a job's modules."""

    def __init__(
        self,
        cluster_dir: str,
        directory: str,
        *,
        bytes_max: int,
        tail_bytes_max: int = TAIL_BYTES,
        secrets: Sequence[str] = (),
    ) -> None:
        self._secrets = secrets
        self._cluster_dir = cluster_dir
        self.directory = directory
        self.tail = Tail(tail_bytes_max)
        self.stdout = StreamLog(cluster_dir, os.path.join(directory, "stdout"), bytes_max, self.tail, secrets)
        self.stderr = StreamLog(cluster_dir, os.path.join(directory, "stderr"), bytes_max, self.tail, secrets)

    def tail_only(self) -> "AttemptLog":
        # Its streams write no files.
        return AttemptLog(self._cluster_dir, self.directory, bytes_max=0, secrets=self._secrets)

    def traceback(self, text: str) -> None:
        """Write the user's traceback next to the stream files. Raises OSError."""
        make_subdirectory(self._cluster_dir, self.directory)
        Path(self.directory, "traceback").write_text(text, encoding="utf-8", errors="backslashreplace")

    def close(self) -> None:
        self.stdout.close()
        self.stderr.close()


def make_subdirectory(cluster_dir: str, directory: str) -> None:
    make_directories(directory, levels=len(Path(directory).relative_to(cluster_dir).parts))


def job_log_directory(cluster_dir: str, job: JobId) -> str:
    return os.path.join(cluster_dir, "jobs", job, "logs")


def log_directory(cluster_dir: str, attempt: AttemptId) -> str:
    job_logs = job_log_directory(cluster_dir, attempt.job)
    return os.path.join(job_logs, attempt.stage, str(attempt.partition), str(attempt.attempt))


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
    except FileNotFoundError:
        # The attempt wrote nothing, or its job's logs were deleted.
        if not os.path.isdir(os.path.join(cluster_dir, "jobs", attempt.job)):
            return None
        return LogChunk(b"", 0, 0)
