"""REST dispatch for requests that frontend.py has authenticated.

request ──► route in rest.py ──► JSON
                 └──► errors: application/problem+json (RFC 9457)
"""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.authorization import Caller, check_again
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.cluster.web.api.routes import API, Route, StreamResult, TextResponse, from_body, from_query
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.cluster.web.servers.frontend import problem, problem_of
from jobrunner.protocol.status import public_form
from jobrunner.support.errors import Denied, JobrunnerError, Unavailable
from jobrunner.support.system.clock import DurationCounts

BUSY_MAX = 8  # Maximum concurrent requests, to leave the master time for its other work.
_BUSY_S = 2.0  # How long further requests wait before they are rejected.
_COMPRESS_BYTES_MIN = 4096


class App:
    def __init__(self, source: ApiBackend) -> None:
        self._source = source
        self.times: dict[tuple[str, str], DurationCounts] = {}  # By route and status, excluding streams.
        self._busy = asyncio.Semaphore(BUSY_MAX)

    async def handle(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Handle a request, converting errors to problem responses."""
        routes: Mapping[str, Route] = {}
        if request.path.startswith(f"{API}/"):
            routes, values = TABLE.find(request.path.removeprefix(API))
        if not routes:
            return problem(404, "UnknownPath", f"there is no {request.path}")
        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            allowed = ", ".join(routes)
            result = problem(405, "UnknownMethod", f"method: found {request.method}, allowed: {allowed}")
            result.headers["Allow"] = allowed
            return result
        began = time.perf_counter()
        try:
            response = await self._call(request, route, values, caller)
        except JobrunnerError as error:
            response = problem_of(error)
        if not response.prepared:
            times = self.times.setdefault((route.path, str(response.status)), DurationCounts())
            times.add(time.perf_counter() - began)
        return response

    async def _call(
        self, request: web.Request, route: Route, values: dict[str, str], caller: Caller
    ) -> web.StreamResponse:
        if caller.role < route.role:
            found = caller.role.name.lower()
            needed = route.role.name.lower()
            raise Denied(f"role: found {found}, needed: {needed}")
        if request.method == "POST":
            params = from_body(route.parameters, values, await request.read())
            await check_again(request)  # The caller decides how long the body takes.
        else:
            query = {name: request.query.getall(name) for name in request.query}
            params = from_query(route.parameters, values, query)

        if route.waits:  # It would hold a permit for a long time without using the master.
            result = await route.handler(self._source, params, caller)
        else:
            async with self._acquire_permit():
                result = await route.handler(self._source, params, caller)
        if isinstance(result, StreamResult):
            return await result.serve(request)
        if isinstance(result, TextResponse):
            return _text_response(route.media_type, result)
        return _text_response("application/json", TextResponse(msgspec.json.encode(public_form(result))))

    @asynccontextmanager
    async def _acquire_permit(self) -> AsyncIterator[None]:
        """Acquire a permit under the concurrency limit. Raises Unavailable on timeout."""
        try:
            async with asyncio.timeout(_BUSY_S):
                await self._busy.acquire()
        except TimeoutError:
            raise Unavailable(f"{BUSY_MAX} other requests are in progress: retry later") from None
        try:
            yield
        finally:
            self._busy.release()


def _text_response(kind: str, result: TextResponse) -> web.Response:
    headers = {"Cache-Control": "no-store", **result.headers}
    charset = "utf-8" if kind.startswith("text/") else None
    # zlib_executor_size=0 compresses in a thread, off the master's event loop.
    response = web.Response(body=result.body, content_type=kind, charset=charset, headers=headers, zlib_executor_size=0)
    if len(result.body) >= _COMPRESS_BYTES_MIN:
        response.enable_compression()
    return response
