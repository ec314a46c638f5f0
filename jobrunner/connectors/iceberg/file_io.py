"""pyiceberg's access to metadata files, through jobrunner's storage layer.

Metadata and data files then use the same credentials. Local files are also synced, which pyiceberg's own
implementations omit: after a power failure, the catalog could point to a file that was lost.

pyiceberg is not allowed to delete files. After a conflict, it assumes that the commit failed and deletes its manifests,
but a successful request also conflicts if a gateway resends it (findings/iceberg_repeated_commits.sh).
"""

import contextlib
import io
import os
import re

from pyiceberg.io import FileIO, InputFile, OutputFile

from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.filesystem import exists, open_input, stat_input
from jobrunner.data.storage.permissions import make_output_directories, write_output_file
from jobrunner.data.storage.urls import is_local
from jobrunner.support.system.files import RealFileSystem


def url_of(location: str) -> str:
    """Return the URL for one of Iceberg's locations, in which a percent sign is literal."""
    return re.sub("^file:(//)?", "", location)


def delete_file(url: str) -> None:
    if is_local(url):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(url)
    else:
        store, path = open_store(url)
        store.delete(path)


class StorageFileIO(FileIO):
    def new_input(self, location: str) -> InputFile:
        return _StorageFile(location)

    def new_output(self, location: str) -> OutputFile:
        return _StorageFile(location)

    def delete(self, location: str | InputFile | OutputFile) -> None:
        """Keep the file. See the module's docstring."""


class _StorageFile(InputFile, OutputFile):
    def __len__(self) -> int:
        return stat_input(url_of(self.location)).bytes

    def exists(self) -> bool:
        return exists(url_of(self.location))

    def open(self, seekable: bool = True) -> io.BytesIO:
        with open_input(url_of(self.location)) as file:
            return io.BytesIO(file.read())

    def create(self, overwrite: bool = False) -> io.BytesIO:
        if not overwrite and self.exists():
            raise FileExistsError(self.location)
        return _MetadataBuffer(url_of(self.location))

    def to_input_file(self) -> InputFile:
        return self


class _MetadataBuffer(io.BytesIO):
    """A stream that stores its content when it is closed."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url

    def close(self) -> None:
        if self.closed:
            return
        data = self.getvalue()
        super().close()
        if is_local(self._url):
            directory = os.path.dirname(self._url)
            make_output_directories(directory)
            RealFileSystem(waits=False).sync_dir(os.path.dirname(directory))  # Makes a new directory durable.
            write_output_file(self._url, data)
        else:
            store, path = open_store(self._url)
            store.put(path, data)
