"""A proxy that makes an S3 emulator follow Amazon S3 where the two differ.

A later request outranks an upload. If its key is deleted, or written by a request that began later, a completion with
If-None-Match gets 409 for good, and one without a condition gets 200 but writes nothing.
    S3 User Guide: "Concurrent deletes during multipart uploads" and "Concurrent multipart upload operations".
    LocalStack: test_multipart_if_none_match_with_delete, which is validated on AWS. boto/boto3#4476.
"""

import itertools
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from urllib.parse import parse_qs, unquote, urlsplit
from xml.etree import ElementTree

from tests.support.stores.proxy import Proxy, Request, Response, proxy_before
from tests.support.stores.servers import StoreServer, s3_client

_COMPLETED = b'<CompleteMultipartUploadResult><ETag>"0-1"</ETag></CompleteMultipartUploadResult>'


class AmazonProxy(Proxy):
    """The rules hold only among the requests that pass this proxy. A path is "/bucket/key"."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self._client = s3_client(endpoint)
        self._clock = itertools.count(1)
        self._begun_at: dict[str, int] = {}  # By upload id, until the upload is completed or aborted.
        self._changed_at: dict[str, int] = {}  # By path: when the request that last changed it began.
        self._locks = defaultdict[str, threading.Lock](threading.Lock)

    def send(self, request: Request) -> Response:
        url = urlsplit(request.path)
        path = unquote(url.path)
        query = parse_qs(url.query, keep_blank_values=True)
        upload = query.get("uploadId", [""])[0]
        if request.method in ("GET", "HEAD") or "partNumber" in query:
            return super().send(request)
        if "delete" in query:
            return self._delete_many(request, path)
        with self._locks[path]:
            if "uploads" in query:
                return self._begin(request)
            if upload and request.method == "POST":
                return self._complete(request, path, upload)
            if upload:
                self._begun_at.pop(upload, None)
                return super().send(request)
            return self._change(request, path)

    def _begin(self, request: Request) -> Response:
        response = super().send(request)
        if response.status == 200:
            (upload,) = _texts(response.body, "UploadId")
            self._begun_at[upload] = next(self._clock)
        return response

    def _complete(self, request: Request, path: str, upload: str) -> Response:
        begun_at = self._begun_at.get(upload)
        if begun_at is None:
            return super().send(request)
        if begun_at < self._changed_at.get(path, 0):
            return self._complete_outranked(request, path, upload)
        response = super().send(request)
        if response.status == 200:
            self._changed_at[path] = self._begun_at.pop(upload)
        return response

    def _complete_outranked(self, request: Request, path: str, upload: str) -> Response:
        if request.header("If-None-Match") is None:
            self._client.abort_multipart_upload(**_address(path), UploadId=upload)
            del self._begun_at[upload]
            return Response(200, [], _COMPLETED)
        if self._exists(path):
            return _error(412, "PreconditionFailed")
        return _error(409, "ConditionalRequestConflict")

    def _change(self, request: Request, path: str) -> Response:
        """Handle PutObject or DeleteObject."""
        response = super().send(request)
        if response.status in (200, 204):
            self._changed_at[path] = next(self._clock)
        return response

    def _delete_many(self, request: Request, bucket: str) -> Response:
        response = super().send(request)
        if response.status == 200:
            for key in _texts(request.body, "Key"):
                self._changed_at[f"{bucket.rstrip('/')}/{key}"] = next(self._clock)
        return response

    def _exists(self, path: str) -> bool:
        try:
            self._client.head_object(**_address(path))
        except self._client.exceptions.ClientError:
            return False
        return True


def _address(path: str) -> dict[str, str]:
    _, bucket, key = path.split("/", 2)
    return {"Bucket": bucket, "Key": key}


def _texts(document: bytes, tag: str) -> list[str]:
    return [element.text or "" for element in ElementTree.fromstring(document).iterfind(f".//{{*}}{tag}")]


def _error(status: int, code: str) -> Response:
    return Response(status, [], f"<Error><Code>{code}</Code></Error>".encode())


@contextmanager
def like_amazon(server: StoreServer) -> Iterator[StoreServer]:
    """Yield the same server behind an AmazonProxy."""
    with proxy_before(server.endpoint, AmazonProxy) as (endpoint, _):
        yield replace(server, endpoint=endpoint, env=server.env | {"AWS_ENDPOINT_URL": endpoint})
