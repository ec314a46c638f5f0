"""The places that hold finished work: a directory, the directory of another worker, or any fsspec store.

A store has one directory for each *lineage*: a run and the runs that resume it. Files are named `LINEAGE/NAME`. A
*journal* is a file of records that describe runs and finished tasks (see records.py). The other files hold task output.
All methods raise OSError, which is FileNotFoundError for a missing file. Listing a missing directory returns nothing.
"""

import contextlib
import errno
import hmac
import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import islice
from typing import Any

import msgspec

from jobrunner.data.storage import capabilities
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.filesystem import open_filesystem, stat_info
from jobrunner.data.storage.hdfs import RENAME_SCHEMES, close_to_readers
from jobrunner.data.storage.object_store import ManifestStore, retry_call, to_os_error
from jobrunner.data.storage.permissions import make_output_directories, make_working_directory
from jobrunner.data.storage.urls import is_local, is_object_store, local_path, scheme_of, shown_url
from jobrunner.engine.resume.records import JOURNAL, FinishedTask, digest, find_task
from jobrunner.engine.shuffle.reduce_side.connections import BlockServerAddress
from jobrunner.protocol.rpc.tls import Certificates
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import CorruptData
from jobrunner.support.system.files import TEMPORARY, RealFileSystem, name_in_errors, remove_tree
from jobrunner.support.system.ownership import other_writers

ROUTE = "/finished"  # Where a worker serves its store.
WORKER = "worker://"
CHUNK_BYTES = 4 << 20
LINEAGE = re.compile(r"[0-9a-f]{24}\.[0-9a-f]{20}")
FILE = re.compile(r"[0-9a-f]{20}(\.[0-9a-z]+){2}")

# Input listings skip names that start with an underscore.
_CHECKPOINT_ROOT = "_finished"

_WORKER_TIMEOUT_S = 10.0
_SIGNATURE_BYTES = 65  # A line break and 64 hexadecimal digits.

# Each page of this size has its own signature. A reader of a range transfers whole pages.
_PAGE_BYTES = 1 << 16

# Read in place of a journal with a wrong signature. It counts as one damaged record.
_UNSIGNED_JOURNAL = b"unsigned"


def new_id() -> str:
    """Return the id of a run or lineage. Ids sort by time."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(4)}"


def time_of(id: str) -> int:
    """Return the Unix time in ms at which an id was created."""
    return int(id[:12], 16)


def started_ms(lineage: str) -> int:
    """Return the Unix time at which a lineage began."""
    return time_of(lineage.partition(".")[2])


def scope_of(user: str, output: str | None = None) -> str:
    """Return the prefix of a user's lineages for one output, or for all outputs."""
    prefix = digest(user)[:8]
    if output is None:
        return prefix
    return f"{prefix}{digest(user, output)[:16]}."


def user_of(lineage: str) -> str:
    """Return the prefix of all lineages of the same user."""
    return lineage[:8]


class WorkStore:
    """Base class of stores. Passing `url` to `open_store` opens the same store again."""

    url: str

    def __str__(self) -> str:
        return shown_url(self.url)

    def names(self, directory: str = "") -> list[str]:
        """Return the names in a lineage's directory, or at the top of the store."""
        raise NotImplementedError

    def chunks(self, name: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield the content of a file, or of a byte range of it."""
        raise NotImplementedError

    def delete(self, lineage: str) -> None:
        raise NotImplementedError

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Write a file durably, in the directory of an existing lineage."""
        raise NotImplementedError

    def create(self, lineage: str, output: str = "") -> None:
        """Create a lineage's directory, unless it exists. It is closed to those who cannot write it, or `output`."""
        raise NotImplementedError

    def written_ms(self, lineage: str) -> int:
        """Return the Unix time of the last write to a lineage, or -1 if the store does not know it."""
        raise NotImplementedError

    def check_origin(self, lineage: str) -> None:
        """Raise PermissionError if another user may have written a lineage's files, which contain pickles."""

    def expired(self, scope: str, expiry_ms: int) -> list[str]:
        """Return the lineages with the prefix `scope` that have not been written to for `expiry_ms`."""
        limit_ms = time.time() * 1000 - expiry_ms
        old = (name for name in self.lineages(scope) if started_ms(name) < limit_ms)
        return [name for name in old if 0 <= self.written_ms(name) < limit_ms]

    def lineages(self, scope: str = "") -> list[str]:
        """Return the lineages with a prefix from `scope_of`, oldest first for each output."""
        return sorted(name for name in self.names() if name.startswith(scope) and LINEAGE.fullmatch(name))

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        return b"".join(self.chunks(name, start, length))

    def find(self, lineage: str, run: str, token: int) -> FinishedTask | None:
        """Return the record of an attempt in a checkpoint, or None if it is missing or damaged."""
        try:
            return find_task(self.read(f"{lineage}/{run}.{token}{JOURNAL}"), token)
        except FileNotFoundError:
            return None

    def superseded_by(self, lineage: str) -> list[str]:
        """Return the lineages that are obsolete once a run of `lineage` has committed."""
        return [name for name in self.lineages(lineage.partition(".")[0]) if name <= lineage]


class DirectoryStore(WorkStore):
    """A store on a local or mounted file system."""

    def __init__(self, path: str) -> None:
        self.url = path

    def find_in_journals(self, lineage: str, run: str, token: int) -> FinishedTask | None:
        """Like `find`, in a worker's store, where the tasks of a run share their journals. Raises OSError."""
        journals = (name for name in self.names(lineage) if name.startswith(f"{run}.") and name.endswith(JOURNAL))
        tasks = (find_task(self.read(f"{lineage}/{name}"), token) for name in journals)
        return next(filter(None, tasks), None)

    def names(self, directory: str = "") -> list[str]:
        path = os.path.join(self.url, directory)
        refresh(path)
        try:
            return os.listdir(path)
        except FileNotFoundError:
            return []

    def chunks(self, name: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
        return file_chunks(os.path.join(self.url, name), start, length)

    def delete(self, lineage: str) -> None:
        path = os.path.join(self.url, lineage)
        if not remove_tree(path):
            raise OSError(errno.EIO, "cannot be deleted", path)

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        path = os.path.join(self.url, name)
        with name_in_errors(path):
            try:
                with open(path + TEMPORARY, "wb", opener=_open_owner_writable) as file:
                    file.writelines(chunks)
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(path + TEMPORARY, path)
            except BaseException:
                remove_tree(path + TEMPORARY)
                raise
            RealFileSystem(waits=False).sync_dir(os.path.dirname(path))

    def create(self, lineage: str, output: str = "") -> None:
        make_output_directories(self.url)
        make_working_directory(os.path.join(self.url, lineage), output)

    def check_origin(self, lineage: str) -> None:
        directory = os.path.join(self.url, lineage)
        paths = [self.url, directory]
        # Otherwise others cannot reach the files.
        if os.path.isdir(directory) and os.stat(directory).st_mode & 0o011:
            paths += [os.path.join(directory, name) for name in self.names(lineage)]
        for path in paths:
            if reason := other_writers(path):
                raise PermissionError(errno.EPERM, f"{reason}, so it may contain their code", path)

    def written_ms(self, lineage: str) -> int:
        return os.stat(os.path.join(self.url, lineage)).st_mtime_ns // 1_000_000


def _open_owner_writable(path: str, flags: int) -> int:
    """Create a file that only this user can change, whatever a worker's umask is."""
    return os.open(path, flags, 0o644)


def file_chunks(path: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
    with open(path, "rb") as file:
        file.seek(start)
        if length is None:
            yield from iter(lambda: file.read(CHUNK_BYTES), b"")
        else:
            yield file.read(length)


class RemoteStore(WorkStore):
    """A store on any fsspec file system. Its methods also raise SpecError if no library supports the URL."""

    def __init__(self, url: str) -> None:
        self.url = url

    @cached_property
    def _filesystem_and_root(self) -> tuple[Any, str]:
        return open_filesystem(self.url)

    @contextlib.contextmanager
    def _locate(self, name: str) -> Iterator[tuple[Any, str]]:
        """Yield the file system and a path in it, and convert the errors of its library."""
        try:
            filesystem, root = self._filesystem_and_root
            yield filesystem, f"{root}/{name}".rstrip("/")
        except Exception as error:
            raise to_os_error(error, shown_url(f"{self.url}/{name}")) from error

    def names(self, directory: str = "") -> list[str]:
        with contextlib.suppress(FileNotFoundError), self._locate(directory) as (filesystem, path):
            filesystem.invalidate_cache()
            paths = retry_call(filesystem, path, lambda: filesystem.ls(path, detail=False))
            return [name.rstrip("/").rpartition("/")[2] for name in paths]
        return []

    def chunks(self, name: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
        with self._locate(name) as (filesystem, path):
            # Small, so one request is enough.
            if name.endswith(JOURNAL):
                yield bytes(retry_call(filesystem, path, lambda: filesystem.cat_file(path)))[start:][:length]
                return
            if length is not None:
                end = start + length
                yield bytes(retry_call(filesystem, path, lambda: filesystem.cat_file(path, start=start, end=end)))
                return
            with retry_call(filesystem, path, lambda: filesystem.open(path, "rb")) as file:
                # A read that fails leaves the position as it was.
                yield from iter(lambda: retry_call(filesystem, path, lambda: file.read(CHUNK_BYTES)), b"")

    def delete(self, lineage: str) -> None:
        with contextlib.suppress(FileNotFoundError), self._locate(lineage) as (filesystem, path):
            filesystem.rm(path, recursive=True)

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        with self._locate(name) as (filesystem, path):
            if scheme_of(self.url) != "s3":
                with filesystem.open(path, "wb") as file:
                    file.writelines(chunks)
                return
            store, _ = capabilities.open_store(self.url)
            with contextlib.closing(ManifestStore(store).stage(path, path, {})) as sink:
                for chunk in chunks:
                    sink.write(memoryview(chunk))
                sink.sync()

    def create(self, lineage: str, output: str = "") -> None:
        # Object stores have no directories, and `makedirs` would create a bucket.
        if not is_object_store(self.url):
            with self._locate(lineage) as (filesystem, path):
                retry_call(filesystem, path, lambda: filesystem.makedirs(path, exist_ok=True))
        if scheme_of(self.url) in RENAME_SCHEMES:
            close_to_readers(f"{self.url}/{lineage}")

    def written_ms(self, lineage: str) -> int:
        with self._locate(lineage) as (filesystem, path):
            infos = retry_call(filesystem, path, lambda: filesystem.ls(path, detail=True))
            times = [stat_info(info, "").mtime_ns for info in infos]
        return max(times, default=-1) // 1_000_000


class WorkerStore(WorkStore):
    """The store of a worker, which `worker/daemon/http_server.py` serves. Only its own attempts write to it."""

    def __init__(self, address: str, token: str, certificates: Certificates | None) -> None:
        self.url = WORKER + address
        self._address = address
        self._token = token
        self._certificates = certificates

    def __str__(self) -> str:
        return f"the worker at {self._address}"

    def names(self, directory: str = "") -> list[str]:
        return msgspec.json.decode(b"".join(self._request("GET", f"?directory={directory}")), type=list[str])

    def chunks(self, name: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
        if length is None:
            return self._request("GET", f"/{name}")
        return self._request("GET", f"/{name}?start={start}&length={length}")

    def delete(self, lineage: str) -> None:
        b"".join(self._request("POST", f"/{lineage}/delete"))

    def find(self, lineage: str, run: str, token: int) -> FinishedTask | None:
        return find_task(b"".join(self._request("GET", f"/{lineage}?run={run}&attempt={token}")), token)

    def _request(self, method: str, path: str) -> Iterator[bytes]:
        import http.client  # Slow to import.

        worker = BlockServerAddress(self._address, self._certificates)
        connection = worker.connect(token=self._token, timeout_s=_WORKER_TIMEOUT_S)
        try:
            connection.request(method, ROUTE + path, headers={"Authorization": f"Bearer {self._token}"})
            response = connection.getresponse()
            if response.status != 200:
                number = errno.ENOENT if response.status == 404 else errno.EIO
                raise OSError(number, f"{response.status} {response.reason}", self._address)
            yield from iter(lambda: response.read(CHUNK_BYTES), b"")
        except http.client.HTTPException as error:
            raise OSError(errno.EIO, f"{type(error).__name__}: {error}", self._address) from error
        finally:
            connection.close()


class SignedStore(WorkStore):
    """A checkpoint whose files are signed page by page, so that a byte range can be verified (see signing.py).

    A signature covers the file's name and the page's number and content. Only the last page is shorter than
    _PAGE_BYTES, and may be empty, so a truncated file is detected too.
    """

    def __init__(self, store: WorkStore, key: str) -> None:
        self.url = store.url
        self._store = store
        self._key = bytes.fromhex(key)

    def names(self, directory: str = "") -> list[str]:
        return self._store.names(directory)

    def chunks(self, name: str, start: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield verified content. Raises CorruptData at the first page of a data file that has a wrong signature."""
        if not name.endswith(JOURNAL):
            if length is None:
                assert start == 0, "a range needs a length"
                return self._verified_pages(name)
            return iter([self._verified_range(name, start, length)])
        try:
            journal = b"".join(self._verified_pages(name))
        except CorruptData:
            journal = _UNSIGNED_JOURNAL
        return iter([journal[start:][:length]])

    def delete(self, lineage: str) -> None:
        self._store.delete(lineage)

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        self._store.write(name, self._signed_pages(name, chunks))

    def create(self, lineage: str, output: str = "") -> None:
        self._store.create(lineage, output)

    def written_ms(self, lineage: str) -> int:
        return self._store.written_ms(lineage)

    def _signature(self, name: str, number: int, content: bytes) -> bytes:
        signature = hmac.new(self._key, f"{name}\0{number}\0".encode(errors="surrogateescape"), "sha256")
        signature.update(content)
        return f"\n{signature.hexdigest()}".encode()

    def _signed_pages(self, name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for number, content in enumerate(_pages(chunks, _PAGE_BYTES)):
            yield content + self._signature(name, number, content)

    def _verify_page(self, name: str, number: int, page: bytes) -> bytes:
        content = page[:-_SIGNATURE_BYTES]
        if not hmac.compare_digest(page[-_SIGNATURE_BYTES:], self._signature(name, number, content)):
            raise CorruptData(f"{self}/{name} has a wrong signature")
        return content

    def _verified_pages(self, name: str) -> Iterator[bytes]:
        for number, page in enumerate(_pages(self._store.chunks(name), _PAGE_BYTES + _SIGNATURE_BYTES)):
            yield self._verify_page(name, number, page)

    def _verified_range(self, name: str, start: int, length: int) -> bytes:
        stored_bytes = _PAGE_BYTES + _SIGNATURE_BYTES
        first, skipped = divmod(start, _PAGE_BYTES)
        count = divide_up(skipped + length, _PAGE_BYTES)
        data = self._store.read(name, first * stored_bytes, count * stored_bytes)
        pages = islice(_pages([data], stored_bytes), count)
        contents = [self._verify_page(name, number, page) for number, page in enumerate(pages, first)]
        return b"".join(contents)[skipped : skipped + length]


def _pages(chunks: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Yield the same bytes in pieces of `size`, and then the rest, even if that is empty."""
    rest = b""
    for chunk in chunks:
        data = rest + chunk
        end = len(data) - len(data) % size
        for start in range(0, end, size):
            yield data[start : start + size]
        rest = data[end:]
    yield rest


def open_store(url: str, token: str = "", certificates: Certificates | None = None, *, key: str = "") -> WorkStore:
    """Return the store with this `url`, without any I/O.

    The cluster's token and certificates are for workers, and `key` is for a checkpoint.
    """
    if url.startswith(WORKER):
        return WorkerStore(url.removeprefix(WORKER), token, certificates)
    store = DirectoryStore(local_path(url)) if is_local(url) else RemoteStore(url)
    if key and url.endswith(f"/{_CHECKPOINT_ROOT}"):
        return SignedStore(store, key)
    return store


def checkpoint_store(checkpoint: str, key: str = "") -> WorkStore:
    """Return the store under the canonical URL of a checkpoint. Listing and deleting need no key."""
    return open_store(f"{checkpoint}/{_CHECKPOINT_ROOT}", key=key)
