"""The reader of remote files, which keeps many requests in flight within a budget of bytes.

    FileQueue     the next files of a task     [being read] [opened ahead] [opened ahead] [waiting] ...
    RemoteFile    the next pieces of a file    [being read] [requested] [requested] [queued] ...

A piece is the byte range of one request.
A format can declare its future reads with `expect`. Otherwise the read-ahead window grows while reads are sequential.
"""

from __future__ import annotations

import io
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, BinaryIO, cast

import msgspec

from jobrunner.data.storage.options import current_storage
from jobrunner.data.storage.traffic import REQUESTS_MAX, BackgroundCall
from jobrunner.support.spec.plan_values import InputFile

Span = tuple[int, int]  # The bytes [start, end).

# Starts a file's prefetching. It runs in the background, and may read.
Prepare = Callable[["RemoteFile"], None]

# The smallest size that is worth a request. A file of up to this size is always fetched whole.
SMALL_BYTES = 1 << 18

# Chosen so that the transfer time of a piece is about equal to a request's latency.
PIECE_BYTES = 2 << 20

# The read-ahead limit for one file, or for all queued files together.
WINDOW_BYTES = 32 << 20

BUDGET_BYTES = 48 << 20  # The read-ahead limit for all files of a process.

_GAP_BYTES = 1 << 15  # Spans that are closer than this share a request.
_SEQUENTIAL_PIECES_MAX = 1_024

# Each file that is read in order raises the number of files opened ahead by this much.
_DEPTH_STEP = 16


class _ByteBudget:
    """The number of bytes that this process has requested and not yet discarded."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.used = 0
        # Garbage collection may close a file at any time.
        self._lock = threading.RLock()

    def add(self, count: int) -> None:
        with self._lock:
            self.used += count


class _Piece(msgspec.Struct, eq=False):
    start: int
    end: int
    step: int = 0  # Its place in the reading order (see `expect`). Reading a piece discards those of earlier steps.
    is_streamed: bool = False  # The pieces of its step do not all fit in the window, so each is discarded once read.

    @property
    def bytes(self) -> int:
        return self.end - self.start


class RemoteFile(io.RawIOBase):
    """A seekable file whose reads may be short. Not thread-safe. `fetch` returns exactly the bytes of a span.

    `range_end` is the offset at which sequential reads will probably stop. Prefetching requires `uses_threads`.
    """

    def __init__(self, fetch: Callable[[int, int], bytes], size: int, *, uses_threads: bool = True) -> None:
        self.size = size
        self.range_end = size
        self.uses_threads = uses_threads
        self.window_max = WINDOW_BYTES
        self._fetch = fetch
        self._position = 0
        self._current = (0, b"")  # The start and content of the piece that was read last.
        self._cached = (0, b"")  # The start and content that were passed to `cache`.
        self._queued = deque[_Piece]()
        self._requested: dict[_Piece, BackgroundCall[bytes]] = {}
        self._window = 0  # The current number of bytes to read ahead.
        self._assumes_sequential = True

    def cache(self, start: int, data: bytes) -> None:
        """Cache the bytes at offset `start`, such as a footer, until the file is closed."""
        self._cached = (start, data)

    def cache_tail(self, count: int) -> None:
        """Fetch and cache the last `count` bytes, unless the file is small enough to be fetched whole."""
        if self.size > SMALL_BYTES and not self._cached[1]:
            self.cache(self.size - count, self._fetch(self.size - count, self.size))

    def expect(self, steps: Iterable[Sequence[Span]]) -> None:
        """Prefetch groups of spans, called steps. The caller reads the steps in order, and their spans in any order."""
        if self.size <= SMALL_BYTES or len(self._cached[1]) == self.size:
            return
        requested = {(piece.start, piece.end): piece for piece in self._requested}
        self._queued.clear()
        for step, spans in enumerate(steps):
            for piece in _pieces_of(spans, step):
                if existing := requested.pop((piece.start, piece.end), None):
                    existing.step = step
                else:
                    self._queued.append(piece)
        self._discard(requested.values())
        self._assumes_sequential = False
        self._window = WINDOW_BYTES
        self._fill_window()

    def expect_start(self) -> None:
        """Prefetch the start of the file, for a sequential read."""
        self._queue_sequential(0, first_bytes=PIECE_BYTES)
        self._fill_window()

    def reopen(self) -> BinaryIO:
        """Return an independent stream, which does not fetch the current piece again."""
        if self._position == 0 and not self.closed:
            # Load the first piece, so that both streams share it.
            self.seek(-len(self.read(1)), io.SEEK_CUR)
        other = RemoteFile(self._fetch, self.size, uses_threads=False)
        other.cache(*self._cached)
        other._current = self._current
        return cast(BinaryIO, other)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        view = self._read_view(len(buffer))
        buffer[: len(view)] = view
        return len(view)

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return self.readall()
        return bytes(self._read_view(size))

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read_view(self.size), b""))

    def close(self) -> None:
        self._queued.clear()
        self._discard(self._requested)
        self._current = self._cached = (0, b"")
        super().close()

    def _read_view(self, size: int) -> memoryview:
        if size == 0 or self._position >= self.size:
            return memoryview(b"")
        for start, data in (self._current, self._cached):
            if start <= self._position < start + len(data):
                break
        else:
            start, data = self._current = self._load(size)
        view = memoryview(data)[self._position - start :][:size]
        self._position += len(view)
        if self._position == start + len(data):
            self._discard(piece for piece in self._requested if piece.is_streamed and piece.end == self._position)
        return view

    def _load(self, size: int) -> tuple[int, bytes]:
        """Return the start and content of a piece that has the current position, for a read of `size` bytes."""
        position = self._position
        last_start, last_data = self._current
        pieces = chain(self._requested, self._queued)
        piece = next((piece for piece in pieces if piece.start <= position < piece.end), None)
        if piece is None:
            if self.size <= SMALL_BYTES:
                return 0, self._fetch(0, self.size)
            if not self._assumes_sequential:
                return position, self._fetch(position, min(self.size, position + size))
            self._queue_sequential(position, first_bytes=max(size, SMALL_BYTES))
            piece = self._queued[0]
        elif position == last_start + len(last_data):
            self._window = max(size, self._window + 2 * len(last_data))

        self._discard(earlier for earlier in self._requested if earlier.step < piece.step)
        while self._queued and self._queued[0].step < piece.step:
            self._queued.popleft()

        if piece not in self._requested:
            self._queued.remove(piece)
            self._request(piece)
        self._fill_window()
        return piece.start, self._requested[piece].result()

    def _queue_sequential(self, start: int, *, first_bytes: int) -> None:
        """Queue pieces for a sequential read. They start small and double, so that reading a header stays cheap."""
        self._discard(self._requested)
        self._queued.clear()
        self._window = first_bytes
        end = self.range_end if start < self.range_end else self.size
        piece_bytes = min(first_bytes, PIECE_BYTES)
        while start < end and len(self._queued) < _SEQUENTIAL_PIECES_MAX:
            self._queued.append(_Piece(start, min(start + piece_bytes, end), step=len(self._queued)))
            start += piece_bytes
            piece_bytes = min(2 * piece_bytes, PIECE_BYTES)

    def _fill_window(self) -> None:
        room = min(self._window, self.window_max) - sum(piece.bytes for piece in self._requested)
        while self.uses_threads and self._queued and len(self._requested) < 2 * REQUESTS_MAX:
            if self._queued[0].bytes > min(room, BUDGET_BYTES - _budget.used):
                return
            room -= self._queued[0].bytes
            self._request(self._queued.popleft())

    def _request(self, piece: _Piece) -> None:
        fetch = partial(self._fetch, piece.start, piece.end)
        self._requested[piece] = BackgroundCall(fetch, is_deferred=not self.uses_threads)
        _budget.add(piece.bytes)

    def _discard(self, pieces: Iterable[_Piece]) -> None:
        for piece in list(pieces):
            self._requested.pop(piece).cancel()
            _budget.add(-piece.bytes)


def _pieces_of(spans: Sequence[Span], step: int) -> Iterator[_Piece]:
    """Cut the spans of a step into requests, in the order in which they will probably be needed."""
    if sum(end - start for start, end in spans) <= WINDOW_BYTES:
        for start, end in _merge_close_spans(spans):
            for offset in range(start, end, PIECE_BYTES):
                yield _Piece(offset, min(offset + PIECE_BYTES, end), step)
        return
    # The spans exceed the window. Interleave their pieces, because the columns of a row group are read in lockstep.
    piece_bytes = max(_GAP_BYTES, min(PIECE_BYTES, WINDOW_BYTES // (2 * len(spans))))
    by_progress: list[tuple[float, int, int]] = []
    for start, end in spans:
        by_progress += (((offset - start) / (end - start), offset, end) for offset in range(start, end, piece_bytes))
    for _, offset, end in sorted(by_progress):
        yield _Piece(offset, min(offset + piece_bytes, end), step, is_streamed=True)


def _merge_close_spans(spans: Sequence[Span]) -> list[Span]:
    joined: list[Span] = []
    for start, end in sorted(spans):
        if joined and start - joined[-1][1] < _GAP_BYTES:
            start, earlier_end = joined.pop()
            end = max(end, earlier_end)
        joined.append((start, end))
    return joined


def innermost_file(stream: object) -> object:
    while hasattr(stream, "raw"):
        stream = stream.raw
    return stream


def remote_file_of(stream: object) -> RemoteFile | None:
    """Return the RemoteFile that a possibly buffered stream wraps, or None."""
    file = innermost_file(stream)
    return file if isinstance(file, RemoteFile) else None


@contextmanager
def borrowed_buffer(file: RemoteFile) -> Iterator[BinaryIO]:
    """Yield a stream without short reads, which leaves the file open."""
    stream = io.BufferedReader(file)
    try:
        yield stream
    finally:
        stream.detach()


class FileQueue:
    """A context manager that prefetches files in order, for `take_prefetched` to return. Thread-safe.

    Prefetching starts when the first file is taken, and slows down if files are skipped, because a user's function may
    read only a few of its files. Errors are raised only when the file is read.
    """

    def __init__(self, files: dict[InputFile, Prepare], open_file: Callable[[InputFile], RemoteFile]) -> None:
        self._files = list(files.items())
        self._numbers = {file: number for number, file in enumerate(files)}
        self._open_file = open_file
        self._opened: dict[int, BackgroundCall[RemoteFile]] = {}
        self._opened_bytes = 0
        self._next = 0  # The index of the next file to open.
        self._depth = 0  # The current number of files to open ahead.
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        _queues.append(self)

    def __exit__(self, *_: object) -> None:
        # A forked child starts without queues.
        with suppress(ValueError):
            _queues.remove(self)
        with self._lock:
            self._numbers.clear()
            for number in list(self._opened):
                self._remove(number).cancel()

    def take(self, file: InputFile) -> RemoteFile | None:
        with self._lock:
            number = self._numbers.pop(file, None)
            if number is None:
                return None
            if number == 0 or self._files[number - 1][0] not in self._numbers:
                # The previous file was taken.
                self._depth = min(REQUESTS_MAX, self._depth + _DEPTH_STEP)
            # Concurrent calls of a function may take their files a little out of order.
            while self._opened and (oldest := next(iter(self._opened))) < number - _DEPTH_STEP:
                self._remove(oldest).cancel()
                self._depth //= 2
            self._next = max(self._next, number)
            self._refill(number)
            if number not in self._opened:
                return None
            opening = self._remove(number)
        opened = opening.result()
        opened.window_max = WINDOW_BYTES
        return opened

    def _refill(self, number: int) -> None:
        while self._next < min(len(self._files), number + max(1, self._depth)) and self._opened_bytes < WINDOW_BYTES:
            self._open_next()

    def _open_next(self) -> None:
        file, prepare = self._files[self._next]
        opened = self._open_file(file)
        opened.window_max = max(PIECE_BYTES, WINDOW_BYTES // 2 // len(self._files))
        self._opened[self._next] = BackgroundCall(partial(_prepared, opened, prepare))
        self._opened_bytes += min(file.bytes, PIECE_BYTES)
        self._next += 1

    def _remove(self, number: int) -> BackgroundCall[RemoteFile]:
        self._opened_bytes -= min(self._files[number][0].bytes, PIECE_BYTES)
        return self._opened.pop(number)


def _prepared(file: RemoteFile, prepare: Prepare) -> RemoteFile:
    try:
        if file.size <= SMALL_BYTES:
            # This fetches the whole file.
            file.read(1)
        else:
            prepare(file)
    except Exception as error:
        # Other errors recur, with a better message, when the format reads the file.
        if getattr(error, "errno", None):
            raise
    file.seek(0)
    return file


def take_prefetched(file: InputFile) -> RemoteFile | None:
    """Take a prefetched file from any active `FileQueue`, or return None if none has it. Raises OSError."""
    for queue in list(_queues):
        if opened := queue.take(file):
            return opened
    return None


class TailCache:
    """A context that caches footers and small files, so that a job planned and run in one process fetches them once."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._contents: dict[tuple[str, str, str], bytes] = {}  # By storage options, URL and etag.
        self._free_bytes = 0

    def __enter__(self) -> None:
        self._free_bytes = WINDOW_BYTES

    def __exit__(self, *_: object) -> None:
        # This is harmless for a query in another thread, which fetches its files again.
        self.reset()

    def add(self, file: InputFile, tail: bytes) -> None:
        if file.etag and len(tail) <= self._free_bytes:
            self._free_bytes -= len(tail)
            self._contents[current_storage().directory, file.url, file.etag] = tail

    def get(self, file: InputFile) -> bytes:
        """Return the cached end of a file, which may be the whole file, or b"" if nothing is cached."""
        return self._contents.get((current_storage().directory, file.url, file.etag), b"")


tails = TailCache()
_budget = _ByteBudget()
_queues: list[FileQueue] = []
os.register_at_fork(after_in_child=tails.reset)
os.register_at_fork(after_in_child=_budget.reset)
os.register_at_fork(after_in_child=_queues.clear)
