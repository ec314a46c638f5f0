"""Read a file of a store in ranges of bytes. A thread fetches the next range meanwhile.

    read() ◄── current range ◄── next range, fetched by a thread

So reading a piece of a large file transfers at most two ranges too much. After a short range, the next one begins where
it ended. An empty range before the end of the file is an error.
"""

import errno
import io
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from jobrunner.storage.filesystem import cut_short, open_filesystem, read_range
from jobrunner.storage.urls import shown_url

RANGE_BYTES = 4 << 20


class RangedFile(io.RawIOBase):
    """A binary file for one thread. Converts all errors of the store's library to OSError."""

    def __init__(
        self, filesystem: Any, path: str, size: int, *, range_bytes: int = RANGE_BYTES, file_server: str = ""
    ) -> None:
        """`file_server` is the file's URL on FTP or SFTP. No thread reads ahead there, and connections may end."""
        self._file_server = file_server
        self._filesystem, self._path, self._size, self._range_bytes = filesystem, path, size, range_bytes
        self._position = 0
        self._start, self._data = 0, b""  # The current range.
        self._ahead: tuple[int, Future[bytes]] | None = None  # Start and content of the next range.
        self._thread: ThreadPoolExecutor | None = None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def read(self, size: int = -1) -> bytes:
        """Return at most `size` bytes, fewer at the end of a range, and b"" only at the end of the file. -1: read
        all."""
        if size < 0:
            return self.readall()
        if size == 0 or self._position >= self._size:
            return b""
        offset = self._position - self._start
        if not 0 <= offset < len(self._data):
            self._fetch(self._position)
            offset = 0
        data = self._data[offset : offset + size]
        self._position += len(data)
        return data

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self.read(self._range_bytes), b""))

    def close(self) -> None:
        if self._thread is not None:
            self._thread.shutdown(wait=False, cancel_futures=True)
            self._thread = None
        self._data, self._ahead = b"", None
        super().close()

    def _fetch(self, start: int) -> None:
        """Make the range at `start` the current one. If the file is read in order, begin to fetch the next one."""
        follows = start == self._start + len(self._data) and bool(self._data)
        ahead, self._ahead = self._ahead, None
        self._data = ahead[1].result() if ahead is not None and ahead[0] == start else self._range(start)
        self._start = start
        if not self._data:
            raise cut_short(self._path, received=start, size=self._size)
        after = start + len(self._data)
        if not self._file_server and self._data and after < self._size and (follows or start == 0):
            if self._thread is None:
                self._thread = ThreadPoolExecutor(1, "read-ahead")
            self._ahead = (after, self._thread.submit(self._range, after))

    def _range(self, start: int) -> bytes:
        end = min(start + self._range_bytes, self._size)
        try:
            if self._file_server:
                self._filesystem, _ = open_filesystem(self._file_server)
            return read_range(self._filesystem, self._path, start=start, end=end)
        except OSError:
            raise
        except Exception as error:  # Each library has its own errors.
            raise OSError(errno.EIO, shown_url(f"{type(error).__name__}: {error}"), self._path) from error
