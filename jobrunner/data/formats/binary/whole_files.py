"""Files as records: a map function receives a `File`, and decides how much of it to read."""

import errno
import io
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any, BinaryIO, Literal, cast, overload

import msgspec

from jobrunner.data.formats.inputs import FileInputFormat, FileSource
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.filesystem import check_unchanged_if_needed, open_input, read_exactly
from jobrunner.data.storage.options import current_storage
from jobrunner.data.storage.read_ahead import PIECE_BYTES, RemoteFile
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import StorageFailed
from jobrunner.support.ids import RecordPosition
from jobrunner.support.public_calls import NoPublicConstructor, private_constructor
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

_BUFFER_BYTES = 1 << 16


class File(NoPublicConstructor):
    """An input file, as `Files()` passes it to a map function. Nothing is loaded before `read` or `open`.

    It can be a value in a pair. Only its path and version are shuffled, and a reduce function can still read it.
    Reading fails the job if the file has changed since submission. Storage errors name the file and are retried.
    """

    __slots__ = ("_planned", "_storage")
    _created_by = "read_files() or the input format Files()"

    def _initialize(self, planned: InputFile) -> None:
        self._planned = planned  # The file's URL, size and version at submission.
        # The file may be read in a thread that the user has started, or after `collect` has returned it.
        self._storage = current_storage()

    @property
    def path(self) -> str:
        """The absolute path, with symbolic links unresolved, or the URL."""
        return self._planned.link or self._planned.url

    @property
    def size(self) -> int:
        """The size in bytes. If the store does not report it, the file is read to find out."""
        if self._planned.bytes != UNSIZED:
            return self._planned.bytes
        with self.open() as stream:
            return sum(map(len, iter(lambda: stream.read(_BUFFER_BYTES), b"")))

    def read(self) -> bytes:
        """Return the whole content as it is stored. A compressed file is not decompressed."""
        planned = self._planned
        if planned.url.startswith("/") and (data := _read_local(planned)) is not None:
            return data
        with self._storage.applied(), _storage_errors(planned):
            with open_input(planned) as stream:
                if planned.bytes == UNSIZED:
                    data = stream.read()
                else:
                    data = read_exactly(stream, planned.bytes)
            check_unchanged_if_needed(planned)
            if len(data) < planned.bytes:
                raise OSError(errno.EIO, f"received {len(data)} of {planned.bytes} bytes")
        return data

    @overload
    def open(self, mode: Literal["rb"] = "rb") -> BinaryIO: ...
    @overload
    def open(self, mode: Literal["r", "rt"], **options: Any) -> io.TextIOWrapper: ...
    def open(self, mode: str = "rb", **options: Any) -> IO[Any]:
        """Return a buffered, seekable stream, to be used in a `with` statement.

        Args:
            mode: "rb" for bytes, or "r" for text. Any other mode raises ValueError.
            **options: For text, `encoding` (by default UTF-8), `errors` and `newline`, as in the built-in `open`.
        """
        if mode not in ("r", "rt") and (mode != "rb" or options):
            raise ValueError(f"{self!r}.open(): mode must be 'r', or 'rb' without options, not {mode!r}")
        with self._storage.applied(), _storage_errors(self._planned):
            check_unchanged_if_needed(self._planned)
            raw = _CheckedFile(open_input(self._planned), self._planned, self.path)
        stream = io.BufferedReader(raw, _BUFFER_BYTES)
        if mode == "rb":
            return cast(BinaryIO, stream)
        return io.TextIOWrapper(stream, **{"encoding": "utf-8", **options})

    def __repr__(self) -> str:
        return f"File({shown_url(self.path)!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, File) and self._planned == other._planned

    def __hash__(self) -> int:
        return hash(self._planned)

    def __reduce__(self) -> tuple[object, ...]:
        return new_file, (self._planned,)


def new_file(planned: InputFile) -> File:
    """Return the `File` for an input. Pickles refer to this function by name."""
    return private_constructor(File, File._initialize)(planned)


def _read_local(planned: InputFile) -> bytes | None:
    """Read a local file with four system calls. Return None if anything is unusual, for the caller to diagnose."""
    try:
        descriptor = os.open(planned.url, os.O_RDONLY)
        try:
            data = os.read(descriptor, max(0, planned.bytes))
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    if len(data) == status.st_size == planned.bytes and status.st_mtime_ns == planned.mtime_ns:
        return data
    return None


@contextmanager
def _storage_errors(planned: InputFile) -> Iterator[None]:
    """Convert OSError to InputChanged or StorageFailed, so that `on_error` does not treat it as a bad record."""
    try:
        try:
            yield
        except OSError:
            check_unchanged_if_needed(planned)
            raise
    except OSError as error:
        url = shown_url(planned.url)
        raise StorageFailed(f"{url} cannot be read: {shown_url(error.strerror or str(error))}", url=url) from error


class _CheckedFile(io.RawIOBase):
    """An open input file that checks its version again at EOF, or else when it is closed."""

    def __init__(self, file: BinaryIO, planned: InputFile, name: str) -> None:
        self.name = name
        self._file = file
        self._planned = planned
        self._storage = current_storage()
        self._is_checked = True  # False if data has been read since the version was last checked.

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._file.fileno()

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return self._file.seek(offset, whence)

    def readinto(self, buffer: Any) -> int:
        with self._storage.applied(), _storage_errors(self._planned):
            count: int = cast(Any, self._file).readinto(buffer)
        if count:
            self._is_checked = False
        else:
            self._check_version()
        return count

    def close(self) -> None:
        self._file.close()
        super().close()
        self._check_version()

    def _check_version(self) -> None:
        if not self._is_checked:
            self._is_checked = True
            with self._storage.applied(), _storage_errors(self._planned):
                check_unchanged_if_needed(self._planned)


class Files(msgspec.Struct, FileInputFormat, frozen=True):
    """One record per file, as a `File`. The content may be anything: empty, binary, or compressed."""

    has_large_blocks = True  # Makes range partitioning sample whole files instead of small byte ranges.

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        # The indices of the files that cannot be split.
        return set(range(len(files)))

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> RecordReader:
        return _WholeFileSource(self).range_reader(byte_range)

    def open_source(self) -> FileSource:
        return _WholeFileSource(self)


class _WholeFileSource(FileSource):
    format: Files

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange) -> None:
        # Do not prefetch a large file: the map function may need only its header.
        if stream.size <= PIECE_BYTES:
            stream.expect_start()

    def range_reader(self, byte_range: ByteRange) -> RecordReader:
        return _WholeFileReader(new_file(byte_range.file))


class _WholeFileReader(RecordReader):
    def __init__(self, file: File) -> None:
        self._file = file

    def __iter__(self) -> Iterator[list[Any]]:
        return iter([[self._file]])

    def position(self, record: int) -> RecordPosition:
        return RecordPosition(self._file.path, -1)
