"""Large blobs as their producers and consumers see them: job data that is too large for the masters' log.

    submitter: BlobSpool, a temporary file ──► the masters' disks ──► worker-N/blobs/<hash> ──► open_blob()

The same code reads a blob in the submitter and in a task, so each process has a table of the blobs that it can open.
A blob that is an input file, such as standard input, also has a name, which is that file's URL.
"""

import errno
import hashlib
import io
import os
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, BinaryIO, Self, cast

import msgspec

from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Hash

CHUNK_BYTES = 1 << 20

_hashes: dict[str, Hash] = {}  # By name.
_paths: dict[Hash, str] = {}  # In a task.
_spools: "weakref.WeakSet[BlobSpool]" = weakref.WeakSet()  # In the submitter.


def is_blob_name(url: str) -> bool:
    """Return True for a name such as <stdin>. The URL of a listed file is absolute, so it cannot be confused."""
    return url.startswith("<") and url in _hashes


def use_blobs(blobs: Mapping[str, Hash], directory: str) -> None:
    """Make a job's blobs, given by name, available to this process. They are in `directory`, named by hash."""
    _hashes.update(blobs)
    _paths.update({blob: os.path.join(directory, blob) for blob in blobs.values()})


def hash_of_blob(name: str) -> Hash:
    return _hashes[name]


def open_blob(name_or_hash: str) -> BinaryIO:
    """Open a blob for unbuffered reading. Raises OSError."""
    blob = _hashes.get(name_or_hash, Hash(name_or_hash))
    if blob in _paths and os.path.exists(_paths[blob]):
        return open(_paths[blob], "rb", buffering=0)
    for spool in list(_spools):
        if spool.hash == blob:
            return cast(BinaryIO, _SpoolReader(spool))
    raise FileNotFoundError(errno.ENOENT, "this data of the job is no longer stored", name_or_hash)


class BlobRange(msgspec.Struct, frozen=True, array_like=True):
    """A byte range of a blob. Its encoding replaces data in a plan or code bundle, and changes if the data does."""

    blob: Hash
    offset: int
    length: int


def read_stored(reference: bytes) -> Iterator[bytes]:
    """Yield the data of an encoded BlobRange in chunks. Raises OSError."""
    stored = msgspec.msgpack.decode(reference, type=BlobRange)
    with open_blob(stored.blob) as file:
        file.seek(stored.offset)
        left = stored.length
        while left:
            if not (chunk := file.read(min(left, CHUNK_BYTES))):
                raise OSError(errno.EIO, "the blob is truncated", stored.blob)
            left -= len(chunk)
            yield chunk


class BlobSpools:
    """The large blobs of one submission, which exist as long as this object. `bytes_max` limits their total size."""

    def __init__(self, bytes_max: int) -> None:
        self.by_name: dict[str, BlobSpool] = {}
        self._bytes_max = bytes_max

    def create(self, name: str) -> "BlobSpool":
        """Return an empty blob. Its `name` is in angle brackets, and appears in messages."""
        self.by_name[name] = BlobSpool(name, self)
        return self.by_name[name]

    def check_room(self, what: str, more_bytes: int) -> None:
        """Raise SpecError if the blobs would exceed their limit."""
        size = sum(spool.size for spool in self.by_name.values()) + more_bytes
        if size > self._bytes_max:
            raise SpecError(
                f"{what}: found at least {size} bytes of items, standard input and shipped files, allowed: "
                f"{self._bytes_max} (limits.job_data_bytes_max); put large data where workers can read it, as on S3"
            )


class BlobSpool:
    """A blob in a temporary file without a name, which even a killed submitter does not leave behind."""

    def __init__(self, name: str, spools: BlobSpools) -> None:
        self.name = name
        self.size = 0
        self.hash = Hash("")
        self._spools = weakref.proxy(spools)  # A cycle would delay the deletion of the file.
        self._digest = hashlib.sha256()
        self._file: Any = None

    def append(self, chunks: Iterable[bytes]) -> range:
        """Append data and return its offsets. Raises SpecError, and propagates errors from `chunks`."""
        start = self.size
        for chunk in chunks:
            self._spools.check_room(self.name, len(chunk))
            self._write(chunk)
            self._digest.update(chunk)
            self.size += len(chunk)
        return range(start, self.size)

    def finish(self) -> Self:
        """Compute `hash`, and make the blob available to `open_blob`."""
        self.hash = _hashes[self.name] = Hash(self._digest.hexdigest())
        _spools.add(self)
        return self

    def reference(self, offsets: range) -> bytes:
        """Return the argument of `read_stored` for a result of `append`. The blob must be finished."""
        return msgspec.msgpack.encode(BlobRange(self.hash, offsets.start, len(offsets)))

    def read_at(self, offset: int, size: int) -> bytes:
        if not self.size:
            return b""
        return os.pread(self._file.fileno(), size, offset)

    def _write(self, chunk: bytes) -> None:
        import tempfile  # Most jobs have no large blobs.

        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed with this object
                weakref.finalize(self, self._file.close)
            view = memoryview(chunk)
            while view:
                view = view[self._file.write(view) :]
        except OSError as error:
            fix = "free some space, or set TMPDIR to another directory"
            raise SpecError(f"{self.name} cannot be stored in a temporary file: {error.strerror}; {fix}") from error


class _SpoolReader(io.RawIOBase):
    """A reader with its own position in a spool."""

    def __init__(self, spool: BlobSpool) -> None:
        self._spool = spool
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._spool.size}[whence]
        self._position = origin + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self._spool.read_at(self._position, len(buffer))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
