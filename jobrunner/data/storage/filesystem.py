"""Opening inputs by URL, locally or through fsspec, with readahead. No other module creates fsspec filesystems.

fsspec and the storage client libraries are slow to import, so they are loaded lazily. `preload` lets a job's fork
server import them once for all its slots.
"""

from __future__ import annotations

import errno
import importlib
import io
import logging
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, BinaryIO, cast

from jobrunner.data.storage.blobs import hash_of_blob, is_blob_name, open_blob
from jobrunner.data.storage.object_store import os_errors, to_os_error
from jobrunner.data.storage.urls import is_http, is_local, local_path, plain_url, scheme_of, server_of, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import install_command
from jobrunner.support.spec.plan_values import UNSIZED, InputFile
from jobrunner.support.system.portability import REMOTE_IO_ERROR

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

RANGE_BYTES = 4 << 20
_COPY_BYTES = 1 << 20
_SFTP = ("sftp", "ssh")
_HDFS = ("hdfs", "viewfs")
FILE_SERVERS = ("ftp", *_SFTP)
ABSENT = (FileNotFoundError, NotADirectoryError)  # Unlike other errors, these tell something about the path.

# These loggers print tracebacks of errors that are raised anyway.
_SILENCED_LOGGERS = ("adlfs", "botocore", "fsspec", "gcsfs")
_HEADER_LOGGER = "azure.core.pipeline.policies.http_logging_policy"  # Logs every header of every request.
_EXTRAS = {"s3": "s3", "gs": "gcs", "abfs": "azure", "sftp": "sftp", "ssh": "sftp"}
_EXTRAS |= dict.fromkeys((*_HDFS, "webhdfs"), "hdfs")
_LIBRARIES = {
    "s3": "jobrunner.data.storage.s3",
    "gs": "gcsfs",
    "hdfs": "jobrunner.data.storage.native_hdfs",
    "abfs": "adlfs",
}
_MTIMES = ("mtime", "LastModified", "last_modified", "updated", "created")


def is_file_server(url: str) -> bool:
    """Return True for FTP and SFTP, whose filesystems have a single connection that threads must not share."""
    return scheme_of(url) in FILE_SERVERS


def use_config_dir(directory: str) -> None:
    """Load store credentials and options from the fsspec files in `directory`; "" keeps the default locations.

    Child processes inherit the setting. Filesystems that are already open keep their options.
    """
    if not directory:
        return
    path = os.environ["FSSPEC_CONFIG_DIR"] = os.path.abspath(os.path.expanduser(directory))
    config = sys.modules.get("fsspec.config")
    if config is not None:  # fsspec loads its configuration on import, so reload it.
        config.conf.clear()
        config.set_conf_files(path, config.conf)
        config.set_conf_env(config.conf)


def open_filesystem(url: str) -> tuple[AbstractFileSystem, str]:
    """Return the fsspec filesystem for a URL, without listing cache, and the path in it. Raises SpecError, OSError."""
    from fsspec.core import url_to_fs  # Slow to import.

    for name in _SILENCED_LOGGERS:
        if not logging.getLogger(name).handlers:
            logging.getLogger(name).addHandler(logging.NullHandler())
    if logging.getLogger(_HEADER_LOGGER).level == logging.NOTSET:
        logging.getLogger(_HEADER_LOGGER).setLevel(logging.WARNING)
    try:
        if scheme_of(url) in _HDFS:
            from jobrunner.data.storage.native_hdfs import NativeHdfs

            server = server_of(plain_url(url))
            return NativeHdfs(server), plain_url(url).removeprefix(server) or "/"
        if scheme_of(url) == "s3":
            from jobrunner.data.storage.s3_filesystem import open_s3

            return open_s3(), url.partition("://")[2].rstrip("/")
        if scheme_of(url) in _SFTP:
            filesystem, path = _open_sftp(url)
        else:
            filesystem, path = url_to_fs(url, use_listings_cache=False)
    except ImportError as error:
        raise SpecError(f"{shown_url(url)}: {_how_to_install(scheme_of(url), error)}", url=shown_url(url)) from error
    except ValueError as error:
        raise SpecError(f"{shown_url(url)}: {shown_url(str(error))}", url=shown_url(url)) from error
    if scheme_of(url) == "webhdfs":
        filesystem.session.hooks["response"] = [_check_webhdfs_read]
        path = url.removeprefix(server_of(url))  # fsspec drops everything from a # or ?.
    if scheme_of(url) == "gs":
        filesystem = without_grpc(filesystem)
    return filesystem, path


def _check_webhdfs_read(response: Any, **_: Any) -> None:
    """Raise OSError for a failed read. fsspec would return a DataNode's error message as the content of the file."""
    if response.status_code >= 400 and "op=OPEN" in response.url:
        errnos = {"FileNotFoundException": errno.ENOENT, "AccessControlException": errno.EACCES}
        number = next((number for name, number in errnos.items() if name in response.text), REMOTE_IO_ERROR)
        raise OSError(number, f"status {response.status_code}: {' '.join(response.text.split()):.300}")


def _open_sftp(url: str) -> tuple[AbstractFileSystem, str]:
    """Return a filesystem with a live connection; fsspec caches connections, and servers close idle ones.

    fsspec is given neither options nor a path, because it forwards all options to its SSH client, including anything
    after a # or ?.
    """
    from fsspec.core import url_to_fs

    server = server_of(url)
    filesystem, _ = url_to_fs(f"{server}/")
    try:
        filesystem.ftp.normalize(".")
    except Exception:  # paramiko has its own exception types.
        filesystem.clear_instance_cache()
        filesystem, _ = url_to_fs(f"{server}/")
    return filesystem, url.removeprefix(server) or "/"


def without_grpc(filesystem: AbstractFileSystem) -> AbstractFileSystem:
    """Return a plain GCSFileSystem if the endpoint is http://.

    The default class queries the bucket type over gRPC with TLS, which times out after a minute on such endpoints.
    """
    from gcsfs.core import GCSFileSystem

    if type(filesystem) is GCSFileSystem or not filesystem.base.startswith("http://"):
        return filesystem
    return GCSFileSystem(*filesystem.storage_args, **filesystem.storage_options)


def preload(urls: Iterable[str]) -> None:
    """Import the client libraries for these URLs without starting threads or opening connections.

    Missing libraries are ignored here; `open_filesystem` reports them.
    """
    for scheme in {scheme_of(url) for url in urls} - {"file"}:
        for module in ("fsspec.core", _LIBRARIES.get(scheme, "fsspec")):
            with suppress(ImportError):
                importlib.import_module(module)


def open_input(url: str, *, range_bytes: int = RANGE_BYTES) -> BinaryIO:
    """Open a file for reading, in requests of `range_bytes` if it is remote.

    Raises OSError, or SpecError if no library supports the URL.
    """
    if is_blob_name(url):
        return open_blob(url)
    if is_local(url):
        return open(local_path(url), "rb", buffering=0)

    filesystem, path = open_filesystem(url)
    info = file_info(filesystem, path)
    file = stat_info(info, url)
    if file.bytes == UNSIZED or not info.get("has_ranges", True):
        return _fetched(filesystem, path, file.bytes)
    file_server = url if is_file_server(url) else ""
    return cast(BinaryIO, RangedFile(filesystem, path, file.bytes, range_bytes=range_bytes, file_server=file_server))


@contextmanager
def storage_errors(subject: str) -> Iterator[None]:
    """Convert an OSError to a SpecError, which refuses the run."""
    try:
        yield
    except OSError as error:
        raise SpecError(shown_url(f"{subject}: {error}")) from error


def exists(url: str) -> bool:
    """Return True for any file, directory or link. Raises OSError where `os.path` and fsspec would return False."""
    try:
        if is_local(url):
            os.lstat(local_path(url))
        else:
            file_info(*open_filesystem(url))
    except OSError as error:
        if isinstance(error, ABSENT) or error.errno in (errno.ELOOP, errno.ENAMETOOLONG):
            return False
        raise
    return True


def is_directory(url: str) -> bool:
    """Like `exists`, for a directory or a link to one."""
    try:
        if is_local(url):
            return stat.S_ISDIR(os.stat(local_path(url)).st_mode)
        info = file_info(*open_filesystem(url))
    except ABSENT:
        return False
    return bool(info["type"] == "directory" or info.get("is_index"))


def raise_unless_absent(error: OSError) -> None:
    """The `onerror` for `os.walk`, which otherwise skips the directories that it fails to list."""
    if not isinstance(error, ABSENT):
        raise error


def has_ranges(url: str) -> bool:
    """Return False for a file on a web server that ignores range requests. Raises OSError."""
    return not is_http(url) or bool(file_info(*open_filesystem(url))["has_ranges"])


def read_head(url: str, size: int) -> bytes:
    """Return the first `size` bytes of a file, or the whole file if it is smaller. Raises OSError."""
    if is_local(url):
        with open_input(url) as file:
            return read_exactly(file, size)
    filesystem, path = open_filesystem(url)
    with os_errors(shown_url(path)):
        return read_range(filesystem, path, start=0, end=size)[:size]


def read_range(filesystem: AbstractFileSystem, path: str, *, start: int, end: int) -> bytes:
    """Return bytes [start, end) of a remote file. Propagates the client library's errors."""
    if is_http(path):
        from jobrunner.data.storage import http_files

        return http_files.read_range(filesystem, path, start=start, end=end)
    return bytes(filesystem.cat_file(path, start=start, end=end))


def _fetched(filesystem: AbstractFileSystem, path: str, size: int) -> BinaryIO:
    """Download a file into a seekable temporary file. `size` may be UNSIZED. Raises OSError."""
    import shutil
    import tempfile

    from jobrunner.data.storage import http_files

    with ExitStack() as on_error:
        file = on_error.enter_context(tempfile.TemporaryFile())
        if is_http(path):
            http_files.download(filesystem, path, file)
        else:
            with filesystem.open(path, "rb") as source:
                shutil.copyfileobj(source, file, _COPY_BYTES)
        if file.tell() < size:
            raise truncated_download(path, received=file.tell(), size=size)
        file.seek(0)
        on_error.pop_all()
    return cast(BinaryIO, file.detach())


def truncated_download(path: str, *, received: int, size: int) -> OSError:
    return OSError(errno.EIO, f"the download was truncated at byte {received} of {size}", shown_url(path))


def stat_input(url: str) -> InputFile:
    """Return the current size and version of an input file. Raises OSError, SpecError."""
    if is_blob_name(url):
        with open_blob(url) as file:
            return InputFile(url, file.seek(0, io.SEEK_END), -1, hash_of_blob(url))
    if is_local(url):
        return stat_local(os.stat(local_path(url)), url)
    filesystem, path = open_filesystem(url)
    filesystem.invalidate_cache()
    return stat_info(file_info(filesystem, path), url)


def stat_local(status: os.stat_result, url: str) -> InputFile:
    if not stat.S_ISREG(status.st_mode):
        raise IsADirectoryError(f"{url}: not a regular file")
    return InputFile(url, status.st_size, status.st_mtime_ns)


def stat_info(info: dict[str, Any], url: str) -> InputFile:
    """Extract the size and version from the result of fsspec's `info`, `find` or `glob`. Keys vary by store."""
    etag = info.get("ETag") or info.get("etag") or info.get("md5Hash") or info.get("modify") or ""
    moment = next((info[name] for name in _MTIMES if info.get(name) is not None), None)
    if moment is None and "modificationTime" in info:  # WebHDFS reports milliseconds.
        moment = info["modificationTime"] / 1000
    mtime_ns = _mtime_ns(moment)
    if "LastModified" in info and mtime_ns > 0:  # S3 listings may report milliseconds, but HEAD only seconds.
        mtime_ns -= mtime_ns % 1_000_000_000
    size = UNSIZED
    if info.get("size") is not None:
        size = int(info["size"])
    return InputFile(url, size, mtime_ns, str(etag).strip('"'))


def file_info(filesystem: AbstractFileSystem, path: str) -> dict[str, Any]:
    """Return the result of fsspec's `info`. Raises OSError."""
    if is_http(path):
        from jobrunner.data.storage import http_files

        return http_files.info(filesystem, path)
    try:
        return cast("dict[str, Any]", filesystem.info(path))
    except ABSENT:
        raise
    except Exception as error:  # Each library has its own exception types. A retry may succeed.
        raise to_os_error(error, path) from error


def _how_to_install(scheme: str, error: ImportError) -> str:
    extra = _EXTRAS.get(scheme)
    if extra is None:
        return f"needs a library that is not installed: {error}"
    return f"needs a library that is not installed: {install_command(extra)}"


def _mtime_ns(moment: object) -> int:
    """Convert a store's modification time to nanoseconds. Return -1 for an unknown format."""
    if isinstance(moment, str):
        try:
            moment = datetime.fromisoformat(moment)
        except ValueError:
            return -1
    if isinstance(moment, datetime):
        moment = moment.timestamp()
    if isinstance(moment, int | float):
        return int(moment * 1_000_000) * 1_000
    return -1


def read_exactly(file: BinaryIO, size: int) -> bytes:
    """Read `size` bytes, or up to EOF, continuing after short reads."""
    block = file.read(size) or b""
    if len(block) in (0, size):
        return block
    parts = [block]
    count = len(block)
    while count < size and (more := file.read(size - count)):
        parts.append(more)
        count += len(more)
    return b"".join(parts)


class BlockStream(io.RawIOBase):
    """A read-only file backed by an iterable of byte blocks. One read returns data from one block."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks = filter(None, blocks)
        self._error: Exception | None = None
        self._left = memoryview(b"")
        self._position = 0

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Any) -> int:
        if not self._left:
            self._left = memoryview(self._next_block())
        count = min(len(buffer), len(self._left))
        buffer[:count] = self._left[:count]
        self._left = self._left[count:]
        self._position += count
        return count

    def readall(self) -> bytes:
        """Join the blocks. A SequenceFile may need this for each value, and the inherited loop is much slower."""
        data = b"".join([self._left, *iter(self._next_block, b"")])
        self._left = memoryview(b"")
        self._position += len(data)
        return data

    def _next_block(self) -> bytes:
        # A generator that has raised is exhausted, which a reader that goes on would take for the end of the file.
        if self._error is not None:
            raise self._error
        try:
            return next(self._blocks, b"")
        except Exception as error:
            self._error = error
            raise


# Remote files are read in byte ranges while a thread prefetches the next range.
#
#     read() ◄── current range ◄── next range, fetched by a thread
#
# Reading part of a large file therefore transfers at most two extra ranges. After a short range, the next one starts
# where it ended. An empty range before EOF is an error.


class RangedFile(io.RawIOBase):
    """A seekable remote file. Not thread-safe. Converts all client library errors to OSError."""

    def __init__(
        self,
        filesystem: AbstractFileSystem,
        path: str,
        size: int,
        *,
        range_bytes: int = RANGE_BYTES,
        file_server: str = "",
    ) -> None:
        """`file_server` is the file's URL if it is on FTP or SFTP, which disables readahead and enables reconnects."""
        self._file_server = file_server
        self._filesystem = filesystem
        self._path = path
        self._size = size
        self._range_bytes = range_bytes
        self._position = 0
        self._start = 0  # Of the current range.
        self._data = b""
        self._ahead: tuple[int, Future[bytes]] | None = None  # Start and content of the next range.
        self._thread: ThreadPoolExecutor | None = None

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        self._position = max(0, origin + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes (all if negative), stopping at the end of a range. Return b"" only at EOF."""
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
        self._data = b""
        self._ahead = None
        super().close()

    def _fetch(self, start: int) -> None:
        """Load the range at `start`. If access is sequential, start prefetching the next one."""
        follows = start == self._start + len(self._data) and bool(self._data)
        ahead_start, ahead = self._ahead or (None, None)
        self._ahead = None
        if ahead is not None and ahead_start == start:
            self._data = ahead.result()
        else:
            self._data = self._range(start)
        self._start = start
        if not self._data:
            raise truncated_download(self._path, received=start, size=self._size)
        after = start + len(self._data)
        is_sequential = follows or start == 0
        if is_sequential and after < self._size and not self._file_server:
            if self._thread is None:
                self._thread = ThreadPoolExecutor(1, "read-ahead")
            self._ahead = (after, self._thread.submit(self._range, after))

    def _range(self, start: int) -> bytes:
        end = min(start + self._range_bytes, self._size)
        with os_errors(shown_url(self._path)):
            if self._file_server:
                self._filesystem, _ = open_filesystem(self._file_server)
            return read_range(self._filesystem, self._path, start=start, end=end)
