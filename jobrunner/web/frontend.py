"""Answers all requests that do not come from the cluster itself. Each process that people can reach has one Door.

request ──► guard: a known name ──► page, probes: no role needed
                                └─► guard: no other site ──► login
                                                         └─► guard: a role ──► the process's own answer: REST, metrics

    GET livez      200 while the process works: its loop turns, and its disk answers. Restart it if not.
    GET readyz     200 while it is of use to others. `?verbose` says for both what was checked.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from aiohttp import web

from jobrunner.errors import Denied, SpecError
from jobrunner.host import pages_address
from jobrunner.rpc.address import join_address
from jobrunner.rpc.listener import Listener
from jobrunner.rpc.server import bind, http_logger
from jobrunner.spec.settings import WebSection
from jobrunner.web.authorization import READS, Authorizer, Caller, WebRole
from jobrunner.web.login import LOGIN, TICKETS, Login
from jobrunner.web.static_files import StaticFile, read_static_files

HEADERS = {
    # Texts of users can't become scripts, styles or addresses of other hosts, even if the page has a mistake.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Server": "jobrunner",  # Without the versions of our libraries.
}


class HealthCheck(msgspec.Struct, frozen=True):
    """Something that a probe asks for. `vital`: only a restart can mend it."""

    name: str
    ok: bool
    vital: bool = False


class FrontEnd:
    def __init__(
        self,
        guard: Authorizer,
        answer: Callable[[web.Request, Caller], Awaitable[web.StreamResponse]],
        *,
        health: Callable[[], Sequence[HealthCheck]],
        has_page: bool = True,
    ) -> None:
        """`answer` gets the requests of callers that have a role."""
        self.login = Login(guard)
        # Called with the requests of these callers, so that their connections stay open: see listener.py.
        self.let_in: list[Callable[[web.Request], None]] = []
        self._guard = guard
        self._answer = answer
        self._health = health
        self._files: Mapping[str, StaticFile] | None = None if has_page else {}

    async def answer(self, request: web.Request) -> web.StreamResponse:
        try:
            response = await self._pass(request)
        except Denied as error:
            response = refuse(403, error)
        except SpecError as error:
            response = refuse(400, error)
        if not response.prepared:  # A stream of events has been sent already.
            for name, value in HEADERS.items():
                response.headers.setdefault(name, value)
            response.headers.setdefault("Cache-Control", "no-store")
        return response

    async def _pass(self, request: web.Request) -> web.StreamResponse:
        guard, path = self._guard, request.path
        guard.check_name(request.headers)
        if request.method in READS:
            if path in ("/livez", "/readyz"):
                return self._probe(request)
            if self._files is None:
                self._files = await asyncio.to_thread(read_static_files)  # It takes longer than a master has.
            if path in self._files:
                return web.Response(body=self._files[path].data, headers=self._files[path].headers)
        guard.check_origin(request.method, request.headers)
        if path == LOGIN:
            return await self.login.handle_login(request)
        try:
            caller = await guard.caller(request.headers, request.cookies)
        except Denied as error:
            return refuse(401, error)
        if caller.role is WebRole.NONE:
            return refuse(401, Denied("sign in, or send a token: see `jobrunner ui` and `jobrunner token create`"))
        for let_in in self.let_in:
            let_in(request)
        if path == TICKETS and request.method == "POST":
            return await self.login.handle_tickets(request, caller)
        return await self._answer(request, caller)

    def _probe(self, request: web.Request) -> web.Response:
        checks = [check for check in self._health() if check.vital or request.path == "/readyz"]
        lines = [f"{check.name}: {'ok' if check.ok else 'failed'}" for check in checks]
        ok = all(check.ok for check in checks)
        shown = lines if "verbose" in request.query else ["ok" if ok else "failed"]
        return web.Response(status=200 if ok else 503, text="\n".join(shown) + "\n")


def problem(status: int, kind: str, detail: str) -> web.Response:
    """Return an error as application/problem+json. `kind` is its class in errors.py."""
    body = {"title": web.Response(status=status).reason, "status": status, "detail": detail, "kind": kind}
    return web.Response(status=status, body=msgspec.json.encode(body), content_type="application/problem+json")


def refuse(status: int, error: Denied | SpecError) -> web.Response:
    answer = problem(status, type(error).__name__, str(error))
    if status == 401:
        answer.headers["WWW-Authenticate"] = "Bearer"
    return answer


# --- page server -----------------------------------------------------------------------------------------------------
# Serves a Door at an address of its own: `web.listen` of a master, or the user's loopback for `jobrunner ui`.
#
# Here browsers need no certificate of the cluster. No request of the cluster's own processes is answered.

logger = logging.getLogger(__name__)

_NOBODY_S = 60.0  # Who has not signed in for so long is disconnected. Browsers connect again by themselves.
_CLOSE_S = 0.1
_RENEW_S = 60.0
_RETRY_S = 10.0


class PageServer:
    def __init__(self, door: FrontEnd) -> None:
        self._frontend = door
        self._runner: web.AppRunner | None = None
        self._listener: Listener | None = None

    async def start(self, host: str, port: int, *, shared: bool = False, context: ssl.SSLContext | None = None) -> str:
        """Listen, and return "host:port". Port 0 lets the system choose. For `shared` see `bind`. Raises SpecError."""
        sock = bind(host, port, shared=shared)
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._frontend.answer)
        self._runner = web.AppRunner(
            app, access_log=None, handle_signals=False, shutdown_timeout=_CLOSE_S, logger=http_logger
        )
        await self._runner.setup()
        assert self._runner.server is not None
        listener = Listener(sock, self._runner.server, authenticate_s=_NOBODY_S, context=context)
        self._frontend.let_in.append(lambda request: listener.authenticated(request.protocol))
        self._listener = listener
        listener.start()
        return join_address(*sock.getsockname()[:2])

    async def stop(self) -> None:
        if self._listener is not None:
            await self._listener.stop()
        if self._runner is not None:
            await self._runner.cleanup()


class TeamPages:
    """Serves pages at `web.listen` until `close`.

    Masters of one machine share the port, so it answers as long as one of them lives. A certificate that is replaced on
    disk is used within a minute.
    """

    def __init__(self, door: FrontEnd, section: WebSection) -> None:
        self._server = PageServer(door)
        self._section = section
        self._task = asyncio.create_task(self._serve())

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self._server.stop()

    async def _serve(self) -> None:
        section, context = self._section, None
        address = pages_address(section)
        assert address is not None, "web.listen is not set"
        # A taken port or a missing file must not end a master: the cluster's work does not depend on its pages.
        said = ""
        while True:
            try:
                if section.tls_cert:
                    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                    _load(context, section)
                bound = await self._server.start(*address, shared=True, context=context)
                break
            except SpecError as error:
                if str(error) != said:
                    said = str(error)
                    logger.error("no pages at web.listen yet: %s", said)
                await asyncio.sleep(_RETRY_S)
        logger.info("serves pages at %s://%s", "https" if context else "http", bound)
        await self._renew(context)

    async def _renew(self, context: ssl.SSLContext | None) -> None:
        loaded = _version(self._section)
        while context is not None:
            await asyncio.sleep(_RENEW_S)
            if (found := _version(self._section)) != loaded:
                try:
                    _load(context, self._section)
                    loaded = found
                    logger.info("uses the new certificate %s", self._section.tls_cert)
                except SpecError as error:  # Maybe only one of the two files is new yet.
                    logger.warning("keeps the old certificate: %s", error)


def _load(context: ssl.SSLContext, section: WebSection) -> None:
    try:
        context.load_cert_chain(section.tls_cert, section.tls_key)
    except OSError as error:  # This includes errors of ssl.
        files = f"{section.tls_cert} and {section.tls_key}"
        raise SpecError(f"web.tls_cert, web.tls_key: {files} cannot be used: {error.strerror or error}") from None


def _version(section: WebSection) -> list[int]:
    files = (Path(section.tls_cert), Path(section.tls_key))
    return [file.stat().st_mtime_ns if file.exists() else 0 for file in files]
