"""Pre-submission validation of an output on HDFS or an object store, and probing of the store's capabilities.

These checks only serve to fail fast. Safety comes from the masters' lock on the output and the publishing requests.
"""

import errno
import fnmatch
import glob
import os
import posixpath
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import msgspec

from jobrunner.commit.directory.checks import describe_existing, refuse_foreign_files
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.paths import staging_paths_at
from jobrunner.commit.directory.publish import find_foreign_files, inspect_output
from jobrunner.commit.manifest import listed_directories, listed_names
from jobrunner.commit.nesting import refuse_nested
from jobrunner.commit.object_store.paths import PROBE, ROOT, StorePaths, check_store_url
from jobrunner.commit.object_store.publish import describe_lock_holder, find_lock_holder
from jobrunner.commit.object_store.staging import inspect_store_output
from jobrunner.data.storage.capabilities import StoreCapabilities, capabilities_of, open_store
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.filesystem import is_file_server, storage_errors
from jobrunner.data.storage.hdfs import FileTree, RenameResult, open_tree, probe_renames
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.data.storage.planning_cache import cached_for_planning
from jobrunner.data.storage.urls import canonical_url, is_local, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.spec.plan_values import FileMode, OutputTarget

T = TypeVar("T")

_PLACEHOLDER_JOB = job_id_from_number(0)
_NO_REPLACE = "an existing output cannot be replaced"


def check_store_output(
    url: str, mode: FileMode, inputs: Iterable[str] = (), *, as_manifest: bool = False
) -> OutputTarget:
    """Validate an output on an object store, and probe the store. Raises SpecError if a job cannot write there.

    With `as_manifest`, files stay where the attempts wrote them, even if the store could move them to final paths.
    """
    with checked_output_url(url, inputs) as output:
        store, path = open_store(output)
        capabilities, _, _ = concurrently(
            output,
            lambda: probe_location(capabilities_of, url, inputs),
            lambda: _check_existing(StorePaths(output, path, _PLACEHOLDER_JOB), store, mode),
            lambda: refuse_nested(output),
        )

    if mode != "error" and not capabilities.swap:
        raise SpecError(
            f"output: {shown_url(output)}: this store has no conditional overwrite or delete, so overwriting "
            "could destroy another job's output; choose another output"
        )

    if as_manifest:
        capabilities = msgspec.structs.replace(capabilities, kind="manifest")
    return OutputTarget(
        url=output,
        commit=capabilities.kind,
        can_create=capabilities.create,
        can_swap=capabilities.swap,
        can_withdraw=capabilities.withdraw,
        not_promised=caveats(capabilities),
    )


def probe_location(probe: Callable[[ObjectStore, str], T], url: str, inputs: Iterable[str]) -> T:
    """Probe the store of a directory, once for each job. Raises SpecError if a job cannot write there."""
    with checked_output_url(url, inputs) as output:
        store, path = open_store(output)
        return cached_for_planning((probe, output), lambda: probe(store, f"{path}/{PROBE}{uuid.uuid4().hex}"))


def caveats(store: StoreCapabilities) -> list[str]:
    """Return user-facing descriptions of the guarantees that outputs on this store lack."""
    if store.kind == "manifest":
        descriptions = ["files are not renamed to their part names: read the output with jobrunner.open_output"]
    else:
        descriptions = ["part files appear one by one before _SUCCESS does: wait for it, or use jobrunner.open_output"]
    if not store.create:
        descriptions.append("the store ignores conditional requests: two clusters writing the same output can conflict")
    if not store.swap:
        descriptions.append(_NO_REPLACE)
    return descriptions


def check_tree_output(url: str, mode: FileMode, inputs: Iterable[str] = ()) -> OutputTarget | None:
    """Validate an output on HDFS. Return None if the server's renames are unreliable. Raises SpecError."""
    with checked_output_url(url, inputs) as output:
        tree, path = open_tree(output)
        result = _try_renames(tree, path)
        if result not in (RenameResult.OCCUPIED, RenameResult.INSIDE):
            return None

        # Replacing is safe only if the server refuses to rename onto a non-empty directory.
        can_replace = result is RenameResult.OCCUPIED
        _check_tree(tree, path, shown_url(output), mode, can_replace=can_replace)
        refuse_nested(output)
    if can_replace:
        return OutputTarget(output, "rename")
    return OutputTarget(output, "rename", can_swap=False, not_promised=[_NO_REPLACE])


def canonical_store_output(url: str) -> str:
    """Return the canonical URL of an output. Raises SpecError if no job can write to such a URL."""
    if is_file_server(url):
        raise SpecError(f"cannot write to {shown_url(url)}, since FTP and SFTP are only read; use a path or a store")
    output = canonical_url(url)
    check_store_url(output)
    return output


@contextmanager
def checked_output_url(url: str, inputs: Iterable[str]) -> Iterator[str]:
    """Validate and yield the canonical URL. Convert storage errors in the body into SpecError."""
    output = canonical_store_output(url)
    _check_inputs(output, inputs)
    with storage_errors(f"output: cannot write to {output}", brief=True):
        yield output


def _try_renames(tree: FileTree, path: str) -> RenameResult:
    """Return the effect of a rename onto a non-empty directory, tested in the output's nearest existing ancestor."""
    ancestor = posixpath.dirname(path)
    while (entry := tree.info(ancestor)) is None and ancestor != "/":
        ancestor = posixpath.dirname(ancestor)
    if entry is None or not entry.is_directory:
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), ancestor)
    return probe_renames(tree, ancestor.rstrip("/"))


def _check_tree(tree: FileTree, path: str, shown: str, mode: FileMode, *, can_replace: bool) -> None:
    # Raises SpecError if the path is invalid or its name is too long.
    staging_paths_at(path, _PLACEHOLDER_JOB)
    if mode != "error" and not can_replace:
        raise SpecError(
            f"output: {shown}: a rename there moves into an existing directory, so overwriting could "
            "remove another job's output; choose another output"
        )
    disk = RenameDisk(tree, can_replace=can_replace)
    current = inspect_output(path, disk)
    if current.job is not None and mode == "error":
        raise SpecError(describe_existing(shown, current))
    if current.job is None and not current.is_free:
        raise SpecError(f"output: {shown} exists and is not empty; expected a directory that is absent or empty")
    if current.job is not None:
        refuse_foreign_files(find_foreign_files(path, disk), shown)
    if current.is_free and not can_replace and tree.info(path) is not None:
        raise SpecError(f"output: {shown} exists; it must not exist, since this store cannot replace it")


def _check_existing(paths: StorePaths, store: ObjectStore, mode: FileMode) -> None:
    shown = shown_url(paths.url)
    holder, current, objects = concurrently(
        paths.url,
        lambda: find_lock_holder(paths, store),
        lambda: inspect_store_output(paths, store),
        lambda: store.list_files(paths.output),
    )

    if holder is not None:
        raise SpecError(f"output: {shown}: {describe_lock_holder(paths, holder)}")
    if current.job is None:
        foreign = next((path for path in objects if not path.startswith(f"{paths.root}/")), None)
        if foreign is not None:
            name = foreign.removeprefix(f"{paths.output}/")
            raise SpecError(f"output: {shown} is not empty ({name}); expected a directory that is absent or empty")
    elif mode == "error":
        raise SpecError(describe_existing(shown, current))

    if current.job is not None:
        files = [path.removeprefix(f"{paths.output}/") for path in objects]
        listed = listed_names(current.data)
        directories = listed_directories(listed)
        present = set()
        for file in files:
            top, _, _ = file.partition("/")
            # A foreign directory counts as one entry.
            present.add(file if top in directories else top)
        refuse_foreign_files(sorted(present - listed - {ROOT}), shown)


def _check_inputs(output: str, inputs: Iterable[str]) -> None:
    for url in inputs:
        if is_local(url):
            continue
        source = canonical_url(url)
        if source == output:
            raise SpecError(f"output: {shown_url(output)} is also an input")
        if output.startswith(f"{source}/") or _matches(output, source):
            problem = f"{shown_url(output)} is inside the input {shown_url(url)}"
            raise SpecError(f"output: {problem}: the next run would read it")
        if source.startswith(f"{output}/"):
            raise SpecError(f"output: the input {shown_url(url)} is inside {shown_url(output)}")


def _matches(output: str, pattern: str) -> bool:
    if not glob.has_magic(pattern):
        return False
    return fnmatch.fnmatchcase(output, pattern) or fnmatch.fnmatchcase(f"{output}/part", pattern)
