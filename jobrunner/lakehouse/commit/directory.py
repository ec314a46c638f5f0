"""File operations in a table's directory. Paths are relative to it, and all methods raise OSError."""

import contextlib
import errno
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Protocol, TypeVar

from jobrunner.commit.directory.disk import PosixDisk, WritableFile
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.client_cache import refresh, refreshing_once
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.filesystem import exists, raise_unless_absent
from jobrunner.data.storage.object_store import ManifestStore, create_or_read
from jobrunner.data.storage.permissions import (
    make_output_directories,
    write_output_file,
)
from jobrunner.data.storage.protection import read_protection
from jobrunner.data.storage.urls import is_local
from jobrunner.lakehouse.commit.protection import TableProtection

T = TypeVar("T")

STAGING = f"{ROOT}/table/staging"

_CREATE_TRIES = 10


class TableDirectory(Protocol):
    url: str

    def exists(self, path: str) -> bool: ...
    def read(self, path: str) -> bytes: ...
    def put(self, path: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""

    def put_new(self, path: str, data: bytes) -> None:
        """Like `put`, but do nothing if the file exists. If calls race, any of them may win."""

    def claim(self, path: str) -> bool:
        """Create a file. Return False if it exists."""

    def open_new(self, path: str) -> WritableFile: ...
    def sync_names(self, paths: Iterable[str]) -> None:
        """Sync the directory entries of files that were created with `open_new`."""

    def files(self, directory: str) -> list[str]:
        """Return the files at any depth below a directory, which may not exist."""

    def names(self, directory: str) -> list[str]:
        """Return the names in a directory, which may not exist. They include those of empty directories."""

    def delete(self, *paths: str) -> None:
        """Delete the files in any order, ignoring missing files."""

    def prune(self, directory: str, prefix: str = "") -> None:
        """Remove the empty directories in and above a directory, and abort its uploads to paths with this prefix."""


def open_directory(url: str) -> TableDirectory:
    if is_local(url):
        return _LocalDirectory(url)
    return _StoreDirectory(url)


class _LocalDirectory:
    """A local table directory. Other users may write to it, so creating, listing and deleting reject symlinks."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._disk = PosixDisk()
        self._protection = TableProtection(url)

    def exists(self, path: str) -> bool:
        return exists(f"{self.url}/{path}")

    def read(self, path: str) -> bytes:
        return self._disk.read(f"{self.url}/{path}")

    def put(self, path: str, data: bytes) -> None:
        refresh(f"{self.url}/{path}")
        self._create(path, lambda full_path: write_output_file(full_path, data))
        self.sync_names([path])

    def put_new(self, path: str, data: bytes) -> None:
        if not self.exists(path):
            self.put(path, data)

    def claim(self, path: str) -> bool:
        try:
            self.open_new(path).close()
        except FileExistsError:
            return False
        return True

    def open_new(self, path: str) -> WritableFile:
        file = self._create(path, self._disk.open_new)
        with contextlib.ExitStack() as on_error:
            on_error.callback(file.close)
            self._protection.protect_new_file(path)
            on_error.pop_all()
        return file

    def _create(self, path: str, create: Callable[[str], T]) -> T:
        """Create a file and its parents. Retry if another job prunes the empty parents concurrently."""
        self._refuse_links(os.path.dirname(path))
        full_path = f"{self.url}/{path}"
        for tries in range(_CREATE_TRIES):
            with contextlib.suppress(FileNotFoundError):
                return create(full_path)
            # A job may create thousands of directories, so the cache is suspected only after a second failure.
            if tries:
                refresh(full_path)
            with contextlib.suppress(FileNotFoundError):
                if not os.path.isdir(self.url):
                    self._disk.make_parents(self.url)
                make_output_directories(os.path.dirname(full_path))
        return create(full_path)

    def sync_names(self, paths: Iterable[str]) -> None:
        for directory in sorted({parent for path in paths for parent in _parents(path)}, reverse=True):
            # The job has ended, which the caller detects.
            with contextlib.suppress(FileNotFoundError):
                self._disk.sync_directory(f"{self.url}/{directory}")

    def files(self, directory: str) -> list[str]:
        refresh(f"{self.url}/{directory}")
        self._refuse_links(directory)
        tree = os.walk(f"{self.url}/{directory}", onerror=raise_unless_absent)
        return sorted(f"{root}/{name}".removeprefix(f"{self.url}/") for root, _, names in tree for name in names)

    def names(self, directory: str) -> list[str]:
        try:
            return self._disk.list(f"{self.url}/{directory}")
        except FileNotFoundError, NotADirectoryError:
            return []

    @refreshing_once()
    def delete(self, *paths: str) -> None:
        for directory, name in map(os.path.split, paths):
            with contextlib.suppress(FileNotFoundError), self._open_without_links(directory) as descriptor:
                os.unlink(name, dir_fd=descriptor)

    def prune(self, directory: str, prefix: str = "") -> None:
        refresh(f"{self.url}/{directory}")
        self._refuse_links(directory)
        subdirectories = [root for root, _, _ in os.walk(f"{self.url}/{directory}", topdown=False)]
        parents = list(_parents(directory))
        # Every job of an existing table needs this directory, and other hosts may have cached it.
        if STAGING in parents and set(self.names("")) - {ROOT}:
            parents = parents[: parents.index(STAGING)]

        for path in (*subdirectories, *(f"{self.url}/{parent}" for parent in parents)):
            with contextlib.suppress(OSError):
                # The user may have made the table's directory in order to protect it, which the next job would not.
                if path != f"{self.url}/" or read_protection(self.url).is_public:
                    os.rmdir(path)

    def _refuse_links(self, directory: str) -> None:
        for path in (directory, *_parents(directory)):
            if path and os.path.islink(f"{self.url}/{path}"):
                raise OSError(errno.ELOOP, f"{path} is a symbolic link, which may lead out of the table", self.url)

    @contextlib.contextmanager
    def _open_without_links(self, directory: str) -> Iterator[int]:
        """Open a directory one component at a time, so that nobody can swap in a symbolic link after the check."""
        refresh(f"{self.url}/{directory}")
        self._refuse_links(directory)
        with contextlib.ExitStack() as stack:
            descriptor = os.open(self.url, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            for name in filter(None, directory.split("/")):
                descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
                stack.callback(os.close, descriptor)
            yield descriptor


def _parents(path: str) -> Iterable[str]:
    """Yield the directories above a relative path, ending with ""."""
    while path:
        path = os.path.dirname(path)
        yield path


class _StoreDirectory:
    def __init__(self, url: str) -> None:
        self.url = url
        self._store, self._root = open_store(url)

    def exists(self, path: str) -> bool:
        return self._store.head(f"{self._root}/{path}") is not None

    def read(self, path: str) -> bytes:
        return self._store.read(f"{self._root}/{path}")[0]

    def put(self, path: str, data: bytes) -> None:
        self._store.put(f"{self._root}/{path}", data)

    def put_new(self, path: str, data: bytes) -> None:
        self._store.create(f"{self._root}/{path}", data)

    def claim(self, path: str) -> bool:
        data = os.urandom(16).hex().encode()
        return create_or_read(self._store, f"{self._root}/{path}", data)[0] == data

    def open_new(self, path: str) -> WritableFile:
        return ManifestStore(self._store).stage(f"{self._root}/{path}", f"{self._root}/{path}", {})

    def sync_names(self, paths: Iterable[str]) -> None:
        pass

    def files(self, directory: str) -> list[str]:
        prefix = f"{self._root}/{directory}".rstrip("/")
        return [path.removeprefix(f"{self._root}/") for path in self._store.list_files(prefix)]

    def names(self, directory: str) -> list[str]:
        relative = (path.removeprefix(f"{directory}/") for path in self.files(directory))
        return sorted({path.partition("/")[0] for path in relative})

    def delete(self, *paths: str) -> None:
        self._store.delete_many([f"{self._root}/{path}" for path in paths])

    def prune(self, directory: str, prefix: str = "") -> None:
        uploads = self._store.uploads(f"{self._root}/{directory}")
        uploads = [upload for upload in uploads if upload.target.startswith(f"{self._root}/{prefix}")]
        concurrently(self.url, *(partial(self._store.withdraw, upload) for upload in uploads))
