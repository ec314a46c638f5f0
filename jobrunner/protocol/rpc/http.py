"""The HTTP side of a process's port. `server.py` imports it for the first request, because aiohttp is slow to import.

The internal routes require the cluster token, unless `open_to` allows a role. Requests that a web page may have
triggered (an `Origin` header or, without TLS, a foreign `Host`) are rejected even with the token.

All other paths go to the HTTP front end, which does its own authorization (see `cluster/web/access/`). Without
a front end, they require the cluster token too. With TLS, a caller without a certificate needs a personal token.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import Protocol

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from jobrunner.protocol.rpc.tokens import AccessRole, Grant
from jobrunner.support.errors import ClusterUnavailable, Denied

http_logger = logging.getLogger(__name__)  # aiohttp's messages, mostly handler tracebacks.
http_logger.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

HttpHandler = Callable[[web.Request], Awaitable[web.StreamResponse]]

GRANT = web.RequestKey("grant", Grant)  # Set for a request with a personal token.

_SHUTDOWN_S = 0.1


class HttpHost(Protocol):
    """The part of `RpcServer` that HTTP needs."""

    frontend: HttpHandler | None

    def lacks_certificate(self, transport: asyncio.BaseTransport | None) -> bool: ...
    async def identify(self, token: str, transport: asyncio.BaseTransport | None) -> Grant | None: ...
    def is_own_address(self, address: str) -> bool: ...
    def mark_authenticated(self, request: web.Request) -> None: ...
    async def read_value(self, path: str) -> tuple[HTTPStatus, bytes]: ...


def open_to(role: AccessRole, handler: HttpHandler) -> HttpHandler:
    """Allow personal tokens with this role to call a handler."""
    handler.__dict__["role"] = role
    return handler


def make_runner(server: HttpHost, routes: Iterable[web.RouteDef], value_paths: Iterable[str]) -> web.AppRunner:

    @web.middleware
    async def authorize(request: web.Request, handler: HttpHandler) -> web.StreamResponse:
        frontend = server.frontend if isinstance(request.match_info.http_exception, web.HTTPNotFound) else None
        if frontend is not None and not server.lacks_certificate(request.transport):
            return await frontend(request)

        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        try:
            grant = await server.identify(token if scheme == "Bearer" else "", request.transport)
            if grant is not None and frontend is None:
                grant.require(getattr(request.match_info.handler, "role", None))
                request[GRANT] = grant
        except (Denied, ClusterUnavailable) as error:
            status = HTTPStatus.UNAUTHORIZED if isinstance(error, Denied) else HTTPStatus.SERVICE_UNAVAILABLE
            refusal = web.Response(status=status)
            refusal.force_close()
            return refusal

        if frontend is not None:
            return await frontend(request)

        server.mark_authenticated(request)
        if "Origin" in request.headers:
            return web.Response(status=HTTPStatus.FORBIDDEN, text="browser requests are not allowed (Origin header)\n")
        if not server.is_own_address(request.headers.get("Host", "")):
            return web.Response(status=HTTPStatus.FORBIDDEN, text="unknown host name (Host header)\n")
        return await handler(request)

    async def get_value(request: web.Request) -> web.StreamResponse:
        status, body = await server.read_value(request.path)
        return web.Response(status=status, body=body)

    app = web.Application(middlewares=[authorize])
    app.add_routes(routes)
    # The paths at which the server offers plain bytes, such as blobs.
    for path in value_paths:
        pattern = path
        if path.endswith("/"):
            pattern += "{name}"
        app.router.add_get(pattern, get_value)
    return web.AppRunner(app, access_log=None, handle_signals=False, shutdown_timeout=_SHUTDOWN_S, logger=http_logger)
