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
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime
from enum import IntEnum, StrEnum
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from jobrunner.errors import Denied, SpecError
from jobrunner.rpc.address import split_address

# --- tokens ----------------------------------------------------------------------------------------------------------
# Signed texts that say who somebody is: the access tokens of people and programs, and the cookies of browsers.
#
#     jr_view_grafana_0_6947c1d0_5b1f…        kind, role, user, generation, Unix time of its end, signature
#
# The key follows from the cluster's token. So every process of the cluster can check a text, and none keeps a list. To
# revoke the texts of a user, `jobrunner token revoke` writes a key of the key-value store. The revision of this key is
# the user's generation, and texts of any other generation are refused.

COOKIE_S = 12 * 3600
_SIGNATURE_CHARS = 32
_USER = re.compile(r"[A-Za-z0-9._@-]{1,64}")


class WebRole(IntEnum):
    """What a caller may do. Each role may do all that the lower ones may."""

    NONE = 0  # The page itself, which has no data, and whether the process is alive.
    VIEW = 1
    SUBMIT = 2  # Submit jobs, and kill one's own.
    OPERATE = 3


class GrantKind(StrEnum):
    TOKEN = "jr"
    COOKIE = "jc"


class Grant(msgspec.Struct, frozen=True):
    """What a signed text says."""

    kind: GrantKind
    role: WebRole
    user: str
    generation: int
    expires_s: int  # Unix time.


class Signer:
    """Signs grants, and reads them."""

    def __init__(self, cluster_token: str) -> None:
        self._key = hmac.digest(cluster_token.encode(), b"jobrunner access", "sha256")

    def sign(self, grant: Grant) -> str:
        text = f"{grant.kind}_{grant.role.name.lower()}_{grant.user}_{grant.generation:x}_{grant.expires_s:x}"
        return f"{text}_{self._signature(text)}"

    def read(self, kind: GrantKind, text: str, now_s: float) -> Grant:
        """Return what `text` says. Raises Denied if it is not signed by this cluster, or has expired."""
        body, _, signature = text.rpartition("_")
        given = signature.encode(errors="surrogateescape")
        if not hmac.compare_digest(given, self._signature(body).encode()) or not body.startswith(f"{kind}_"):
            raise Denied("this is no token of this cluster")
        start, generation, expires = body.rsplit("_", 2)
        _, role, user = start.split("_", 2)
        grant = Grant(kind, WebRole[role.upper()], user, int(generation, 16), int(expires, 16))
        if grant.expires_s <= now_s:
            raise Denied(f"this token ended on {datetime.fromtimestamp(grant.expires_s, UTC):%Y-%m-%d %H:%M} UTC")
        return grant

    def _signature(self, text: str) -> str:
        return hmac.digest(self._key, text.encode(errors="surrogateescape"), "sha256").hex()[:_SIGNATURE_CHARS]


def check_user(name: str) -> str:
    """Return the name of a token's user. Raises SpecError if it has other characters, or too many."""
    if not _USER.fullmatch(name):
        raise SpecError(f"name: found {name!r}, allowed: up to 64 letters, digits, and any of . _ @ -")
    return name


def generation_key(user: str) -> str:
    """Return the key whose revision is the user's generation. No key: 0."""
    return f"jobrunner/tokens-revoked/{user}"


# --- authorization ---------------------------------------------------------------------------------------------------

READS = ("GET", "HEAD")
JSON = "application/json"
_OWN_SITES = ("same-origin", "none")  # None: the user typed the address, or opened a bookmark.
_BEARER = "Bearer "


class Caller(msgspec.Struct, frozen=True):
    """Who asks. `user` is the name in the caller's token, or "" for the cluster's own token."""

    role: WebRole
    user: str = ""


ANONYMOUS = Caller(WebRole.NONE)


class Authorizer:
    """Checks requests.

    `host_names`: by which browsers may reach this process, with or without a port. `generation` returns the generation
    of a user: see authorization.py.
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
        """Return who asks, or ANONYMOUS without a token and a cookie.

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
        return ANONYMOUS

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
