"""The names of the files of answers, and the choice of those to merge. This module does no I/O.

A key's *prefix* is its first four bytes, as a number. A file is sorted by key, and is named FIRST-LAST-RANDOM.parquet
after its lowest and highest prefix. A listing therefore tells which files may have a key.

Each task of a step owns a range of prefixes, and merges the files that start in it. So every file has one owner,
whichever ranges the run that wrote it had.
"""

import re
from collections.abc import Mapping, Sequence

import msgspec

from jobrunner.support.format_versions import newer_format

PREFIX_BYTES = 4
ALL_PREFIXES = range(1 << 8 * PREFIX_BYTES)

# A merge holds its files in memory.
MERGED_BYTES_MAX = 32 << 20

MERGED_FILES_MIN = 4

# Rewriting a file of this size costs about as much as opening it.
_SMALL_BYTES = 256 << 10

# A later format must put its number in the name, as in RANDOM.v2.parquet, so that any listing reveals it.
_NAME = re.compile(r"(?P<first>[0-9a-f]{8})-(?P<last>[0-9a-f]{8})-[0-9a-f]+(?:\.v(?P<format>\d+))?\.parquet")


class AnswerFile(msgspec.Struct, frozen=True):
    name: str
    bytes: int
    first: int
    last: int


def prefix_of(key: bytes) -> int:
    return int.from_bytes(key[:PREFIX_BYTES])


def file_name(*, first: int, last: int, random: bytes) -> str:
    return f"{first:08x}-{last:08x}-{random.hex()}.parquet"


def answer_files(sizes: Mapping[str, int], place: str) -> list[AnswerFile]:
    """Return the files of answers in the listing of `place`. Raises LogTooNew if one has a newer format."""
    files = []
    for name, size in sizes.items():
        if match := _NAME.fullmatch(name):
            if match["format"]:
                raise newer_format(f"the cache file {place}/{name}", found=int(match["format"]), supported=1)
            files.append(AnswerFile(name, size, int(match["first"], 16), int(match["last"], 16)))
    return files


def files_to_merge(files: Sequence[AnswerFile], owned: range) -> list[AnswerFile]:
    """Choose as many of the smallest owned files as are worth merging, or none.

    The largest of them must be small, or no larger than the others together. Each rewrite then at least doubles the
    size of an answer's file, so an answer is rewritten only a few times, and the files that remain are few.
    """
    candidates = sorted((file for file in files if file.first in owned), key=lambda file: file.bytes)
    count = 0
    smaller_bytes = 0
    for position, file in enumerate(candidates, 1):
        if smaller_bytes + file.bytes > MERGED_BYTES_MAX:
            break
        if file.bytes <= max(smaller_bytes, _SMALL_BYTES):
            count = position
        smaller_bytes += file.bytes
    return candidates[:count] if count >= MERGED_FILES_MIN else []
