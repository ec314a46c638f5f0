"""The files that a job's import and its tasks read, so that finished work is not reused after they change.

    audit events ─► did the job's code read it? ─► path and version ─► the record of each task that may depend on it

Python raises an audit event whenever it opens a file, lists a directory or connects to SQLite, whichever function asks
for it. A task depends on its own reads, on those made while importing the job, and on those of earlier tasks that may
have left state in its process. If some reads cannot be known, the record gives the reason instead, and is never reused.

An environment variable is recorded like a file, with a digest of its value as the version, unless it is a credential.
Native code and child programs raise no events. Named files, arguments and `Job.depends_on` cover what they read.
"""

import contextlib
import hashlib
import importlib.util
import linecache
import mmap
import os
import re
import shutil
import stat
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache, lru_cache
from types import FrameType
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec

from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.storage import client_cache
from jobrunner.data.storage.traffic import REQUEST_THREAD
from jobrunner.engine.program.modules import JOBRUNNER_DIRECTORY, is_installed
from jobrunner.engine.resume.records import VARIABLE_PREFIX
from jobrunner.engine.resume.task import variable_lookups
from jobrunner.engine.resume.task.named_directories import NamedDirectory
from jobrunner.engine.shipping.arguments import COMMAND_LINE
from jobrunner.engine.shipping.loading import audit
from jobrunner.engine.shipping.loading.importing import package_copy
from jobrunner.protocol.secret_masking import is_credential
from jobrunner.support.system.portability import selection

# Each record lists its files, so their number must be limited.
FILES_MAX = 1_000

# In place of a path, this describes something that the task may have read unobserved. Only `depends_on` can tell.
UNKNOWN_PREFIX = "unknown: "

_HASHED_BYTES_MAX = 1 << 16
_SPECIAL = "special"  # The version of a device, a pipe or a socket.
_CREDENTIAL = "credential"  # The version of every credential.

# Reasons that prevent reuse. Each completes the sentence "the tasks run because ...".
_TOO_MANY_FILES = f"they read more than {FILES_MAX} files, which should be the input instead, with Files()"
_CHILD_READ = "a child process read files or environment variables"
_CHILD_STARTED = "they started another Python interpreter, whose reads cannot be observed"
_OPENED_DIRECTORY = "they opened a directory with os.open, and reads relative to it cannot be observed"
_READ_TABLE = "they read a table or a remote output with open_output, which should be an input instead"

# These modules open only input, output and source code, which are either compared elsewhere or irrelevant.
_JOBRUNNER_IO_PATHS = (
    "data/",
    "commit/",
    "lakehouse/",
    "dataset/cache/directory.py",
    "dataset/cache/reads.py",
    "engine/resume/",
    "engine/runtime/finished_work.py",
    "engine/runtime/temporary_files.py",
    "engine/shuffle/files/",
    "support/system/files.py",
    "support/system/portability/",
    "support/system/resource_trackers.py",
    "engine/shipping/loading/side_files.py",
    "worker/process/commit_task.py",
)
_JOBRUNNER_IO = tuple(JOBRUNNER_DIRECTORY + path for path in _JOBRUNNER_IO_PATHS)
_PUBLIC_READERS = (JOBRUNNER_DIRECTORY + "commit/open_output.py", JOBRUNNER_DIRECTORY + "commit/reader.py")

# It reads the credentials and certificates of object stores.
_STORE_THREAD = "fsspecIO"

# aiohttp reads these credentials for Azure, in a thread that has no jobrunner frames.
_NETRC = "/netrc.py"

# With `cache=True`, Numba stores the machine code of functions that the fingerprint compares anyway.
_COMPILER_CACHE = re.compile(r"/numba/core/caching\.py$")

# These modules search the directories in sys.path, whose entries change whenever an output is written there.
_MODULE_SEARCH = re.compile(r"importlib|pkg_resources")

# A job may list its own plugins with pkgutil.
_MODULE_LISTING = re.compile(r"importlib|pkg_resources|pkgutil")

# multiprocessing and its derivatives start an interpreter without an event, and then open a pipe to it in these files.
_STARTS_INTERPRETER = re.compile(r"/popen_(spawn|forkserver|loky)\w*\.py$")
# These modules start a program on behalf of their caller.
_LAUNCHER = re.compile(r"/(subprocess|threading|asyncio/\w+|concurrent/futures/\w+)\.py$|<frozen os>")
_INTERPRETER = re.compile(r"""(^|[\s/"'])python[\d.]*($|[\s"'])""")
_PYTHON_SCRIPT = re.compile(rb"#!(/bin/sh\n'''exec' )?[^\n]*python")  # pip uses /bin/sh if Python's path is long.
_COMMAND_WORD = re.compile(r"[\w./+-]+")
_COMMAND_WORDS_MAX = 64


class ReadSet(msgspec.Struct, frozen=True):
    """What a task depends on: pairs of a path and its version, or else the reason why they are not known."""

    files: tuple[tuple[str, str], ...] = ()
    reuse_blocker: str = ""


def file_version(path: str) -> str:
    """Return a value that changes with a file or with the names in a directory, or "" if it cannot be read.

    The value is a hash for a small file, and the size and modification time for a large one.
    """
    # For a file in a shipped package, use this worker's copy.
    path = package_copy.path_of(path)
    with contextlib.suppress(OSError, ValueError):
        client_cache.refresh(path, with_size=True)
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            return _hash(b"/".join(sorted(os.listdir(os.fsencode(path)))))
        if not stat.S_ISREG(status.st_mode):
            return _SPECIAL
        if status.st_size > _HASHED_BYTES_MAX:
            return f"{status.st_size} {status.st_mtime_ns}{_wal_version(path)}"
        with open(path, "rb", buffering=0) as file:
            return _hash(file.read()) + _wal_version(path)
    return ""


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:24]


def _wal_version(path: str) -> str:
    """Describe the write-ahead log of SQLite or DuckDB, which has changes that the database file still lacks."""
    for suffix in ("-wal", ".wal"):
        with contextlib.suppress(OSError):
            if (status := os.stat(path + suffix)).st_size:
                return f" {status.st_size} {status.st_mtime_ns}"
    return ""


class _OpenedFile(msgspec.Struct):
    path: str  # The path under which a later run finds the file.
    real: str  # Without symbolic links.
    version: str  # The file's version just before it was first read.
    is_input: bool  # The task's own input. Only later tasks record it, since user code may have kept it in memory.
    is_read: bool = False  # Python has read this version. Otherwise the file was missing, or native code may read it.
    is_written: bool = False

    def is_scratch(self) -> bool:
        """Return True if the task deleted the file, or changed it without having read its earlier content."""
        if self.version and not os.path.exists(self.real):
            return True
        return self.is_written and not self.is_read and file_version(self.real) != self.version


class ReadObserver:
    """Records the files that one process reads. A forked process inherits what has been recorded so far."""

    def __init__(self) -> None:
        self.activity = 0  # It grows with each use of a file or program, and with each new variable.
        self.reset()

    def reset(self) -> None:
        """Forget everything, and observe nothing until the next `observing`."""
        self._import_reads = ReadSet()
        # The variables as the import has left them, since tasks may change them.
        self._variables: Mapping[str, str] = os.environ
        self._task_reads: set[tuple[str, str]] = set()  # (path, version) of the files read since `forget_tasks`.
        self._last_input: set[tuple[str, str]] = set()  # The input files that the last task opened.
        self._reuse_blocker = ""
        # The import or task that is being observed. Files are keyed by their absolute paths.
        self._current_reads: dict[str, _OpenedFile | None] = {}  # None marks an ignored file.
        self._created: set[str] = set()  # The files that were created or truncated. Later reads do not count.
        self._opened: set[str] = set()  # The first files that Python has opened, in any mode.
        self._directory = ""
        self._working_directory = ""
        self._input_paths: Callable[[], Collection[str]] = tuple
        self._opens_input = False
        self._idle_thread: int | None = None  # Between tasks, this thread is ignored, since it runs no user code.
        self._pid = 0
        self._child_flags: list[mmap.mmap] = []  # One byte of shared memory each. A child that reads a file sets it.

    @contextlib.contextmanager
    def observing(
        self,
        directory: str,
        *,
        named: Iterable[str] = (),
        input: Callable[[], Collection[str]] = tuple,
        opens_input: bool = False,
    ) -> Iterator[None]:
        """Observe an import or a task, and add what it has read to `reads`.

        directory:   The worker's directory. It holds shipped files and scratch space, which are ignored.
        named:       Files and directories that are treated as read, even if they are missing.
        input:       Returns the real paths of the task's input, which is compared elsewhere.
        opens_input: Whether each input record is a file that user code opens. Later tasks are assumed not to use it.
        """
        _start_listening()
        # Keep the earlier flags: children forked by the import may still read files.
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._child_flags.append(mmap.mmap(-1, 1))
        self._directory = directory
        self._working_directory = _absolute(".")
        self._input_paths = cache(input)
        self._opens_input = opens_input
        self._task_reads |= self._last_input
        self._last_input = set()
        directories = []
        for path in map(package_copy.path_of, named):
            if path == COMMAND_LINE:
                self._task_reads.add((path, self.version_of(path)))
            elif os.path.isfile(path) or not os.path.lexists(path):
                self._note_read(path)
            elif os.path.isdir(path) and not self._is_exempt(os.path.realpath(path) + os.sep):
                directories.append(NamedDirectory(path, file_version))
        self._idle_thread = None
        try:
            yield
        finally:
            self._idle_thread = threading.get_ident()
            self._note_directories(directories)
            self._finish()

    @property
    def reads(self) -> ReadSet:
        """Everything that the last task may depend on."""
        files = {*self._import_reads.files, *self._task_reads}
        reuse_blocker = self._import_reads.reuse_blocker or self._reuse_blocker
        if any(flag[0] for flag in self._child_flags):
            reuse_blocker = _CHILD_READ
        if len(files) > FILES_MAX:
            reuse_blocker = _TOO_MANY_FILES
        if reuse_blocker:
            return ReadSet(reuse_blocker=reuse_blocker)
        return ReadSet(tuple(sorted(files)))

    def version_of(self, path: str, *, hides_credential: bool = True) -> str:
        """Return the current version of an entry of a ReadSet: a file, a variable or the command line."""
        if path == COMMAND_LINE:
            return _hash(ascii(sys.argv[1:]).encode())
        if not path.startswith(VARIABLE_PREFIX):
            return file_version(path)
        name = path.removeprefix(VARIABLE_PREFIX)
        value = self._variables.get(name)
        return _CREDENTIAL if hides_credential and is_credential(name, value) else _hash(ascii((path, value)).encode())

    def has_version(self, path: str, version: str) -> bool:
        """Return whether an entry of a ReadSet is unchanged. Release 0.2.0 recorded the digests of credentials."""
        return self.version_of(path, hides_credential=version == _CREDENTIAL) == version

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `observing` for a child that runs a function of this task, in a picklable form."""
        files = frozenset(self._input_paths())
        return {"directory": self._directory, "input": files.copy, "opens_input": self._opens_input}

    def add(self, reads: ReadSet) -> None:
        """Add the reads of a child process to the task's dependencies."""
        self._task_reads.update(reads.files)
        self._reuse_blocker = self._reuse_blocker or reads.reuse_blocker

    def end_import(self, reuse_blocker: str = "") -> None:
        """Make all tasks depend on what has been observed so far. A `reuse_blocker` applies to all of them."""
        self._reuse_blocker = self._reuse_blocker or reuse_blocker
        self._variables = dict(os.environ)
        # A later run can compare variables only after its own import, which may have set them.
        self._task_reads = {
            (path, self.version_of(path) if path.startswith(VARIABLE_PREFIX) else version)
            for path, version in self._task_reads
        }
        self._import_reads = self.reads
        self.forget_tasks()

    def forget_tasks(self) -> None:
        """Forget what tasks have read, because they have left no state for later tasks."""
        self._task_reads = set()
        self._last_input = set()
        self._reuse_blocker = ""

    def _note_directories(self, directories: Iterable[NamedDirectory]) -> None:
        for directory in directories:
            versions = directory.dependencies(self._opened.copy())
            if versions is None:
                versions = {f"{UNKNOWN_PREFIX}the large directory {directory.path!r}": ""}
            self._task_reads.update((escape_surrogates(path), version) for path, version in versions.items())

    def _finish(self) -> None:
        """Remember the files that were read, except for scratch files."""
        current_reads = self._current_reads
        self._current_reads = {}
        self._created = set()
        self._opened = set()
        # Another thread may still add one.
        for absolute, file in list(current_reads.items()):
            if file is None or len(self._task_reads) > FILES_MAX or file.is_scratch():
                continue
            was_temporary_link = file.version and not os.path.exists(absolute)
            path = file.real if was_temporary_link else file.path
            entry = (escape_surrogates(path), file.version)
            if file.is_input:
                self._last_input.add(entry)
            else:
                self._task_reads.add(entry)

    # --- events ---

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._pid or self._idle_thread == threading.get_ident():
            return
        self.activity += event != "jobrunner.variable"
        try:
            _HANDLERS[event](self, *arguments)
        except OSError, TypeError, ValueError:
            # The arguments are invalid, so the audited call will fail.
            pass

    def on_open(self, file: str | bytes | int, mode: str | None, flags: int) -> None:
        if isinstance(file, int):
            if any(_STARTS_INTERPRETER.search(caller) for caller in callers()):
                self._add_reuse_blocker(_CHILD_STARTED)
            return

        path = os.fsdecode(file)
        if is_installed(path) or not _is_caused_by_job(unless=_COMPILER_CACHE):
            return
        if mode is None and self._opens_data_directory(path):
            self._add_reuse_blocker(_OPENED_DIRECTORY)

        # An import does not open the source if the cached bytecode is current.
        if path.endswith(".pyc"):
            with contextlib.suppress(ValueError):
                path = importlib.util.source_from_cache(path)

        access = flags & os.O_ACCMODE
        absolute = _absolute(path)
        if flags & os.O_EXCL and os.path.lexists(absolute):
            # The call will fail, and create nothing.
            return

        if len(self._opened) < FILES_MAX:
            self._opened.add(absolute)

        starts_empty = flags & (os.O_TRUNC | os.O_EXCL)
        reads = access != os.O_WRONLY and not starts_empty and absolute not in self._created
        writes = access != os.O_RDONLY
        if reads:
            self._note_read(path)
        if opened := self._current_reads.get(absolute):
            opened.is_read |= reads and bool(opened.version)
            opened.is_written |= writes

        if writes and (starts_empty or not os.path.exists(absolute)) and len(self._created) < FILES_MAX:
            self._created.add(absolute)

    def _opens_data_directory(self, path: str) -> bool:
        """Return whether `os.open` is opening a directory. Audit events omit `dir_fd`, so later paths are ambiguous."""
        if not os.path.isdir(path) or self._is_exempt(os.path.realpath(path) + os.sep):
            return False
        return next(callers(), "") != shutil.__file__  # `rmtree` only deletes.

    def on_listing(self, directory: str | bytes | int | None) -> None:
        if isinstance(directory, int):
            return
        path = os.fsdecode(directory or ".")
        if path in sys.path or path == os.getcwd():
            ignored = _MODULE_LISTING
        else:
            ignored = _MODULE_SEARCH
        if not is_installed(path + os.sep) and _is_caused_by_job(unless=ignored):
            self._note_read(path)

    def on_sqlite(self, database: str | bytes) -> None:
        path = os.fsdecode(database)
        if path.startswith("file:"):
            path = unquote(urlsplit(path).path)
        if path not in ("", ":memory:"):
            self.on_open(path, "rb", os.O_RDONLY)

    def on_library(self, name: str | bytes | None) -> None:
        path = os.fsdecode(name or "")
        # The loader searches the system for a name without a directory.
        if os.sep in path and _is_caused_by_job():
            self._note_read(path)

    def on_program(self, program: str | bytes | None, arguments: Any = (), *others: object) -> None:
        if not _is_caused_by_job():
            return
        given = [arguments] if isinstance(arguments, str | bytes | os.PathLike) else arguments
        words = [os.fsdecode(word) for word in (program or "", *given)]
        command = " ".join(words)
        if _starts_python(command):
            self._add_reuse_blocker(_CHILD_STARTED)

        # Only the event of `Popen` has a working directory.
        directory = os.fsdecode(others[0]) if others and isinstance(others[0], str | bytes | os.PathLike) else ""
        names = [*words, *_COMMAND_WORD.findall(command)[:_COMMAND_WORDS_MAX]]
        executables = filter(None, map(shutil.which, names[:_COMMAND_WORDS_MAX]))
        for path in filter(os.path.isfile, [*executables, *(os.path.join(directory, name) for name in names)]):
            self._note_read(path)

        # Libraries run programs such as `uname` in passing, which is no reason to stop a resumed run.
        caller = next((file for file in callers() if not _LAUNCHER.search(file)), "")
        if caller.startswith(JOBRUNNER_DIRECTORY) or not is_library(caller):
            self._task_reads.add((f"{UNKNOWN_PREFIX}a child program", ""))

    def on_variable(self, name: str) -> None:
        path = VARIABLE_PREFIX + name
        entry = (escape_surrogates(path), self.version_of(path))
        if entry in self._task_reads or entry in self._import_reads.files or len(self._task_reads) > FILES_MAX:
            return

        self._task_reads.add(entry)
        self.activity += 1
        if os.getpid() != self._pid:
            self._add_reuse_blocker(_CHILD_READ)

    def on_table(self, url: str) -> None:
        self._add_reuse_blocker(_READ_TABLE)

    def _add_reuse_blocker(self, reuse_blocker: str) -> None:
        self._reuse_blocker = self._reuse_blocker or reuse_blocker
        if os.getpid() != self._pid:
            self._child_flags[-1][0] = 1

    def _note_read(self, path: str) -> None:
        absolute = _absolute(path)
        is_reuse_blocked = self._reuse_blocker or self._import_reads.reuse_blocker
        if absolute in self._current_reads or absolute in self._created or is_reuse_blocked:
            return
        file = self._identify(path, absolute)
        if file is not None and os.getpid() != self._pid:
            if not file.is_input:
                self._add_reuse_blocker(_CHILD_READ)
        elif len(self._current_reads) <= FILES_MAX:
            self._current_reads[absolute] = file
        elif file is not None:
            self._make_room()
            self._current_reads[absolute] = file

    def _make_room(self) -> None:
        """Drop the entries of ignored files and scratch files. Block reuse if too many entries remain."""
        for absolute, file in list(self._current_reads.items()):
            if file is None or file.is_scratch():
                self._current_reads.pop(absolute, None)
        if len(self._current_reads) >= FILES_MAX:
            self._add_reuse_blocker(_TOO_MANY_FILES)

    def _identify(self, path: str, absolute: str) -> _OpenedFile | None:
        """Return a file's path and version, or None if the file is ignored."""
        real = os.path.realpath(path)
        if package_copy.directory and real.startswith(package_copy.directory):
            # Its path varies by run.
            return _OpenedFile(real.removeprefix(package_copy.directory), real, file_version(real), is_input=False)
        if self._is_exempt(real):
            return None
        is_input = real in self._input_paths()
        if is_input and self._opens_input:
            return None
        if _absolute(".") != self._working_directory:
            path = absolute
        worker_prefixes = (self._directory + os.sep, os.path.realpath(self._directory) + os.sep)
        if path.startswith(worker_prefixes):
            # A link to a shipped file, whose directory differs in each run.
            path = real
        version = file_version(path)
        if version == _SPECIAL:
            return None
        return _OpenedFile(path, real, version, is_input)

    def _is_exempt(self, real: str) -> bool:
        worker_prefix = os.path.realpath(self._directory) + os.sep
        return real.startswith((worker_prefix, *selection.KERNEL_DIRECTORIES)) or is_installed(real)


_HANDLERS: dict[str, Callable[..., None]] = {
    "open": ReadObserver.on_open,
    "os.listdir": ReadObserver.on_listing,
    "os.scandir": ReadObserver.on_listing,
    "sqlite3.connect": ReadObserver.on_sqlite,
    "ctypes.dlopen": ReadObserver.on_library,
    "subprocess.Popen": ReadObserver.on_program,
    "os.exec": ReadObserver.on_program,
    "os.posix_spawn": ReadObserver.on_program,
    "os.system": ReadObserver.on_program,
    # It counts only as activity.
    "os.mkdir": lambda *_: None,
    "jobrunner.unobserved_output": ReadObserver.on_table,
    "jobrunner.variable": ReadObserver.on_variable,
}

observer = ReadObserver()


@cache
def _start_listening() -> None:
    audit.listen(_HANDLERS, observer.on_event)
    variable_lookups.listen(lambda name, _: observer.on_event("jobrunner.variable", (name,)))


def _absolute(path: str) -> str:
    try:
        # `abspath` would collapse "link/..", which changes the meaning.
        if os.pardir in path:
            return os.path.join(os.getcwd(), path)
        return os.path.abspath(path)
    except OSError:
        # The working directory has been deleted.
        return path


def _starts_python(command: str) -> bool:
    """Return whether a command line names a Python interpreter, or an executable script that starts one."""
    if sys.executable in command or _INTERPRETER.search(command):
        return True
    words = _COMMAND_WORD.findall(command)[:_COMMAND_WORDS_MAX]
    return any(_is_python_script(word, os.getcwd()) for word in words)


@lru_cache(maxsize=256)
def _is_python_script(name: str, working_directory: str) -> bool:
    program = shutil.which(name)
    if program is None or not os.path.isfile(program):
        return False
    with contextlib.suppress(OSError), open(program, "rb") as file:
        return _PYTHON_SCRIPT.match(file.read(512)) is not None
    return False


def callers() -> Iterator[str]:
    """Yield the file of each function that has led to the current event, starting with the innermost."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_filename != audit.__file__:
        frame = frame.f_back
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame.f_code.co_filename


def _is_caused_by_job(unless: re.Pattern[str] | None = None) -> bool:
    """Return whether the job caused the current event, rather than jobrunner or a library that matches `unless`.

    The job's function may itself come from a library, so events of unknown origin are attributed to the job.
    """
    if threading.current_thread().name == REQUEST_THREAD:
        return False

    is_jobrunner_io = False
    callee = ""
    for file in callers():
        # Libraries call linecache for the source lines of tracebacks and warnings.
        if callee == linecache.__file__ and file != callee:
            return not is_library(file) and not file.startswith(JOBRUNNER_DIRECTORY)
        if file.endswith(_NETRC) and is_library(file):
            return False
        callee = file

        if file.startswith(_PUBLIC_READERS):
            return True
        if file.startswith(_JOBRUNNER_IO):
            if file in (__file__, client_cache.__file__):
                return False
            is_jobrunner_io = True
        elif file.startswith(JOBRUNNER_DIRECTORY) or not is_library(file):
            return not is_jobrunner_io
        elif unless is not None and unless.search(file):
            return False

    return not is_jobrunner_io and threading.current_thread().name != _STORE_THREAD


def is_library(file: str) -> bool:
    return is_installed(file) or file.startswith("<frozen ")
