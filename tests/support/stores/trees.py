"""An in-memory tree with HDFS rename semantics, and variants with unreliable renames."""

import errno
import io
import posixpath
from collections.abc import Callable

from jobrunner.data.storage.hdfs import FileStatus

Gate = Callable[[str, str], None]


class FakeTree:
    """An in-memory tree. `gate` is called before each request.

    With `moves_inside`, renaming onto an existing directory moves the source into it, like HDFS's FileSystem.rename.
    Otherwise the rename fails, as with Rename.NONE.
    """

    def __init__(self, *, moves_inside: bool = False) -> None:
        self.moves_inside = moves_inside
        self.entries: dict[str, bytes | None] = {"": None}
        self.gate: Gate = lambda request, path: None

    def info(self, path: str) -> FileStatus | None:
        self.gate("info", path)
        if path.rstrip("/") not in self.entries:
            return None
        data = self.entries[path.rstrip("/")]
        return FileStatus(len(data or b""), data is None)

    def protection(self, path: str) -> None:
        return None

    def names(self, path: str) -> list[str]:
        if path not in self.entries:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        if self.entries[path] is not None:
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        return sorted(posixpath.basename(name) for name in self.entries if name and posixpath.dirname(name) == path)

    def list(self, path: str) -> list[str]:
        self.gate("list", path)
        return self.names(path)

    def read(self, path: str) -> bytes:
        self.gate("read", path)
        data = self.entries.get(path)
        if data is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return data

    def write(self, path: str) -> io.BytesIO:
        self.gate("write", path)
        tree = self

        class File(io.BytesIO):
            def close(self) -> None:
                if not self.closed:
                    tree.entries[path] = self.getvalue()
                super().close()

        self._make(posixpath.dirname(path))
        return File()

    def make(self, path: str) -> None:
        self.gate("make", path)
        self._make(path)

    def _make(self, path: str) -> None:
        while path.rstrip("/") and path not in self.entries:
            self.entries[path] = None
            path = posixpath.dirname(path)

    def rename(self, source: str, target: str) -> None:
        self.gate("rename", f"{source} {target}")
        self.do_rename(source, target)

    def do_rename(self, source: str, target: str) -> None:
        if source not in self.entries or posixpath.dirname(target).rstrip("/") not in self.entries:
            raise OSError(errno.EREMOTEIO, "rename returned false", source)
        if target in self.entries:
            inside = f"{target}/{posixpath.basename(source)}"
            if not self.moves_inside or self.entries[target] is not None or inside in self.entries:
                raise OSError(errno.EREMOTEIO, "rename returned false", target)
            target = inside
        for name in [name for name in self.entries if name == source or name.startswith(f"{source}/")]:
            self.entries[target + name.removeprefix(source)] = self.entries.pop(name)

    def delete(self, path: str) -> None:
        self.gate("delete", path)
        for name in [name for name in self.entries if name == path or name.startswith(f"{path}/")]:
            del self.entries[name]

    def delete_empty(self, path: str) -> None:
        self.gate("delete_empty", path)
        if self.names(path):
            raise OSError(errno.EREMOTEIO, "is not empty", path)
        del self.entries[path]


class MovesInside(FakeTree):
    """A tree that behaves like HttpFS."""

    def __init__(self) -> None:
        super().__init__(moves_inside=True)


class FalseSuccess(FakeTree):
    """A tree where every other rename does nothing but reports success, like a library that ignores `false`."""

    _count = 0

    def do_rename(self, source: str, target: str) -> None:
        self._count += 1
        if self._count % 2:
            try:
                super().do_rename(source, target)
            except OSError:
                pass


class LostRenameResponses(FakeTree):
    """A tree where every rename succeeds but its response is lost."""

    def do_rename(self, source: str, target: str) -> None:
        super().do_rename(source, target)
        raise OSError(errno.ETIMEDOUT, "no answer", source)


class Replaces(FakeTree):
    """A tree where a rename replaces a non-empty directory, which makes it unsafe for publishing."""

    def do_rename(self, source: str, target: str) -> None:
        for name in [name for name in self.entries if name == target or name.startswith(f"{target}/")]:
            del self.entries[name]
        super().do_rename(source, target)
