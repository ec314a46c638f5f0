"""Checks the first bytes of input files before a job starts.

Files that are no text are refused by name. Files that can only be read from their start, such as compressed ones, are
not split. All files that would be split are checked, and a sample of the others. Tasks check the rest in the same way.
"""

import logging
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from jobrunner.errors import SpecError, TaskError
from jobrunner.spec.plan_values import UNSIZED
from jobrunner.storage.content import HEAD_BYTES, Content, recognise  # The functions that tasks use, too.
from jobrunner.storage.filesystem import has_ranges, is_file_server, read_head
from jobrunner.storage.urls import compression_of, is_local, shown_url

if TYPE_CHECKING:
    from jobrunner.spec.formats import Csv
    from jobrunner.spec.plan_values import InputFile

logger = logging.getLogger(__name__)

_SAMPLE_MAX = 500  # Files that are checked of those that are not split.
_HEADER_BYTES = 4_096  # Enough for a SequenceFile's header, with the names of its classes.
_THREADS = 16
_SHOWN = 5
_ARCHIVES = (".zip", ".7z", ".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz", ".tar.zst")
_LARGE = 4  # Warn of a file that cannot be split and is larger than this number of splits.


def check_text_files(files: "Sequence[InputFile]", *, split_bytes: int, encoding: str) -> frozenset[int]:
    """Check files of lines. Return the numbers of those that cannot be split.

    Raises SpecError with the names of files that are no text.
    """
    refused = [f"{shown_url(file.url)} is an archive: unpack it" for file in files if _is_archive(file.url)]
    whole = set()
    for number, content in _contents(files, split_bytes, encoding):
        if content.foreign:
            refused.append(f"{shown_url(files[number].url)} is {content.foreign}")
        if content.whole or files[number].bytes == UNSIZED:
            whole.add(number)
    _refuse(refused, "lines of text, which may be compressed, one file each")
    largest = max((files[number] for number in whole), key=lambda file: file.bytes, default=None)
    if largest and largest.bytes > _LARGE * split_bytes:
        text = "input %s can only be read from its start, so that one map reads all of its %d MiB"
        logger.warning(text, shown_url(largest.url), largest.bytes >> 20)
    return frozenset(whole)


def check_binary_files(files: "Sequence[InputFile]") -> None:
    """Refuse compressed files of a binary format, such as Parquet. Raises SpecError."""
    packed = [file for file in files if compression_of(file.url) or _is_archive(file.url)]
    refused = [f"{shown_url(file.url)} is compressed: unpack it" for file in packed]
    refused += [f"{shown_url(file.url)} does not say its size: copy it" for file in files if file.bytes == UNSIZED]
    _refuse(refused, "files that are not compressed")


def check_sequence_files(files: "Sequence[InputFile]") -> None:
    """Refuse SequenceFiles with classes or codecs that jobrunner cannot read. Raises SpecError."""
    from jobrunner.storage.sequence import refusal

    check_binary_files(files)
    reasons = [(file, refusal(read_head(file.url, _HEADER_BYTES))) for file in _sample(files) if file.bytes]
    _refuse([f"{shown_url(file.url)} is {reason}" for file, reason in reasons if reason], "SequenceFiles")


def check_csv_types(files: "Sequence[InputFile]", shape: "Csv", *, encoding: str, line_bytes_max: int) -> None:
    """Refuse types of columns that no file has. Usually this reads one header. Raises SpecError."""
    from jobrunner.storage.csv_rows import read_column_names
    from jobrunner.storage.path_columns import file_columns

    files = [file for file in files if file.bytes]
    sample = _sample(files[::-1])  # Newer files tend to sort last, and to have more columns.
    found: dict[str, object] = {}
    for file in sample:
        try:
            names = read_column_names(file.url, shape, encoding=encoding, line_bytes_max=line_bytes_max)
        except (OSError, TaskError):  # The task that reads the file reports this.
            return
        found |= dict.fromkeys([*names, *file_columns(file)] if names else ())
        if found.keys() >= shape.types.keys():
            return
    if found:
        unknown = ", ".join(repr(name) for name in shape.types if name not in found)
        text = f"Csv: found types for {unknown}, allowed: columns of the input ({', '.join(map(repr, found)):.500})"
        if len(sample) == len(files):
            raise SpecError(text)
        logger.warning("%s, judging by %d of %d files", text, len(sample), len(files))


def without_ranges(files: "Sequence[InputFile]", *, split_bytes: int) -> set[int]:
    """Return the numbers of large files that their server only sends whole. Each split would download all of one."""
    return {number for number, file in enumerate(files) if file.bytes > split_bytes and not has_ranges(file.url)}


def _sample(files: "Sequence[Any]") -> "Sequence[Any]":
    return files[:: -(-len(files) // _SAMPLE_MAX) or 1]


def _contents(files: "Sequence[InputFile]", split_bytes: int, encoding: str) -> list[tuple[int, Content]]:
    """Return the number and the content of each file that is checked."""
    sizes = [file.bytes for file in files]
    small = [number for number, size in enumerate(sizes) if 0 < size <= split_bytes or size == UNSIZED]
    sample = set(_sample(small))
    wanted = [number for number, size in enumerate(sizes) if size > split_bytes or number in sample]

    def content(number: int) -> Content:
        url = files[number].url
        try:
            return recognise(read_head(url, HEAD_BYTES), url, encoding=encoding)
        except OSError:  # Workers may have rights that this client lacks. They check the file again.
            return Content(compression_of(url))

    if all(is_local(files[number].url) or is_file_server(files[number].url) for number in wanted):
        return [(number, content(number)) for number in wanted]
    with ThreadPoolExecutor(_THREADS) as pool:
        return list(zip(wanted, pool.map(content, wanted), strict=True))


def _is_archive(url: str) -> bool:
    return url.lower().endswith(_ARCHIVES)


def _refuse(problems: list[str], allowed: str) -> None:
    if problems:
        more = [f"and {len(problems) - _SHOWN} more"] if len(problems) > _SHOWN else []
        raise SpecError(f"input: {'; '.join(problems[:_SHOWN] + more)} (allowed: {allowed})", problems=problems)
