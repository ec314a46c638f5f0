"""An in-memory disk that simulates lost unsynced writes, torn writes, I/O errors and bit flips.

Every file and directory has two states: what a running process sees, and what is durable. `sync` makes a file's data
durable, and `sync_dir` a directory's entries. `crash` decides everything in between at random: each pending entry and
each pending write may have become durable, partially and in any order.

A failed `sync` marks the dirty data as clean, as Linux does (Rebello et al., Can Applications Recover from fsync
Failures?, ATC 2020): processes can still read it and later syncs succeed, but it never reaches the disk.
"""

import errno
import os
from dataclasses import dataclass, field
from random import Random

SECTOR = 512


class PowerCut(Exception):
    """A power failure: this and all later operations fail until `crash`."""


@dataclass
class Inode:
    """A file. `pending` is visible to processes, `durable` survives a crash, and `dirty` lists the unwritten ranges."""

    pending: bytearray = field(default_factory=bytearray)
    durable: bytes = b""
    dirty: list[tuple[int, int]] = field(default_factory=list)  # (start, end)

    def write(self, offset: int, data: bytes) -> None:
        self.pending[offset : offset + len(data)] = data
        self.dirty.append((offset, offset + len(data)))

    def truncate(self, length: int) -> None:
        del self.pending[length:]
        self.dirty = [(start, min(end, length)) for start, end in self.dirty if start < length]

    def written(self) -> bytes:
        """Return the durable contents after all dirty ranges are written."""
        disk = bytearray(self.durable[: len(self.pending)])
        for start, end in self.dirty:
            disk += bytes(max(end - len(disk), 0))  # A hole left by a failed sync.
            disk[start:end] = self.pending[start:end]
        return bytes(disk)


@dataclass
class FaultyDisk:
    """One machine's disk, which outlives the processes that use it through `FaultyFiles`."""

    rng: Random
    names: dict[str, Inode] = field(default_factory=dict)  # As seen by processes.
    durable_names: dict[str, Inode] = field(default_factory=dict)
    directories: set[str] = field(default_factory=set)
    locked: set[str] = field(default_factory=set)
    bytes_free: int | None = None  # None: no limit.
    fail_syncs: bool = False
    operations_left: int | None = None  # Operations until power fails; None: never.
    lose_all: bool = False  # A crash loses all pending data: the worst case for premature acknowledgments.

    def count(self) -> None:
        """Count one mutating operation."""
        if self.operations_left is not None:
            if self.operations_left == 0:
                raise PowerCut
            self.operations_left -= 1

    def crash(self) -> None:
        """Simulate a power failure: keep or discard each pending change, and drop all locks."""
        for inode in {id(inode): inode for inode in [*self.names.values(), *self.durable_names.values()]}.values():
            inode.durable = self._survivor(inode)
            inode.pending, inode.dirty = bytearray(inode.durable), []
        names = dict(self.durable_names)
        for name in sorted(self.names.keys() | self.durable_names.keys()):
            if self.names.get(name) is not self.durable_names.get(name) and self._keeps():
                if name in self.names:
                    names[name] = self.names[name]
                else:
                    del names[name]
        self.names, self.durable_names = dict(names), names
        self.locked.clear()

    def kill(self) -> None:
        """Kill only the process. Its writes stay visible but do not become durable."""
        self.locked.clear()

    def flip_bit(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip a bit in stored data."""
        inode = self.names[path]
        inode.pending[offset] ^= 1 << bit
        damaged = bytearray(inode.durable)
        if offset < len(damaged):
            damaged[offset] ^= 1 << bit
        inode.durable = bytes(damaged)

    def _keeps(self) -> bool:
        return not self.lose_all and self.rng.random() < 0.5

    def _survivor(self, inode: Inode) -> bytes:
        """Return the contents of a file with unsynced writes after a crash."""
        pending, durable = inode.written(), inode.durable
        if pending == durable or self.lose_all:
            return durable
        if len(pending) < len(durable):  # An unsynced truncation.
            return pending if self.rng.random() < 0.5 else durable

        fate = self.rng.random()
        if fate < 0.2:
            return durable
        if fate < 0.4:
            return pending
        if fate < 0.6 and len(pending) > len(durable):
            return pending[: self.rng.randint(len(durable), len(pending.rstrip(b"\0")) + SECTOR)]

        # The size is updated, but some sectors are stale or holes.
        torn = bytearray(pending)
        before = durable.ljust(len(torn), b"\0")
        starts = range(0, len(torn), SECTOR)
        changed = [start for start in starts if torn[start : start + SECTOR] != before[start : start + SECTOR]]
        if changed:
            for start in self.rng.sample(changed, self.rng.randint(1, max(len(changed) - 1, 1))):
                torn[start : start + SECTOR] = before[start : start + SECTOR]
        return bytes(torn)


class FaultyFile:
    def __init__(self, disk: FaultyDisk, inode: Inode, path: str, *, is_lock: bool = False) -> None:
        self._disk, self._inode, self._path, self._is_lock = disk, inode, path, is_lock

    def append(self, data: bytes) -> None:
        self.write(self.size(), data)

    def write(self, offset: int, data: bytes) -> None:
        disk = self._disk
        disk.count()
        assert offset <= self.size(), (offset, self.size())
        growth = max(offset + len(data) - self.size(), 0)
        if disk.bytes_free is not None and disk.bytes_free < growth:
            self._inode.write(offset, data[: len(data) - growth + disk.bytes_free])
            disk.bytes_free = 0
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._path)
        if disk.bytes_free is not None:
            disk.bytes_free -= growth
        self._inode.write(offset, data)

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._inode.pending[offset : offset + length])

    def size(self) -> int:
        return len(self._inode.pending)

    def truncate(self, length: int) -> None:
        self._inode.truncate(length)

    def sync(self) -> None:
        self._disk.count()
        if not self._disk.fail_syncs:
            self._inode.durable = self._inode.written()
        self._inode.dirty.clear()
        if self._disk.fail_syncs:
            raise OSError(errno.EIO, os.strerror(errno.EIO), self._path)

    def close(self) -> None:
        if self._is_lock:
            self._disk.locked.discard(self._path)


class FaultyFiles:
    """The store's `Files` on a `FaultyDisk`."""

    def __init__(self, disk: FaultyDisk) -> None:
        self._disk = disk

    def make_dir(self, directory: str) -> None:
        self._disk.directories.add(directory)

    def lock(self, path: str) -> FaultyFile:
        if path in self._disk.locked:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN), path)
        self._disk.locked.add(path)
        return FaultyFile(self._disk, self._disk.names.setdefault(path, Inode()), path, is_lock=True)

    def list(self, directory: str) -> list[str]:
        return sorted(os.path.basename(path) for path in self._disk.names if os.path.dirname(path) == directory)

    def create(self, path: str) -> FaultyFile:
        self._disk.count()
        inode = self._disk.names.get(path)
        if inode is None:
            inode = self._disk.names[path] = Inode()
        inode.truncate(0)
        return FaultyFile(self._disk, inode, path)

    def open(self, path: str) -> FaultyFile:
        if path not in self._disk.names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return FaultyFile(self._disk, self._disk.names[path], path)

    def rename(self, old: str, new: str) -> None:
        self._disk.count()
        self._disk.names[new] = self._disk.names.pop(old)

    def unlink(self, path: str) -> None:
        self._disk.count()
        del self._disk.names[path]

    def sync_dir(self, directory: str) -> None:
        self._disk.count()
        if self._disk.fail_syncs:
            raise OSError(errno.EIO, os.strerror(errno.EIO), directory)
        disk = self._disk
        for path in [path for path in disk.durable_names if os.path.dirname(path) == directory]:
            del disk.durable_names[path]
        disk.durable_names.update(
            {path: inode for path, inode in disk.names.items() if os.path.dirname(path) == directory}
        )
