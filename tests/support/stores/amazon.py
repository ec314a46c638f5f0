"""A proxy that makes SeaweedFS follow Amazon S3 where the two differ.

These are the requests that jobrunner sends, and the numbers of the rules that they need:

    GetObject, with or without Range                       5
    HeadObject, HeadBucket
    ListObjectsV2, ListMultipartUploads
    PutObject: plain, If-None-Match: *, If-Match           1, 4
    DeleteObject: plain, If-Match                          1, 4
    DeleteObjects                                          1
    CreateMultipartUpload, UploadPart                      1, 3
    CompleteMultipartUpload: plain, If-None-Match: *       1, 2, 3
    AbortMultipartUpload

1. An upload is outranked once its key is deleted, or written by a request that began later. Completing it with
   If-None-Match then gets 409 for good, or 412 while the key exists. A plain completion gets 200, to no effect.
   User Guide, "Concurrent deletes during multipart uploads" and "Concurrent multipart upload operations"; LocalStack's
   test_multipart_if_none_match_with_delete and test_multipart_if_none_match_with_put; boto/boto3#4476.
2. A repeated completion gets 200, even with If-None-Match. adobe/S3Mock#2586; getmoto/moto#9209.
3. A completion that names a part by another ETag than its latest gets 400 InvalidPart.
   API Reference, CompleteMultipartUpload; LocalStack's test_multipart_complete_multipart_wrong_part.
4. If-Match on a missing key gets 404, not 412. User Guide, "Conditional write behavior". We assume it for deletes too.
5. The prefix of other keys is a missing key, and gets 404. SeaweedFS returns its directory as an empty object.

The tests of LocalStack are marked as validated on AWS. SeaweedFS already agrees on 412 for a failed condition, 416 for
a range past the end, 404 for the parts and the completion of an aborted upload, wrong digests, and the limits on the
sizes of parts, the length of a key and the keys of one delete.
"""

import itertools
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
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
        self._etags: dict[tuple[str, str], str] = {}  # By upload id and part number.
        self._completions: dict[str, tuple[str, Response]] = {}  # By path: the upload that wrote it, and the answer.
        self._changed_at: dict[str, int] = {}  # By path: when the request that last changed it began.
        self._locks = defaultdict[str, threading.Lock](threading.Lock)

    def send(self, request: Request) -> Response:
        url = urlsplit(request.path)
        path = unquote(url.path)
        query = parse_qs(url.query, keep_blank_values=True)
        upload = query.get("uploadId", [""])[0]
        if request.method in ("GET", "HEAD"):
            return self._read(request, path)
        if "partNumber" in query:
            return self._upload_part(request, upload, query["partNumber"][0])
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

    def _read(self, request: Request, path: str) -> Response:
        response = super().send(request)
        is_download = request.method == "GET" and "?" not in request.path
        seems_empty = response.status == 416 or (response.status == 200 and not response.body)
        if is_download and seems_empty and not self._exists(path):
            return _error(404, "NoSuchKey")
        return response

    def _upload_part(self, request: Request, upload: str, number: str) -> Response:
        with self._locks[f"{upload}/{number}"]:
            response = super().send(request)
            if response.status == 200:
                headers = {name.lower(): value for name, value in response.headers}
                self._etags[upload, number] = headers["etag"].strip('"')
        return response

    def _begin(self, request: Request) -> Response:
        response = super().send(request)
        if response.status == 200:
            (upload,) = _texts(response.body, "UploadId")
            self._begun_at[upload] = next(self._clock)
        return response

    def _complete(self, request: Request, path: str, upload: str) -> Response:
        last_upload, last_response = self._completions.get(path, ("", None))
        if last_response is not None and upload == last_upload:
            return last_response
        begun_at = self._begun_at.get(upload)
        if begun_at is None:
            return super().send(request)
        parts = zip(_texts(request.body, "PartNumber"), _texts(request.body, "ETag"), strict=True)
        if any(self._etags.get((upload, number)) != etag.strip('"') for number, etag in parts):
            return _error(400, "InvalidPart")
        if begun_at < self._changed_at.get(path, 0):
            return self._complete_outranked(request, path, upload)
        response = super().send(request)
        if response.status == 200:
            self._changed_at[path] = self._begun_at.pop(upload)
            self._completions[path] = (upload, response)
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
            self._note_change(path)
        if response.status == 412 and request.header("If-Match") and not self._exists(path):
            return _error(404, "NoSuchKey")
        return response

    def _delete_many(self, request: Request, bucket: str) -> Response:
        response = super().send(request)
        if response.status == 200:
            for key in _texts(request.body, "Key"):
                self._note_change(f"{bucket.rstrip('/')}/{key}")
        return response

    def _note_change(self, path: str) -> None:
        self._changed_at[path] = next(self._clock)
        self._completions.pop(path, None)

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
        yield server.at(endpoint)
