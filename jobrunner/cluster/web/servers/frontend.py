"""The HTTP front end for all requests from outside the cluster. Each reachable process has one HttpFrontEnd.

request ──► host check ──► web UI files, probes, proof (no role required)
                       └─► origin check ──► login
                                        └─► role check ──► the process's handler: REST, metrics

GET livez      200 while the event loop and disk are responsive. If this probe fails, restart the process.
GET readyz     200 while the process can serve requests. For both, `?verbose` lists the checks.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.authorization import AUTHORIZER, READS, Authorizer, Caller
from jobrunner.cluster.web.access.login import LOGIN, TICKETS, Login
from jobrunner.cluster.web.access.proof import PROOF
from jobrunner.cluster.web.static_files import StaticFile, read_static_files
from jobrunner.protocol.host import ui_address
from jobrunner.protocol.rpc.address import join_address
from jobrunner.protocol.rpc.http import http_logger
from jobrunner.protocol.rpc.listener import Listener, ProtocolSniffer
from jobrunner.protocol.rpc.server import bind
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.support.errors import ClusterUnavailable, Denied, JobrunnerError, RequestRefused, SpecError, UnknownJob
from jobrunner.support.settings.structs import WebSection

HEADERS = {
    # User content cannot inject scripts, styles or external URLs, even if the web UI has a bug.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self' http://127.0.0.1:*/proof http://localhost:*/proof; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Server": "jobrunner",  # Hide library versions.
}


# The first matching class wins.
_STATUSES: dict[type[JobrunnerError], int] = {
    SpecError: 400,
    UnknownJob: 404,
    Denied: 403,
    RequestRefused: 409,
    ClusterUnavailable: 503,
    JobrunnerError: 500,
}


class HealthCheck(msgspec.Struct, frozen=True):
    """The result of one health check. A `critical` check also affects liveness: only a restart can fix it."""

    name: str
    ok: bool
    critical: bool = False


class HttpFrontEnd:
    def __init__(
        self,
        authorizer: Authorizer,
        handler: Callable[[web.Request, Caller], Awaitable[web.StreamResponse]],
        *,
        health: Callable[[], Sequence[HealthCheck]],
        serves_ui: bool = True,
    ) -> None:
        """Create a front end that passes authenticated requests to `handler`."""
        self.login = Login(authorizer)
        # Called for each authenticated request, so that listener.py does not close its connection as unauthenticated.
        self.on_authenticated: list[Callable[[web.Request], None]] = []
        self._authorizer = authorizer
        self._handle = handler
        self._health = health
        self._files: Mapping[str, StaticFile] | None = None if serves_ui else {}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        try:
            response = await self._dispatch(request)
        except (Denied, SpecError, ClusterUnavailable) as error:
            response = problem_of(error)

        # An event stream has already sent its headers.
        if not response.prepared:
            for name, value in HEADERS.items():
                response.headers.setdefault(name, value)
            response.headers.setdefault("Cache-Control", "no-store")
        return response

    async def _dispatch(self, request: web.Request) -> web.StreamResponse:
        authorizer = self._authorizer
        path = request.path
        authorizer.check_host(request.headers)  # Rejects an unknown name in the Host header.

        if request.method in READS:
            if path in ("/livez", "/readyz"):
                return self._probe(request)
            if path == PROOF:
                return self._prove(request)
            if self._files is None:
                self._files = await asyncio.to_thread(read_static_files)  # Too slow for a master's event loop.
            if path in self._files:
                return web.Response(body=self._files[path].data, headers=self._files[path].headers)

        authorizer.check_origin(request.method, request.headers)
        if path == LOGIN:
            return await self.login.handle_login(request)

        try:
            caller = await authorizer.caller(request.headers, request.cookies)
        except Denied as error:
            return problem_of(error, 401)
        if caller.role is AccessRole.NONE:
            return problem_of(Denied("sign in, or send a token: see `jobrunner ui` and `jobrunner token create`"), 401)

        request[AUTHORIZER] = authorizer
        for on_authenticated in self.on_authenticated:
            on_authenticated(request)

        # A ticket is a single-use code for a browser's sign-in.
        if path == TICKETS and request.method == "POST":
            return await self.login.handle_tickets(request, caller)
        return await self._handle(request, caller)

    def _probe(self, request: web.Request) -> web.Response:
        checks = [check for check in self._health() if check.critical or request.path == "/readyz"]
        is_ok = all(check.ok for check in checks)
        if "verbose" in request.query:
            lines = [f"{check.name}: {_verdict(check.ok)}" for check in checks]
        else:
            lines = [_verdict(is_ok)]
        return web.Response(status=200 if is_ok else 503, text="\n".join(lines) + "\n")

    def _prove(self, request: web.Request) -> web.Response:
        if "challenge" in request.query and not all(check.ok for check in self._health() if check.critical):
            raise ClusterUnavailable("this server is not live")
        _, port, *_ = request.get_extra_info("sockname", ("", 0))
        # A page also asks another master, before it moves there.
        headers = {"Access-Control-Allow-Origin": "*"}
        return web.json_response(self._authorizer.prove(request.query, port), headers=headers)


def _verdict(is_ok: bool) -> str:
    return "ok" if is_ok else "failed"


def problem(status: int, kind: str, detail: str) -> web.Response:
    """Return an application/problem+json response. `kind` is the error's class name in errors.py."""
    body = {"title": web.Response(status=status).reason, "status": status, "detail": detail, "kind": kind}
    return web.Response(status=status, body=msgspec.json.encode(body), content_type="application/problem+json")


def problem_of(error: JobrunnerError, status: int = 0) -> web.Response:
    """Return the response for an error. By default, its class determines the status."""
    status = status or next(code for error_class, code in _STATUSES.items() if isinstance(error, error_class))
    response = problem(status, type(error).__name__, str(error))
    if status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if status == 503:
        response.headers["Retry-After"] = "1"
    return response


logger = logging.getLogger(__name__)

# Unauthenticated connections are closed after this. Browsers reconnect.
_AUTHENTICATION_TIMEOUT_S = 60.0

_CLOSE_TIMEOUT_S = 0.1
_CERTIFICATE_POLL_S = 60.0
_RETRY_S = 10.0


class UiServer:
    """An HttpFrontEnd on its own address: a master's `web.listen`, or the user's loopback for `jobrunner ui`.

    Browsers need no client certificate here, and cluster-internal RPCs are not served.
    """

    def __init__(self, frontend: HttpFrontEnd) -> None:
        self._frontend = frontend
        self._runner: web.AppRunner | None = None
        self._listener: Listener | None = None

    async def start(self, host: str, port: int, *, shared: bool = False, context: ssl.SSLContext | None = None) -> str:
        """Listen and return "host:port". Port 0 picks a free port; `shared` sets SO_REUSEPORT. Raises SpecError."""
        sock = bind(host, port, shared=shared)
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._frontend.handle)
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, shutdown_timeout=_CLOSE_TIMEOUT_S, logger=http_logger
        )
        await self._runner.setup()
        make_protocol = self._runner.server
        assert make_protocol is not None

        async def serve(connection: ProtocolSniffer) -> None:
            connection.hand_over(make_protocol())  # Passes the accepted connection to aiohttp.

        listener = Listener(sock, serve, authenticate_s=_AUTHENTICATION_TIMEOUT_S, context=context)
        self._frontend.on_authenticated.append(lambda request: listener.authenticated(request.protocol))
        self._listener = listener
        listener.start()
        return join_address(*sock.getsockname()[:2])

    async def stop(self) -> None:
        if self._listener is not None:
            self._listener.stop_accepting()
            await self._listener.stop()
        if self._runner is not None:
            await self._runner.cleanup()


class SharedUiServer:
    """The web UI server at `web.listen`, running until `close`.

    Masters on one machine share the port, so it stays available while any of them is alive. A certificate replaced on
    disk is reloaded within a minute.
    """

    def __init__(self, frontend: HttpFrontEnd, section: WebSection) -> None:
        self._server = UiServer(frontend)
        self._section = section
        self._task = asyncio.create_task(self._serve())

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self._server.stop()

    async def _serve(self) -> None:
        section = self._section
        context = None
        address = ui_address(section)
        assert address is not None, "web.listen is not set"

        # A busy port or missing file must not crash the master: the cluster does not depend on the web UI.
        message = ""
        while True:
            try:
                if section.tls_cert:
                    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                    _load_certificate(context, section)
                bound = await self._server.start(*address, shared=True, context=context)
                break
            except SpecError as error:
                if str(error) != message:
                    message = str(error)
                    logger.error("cannot serve the web UI at web.listen yet: %s", message)
                await asyncio.sleep(_RETRY_S)

        logger.info("serving the web UI at %s://%s", "https" if context else "http", bound)
        await self._reload_certificate(context)

    async def _reload_certificate(self, context: ssl.SSLContext | None) -> None:
        loaded = _certificate_mtimes(self._section)
        while context is not None:
            await asyncio.sleep(_CERTIFICATE_POLL_S)
            if (current := _certificate_mtimes(self._section)) != loaded:
                try:
                    _load_certificate(context, self._section)
                    loaded = current
                    logger.info("loaded the new certificate %s", self._section.tls_cert)
                except SpecError as error:
                    # Perhaps only one of the two files has been replaced so far.
                    logger.warning("keeping the old certificate: %s", error)


def _load_certificate(context: ssl.SSLContext, section: WebSection) -> None:
    try:
        # A context that fails to load a key has already dropped its certificate, so try a scratch context first.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(section.tls_cert, section.tls_key)
        context.load_cert_chain(section.tls_cert, section.tls_key)
    except OSError as error:  # Includes ssl.SSLError.
        files = f"{section.tls_cert} and {section.tls_key}"
        raise SpecError(f"web.tls_cert, web.tls_key: {files} cannot be used: {error.strerror or error}") from None


def _certificate_mtimes(section: WebSection) -> list[int]:
    files = (Path(section.tls_cert), Path(section.tls_key))
    return [file.stat().st_mtime_ns if file.exists() else 0 for file in files]
