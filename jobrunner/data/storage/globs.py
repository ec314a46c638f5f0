"""Expansion of globs. Those of Python and fsspec take a directory that they fail to list for an empty one.

These functions raise instead, so they list only the directories that may lead to a match.
"""

import errno
import fnmatch
import glob
import os
import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, takewhile

from jobrunner.data.storage.filesystem import ABSENT, exists, is_file_server, open_filesystem
from jobrunner.data.storage.object_store import Info
from jobrunner.data.storage.urls import is_http, scheme_of

PathFilter = Callable[[str], bool]  # A path that it rejects is neither matched nor searched.

_REQUESTS_MAX = 16


def expand_local(pattern: str, is_wanted: PathFilter = bool, *, include_hidden: bool = True) -> list[str]:
    """Return the sorted matches of a recursive glob. `include_hidden` is that of `glob.glob`. Raises OSError."""

    def matches(path: str, parts: Sequence[str]) -> Iterator[str]:
        if not parts:
            yield path
            return
        part, *rest = parts
        if not glob.has_magic(part):
            if exists(named := os.path.join(path, part)):
                yield from matches(named, rest)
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
        if isinstance(error, ABSENT) or error.errno == errno.ELOOP:
            return []
        raise


def expand_remote(url: str, pattern: str, is_wanted: PathFilter = bool) -> dict[str, Info]:
    """Return the matches of a path on the store of `url`. Propagates the client library's errors."""
    from fsspec.utils import glob_translate

    filesystem, _ = open_filesystem(url)
    if scheme_of(url) in ("gs", "abfs"):
        return {path: info for path, info in filesystem.glob(pattern, detail=True).items() if is_wanted(path)}
    if is_http(url):
        pattern = pattern.replace("?", "[?]")
    parts = pattern.rstrip("/").split("/")
    root = "/".join(takewhile(lambda part: not glob.has_magic(part), parts))
    whole = re.compile(glob_translate("/".join(parts)))
    parents = [re.compile(glob_translate("/".join(parts[:end]))) for end in range(1, len(parts))]
    if parts[-1] == "**":
        parents.append(whole)

    def entries(directory: str) -> list[Info]:
        try:
            listed = filesystem.ls(directory or "/", detail=True)
        except ABSENT:
            if directory != root and is_file_server(url):  # fsspec reports any error of FTP in this way.
                raise
            return []
        return [info for info in listed if info["name"].rstrip("/") != directory]

    found = {}
    level = [root]
    with ThreadPoolExecutor(1 if is_file_server(url) else _REQUESTS_MAX) as pool:
        while level:
            listed = {info["name"].rstrip("/"): info for info in chain.from_iterable(pool.map(entries, level))}
            level = []
            for path in filter(is_wanted, listed):
                is_directory = listed[path]["type"] == "directory"
                if whole.match(path) or (is_directory and parts[-1] == "**" and whole.match(f"{path}/")):
                    found[path] = listed[path]
                if is_directory and any(parent.match(path) for parent in parents):
                    level.append(path)
    return found
