"""Fingerprints of input files, by which a load recognizes a file that was renamed or compressed.

A fingerprint covers the size and all bytes of a file of up to 1 MiB. Of a larger file, it covers evenly spaced blocks
that include the first and the last, so its cost is bounded and a shared header does not make two files alike.

On an object store, each block would cost a request, so only the last one is read. That is enough, because a
match there marks a file as changed, not as loaded. By default, a false match thus stops the run, and skips no file.
"""

import hashlib
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import BinaryIO, cast

from jobrunner.data.formats.detection import HEAD_BYTES, UNBOUNDED_SIZE, detect_content
from jobrunner.data.storage.compression import BadCompression, DecompressedFile
from jobrunner.data.storage.filesystem import InputChanged, check_unchanged_if_needed, open_input, read_exactly
from jobrunner.data.storage.urls import is_http, is_object_store
from jobrunner.lakehouse.commit.loaded_files import Fingerprint
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

_BLOCK_BYTES = 1 << 16
_BLOCKS_MAX = 16
_DIGEST_BYTES = 16
_UNREADABLE = (BadCompression, PermissionError)


class FileContent:
    """The bytes of a file, as stored or decompressed with `codec`. They are read on demand.

    Methods raise OSError, and SpecError if the file has changed since it was listed. If it is corrupt, or only the
    workers may read it, it matches no other file, and any error is left to the task that reads it.
    """

    def __init__(self, file: InputFile, codec: str = "") -> None:
        self.file = file
        self._codec = codec
        # A web server may not support ranges.
        self._can_seek = file.bytes != UNSIZED and not is_http(file.url)

    @cached_property
    def decompressed(self) -> "FileContent | None":
        head = self.head(HEAD_BYTES)
        codec = detect_content(head, self.file.url).compression
        return FileContent(self.file, codec) if head and codec else None

    def forms(self) -> Iterator["FileContent"]:
        """Yield the stored bytes, and then the decompressed bytes if the file is compressed."""
        yield self
        if self.decompressed:
            yield self.decompressed

    @cached_property
    def size(self) -> int:
        if self._codec:
            with suppress(*_UNREADABLE), self._open() as stream:
                return _discard(stream, UNBOUNDED_SIZE)
        return self.file.bytes

    @cached_property
    def fingerprint(self) -> Fingerprint | None:
        return self.prefix_fingerprint(self.size)

    def head(self, size: int = _BLOCK_BYTES) -> bytes:
        """Return up to `size` bytes from the start."""
        if self._can_seek:
            with suppress(*_UNREADABLE), self._open() as stream:
                return read_exactly(stream, size)
        return b""

    def prefix_fingerprint(self, size: int) -> Fingerprint | None:
        """Return the fingerprint that a file with only the first `size` bytes would have, or None if unreadable."""
        if not self._can_seek:
            return None

        with suppress(*_UNREADABLE), self._open() as stream:
            blocks = list(self._sample(stream, size))
            digest = hashlib.sha256(b"".join([size.to_bytes(8), *blocks])).digest()
            head = head_checksums(blocks[0])[-1] if any(blocks) else 0
            return Fingerprint(digest=digest[:_DIGEST_BYTES], head=head)
        return None

    def _sample(self, stream: BinaryIO, size: int) -> Iterator[bytes]:
        last_start = max(0, size - _BLOCK_BYTES)
        if is_object_store(self.file.url):
            starts = [last_start]
        elif size <= _BLOCKS_MAX * _BLOCK_BYTES:
            starts = list(range(0, size, _BLOCK_BYTES))
        else:
            starts = [last_start * number // (_BLOCKS_MAX - 1) for number in range(_BLOCKS_MAX)]

        position = 0
        for start in starts:
            if self._codec:
                _discard(stream, start - position)
            else:
                stream.seek(start)
            position = min(size, start + _BLOCK_BYTES)
            yield read_exactly(stream, position - start)

    @contextmanager
    def _open(self) -> Iterator[BinaryIO]:
        url = self.file.url
        try:
            with open_input(self.file) as stream:
                yield cast(BinaryIO, DecompressedFile(stream, url, self._codec)) if self._codec else stream
            check_unchanged_if_needed(self.file)
        except InputChanged as error:
            raise SpecError(f"input: {error.message}") from error


def head_checksums(head: bytes) -> list[int]:
    """Return the checksums of the first 1, 2, 4, ... bytes. A file keeps those that it has when it grows."""
    return [zlib.crc32(head[: 1 << power]) for power in range(len(head).bit_length())]


def _discard(stream: BinaryIO, size: int) -> int:
    """Read up to `size` bytes, and return how many there were."""
    count = 0
    while count < size and (data := stream.read(min(_BLOCK_BYTES, size - count))):
        count += len(data)
    return count
