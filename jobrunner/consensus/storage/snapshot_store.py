"""Snapshot files in a member's directory.

    DIR/0000000000001234.snapshot    state as of that index; format in core/snapshot.py

Snapshots are written atomically. A crash before the rename leaves a `.tmp` file, which is removed at the next start. A
crash before older snapshots are deleted leaves several, and the latest wins. The log is compacted only after the rename
is durable.
"""

import contextlib
import logging
import os

from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.snapshot import Snapshot, decode_snapshot, encode_head
from jobrunner.support.errors import CorruptData
from jobrunner.support.system.files import FileHandle, FileSystem, write_atomically

logger = logging.getLogger(__name__)

SUFFIX = ".snapshot"
# Smaller snapshots are reread on demand, so they use no memory while the log is loading.
CACHED_BYTES_MIN = 8_388_608


class StoredSnapshot:
    """A durable snapshot. Its file stays open, so a transfer can finish even after a newer snapshot replaces it."""

    def __init__(
        self, index: int, term: int, membership: Membership, file: FileHandle, data: bytes | bytearray | None = None
    ) -> None:
        """Wrap an open snapshot file. `data` caches the state machine's bytes until the first call to `data()`."""
        self.index = index
        self.term = term
        self.membership = membership
        self.size = file.size()
        self._file = file
        self._data = data

    def read(self, offset: int, length: int) -> bytes:
        return self._file.read(offset, length)

    def data(self, path: str = "the snapshot") -> bytes:
        """Return the state machine's bytes. Raises CorruptData."""
        data = self._data
        self._data = None
        if data is not None:
            return bytes(data)
        return bytes(decode_snapshot(self.read(0, self.size), path).data)

    def __del__(self) -> None:
        with contextlib.suppress(OSError):
            self._file.close()


def write_snapshot(files: FileSystem, directory: str, snapshot: Snapshot) -> StoredSnapshot:
    """Make `snapshot` durable, then remove older ones."""
    path = _path(directory, snapshot.index)
    write_atomically(path, encode_head(snapshot), snapshot.data, files=files)
    for index in list_snapshots(files, directory):
        if index < snapshot.index:
            files.unlink(_path(directory, index))
    files.sync_dir(directory)
    return StoredSnapshot(snapshot.index, snapshot.term, snapshot.membership, files.open(path))


def newest_snapshot(files: FileSystem, directory: str) -> StoredSnapshot | None:
    """Sync and return the latest intact snapshot, or None if there are no snapshots.

    Raises LogTooNew, or CorruptData if all snapshots are corrupt.
    """
    failure: CorruptData | None = None
    for index in reversed(list_snapshots(files, directory)):
        path = _path(directory, index)
        file = files.open(path)
        try:
            snapshot = decode_snapshot(file.read(0, file.size()), path)
        except CorruptData as error:
            logger.error("%s; looking for an older one", error)
            failure = failure or error
            file.close()
            continue

        file.sync()
        cached_data = None
        if file.size() >= CACHED_BYTES_MIN:
            cached_data = snapshot.data
        return StoredSnapshot(
            index=snapshot.index, term=snapshot.term, membership=snapshot.membership, file=file, data=cached_data
        )

    if failure is not None:
        raise failure
    return None


def list_snapshots(files: FileSystem, directory: str) -> list[int]:
    names = [name.removesuffix(SUFFIX) for name in files.list(directory) if name.endswith(SUFFIX)]
    return sorted(int(name) for name in names if name.isdigit())


def _path(directory: str, index: int) -> str:
    return os.path.join(directory, f"{index:016d}{SUFFIX}")
