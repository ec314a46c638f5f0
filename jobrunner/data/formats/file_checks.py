"""The submitter's look at input files: which ones it opens, and how it refuses those that a format cannot read."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import TypeVar

from jobrunner.data.formats.lazy_imports import compression
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.storage.filesystem import has_checked_reads, map_urls, read_head, reading_ahead
from jobrunner.data.storage.listing import PROBLEMS_SHOWN_MAX
from jobrunner.data.storage.read_ahead import SMALL_BYTES, RemoteFile
from jobrunner.data.storage.urls import is_local, shown_url
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import BadInput, SpecError, TaskError
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

logger = logging.getLogger(__name__)

# Up to this size, tasks may divide a file by records. See `readers.py`.
RECORD_SPLIT_BYTES_MAX = 16 << 20

_SAMPLE_MAX = 500  # Maximum number of small (unsplit) files to validate.
_REMOTE_SAMPLE_MAX = 16  # The same for remote files, each of which costs a request.

# Warn about unsplittable files larger than this many splits.
_WARNING_SPLITS = 4

_ARCHIVE_EXTENSIONS = (".zip", ".7z", ".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz", ".tar.zst")

T = TypeVar("T")


def sample_of(files: Sequence[InputFile]) -> Sequence[InputFile]:
    """Return evenly spaced files, up to the submitter's limit on opened files."""
    count_max = _SAMPLE_MAX if all(is_local(file.url) for file in files) else _REMOTE_SAMPLE_MAX
    step = -(-len(files) // count_max)
    return files[:: max(1, step)]


def cheap_to_open(files: Sequence[InputFile]) -> list[InputFile]:
    """Return all files but the small remote ones, whose requests would double. Of those, return a sample."""
    costly = [file for file in files if not is_local(file.url) and file.bytes <= SMALL_BYTES]
    omitted = set(costly).difference(sample_of(costly))
    return [file for file in files if file not in omitted]


def map_files(read: Callable[[InputFile], T], files: Sequence[InputFile]) -> Iterator[T]:
    """Yield the results of a function that calls `open_input(file)`, in order. Remote files are read ahead.

    If a file is damaged, the others are still read, and one BadInput then names them all.
    """

    def try_reading(file: InputFile) -> T | TaskError:
        try:
            return read(file)
        except (BadInput, compression.BadCompression) as error:
            return error

    results = _map_reading_ahead(try_reading, files)
    for result in results:
        if isinstance(result, TaskError):
            others = [other.message for other in results if isinstance(other, TaskError)]
            message = first_few([result.message, *others], PROBLEMS_SHOWN_MAX, "; ")
            raise BadInput(message, url=result.fields["url"], offset=0) from result.__cause__
        yield result


def _map_reading_ahead(read: Callable[[InputFile], T], files: Sequence[InputFile]) -> Iterator[T]:
    if any(not has_checked_reads(file) or file.bytes > SMALL_BYTES for file in files):
        yield from map_urls(read, files, urls=[file.url for file in files])
        return
    with reading_ahead((file, RemoteFile.expect_start) for file in files):
        yield from map(read, files)


def is_archive(url: str) -> bool:
    return url.lower().endswith(_ARCHIVE_EXTENSIONS)


def refuse_files(problems: list[str], expected: str) -> None:
    if not problems:
        return
    shown = first_few(problems, PROBLEMS_SHOWN_MAX, "; ")
    raise SpecError(f"input: {shown}. The input must be {expected}", problems=problems)


def warn_if_large(unsplittable: Sequence[InputFile], context: ReadContext) -> None:
    size_max = _WARNING_SPLITS * context.split_bytes_for(0)
    if context.tasks:
        # A small file is then divided by records, even if it is not splittable.
        size_max = max(size_max, RECORD_SPLIT_BYTES_MAX)
    largest = max(unsplittable, key=lambda file: file.bytes, default=None)
    if largest and largest.bytes > size_max:
        text = "input %s is not splittable, so a single map task reads all %d MiB"
        logger.warning(text, shown_url(largest.url), largest.bytes >> 20)


def read_heads(
    files: Sequence[InputFile], *, skipped: Container[int], head_bytes: int, split_bytes: int
) -> Iterable[tuple[int, bytes | None]]:
    """Return the index and first bytes of each file to validate, or None for an unreadable file."""
    uncompressed = [index for index, file in enumerate(files) if file.bytes and index not in skipped]
    small = [files[index] for index in uncompressed if files[index].bytes <= split_bytes]
    sample = {file.url for file in sample_of(small)}
    selected = [index for index in uncompressed if files[index].bytes > split_bytes or files[index].url in sample]

    if not head_bytes:
        return [(index, b"") for index in selected]

    def head_of(file: InputFile) -> bytes | None:
        size = head_bytes
        if file.bytes != UNSIZED:
            size = min(size, file.bytes)
        try:
            return read_head(file.url, size)
        except PermissionError:
            # Workers may have permissions that this client lacks.
            return None

    files_to_open = [files[index] for index in selected]
    return zip(selected, map_urls(head_of, files_to_open, urls=[file.url for file in files_to_open]), strict=True)
