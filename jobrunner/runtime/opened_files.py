"""The files that a job's import and its tasks read, so that finished work is not reused after they change.

    audit events ─► is it the job's read? ─► path and version ─► the record of each task that may depend on it

Python raises an audit event whenever it opens a file, lists a directory or connects to SQLite, whichever function asks
for it. A task depends on its own reads, on those of the import, and on those of earlier tasks that may have left state
in its process. If some reads cannot be known, the record has a doubt instead, and is never reused.

Native code raises no events. `api/shipping/named_files.py` and `Job.depends_on` cover what it reads.
"""

import contextlib
import hashlib
import importlib.util
import linecache
import mmap
import os
import re
import stat
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from types import FrameType
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec

from jobrunner import system
from jobrunner.formats.encoding import escape_surrogates
from jobrunner.runtime.loading import audit
from jobrunner.runtime.loading.importing import OWN_DIRECTORY, is_installed

FILES_MAX = 1_000  # Each record lists its files, so their number must be limited.
_HASHED_BYTES_MAX = 1 << 16
_SPECIAL = "special"  # The version of a device, a pipe or a socket.

# Each doubt completes "the task runs because".
_TOO_MANY = f"they read more than {FILES_MAX} files, which should be the input instead, with Files()"
_CHILD_READ = "a child process read files"
_CHILD_STARTED = "they started another Python interpreter, whose reads cannot be observed"

# What these modules open is input, output or source code, which is compared elsewhere or not at all.
_OWN_IO = (
    *(OWN_DIRECTORY + name for name in ("storage/", "formats/", "commit/", "resume/", "shuffle/files/", "files.py")),
    *(OWN_DIRECTORY + name for name in ("system.py", "runtime/finished_work.py", "runtime/loading/side_files.py")),
    linecache.__file__,
    __file__,
)
_OPEN_OUTPUT = tuple(OWN_DIRECTORY + name for name in ("commit/opening.py", "commit/reader.py"))  # The job calls it.
_STORE_THREAD = "fsspecIO"  # It reads the credentials and certificates of object stores.
# These search the directories in sys.path, whose entries change with every output that is written beside the job.
_MODULE_SEARCH = re.compile(r"importlib|pkg_resources|pkgutil")
# multiprocessing and its derivatives start an interpreter without an event, and then open a pipe to it in these files.
_STARTS_INTERPRETER = re.compile(r"/popen_(spawn|forkserver|loky)\w*\.py$")
_INTERPRETER = re.compile(r"""(^|[\s/"'])python[\d.]*($|[\s"'])""")


class Reads(msgspec.Struct, frozen=True):
    """What a task depends on: pairs of a path and its version, or else the reason why they are not known."""

    files: tuple[tuple[str, str], ...] = ()
    doubt: str = ""

    def are_current(self) -> bool:
        """Return whether the files are known to be unchanged."""
        return not self.doubt and all(file_version(path) == version for path, version in self.files)


def file_version(path: str) -> str:
    """Return a value that changes with a file or with the names in a directory, or "" if it cannot be read.

    That is a hash for a small file, and the size and modification time for a large one.
    """
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            return _hash(b"/".join(sorted(os.listdir(os.fsencode(path)))))
        if not stat.S_ISREG(status.st_mode):
            return _SPECIAL
        if status.st_size > _HASHED_BYTES_MAX:
            return f"{status.st_size} {status.st_mtime_ns}{_log_version(path)}"
        with open(path, "rb", buffering=0) as file:
            return _hash(file.read()) + _log_version(path)
    return ""


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:24]


def _log_version(path: str) -> str:
    """Describe the write-ahead log of SQLite or DuckDB, which has changes that the database file still lacks."""
    for suffix in ("-wal", ".wal"):
        with contextlib.suppress(OSError):
            if (status := os.stat(path + suffix)).st_size:
                return f" {status.st_size} {status.st_mtime_ns}"
    return ""


class _File(msgspec.Struct, frozen=True):
    path: str  # Under which a later run finds it.
    version: str  # Before it was first read.


class ReadObserver:
    """The reads of one process. A forked process continues with a copy."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget everything, and observe nothing until the next `observing`."""
        self._imported = Reads()
        self._remembered: set[tuple[str, str]] = set()  # From the tasks since the last `forget_tasks`.
        self._doubt = ""
        # The import or task that is being observed. Files are keyed by their absolute paths.
        self._read: dict[str, _File | None] = {}  # None: the file does not count.
        self._writable: set[str] = set()  # Those of `_read` that were also opened for writing.
        self._created: set[str] = set()  # Written before they were read.
        self._directory = ""
        self._working_directory = ""
        self._compared: Callable[[], Collection[str]] = tuple
        self._idle_thread: int | None = None  # Between tasks, this thread runs only our own code. Others may not.
        self._pid = 0
        self._child_flags: list[mmap.mmap] = []  # A byte of shared memory, which a forked child sets if it reads.

    @contextlib.contextmanager
    def observing(
        self, directory: str, *, named: Iterable[str] = (), compared: Callable[[], Collection[str]] = tuple
    ) -> Iterator[None]:
        """Observe an import or a task, and add what it has read to `reads`.

        directory: The worker's. It holds shipped files and scratch space, which do not count.
        named:     Files that count as read if they exist.
        compared:  Returns the real paths of files that need no further comparison, such as the task's input.
        """
        _start_listening()
        if self._pid != os.getpid():  # A slot keeps the flag of the import, whose children may serve it.
            self._pid = os.getpid()
            self._child_flags.append(mmap.mmap(-1, 1))
        self._directory = directory
        self._working_directory = _absolute(".")
        self._compared = cache(compared)
        for path in filter(os.path.isfile, named):
            self._note_read(path)
        self._idle_thread = None
        try:
            yield
        finally:
            self._idle_thread = threading.get_ident()
            self._finish()

    @property
    def reads(self) -> Reads:
        """Everything that the last task may depend on."""
        files = {*self._imported.files, *self._remembered}
        doubt = self._imported.doubt or self._doubt
        if any(flag[0] for flag in self._child_flags):
            doubt = _CHILD_READ
        if len(files) > FILES_MAX:
            doubt = _TOO_MANY
        if doubt:
            return Reads(doubt=doubt)
        return Reads(tuple(sorted(files)))

    def end_import(self, doubt: str = "") -> None:
        """Make all tasks depend on what has been observed so far, and give them any `doubt` about it."""
        self._doubt = self._doubt or doubt
        self._imported = self.reads
        self.forget_tasks()

    def forget_tasks(self) -> None:
        """Forget what tasks have read, because no later one can remember it."""
        self._remembered = set()
        self._doubt = ""

    def _finish(self) -> None:
        """Remember the files that were read, except the working files, which were also changed or deleted."""
        read = self._read
        writable = self._writable
        self._read = {}
        self._writable = set()
        self._created = set()
        for absolute, file in list(read.items()):  # Another thread may still add one.
            if file is None or len(self._remembered) > FILES_MAX:
                continue
            is_deleted = file.version and not os.path.exists(absolute)
            is_changed = absolute in writable and file_version(absolute) != file.version
            if not (is_deleted or is_changed):
                self._remembered.add((escape_surrogates(file.path), file.version))

    # --- events ---

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._pid or self._idle_thread == threading.get_ident():
            return
        try:
            _HANDLERS[event](self, *arguments)
        except (OSError, TypeError, ValueError):  # The arguments are invalid, which the caller is about to learn.
            pass

    def _on_open(self, file: str | bytes | int, mode: str | None, flags: int) -> None:
        if isinstance(file, int):
            if any(_STARTS_INTERPRETER.search(caller) for caller in _callers()):
                self._add_doubt(_CHILD_STARTED)
            return
        path = os.fsdecode(file)
        if is_installed(path) or not _is_for_job():
            return
        if path.endswith(".pyc"):  # An import does not open the source if the cached bytecode is current.
            with contextlib.suppress(ValueError):
                path = importlib.util.source_from_cache(path)
        access = flags & os.O_ACCMODE
        absolute = _absolute(path)
        starts_empty = flags & (os.O_TRUNC | os.O_EXCL)
        if access != os.O_WRONLY and not starts_empty:
            self._note_read(path)
        if access == os.O_RDONLY:
            return
        if absolute in self._read:
            self._writable.add(absolute)
        elif (starts_empty or not os.path.exists(absolute)) and len(self._created) < FILES_MAX:
            self._created.add(absolute)

    def _on_listing(self, directory: str | bytes | int | None) -> None:
        if isinstance(directory, int):
            return
        path = os.fsdecode(directory or ".")
        if not is_installed(path + os.sep) and _is_for_job(unless=_MODULE_SEARCH):
            self._note_read(path)

    def _on_sqlite(self, database: str | bytes) -> None:
        path = os.fsdecode(database)
        if path.startswith("file:"):
            path = unquote(urlsplit(path).path)
        if path not in ("", ":memory:") and _is_for_job():
            self._note_read(path)

    def _on_library(self, name: str | bytes | None) -> None:
        path = os.fsdecode(name or "")
        if os.sep in path and _is_for_job():  # The loader searches the system for any other name.
            self._note_read(path)

    def _on_program(self, program: str | bytes | None, arguments: Any = (), *others: object) -> None:
        words = [arguments] if isinstance(arguments, str | bytes | os.PathLike) else list(arguments)
        command = " ".join(map(os.fsdecode, [program or "", *words]))
        if (sys.executable in command or _INTERPRETER.search(command)) and _is_for_job():
            self._add_doubt(_CHILD_STARTED)

    def _add_doubt(self, doubt: str) -> None:
        self._doubt = self._doubt or doubt
        if os.getpid() != self._pid:
            self._child_flags[-1][0] = 1

    def _note_read(self, path: str) -> None:
        absolute = _absolute(path)
        if absolute in self._read or absolute in self._created or self._doubt or self._imported.doubt:
            return
        file = self._identify(path, absolute)
        if file is not None and os.getpid() != self._pid:
            self._add_doubt(_CHILD_READ)
        elif len(self._read) <= FILES_MAX:
            self._read[absolute] = file
        elif file is not None:
            self._make_room()
            self._read[absolute] = file

    def _make_room(self) -> None:
        """Drop the entries of files that do not count or are deleted. Give up if that leaves too many."""
        for absolute, file in list(self._read.items()):
            if file is None or (file.version and not os.path.exists(absolute)):
                self._read.pop(absolute, None)
        if len(self._read) >= FILES_MAX:
            self._add_doubt(_TOO_MANY)

    def _identify(self, path: str, absolute: str) -> _File | None:
        """Return a file's path and version, or None if it does not count."""
        own = os.path.realpath(self._directory) + os.sep
        real = os.path.realpath(path)
        if real.startswith((own, *system.KERNEL_DIRECTORIES)) or is_installed(real) or real in self._compared():
            return None
        is_shipped_link = path.startswith((own, self._directory + os.sep))  # Its directory differs in each run.
        if is_shipped_link or _absolute(".") != self._working_directory:
            path = real
        version = file_version(path)
        if version == _SPECIAL:
            return None
        return _File(path, version)


_HANDLERS: dict[str, Callable[..., None]] = {
    "open": ReadObserver._on_open,
    "os.listdir": ReadObserver._on_listing,
    "os.scandir": ReadObserver._on_listing,
    "sqlite3.connect": ReadObserver._on_sqlite,
    "ctypes.dlopen": ReadObserver._on_library,
    "subprocess.Popen": ReadObserver._on_program,
    "os.exec": ReadObserver._on_program,
    "os.posix_spawn": ReadObserver._on_program,
    "os.system": ReadObserver._on_program,
}

observer = ReadObserver()


@cache
def _start_listening() -> None:
    audit.listen(_HANDLERS, observer.on_event)


def _absolute(path: str) -> str:
    try:
        return os.path.abspath(path)
    except OSError:  # The working directory has been deleted.
        return path


def _callers() -> Iterator[str]:
    """Yield the file of each function that has led to the current event, starting with the innermost."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_filename != audit.__file__:
        frame = frame.f_back
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame.f_code.co_filename


def _is_for_job(unless: re.Pattern[str] | None = None) -> bool:
    """Return whether the current event is the job's, and not part of our own I/O or of a library that matches `unless`.

    The job's function may itself come from a library, so anything that we are not known to do counts.
    """
    is_own_io = False
    for file in _callers():
        if file.startswith(_OPEN_OUTPUT):
            return True
        if file.startswith(_OWN_IO):
            if file in (__file__, linecache.__file__):
                return False
            is_own_io = True
        elif file.startswith(OWN_DIRECTORY) or not (is_installed(file) or file.startswith("<frozen ")):
            return not is_own_io
        elif unless is not None and unless.search(file):
            return False
    return not is_own_io and threading.current_thread().name != _STORE_THREAD
