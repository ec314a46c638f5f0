"""Answers requests of people and of their programs, after frontend.py has found out who they are.

request ──► a route of rest.py ──► JSON
                 └──► errors: application/problem+json (RFC 9457)
"""

import asyncio
import gzip
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext

import msgspec
from aiohttp import web

from jobrunner.clock import DurationCounts
from jobrunner.errors import Denied, JobrunnerError, Refused, SpecError, Unavailable, UnknownJob
from jobrunner.protocol.views import JobView, View
from jobrunner.web.authorization import Caller
from jobrunner.web.frontend import problem
from jobrunner.web.rest import TABLE
from jobrunner.web.routes import API, Route, StreamResult, TextResponse, from_body, from_query
from jobrunner.web.source import Source

# --- answer cache ----------------------------------------------------------------------------------------------------
# Lets callers that ask for the same share an answer, such as people who look at the same job.
#
# A caller that follows events names the last one with the header `jobrunner-index`. It is an index of the log. An
# answer that was made later shows all that the caller has heard of, so it may be an old one. A caller without this
# header gets a new answer.

_SHARED_S = 1.0  # What changes without an entry of the log, such as the time left, may be so old.
_SHARED_MAX = 64


class EncodedResponse(msgspec.Struct, frozen=True):
    body: bytes
    headers: dict[str, str]


class _Made(msgspec.Struct, frozen=True):
    index: int
    at: float
    answer: asyncio.Task[EncodedResponse]


class ResponseCache:
    def __init__(self, index: Callable[[], int]) -> None:
        """`index` returns the index of the last entry that a new answer would show."""
        self._index = index
        self._made: dict[str, _Made] = {}

    async def get(
        self, key: str, heard: int, make: Callable[[], Coroutine[None, None, EncodedResponse]]
    ) -> EncodedResponse:
        """Return what `make` has returned for this key, if that shows the entry `heard`. Otherwise, call it."""
        now, made = asyncio.get_running_loop().time(), self._made.get(key)
        if made is None or made.index < heard or now - made.at > _SHARED_S or _has_failed(made.answer):
            self._made.pop(key, None)
            made = self._made[key] = _Made(self._index(), now, asyncio.create_task(make()))
            if len(self._made) > _SHARED_MAX:
                del self._made[next(iter(self._made))]
        return await asyncio.shield(made.answer)  # A caller that gives up must not cancel it for the others.


def _has_failed(answer: asyncio.Task[EncodedResponse]) -> bool:
    return answer.done() and (answer.cancelled() or answer.exception() is not None)


# --- app -------------------------------------------------------------------------------------------------------------

BUSY_MAX = 8  # Requests that are worked on at once. The masters have other work.
_BUSY_S = 2.0  # Others wait for so long.
_RETRY_S = 1
_PACKED_BYTES_MIN = 4096
_PACK_LEVEL = 1  # The fastest. Higher levels make columns of tasks hardly smaller.
INDEX = "jobrunner-index"  # The last entry of the log that an answer shows, or that a caller has heard of.
_STATUSES: dict[type[JobrunnerError], int] = {  # The first class that fits counts.
    SpecError: 400,
    UnknownJob: 404,
    Denied: 403,
    Refused: 409,
    Unavailable: 503,
    JobrunnerError: 500,
}


class App:
    def __init__(self, source: Source) -> None:
        self._source = source
        self.times: dict[tuple[str, str], DurationCounts] = {}  # Of requests by route and status, without streams.
        self._busy = asyncio.Semaphore(BUSY_MAX)
        self._shared = ResponseCache(source.index)

    async def answer(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Answer a request. Errors become answers, too."""
        routes, values = TABLE.find(request.path.removeprefix(API)) if request.path.startswith(f"{API}/") else ({}, {})
        if not routes:
            return problem(404, "UnknownPath", f"there is no {request.path}")
        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            allowed = ", ".join(routes)
            answer = problem(405, "UnknownMethod", f"method: found {request.method}, allowed: {allowed}")
            answer.headers["Allow"] = allowed
            return answer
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
            found, needed = caller.role.name.lower(), route.role.name.lower()
            raise Denied(f"role: found {found}, needed: {needed}")
        if request.method == "POST":
            asked = from_body(route.parameters, values, await request.read())
        else:
            query = {name: request.query.getall(name) for name in request.query}
            asked = from_query(route.parameters, values, query)

        async def handle() -> View | TextResponse | StreamResult:
            async with nullcontext() if route.waits else self._turn():
                return await route.handler(self._source, asked, caller)

        if isinstance(route.answer, str):
            answer = await handle()
            if isinstance(answer, StreamResult):
                return await answer.serve(request)
            assert isinstance(answer, TextResponse)
            return _text_response(route.answer, answer)

        return await self._share(request, route, handle)

    async def _share(
        self, request: web.Request, route: Route, handle: Callable[[], Awaitable[View | TextResponse | StreamResult]]
    ) -> web.Response:
        """Return the answer of `handle` as JSON, or one that somebody else has got and that shows as much."""
        packs, heard = "gzip" in request.headers.get("Accept-Encoding", ""), request.headers.get(INDEX, "")

        async def make() -> EncodedResponse:
            headers = {INDEX: str(index)} if (index := self._source.index()) else {}
            answer = await handle()
            if route.created:
                assert isinstance(answer, JobView)
                headers["Location"] = f"jobs/{answer.id}"  # Relative, since a proxy may have a path of its own.
            body = msgspec.json.encode(answer)
            if packs and len(body) >= _PACKED_BYTES_MIN:
                headers["Content-Encoding"] = "gzip"
                body = await asyncio.to_thread(gzip.compress, body, _PACK_LEVEL)
            return EncodedResponse(body, headers)

        if route.method == "GET" and heard.isdecimal():  # What callers get does not depend on who they are.
            made = await self._shared.get(f"{packs} {request.path_qs}", int(heard[:19]), make)
        else:
            made = await make()
        headers = {"Cache-Control": "no-store", **made.headers}
        status = 201 if route.created else 200
        return web.Response(status=status, body=made.body, content_type="application/json", headers=headers)

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Wait until few enough requests are worked on. Raises Unavailable."""
        try:
            async with asyncio.timeout(_BUSY_S):
                await self._busy.acquire()
        except TimeoutError:
            raise Unavailable(f"{BUSY_MAX} other requests are worked on: try again") from None
        try:
            yield
        finally:
            self._busy.release()


def _text_response(kind: str, answer: TextResponse) -> web.Response:
    headers = {"Cache-Control": "no-store", **answer.headers}
    charset = "utf-8" if kind.startswith("text/") else None
    response = web.Response(
        body=answer.body, content_type=kind, charset=charset, headers=headers, zlib_executor_size=0
    )  # A thread compresses it, beside the masters' work.
    if not isinstance(answer.body, bytes) or len(answer.body) >= _PACKED_BYTES_MIN:
        response.enable_compression()
    return response


def problem_of(error: JobrunnerError) -> web.Response:
    status = next(status for kind, status in _STATUSES.items() if isinstance(error, kind))
    answer = problem(status, type(error).__name__, str(error))
    if status == 503:
        answer.headers["Retry-After"] = str(_RETRY_S)
    return answer
