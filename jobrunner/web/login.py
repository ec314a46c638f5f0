"""Signs browsers in and out: a ticket or an access token becomes a cookie.

    POST tickets {"role": "operate", "user": "etl"}   {"ticket": …} for somebody; needs the cluster's own token
    POST login {"ticket": …} or {"token": …}          sets the cookie; answers {"role": "operate", "user": "etl"}
    GET login                                         answers the same for who asks; nobody has the role none
    DELETE login                                      deletes the cookie

`jobrunner ui` puts a ticket behind the # of the address that it opens. This part reaches no server and no log. A ticket
works once, for a minute if not said otherwise, at the process that has made it.

Scripts cannot read the cookie. Browsers send it only with requests that the cluster's own pages have caused.
"""

import secrets
from typing import Annotated, TypeVar

import msgspec
from aiohttp import web

from jobrunner.errors import Denied, SpecError
from jobrunner.web.authorization import (
    ANONYMOUS,
    COOKIE_S,
    Authorizer,
    Caller,
    Grant,
    GrantKind,
    WebRole,
    check_user,
    is_secure,
)

LOGIN, TICKETS = "/login", "/tickets"
TICKET_S = 60
_TICKETS_MAX = 1_000
_Body = TypeVar("_Body", bound=msgspec.Struct)


class LoginView(msgspec.Struct, frozen=True):
    role: str
    user: str


class LoginProof(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One of the two."""

    ticket: str = ""
    token: str = ""


class TicketBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    role: str
    user: str
    seconds: Annotated[int, msgspec.Meta(ge=1, le=600)] = TICKET_S  # How long the ticket is good.


class TicketView(msgspec.Struct, frozen=True):
    ticket: str


class Login:
    def __init__(self, guard: Authorizer) -> None:
        self._guard = guard
        self._tickets: dict[str, tuple[float, Caller]] = {}  # With the time of their end, the oldest first.

    def make_ticket(self, caller: Caller, life_s: int = TICKET_S) -> str:
        """Return a ticket with which a browser becomes `caller`."""
        now = self._guard.wall()
        self._tickets = {text: value for text, value in self._tickets.items() if value[0] > now}
        if len(self._tickets) >= _TICKETS_MAX:
            del self._tickets[next(iter(self._tickets))]
        ticket = secrets.token_urlsafe(16)
        self._tickets[ticket] = now + life_s, caller
        return ticket

    async def handle_tickets(self, request: web.Request, caller: Caller) -> web.Response:
        """Answer POST tickets. Raises Denied, SpecError."""
        if caller != Caller(WebRole.OPERATE):  # Others could become somebody else, or outlive their token.
            raise Denied("tickets need the cluster's own token")
        asked = await _read(request, TicketBody)
        roles = [role.name.lower() for role in WebRole if role is not WebRole.NONE]
        if asked.role not in roles:
            raise SpecError(f"role: found {asked.role}, allowed: {', '.join(roles)}")
        wanted = Caller(WebRole[asked.role.upper()], check_user(asked.user))
        return _json(TicketView(self.make_ticket(wanted, asked.seconds)))

    async def handle_login(self, request: web.Request) -> web.Response:
        """Answer a request for LOGIN, of which the guard knows only that no other site has caused it.

        Raises Denied, SpecError.
        """
        guard = self._guard
        if request.method in ("GET", "HEAD"):
            return _show(await guard.caller(request.headers, request.cookies))
        if request.method == "DELETE":
            return self._set_cookie(request, _show(ANONYMOUS), "", 0)
        if request.method != "POST":
            raise SpecError(f"method: found {request.method}, allowed: GET, POST, DELETE")
        proof = await _read(request, LoginProof)
        caller, expires_s = await self._check(proof)
        grant = Grant(GrantKind.COOKIE, caller.role, caller.user, await guard.generation(caller.user), int(expires_s))
        return self._set_cookie(request, _show(caller), guard.signer.sign(grant), int(expires_s - guard.wall()))

    async def _check(self, proof: LoginProof) -> tuple[Caller, float]:
        """Return whom the proof is for, and when the cookie ends: not after the token. Raises Denied."""
        guard, now = self._guard, self._guard.wall()
        if proof.ticket:
            expires_s, caller = self._tickets.pop(proof.ticket, (0.0, ANONYMOUS))
            if expires_s <= now:
                raise Denied("this address was used before, or is too old: run `jobrunner ui` again")
            return caller, now + COOKIE_S
        caller = await guard.caller_of_token(proof.token)
        expires_s = now + COOKIE_S
        if caller.user:
            expires_s = min(expires_s, guard.signer.read(GrantKind.TOKEN, proof.token, now).expires_s)
        return caller, expires_s

    def _set_cookie(self, request: web.Request, response: web.Response, value: str, seconds: int) -> web.Response:
        secure = is_secure(request)
        name = f"__Host-{self._guard.cookie}" if secure else self._guard.cookie
        response.set_cookie(name, value, max_age=seconds, path="/", httponly=True, samesite="Strict", secure=secure)
        return response


def _show(caller: Caller) -> web.Response:
    return _json(LoginView(caller.role.name.lower(), caller.user))


def _json(view: msgspec.Struct) -> web.Response:
    return web.Response(body=msgspec.json.encode(view), content_type="application/json")


async def _read(request: web.Request, kind: type[_Body]) -> _Body:
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except msgspec.MsgspecError as error:
        raise SpecError(f"body: {error}") from None
