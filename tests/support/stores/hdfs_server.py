"""A fake WebHDFS server on an in-memory tree, for what `mini_hdfs.py` cannot show.

That is an HttpFS gateway, renames that fail on demand, and DataNodes on hosts of their own.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from tests.support.stores.trees import FakeTree

_PREFIX = "/webhdfs/v1"

# A file's blocks alternate between the hosts d1 and d0.
BLOCK_BYTES = 1_024


class Handler(BaseHTTPRequestHandler):
    """A NameNode if `knows_options`; otherwise an HttpFS gateway, which ignores `renameoptions`."""

    tree: FakeTree
    lock: threading.Lock
    knows_options: bool
    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16  # One packet per response, since a second one adds a 40 ms delay.

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_GET(self) -> None:
        self._respond()

    do_PUT = do_POST = do_DELETE = do_GET

    def _respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        path = unquote(url.path).removeprefix(_PREFIX).rstrip("/")
        with self.lock:
            status, headers, data = self._do(query, path, body)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _do(self, query: dict[str, str], path: str, body: bytes) -> tuple[int, dict[str, str], bytes]:
        op = query["op"]
        if op in ("OPEN", "CREATE", "APPEND") and "datanode" not in query:
            if op == "OPEN" and path not in self.tree.entries:
                return _failed("FileNotFoundException", path)
            host = self.headers["Host"]
            return 307, {"Location": f"http://{host}{self.path}&datanode=1"}, b""
        action = getattr(self, f"_{op.lower()}")
        try:
            return action(query, path, body)  # type: ignore[no-any-return]
        except FileNotFoundError:
            return _failed("FileNotFoundException", path)
        except OSError as error:
            return _failed("IOException", str(error))

    def _getfilestatus(self, query: dict[str, str], path: str, body: bytes) -> Any:
        return _json({"FileStatus": self._status(path, "")})

    def _liststatus(self, query: dict[str, str], path: str, body: bytes) -> Any:
        found = [self._status(f"{path}/{name}", name) for name in self.tree.names(path)]
        return _json({"FileStatuses": {"FileStatus": found}})

    def _get_block_locations(self, query: dict[str, str], path: str, body: bytes) -> Any:
        size = len(self.tree.read(path))
        blocks = [
            {
                "startOffset": start,
                "block": {"numBytes": min(BLOCK_BYTES, size - start)},
                "locations": [{"hostName": f"d{number % 2}.example.org", "ipAddr": f"10.0.0.{number % 2}"}],
            }
            for number, start in enumerate(range(0, size, BLOCK_BYTES), 1)
        ]
        return _json({"LocatedBlocks": {"locatedBlocks": blocks}})

    def _mkdirs(self, query: dict[str, str], path: str, body: bytes) -> Any:
        self.tree.make(path)
        return _json({"boolean": True})

    def _create(self, query: dict[str, str], path: str, body: bytes) -> Any:
        with self.tree.write(path) as file:
            file.write(body)
        return 201, {}, b""

    def _append(self, query: dict[str, str], path: str, body: bytes) -> Any:
        held = self.tree.read(path)
        with self.tree.write(path) as file:
            file.write(held + body)
        return 200, {}, b""

    def _open(self, query: dict[str, str], path: str, body: bytes) -> Any:
        start = int(query.get("offset", "0"))
        data = self.tree.read(path)
        return 200, {}, data[start : start + int(query.get("length", len(data)))]

    def _rename(self, query: dict[str, str], path: str, body: bytes) -> Any:
        target = query["destination"]
        is_strict = self.knows_options and query.get("renameoptions") == "NONE"
        if is_strict and target in self.tree.entries:
            return _failed("FileAlreadyExistsException", target)
        try:
            self.tree.rename(path, target)
        except OSError as error:
            return _failed("IOException", str(error)) if is_strict else _json({"boolean": False})
        return _json({"boolean": True})

    def _delete(self, query: dict[str, str], path: str, body: bytes) -> Any:
        if query.get("recursive") != "true" and self.tree.entries.get(path, b"") is None and self.tree.names(path):
            return _failed("PathIsNotEmptyDirectoryException", path)
        self.tree.delete(path)
        return _json({"boolean": True})

    def _status(self, path: str, suffix: str) -> dict[str, Any]:
        entry = self.tree.info(path)
        if entry is None:
            raise FileNotFoundError(path)
        kind = "DIRECTORY" if entry.is_directory else "FILE"
        return {"type": kind, "length": entry.bytes, "pathSuffix": suffix, "modificationTime": 1_700_000_000_000}


def _json(value: object) -> tuple[int, dict[str, str], bytes]:
    return 200, {"Content-Type": "application/json"}, json.dumps(value).encode()


def _failed(name: str, message: str) -> tuple[int, dict[str, str], bytes]:
    status = 404 if name == "FileNotFoundException" else 403
    about = {"exception": name, "javaClassName": name, "message": message}
    return status, {"Content-Type": "application/json"}, json.dumps({"RemoteException": about}).encode()


@contextmanager
def webhdfs(*, knows_options: bool = True) -> Iterator[tuple[str, FakeTree]]:
    """Start a server, and yield its URL (`webhdfs://host:port`) and its tree."""
    tree = FakeTree(moves_inside=True)
    handler = type("OneServer", (Handler,), {"tree": tree, "lock": threading.Lock(), "knows_options": knows_options})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"webhdfs://127.0.0.1:{server.server_port}", tree
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
