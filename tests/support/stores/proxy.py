"""A proxy in front of a store or a catalog that delays, drops, repeats or rejects requests, as gateways do."""

import http.client
import json
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal, NamedTuple
from urllib.parse import urlsplit

Matches = Callable[["Handler"], bool]
_WAIT_S = 60.0


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: list[tuple[str, str]]
    body: bytes

    def header(self, name: str) -> str | None:
        return next((value for found, value in self.headers if found.lower() == name.lower()), None)


class Response(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes


@dataclass(frozen=True)
class Fault:
    """What happens to a request.

    deliveries: How often the server gets it at once.
    answer:     The client gets the server's last response, half of it, a closed connection, nothing at all, or an
                error of the gateway with this status.
    is_delayed: The server also gets it at `Proxy.deliver_delayed`.
    """

    deliveries: int
    answer: Literal["last", "half", "none", "silence"] | int
    is_delayed: bool = False
    body: bytes = b""  # Instead of the gateway's own.


DROPPED = Fault(deliveries=0, answer="none")
CUT = Fault(deliveries=1, answer="half")
REPEATED = Fault(deliveries=2, answer="last")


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
        self.fault_for: Callable[[Handler], Fault | None] = lambda request: None
        self.delayed: list[Request] = []
        self.closed = threading.Event()

    def inject(self, fault: Fault, matches: Matches, *, times: int = 1) -> list[str]:
        """Apply a fault to the next requests that match. Return a live list of their paths."""
        paths: list[str] = []

        def fault_for(request: Handler) -> Fault | None:
            if len(paths) >= times or not matches(request):
                return None
            paths.append(request.path)
            return fault

        self.fault_for = fault_for
        return paths

    def heal(self) -> None:
        self.fault_for = lambda request: None

    def deliver_delayed(self) -> list[int]:
        """Send the delayed requests to the server, and return the statuses of its responses."""
        statuses = []
        while self.delayed:
            statuses.append(self.send(self.delayed.pop(0))[0])
        return statuses

    def send(self, request: Request) -> Response:
        connection = http.client.HTTPConnection(self.target, timeout=_WAIT_S)
        try:
            connection.putrequest(request.method, request.path, skip_host=True, skip_accept_encoding=True)
            for name, value in request.headers:  # Including Host, which is signed.
                if name.lower() != "expect":
                    connection.putheader(name, value)
            connection.endheaders(request.body or None)
            answer = connection.getresponse()
            return Response(answer.status, answer.getheaders(), answer.read())
        finally:
            connection.close()

    def hold(self, matches: Matches) -> Held:
        held = Held(matches)
        self.held.append(held)
        return held


class Handler(BaseHTTPRequestHandler):
    proxy: Proxy
    body: bytes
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
        self.body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.proxy.refuses(self):
            self._respond(
                501, [], b"<Error><Code>NotImplemented</Code><Message>A header is not known.</Message></Error>"
            )
            return

        # A client that knows of the proxy names the whole URL.
        path = re.sub(r"^http://[^/]*", "", self.path)
        request = Request(self.command, path, self.headers.items(), self.body)
        fault = self.proxy.fault_for(self)
        if fault is not None:
            self._inject(fault, request)
            return

        held = next((one for one in self.proxy.held if one.matches(self)), None)
        if held is not None:
            held.arrived.set()
            assert held.let_go.wait(_WAIT_S)

        status, headers, data = self.proxy.send(request)
        self._respond(status, headers, data)
        if held is not None:
            held.status = status
            held.answered.set()

    def _inject(self, fault: Fault, request: Request) -> None:
        responses = [self.proxy.send(request) for _ in range(fault.deliveries)]
        if fault.is_delayed:
            self.proxy.delayed.append(request)
        if fault.answer == "last":
            self._respond(*responses[-1])
        elif fault.answer == "half":
            self._respond(*responses[-1], is_cut=True)
        elif fault.answer == "silence":
            self.proxy.closed.wait()
        elif isinstance(fault.answer, int):
            error = {"message": "the gateway's reason", "type": "Gateway", "code": fault.answer}
            self._respond(fault.answer, [], fault.body or json.dumps({"error": error}).encode())
        if fault.answer in ("half", "silence", "none"):
            self.close_connection = True

    def _respond(self, status: int, headers: list[tuple[str, str]], data: bytes, *, is_cut: bool = False) -> None:
        if is_cut and not data:
            return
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
            self.wfile.write(data[: len(data) // 2] if is_cut else data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = do_CONNECT = _pass_on


@contextmanager
def proxy_before(endpoint: str, kind: type[Proxy] = Proxy) -> Iterator[tuple[str, Proxy]]:
    """Start a proxy, and yield its endpoint and controls."""
    proxy = kind(endpoint)
    handler = type("OneProxy", (Handler,), {"proxy": proxy})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    # Readers open many connections at once.
    server.socket.listen(512)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", proxy
    finally:
        proxy.closed.set()
        for held in proxy.held:
            held.let_go.set()
        server.shutdown()
        server.server_close()
        thread.join()
