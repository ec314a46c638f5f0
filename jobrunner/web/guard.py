"""Decides who may ask for what: one rule for every request that does not come from the cluster itself.

1. `Host` is an IP address or a known name. Otherwise a web page could reach us under its own name (DNS rebinding).
2. No page of another site or port has caused the request. The browser says that, and a page cannot change it.
3. Every method but GET and HEAD sends JSON, which a plain form cannot.
4. The caller has a role: by the cluster's token, an access token or a cookie.

A request that answers without data, such as the static page, needs only the first point. Whatever is not said here
does not depend on the method or on the path. So nobody can forget a check.
"""

import hmac
import ipaddress
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from jobrunner.errors import Denied
from jobrunner.rpc.address import split_address
from jobrunner.web.tokens import Grant, GrantKind, Signer
from jobrunner.web.tokens import WebRole as WebRole  # Whoever checks callers needs it.

READS = ("GET", "HEAD")
JSON = "application/json"
_OWN_SITES = ("same-origin", "none")  # None: the user typed the address, or opened a bookmark.
_BEARER = "Bearer "


class Caller(msgspec.Struct, frozen=True):
    """Who asks. `user` is the name in the caller's token, or "" for the cluster's own token."""

    role: WebRole
    user: str = ""


NOBODY = Caller(WebRole.NONE)


class Guard:
    """Checks requests.

    `host_names`: by which browsers may reach this process, with or without a port. `generation` returns the generation
    of a user: see tokens.py.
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
        # Cookies of one host are sent to all its ports, so each cluster needs a name of its own.
        self.cookie = f"jobrunner-{cluster_id[:8]}"
        self._cluster_token = cluster_token.encode()

    def check_name(self, headers: Mapping[str, str]) -> None:
        """Raise Denied if the request asks for a name that is not ours. A browser always sends a name."""
        host, _ = split_address(headers.get("Host", ""))
        if host and host != "localhost" and not _is_ip(host) and host not in self.host_names:
            raise Denied(f"host: found {host}, allowed: an IP address, or a name in web.hosts")

    def check_origin(self, method: str, headers: Mapping[str, str]) -> None:
        """Raise Denied if a page of another site may have caused the request."""
        site, origin = headers.get("Sec-Fetch-Site"), headers.get("Origin")
        if site is not None:
            if site not in _OWN_SITES:
                raise Denied("requests of other web pages are refused")
        elif origin is not None and not self._is_own(origin, headers.get("Host", "")):
            raise Denied(f"requests of other web pages are refused; if {origin} is ours, name it in web.hosts")
        if method not in READS and headers.get("Content-Type", "").partition(";")[0].strip().lower() != JSON:
            raise Denied(f"{method} needs the header Content-Type: {JSON}")

    async def caller(self, headers: Mapping[str, str], cookies: Mapping[str, str]) -> Caller:
        """Return who asks, or NOBODY without a token and a cookie.

        Raises Denied for a token that is not valid. An old cookie is nobody's fault: it counts as none.
        """
        if given := headers.get("Authorization", ""):
            return await self.caller_of_token(given.removeprefix(_BEARER).strip())
        for name in (f"__Host-{self.cookie}", self.cookie):
            if name in cookies:
                try:
                    return await self._caller_of(self.signer.read(GrantKind.COOKIE, cookies[name], self.wall()))
                except Denied:
                    continue
        return NOBODY

    async def caller_of_token(self, token: str) -> Caller:
        """Return whom the cluster's token or an access token is for. Raises Denied."""
        if hmac.compare_digest(token.encode(errors="surrogateescape"), self._cluster_token):
            return Caller(WebRole.OPERATE)
        return await self._caller_of(self.signer.read(GrantKind.TOKEN, token, self.wall()))

    async def _caller_of(self, grant: Grant) -> Caller:
        if await self.generation(grant.user) != grant.generation:
            raise Denied(f"the tokens of {grant.user} were revoked")
        return Caller(grant.role, grant.user)

    def _is_own(self, origin: str, host: str) -> bool:
        """Return whether `origin` is the address at which the browser sees us."""
        parts = urlsplit(origin)
        return bool(parts.netloc) and (parts.netloc.lower() == host.lower() or parts.hostname in self.host_names)


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_secure(request: web.Request) -> bool:
    """Return whether the browser uses TLS, also if a proxy ends it. For this, `Origin` needs no trust."""
    return request.secure or request.headers.get("Origin", "").startswith("https://")
