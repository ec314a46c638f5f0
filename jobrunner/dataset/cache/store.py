"""The answers in one directory of a cache: looking them up, adding them and merging their files.

    add ──► buffer ──each second──► a small file ──merge──► a larger file

Files never change, and one is deleted only when a durable file with a new name has all its keys. So any number of
attempts and jobs can share a directory without locks, and a kill at any moment loses only the buffer.
"""

import errno
import io
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from functools import lru_cache
from typing import BinaryIO

import numpy as np
import pyarrow as pa

from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.data.storage.filesystem import InputChanged, map_urls, open_input
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.files import ALL_PREFIXES, AnswerFile, answer_files, file_name, files_to_merge
from jobrunner.dataset.cache.tables import Footer, encode_table, first_written, new_table, prefixes_of
from jobrunner.support.errors import NonRetryableError, StorageFailed
from jobrunner.support.spec.plan_values import InputFile

logger = logging.getLogger(__name__)

FLUSH_S = 1.0
MERGE_S = 30.0

_BUFFER_BYTES_MAX = 4 << 20
_ENTRY_BYTES = 150  # The memory of a buffered answer's key and objects.
_FOOTERS_MAX = 32
_LISTINGS_MAX = 20
_MERGES_MAX = 16  # At one time. A later merge takes the rest.
_RANDOM_BYTES = 8


class FileGoneError(Exception):
    """A listed file no longer exists, because a merge has replaced it."""


def has_answers(url: str) -> bool:
    """Return whether a directory has a file of answers. Raises StorageFailed, or LogTooNew for a newer format."""
    return bool(Store(url).files())


class Store:
    """One attempt's access to a directory of answers. It merges the files whose first prefix is in `owned`.

    An attempt that is not given a range of keys, as before a limit, should own all prefixes.
    The methods raise StorageFailed, NonRetryableError for a damaged file, and LogTooNew for a newer format.
    """

    def __init__(self, url: str, owned: range = ALL_PREFIXES) -> None:
        self._directory = Directory(url)
        self._shown_url = shown_url(url)
        self._owned = owned
        # Successive batches of sorted keys mostly need the same files.
        self._footer = lru_cache(_FOOTERS_MAX)(self._read_footer)

        self._buffer: list[tuple[bytes, bytes]] = []
        self._buffer_bytes = 0
        self._buffer_lock = threading.Lock()
        self._flush_lock = threading.Lock()  # With it, `flush` also waits for a write that another thread has begun.
        self._has_written = False
        self._threads: list[threading.Thread] = []
        self._closing = threading.Event()
        self._error: Exception | None = None  # That of a background thread.

    # --- reading ---

    def files(self) -> list[AnswerFile]:
        with self._storage_errors("list"):
            return answer_files(self._directory.sizes(), self._shown_url)

    def look_up(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the stored answers for sorted keys, without those still buffered. The first written answer wins."""
        wanted = set(keys)
        prefixes = prefixes_of(keys)
        matches: dict[AnswerFile, pa.Table] = {}
        for listing in range(_LISTINGS_MAX):
            try:
                for file in self.files():
                    if file not in matches and (table := self._matches(file, prefixes)) is not None:
                        matches[file] = table
            except FileGoneError:
                continue

            table = first_written(list(matches.values()))
            pairs = zip(table["key"].to_pylist(), table["answer"].to_pylist(), strict=True)
            found = {key: answer for key, answer in pairs if key in wanted}
            # A listing is not atomic. Beside a merge, it can miss both the old file and the new one, so a key counts
            # as missing only after a second listing.
            if len(found) == len(wanted) or listing > 0:
                return found
        raise StorageFailed(f"cache: the files in {self._shown_url} keep vanishing", url=self._shown_url)

    def read(self, file: AnswerFile) -> pa.Table:
        """Return all rows of a file. Raises FileGoneError."""
        with self._open(file) as stream:
            return Footer(stream).read_all(stream)

    def _matches(self, file: AnswerFile, prefixes: np.ndarray) -> pa.Table | None:
        """Return the rows that have one of the prefixes, or None if the name of the file rules them out."""
        covered = prefixes[prefixes.searchsorted(file.first) : prefixes.searchsorted(file.last, side="right")]
        if not len(covered):
            return None
        footer = self._footer(file)
        with self._open(file) as stream:
            return footer.read_matches(stream, covered)

    def _read_footer(self, file: AnswerFile) -> Footer:
        with self._open(file) as stream:
            return Footer(stream)

    @contextmanager
    def _open(self, file: AnswerFile) -> Iterator[BinaryIO]:
        """Open a file, and sort the errors of reading it. Skipping a bad file would pay for its answers again."""
        source = InputFile(f"{self._directory.url}/{file.name}", file.bytes, -1)
        with self._storage_errors(f"read {file.name} in"):
            try:
                # pyarrow needs complete reads. A real buffer would read the columns that a lookup skips.
                with io.BufferedReader(open_input(source), buffer_size=1) as stream:  # type: ignore[type-var]
                    yield stream
            except InputChanged:
                raise FileGoneError from None
            except (OSError, pa.ArrowException) as error:
                number = getattr(error, "errno", None)
                # NFS reports ESTALE if another host deletes a file that is open here.
                if number in (errno.ENOENT, errno.ESTALE):
                    raise FileGoneError from None
                # pyarrow raises OSError for a wrong checksum too, but without a number.
                if number or isinstance(error, MemoryError):
                    raise
                raise NonRetryableError(
                    f"cache: {self._shown_url}/{file.name} is damaged ({str(error).strip()}); restore it, or delete "
                    "it, which costs only the answers in that file"
                ) from None

    @contextmanager
    def _storage_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reason = shown_url(error.strerror or str(error))
            raise StorageFailed(f"cache: cannot {action} {self._shown_url}: {reason}", url=self._shown_url) from error

    # --- writing ---

    def start_writing(self) -> None:
        """Prove that answers can be stored, before any is paid for. Then flush and merge regularly, until `close`."""
        probe = f"_probe-{os.urandom(_RANDOM_BYTES).hex()}"
        with self._storage_errors("write to"):
            self._directory.write(probe, b"")
        try:
            self._directory.delete(probe)
        except OSError:
            # Without the right to delete, each merge would only add a copy.
            self._owned = range(0)

        # Merges have their own thread, so that they delay no answer.
        for action, interval_s in ((self.flush, FLUSH_S), (self._merge, MERGE_S)):
            # The context has the job's storage options.
            arguments = (self._repeat, action, interval_s)
            thread = threading.Thread(target=copy_context().run, args=arguments, name="cache", daemon=True)
            thread.start()
            self._threads.append(thread)

    def add(self, key: bytes, answer: bytes) -> None:
        """Buffer an answer, in any thread. Raises once a write has failed, so that no further call is paid for."""
        with self._buffer_lock:
            self._buffer.append((key, answer))
            self._buffer_bytes += _ENTRY_BYTES + len(answer)
        if self._error is not None:
            raise self._error
        if self._buffer_bytes >= _BUFFER_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Make all added answers durable. After a failure they stay in the buffer, for `close` to try again."""
        with self._flush_lock:
            with self._buffer_lock:
                entries = self._buffer.copy()
                entries_bytes = self._buffer_bytes
            if not entries:
                return
            self._write(new_table(entries, written_ms=time.time_ns() // 1_000_000))
            self._has_written = True
            with self._buffer_lock:
                del self._buffer[: len(entries)]
                self._buffer_bytes -= entries_bytes

    def close(self) -> None:
        """Flush, and merge if this store has written. Call it after a failure too. It may be called again."""
        self._closing.set()
        self.flush()
        for thread in self._threads:
            thread.join()
        self._merge()

    def _repeat(self, action: Callable[[], None], interval_s: float) -> None:
        try:
            while not self._closing.wait(interval_s):
                action()
        except Exception as error:
            self._error = error

    def _write(self, table: pa.Table) -> None:
        prefixes = table["prefix"]
        name = file_name(first=prefixes[0].as_py(), last=prefixes[-1].as_py(), random=os.urandom(_RANDOM_BYTES))
        with self._storage_errors("write to"):
            self._directory.write(name, encode_table(table))

    def _merge(self) -> None:
        """Merge the owned files, if this store has added one since its last merge. A failure loses nothing."""
        if not self._has_written:
            return
        self._has_written = False
        try:
            for _ in range(_MERGES_MAX):
                if not (files := files_to_merge(self.files(), self._owned)):
                    return
                self._replace(files)
        except FileGoneError:
            logger.debug("another attempt is merging the files in %s", self._shown_url)
        except StorageFailed as error:
            logger.warning("%s; its files were not merged", error)

    def _replace(self, files: Sequence[AnswerFile]) -> None:
        table = first_written(list(map_urls(self.read, files, urls=[self._directory.url])))

        # Keys beyond the owned range get their own file, which the next owner merges. Otherwise files would grow wider
        # with each merge, until every task had to open all of them.
        owned_rows = np.count_nonzero(table["prefix"].to_numpy() <= self._owned[-1])
        for part in (table[:owned_rows], table[owned_rows:]):
            if len(part):
                self._write(part)

        with self._storage_errors("delete from"):
            # This goes on after an error, such as another user's file in a sticky directory.
            map_concurrently(self._directory.delete, [file.name for file in files], serial_max=0)
