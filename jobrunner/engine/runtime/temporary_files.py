"""The temporary directory of a slot's child processes, from which the files of a killed call are deleted.

The files of other calls stay until the slot exits, because a later function may still need them.
"""

import os
import tempfile
from functools import cache, cached_property
from multiprocessing import util

from jobrunner.support.system.files import make_directories, remove_tree
from jobrunner.support.system.portability.process_info import short_path

# Libraries such as multiprocessing create Unix sockets below TMPDIR, and a socket's path has at most 107 bytes.
_ROOT_BYTES_MAX = 56

# A directory with more entries is replaced, so that listing it stays cheap.
_LISTED_MAX = 200


class TemporaryFiles:
    """The slot's view of the directories below `root`."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._number = 0
        self._earlier: list[str] = []

    @property
    def directory(self) -> str:
        return f"{self._root}/{self._number}"

    @property
    def short_directory(self) -> str:
        """The path of `directory` for the children. Use it only after `begin_call`."""
        return f"{self._short_root}/{self._number}"

    @cached_property
    def _short_root(self) -> str:
        return short_path(self._root) if len(os.fsencode(self._root)) > _ROOT_BYTES_MAX else self._root

    def begin_call(self) -> None:
        if len(self._earlier) > _LISTED_MAX:
            self._number += 1
        self._earlier = self._names()

    def delete_files_of_call(self) -> None:
        for name in set(self._names()).difference(self._earlier):
            remove_tree(f"{self.directory}/{name}")

    def _names(self) -> list[str]:
        try:
            return os.listdir(self.directory)
        except FileNotFoundError:
            make_directories(self.directory, levels=3)
            return []


def use_temporary_directory(directory: str) -> None:
    """Make this process, its libraries and its subprocesses create their temporary files in `directory`."""
    if tempfile.tempdir != directory:
        tempfile.tempdir = os.environ["TMPDIR"] = directory


def keep_pool_sockets_in(root: str) -> None:
    """Make multiprocessing create its sockets below `root`. Its own directory would stay when the slot is killed."""

    @cache
    def make_directory() -> str:
        files = TemporaryFiles(root)
        files.begin_call()
        return files.short_directory

    util.get_temp_dir = make_directory
