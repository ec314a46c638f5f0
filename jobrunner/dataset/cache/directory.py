"""A directory of a cache, on a file system or in an object store. Its files appear whole, or not at all."""

import os
from contextlib import suppress
from pathlib import Path

from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.client_cache import refresh
from jobrunner.data.storage.filesystem import raise_unless_absent
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.data.storage.permissions import make_output_directories, write_output_file
from jobrunner.data.storage.urls import is_local, local_path, scheme_of, shown_url
from jobrunner.support.errors import SpecError

# Elsewhere, a killed writer could leave half a file under its final name.
SCHEMES = ("file", "s3", "gs", "abfs", "memory")


class Directory:
    """The files below a URL, which need not exist. Names are relative paths. Thread-safe. Methods raise OSError."""

    def __init__(self, url: str) -> None:
        """Raises SpecError if the URL's store cannot hold a cache."""
        if scheme_of(url) not in SCHEMES:
            raise SpecError(f"cache: {shown_url(url)} must be a directory, or be on S3, GCS or Azure")
        self.url = url
        self._store: ObjectStore | None = None
        if is_local(url):
            self._path = local_path(url)
        else:
            self._store, self._path = open_store(url)

    def sizes(self) -> dict[str, int]:
        """Return the size of each file at any depth. One that is created or deleted meanwhile may be left out."""
        if self._store is not None:
            listed = self._store.list_sizes(self._path)
            return {path.removeprefix(f"{self._path}/"): size for path, size in listed.items()}

        # A network file system would otherwise hide the files of other hosts.
        refresh(self._path)
        sizes = {}
        for parent, _, names in os.walk(self._path, onerror=raise_unless_absent):
            for name in names:
                path = f"{parent}/{name}"
                with suppress(FileNotFoundError):
                    sizes[path.removeprefix(f"{self._path}/")] = os.stat(path).st_size
        return sizes

    def read(self, name: str) -> bytes:
        path = f"{self._path}/{name}"
        if self._store is None:
            return Path(path).read_bytes()
        data, _ = self._store.read(path)
        return data

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file durably. New directories let a group write if their parent does."""
        path = f"{self._path}/{name}"
        if self._store is None:
            make_output_directories(os.path.dirname(path))
            write_output_file(path, data)
        else:
            self._store.put(path, data)

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        path = f"{self._path}/{name}"
        if self._store is None:
            Path(path).unlink(missing_ok=True)
        else:
            self._store.delete(path)
