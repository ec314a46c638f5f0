"""The table of REST routes. Handlers, the checks of roles and parameters, and OpenAPI follow from it.

path below /api/v1 ──► Route ──► parameters as a struct ──► handler ──► a struct ──► JSON
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec
from aiohttp import web

from jobrunner.errors import SpecError
from jobrunner.protocol.views import View
from jobrunner.web.authorization import Caller, WebRole
from jobrunner.web.source import Source

API = "/api/v1"


class Parameters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Values of a request. Fields that the path does not name come from the query or, for POST, from the JSON body."""


class NoParameters(Parameters, frozen=True):
    pass


class TextResponse(msgspec.Struct, frozen=True):
    """An answer that is no struct. `body` may come in pieces."""

    body: bytes | AsyncIterator[bytes]
    headers: dict[str, str] = {}


class StreamResult(msgspec.Struct, frozen=True):
    """An answer that goes on until the reader leaves."""

    serve: Callable[[web.Request], Awaitable[web.StreamResponse]]


Handler = Callable[[Source, Any, Caller], Awaitable[View | TextResponse | StreamResult]]


class Route(msgspec.Struct, frozen=True):
    """`path` is below API, with names of parameters in braces. `answer` is a struct or a media type.

    The first line of the handler's docstring is the route's title in OpenAPI.
    """

    method: str
    path: str
    parameters: type[Parameters]
    answer: type[View] | str
    handler: Handler
    role: WebRole = WebRole.VIEW
    created: bool = False  # The answer is a new thing at PATH/ID: 201, with `Location`.
    waits: bool = False  # Mostly for other processes: then it does not count as work of this one.

    @property
    def path_names(self) -> list[str]:
        return re.findall(r"\{(\w+)\}", self.path)


class Table:
    """Finds routes by path."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self.routes = routes
        self._patterns: dict[re.Pattern[str], dict[str, Route]] = {}
        for route in routes:
            pattern = re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", route.path))
            self._patterns.setdefault(pattern, {})[route.method] = route

    def find(self, path: str) -> tuple[Mapping[str, Route], dict[str, str]]:
        """Return the routes at this path by method, and the values that the path has. No routes: unknown path."""
        for pattern, routes in self._patterns.items():
            if match := pattern.fullmatch(path):
                return routes, match.groupdict()
        return {}, {}


def from_query(kind: type[Parameters], path: Mapping[str, str], query: Mapping[str, list[str]]) -> Parameters:
    """Return the parameters of a request without a body. Raises SpecError naming the wrong one."""
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    given: dict[str, Any] = dict(path)
    for name, texts in query.items():
        if name in path or name not in fields:
            allowed = ", ".join(name for name in fields if name not in path)
            raise SpecError(f"query: found {name}, allowed: {allowed or 'nothing'}")
        many = isinstance(fields[name].default, tuple)
        if not many and len(texts) > 1:
            raise SpecError(f"{name}: found {len(texts)} values, allowed: one")
        given[name] = texts if many else texts[0]
    return _convert(given, kind)


def from_body(kind: type[Parameters], path: Mapping[str, str], body: bytes) -> Parameters:
    """Return the parameters of a request with a JSON body. No body stands for an empty one. Raises SpecError."""
    try:
        given = msgspec.json.decode(body or b"{}", type=dict[str, Any])
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise SpecError(f"body: {error}") from None
    if both := next((name for name in path if name in given), None):
        raise SpecError(f"body: found {both}, which the path has already")
    return _convert({**given, **path}, kind)


def _convert(given: dict[str, Any], kind: type[Parameters]) -> Parameters:
    try:
        return msgspec.convert(given, kind, strict=False)  # A number in a path or a query is text.
    except msgspec.ValidationError as error:
        text, _, place = str(error).partition(" - at `$.")
        raise SpecError(f"{place.rstrip('`')}: {text}" if place else text) from None
