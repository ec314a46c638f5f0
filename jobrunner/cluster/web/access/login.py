"""Browser sign-in and sign-out: a ticket or access token is exchanged for a cookie.

    POST tickets {"role": "operate", "user": "etl"}   returns {"ticket": …}; requires the cluster token
    POST login {"ticket": …} or {"token": …}          sets the cookie; returns the role, the user and the secret
    GET login                                         returns the caller's role and user; role "none" if anonymous
    DELETE login                                      deletes the cookie

`jobrunner ui` puts the ticket in the URL fragment, which is never sent to a server or logged. A ticket is single-use,
expires after a minute by default, and is valid only in the process that issued it.

The cookie is HttpOnly and SameSite=Strict. The page keeps the secret in its origin's storage, and sends it as a header.
"""

import math
import secrets
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web

from jobrunner.cluster.web.access.authorization import ANONYMOUS, COOKIE_TTL_S, Authorizer, Caller, is_secure
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, check_user
from jobrunner.support.errors import Denied, SpecError

LOGIN = "/login"
TICKETS = "/tickets"
TICKET_TTL_S = 60
_TICKETS_MAX = 1_000
_Body = TypeVar("_Body", bound=msgspec.Struct)


class LoginView(msgspec.Struct, frozen=True, omit_defaults=True):
    role: str
    user: str
    secret: str = ""  # Only in the response that sets the cookie.


class LoginCredentials(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Either a ticket or a token."""

    ticket: str = ""
    token: str = ""


class TicketBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    role: str
    user: str
    seconds: Annotated[int, msgspec.Meta(ge=1, le=600)] = TICKET_TTL_S  # Ticket lifetime.


class TicketView(msgspec.Struct, frozen=True):
    ticket: str


class Login:
    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._tickets: dict[str, tuple[float, Caller]] = {}  # Ticket -> (expiry, caller), oldest first.

    def make_ticket(self, caller: Caller, ttl_s: int = TICKET_TTL_S) -> str:
        """Return a ticket that signs a browser in as `caller`."""
        now = self._authorizer.wall()
        self._tickets = {text: (expiry, holder) for text, (expiry, holder) in self._tickets.items() if expiry > now}
        if len(self._tickets) >= _TICKETS_MAX:
            del self._tickets[next(iter(self._tickets))]
        ticket = secrets.token_urlsafe(16)
        self._tickets[ticket] = now + ttl_s, caller
        return ticket

    def accept_ticket(self, ticket: str, caller: Caller) -> None:
        """Accept a ticket that was made elsewhere. It is single-use, but does not expire."""
        self._tickets[ticket] = math.inf, caller

    async def handle_tickets(self, request: web.Request, caller: Caller) -> web.Response:
        """Handle POST /tickets. Raises Denied or SpecError."""
        # Others could pose as any user, or prolong their own access.
        if caller != Caller(AccessRole.OPERATE):
            raise Denied("tickets require the cluster token")
        params = await _read_body(request, TicketBody)
        roles = [role.name.lower() for role in AccessRole if role is not AccessRole.NONE]
        if params.role not in roles:
            raise SpecError(f"role must be one of {', '.join(roles)}, not {params.role!r}")
        holder = Caller(AccessRole[params.role.upper()], check_user(params.user))
        return _json_response(TicketView(self.make_ticket(holder, params.seconds)))

    async def handle_login(self, request: web.Request) -> web.Response:
        """Handle a request to LOGIN, which has passed the origin check but is not authenticated.

        Raises Denied or SpecError.
        """
        authorizer = self._authorizer
        if request.method in ("GET", "HEAD"):
            return _caller_response(await authorizer.caller(request.headers, request.cookies))
        if request.method == "DELETE":
            return self._set_cookie(request, _caller_response(ANONYMOUS), "", 0)
        if request.method != "POST":
            raise SpecError(f"the method must be GET, POST or DELETE, not {request.method}")
        credentials = await _read_body(request, LoginCredentials)
        caller, expires_s = await self._check(credentials)
        grant = Grant(
            kind=GrantKind.COOKIE,
            role=caller.role,
            user=caller.user,
            # Revoking the user's tokens changes this number.
            generation=await authorizer.generation(caller.user),
            expires_s=int(expires_s),
        )
        ttl_s = int(expires_s - authorizer.wall())
        cookie = authorizer.signer.sign(grant)
        return self._set_cookie(request, _caller_response(caller, authorizer.secret_of(cookie)), cookie, ttl_s)

    async def _check(self, credentials: LoginCredentials) -> tuple[Caller, float]:
        """Return the caller and the cookie's expiry, which is no later than the token's. Raises Denied."""
        authorizer = self._authorizer
        now = self._authorizer.wall()
        if credentials.ticket:
            expires_s, caller = self._tickets.pop(credentials.ticket, (0.0, ANONYMOUS))
            if expires_s <= now:
                raise Denied("this sign-in link was already used or has expired: run `jobrunner ui` again")
            return caller, now + COOKIE_TTL_S
        caller = await authorizer.caller_of_token(credentials.token)
        expires_s = now + COOKIE_TTL_S
        # Only a personal token has a user and an expiry.
        if caller.user:
            expires_s = min(expires_s, authorizer.signer.read(GrantKind.TOKEN, credentials.token, now).expires_s)
        return caller, expires_s

    def _set_cookie(self, request: web.Request, response: web.Response, value: str, seconds: int) -> web.Response:
        secure = is_secure(request)
        # With one name for all ports, signing in at one master would sign out the pages of the others.
        _, port = split_address(request.headers.get("Host", ""))
        name = f"{self._authorizer.cookie}-{port}"
        if secure:
            name = f"__Host-{name}"
        response.set_cookie(name, value, max_age=seconds, path="/", httponly=True, samesite="Strict", secure=secure)
        return response


def _caller_response(caller: Caller, secret: str = "") -> web.Response:
    return _json_response(LoginView(caller.role.name.lower(), caller.user, secret))


def _json_response(view: msgspec.Struct) -> web.Response:
    return web.Response(body=msgspec.json.encode(view), content_type="application/json")


async def _read_body(request: web.Request, body_type: type[_Body]) -> _Body:
    try:
        return msgspec.json.decode(await request.read(), type=body_type)
    except msgspec.MsgspecError as error:
        raise SpecError(f"body: {error}") from None
