"""Keeps a worker that imports a job's modules from repeating what must happen only once, in the submitter.

A script may start a job at its top level, or delete its output directory and write its input there.
"""

import contextlib
import os
import stat
import sys
import threading
from collections.abc import Iterator
from functools import cache
from typing import Any

from jobrunner.errors import SpecError

_IMPORTING = "JOBRUNNER_IMPORTING"  # In the environment, so that a `jobrunner run` in a subprocess sees it too.
FIX = 'move this under `if __name__ == "__main__":`'
_PATH_ARGUMENTS = {"open": (0,), "os.remove": (0,), "os.truncate": (0,), "os.rename": (0, 1), "shutil.rmtree": (0,)}
_importing_threads: list[int] = []  # Their changes to files are checked.
_created: set[str] = set()  # Paths that the import has made, and so may change again.


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Within the block, no job or cluster can be started, and modules do not see the worker's command line."""
    os.environ[_IMPORTING] = "1"
    arguments, sys.argv = sys.argv, sys.argv[:1]
    try:
        yield
    finally:
        os.environ.pop(_IMPORTING, None)
        sys.argv = arguments


def refuse_during_import() -> None:
    """Raise SpecError if a worker is importing a job's modules. Otherwise each worker would start the job again."""
    if _IMPORTING in os.environ:
        raise SpecError(f"a worker's import starts no job or cluster: {FIX}")


@contextlib.contextmanager
def files_protected() -> Iterator[None]:
    """Within the block, Python code gets PermissionError if it deletes, moves or overwrites data that was there before.

    This prevents accidents. Subprocesses and compiled libraries are not checked.
    """
    _install_hook()
    _importing_threads.append(threading.get_ident())
    try:
        yield
    finally:
        _importing_threads.pop()


@cache
def _install_hook() -> None:
    sys.addaudithook(_audit)  # It cannot be removed.


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not _importing_threads or threading.get_ident() not in _importing_threads:
        return
    if event in ("os.mkdir", "open") and not isinstance(arguments[0], int):
        creates = event == "os.mkdir" or arguments[2] & os.O_CREAT
        if creates and not os.path.lexists(arguments[0]):
            _created.add(os.path.abspath(os.fsdecode(arguments[0])))
    if event == "open" and not arguments[2] & os.O_TRUNC:
        return
    if event == "os.remove" and arguments[1] != -1:  # Relative to a directory, as in shutil.rmtree, which is checked.
        return
    for index in _PATH_ARGUMENTS.get(event, ()):
        if not isinstance(arguments[index], int) and _holds_data(
            path := os.path.abspath(os.fsdecode(arguments[index]))
        ):
            raise PermissionError(f"a worker's import does not delete or overwrite {path}: {FIX}")


def _holds_data(path: str) -> bool:
    try:
        status = os.stat(path)
    except OSError:
        return False
    is_data = stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_size > 0)
    return is_data and path not in _created and not path.endswith(".pyc")
