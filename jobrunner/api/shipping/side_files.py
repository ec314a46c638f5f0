"""Loading of the files that ship with a job: `Job.files`, `Job.archives` and `Job.requirements`."""

import inspect
import os
import re
from collections.abc import Iterator, Sequence
from os import PathLike
from pathlib import Path

from jobrunner.api.definition import JobDefinition
from jobrunner.errors import SpecError
from jobrunner.planner.code_bundle import Requirements, SideFile

_ARCHIVES = (".zip", ".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz")
_NESTED = re.compile(r"(?:-r|--requirement)[ =]*(.+)")
_LOCAL = re.compile(r"(?:file://)?([^:]+\.(?:whl|tar\.gz|zip))(\[.*\])?")  # A built package with optional extras.
_DEPTH_MAX = 20


def read_side_files(job: JobDefinition, *, bytes_max: int) -> list[SideFile]:
    """Read the job's files and archives, each under the name that tasks use to open it.

    `bytes_max` limits the compressed size of the whole bundle; files far above it are rejected without being read.
    Raises SpecError.
    """
    home = _directory_of(job)
    found: dict[str, SideFile] = {}
    for key, paths, archive in (("files", job.files, False), ("archives", job.archives, True)):
        for file in _read(key, paths, home, archive=archive, bytes_max=bytes_max):
            if file.name in found:
                raise SpecError(f"{key}: found two named {file.name!r}, allowed: one; rename one with PATH#NAME")
            found[file.name] = file
    return list(found.values())


def _read(
    key: str, paths: Sequence[str | PathLike[str]], home: str | None, *, archive: bool, bytes_max: int
) -> Iterator[SideFile]:
    for given in [os.fspath(path) for path in paths]:
        path, name = _split(key, given, home)
        if archive and not (os.path.isfile(path) and path.lower().endswith(_ARCHIVES)):
            raise SpecError(f"{key}: found {given!r}, allowed: one of {', '.join(_ARCHIVES)}")
        for file, inner in _tree(path, name):
            size = os.path.getsize(file)
            if size > 100 * bytes_max:
                raise SpecError(f"{key}: found {file} of {size >> 20} MiB, {too_large(bytes_max)}")
            try:
                with open(file, "rb") as opened:
                    yield SideFile(inner, opened.read(), archive, os.access(file, os.X_OK))
            except OSError as error:
                raise SpecError(f"{key}: {file} cannot be read: {error.strerror}") from error


def too_large(bytes_max: int) -> str:
    """Return the hint for a job that exceeds the size limit."""
    return (
        f"allowed: {bytes_max} bytes for all files shipped with a job, compressed (limits.job_bytes_max); put "
        "large files where every worker can read them, as on S3, and let your function open their URL (fsspec.open)"
    )


def _split(key: str, given: str, home: str | None) -> tuple[str, str]:
    """Parse PATH or PATH#NAME into (path, name)."""
    path, _, name = given.rpartition("#") if "#" in given and not os.path.exists(given) else (given, "", "")
    if "://" in path:
        raise SpecError(f"{key}: found {path!r}, allowed: local files; open URLs in the function instead")
    files = list(dict.fromkeys(os.path.join(base, path) for base in (os.getcwd(), home) if base is not None))
    files = [file for file in files if os.path.exists(file)]
    if not files:
        raise SpecError(f"{key}: found {path!r}, but there is no such file" + (f", nor in {home}" if home else ""))
    if len(files) > 1 and not os.path.samefile(*files):
        raise SpecError(f"{key}: found {path!r} both here and next to the job file, allowed: one; use an absolute path")
    name = name or os.path.basename(os.path.abspath(path))
    if os.path.isabs(name) or ".." in name.split("/") or not name:
        raise SpecError(f"{key}: found the name {name!r}, allowed: a relative path without ..")
    return files[0], os.path.normpath(name)


def _tree(path: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield (path, name in the task) for a file, or for each file under a directory."""
    if not os.path.isdir(path):
        yield path, name
        return
    for directory, _, files in os.walk(path):
        inner = os.path.normpath(os.path.join(name, os.path.relpath(directory, path)))
        yield from ((os.path.join(directory, file), os.path.join(inner, file)) for file in sorted(files))


def _directory_of(job: JobDefinition) -> str | None:
    """Return the directory of the file that defines the job's map function, or None."""
    function = inspect.unwrap(job.first.map) if callable(job.first.map) else job.first.map
    try:
        file = inspect.getfile(
            function if inspect.isroutine(function) or isinstance(function, type) else type(function)
        )
    except (TypeError, OSError):  # The function is a built-in or was defined interactively.
        return None
    return os.path.dirname(os.path.abspath(file)) if os.path.isfile(file) else None


def read_requirements(job: JobDefinition) -> Requirements:
    """Read `Job.requirements`, following `-r` includes.

    Local package files ship with the job. Raises SpecError for a missing file, or for a source directory, which workers
    cannot access.
    """
    packages: dict[str, SideFile] = {}
    if isinstance(job.requirements, str | os.PathLike):
        lines = _lines_of(Path(job.requirements), packages, _DEPTH_MAX)
    else:
        lines = _resolved(job.requirements, Path.cwd(), packages, _DEPTH_MAX)
    return Requirements("\n".join(lines), list(packages.values()))


def _lines_of(file: Path, packages: dict[str, SideFile], depth: int) -> Iterator[str]:
    try:
        text = file.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise SpecError(f"requirements: {file} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    if not depth:
        raise SpecError(f"requirements: {file} is nested in more than {_DEPTH_MAX} levels of -r includes")
    yield from _resolved(text.replace("\\\n", " ").splitlines(), file.parent, packages, depth)


def _resolved(lines: Sequence[str], home: Path, packages: dict[str, SideFile], depth: int) -> Iterator[str]:
    """Yield the requirement lines for workers, and add local package files to `packages`."""
    for line in lines:
        line = re.sub(r"(^|\s+)#.*", "", line).strip()
        if nested := _NESTED.fullmatch(line):
            yield from _lines_of(home / nested[1], packages, depth - 1)
        elif local := _LOCAL.fullmatch(line):
            file = next((file for file in (Path(local[1]), home / local[1]) if file.is_file()), None)
            if file is None:
                raise SpecError(f"requirements: found {line!r}, but there is no such file")
            packages[file.name] = SideFile(file.name, file.read_bytes())
            yield f"./{file.name}{local[2] or ''}"
        elif line.startswith(("-e", "--editable", ".", "/")):
            raise SpecError(
                f"requirements: found {line!r}, allowed: package names, URLs and built packages (pip wheel); "
                "modules that the job imports from source directories are shipped automatically"
            )
        elif line:
            yield line
