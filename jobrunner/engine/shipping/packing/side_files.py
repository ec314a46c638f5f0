"""Loading of the files that ship with a job: `Job.files` and `Job.archives`."""

import inspect
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path

import msgspec

from jobrunner.data.storage.blobs import CHUNK_BYTES, BlobSpools
from jobrunner.data.storage.filesystem import raise_unless_absent
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.shipping.bundle import SideFile
from jobrunner.support.errors import SpecError
from jobrunner.support.spelling import option

_JOBRUNNER_ROOT = Path(os.path.abspath(__file__)).parents[3]
_SUFFIXES = (".zip", ".jar", ".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz")  # The supported archive formats.


class FoundFile(msgspec.Struct, frozen=True):
    key: str  # The file's origin, such as the option "files" or "archives". Error messages start with it.
    path: str
    size: int


def read_side_files(job: JobGraph, spools: BlobSpools, *, bytes_max: int) -> list[SideFile]:
    """Read the job's files and archives, each under the name that tasks use to open it. Raises SpecError."""
    return load_files(find_files(job), spools, "<files>", bytes_max=bytes_max)


def side_file_names(job: JobGraph) -> dict[str, str]:
    """Return the names of the job's files, apart from archives, by their absolute paths. Raises SpecError."""
    found = find_files(job) if job.files else {}
    return {os.path.abspath(file.path): name for name, file in found.items() if file.key == "files"}


def load_files(files: dict[str, FoundFile], spools: BlobSpools, blob: str, *, bytes_max: int) -> list[SideFile]:
    """Load files. The smallest, up to `bytes_max` in total, go into the bundle, and the rest into a large blob."""
    by_size = sorted(files, key=lambda name: files[name].size)
    totals = accumulate(files[name].size for name in by_size)
    large = sorted(name for name, total in zip(by_size, totals, strict=True) if total > bytes_max)

    references = {}
    if large:
        largest = files[by_size[-1]]
        spools.check_size_limit(f"{largest.key}: {largest.path}", sum(files[name].size for name in large))
        spool = spools.create(blob)
        offsets = {name: spool.append(_chunks(files[name])) for name in large}
        spool.finish()
        references = {name: spool.reference(offsets[name]) for name in large}

    return [
        SideFile(
            name=name,
            data=references.get(name) or b"".join(_chunks(file)),
            archive=file.key == "archives",
            executable=os.access(file.path, os.X_OK),
            is_stored=name in references,
        )
        for name, file in files.items()
    ]


def find_files(job: JobGraph) -> dict[str, FoundFile]:
    """Return the job's files and archives, by the names that tasks use. Raises SpecError."""
    job_directory = directory_of(job)
    files: dict[str, FoundFile] = {}
    for key, paths in (("files", job.files), ("archives", job.archives)):
        for entry in [os.fspath(path) for path in paths]:
            root, root_name = _parse_file_argument(key, entry, job_directory)
            if key == "archives" and not (os.path.isfile(root) and root.lower().endswith(_SUFFIXES)):
                raise SpecError(f"{option(key)} takes a file that ends in one of {', '.join(_SUFFIXES)}, not {entry!r}")
            for path, name in _walk(root, root_name):
                if name in files:
                    raise SpecError(f"{option(key)} has two files named {name!r}; rename one with PATH#NAME")
                with _translating_errors(key, path):
                    files[name] = FoundFile(key, path, os.path.getsize(path))
    return files


def _chunks(file: FoundFile) -> Iterator[bytes]:
    with _translating_errors(file.key, file.path), open(file.path, "rb") as opened:
        yield from iter(lambda: opened.read(CHUNK_BYTES), b"")


@contextmanager
def _translating_errors(key: str, path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SpecError(f"{key}: {path} cannot be read: {error.strerror}") from error


def _parse_file_argument(key: str, argument: str, job_directory: str | None) -> tuple[str, str]:
    """Parse PATH or PATH#NAME into (path, name)."""
    if "#" in argument and not os.path.exists(argument):
        path, _, name = argument.rpartition("#")
    else:
        path = argument
        name = ""
    if "://" in path:
        raise SpecError(f"{option(key)} takes local files, not {path!r}; open URLs in the function instead")
    candidates = dict.fromkeys(os.path.join(base, path) for base in (os.getcwd(), job_directory) if base is not None)
    files = [file for file in candidates if os.path.exists(file)]
    if not files:
        elsewhere = f", nor in {job_directory}" if job_directory else ""
        raise SpecError(f"{option(key)} names {path!r}, but there is no such file{elsewhere}")
    if len(files) > 1 and not os.path.samefile(*files):
        raise SpecError(f"{option(key)} finds {path!r} both here and next to the job file; use an absolute path")
    name = name or os.path.basename(os.path.abspath(path))
    if os.path.isabs(name) or ".." in name.split("/") or not name:
        raise SpecError(f"the name after # in {option(key)} must be a relative path without '..', not {name!r}")
    return files[0], os.path.normpath(name)


def _walk(path: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield (path, name in the task) for a file, or for each file under a directory."""
    if not os.path.isdir(path):
        yield path, name
        return
    for directory, _, files in os.walk(path, onerror=raise_unless_absent):
        inner = os.path.normpath(os.path.join(name, os.path.relpath(directory, path)))
        yield from ((os.path.join(directory, file), os.path.join(inner, file)) for file in sorted(files))


def directory_of(job: JobGraph) -> str | None:
    """Return the source directory of the first user function that is defined in a file, or None."""
    for function in job.user_functions():
        definition = inspect.unwrap(function)
        if not (inspect.isroutine(definition) or isinstance(definition, type)):
            definition = type(definition)
        try:
            file = os.path.abspath(inspect.getfile(definition))
        except TypeError, OSError:
            # The function is a built-in or was defined interactively.
            continue
        if os.path.isfile(file) and not Path(file).is_relative_to(_JOBRUNNER_ROOT):
            return os.path.dirname(file)
    return None
