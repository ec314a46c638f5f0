"""Collection of the data files in a job's local packages. `local_modules` collects their imported source files."""

import logging
import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from itertools import accumulate, islice
from pathlib import Path
from urllib.parse import unquote

import msgspec

from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.engine.program.effects import may_use_own_path
from jobrunner.engine.program.modules import is_installed
from jobrunner.engine.program.sources import ModuleSource
from jobrunner.engine.shipping.bundle import PackageFiles, SideFile
from jobrunner.engine.shipping.distributions import installed_distributions
from jobrunner.engine.shipping.packing.side_files import FoundFile, load_files
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError

logger = logging.getLogger(__name__)

_FILE_BYTES_MAX = 10 << 20
_TOTAL_BYTES_MAX = 100 << 20
_FILES_MAX = 10_000
_SHOWN_MAX = 10
_HIDDEN = re.compile(r"\..*|__pycache__|.*\.(env|key|token)|.*key\.pem")
_SKIP = ".jobrunner-skip"  # A marker file with which users exclude a directory.

# These exclude their directory.
_NON_DATA_MARKERS = (_SKIP, "pyvenv.cfg", "cluster.toml", "_SUCCESS")

_USES_FILES = re.compile(rb"__file__|importlib|pkgutil|__import__")


def read_packages(modules: Sequence[ModuleSource], projects: Sequence[Path], spools: BlobSpools) -> PackageFiles | None:
    """Read the packages of `modules`, and those installed from the directories `projects`. Raises SpecError."""
    roots = {root for module in modules if (root := _package_of(module)) and not (root / _SKIP).exists()}
    if not roots and not projects:
        return None

    installed, metadata = _installed_projects(projects, roots)
    ignored = {path for root in roots for path in _ignored_by_git(root.resolve())}
    roots |= installed
    paths = sorted({path for root in roots for path in islice(_walk(root.resolve(), ignored), _FILES_MAX + 1)})
    if len(paths) > _FILES_MAX:
        names = ", ".join(sorted(map(str, roots)))
        raise SpecError(f"cannot ship over {_FILES_MAX} files in {names}; to omit a directory, create {_SKIP} in it")

    has_data = any(path.suffix not in (".py", ".pyi", ".typed") for path in paths)
    if not (has_data or installed or any(_USES_FILES.search(module.source) for module in modules)):
        return None

    omitted = {path for path in paths if _is_ignored(path, ignored)}
    if omitted_names := sorted(set(map(str, omitted)) - {module.file for module in modules}):
        logger.warning(
            "package files that Git ignores do not ship: %s; use files=", first_few(omitted_names, _SHOWN_MAX, ", ")
        )

    shipped = _files_within_limits([path for path in paths if path not in omitted])
    return PackageFiles(
        roots={str(spelling): str(root.resolve()) for root in sorted(roots) for spelling in (root, root.resolve())},
        importable={root.stem: str(root.resolve().parent) for root in sorted(roots) if _is_importable(root)},
        # -1 puts all files in a large blob.
        files=load_files(shipped, spools, "<packages>", bytes_max=-1),
        modified_ns={path: os.stat(path).st_mtime_ns for path in shipped},
        left_out=[str(path) for path in paths if str(path) not in shipped],
        metadata=metadata,
    )


def with_side_files(
    packages: PackageFiles | None, module_files: Iterable[str | None], names: Mapping[str, str]
) -> PackageFiles | None:
    """Add each module outside `packages` that may find a side file through `__file__`. `names` are by path."""
    if not names:
        return packages
    extended = packages or PackageFiles(roots={}, importable={}, files=[], modified_ns={}, left_out=[], metadata={})
    prefixes = tuple(root + os.sep for root in extended.roots)
    outside = {path: name for path, name in names.items() if not path.startswith(prefixes)}

    for file in sorted({os.path.abspath(file) for file in module_files if file and os.path.isfile(file)}):
        module = ModuleSource("", file, Path(file).read_bytes())
        directory = os.path.dirname(file)
        is_skipped = Path(_package_of(module) or directory, _SKIP).exists()
        if is_skipped or file.startswith(prefixes) or not may_use_own_path(module.source):
            continue

        real = os.path.realpath(directory)
        beside = {
            real + path.removeprefix(spelling): name
            for spelling in (directory, real)
            for path, name in outside.items()
            if path.startswith(spelling + os.sep)
        }
        if beside:
            extended.directories.update({directory: real, real: real})
            extended.side_files.update(beside)
            # If the module were only a link, `Path(__file__).resolve()` would lead back to the original directory.
            copy = SideFile(os.path.join(real, os.path.basename(file)), module.source)
            extended.files.append(copy)
            extended.modified_ns[copy.name] = os.stat(file).st_mtime_ns
    return extended if extended.directories else packages


def _package_of(module: ModuleSource) -> Path | None:
    """Return the outermost package around a module or script."""
    if not module.file or is_installed(module.file) or not os.path.isfile(module.file):
        return None
    root = None
    for level, directory in enumerate(Path(os.path.abspath(module.file)).parents):
        is_namespace = level < module.name.count(".")
        if (directory / "__init__.py").exists() or (is_namespace and _USES_FILES.search(module.source)):
            root = directory
        elif not is_namespace:
            break
    return root


def _is_importable(root: Path) -> bool:
    spec = find_spec(root.stem) if root.stem.isidentifier() else None
    return spec is not None and str(root) in (spec.submodule_search_locations or [str(spec.origin)])


def _installed_projects(projects: Sequence[Path], roots: set[Path]) -> tuple[set[Path], dict[str, str]]:
    """Return the installed copies of the packages of `projects`, and the metadata of all projects that ship."""
    copies = set()
    metadata = {}
    for name, distribution in installed_distributions().items():
        origin = msgspec.json.decode(distribution.read("direct_url.json") or "{}")
        if name == "jobrunner" or "dir_info" not in origin:
            continue
        project = Path(unquote(origin["url"].removeprefix("file://"))).resolve()
        if project in projects and not origin["dir_info"].get("editable"):
            top_names = re.findall(r"^(?!__pycache__)(\w+(?:\.py)?)[/,]", distribution.read("RECORD"), re.MULTILINE)
            copies |= {Path(distribution.metadata).with_name(top) for top in top_names}
        elif not any(root.resolve().is_relative_to(project) for root in roots):
            continue
        metadata[os.path.basename(distribution.metadata)] = distribution.read("METADATA")
    return copies, metadata


def _ignored_by_git(root: Path) -> list[Path]:
    repository = next(filter(_is_repository, (root, *root.parents)), None)
    if repository is None:
        return []
    command = ["git", "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
    try:
        listed = subprocess.run(command, cwd=repository, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        logger.warning("cannot ask Git which files of %s it ignores, so all count as ignored: %s", root, error)
        return [root]
    return [repository / os.fsdecode(name) for name in listed.split(b"\0") if name]


def _is_repository(directory: Path) -> bool:
    return os.path.isfile(directory / ".git") or os.path.exists(directory / ".git/HEAD")


def _is_ignored(path: Path, ignored: set[Path]) -> bool:
    real = Path(os.path.realpath(path))
    return not is_installed(str(path)) and not ignored.isdisjoint([path, real, *real.parents])


def _walk(path: Path, ignored: set[Path], ancestors: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the files that are not hidden, and the directories that are left out. Links are followed."""
    real = Path(os.path.realpath(path))
    if _HIDDEN.fullmatch(path.name) or _HIDDEN.fullmatch(real.name):
        return
    is_loop = any(directory.is_relative_to(real) for directory in ancestors)
    is_listable = path.is_dir() and os.access(path, os.R_OK | os.X_OK)
    is_ignored = bool(ancestors) and is_listable and _is_ignored(path, ignored)
    if is_loop or is_ignored or not is_listable or any((path / marker).exists() for marker in _NON_DATA_MARKERS):
        yield path
        return
    for child in path.iterdir():
        yield from _walk(child, ignored, (*ancestors, real))


def _files_within_limits(paths: Sequence[Path]) -> dict[str, FoundFile]:
    """Return the files that fit the limits, by path, and warn about the others."""
    files = [FoundFile("package data", str(path), path.stat().st_size) for path in paths if path.is_file()]
    files.sort(key=lambda file: file.size)
    totals = accumulate(file.size for file in files)
    fitting_count = sum(total <= _TOTAL_BYTES_MAX for total in totals)
    small = {file.path: file for file in files[:fitting_count] if file.size <= _FILE_BYTES_MAX}
    if large := [file.path for file in files if file.path not in small]:
        limits = f"{_FILE_BYTES_MAX >> 20} MiB each and {_TOTAL_BYTES_MAX >> 20} MiB in total"
        names = ", ".join(large[-_SHOWN_MAX:])
        logger.warning("package files ship up to %s, which leaves out %d: %s; use files=", limits, len(large), names)
    return small
