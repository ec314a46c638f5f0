"""An in-memory disk for commits that can lose power between any two operations.

Processes see every change immediately. A directory change becomes durable after `sync_directory` on a directory that it
touched, together with all earlier changes in the same directories. A file's data becomes durable after its sink's
`sync`. On power loss, everything else is either lost or survives at random.
"""

import errno
import os
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from jobrunner.commit.directory.disk import WritableFile, make_parents, write_and_close


class PowerCut(BaseException):
    """A power failure: this and all later operations fail until `restart`."""


@dataclass(eq=False)
class Node:
    """A file or directory. `durable` survives a power failure; `seen` is visible to processes."""

    is_directory: bool = True
    seen: dict[str, "Node"] = field(default_factory=dict)
    durable: dict[str, "Node"] = field(default_factory=dict)
    data: bytes = b""
    durable_data: bytes = b""


@dataclass(eq=False)
class Change:
    """Directory entries that change atomically."""

    names: list[tuple[Node, str, Node | None]]

    def touches(self, directories: set[Node]) -> bool:
        return any(directory in directories for directory, _, _ in self.names)

    @property
    def directories(self) -> set[Node]:
        return {directory for directory, _, _ in self.names}


def put(names: dict[str, Node], name: str, node: Node | None) -> None:
    if node is None:
        names.pop(name, None)
    else:
        names[name] = node


class CommitDisk:
    """An implementation of jobrunner.commit.directory.disk.Disk. Power fails after `operations_left`, unless None."""

    must_verify = False

    def __init__(self, rng: Random | None = None) -> None:
        """Without `rng`, a power failure loses everything that is not durable."""
        self.operations_left: int | None = None
        self._rng = rng
        self.root = Node()
        self._pending: list[Change] = []

    def restart(self) -> None:
        """Restart the machine after a power failure."""
        # Later changes to these directories are lost too.
        lost: set[Node] = set()
        for change in self._pending:
            if self._rng is None or self._rng.random() < 0.5 or change.touches(lost):
                lost |= change.directories
            else:
                self._make_durable(change)
        self._pending.clear()
        self.operations_left = None
        self._forget(self.root)

    def _forget(self, node: Node) -> None:
        node.seen, node.data = dict(node.durable), node.durable_data
        for below in node.seen.values():
            self._forget(below)

    def _make_durable(self, change: Change) -> None:
        for directory, name, node in change.names:
            put(directory.durable, name, node)

    def _change(self, *names: tuple[Node, str, Node | None]) -> None:
        for directory, name, node in names:
            put(directory.seen, name, node)
        self._pending.append(Change(list(names)))

    def _count(self) -> None:
        if self.operations_left is not None:
            if self.operations_left == 0:
                raise PowerCut
            self.operations_left -= 1

    def _find(self, path: str) -> Node | None:
        node: Node | None = self.root
        for name in path.strip("/").split("/") if path != "/" else ():
            if node is None:
                return None
            if not node.is_directory:
                raise _error(errno.ENOTDIR, path)
            node = node.seen.get(name)
        return node

    def _get(self, path: str) -> Node:
        node = self._find(path)
        if node is None:
            raise _error(errno.ENOENT, path)
        return node

    def mkdir(self, path: str) -> None:
        self._count()
        parent, name = os.path.split(path)
        directory = self._get(parent)
        if name in directory.seen:
            raise _error(errno.EEXIST, path)
        self._change((directory, name, Node()))

    claim = mkdir

    def protection(self, path: str) -> None:
        return None

    def make_parents(self, path: str) -> None:
        make_parents(self, path, self.list)

    def rename(self, source: str, target: str) -> None:
        self._count()
        moved, old, new = self._get(source), self._get(os.path.dirname(source)), self._get(os.path.dirname(target))
        there = self._find(target)
        if there is not None and moved.is_directory != there.is_directory:
            raise _error(errno.ENOTDIR if moved.is_directory else errno.EISDIR, target)
        if there is not None and there.seen:
            raise _error(errno.ENOTEMPTY, target)
        self._change((old, os.path.basename(source), None), (new, os.path.basename(target), moved))

    rename_idempotently = rename

    def write_new(self, path: str, data: bytes) -> None:
        write_and_close(self.open_new(path), data)

    def open_new(self, path: str) -> WritableFile:
        self._count()
        parent, name = os.path.split(path)
        directory = self._get(parent)
        if name in directory.seen:
            raise _error(errno.EEXIST, path)
        file = Node(is_directory=False)
        self._change((directory, name, file))
        return Sink(file, self._count)

    def read(self, path: str) -> bytes:
        node = self._get(path)
        if node.is_directory:
            raise _error(errno.EISDIR, path)
        return node.data

    def list(self, path: str) -> "list[str]":
        node = self._get(path)
        if not node.is_directory:
            raise _error(errno.ENOTDIR, path)
        return sorted(node.seen)

    def stat(self, path: str) -> os.stat_result | None:
        node = self._find(path)
        if node is None:
            return None
        kind = stat.S_IFDIR if node.is_directory else stat.S_IFREG
        return os.stat_result((kind, id(node), 0, 1, 0, 0, len(node.data), 0, 0, 0))

    def sync_directory(self, path: str) -> None:
        self._count()
        directories, later = {self._get(path)}, []
        for change in reversed(self._pending):
            if change.touches(directories):
                directories |= change.directories
            else:
                later.append(change)
        kept = set(later)
        for change in self._pending:
            if change not in kept:
                self._make_durable(change)
        self._pending = [change for change in self._pending if change in kept]

    def rmdir(self, path: str) -> None:
        if self.list(path):
            raise _error(errno.ENOTEMPTY, path)
        self.remove_tree(path)

    def remove_tree(self, path: str) -> None:
        node = self._find(path)
        if node is None:
            return
        for name in list(node.seen):
            self.remove_tree(f"{path}/{name}")
        self._count()
        self._change((self._get(os.path.dirname(path)), os.path.basename(path), None))


class Sink:
    def __init__(self, file: Node, count: Callable[[], None]) -> None:
        self._file, self._count = file, count

    def write(self, data: memoryview) -> None:
        self._count()
        self._file.data += bytes(data)

    def sync(self) -> None:
        self._count()
        self._file.durable_data = self._file.data

    def close(self) -> None:
        pass


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
