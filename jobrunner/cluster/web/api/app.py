"""REST dispatch and response caching for requests that frontend.py has authenticated.

request ──► route in rest.py ──► JSON
                 └──► errors: application/problem+json (RFC 9457)
"""

import asyncio
import gzip
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.authorization import Caller, reauthenticate
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.cluster.web.api.routes import API, Route, StreamResult, TextResponse, from_body, from_query
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.cluster.web.servers.frontend import problem, problem_of
from jobrunner.protocol.status import public_form
from jobrunner.support.errors import ClusterUnavailable, Denied, JobrunnerError
from jobrunner.support.system.clock import DurationCounts

# Identical requests, such as those from users viewing the same job, share one response.
#
# A client that follows events sends the log index of its last event in the `jobrunner-index` header. A cached response
# built at or after that index reflects everything the client has seen. Requests without the header bypass the cache.

# Maximum staleness of values that change without a log entry, such as the time left.
_CACHE_TTL_S = 1.0

_CACHE_ENTRIES_MAX = 64


class EncodedResponse(msgspec.Struct, frozen=True):
    body: bytes
    headers: dict[str, str]


class _CacheEntry(msgspec.Struct, frozen=True):
    index: int
    at: float  # When the entry was created, on the event loop's clock.
    response: asyncio.Task[EncodedResponse]


class ResponseCache:
    def __init__(self, index: Callable[[], int]) -> None:
        """Create a cache. `index` returns the last log index that a fresh response would reflect."""
        self._index = index
        self._entries: dict[str, _CacheEntry] = {}

    async def get(
        self, key: str, min_index: int, make: Callable[[], Coroutine[None, None, EncodedResponse]]
    ) -> EncodedResponse:
        """Return the cached response for `key` if it reflects log entry `min_index`; otherwise call `make`."""
        now = asyncio.get_running_loop().time()
        entry = self._entries.get(key)
        if entry is None or entry.index < min_index or now - entry.at > _CACHE_TTL_S or _has_failed(entry.response):
            self._entries.pop(key, None)
            entry = self._entries[key] = _CacheEntry(self._index(), now, asyncio.create_task(make()))
            if len(self._entries) > _CACHE_ENTRIES_MAX:
                del self._entries[next(iter(self._entries))]

        # One caller's cancellation must not affect the others.
        return await asyncio.shield(entry.response)


def _has_failed(result: asyncio.Task[EncodedResponse]) -> bool:
    return result.done() and (result.cancelled() or result.exception() is not None)


CONCURRENT_REQUESTS_MAX = 8  # Leaves the master time for its other work.

# How long further requests wait before they are rejected.
_PERMIT_TIMEOUT_S = 2.0

_COMPRESS_BYTES_MIN = 4096

# Fastest. Higher levels barely shrink the large responses, which list tasks.
_GZIP_LEVEL = 1

# The last log entry reflected in a response or seen by a client.
INDEX = "jobrunner-index"


class App:
    def __init__(self, source: ApiBackend) -> None:
        self._source = source
        self.times: dict[tuple[str, str], DurationCounts] = {}  # Latency by route and status, excluding streams.
        self._permits = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)
        self._cache = ResponseCache(source.index)

    async def handle(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Handle a request, converting errors to problem responses."""
        routes: Mapping[str, Route] = {}
        if request.path.startswith(f"{API}/"):
            routes, values = TABLE.find(request.path.removeprefix(API))  # Routes by method; path parameters.
        if not routes:
            return problem(404, "UnknownPath", f"there is no {request.path}")

        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            allowed = ", ".join(routes)
            result = problem(405, "UnknownMethod", f"this path accepts {allowed}, not {request.method}")
            result.headers["Allow"] = allowed
            return result

        began_at = time.perf_counter()
        try:
            response = await self._call(request, route, values, caller)
        except JobrunnerError as error:
            response = problem_of(error)
        if not response.prepared:
            times = self.times.setdefault((route.path, str(response.status)), DurationCounts())
            times.add(time.perf_counter() - began_at)
        return response

    async def _call(
        self, request: web.Request, route: Route, values: dict[str, str], caller: Caller
    ) -> web.StreamResponse:
        if caller.role < route.role:
            raise Denied(f"this request needs the role {route.role.name.lower()}, not {caller.role.name.lower()}")
        if request.method == "POST":
            params = from_body(route.parameters, values, await request.read())
            # The token may have been revoked while a slow client sent the body.
            await reauthenticate(request)
        else:
            query = {name: request.query.getall(name) for name in request.query}
            params = from_query(route.parameters, values, query)

        async def handle() -> msgspec.Struct | TextResponse | StreamResult:
            # The handler mostly waits for other processes, so it must not hold a permit.
            if route.waits:
                return await route.handler(self._source, params, caller)
            async with self._acquire_permit():
                return await route.handler(self._source, params, caller)

        # A media type: the handler returns text or a stream, not a struct.
        if isinstance(route.response, str):
            result = await handle()
            if isinstance(result, StreamResult):
                return await result.serve(request)
            assert isinstance(result, TextResponse)
            return _text_response(route.response, result)

        return await self._cached(request, route, caller, handle)

    async def _cached(
        self,
        request: web.Request,
        route: Route,
        caller: Caller,
        handle: Callable[[], Awaitable[msgspec.Struct | TextResponse | StreamResult]],
    ) -> web.Response:
        """Return the result of `handle` as JSON, or a sufficiently recent cached response."""
        accepts_gzip = "gzip" in request.headers.get("Accept-Encoding", "")
        min_index = request.headers.get(INDEX, "")

        async def make() -> EncodedResponse:
            headers = {}
            if index := self._source.index():
                headers[INDEX] = str(index)
            result = await handle()
            # Omits the type tags that RPC messages have.
            body = msgspec.json.encode(public_form(result))
            if accepts_gzip and len(body) >= _COMPRESS_BYTES_MIN:
                headers["Content-Encoding"] = "gzip"
                body = await asyncio.to_thread(gzip.compress, body, _GZIP_LEVEL)
            return EncodedResponse(body, headers)

        # A response may depend on the caller's role, but not on who the caller is.
        if route.method == "GET" and min_index.isdecimal():
            key = f"{caller.role} {accepts_gzip} {request.path_qs}"
            encoded = await self._cache.get(key, int(min_index[:19]), make)
        else:
            encoded = await make()
        headers = {"Cache-Control": "no-store", **encoded.headers}
        return web.Response(body=encoded.body, content_type="application/json", headers=headers)

    @asynccontextmanager
    async def _acquire_permit(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_PERMIT_TIMEOUT_S):
                await self._permits.acquire()
        except TimeoutError:
            raise ClusterUnavailable(f"{CONCURRENT_REQUESTS_MAX} other requests are in progress: retry later") from None
        try:
            yield
        finally:
            self._permits.release()


def _text_response(media_type: str, result: TextResponse) -> web.Response:
    headers = {"Cache-Control": "no-store", **result.headers}
    charset = "utf-8" if media_type.startswith("text/") else None
    # zlib_executor_size=0 compresses in a thread, off the master's event loop.
    response = web.Response(
        body=result.body, content_type=media_type, charset=charset, headers=headers, zlib_executor_size=0
    )
    if len(result.body) >= _COMPRESS_BYTES_MIN:
        response.enable_compression()
    return response
