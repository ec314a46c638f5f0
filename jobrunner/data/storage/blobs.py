"""Large blobs: job data that is too large for the masters' log, such as standard input or large shipped files.

    submitter: BlobSpool, a temporary file ──► the masters' disks ──► task: BlobFile, at worker-N/blobs/<hash>

A blob has a content hash, and a name in angle brackets that serves as its URL. Input formats open their input by URL
alone, both in the submitter and in tasks, so the process-wide `catalog` maps those URLs to files.
"""

import errno
import hashlib
import os
import tempfile
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import IO, BinaryIO, Self, cast

import msgspec

from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.spill import spill_directory
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Hash

CHUNK_BYTES = 1 << 20

# The names of the blobs with the values of `env=`, and with the program's arguments. These may be secrets, so neither
# outlives its job, not even for `replay`.
ENV_BLOB = "<env>"
ARGUMENTS_BLOB = "<arguments>"
SECRET_BLOBS = (ENV_BLOB, ARGUMENTS_BLOB)


def is_blob_name(url: str) -> bool:
    """Return True for a name such as <stdin>. The URL of a listed file is absolute, so it never has this form."""
    return url.startswith("<") and url.endswith(">")


class BlobFile(msgspec.Struct, frozen=True, eq=False, weakref=True):
    """A blob in a worker's directory."""

    name: str
    hash: Hash
    directory: str

    def open(self) -> BinaryIO:
        return open(os.path.join(self.directory, self.hash), "rb", buffering=0)


class BlobCatalog:
    """The blobs that this process can open. A BlobSpool is weakly referenced, and disappears with its submission."""

    def __init__(self) -> None:
        self._blobs: weakref.WeakKeyDictionary[BlobFile | BlobSpool, None] = weakref.WeakKeyDictionary()
        self._files: dict[tuple[str, Hash], BlobFile] = {}  # Keeps these entries alive, as they have no other owner.

    def add(self, blob: "BlobFile | BlobSpool") -> None:
        self._blobs[blob] = None

    def add_directory(self, directory: str, hashes: Mapping[str, Hash]) -> None:
        """Add a job's blobs on a worker, given their hashes by name."""
        for name, digest in hashes.items():
            self._files[name, digest] = BlobFile(name, digest, directory)
            self.add(self._files[name, digest])

    def hash_of(self, name_or_hash: str) -> Hash:
        """Return the hash of the most recently added blob of this name. A hash is returned unchanged."""
        return next((blob.hash for blob in self._latest_first() if blob.name == name_or_hash), Hash(name_or_hash))

    def open(self, name_or_hash: str) -> BinaryIO:
        """Open any copy of a blob for unbuffered reading. Raises OSError."""
        digest = self.hash_of(name_or_hash)
        for blob in self._latest_first():
            if blob.hash == digest:
                with suppress(FileNotFoundError):
                    return blob.open()
        raise FileNotFoundError(errno.ENOENT, "this data of the job is no longer stored", name_or_hash)

    def _latest_first(self) -> "list[BlobFile | BlobSpool]":
        # Unlike iteration, `keyrefs` is safe while another thread adds a blob.
        return [blob for reference in reversed(self._blobs.keyrefs()) if (blob := reference())]


catalog = BlobCatalog()


class BlobRange(msgspec.Struct, frozen=True, array_like=True):
    """A byte range of a blob. A plan or a code bundle stores this reference in place of large data."""

    blob: Hash
    offset: int
    length: int


def read_stored(reference: bytes) -> Iterator[bytes]:
    """Yield the data of an encoded BlobRange in chunks. Raises OSError."""
    stored = msgspec.msgpack.decode(reference, type=BlobRange)
    with catalog.open(stored.blob) as file:
        file.seek(stored.offset)
        remaining = stored.length
        while remaining:
            if not (chunk := file.read(min(remaining, CHUNK_BYTES))):
                raise OSError(errno.EIO, "the blob is truncated", stored.blob)
            remaining -= len(chunk)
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

    def check_size_limit(self, subject: str, more_bytes: int) -> None:
        """Raise SpecError if the blobs would exceed their limit."""
        size = sum(spool.size for spool in self.by_name.values()) + more_bytes
        if size > self._bytes_max:
            raise SpecError(
                f"{subject}: items, standard input and shipped files total at least {size} bytes, but the limit is "
                f"{self._bytes_max} (limits.job_data_bytes_max); put large data where workers can read it, as on S3"
            )


class BlobSpool:
    """A blob in an anonymous temporary file, which disappears even if the submitter is killed."""

    def __init__(self, name: str, spools: BlobSpools) -> None:
        self.name = name
        self.size = 0
        self.hash = Hash("")
        self._spools = weakref.proxy(spools)  # A cycle would delay the deletion of the file.
        self._digest = hashlib.sha256()
        self._file: IO[bytes] | None = None

    def append(self, chunks: Iterable[bytes]) -> range:
        """Append data and return its offsets. Raises SpecError, and propagates errors from `chunks`."""
        start = self.size
        for chunk in chunks:
            self._spools.check_size_limit(self.name, len(chunk))
            self._write(chunk)
            self._digest.update(chunk)
            self.size += len(chunk)
        return range(start, self.size)

    def finish(self) -> Self:
        self.hash = Hash(self._digest.hexdigest())
        catalog.add(self)
        return self

    def reference(self, offsets: range) -> bytes:
        """Return an encoded BlobRange for offsets that `append` returned. The blob must be finished."""
        return msgspec.msgpack.encode(BlobRange(self.hash, offsets.start, len(offsets)))

    def open(self) -> BinaryIO:
        file = RemoteFile(lambda start, end: self.read_at(start, end - start), self.size, uses_threads=False)
        file.expect(())  # Disable read-ahead.
        return cast(BinaryIO, file)

    def read_at(self, offset: int, size: int) -> bytes:
        if self._file is None:
            return b""
        return os.pread(self._file.fileno(), size, offset)

    def _write(self, chunk: bytes) -> None:
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=spill_directory())  # noqa: SIM115 - kept open
                weakref.finalize(self, self._file.close)
            view = memoryview(chunk)
            while view:
                view = view[self._file.write(view) :]
        except OSError as error:
            fix = "free some space, or set TMPDIR to another directory"
            raise SpecError(f"{self.name} cannot be stored in a temporary file: {error.strerror}; {fix}") from error
