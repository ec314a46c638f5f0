"""Authentication and authorization for all requests from outside the cluster.

1. `Host` must be an IP address or a known name, to prevent DNS rebinding.
2. The request must not be cross-origin, according to headers that the browser sets and pages cannot forge.
3. Methods other than GET and HEAD must send JSON, which an HTML form cannot do.
4. The caller must have a role, from the cluster token, an access token, or a cookie together with its secret.

Requests that expose no data, such as static files, need only the first check. Otherwise the checks do not depend on the
method or path, so a new route cannot omit one.
"""

import hmac
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.proof import proof_response
from jobrunner.protocol.rpc.address import ip_of, split_address
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from jobrunner.support.errors import Denied

COOKIE_TTL_S = 12 * 3600
READS = ("GET", "HEAD")
JSON = "application/json"

# Browsers send a cookie to all ports of its host. So it counts only with this header, whose value only the page's
# origin holds.
SESSION_SECRET = "jobrunner-session"

# "none": the user typed the URL or opened a bookmark.
_OWN_SITES = ("same-origin", "none")

_BEARER = "Bearer "


class Caller(msgspec.Struct, frozen=True):
    """A request's identity. `user` is the name in the caller's token, or "" for the cluster token."""

    role: AccessRole
    user: str = ""


ANONYMOUS = Caller(AccessRole.NONE)


class Authorizer:
    """The host, origin and credential checks for requests.

    `host_names` are the names, with or without a port, by which browsers may reach this process. `generation` returns a
    user's token generation, a number that increases each time the user's tokens are revoked. It may raise
    ClusterUnavailable. A new `session_salt` ends all sessions of browsers.
    """

    def __init__(
        self,
        *,
        cluster_id: str,
        cluster_token: str,
        host_names: Iterable[str],
        generation: Callable[[str], Awaitable[int]],
        session_salt: str = "",
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.signer = Signer(cluster_token)
        self.host_names = {split_address(name.strip())[0] for name in host_names} - {""}
        self.generation = generation
        self.wall = wall
        # Cookies are shared across a host's ports, so each cluster needs its own cookie name.
        self.cookie = f"jobrunner-{cluster_id[:8]}"
        self._cluster_token = cluster_token.encode()
        self._session_salt = session_salt

    def check_host(self, headers: Mapping[str, str]) -> None:
        """Raise Denied if the Host header is an unknown name. Browsers always send this header."""
        host, _ = split_address(headers.get("Host", ""))
        if host and host != "localhost" and ip_of(host) is None and host not in self.host_names:
            raise Denied(f"the host {host} is unknown; use an IP address, or add the name to web.hosts")

    def check_origin(self, method: str, headers: Mapping[str, str]) -> None:
        """Raise Denied if the request may be cross-origin."""
        site = headers.get("Sec-Fetch-Site")
        origin = headers.get("Origin")
        if site is not None:
            if site not in _OWN_SITES:
                raise Denied("cross-origin requests are not allowed")
        elif origin is not None and not self._is_own_origin(origin, headers.get("Host", "")):
            raise Denied(f"cross-origin requests are not allowed; if {origin} is this cluster, add it to web.hosts")
        if method not in READS and headers.get("Content-Type", "").partition(";")[0].strip().lower() != JSON:
            raise Denied(f"{method} needs the header Content-Type: {JSON}")

    async def caller(self, headers: Mapping[str, str], cookies: Mapping[str, str]) -> Caller:
        """Return the caller, or ANONYMOUS if there is no token or cookie.

        Raises Denied for an invalid token. A cookie is ignored if it is invalid, expired or without its secret.
        """
        if authorization := headers.get("Authorization", ""):
            return await self.caller_of_token(authorization.removeprefix(_BEARER).strip())
        secret = headers.get(SESSION_SECRET, "").encode(errors="surrogateescape")
        for cookie in cookies.values():
            if hmac.compare_digest(secret, self.secret_of(cookie).encode()):
                try:
                    return await self._caller_of(self.signer.read(GrantKind.COOKIE, cookie, self.wall()))
                except Denied:
                    continue
        return ANONYMOUS

    def secret_of(self, cookie: str) -> str:
        """Return the value of the header SESSION_SECRET that belongs to a cookie."""
        text = f"jobrunner session{self._session_salt} {cookie}"
        return hmac.digest(self._cluster_token, text.encode(errors="surrogateescape"), "sha256").hex()

    def prove(self, query: Mapping[str, str], port: int) -> dict[str, object]:
        """Respond to a page that asks whether this is still its cluster. See proof.py."""
        return proof_response(self._cluster_token, query, port)

    async def caller_of_token(self, token: str) -> Caller:
        """Return the caller identified by the cluster token or an access token. Raises Denied."""
        if hmac.compare_digest(token.encode(errors="surrogateescape"), self._cluster_token):
            return Caller(AccessRole.OPERATE)
        return await self._caller_of(self.signer.read(GrantKind.TOKEN, token, self.wall()))

    async def _caller_of(self, grant: Grant) -> Caller:
        grant.check_generation(await self.generation(grant.user))
        return Caller(grant.role, grant.user)

    def _is_own_origin(self, origin: str, host: str) -> bool:
        parts = urlsplit(origin)
        return bool(parts.netloc) and (parts.netloc.lower() == host.lower() or parts.hostname in self.host_names)


def is_secure(request: web.Request) -> bool:
    """Return whether the browser uses TLS, even if a proxy terminates it. A forged `Origin` is harmless here."""
    return request.secure or request.headers.get("Origin", "").startswith("https://")


AUTHORIZER = web.RequestKey("authorizer", Authorizer)  # Set for a request once its caller is authenticated.


async def reauthenticate(request: web.Request) -> None:
    """Raise Denied if a request's token or cookie has expired or been revoked since it began, or ClusterUnavailable."""
    authorizer = request.get(AUTHORIZER)
    if authorizer is not None and await authorizer.caller(request.headers, request.cookies) == ANONYMOUS:
        raise Denied("this session has expired or was revoked")
