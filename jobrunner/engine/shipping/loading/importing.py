"""Import of a job's modules on a worker, from the submitted source and guarded against side effects.

Tracebacks and pdb show the submitter's file names and the submitted source, even if the file has since changed.
`__file__` is also the submitter's, unless the job has a copy of the module's package or of files beside it.

The top level runs unchanged, and `restore.py` then supplies the submitter's values. A statement that raises, for
example because it needs the submitter's files, fails the job with the advice to use the main guard.
"""

import contextlib
import io
import linecache
import os
import stat
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from types import CodeType, ModuleType
from typing import Any

from jobrunner.engine.functions.random_numbers import importing_in_task
from jobrunner.engine.program.sources import ModuleSource
from jobrunner.engine.program.top_level import MAIN_GUARD_HINT, import_may_change_files
from jobrunner.engine.shipping.bundle import Bundle
from jobrunner.engine.shipping.loading import audit
from jobrunner.support.errors import NonRetryableError, SpecError
from jobrunner.support.spec.notes import TEXT_CHARS_MAX

# The guards below keep a worker's import from repeating side effects that belong in the submitter. At its top level,
# a script may submit a job, delete its output directory or write its input.

# An environment variable, so that `jobrunner run` in a subprocess inherits it.
_IMPORTING = "JOBRUNNER_IMPORTING"

# For each audit event that can destroy data, the positions of its path arguments.
_PATH_ARGUMENTS = {"open": (0,), "os.remove": (0,), "os.truncate": (0,), "os.rename": (0, 1), "shutil.rmtree": (0,)}

# The position of the flags among the arguments of the event `open`.
_OPEN_FLAGS = 2

_importing_threads: list[int] = []  # Threads whose file operations are checked.
_created_paths: set[str] = set()  # Paths created by the import, which it may therefore modify.


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Forbid starting jobs and clusters."""
    os.environ[_IMPORTING] = "1"
    try:
        yield
    finally:
        os.environ.pop(_IMPORTING, None)


def is_worker_importing() -> bool:
    return _IMPORTING in os.environ


def refuse_during_import() -> None:
    """Raise SpecError if a worker is importing a job's modules. Otherwise every worker would resubmit the job."""
    if is_worker_importing():
        raise SpecError(f"cannot start a job or cluster during a worker's import: {MAIN_GUARD_HINT}")


@contextlib.contextmanager
def files_protected() -> Iterator[None]:
    """Raise PermissionError in Python code that deletes, moves or overwrites existing data.

    This only prevents accidents: subprocesses and native libraries are not checked.
    """
    _install_hook()
    _importing_threads.append(threading.get_ident())
    try:
        yield
    finally:
        _importing_threads.remove(threading.get_ident())


@cache
def _install_hook() -> None:
    audit.listen(["os.mkdir", *_PATH_ARGUMENTS], _audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not _importing_threads or threading.get_ident() not in _importing_threads:
        return
    if event in ("os.mkdir", "open") and not isinstance(arguments[0], int):
        creates = event == "os.mkdir" or arguments[_OPEN_FLAGS] & os.O_CREAT
        if creates and not os.path.lexists(arguments[0]):
            _created_paths.add(os.path.abspath(os.fsdecode(arguments[0])))
    if event == "open" and not arguments[_OPEN_FLAGS] & os.O_TRUNC:
        return
    # A removal with dir_fd is typically part of shutil.rmtree, which has its own event.
    if event == "os.remove" and arguments[1] != -1:
        return
    for index in _PATH_ARGUMENTS.get(event, ()):
        if isinstance(arguments[index], int):  # A file descriptor.
            continue
        path = os.path.abspath(os.fsdecode(arguments[index]))
        if _is_existing_data(path):
            raise PermissionError(f"a worker's import must not delete or overwrite {path}")


def _is_existing_data(path: str) -> bool:
    try:
        status = os.stat(path)
    except OSError:
        return False
    is_data = stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_size > 0)
    return is_data and path not in _created_paths and not path.endswith(".pyc")


_IMPORT_FAILURE_TEXT = "failed when a worker imported the file"
_WARNINGS_MAX = 3
import_warnings: set[str] = set()


class PackageCopy:
    """The copy of the job's packages on this worker, which mirrors the submitter's paths below `directory`."""

    def __init__(self) -> None:
        self.directory = ""
        self.roots: dict[str, str] = {}  # Maps each package's path on the submitter to its real path there.
        self.directories: dict[str, str] = {}  # The same for the directories with side files beside a module.
        self.side_files_directory = ""
        self.redirected_path = ""  # An example of a path in the job's variables that was redirected to the copy.

    def path_of(self, submitter_path: str) -> str:
        return self._copy_below(self.roots, submitter_path)

    def path_for_job(self, submitter_path: str) -> str:
        """Like `path_of`, but also redirect side files beside a module, the module, and their directories."""
        copy = self._copy_below(self.directories, submitter_path)
        # Other paths in such a directory stay, so that the job can still create a file there.
        is_found = copy != submitter_path and os.path.exists(copy)
        if is_found and os.path.realpath(copy).startswith((self.directory, self.side_files_directory)):
            return copy
        return self.path_of(submitter_path)

    def _copy_below(self, roots: dict[str, str], submitter_path: str) -> str:
        for root, real in roots.items():
            if submitter_path == root or submitter_path.startswith(root + os.sep):
                return self.directory + real + submitter_path.removeprefix(root)
        return submitter_path


package_copy = PackageCopy()


def install_bundle_importer(bundle: Bundle) -> None:
    for module in bundle.modules:
        if module.file:
            _register_source(module.file, module.source)
    for file, text in bundle.texts.items():
        _register_source(file, text.encode())
    sys.meta_path.insert(0, _BundleFinder(bundle))


def _register_source(file: str, source: bytes) -> None:
    """Register `source` in linecache so that tracebacks show it for `file`."""
    try:
        # `splitlines` would also split at form feeds.
        lines = io.StringIO(decode_source(source)).readlines()
    except SyntaxError, UnicodeDecodeError:
        return

    # Without an mtime, linecache never checks the file.
    linecache.cache[file] = (len(source), None, lines, file)


class _BundleFinder:
    def __init__(self, bundle: Bundle) -> None:
        self._modules = {module.name: module for module in bundle.modules}
        self._packages = bundle.packages.importable if bundle.packages else {}

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        module = self._modules.get(name)
        if module is None:
            if name in self._packages:
                return PathFinder.find_spec(name, [package_copy.directory + self._packages[name]])
            return None
        search = module.search and [package_copy.path_of(directory) for directory in module.search]
        if not module.file:
            # importlib.resources needs a real namespace package.
            if search and search != module.search:
                return PathFinder.find_spec(name, [os.path.dirname(directory) for directory in search])
            spec = ModuleSpec(name, None, is_package=True)
            spec.submodule_search_locations = search
            return spec
        loader = _BundleLoader(module)
        return spec_from_file_location(name, loader.path, loader=loader, submodule_search_locations=search)


class _BundleLoader(SourceFileLoader):
    """A loader for a module's submitted source. Package data files are read from disk."""

    def __init__(self, module: ModuleSource) -> None:
        super().__init__(module.name, package_copy.path_for_job(module.file))
        self._module = module

    def get_data(self, path: str) -> bytes:
        if path == self.path:
            return self._module.source
        return super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._module.source, self._module.file, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        # The submitter has not imported it, so there are no side effects to repeat.
        if not self._module.was_imported:
            # Reseeds the module's random generators for this task.
            with importing_in_task(module):
                super().exec_module(module)
            return
        code = self.get_code(module.__name__)
        may_change_files = import_may_change_files(self._module.source)
        try:
            with files_protected() if may_change_files else contextlib.nullcontext():
                exec(code, vars(module))
        except (Exception, SystemExit) as error:
            # argparse exits if it lacks an argument.
            _advise_main_guard(error, code)
            raise


def _advise_main_guard(error: BaseException, code: CodeType) -> None:
    """Add a note that names the top-level statement which raised the error, unless a nested import has added one."""
    if isinstance(error, NonRetryableError) or any(
        _IMPORT_FAILURE_TEXT in note for note in getattr(error, "__notes__", ())
    ):
        return
    for frame, line in traceback.walk_tb(error.__traceback__):
        if frame.f_code is code:
            where = f"{os.path.basename(code.co_filename)}, line {line}"
            error.add_note(f"{where} {_IMPORT_FAILURE_TEXT}; if only the submitter needs to run it, {MAIN_GUARD_HINT}")


def warn(message: str) -> None:
    """Log a warning about the import. Each task's report also carries `message` to the submitter."""
    print(f"jobrunner: {message}", file=sys.stderr)
    if len(import_warnings) < _WARNINGS_MAX:
        import_warnings.add(message[:TEXT_CHARS_MAX])
