"""The files that a task's functions open for reading, so that its finished work is not reused after they change.

`open` is wrapped while the task computes. An audit hook would see a little more, but it also runs for each `id()`,
which slows down every record that passes through `copy.deepcopy` or `dataclasses.asdict`.
"""

import builtins
import contextlib
import hashlib
import io
import linecache
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from jobrunner import system
from jobrunner.formats.encoding import escape_surrogates
from jobrunner.runtime.loading.importing import OWN_DIRECTORY, is_installed

FILES_MAX = 200  # Further files are not noted, because a job may open one for each record.
_HASHED_BYTES_MAX = 1 << 16
_OPEN = open
# What these open is input, output or code, which is compared elsewhere.
_OTHER_OPENERS = (OWN_DIRECTORY, "<frozen importlib", linecache.__file__)
_THREAD_POOL = "/concurrent/futures/thread.py"  # Its stack does not show who has submitted a call.

# Pairs of a path and its version, from this process's tasks since the last one that could not leave state behind.
opened: set[tuple[str, str]] = set()


def file_version(path: str) -> str:
    """Return a hash of a small file, the size and modification time of a large one, or "" if it cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return "special"
        if status.st_size > _HASHED_BYTES_MAX:
            return f"{status.st_size} {status.st_mtime_ns}{_log_version(path)}"
        with io.FileIO(path) as file:
            return hashlib.sha256(file.read()).hexdigest()[:24] + _log_version(path)
    return ""


def _log_version(path: str) -> str:
    """Describe the write-ahead log of SQLite or DuckDB, which has changes that the database file still lacks."""
    for suffix in ("-wal", ".wal"):
        with contextlib.suppress(OSError):
            if (status := os.stat(path + suffix)).st_size:
                return f" {status.st_size} {status.st_mtime_ns}"
    return ""


@contextlib.contextmanager
def noting_opened_files(directory: str, named: Iterable[str]) -> Iterator[None]:
    """Add the files that user code opens to `opened`, except those that it writes or deletes.

    `directory` is the worker's, which holds shipped files and scratch space. The files in `named` count as opened if
    they exist.
    """
    watcher = _Watcher(directory, named)
    _replace_open(_OPEN, watcher.open)
    try:
        yield
    finally:
        _replace_open(watcher.open, _OPEN)
        watcher.finish()


def _replace_open(old: object, new: object) -> None:
    for namespace in (vars(builtins), vars(io)):
        if namespace["open"] == old:  # The job may have replaced it too.
            namespace["open"] = new


class _Watcher:
    def __init__(self, directory: str, named: Iterable[str]) -> None:
        self._directory = directory
        self._read: dict[str, tuple[str, str] | None] = {}  # By the path as given. None: it does not count.
        self._written: set[str] = set()
        self._read |= {path: self._identify(path) for path in named if os.path.isfile(path)}

    def open(self, file: Any, mode: str = "r", *others: Any, **options: Any) -> Any:
        if isinstance(file, str | bytes | os.PathLike) and isinstance(mode, str) and _is_user_code(sys._getframe()):
            path = os.fsdecode(file)
            if not mode.strip("rbt"):
                if path not in self._read and len(self._read) < FILES_MAX:
                    self._read[path] = self._identify(path)
            elif path in self._read or len(self._written) < FILES_MAX:
                self._written.add(_absolute(path))
        try:
            return _OPEN(file, mode, *others, **options)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # The caller is to blame.
            raise

    def _identify(self, path: str) -> tuple[str, str] | None:
        """Return the path under which a later run finds the file, and its version."""
        try:
            own, real = os.path.realpath(self._directory) + os.sep, os.path.realpath(path)
        except (OSError, ValueError):
            return None
        if real.startswith((own, *system.KERNEL_DIRECTORIES)) or is_installed(real):
            return None
        if path.startswith((own, self._directory + os.sep)):  # A link among the shipped files, which move.
            path = real
        return path, file_version(path)

    def finish(self) -> None:
        files = [file for given, file in list(self._read.items()) if file and _absolute(given) not in self._written]
        for path, version in files:
            if len(opened) < FILES_MAX and (not version or os.path.exists(path)):
                opened.add((escape_surrogates(path), version))


def _absolute(path: str) -> str:
    try:
        return os.path.abspath(path)
    except OSError:  # The working directory has been deleted.
        return path


def _is_user_code(frame: FrameType) -> bool:
    """Return whether the caller of a frame is the job's code, or a library that the job's code may have called."""
    caller = frame.f_back
    while caller is not None and not (file := caller.f_code.co_filename).startswith(_OTHER_OPENERS):
        if file.endswith(_THREAD_POOL) or not (is_installed(file) or file.startswith("<frozen ")):
            return True
        caller = caller.f_back
    return False
