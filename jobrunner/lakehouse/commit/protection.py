"""Passes the protection of a local table's data on to new files and partitions.

Each job has its own directory, as in JOB/region=eu/part.parquet, so a closed partition would not cover new rows by
itself. A new partition directory follows the earlier ones of its name, or else those beside it. A file follows theirs.
"""

import os
import re
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import cache, reduce
from itertools import islice

from msgspec.structs import replace

from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.protection import Protection, protect, read_protection
from jobrunner.support.ids import JOB_ID_PATTERN

# Every task looks at the directories of the latest jobs, and at some files and directories for each of its partitions.
_JOBS_MAX = 256
_MODELS_MAX = 64

_JOB_FILE = re.compile(rf"(?P<parent>(?:.*?/)?)(?P<job>{JOB_ID_PATTERN})(?P<partition>(?:/.*)?)/[^/]+")


class TableProtection:
    """Protects the files of one attempt. It lists each earlier directory only once."""

    def __init__(self, table: str) -> None:
        self._table = table
        self._entries = cache(_read_entries)

    def protect_new_file(self, path: str) -> None:
        """Protect a job's empty file and its directories. `path` is relative to the table. Raises OSError."""
        match = _JOB_FILE.fullmatch(path)
        if match is None or match["parent"].endswith("/staging/"):
            return
        if path.startswith(ROOT):
            # Bad records may belong to any partition.
            _protect_like(f"{self._table}/{path}", self._file_models([self._table]))
            return

        parent = f"{self._table}/{match['parent']}"
        names = (name for name in self._entries(parent) if name != match["job"] and re.fullmatch(JOB_ID_PATTERN, name))
        jobs = [parent + name for name in islice(names, _JOBS_MAX)]
        directory = parent + match["job"]
        _protect_like(directory, jobs)

        # Other engines put their partitions directly into the parent.
        models = [*jobs, parent]
        for name in filter(None, match["partition"].split("/")):
            directory += f"/{name}"
            namesakes = [f"{model}/{name}" for model in models if name in self._entries(model)]
            models = namesakes or self._find(models, os.DirEntry.is_dir)
            _protect_like(directory, models)
        _protect_like(f"{self._table}/{path}", self._file_models(models))

    def _file_models(self, directories: list[str]) -> list[str]:
        """Return data files in these directories, or else those further down and the directories that lead to them."""
        if files := self._find(directories, lambda entry: entry.name.endswith(".parquet") and entry.is_file()):
            return files
        below = self._find(directories, os.DirEntry.is_dir)
        deeper = self._file_models(below) if below else []
        return [deeper[0], *below, *deeper[1:]] if deeper else []

    def _find(self, directories: list[str], is_wanted: Callable[[os.DirEntry[str]], bool]) -> list[str]:
        entries = (entry for directory in directories for entry in self._entries(directory).values())
        return [entry.path for entry in islice(filter(is_wanted, entries), _MODELS_MAX)]


def _read_entries(directory: str) -> dict[str, os.DirEntry[str]]:
    """Return the entries that may hold data, with the latest job or day first."""
    # A vacuum may delete the directory, and this user may be among those that it excludes.
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(directory) as listing:
        entries = (entry for entry in listing if not entry.is_symlink())
        visible = {entry.name: entry for entry in entries if "=" in entry.name or not entry.name.startswith(("_", "."))}
        return dict(sorted(visible.items(), reverse=True))
    return {}


def _protect_like(path: str, models: list[str]) -> None:
    protections = []
    for model in models[:_MODELS_MAX]:
        with suppress(FileNotFoundError, PermissionError):
            protections.append(read_protection(model))
    if all(protection.is_public for protection in protections):
        return
    # The first one gives its group and ACL, so it should be a protected one of the same type.
    is_directory = os.path.isdir(path)
    protections.sort(key=lambda protection: (stat.S_ISDIR(protection.mode) != is_directory, protection.is_public))
    strictest = reduce(Protection.narrowed, protections)
    # The job must be able to fill and delete its own directories.
    protect(path, replace(strictest, mode=strictest.mode | stat.S_IRWXU) if is_directory else strictest)
