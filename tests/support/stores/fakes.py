"""An in-memory object store that passes the same tests as real ones, and variants with real-world defects."""

import errno
import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Any

from jobrunner.data.storage.object_store import Kind, ObjectSink, ObjectStatus, StagedObject
from jobrunner.support.system.portability.selection import REMOTE_IO_ERROR

Gate = Callable[[str, str], None]


class FakeStore:
    """Objects, pending uploads and moves. `gate` is called before each request, and `after` once it took effect.

    Uploads are outranked by later deletes and writes, as `amazon.py` describes.
    """

    sends_conditional_create = True
    endpoint = ""

    def __init__(self, kind: Kind = "multipart") -> None:
        self.kind = kind
        self.can_withdraw = kind != "manifest"
        self.objects: dict[str, tuple[bytes, str, dict[str, str]]] = {}
        self.pending: dict[str, tuple[str, dict[str, str], bytes]] = {}
        self.gate: Gate = lambda request, path: None
        self.after: Gate = lambda request, path: None
        self._versions = itertools.count(1000)
        self._changed_at: dict[str, int] = {}  # When the request that last changed each path began.
        self._lock = threading.RLock()  # Requests come from several threads, and each takes effect at once.

    def _write(self, path: str, data: bytes, metadata: dict[str, str] | None = None) -> None:
        self._changed_at[path] = next(self._versions)
        self.objects[path] = (data, str(next(self._versions)), metadata or {})

    def _remove(self, path: str) -> None:
        self._changed_at[path] = next(self._versions)
        self.objects.pop(path, None)

    def _complete(self, upload: str, *, if_absent: bool) -> None:
        target, metadata, data = self.pending[upload]
        begun_at = int(upload.removeprefix("upload-"))
        is_outranked = self._changed_at.get(target, 0) > begun_at
        if is_outranked and if_absent:
            raise OSError(REMOTE_IO_ERROR, "409 ConditionalRequestConflict", target)
        del self.pending[upload]
        if not is_outranked:
            self._write(target, data, metadata)
            self._changed_at[target] = begun_at

    def _do(self, request: str, path: str, action: Callable[[], Any]) -> Any:
        self.gate(request, path)
        with self._lock:
            result = action()
        self.after(request, path)
        return result

    def read(self, path: str) -> tuple[bytes, str]:
        def action() -> tuple[bytes, str]:
            if path not in self.objects:
                raise FileNotFoundError(errno.ENOENT, "no such object", path)
            return self.objects[path][:2]

        return self._do("read", path, action)  # type: ignore[no-any-return]

    def head(self, path: str) -> ObjectStatus | None:
        def action() -> ObjectStatus | None:
            found = self.objects.get(path)
            return ObjectStatus(len(found[0]), found[1], found[2]) if found else None

        return self._do("head", path, action)  # type: ignore[no-any-return]

    def put(self, path: str, data: bytes) -> None:
        self._do("put", path, lambda: self._write(path, data))

    def create(self, path: str, data: bytes) -> bool:
        def action() -> bool:
            if path in self.objects:
                return False
            self._write(path, data)
            return True

        return self._do("create", path, action)  # type: ignore[no-any-return]

    def replace(self, path: str, data: bytes, version: str) -> bool:
        def action() -> bool:
            if path not in self.objects or self.objects[path][1] != version:
                return False
            self._write(path, data)
            return True

        return self._do("replace", path, action)  # type: ignore[no-any-return]

    def delete(self, path: str) -> None:
        self._do("delete", path, lambda: self._remove(path))

    def delete_many(self, paths: Sequence[str]) -> None:
        # A bulk delete is neither atomic nor ordered.
        for path in reversed(paths):
            self.delete(path)

    def delete_version(self, path: str, version: str) -> bool:
        def action() -> bool:
            if path not in self.objects or self.objects[path][1] != version:
                return False
            self._remove(path)
            return True

        return self._do("delete_version", path, action)  # type: ignore[no-any-return]

    def list_files(self, prefix: str) -> list[str]:
        return self._do("paths", prefix, lambda: sorted(p for p in list(self.objects) if p.startswith(f"{prefix}/")))  # type: ignore[no-any-return]

    def list_sizes(self, prefix: str) -> dict[str, int]:
        return {path: len(found[0]) for path in self.list_files(prefix) if (found := self.objects.get(path))}

    def uploads(self, prefix: str) -> list[StagedObject]:
        return [StagedObject(t, u) for u, (t, _, _) in self.pending.items() if t.startswith(f"{prefix}/")]

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        def action() -> str:
            if self.kind != "multipart":
                if source not in self.objects:
                    self._write(source, b"", metadata)
                return source
            upload = f"upload-{next(self._versions)}"
            self.pending[upload] = (target, metadata, b"")
            return upload

        return self._do("reserve", target, action)  # type: ignore[no-any-return]

    def fill(self, target: str, reserved: str, data: bytes) -> StagedObject:
        def action() -> StagedObject:
            if self.kind == "multipart":
                if reserved not in self.pending:
                    raise FileNotFoundError(errno.ENOENT, "no such upload", target)
                self.pending[reserved] = (*self.pending[reserved][:2], data)
            elif reserved not in self.objects:
                raise FileNotFoundError(errno.ENOENT, "no such object", reserved)
            else:
                self._write(reserved, data, self.objects[reserved][2])
            return StagedObject(target, reserved)

        return self._do("fill", target, action)  # type: ignore[no-any-return]

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink:
        return FakeSink(self, StagedObject(target, self.reserve(target, source, metadata)))

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        def action() -> bool:
            here = self.pending if self.kind == "multipart" else self.objects
            if staged.source not in here:
                raise FileNotFoundError(errno.ENOENT, "its source has gone", staged.target)
            if if_absent and staged.target in self.objects:
                return False
            if self.kind == "multipart":
                assert self.pending[staged.source][0] == staged.target
                self._complete(staged.source, if_absent=if_absent)
            elif self.kind == "move":
                data, _, metadata = self.objects.pop(staged.source)
                self._write(staged.target, data, metadata)
            return True

        return self._do("release", staged.target, action)  # type: ignore[no-any-return]

    def withdraw(self, staged: StagedObject) -> None:
        here: dict[str, Any] = self.pending if self.kind == "multipart" else self.objects
        self._do("withdraw", staged.target, lambda: here.pop(staged.source, None))


class FakeSink:
    def __init__(self, store: FakeStore, staged: StagedObject) -> None:
        self.staged = staged
        self._store = store
        self._data = b""

    def write(self, data: memoryview) -> None:
        self._data += bytes(data)

    def sync(self) -> None:
        self._store.fill(self.staged.target, self.staged.source, self._data)

    def close(self) -> None:
        self._data = b""


class WithoutConditions(FakeStore):
    """A server that ignores conditional headers, as most did before 2024."""

    def create(self, path: str, data: bytes) -> bool:
        self.put(path, data)
        return True

    def replace(self, path: str, data: bytes, version: str) -> bool:
        self.put(path, data)
        return True

    def delete_version(self, path: str, version: str) -> bool:
        self.delete(path)
        return True

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        return super().release(staged)


class WeakAborts(FakeStore):
    """A store whose aborted uploads can still be completed, as has been observed on S3 itself."""

    def withdraw(self, staged: StagedObject) -> None:
        self.gate("withdraw", staged.target)


class LostResponses(FakeStore):
    """A store where every write takes effect but every other response times out, causing a retry."""

    def __init__(self, kind: Kind = "multipart") -> None:
        super().__init__(kind)
        self._writes = itertools.count()

    def _do(self, request: str, path: str, action: Callable[[], Any]) -> Any:
        result = super()._do(request, path, action)
        if request in ("create", "replace", "release", "delete_version", "put") and next(self._writes) % 2:
            return super()._do(request, path, action)
        return result


class RepeatedRequests(FakeStore):
    """A store behind a gateway that sends every request twice, and passes on the second response."""

    def _do(self, request: str, path: str, action: Callable[[], Any]) -> Any:
        def twice() -> Any:
            action()
            return action()

        # That would leak an upload.
        return super()._do(request, path, action if request == "reserve" else twice)


class StaleListings(FakeStore):
    """A store whose listings are frozen at the first listing of each prefix."""

    def __init__(self, kind: Kind = "multipart") -> None:
        super().__init__(kind)
        self._listed: dict[str, list[str]] = {}

    def list_files(self, prefix: str) -> list[str]:
        now = super().list_files(prefix)
        shown = self._listed.get(prefix, [])
        self._listed[prefix] = now
        return shown
