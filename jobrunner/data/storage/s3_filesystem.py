"""The file system of s3:// URLs: requests that botocore signs and urllib3 sends, under the policy of `retries`.

docs/reference/object-stores.md compares the alternatives. Paths are "bucket/key", and keys are literal. Only a prefix
that the caller names is ever listed. All methods are thread-safe and raise OSError.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import http.client
import io
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import lru_cache, partial
from itertools import chain, islice
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import quote, unquote_plus, urlencode
from xml.etree import ElementTree

import fsspec.config
import urllib3
from botocore.auth import S3SigV4Auth
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from jobrunner.data.storage.object_store import Info
from jobrunner.data.storage.retries import BUSY_STATUSES, TRANSIENT_STATUSES, TransientError, is_throttled, send
from jobrunner.data.storage.s3_access import BucketRoute, S3Access
from jobrunner.data.storage.traffic import READ_BYTES, WRITTEN_BYTES, map_in_background, traffic
from jobrunner.support.system.portability import REMOTE_IO_ERROR

_METHODS = {
    "GetObject": "GET",
    "HeadObject": "HEAD",
    "HeadBucket": "HEAD",
    "PutObject": "PUT",
    "DeleteObject": "DELETE",
    "DeleteObjects": "POST",
    "ListObjectsV2": "GET",
    "ListMultipartUploads": "GET",
    "CreateMultipartUpload": "POST",
    "UploadPart": "PUT",
    "CompleteMultipartUpload": "POST",
    "AbortMultipartUpload": "DELETE",
}
_ERRNOS = {
    401: errno.EACCES,
    403: errno.EACCES,
    404: errno.ENOENT,
    405: errno.EOPNOTSUPP,
    409: errno.EEXIST,  # A concurrent conditional request for the same path won.
    412: errno.EEXIST,
    416: errno.ERANGE,
    501: errno.ENOSYS,
}
# Any other 400 may come from a gateway. Taking it for a missing capability would choose a weaker commit protocol.
_UNSUPPORTED = frozenset({"InvalidArgument", "InvalidRequest", "NotImplemented"})
_TRANSIENT = frozenset({"SlowDown", "InternalError", "RequestTimeout", "BadDigest", "IncompleteBody"})
_EXPIRED = frozenset({"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "InvalidAccessKeyId"})
# A program that switches to another account or server changes at least one of these.
_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_ROLE_ARN",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_CA_BUNDLE",
)
_BROKEN = (urllib3.exceptions.HTTPError, http.client.HTTPException, OSError)
_FEW_ENTRIES = 50
_DELETED_MAX = 1_000  # Keys in one request.


def open_s3() -> S3FileSystem:
    """Return the file system for the current environment and options of fsspec. Raises ValueError."""
    options = fsspec.config.conf.get("s3", {}) | fsspec.config.conf.get("s3a", {})
    return _cached_filesystem(json.dumps(options, default=str), tuple(map(os.environ.get, _VARIABLES)))


@lru_cache(maxsize=4)
def _cached_filesystem(options: str, variables: object) -> S3FileSystem:
    return S3FileSystem(**json.loads(options))


class _SignedRequest(NamedTuple):
    route: BucketRoute
    target: str
    headers: dict[str, str]
    credentials: object


class EarlyRequest:
    """A GET that was sent on an idle connection. Its answer waits in the kernel, so it needs no thread.

    With thousands of small files, threads would spend more time contending for the GIL than the files take to parse.
    """

    def __init__(self, request: _SignedRequest) -> None:
        self.request = request
        self.is_pending = False
        self._connection = request.route.pool._get_conn()
        try:
            if not self._connection.is_closed:  # Connecting would block.
                self._connection.request("GET", request.target, headers=request.headers, decode_content=False)
                self.is_pending = True
                return
        except _BROKEN:
            self._connection.close()
        request.route.pool._put_conn(self._connection)

    def response(self) -> urllib3.BaseHTTPResponse:
        self.is_pending = False
        try:
            return self._connection.getresponse()
        except BaseException:
            self._connection.close()
            raise
        finally:
            self.request.route.pool._put_conn(self._connection)

    def __del__(self) -> None:
        if self.is_pending:
            self._connection.close()


class S3FileSystem(AbstractFileSystem):  # type: ignore[misc]
    protocol = ("s3", "s3a")
    has_retry_policy = True
    cachable = False  # fsspec would keep an instance, with its connections, for each thread.

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.access = S3Access(options)

    def request(
        self,
        operation: str,
        path: str,
        *,
        query: Mapping[str, str] = {},
        headers: Mapping[str, str] = {},
        body: bytes = b"",
        early: EarlyRequest | None = None,
    ) -> urllib3.BaseHTTPResponse:
        """Return the complete, successful response to an operation of the S3 API. `early` is its first try."""
        headers = {**self.access.headers(operation), **headers}
        if body:  # Bulk deletes need the digest, as do buckets with Object Lock.
            digest = hashlib.md5(body, usedforsecurity=False).digest()
            headers["Content-Length"] = str(len(body))
            headers["Content-MD5"] = base64.b64encode(digest).decode()
        return send(f"s3://{path}", partial(self._try, _METHODS[operation], path, query, headers, body, early))

    def request_early(self, path: str, size: int) -> EarlyRequest | None:
        """Ask for the first `size` bytes of an object, if that is possible without waiting."""
        if is_throttled(f"s3://{path}"):
            return None
        headers = {**self.access.headers("GetObject"), "Range": f"bytes=0-{size - 1}"}
        early = EarlyRequest(self._sign("GET", path, {}, headers, b""))
        return early if early.is_pending else None

    def _sign(
        self, method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], body: bytes
    ) -> _SignedRequest:
        bucket, _, key = path.partition("/")
        route = self.access.route(bucket)
        url = route.url
        if key or url.count("/") < 3:
            url += f"/{quote(key)}"
        if query:
            url += f"?{urlencode(query, quote_via=quote)}"
        # botocore's own request would double the time to sign. Over TLS, the MD5 digest spares a second one.
        context = {"has_streaming_input": True}
        request = SimpleNamespace(method=method, url=url, params={}, headers=dict(headers), body=body, context=context)
        if credentials := self.access.credentials():
            S3SigV4Auth(credentials, "s3", route.region).add_auth(request)
        if route.pool.proxy is None or url.startswith("https://"):
            url = "/" + url.split("/", 3)[3]
        return _SignedRequest(route, url, request.headers, credentials)

    def _try(
        self,
        method: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytes,
        early: EarlyRequest | None,
    ) -> urllib3.BaseHTTPResponse:
        exchange: Callable[[], urllib3.BaseHTTPResponse]
        if early and early.is_pending:
            request = early.request
            exchange = early.response
        else:
            request = self._sign(method, path, query, headers, body)
            exchange = partial(_exchange, method, request, body)
        route = request.route
        try:
            response = exchange()
        except _BROKEN as error:
            raise TransientError(f"the connection to {route.url} failed: {error.__cause__ or error}") from error
        traffic.add(WRITTEN_BYTES, len(body))
        traffic.add(READ_BYTES, len(response.data))
        # A completion sends its status before it knows the outcome, and a bulk delete reports errors by key.
        if response.status < 300 and (method != "POST" or b"<Error>" not in response.data):
            return response
        code, text = _explain(response)
        region = response.headers.get("x-amz-bucket-region", route.region)
        if response.status in (301, 307, 400) and region != route.region:
            self.access.route(path.partition("/")[0], region=region)
            raise TransientError(text)
        if code in _EXPIRED or (method == "HEAD" and response.status in (400, 403)):
            self.access.reload()
            if self.access.credentials() != request.credentials:
                raise TransientError(text)
        raise _error_of(response, path)

    def read_range(
        self, path: str, start: int = 0, end: int | None = None, early: EarlyRequest | None = None
    ) -> tuple[bytes, Info]:
        """Return bytes [start, end) of an object, or fewer at its end, and the version that they are from."""
        headers = {}
        if start or end is not None:
            headers["Range"] = f"bytes={start}-{'' if end is None else end - 1}"
        try:
            response = self.request("GetObject", path, headers=headers, early=early)
        except OSError as error:
            if error.errno == errno.ERANGE and start >= (info := self.file_info(path))["size"]:
                return b"", info
            raise
        data = response.data
        if "Content-Range" not in response.headers:
            return data[start:end], _info_of(response, path, size=len(data))
        size = response.headers["Content-Range"].rpartition("/")[2]
        return data, _info_of(response, path, size=int(size))

    def file_info(self, path: str) -> Info:
        response = self.request("HeadObject", path)
        return _info_of(response, path, size=int(response.headers.get("Content-Length", 0)))

    def list_prefix(self, prefix: str, *, is_flat: bool, page_size: int = 1_000) -> Iterator[Info]:
        """Yield the entries whose paths start with `prefix`, a page at a time. A flat listing has no directories."""
        bucket, _, key = prefix.partition("/")
        query = {"list-type": "2", "prefix": key, "max-keys": str(page_size), "encoding-type": "url"}
        if not is_flat:
            query["delimiter"] = "/"
        while True:
            page = parse_xml(self.request("ListObjectsV2", bucket, query=query), root="ListBucketResult")
            decode = unquote_plus if page.findtext("EncodingType") == "url" else str
            for entry in page.iterfind("CommonPrefixes"):
                yield _directory_info(f"{bucket}/{decode(entry.findtext('Prefix', ''))[:-1]}")
            for entry in page.iterfind("Contents"):
                yield {
                    "name": f"{bucket}/{decode(entry.findtext('Key', ''))}",
                    "type": "file",
                    "size": int(entry.findtext("Size", "")),
                    "ETag": entry.findtext("ETag"),
                    "LastModified": entry.findtext("LastModified"),
                }
            if page.findtext("IsTruncated") != "true":
                return
            token = page.findtext("NextContinuationToken")
            if not token or token == query.get("continuation-token"):
                raise OSError(errno.EPROTO, "the server does not continue its listing", prefix)
            query["continuation-token"] = token

    def list_some(self, path: str, prefixes: Sequence[str]) -> list[Info]:
        """Return the entries of a directory. With `prefixes`, a large one gives only those and its first entries."""

        def entries(prefix: str) -> list[Info]:
            return list(self.list_prefix(f"{path}/{prefix}", is_flat=False))

        if not prefixes:
            return entries("")
        first = list(islice(self.list_prefix(f"{path}/", is_flat=False, page_size=_FEW_ENTRIES), _FEW_ENTRIES))
        if len(first) < _FEW_ENTRIES:
            return first
        return list(chain(first, *map_in_background(entries, prefixes)))

    def delete_many(self, paths: Sequence[str]) -> None:
        """Delete objects of one bucket, with one request for a thousand. They need not exist."""
        for start in range(0, len(paths), _DELETED_MAX):
            batch = paths[start : start + _DELETED_MAX]
            body = build_xml("Delete", "Object", [{"Key": path.partition("/")[2]} for path in batch])
            try:
                self.request("DeleteObjects", batch[0].partition("/")[0], query={"delete": ""}, body=body)
            except OSError as error:
                if error.errno not in (errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP):
                    raise
                for path in batch:
                    self.rm_file(path)

    # --- fsspec's interface ------------------------------------------------------------------------------------------

    def info(self, path: str, **_: object) -> Info:
        path = self._strip_protocol(path)
        if "/" not in path:
            self.request("HeadBucket", path)
            return _directory_info(path)
        try:
            return self.file_info(path)
        except FileNotFoundError:
            if next(self.list_prefix(f"{path}/", is_flat=False, page_size=1), None) is None:
                raise
        return _directory_info(path)

    def ls(self, path: str, detail: bool = True, **_: object) -> list[Info] | list[str]:
        path = self._strip_protocol(path)
        entries = list(self.list_prefix(f"{path}/", is_flat=False))
        if not entries and "/" in path:
            entries = [self.file_info(path)]
        return entries if detail else [entry["name"] for entry in entries]

    def find(self, path: str, *, detail: bool = False) -> dict[str, Info] | list[str]:
        """Return the objects below a directory."""
        entries = {entry["name"]: entry for entry in self.list_prefix(f"{self._strip_protocol(path)}/", is_flat=True)}
        return entries if detail else sorted(entries)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: object) -> bytes:
        if end is not None and end <= (start or 0):
            return b""
        return self.read_range(path, start or 0, end)[0]

    def pipe_file(self, path: str, value: bytes) -> None:
        self.request("PutObject", path, body=value)

    def rm_file(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self.request("DeleteObject", path)

    def rm(self, path: str, recursive: bool = False) -> None:
        if recursive:
            self.delete_many(list(self.find(path)))
        self.rm_file(path)

    def _open(self, path: str, mode: str = "rb", **options: Any) -> AbstractBufferedFile:
        if mode != "rb":
            raise OSError(errno.EOPNOTSUPP, "streams are written through S3Store", path)
        return AbstractBufferedFile(self, path, **options)


def _exchange(method: str, request: _SignedRequest, body: bytes) -> urllib3.BaseHTTPResponse:
    return request.route.pool.urlopen(
        method,
        request.target,
        body=io.BytesIO(body) if body else None,  # The timeout then applies to each block.
        headers=request.headers,
        retries=False,
        redirect=False,
        assert_same_host=False,
        decode_content=False,
    )


def parse_xml(response: urllib3.BaseHTTPResponse, *, root: str = "") -> ElementTree.Element:
    """Parse a response without its namespace. Raises OSError, also if it does not have the given `root`."""
    with suppress(ElementTree.ParseError):
        document = ElementTree.fromstring(response.data.lstrip())
        for element in document.iter():
            element.tag = element.tag.rpartition("}")[2]
        if root in ("", document.tag):
            return document
    raise OSError(REMOTE_IO_ERROR, f"the answer does not come from an S3 server: {response.data[:100]!r}")


def build_xml(root: str, child: str, entries: Sequence[Mapping[str, str]]) -> bytes:
    document = ElementTree.Element(root, xmlns="http://s3.amazonaws.com/doc/2006-03-01/")
    for entry in entries:
        element = ElementTree.SubElement(document, child)
        for name, text in entry.items():
            ElementTree.SubElement(element, name).text = text
    # A parser would turn a literal carriage return into a line feed, which names another object.
    return ElementTree.tostring(document, "unicode").replace("\r", "&#13;").encode()


def _explain(response: urllib3.BaseHTTPResponse) -> tuple[str, str]:
    """Return the error code of a failed request, or "", and a description."""
    try:
        document = parse_xml(response)
    except OSError:
        return "", f"{response.status} {response.reason}"
    code = document.findtext(".//Code", "")
    return code, f"{response.status} {code}: {document.findtext('.//Message', '')}".rstrip(": .")


def _error_of(response: urllib3.BaseHTTPResponse, path: str) -> OSError:
    code, text = _explain(response)
    if response.status in TRANSIENT_STATUSES or code in _TRANSIENT:
        is_busy = response.status in BUSY_STATUSES or code == "SlowDown"
        return TransientError(text, is_busy=is_busy, retry_after=response.headers.get("Retry-After"))
    if code in _EXPIRED or code == "AccessDenied":
        return OSError(errno.EACCES, text, path)
    if code in _UNSUPPORTED:
        return OSError(errno.EINVAL, text, path)
    return OSError(_ERRNOS.get(response.status, REMOTE_IO_ERROR), text, path)


def _info_of(response: urllib3.BaseHTTPResponse, path: str, *, size: int) -> Info:
    modified = response.headers.get("Last-Modified")
    return {
        "name": path,
        "type": "file",
        "size": size,
        "ETag": response.headers.get("ETag", ""),
        "LastModified": modified and parsedate_to_datetime(modified),
    }


def _directory_info(path: str) -> Info:
    return {"name": path, "type": "directory", "size": 0}
