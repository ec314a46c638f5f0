"""Hashes the versions of the files in `Job.depends_on`.

The result is part of every stage's fingerprint, so no finished task is reused after one of these files has changed.
"""

import glob
import os
import secrets
from collections.abc import Iterator

from jobrunner.data.storage.filesystem import exists, file_info, is_directory, stat_info, stat_input
from jobrunner.data.storage.globs import expand_local
from jobrunner.data.storage.remote_tree import RemoteTree
from jobrunner.data.storage.urls import is_http, is_local, local_path, shown_url
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.task.opened_files import file_version
from jobrunner.engine.shipping.packing.side_files import directory_of
from jobrunner.support.errors import SpecError
from jobrunner.support.spelling import option


def dependency_versions(job: JobGraph) -> dict[str, str]:
    """Return a hash for each of a job's dependencies, under the name that messages use. Raises SpecError."""
    hashes = {}
    for dependency in job.depends_on or ():
        url = os.fspath(dependency)
        shown = shown_url(url)
        try:
            if is_local(url):
                versions = dict(_local_versions(local_path(url), job_directory=directory_of(job)))
            else:
                versions = dict(_remote_versions(url))
        except SpecError:
            raise
        except Exception as error:
            # Each store's library has its own exception types.
            raise SpecError(f"depends_on: cannot read {shown}: {shown_url(str(error))}") from error
        if not versions:
            raise SpecError(f"{option('depends_on')} names {shown!r}, but there is no such file or directory")
        hashes[f"the dependency {shown!a}"] = digest(sorted(versions.items()))
    return hashes


def _local_versions(pattern: str, job_directory: str | None) -> Iterator[tuple[bytes, str]]:
    """Yield the path and version of each file. Relative paths are also tried in `job_directory`. Raises OSError."""
    for base in ("", job_directory or ""):
        if exists(os.path.join(base, pattern)):
            matches = [pattern]
        else:
            matches = expand_local(os.path.join(glob.escape(base), pattern))
            if not os.path.isabs(pattern):
                matches = [match.removeprefix(os.path.join(base, "")) for match in matches]
        for match in matches:
            root = os.path.join(base, match)
            for path in _walk(root, ancestors=frozenset()):
                # The name omits `base`, so that the job's directory may move.
                name = os.path.join(match, os.path.relpath(path, root))
                yield os.fsencode(f"{bool(base)} {name}"), _version(path)


def _walk(path: str, ancestors: frozenset[str]) -> Iterator[str]:
    """Yield a path and everything below it, following links unless they form a cycle."""
    yield path
    real = os.path.realpath(path)
    if is_directory(path) and real not in ancestors:
        for name in os.listdir(path):
            # Running a task changes this directory.
            if name != "__pycache__":
                yield from _walk(os.path.join(path, name), ancestors | {real})


def _version(path: str) -> str:
    if os.path.isdir(path):
        # Its entries are listed separately.
        return "directory"
    return file_version(path) or _random_version()


def _remote_versions(url: str) -> Iterator[tuple[bytes, str]]:
    """Yield the name and version of each object that a URL, a prefix or a glob names."""
    if is_http(url):
        files = {url: stat_input(url)}
    else:
        tree = RemoteTree(url)
        if glob.has_magic(tree.path):
            entries = tree.expand(tree.path)
        else:
            entries = [file_info(tree.filesystem, tree.path)] if exists(url) else []
        for directory in [info["name"] for info in entries if info["type"] == "directory"]:
            entries += tree.expand(f"{glob.escape(directory.rstrip('/'))}/**")
        files = {info["name"]: stat_info(info, url) for info in entries if info["type"] != "directory"}
    for name, file in files.items():
        if file.etag or file.mtime_ns > 0:
            yield name.encode(), f"{file.bytes} {file.etag or file.mtime_ns}"
        else:
            yield name.encode(), _random_version()


def _random_version() -> str:
    """Return a version for a file whose changes cannot be detected, so that it always appears changed."""
    return secrets.token_hex(8)
