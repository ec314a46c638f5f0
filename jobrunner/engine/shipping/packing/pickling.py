"""Serialization of a job's functions and their dependencies into a code bundle.

Local modules ship as source, so workers run the submitted code even if the files change later. `snapshot.py` adds the
values that the functions can reach. Installed packages are imported from the worker's own environment.
"""

import contextlib
import inspect
import io
import os
import pickle
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import msgspec

import jobrunner
from jobrunner.data.formats.registry import is_built_in
from jobrunner.data.storage.blobs import BlobSpools, read_stored
from jobrunner.engine.functions.traits import user_functions
from jobrunner.engine.functions.user_function import function_name
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.program.checks.compared_paths import compares_paths_in
from jobrunner.engine.program.checks.configuration import configures_libraries, refuse_lost_configuration
from jobrunner.engine.program.checks.table_writes import refuse_table_writes
from jobrunner.engine.program.modules import is_installed
from jobrunner.engine.program.reach import Reach, reach_of
from jobrunner.engine.program.sources import ModuleSource
from jobrunner.engine.shipping.arguments import program_name, store_arguments
from jobrunner.engine.shipping.bundle import Bundle, JobFunctions, PackageFiles, StoredPickle, pack_code, pickle_code
from jobrunner.engine.shipping.distributions import versions_of
from jobrunner.engine.shipping.packing.isolation import refuse_leftover_state
from jobrunner.engine.shipping.packing.local_modules import find_modules, import_root, local_files
from jobrunner.engine.shipping.packing.package_files import read_packages, with_side_files
from jobrunner.engine.shipping.packing.side_files import read_side_files, side_file_names
from jobrunner.engine.shipping.packing.snapshot import Snapshot
from jobrunner.engine.shipping.variables import resolve_env, store_env
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import OpaqueSplit
from jobrunner.support.spelling import is_in_command

# Shipped data files take at most 1/16 of the bundle's limit. The rest become a large blob.
_FILES_DIVISOR = 16

# Minimum space for globals, so that they are not blamed if files fill the bundle.
_VALUES_BYTES_MIN = 1 << 16

_OWN_PACKAGES = frozenset({"jobrunner", "pyarrow", "numpy", "msgspec", "builtins", "copyreg", "datetime", "decimal"})


def pack_job(
    job: JobGraph,
    spools: BlobSpools | None = None,
    *,
    snapshot: Reach | None = None,
    given: Sequence[object] = (),
    in_place: bool = False,
    is_inline: bool = False,
    bytes_max: int = 1 << 30,
) -> bytes:
    """Serialize the job's functions and everything they ship with. Large files become blobs in `spools`.

    `given` has what tasks get besides code: the job's URLs and parameters, and its input other than files.
    With `in_place`, tasks use the original files of packages, so only the code ships.
    With `is_inline`, they run in this process, which has the program's configuration and arguments.
    Raises SpecError naming any unpicklable function or global, or code that exceeds `bytes_max`.
    """
    snapshot = snapshot or snapshot_of(job)
    spools = spools or BlobSpools(sys.maxsize)

    # A job that reuses processes accepts the state that earlier tasks leave.
    if not job.keeps_processes:
        # Raises if the job would see state left here by an earlier inline run.
        refuse_leftover_state(snapshot)

    imported = [name for name, module in snapshot.modules.items() if module.is_importable]
    dependencies = find_modules([name for name in imported if name in snapshot.used], snapshot.codes, imported)
    modules = dependencies.local
    # A module that writes a table at its top level would write it again whenever a worker imports it.
    refuse_table_writes([module for module in modules if _runs_top_level(module, snapshot)], imported, local_files)
    if not is_inline:
        refuse_lost_configuration(snapshot, list(job.user_functions()), local_files)
        # The arguments of `jobrunner run` mean nothing to a library, and their blob costs a round of replication.
        if snapshot.reads_arguments or not is_in_command():
            store_arguments(spools)

    files = read_side_files(job, spools, bytes_max=bytes_max // _FILES_DIVISOR) if job.files or job.archives else []
    versions = versions_of(dependencies.imported | snapshot.installed_modules)
    requirements = None
    projects: list[Path] = []  # The local project directories among the requirements.
    if job.requirements:
        from jobrunner.engine.shipping.packing.requirements import RequirementsReader  # Lazy: slow to import.

        reader = RequirementsReader()
        requirements = reader.read(job)
        projects = reader.directories
        versions = {name: version for name, version in versions.items() if name not in reader.pins}

    packages = None
    if not in_place:
        module_files = [module.file for module in modules] + [module.file for module in snapshot.modules.values()]
        packages = with_side_files(read_packages(modules, projects, spools), module_files, side_file_names(job))
    # Paths into these packages are redirected to the worker's copy, but paths that the job compares must not change.
    redirected: tuple[str, ...] = ()
    if packages and not _compares_paths(snapshot, packages.roots, given):
        redirected = (*packages.roots, *_uncompared_side_paths(snapshot, packages))

    texts = _function_sources(snapshot.codes, modules)
    bundle = Bundle(
        pickled=b"",
        sys_path=_sys_path(job),
        python=f"{sys.version_info.major}.{sys.version_info.minor}",
        modules=modules,
        texts=texts,
        files=files,
        requirements=requirements,
        installed=dependencies.required,
        packages=packages,
        versions=versions,
        check_versions=job.check_versions,
        reuse_processes=job.keeps_processes,
        release=jobrunner.__version__,
        program=program_name(),
        reads_arguments=snapshot.reads_arguments,
    )
    return _pack_with_values(job, bundle, Snapshot(snapshot, redirected), spools, bytes_max=bytes_max)


def _compares_paths(snapshot: Reach, directories: Iterable[str], given: Sequence[object]) -> bool:
    prefixes = tuple(directory + os.sep for directory in directories)
    if compares_paths_in(snapshot, prefixes, given, local_files):
        return True
    splits = (split for split in given if isinstance(split, OpaqueSplit))
    contents = (b"".join(read_stored(split.data)) if split.is_stored else split.data for split in splits)
    return any(os.fsencode(prefix) in content for content in contents for prefix in prefixes)


def _uncompared_side_paths(snapshot: Reach, packages: PackageFiles) -> Iterable[str]:
    """Return the directories with side files beside a module, or only those files if the job compares other paths."""
    # What the job is given does not count, because its input and output are usually in such a directory too.
    for paths in (packages.directories, packages.side_files):
        if paths and not _compares_paths(snapshot, paths, given=()):
            return paths
    return ()


def _pack_with_values(
    job: JobGraph, bundle: Bundle, snapshot: Snapshot, spools: BlobSpools, *, bytes_max: int
) -> bytes:
    """Pickle the snapshot into the space that the rest of the bundle leaves, and return the packed bundle."""
    sizes = _sizes_by_name(bundle)
    used_bytes = sum(sizes.values()) + sum(map(len, bundle.texts.values()))

    # Compress an extra time only if the exact size may matter.
    if used_bytes > bytes_max // 16:
        used_bytes = len(pack_code(bundle))

    # The values get the remaining space, minus a margin of 1/64.
    try:
        pickled = snapshot.pickle(max(_VALUES_BYTES_MIN, (bytes_max - used_bytes) * 63 // 64))
    except SpecError:
        raise
    except Exception as error:
        # Pickling runs user-defined __reduce__ and __getstate__ methods.
        raise _unpicklable_job_error(job, error) from error

    if job.env:
        store_env(resolve_env(job.env), spools)
        # A global may hold one of these secrets, which must stay out of the masters' log and backups.
        spool = spools.create("<globals>")
        offsets = spool.append([zlib.compress(pickled, 1)])
        pickled = pickle_code(StoredPickle(spool.finish().reference(offsets)))

    packed = pack_code(msgspec.structs.replace(bundle, pickled=pickled))
    if len(packed) > bytes_max and sum(sizes.values()) > len(pickled):
        largest = sorted(sizes, key=lambda name: sizes[name], reverse=True)[:3]
        description = ", ".join(f"{name} of {sizes[name] / (1 << 20):.1f} MiB" for name in largest)
        limit = f"limits.job_bytes_max allows {bytes_max} bytes of modules and packages, compressed"
        raise SpecError(f"the job ships {len(packed)} bytes, mostly in {description}, but {limit}")
    return packed


def _sizes_by_name(bundle: Bundle) -> dict[str, int]:
    wheels = bundle.requirements.packages if bundle.requirements else []
    sizes = {module.name: len(module.source) for module in bundle.modules}
    return sizes | {file.name: len(file.data) for file in (*bundle.files, *wheels)}


def snapshot_of(job: JobGraph) -> Reach:
    # A script's settings must apply even if another module defines the job and all of its functions.
    with_script = job.module != "__main__" and configures_libraries("__main__", local_files)
    return reach_of(shipped_functions(job), job.module, local_files, with_script=with_script)


def how_code_ships(job: JobGraph) -> Iterator[str]:
    """Yield a sentence for the script, and for any other module that workers do not import, if the job uses it."""
    reach = reach_of(list(job.user_functions()), job.module, local_files, skips_data=True)
    for module in map(reach.modules.__getitem__, sorted(reach.used)):
        if module.file is None:
            yield "the code is sent by value, because it has no file"
        elif not module.is_importable:
            yield f"{os.path.basename(module.file)} is sent by value, because the job starts outside a main guard"
        elif module.name == "__main__":
            yield f"{os.path.basename(module.file)} is imported by workers, because it has a main guard"


def may_have_user_code(job: JobGraph) -> bool:
    """Return False if a job has only our own functions and classes. This is much faster than a snapshot."""
    with contextlib.suppress(Exception):
        _ForeignCodeFinder(io.BytesIO()).dump(shipped_functions(job))
        return False
    return True


class _ForeignCodeFinder(pickle.Pickler):
    """A pickler that fails unless all classes and functions are those of jobrunner or of what it requires."""

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, type | FunctionType) and value.__module__.partition(".")[0] not in _OWN_PACKAGES:
            raise pickle.PicklingError(value)
        return NotImplemented


def _runs_top_level(module: ModuleSource, snapshot: Reach) -> bool:
    """Return False for a module that starts empty on workers, because its top level submits the job."""
    saved = snapshot.modules.get(module.name)
    return saved is None or saved.is_importable


def _function_sources(codes: Iterable[CodeType], modules: list[ModuleSource]) -> dict[str, str]:
    """Return the source of functions defined outside the job's modules, such as in notebook cells, for tracebacks."""
    known = {module.file for module in modules}
    files = {code.co_filename for code in codes}
    texts = {file: local_files.text_of(file) for file in sorted(files - known) if not is_installed(file)}
    return {file: text for file, text in texts.items() if text}


def shipped_functions(job: JobGraph) -> JobFunctions:
    """Return the part of the graph that is pickled. It has no URL or label, so runs on other data share a bundle."""
    return JobFunctions({stage.name: stage.functions for stage in job.stages}, _custom_formats(job))


def _custom_formats(job: JobGraph) -> dict[int | str, Any]:
    formats: dict[int | str, Any] = {index: source.format for index, source in enumerate(job.sources)}
    formats.update(job.outputs.items())
    formats.update(job.named_outputs.items())
    return {key: format for key, format in formats.items() if not is_built_in(format)}


def _functions(job: JobGraph) -> Iterator[tuple[str, Any]]:
    """Yield (argument name, function) for each function and custom format of the job."""
    for stage in job.stages:
        yield from stage.functions.by_role()
    for key, format in _custom_formats(job).items():
        yield "input_format" if isinstance(key, int) else "output_format", format


def _sys_path(job: JobGraph) -> list[str]:
    """Return the directories that workers prepend to sys.path: the script's and the functions' import roots."""
    paths = [os.path.abspath(path) for path in sys.path[:1]]
    for _, function in _functions(job):
        module = sys.modules.get(getattr(function, "__module__", None) or "")
        file = getattr(module, "__file__", None)
        if module is None or file is None or module.__name__ == "__main__":
            continue
        is_package = os.path.basename(file) == "__init__.py"
        paths.append(import_root(module.__name__, os.path.abspath(file), is_package=is_package))
    installed = {os.path.abspath(path) for path in sys.path if path.endswith(("site-packages", "dist-packages"))}
    return [path for path in dict.fromkeys(paths) if path not in installed and os.path.isdir(path)]


def _unpicklable_job_error(job: JobGraph, error: Exception) -> SpecError:
    called = [(key, function) for key, fused in _functions(job) for function in (*user_functions(fused), fused)]
    for key, function in called:
        reason = _pickling_error(function)
        if reason is None:
            continue
        culprit = next((name for name, value in _variables(function) if _pickling_error(value) is not None), None)
        detail = ""
        if culprit:
            detail = f" (it refers to {culprit!r})"
        kind = "function"
        if key.endswith("_format"):
            kind = "format"
        elif not inspect.isroutine(function):
            reason += "; create models and connections in the method setup_slot(), which runs on the workers"
        name = function_name(function)
        return SpecError(f"{key}: {kind} {name} cannot be sent to workers{detail}: {reason}", function=name)
    return SpecError(f"the job's functions cannot be sent to workers: {type(error).__name__}: {error}")


def _pickling_error(value: object) -> str | None:
    try:
        pickle_code(value)
    except Exception as error:
        return " ".join(f"{type(error).__name__}: {error}".split())
    return None


def _variables(function: Any) -> Iterator[tuple[str, object]]:
    """Yield (name, value) for a function's globals and closure variables, or for an object's attributes."""
    with contextlib.suppress(TypeError, ValueError):
        variables = inspect.getclosurevars(function)
        yield from {**variables.globals, **variables.nonlocals}.items()
        return
    yield from getattr(function, "__dict__", {}).items()
