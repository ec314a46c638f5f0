"""The REST route table, which drives dispatch, role and parameter checks, and the OpenAPI document.

path under /api/v1 ──► Route ──► parameter struct ──► handler ──► response struct ──► JSON
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, cast

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.authorization import Caller
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.support.errors import SpecError

API = "/api/v1"


class Parameters(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Request parameters. Fields that are not in the path come from the query string or, for POST, the JSON body."""


class NoParameters(Parameters, frozen=True):
    pass


class TextResponse(msgspec.Struct, frozen=True):
    """A response whose body is sent as it is, without JSON encoding."""

    body: bytes
    headers: dict[str, str] = {}


class StreamResult(msgspec.Struct, frozen=True):
    """A response that streams until the client disconnects."""

    serve: Callable[[web.Request], Awaitable[web.StreamResponse]]


Handler = Callable[[ApiBackend, Any, Caller], Awaitable[msgspec.Struct | TextResponse | StreamResult]]


class Route(msgspec.Struct, frozen=True):
    """A REST route. `path` is relative to API, with parameters in braces.

    The handler's annotations give the structs of the parameters and the response. The first line of its docstring
    becomes the OpenAPI summary.
    """

    method: str
    path: str
    handler: Handler
    media_type: str = ""  # Only for a handler that returns a TextResponse or a StreamResult.
    role: AccessRole = AccessRole.VIEW
    waits: bool = False  # Mostly waits on other processes, so it is exempt from the concurrency limit.

    @property
    def parameters(self) -> type[Parameters]:
        return cast(type[Parameters], self.handler.__annotations__["params"])

    @property
    def response(self) -> type[msgspec.Struct] | str:
        return self.media_type or self.handler.__annotations__["return"]

    @property
    def path_names(self) -> list[str]:
        return re.findall(r"\{(\w+)\}", self.path)


class RouteTable:
    def __init__(self, routes: Sequence[Route]) -> None:
        self.routes = routes
        self._patterns: dict[re.Pattern[str], dict[str, Route]] = {}
        for route in routes:
            pattern = re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", route.path))
            self._patterns.setdefault(pattern, {})[route.method] = route

    def find(self, path: str) -> tuple[Mapping[str, Route], dict[str, str]]:
        """Return the matching routes by method and the path parameters. Both are empty for an unknown path."""
        for pattern, routes in self._patterns.items():
            if match := pattern.fullmatch(path):
                return routes, match.groupdict()
        return {}, {}


def from_query(kind: type[Parameters], path: Mapping[str, str], query: Mapping[str, list[str]]) -> Parameters:
    """Parse path and query parameters. Raises SpecError naming the invalid one."""
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    arguments: dict[str, object] = dict(path)
    for name, values in query.items():
        if name in path or name not in fields:
            allowed = ", ".join(name for name in fields if name not in path)
            raise SpecError(f"unknown query parameter {name!r}; this path accepts {allowed or 'none'}")
        is_repeatable = isinstance(fields[name].default, tuple)
        if not is_repeatable and len(values) > 1:
            raise SpecError(f"{name} takes one value, not {len(values)}")
        arguments[name] = values if is_repeatable else values[0]
    return _convert(arguments, kind)


def from_body(kind: type[Parameters], path: Mapping[str, str], body: bytes) -> Parameters:
    """Parse path parameters and a JSON body, treating a missing body as `{}`. Raises SpecError."""
    try:
        arguments = msgspec.json.decode(body or b"{}", type=dict[str, object])
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise SpecError(f"body: {error}") from None
    for name in path:
        if name in arguments:
            raise SpecError(f"the body must not have {name}, which is already in the path")
    return _convert({**arguments, **path}, kind)


def _convert(arguments: dict[str, object], struct_type: type[Parameters]) -> Parameters:
    try:
        # Numbers in a path or query arrive as strings.
        return msgspec.convert(arguments, struct_type, strict=False)
    except msgspec.ValidationError as error:
        text, _, location = str(error).partition(" - at `$.")
        # Only job ids have a pattern.
        if "matching regex" in text:
            text = "expected a whole job id, which is j- and 26 characters, or a UUID"
        if location:
            text = f"{location.rstrip('`')}: {text}"
        raise SpecError(text) from None
