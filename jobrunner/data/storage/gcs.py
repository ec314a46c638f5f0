"""Google Cloud Storage via gcsfs: a staged file is an object at a temporary path, which `release` moves into place.

`moveTo` is a single atomic request within a bucket. It removes the source, so a delayed duplicate finds nothing to
move. gcsfs's `mv` is not used, because it sends no precondition and may copy and delete instead. An object's version is
its generation, which changes with every write.
"""

from __future__ import annotations

import errno
import json
import uuid
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from jobrunner.data.storage.object_store import (
    FsspecSink,
    GenericStore,
    Info,
    Kind,
    ObjectSink,
    ObjectStatus,
    StagedObject,
    check_decodable,
    to_os_error,
)
from jobrunner.data.storage.retries import send

if TYPE_CHECKING:
    from gcsfs import GCSFileSystem

_PRECONDITION_FAILED_STATUSES = frozenset({304, 412})
_UNSUPPORTED_STATUSES = frozenset({400, 405, 501})  # Emulators return these for unsupported requests.


def read_range(filesystem: GCSFileSystem, path: str, *, start: int, end: int) -> tuple[bytes, Info]:
    """Like gcsfs's `cat_file`, but also return the generation that the response names."""
    # Unless the request accepts gzip, GCS ignores the range of a gzip-encoded object and sends all of it decompressed.
    request_headers = {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "gzip"}
    headers, data = filesystem.call("GET", filesystem.url(path), headers=request_headers)
    check_decodable(headers.get("Content-Encoding"), path)
    if generation := headers.get("x-goog-generation"):
        return data, {"generation": generation}
    return data, {}


class GcsStore(GenericStore):
    kind: Kind = "move"
    can_withdraw = True  # A staged file can be cancelled (withdrawn), so that it is never released.

    def __init__(self, filesystem: GCSFileSystem) -> None:
        super().__init__(filesystem, "gs")
        self.sends_conditional_create = True  # `create` is a single conditional request.
        self.endpoint = filesystem.base.removesuffix("/storage/v1/")

    def call(self, method: str, url: str, *names: str, path: str, **arguments: Any) -> Any:
        """Send a JSON API request and translate its errors."""
        try:
            return send(f"gs://{path}", lambda: self.filesystem.call(method, url, *names, **arguments))
        except Exception as error:
            status = int(getattr(error, "code", 0) or 0)
            if isinstance(error, FileNotFoundError) or status == 404:
                raise FileNotFoundError(errno.ENOENT, "no such object", path) from error
            if isinstance(error, FileExistsError) or status in _PRECONDITION_FAILED_STATUSES:
                raise FileExistsError(errno.EEXIST, "precondition failed", path) from error
            if status in _UNSUPPORTED_STATUSES:
                raise OSError(errno.EINVAL, str(error), path) from error
            raise to_os_error(error, path) from error

    def head(self, path: str) -> ObjectStatus | None:
        bucket, key, _ = self.filesystem.split_path(path)
        try:
            info = self.call("GET", "b/{}/o/{}", bucket, key, path=path, json_out=True)
        except FileNotFoundError:
            return None
        return ObjectStatus(int(info["size"]), str(info["generation"]), info.get("metadata") or {})

    def put(self, path: str, data: bytes) -> None:
        self._upload(path, data)

    def create(self, path: str, data: bytes) -> bool:
        # Generation 0 means that the object must not exist.
        return self.replace(path, data, "0")

    def replace(self, path: str, data: bytes, version: str) -> bool:
        try:
            self._upload(path, data, ifGenerationMatch=version)
        except FileExistsError, FileNotFoundError:
            return False
        return True

    def delete_version(self, path: str, version: str) -> bool:
        bucket, key, _ = self.filesystem.split_path(path)
        try:
            self.call("DELETE", "b/{}/o/{}", bucket, key, path=path, ifGenerationMatch=version)
        except FileExistsError, FileNotFoundError:
            return False
        return True

    def delete(self, path: str) -> None:
        bucket, key, _ = self.filesystem.split_path(path)
        with suppress(FileNotFoundError):
            self.call("DELETE", "b/{}/o/{}", bucket, key, path=path)

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        """Create an empty placeholder. `fill` only replaces it, so deleting it prevents any later write."""
        self.create(source, b"")
        return source

    def fill(self, target: str, reserved: str, data: bytes) -> StagedObject:
        content, version = self.read(reserved)
        if content == data or self.replace(reserved, data, version):
            return StagedObject(target, reserved)

        # A concurrent or repeated request may have written the same data.
        content, _ = self.read(reserved)
        if content != data:
            raise FileNotFoundError(errno.ENOENT, "withdrawn", reserved)
        return StagedObject(target, reserved)

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink:
        return FsspecSink(self.filesystem, StagedObject(target, source), {"metadata": metadata})

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        bucket, key, _ = self.filesystem.split_path(staged.source)
        _, target, _ = self.filesystem.split_path(staged.target)
        condition = {"ifGenerationMatch": "0"} if if_absent else {}
        try:
            self.call("POST", "b/{}/o/{}/moveTo/o/{}", bucket, key, target, path=staged.source, **condition)
        except FileExistsError:
            return False
        return True

    def _upload(self, path: str, data: bytes, **condition: str) -> None:
        """Upload with a multipart request, because fake-gcs-server ignores preconditions on other upload types."""
        bucket, key, _ = self.filesystem.split_path(path)
        url = f"{self.endpoint}/upload/storage/v1/b/{quote(bucket, safe='')}/o"
        boundary = uuid.uuid4().hex
        name = json.dumps({"name": key})
        head = f"--{boundary}\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n{name}\r\n--{boundary}\r\n"
        body = f"{head}Content-Type: application/octet-stream\r\n\r\n".encode() + data + f"\r\n--{boundary}--".encode()
        headers = {"Content-Type": f"multipart/related; boundary={boundary}"}
        self.call("POST", url, path=path, uploadType="multipart", headers=headers, data=body, **condition)
