"""S3 through s3fs: a staged file is an incomplete multipart upload, and a release completes it.

Completing or aborting an upload consumes its id, so a late completion has no effect. However, a completion sent before
an abort may still succeed after the abort has returned. If s3fs retries a conditional request, the retry may fail with
412 although the first request succeeded, so callers must read the file to learn which writer won.

This module uses the session, credentials, retries and event loop of s3fs, but not its listings, `mv` or transactions.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

from jobrunner.data.storage.object_store import (
    UNKNOWN_REQUEST,
    Kind,
    ObjectSink,
    ObjectStatus,
    StagedObject,
    os_errors,
    to_os_error,
)
from jobrunner.support.system.portability import REMOTE_IO_ERROR

if TYPE_CHECKING:
    from s3fs import S3FileSystem

T = TypeVar("T")

_PART_BYTES = 8 << 20
_PARTS_IN_FLIGHT = 3  # Per file. Each part is held in memory.
_PARTS_PER_SIZE = 1_000  # The part size grows after this many parts, because an upload is limited to 10,000.
_ABSENT = frozenset({404})
_REFUSED = frozenset({409, 412})  # 409: a concurrent conditional request for the same path won.
# s3fs gives these the errno of an unsupported request, for which a weaker commit protocol would be chosen.
_DAMAGED_REQUEST = frozenset({"400", "BadDigest", "IncompleteBody", "InvalidToken", "TokenRefreshRequired"})


class S3Store:
    kind: Kind = "multipart"
    can_withdraw = True

    def __init__(self, filesystem: S3FileSystem) -> None:
        self._filesystem = filesystem
        self.honours_create = True  # Becomes False once the server rejects conditional requests as unsupported.

    def _request(self, method: str, **arguments: Any) -> Coroutine[Any, Any, Any]:
        """Call an S3 API method. This is the only use of s3fs's private API: its public `call_s3` always blocks."""
        return cast("Coroutine[Any, Any, Any]", self._filesystem._call_s3(method, **arguments))

    def start(self, method: str, path: str, **arguments: Any) -> Future[Any]:
        """Start a request for an object on the s3fs event loop and return its future."""
        bucket, key, _ = self._filesystem.split_path(path)
        call = self._request(method, Bucket=bucket, Key=key, **arguments)
        return asyncio.run_coroutine_threadsafe(call, self._filesystem.loop)

    def call(self, method: str, path: str, **arguments: Any) -> Any:
        try:
            return self.start(method, path, **arguments).result()
        except Exception as error:
            if status_of(error) in _ABSENT:
                raise FileNotFoundError(errno.ENOENT, "no such object or upload", path) from error
            if status_of(error) in _REFUSED:
                raise FileExistsError(errno.EEXIST, "precondition failed", path) from error
            if _response_of(error).get("Error", {}).get("Code") in _DAMAGED_REQUEST:
                raise OSError(REMOTE_IO_ERROR, str(error.__cause__), path) from error
            raise to_os_error(error, path) from error

    def read(self, path: str) -> tuple[bytes, str]:
        async def whole() -> tuple[bytes, str]:
            bucket, key, _ = self._filesystem.split_path(path)
            response = await self._request("get_object", Bucket=bucket, Key=key)
            async with response["Body"] as body:
                return await body.read(), response["ETag"]

        return self._run(whole(), path)

    def head(self, path: str) -> ObjectStatus | None:
        try:
            response = self.call("head_object", path)
        except FileNotFoundError:
            return None
        return ObjectStatus(response["ContentLength"], response["ETag"], response.get("Metadata") or {})

    def put(self, path: str, data: bytes) -> None:
        self.call("put_object", path, Body=data)

    def create(self, path: str, data: bytes) -> bool:
        def plain() -> bool:
            self.put(path, data)
            return True

        return self._if_absent(path, lambda: self._conditional("put_object", path, Body=data, IfNoneMatch="*"), plain)

    def replace(self, path: str, data: bytes, version: str) -> bool:
        return self._conditional("put_object", path, Body=data, IfMatch=version)

    def delete(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self.call("delete_object", path)

    def delete_version(self, path: str, version: str) -> bool:
        return self._conditional("delete_object", path, IfMatch=version)

    def list_files(self, prefix: str) -> list[str]:
        bucket, key, _ = self._filesystem.split_path(prefix)
        paths: list[str] = []
        more: dict[str, str] = {}
        while True:
            page = self._run(self._request("list_objects_v2", Bucket=bucket, Prefix=f"{key}/", **more), prefix)
            paths += [f"{bucket}/{item['Key']}" for item in page.get("Contents", ())]
            if not page.get("IsTruncated"):
                return sorted(paths)
            more = {"ContinuationToken": page["NextContinuationToken"]}

    def reserve(self, target: str, source: str, metadata: dict[str, str]) -> str:
        return cast(str, self.call("create_multipart_upload", target, Metadata=metadata)["UploadId"])

    def fill(self, target: str, reserved: str, data: bytes) -> StagedObject:
        part = self.call("upload_part", target, UploadId=reserved, PartNumber=1, Body=data)
        return StagedObject(target, reserved, [part["ETag"]])

    def stage(self, target: str, source: str, metadata: dict[str, str]) -> ObjectSink:
        return Upload(self, target, self.reserve(target, source, metadata))

    def release(self, staged: StagedObject, *, if_absent: bool = False) -> bool:
        parts = [{"PartNumber": number, "ETag": etag} for number, etag in enumerate(staged.pieces, 1)]

        def complete(**condition: str) -> bool:
            arguments = {"UploadId": staged.source, "MultipartUpload": {"Parts": parts}, **condition}
            try:
                self.call("complete_multipart_upload", staged.target, **arguments)
            except FileExistsError:
                return False
            return True

        if if_absent:
            return self._if_absent(staged.target, lambda: complete(IfNoneMatch="*"), complete)
        return complete()

    def withdraw(self, staged: StagedObject) -> None:
        with suppress(FileNotFoundError):
            self.call("abort_multipart_upload", staged.target, UploadId=staged.source)

    def uploads(self, prefix: str) -> list[StagedObject]:
        bucket, key, _ = self._filesystem.split_path(prefix)
        uploads: list[StagedObject] = []
        more: dict[str, str] = {}
        while True:
            call = self._request("list_multipart_uploads", Bucket=bucket, Prefix=f"{key}/", **more)
            page = self._run(call, prefix)
            uploads += [StagedObject(f"{bucket}/{one['Key']}", one["UploadId"]) for one in page.get("Uploads") or ()]
            if not page.get("IsTruncated"):  # Filtering protects unrelated uploads if the server ignores the prefix.
                return [upload for upload in uploads if upload.target.startswith(f"{bucket}/{key}/")]
            # SeaweedFS omits NextKeyMarker.
            markers = {"KeyMarker": page.get("NextKeyMarker", ""), "UploadIdMarker": page["NextUploadIdMarker"]}
            if markers == more:
                raise OSError(errno.EPROTO, "the server repeats a page of its uploads", prefix)
            more = markers

    def _run(self, request: Coroutine[Any, Any, T], path: str) -> T:
        with os_errors(path):
            return asyncio.run_coroutine_threadsafe(request, self._filesystem.loop).result()

    def _if_absent(self, path: str, conditional: Callable[[], bool], plain: Callable[[], bool]) -> bool:
        """Write only if the file does not exist. Falls back to check-then-write if conditions are unsupported."""
        if self.honours_create:
            try:
                return conditional()
            except OSError as error:
                if error.errno not in UNKNOWN_REQUEST:
                    raise
                self.honours_create = False
        return self.head(path) is None and plain()

    def _conditional(self, method: str, path: str, **arguments: Any) -> bool:
        try:
            self.call(method, path, **arguments)
        except (FileExistsError, FileNotFoundError):  # A missing file counts as a version mismatch.
            return False
        return True


class Upload:
    """An incomplete multipart upload. Parts are sent in the background while writing continues."""

    def __init__(self, store: S3Store, target: str, upload: str) -> None:
        self._store = store
        self._target = target
        self._upload = upload
        self._data = bytearray()
        self._etags: list[str] = []
        self._sent: deque[Future[Any]] = deque()
        self._count = 0

    @property
    def staged(self) -> StagedObject:
        return StagedObject(self._target, self._upload, self._etags)

    def write(self, data: memoryview) -> None:
        self._data += data
        while len(self._data) >= (size := _PART_BYTES * (1 + self._count // _PARTS_PER_SIZE)):
            self._send(bytes(self._data[:size]))
            del self._data[:size]

    def sync(self) -> None:
        if self._data or not self._count:
            self._send(bytes(self._data))
            self._data.clear()
        while self._sent:
            self._await_one()

    def close(self) -> None:
        self._data.clear()
        while self._sent:
            self._sent.popleft().cancel()

    def _send(self, data: bytes) -> None:
        if len(self._sent) >= _PARTS_IN_FLIGHT:
            self._await_one()
        self._count += 1
        arguments = {"UploadId": self._upload, "PartNumber": self._count, "Body": data}
        self._sent.append(self._store.start("upload_part", self._target, **arguments))

    def _await_one(self) -> None:
        with os_errors(self._target):
            self._etags.append(self._sent.popleft().result()["ETag"])


def status_of(error: BaseException) -> int:
    """Return the HTTP status of a failed request, or 0 if there was no response."""
    return int(_response_of(error).get("ResponseMetadata", {}).get("HTTPStatusCode") or 0)


def _response_of(error: BaseException) -> dict[str, Any]:
    cause: BaseException | None = error
    while cause is not None:
        response = getattr(cause, "response", None)
        if isinstance(response, dict):
            return response
        cause = cause.__cause__
    return {}
