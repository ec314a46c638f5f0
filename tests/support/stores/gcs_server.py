"""An in-memory Google Cloud Storage server for gcsfs: generations, preconditions, resumable uploads and moveTo.

It follows the documented JSON API. The real server is not available, and fake-gcs-server lacks moveTo. jobrunner sends
one condition, ifGenerationMatch, with uploads, deletes and moves. These pages of the documentation give the rules:

    Request preconditions      a mismatch gets 412, and generation 0 matches only a missing object
    Objects: move              a move is atomic, keeps the metadata, and applies the condition to its destination
    Perform resumable uploads  bytes that are sent again are ignored
    Quotas & limits            more than one write a second to one name may be throttled; here, only with `throttles`
"""

import itertools
import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, ClassVar
from urllib.parse import parse_qs, unquote, urlsplit

from jobrunner.data.storage.gcs import GcsStore

Stored = tuple[bytes, int, dict[str, str]]


class Handler(BaseHTTPRequestHandler):
    objects: ClassVar[dict[str, Stored]] = {}
    sessions: ClassVar[dict[str, tuple[str, dict[str, str], bytes]]] = {}
    finished: ClassVar[dict[str, Any]] = {}  # The last response of each session, which is given again on request.
    written_at: ClassVar[dict[str, float]] = {}
    throttles = False
    numbers = itertools.count(1_700_000_000)
    lock = threading.Lock()
    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16  # One packet per response, since a second one adds a 40 ms delay.

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_GET(self) -> None:
        self._respond(self._get)

    def do_POST(self) -> None:
        self._respond(self._post)

    def do_PUT(self) -> None:
        self._respond(self._put)

    def do_DELETE(self) -> None:
        self._respond(self._delete)

    def _respond(self, action: Any) -> None:
        length = int(self.headers.get("Content-Length") or 0)
        self.body = self.rfile.read(length)
        url = urlsplit(self.path)
        self.query = {name: values[0] for name, values in parse_qs(url.query).items()}
        self.parts = [unquote(part) for part in url.path.strip("/").split("/")]
        with self.lock:
            status, headers, data = action()
        if not isinstance(data, bytes):
            data = json.dumps(data).encode()
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _key(self) -> str:
        return self.parts[self.parts.index("o") + 1]

    def _meta(self, key: str) -> dict[str, Any]:
        data, generation, metadata = self.objects[key]
        return {"kind": "storage#object", "bucket": "test", "name": key, "size": str(len(data)),
                "generation": str(generation), "metadata": metadata, "etag": str(generation),
                "updated": "2026-01-01T00:00:00Z"}  # fmt: skip

    def _refused(self, key: str) -> bool:
        wanted = self.query.get("ifGenerationMatch")
        return wanted is not None and int(wanted) != (self.objects[key][1] if key in self.objects else 0)

    def _store(self, key: str, data: bytes, metadata: dict[str, str]) -> Any:
        if self._refused(key):
            return 412, {}, {"error": {"code": 412, "message": "conditionNotMet"}}
        if self.throttles and key in self.written_at and time.monotonic() - self.written_at[key] < 1:
            return 429, {}, {"error": {"code": 429, "message": "rateLimitExceeded"}}
        self.written_at[key] = time.monotonic()
        self.objects[key] = (data, next(self.numbers), metadata)
        return 200, {}, self._meta(key)

    def _get(self) -> Any:
        if self.parts[-1] == "o":
            return 200, {}, self._listing()
        if "o" not in self.parts:
            return 200, {}, {"name": "test", "kind": "storage#bucket"}
        key = self._key()
        if key not in self.objects:
            return 404, {}, {"error": {"code": 404, "message": "No such object"}}
        if self.query.get("alt") != "media":
            return 200, {}, self._meta(key)
        data = self.objects[key][0]
        found = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range") or "")
        if found:
            return 206, {}, data[int(found[1]) : int(found[2]) + 1 if found[2] else None]
        return 200, {}, data

    def _listing(self) -> dict[str, Any]:
        prefix, delimiter = self.query.get("prefix", ""), self.query.get("delimiter", "")
        items, prefixes = [], set()
        for key in sorted(key for key in self.objects if key.startswith(prefix)):
            rest = key[len(prefix) :]
            if delimiter and delimiter in rest:
                prefixes.add(prefix + rest.partition(delimiter)[0] + delimiter)
            else:
                items.append(self._meta(key))
        return {"kind": "storage#objects", "items": items, "prefixes": sorted(prefixes)}

    def _post(self) -> Any:
        if "moveTo" in self.parts:
            return self._move()
        if "upload_id" in self.query:
            return self._put()
        kind = self.query["uploadType"]
        if kind == "multipart":
            mark = self.headers["Content-Type"].partition("boundary=")[2].strip('"')
            _, said, content = self.body.split(f"--{mark}".encode())[0:3]
            # gcsfs sends the latter.
            end = b"\r\n" if said.startswith(b"\r\n") else b"\n"
            about = json.loads(said.split(end * 2, 1)[1])
            return self._store(
                about["name"], content.split(end * 2, 1)[1].removesuffix(end), about.get("metadata") or {}
            )
        about = json.loads(self.body)
        session = f"s{next(self.numbers)}"
        self.sessions[session] = (about["name"], about.get("metadata") or {}, b"")
        host = self.headers["Host"]
        return 200, {"Location": f"http://{host}/upload/storage/v1/b/test/o?upload_id={session}"}, b""

    def _put(self) -> Any:
        name, metadata, data = self.sessions[self.query["upload_id"]]
        # A repeated request sends bytes that are already stored, which the service ignores.
        start = re.match(r"bytes (\d+)-", self.headers["Content-Range"])
        data += self.body[len(data) - int(start[1]) :] if start else b""
        self.sessions[self.query["upload_id"]] = (name, metadata, data)
        total = self.headers["Content-Range"].rpartition("/")[2]
        if total == "*" or len(data) < int(total):
            return 308, {"Range": f"bytes=0-{len(data) - 1}"}, b""
        response = self.finished.get(self.query["upload_id"]) or self._store(name, data, metadata)
        if response[0] == 200:
            self.finished[self.query["upload_id"]] = response
        return response

    def _move(self) -> Any:
        source, target = self._key(), self.parts[-1]
        if source not in self.objects:
            return 404, {}, {"error": {"code": 404, "message": "No such object"}}
        data, _, metadata = self.objects[source]
        response = self._store(target, data, metadata)
        if response[0] == 200:
            del self.objects[source]
        return response

    def _delete(self) -> Any:
        if "upload_id" in self.query:
            self.sessions.pop(self.query["upload_id"], None)
            return 204, {}, b""
        key = self._key()
        if key not in self.objects:
            return 404, {}, {"error": {"code": 404, "message": "No such object"}}
        if self._refused(key):
            return 412, {}, {"error": {"code": 412, "message": "conditionNotMet"}}
        del self.objects[key]
        return 204, {}, b""


@contextmanager
def gcs_endpoint(*, throttles: bool = False) -> Iterator[str]:
    """Start a fake server and yield its address."""
    state = {"objects": {}, "sessions": {}, "finished": {}, "written_at": {}, "throttles": throttles}
    handler = type("OneServer", (Handler,), state)
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@contextmanager
def gcs_store() -> Iterator[GcsStore]:
    """Yield a gcsfs-backed store that is connected to a new fake server."""
    from gcsfs.core import GCSFileSystem

    with gcs_endpoint() as endpoint:
        options = {"token": "anon", "project": "p", "use_listings_cache": False, "skip_instance_cache": True}
        yield GcsStore(GCSFileSystem(endpoint_url=endpoint, **options))
