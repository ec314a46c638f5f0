"""Authentication and authorization for all requests from outside the cluster.

1. `Host` must be an IP address or a known name, to prevent DNS rebinding.
2. The request must not be cross-origin, according to headers that the browser sets and pages cannot forge.
3. Methods other than GET and HEAD must send JSON, which an HTML form cannot do.
4. The caller must have a role, from the cluster token, an access token or a cookie.

Requests that expose no data, such as static files, need only the first check. Otherwise the checks do not depend on the
method or path, so a new route cannot omit one.
"""

import hmac
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime
from enum import IntEnum, StrEnum
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from jobrunner.protocol.rpc.address import ip_of, split_address
from jobrunner.support.errors import Denied, SpecError

# An access token or a cookie:
#
#     jr_view_grafana_0_6947c1d0_5b1f…        kind, role, user, generation, expiry (Unix time), signature
#
# The signing key is derived from the cluster token, so any process can verify a token without keeping a list.
# `jobrunner token revoke` writes a per-user key in the key-value store. That key's revision is the user's
# generation, and tokens from any other generation are rejected.

COOKIE_S = 12 * 3600
_SIGNATURE_CHARS = 32
_USER = re.compile(r"[A-Za-z0-9._@-]{1,64}")


class WebRole(IntEnum):
    """A caller's permission level. Each role includes the lower ones."""

    NONE = 0  # Static files and health probes only.
    VIEW = 1
    SUBMIT = 2  # Submit jobs and kill own jobs.
    OPERATE = 3


class GrantKind(StrEnum):
    TOKEN = "jr"
    COOKIE = "jc"


class Grant(msgspec.Struct, frozen=True):
    """The claims in a signed token or cookie."""

    kind: GrantKind
    role: WebRole
    user: str
    generation: int
    expires_s: int  # Unix time.


class Signer:
    """Signing and verification of grants."""

    def __init__(self, cluster_token: str) -> None:
        self._key = hmac.digest(cluster_token.encode(), b"jobrunner access", "sha256")

    def sign(self, grant: Grant) -> str:
        text = f"{grant.kind}_{grant.role.name.lower()}_{grant.user}_{grant.generation:x}_{grant.expires_s:x}"
        return f"{text}_{self._signature(text)}"

    def read(self, kind: GrantKind, text: str, now_s: float) -> Grant:
        """Verify `text` and return its grant. Raises Denied if it is expired or not signed by this cluster."""
        body, _, signature = text.rpartition("_")
        given = signature.encode(errors="surrogateescape")
        if not hmac.compare_digest(given, self._signature(body).encode()) or not body.startswith(f"{kind}_"):
            raise Denied("invalid token for this cluster")
        start, generation, expires = body.rsplit("_", 2)
        _, role, user = start.split("_", 2)
        grant = Grant(
            kind=kind, role=WebRole[role.upper()], user=user, generation=int(generation, 16), expires_s=int(expires, 16)
        )
        if grant.expires_s <= now_s:
            raise Denied(f"token expired on {datetime.fromtimestamp(grant.expires_s, UTC):%Y-%m-%d %H:%M} UTC")
        return grant

    def _signature(self, text: str) -> str:
        return hmac.digest(self._key, text.encode(errors="surrogateescape"), "sha256").hex()[:_SIGNATURE_CHARS]


def check_user(name: str) -> str:
    """Validate and return a token's user name. Raises SpecError if it is invalid."""
    if not _USER.fullmatch(name):
        raise SpecError(f"name: found {name!r}, allowed: up to 64 letters, digits, and any of . _ @ -")
    return name


def generation_key(user: str) -> str:
    """Return the key whose revision is the user's generation. The generation is 0 if the key is absent."""
    return f"jobrunner/tokens-revoked/{user}"


READS = ("GET", "HEAD")
JSON = "application/json"
_OWN_SITES = ("same-origin", "none")  # "none": the user typed the URL or opened a bookmark.
_BEARER = "Bearer "


class Caller(msgspec.Struct, frozen=True):
    """A request's identity. `user` is the name in the caller's token, or "" for the cluster token."""

    role: WebRole
    user: str = ""


ANONYMOUS = Caller(WebRole.NONE)


class Authorizer:
    """The host, origin and credential checks for requests.

    `host_names` are the names, with or without a port, by which browsers may reach this process. `generation` returns a
    user's token generation, or raises Unavailable if it cannot tell.
    """

    def __init__(
        self,
        *,
        cluster_id: str,
        cluster_token: str,
        host_names: Iterable[str],
        generation: Callable[[str], Awaitable[int]],
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.signer = Signer(cluster_token)
        self.host_names = {split_address(name.strip())[0] for name in host_names} - {""}
        self.generation = generation
        self.wall = wall
        # Cookies are shared across a host's ports, so each cluster needs its own cookie name.
        self.cookie = f"jobrunner-{cluster_id[:8]}"
        self._cluster_token = cluster_token.encode()

    def check_name(self, headers: Mapping[str, str]) -> None:
        """Raise Denied if the Host header is an unknown name. Browsers always send this header."""
        host, _ = split_address(headers.get("Host", ""))
        if host and host != "localhost" and ip_of(host) is None and host not in self.host_names:
            raise Denied(f"host: found {host}, allowed: an IP address, or a name in web.hosts")

    def check_origin(self, method: str, headers: Mapping[str, str]) -> None:
        """Raise Denied if the request may be cross-origin."""
        site = headers.get("Sec-Fetch-Site")
        origin = headers.get("Origin")
        if site is not None:
            if site not in _OWN_SITES:
                raise Denied("cross-origin requests are not allowed")
        elif origin is not None and not self._is_own(origin, headers.get("Host", "")):
            raise Denied(f"cross-origin requests are not allowed; if {origin} is this cluster, add it to web.hosts")
        if method not in READS and headers.get("Content-Type", "").partition(";")[0].strip().lower() != JSON:
            raise Denied(f"{method} needs the header Content-Type: {JSON}")

    async def caller(self, headers: Mapping[str, str], cookies: Mapping[str, str]) -> Caller:
        """Return the caller, or ANONYMOUS if there is no token or cookie.

        Raises Denied for an invalid token. An invalid or expired cookie is ignored.
        """
        if given := headers.get("Authorization", ""):
            return await self.caller_of_token(given.removeprefix(_BEARER).strip())
        for name in (f"__Host-{self.cookie}", self.cookie):
            if name in cookies:
                try:
                    return await self._caller_of(self.signer.read(GrantKind.COOKIE, cookies[name], self.wall()))
                except Denied:
                    continue
        return ANONYMOUS

    async def caller_of_token(self, token: str) -> Caller:
        """Return the caller identified by the cluster token or an access token. Raises Denied."""
        if hmac.compare_digest(token.encode(errors="surrogateescape"), self._cluster_token):
            return Caller(WebRole.OPERATE)
        return await self._caller_of(self.signer.read(GrantKind.TOKEN, token, self.wall()))

    async def _caller_of(self, grant: Grant) -> Caller:
        if await self.generation(grant.user) != grant.generation:
            raise Denied(f"the tokens of {grant.user} were revoked")
        return Caller(grant.role, grant.user)

    def _is_own(self, origin: str, host: str) -> bool:
        """Return whether `origin` is one of this server's own addresses."""
        parts = urlsplit(origin)
        return bool(parts.netloc) and (parts.netloc.lower() == host.lower() or parts.hostname in self.host_names)


def is_secure(request: web.Request) -> bool:
    """Return whether the browser uses TLS, even if a proxy terminates it. A forged `Origin` is harmless here."""
    return request.secure or request.headers.get("Origin", "").startswith("https://")


AUTHORIZER = web.RequestKey("authorizer", Authorizer)  # Set for a request once its caller is authenticated.


async def check_again(request: web.Request) -> None:
    """Raise Denied if a request's token or cookie has expired or been revoked since it began, or Unavailable."""
    authorizer = request.get(AUTHORIZER)
    if authorizer is not None and await authorizer.caller(request.headers, request.cookies) == ANONYMOUS:
        raise Denied("this session has expired or was revoked")
