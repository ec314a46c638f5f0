"""A proxy in front of a store's server that delays requests like a slow network, or rejects them like other servers."""

import http.client
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

Matches = Callable[["Handler"], bool]
_WAIT_S = 60.0


class Held:
    """Requests blocked until `let_go`. `arrived` is set by the first one, `answered` once one has completed."""

    def __init__(self, matches: Matches) -> None:
        self.matches = matches
        self.arrived, self.let_go, self.answered = threading.Event(), threading.Event(), threading.Event()
        self.status = 0  # The status of the server's response.

    def wait(self) -> None:
        assert self.arrived.wait(_WAIT_S), "timed out waiting for the request"


class Proxy:
    """The proxy's controls. Requests that match `refuses` get a 501, as from a server that does not support them."""

    def __init__(self, endpoint: str) -> None:
        self.target = urlsplit(endpoint).netloc
        self.held: list[Held] = []
        self.refuses: Matches = lambda request: False

    def hold(self, matches: Matches) -> Held:
        held = Held(matches)
        self.held.append(held)
        return held


class Handler(BaseHTTPRequestHandler):
    proxy: Proxy
    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16

    def log_message(self, format: str, *args: object) -> None:
        pass

    def handle_expect_100(self) -> bool:
        """Send 100 Continue, which botocore waits for before it sends a body."""
        sent = super().handle_expect_100()
        self.wfile.flush()
        return sent

    def _pass_on(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.proxy.refuses(self):
            self._respond(
                501, [], b"<Error><Code>NotImplemented</Code><Message>A header is not known.</Message></Error>"
            )
            return
        held = next((one for one in self.proxy.held if one.matches(self)), None)
        if held is not None:
            held.arrived.set()
            assert held.let_go.wait(_WAIT_S)
        connection = http.client.HTTPConnection(self.proxy.target, timeout=_WAIT_S)
        try:
            connection.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
            for name, value in self.headers.items():  # Including Host, which is signed.
                if name.lower() != "expect":
                    connection.putheader(name, value)
            connection.endheaders(body or None)
            answer = connection.getresponse()
            data = answer.read()
        finally:
            connection.close()
        self._respond(answer.status, answer.getheaders(), data)
        if held is not None:
            held.status = answer.status
            held.answered.set()

    def _respond(self, status: int, headers: list[tuple[str, str]], data: bytes) -> None:
        self.send_response_only(status)
        is_head = self.command == "HEAD"
        for name, value in headers:
            if name.lower() not in ("transfer-encoding", "connection") and (
                is_head or name.lower() != "content-length"
            ):
                self.send_header(name, value)
        if not is_head:
            self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if not is_head:
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _pass_on


@contextmanager
def proxy_before(endpoint: str) -> Iterator[tuple[str, Proxy]]:
    """Start a proxy, and yield its endpoint and controls."""
    proxy = Proxy(endpoint)
    handler = type("OneProxy", (Handler,), {"proxy": proxy})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", proxy
    finally:
        for held in proxy.held:
            held.let_go.set()
        server.shutdown()
        server.server_close()
        thread.join()
