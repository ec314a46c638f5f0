"""Expansion of local globs. Python's `glob` treats a directory that it cannot list as empty.

This module raises OSError instead. It lists only directories that can contain a match, so that an unrelated unreadable
directory causes no error. See `remote_tree` for URLs.
"""

import errno
import fnmatch
import glob
import os
import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, exists

# A rejected path is neither matched nor searched.
PathFilter = Callable[[str], bool]

# Hidden names that are known not to hold data.
NOT_DATA = re.compile(
    r"\.|_(SUCCESS|temporary|jobrunner|started_|committed_|logs$|delta_log|\w*metadata|_magic|_pycache_"
    r"|bad_records$|finished$)"
)


class ListingOptions(NamedTuple):
    """How the files of one format are listed."""

    as_records: bool = False  # Functions see the files' names, so each symlink counts, and folder markers do not.
    reads_underscores: bool = False  # A name such as `_DSC1.JPG` is input, unless it is a known marker.

    def hides(self, name: str) -> bool:
        return is_hidden(name) and (not self.reads_underscores or NOT_DATA.match(name) is not None)


def is_hidden(name: str) -> bool:
    # `_day=1` is a partition.
    return name.startswith(("_", ".")) and (name[0] == "." or "=" not in name)


def expand_local(pattern: str, is_wanted: PathFilter = bool, *, include_hidden: bool = True) -> list[str]:
    """Return the sorted matches of a recursive glob. `include_hidden` works as in `glob.glob`. Raises OSError."""

    def matches(path: str, parts: Sequence[str]) -> Iterator[str]:
        if not parts:
            yield path
            return

        part, *rest = parts
        if not glob.has_magic(part):
            if exists(literal_path := os.path.join(path, part)):
                yield from matches(literal_path, rest)
            return

        if part == "**":
            yield from matches(path, rest or [""])
        for entry in _local_entries(path):
            if not fnmatch.fnmatchcase(entry.name, part):
                continue
            if not include_hidden and entry.name.startswith(".") and not part.startswith("."):
                continue

            child = os.path.join(path, entry.name)
            if not is_wanted(child):
                continue

            if not rest:
                yield child
            if entry.is_file(follow_symlinks=False):
                continue
            if part == "**":
                yield from matches(child, ["**", *(rest or ["*"])])
            elif rest:
                yield from matches(child, rest)

    root = "/" if os.path.isabs(pattern) else ""
    return sorted(matches(root, re.split("/+", pattern)))


def _local_entries(directory: str) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory or ".") as scan:
            return list(scan)
    except OSError as error:
        if isinstance(error, NOT_FOUND_ERRORS) or error.errno == errno.ELOOP:
            return []
        raise
