"""The output files of one attempt, in a private directory on a file system. Runs in the task's process.

    open_attempt ──► create(file) ──► write ... ──► seal() ──► [OutputFile]   durable; never opened again
                                               └──► discard()                 all files deleted

An attempt writes only to its own directory, from which the publisher moves the winners' files.
"""

import contextlib
import os
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self

from jobrunner.commit.directory.disk import Disk, FileSink, WritableFile
from jobrunner.commit.directory.paths import StagingPaths, hidden_name, is_part_name
from jobrunner.commit.directory.staging import staging_gone
from jobrunner.commit.listing import LISTING, summarize
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.traffic import REQUESTS_MAX
from jobrunner.protocol.values import OutputFile
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import RequestRefused
from jobrunner.support.failpoints import failpoint

# Larger writes bypass the buffer.
_BUFFER_BYTES = 1 << 18

# The number of local files that may be syncing in the background.
_SYNCS_MAX = 8

# The total size of background uploads. A single file may exceed it.
_UPLOAD_BYTES_MAX = 32 << 20


class OutputWriter:
    """A buffered file writer that tracks size and checksum. The caller sets `records`, `types` and `schema`.

    It can be passed to libraries as a binary stream with `write`, `flush`, `tell` and `close`.
    """

    def __init__(self, sink: WritableFile, name: str) -> None:
        self.name = name
        self.path = ""  # Empty unless the file is local.
        if isinstance(sink, FileSink) and sink.path:
            self.path = sink.path
        self.on_write: Callable[[memoryview], None] | None = None  # Receives all bytes that reach the file.
        self.records = 0
        self.types = self.schema = ""  # As JSON: the types of the keys and values, and those of the columns.
        self.bytes = 0
        self.closed = self._is_finished = False
        self._sink = sink
        self._buffer = bytearray()
        self._crc = 0

    def write(self, data: bytes | bytearray | memoryview, records: int = 0) -> int:
        """Append `data`, which holds `records` whole records. Return the length of `data` in bytes."""
        view = memoryview(data).cast("B")
        self.records += records
        self.bytes += len(view)
        if len(view) >= _BUFFER_BYTES:
            self.flush()
            self._write(view)
            return len(view)
        self._buffer += view
        if len(self._buffer) >= _BUFFER_BYTES:
            self.flush()
        return len(view)

    def flush(self) -> None:
        """Write the buffer to the file without syncing."""
        if self._buffer:
            with memoryview(self._buffer) as view:
                self._write(view)
            self._buffer.clear()

    def _write(self, view: memoryview) -> None:
        self._crc = crc32(view, self._crc)
        self._sink.write(view)
        if self.on_write is not None:
            self.on_write(view)

    def tell(self) -> int:
        return self.bytes

    def writable(self) -> bool:
        return True

    def sync(self) -> None:
        """Make the content durable, but not the directory entry."""
        self.flush()
        self._sink.sync()

    def finish(self) -> None:
        """Sync and close the file, so that it needs no descriptor or buffer until the attempt is sealed. Idempotent."""
        if not self._is_finished:
            self.sync()
            self.close()
            self._is_finished = True

    def close(self) -> None:
        """Flush and close the file without syncing. Idempotent."""
        if not self.closed:
            try:
                self.flush()
            finally:
                self.abandon()

    def abandon(self) -> None:
        """Close the file and discard the buffer. Idempotent."""
        if not self.closed:
            self.closed = True
            # After a failed write, a memoryview may still lock the old buffer.
            self._buffer = bytearray()
            self._sink.close()

    def describe(self, output: str) -> OutputFile:
        checksum = f"crc32:{self._crc:08x}"
        return OutputFile(
            output=output,
            file=self.name,
            records=self.records,
            bytes=self.bytes,
            checksum=checksum,
            types=self.types,
            schema=self.schema,
        )


@contextlib.contextmanager
def finishing_in_background() -> Iterator[Callable[[OutputWriter], None]]:
    """Yield a function that syncs and closes a file in a thread. Wait for all files on exit. Raises OSError."""
    pending = deque[tuple[Future[None], int]]()

    def has_room(file: OutputWriter) -> bool:
        if file.path:
            return len(pending) < _SYNCS_MAX
        pending_bytes = sum(size for _, size in pending)
        return len(pending) < REQUESTS_MAX and pending_bytes + file.bytes <= _UPLOAD_BYTES_MAX

    def finish(file: OutputWriter) -> None:
        while pending and not has_room(file):
            oldest, _ = pending.popleft()
            oldest.result()
        pending.append((pool.submit(file.finish), file.bytes))

    # The pool starts threads only as they are needed.
    with ThreadPoolExecutor(REQUESTS_MAX, "sync") as pool:
        yield finish
        for future, _ in pending:
            future.result()


class AttemptFiles(ABC):
    """The output files of one attempt. Leaving the context discards them unless they were sealed."""

    def __init__(self) -> None:
        self._writers: dict[str, tuple[str, OutputWriter]] = {}  # Maps a file name to its output name and writer.
        self._is_sealed = False

    @abstractmethod
    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        """Create a file in the named output. Raises StagingGone if the staging directory is gone."""

    @abstractmethod
    def seal(self) -> list[OutputFile]:
        """Close all files, making them durable but not yet visible. Raises OSError or StagingGone.

        The result goes into the masters' log, so a long list of files should be summarized (see `listing.py`).
        """

    def _finish_files(self, url: str = "/") -> list[OutputFile]:
        """Close all files and make their content durable, concurrently if `url` is remote. Raises OSError."""
        for _, writer in self._writers.values():
            writer.flush()
        failpoint("commit.attempt.written")
        concurrently(url, *(writer.finish for _, writer in self._writers.values()))
        return [writer.describe(output) for _, (output, writer) in sorted(self._writers.items())]

    @abstractmethod
    def _delete_files(self) -> None: ...

    def discard(self) -> None:
        """Close and delete all files. Idempotent, and also allowed after `seal` if the attempt lost."""
        for _, writer in self._writers.values():
            with contextlib.suppress(OSError):
                writer.abandon()
        self._delete_files()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if not self._is_sealed:
            # Do not mask the original error; cleanup deletes the rest.
            with contextlib.suppress(OSError):
                self.discard()


class DirectoryAttempt(AttemptFiles):
    def __init__(self, paths: StagingPaths, path: str, disk: Disk) -> None:
        super().__init__()
        self.path = path
        self._paths = paths
        self._disk = disk

    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        assert not self._is_sealed and is_part_name(file_name), file_name
        # A name that globs such as *.csv do not match.
        path = os.path.join(self.path, hidden_name(file_name))
        try:
            sink = self._disk.open_new(path)
        except FileNotFoundError as error:
            raise staging_gone(self._paths, self._disk) from error
        writer = OutputWriter(sink, file_name)
        self._writers[file_name] = (output, writer)
        return writer

    def seal(self) -> list[OutputFile]:
        """Close all files and make them and their directory entries durable. They are immutable afterwards.

        If an output is partitioned or has several files, return one summary for each output (see commit/listing.py).
        Raises OSError on disk errors, and StagingGone if the staging directory is gone.
        """
        files = self._finish_files()
        try:
            files = summarize(files, lambda data: self._disk.write_new(os.path.join(self.path, LISTING), data))
            # The masters do not rerun a winner whose files are lost. Unless both directories are synced before the
            # report, a power failure could drop the files' names, and the job would fail at its commit.
            self._disk.sync_directory(self.path)
            self._disk.sync_directory(self._paths.attempts)
        except FileNotFoundError as error:
            raise staging_gone(self._paths, self._disk) from error
        self._is_sealed = True
        failpoint("commit.attempt.synced")
        return files

    def _delete_files(self) -> None:
        self._disk.remove_tree(self.path)


def open_attempt(paths: StagingPaths, disk: Disk, *, partition: int, attempt: int, token: int) -> DirectoryAttempt:
    """Create the attempt's directory.

    Raises RequestRefused if it exists, since the attempt has then already run and no path may be written twice. Raises
    StagingGone if the staging directory is gone, and never recreates it.
    """
    path = paths.attempt(partition=partition, attempt=attempt, token=token)
    try:
        disk.claim(path)  # An exclusive mkdir.
    except FileExistsError as error:
        raise RequestRefused(f"{path} exists: this attempt has run before") from error
    except FileNotFoundError as error:
        raise staging_gone(paths, disk) from error
    failpoint("commit.attempt.mkdir")
    return DirectoryAttempt(paths, path, disk)
