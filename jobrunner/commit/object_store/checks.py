"""Pre-submission validation of an output on HDFS or an object store, and probing of the store's capabilities.

These checks only serve to fail fast. Safety comes from the path lock and the requests that publish the output.
"""

import errno
import fnmatch
import glob
import os
import posixpath
import uuid
from collections.abc import Iterable
from typing import Any

from jobrunner.commit.directory.checks import refuse_foreign_files
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.paths import staging_paths_at
from jobrunner.commit.directory.publish import OutputState, find_foreign_files, inspect_output
from jobrunner.commit.manifest import listed_directories, listed_names
from jobrunner.commit.object_store.paths import ROOT, StorePaths, check_store_url
from jobrunner.commit.object_store.publish import describe_lock_holder, find_lock_holder
from jobrunner.commit.object_store.staging import inspect_store_output
from jobrunner.errors import SpecError
from jobrunner.ids import job_id_from_number
from jobrunner.spec.plan_values import IfExists
from jobrunner.storage.capabilities import StoreCapabilities, open_store, probe
from jobrunner.storage.hdfs import RENAME_SCHEMES, RenameResult, Tree, open_tree, probe_renames
from jobrunner.storage.object_store import ObjectStore
from jobrunner.storage.urls import canonical_url, is_local, scheme_of, shown_url

_NO_JOB = job_id_from_number(0)


def check_store_output(
    url: str, if_exists: IfExists, inputs: Iterable[str] = (), *, as_manifest: bool = False
) -> tuple[str, StoreCapabilities]:
    """Return the output's canonical URL and the store's capabilities. Raises SpecError if a job cannot write there.

    With `as_manifest`, files stay where the attempts wrote them, even if the store could release them.
    """
    output = canonical_url(url)
    check_store_url(output)
    _check_inputs(output, inputs)
    shown = shown_url(output)
    try:
        if scheme_of(output) in RENAME_SCHEMES and not as_manifest:
            tree, path = open_tree(output)
            result = _try_renames(tree, path)
            if result in (RenameResult.OCCUPIED, RenameResult.INSIDE):
                refuses = result is RenameResult.OCCUPIED
                _check_tree(tree, path, shown, if_exists, refuses=refuses)
                return output, StoreCapabilities("rename", create=True, swap=refuses)
        store, path = open_store(output)
        capabilities = probe(store, f"{path}/{ROOT}/probe-{uuid.uuid4().hex}", as_manifest=as_manifest)
        _check_existing(StorePaths(output, path, _NO_JOB), store, if_exists, can_swap=capabilities.swap)
    except OSError as error:
        raise SpecError(f"output: cannot write to {shown}: {shown_url(error.strerror or str(error))}") from error
    return output, capabilities


def _try_renames(tree: Tree, path: str) -> RenameResult:
    """Probe rename semantics in the output's nearest existing ancestor."""
    above = posixpath.dirname(path)
    while (entry := tree.info(above)) is None and above != "/":
        above = posixpath.dirname(above)
    if entry is None or not entry.is_directory:
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), above)
    return probe_renames(tree, above.rstrip("/"))


def _check_tree(tree: Tree, path: str, shown: str, if_exists: IfExists, *, refuses: bool) -> None:
    staging_paths_at(path, _NO_JOB)
    if if_exists == "replace" and not refuses:
        raise SpecError(
            f"output: {shown}: a rename there moves into an existing directory, so --if-exists replace could "
            "remove another job's output; choose another output"
        )
    disk = RenameDisk(tree, refuses=refuses)
    current = inspect_output(path, disk)
    if current.job is not None and if_exists == "error":
        raise SpecError(_exists(shown, current))
    if current.job is None and not current.is_free:
        raise SpecError(f"output: {shown} exists and is not empty; expected a directory that is absent or empty")
    if current.job is not None:
        refuse_foreign_files(find_foreign_files(path, disk), shown)
    if current.is_free and not refuses and tree.info(path) is not None:
        raise SpecError(f"output: {shown} exists; it must not exist, since this store cannot replace it")


def _exists(shown: str, current: OutputState) -> str:
    return f"output: {shown} exists (the output of {current.job}); name another, or use --if-exists replace"


def _check_existing(paths: StorePaths, store: ObjectStore, if_exists: IfExists, *, can_swap: bool) -> None:
    shown = shown_url(paths.url)
    holder = find_lock_holder(paths, store)
    if holder is not None:
        raise SpecError(f"output: {shown}: {describe_lock_holder(paths, holder)}")
    current = inspect_store_output(paths, store)
    if current.job is None:
        foreign = next((path for path in store.list_files(paths.output) if not path.startswith(f"{paths.root}/")), None)
        if foreign is not None:
            name = foreign.removeprefix(f"{paths.output}/")
            raise SpecError(f"output: {shown} is not empty ({name}); expected a directory that is absent or empty")
    elif if_exists == "error":
        raise SpecError(_exists(shown, current))
    if if_exists == "replace" and not can_swap:
        raise SpecError(
            f"output: {shown}: this store has no conditional overwrite or delete, so --if-exists replace "
            "could destroy another job's output; choose another output"
        )
    if current.job is not None:
        files = [path.removeprefix(f"{paths.output}/") for path in store.list_files(paths.output)]
        listed = listed_names(current.data)
        directories = tuple(f"{directory}/" for directory in listed_directories(listed))
        present = {file if file.startswith(directories) else file.partition("/")[0] for file in files}
        refuse_foreign_files(sorted(present - listed - {ROOT}), shown)


def _check_inputs(output: str, inputs: Iterable[Any]) -> None:
    for url in inputs:
        source = "" if is_local(url) else canonical_url(url)
        if source == output:
            raise SpecError(f"output: {shown_url(output)} is also an input")
        if source and (output.startswith(f"{source}/") or _matches(output, source)):
            inside = f"{shown_url(output)} is inside the input {shown_url(url)}"
            raise SpecError(f"output: {inside}: the next run would read it")
        if source.startswith(f"{output}/"):
            raise SpecError(f"output: the input {shown_url(url)} is inside {shown_url(output)}")


def _matches(output: str, pattern: str) -> bool:
    """Return True if a glob matches an output or its files."""
    if not glob.has_magic(pattern):
        return False
    return fnmatch.fnmatchcase(output, pattern) or fnmatch.fnmatchcase(f"{output}/part", pattern)
