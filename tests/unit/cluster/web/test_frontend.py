"""The HTTP front end over real sockets: public paths, authentication and response headers."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.web.access.authorization import COOKIE_TTL_S, Caller
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.cluster.web.servers.frontend import HEADERS, HealthCheck, HttpFrontEnd, UiServer, _load_certificate
from jobrunner.cluster.web.static_files import read_static_files
from jobrunner.protocol.host import ui_address
from jobrunner.protocol.rpc.tokens import AccessRole, GrantKind
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import WebSection
from tests.support.fakes.rpc import run
from tests.support.fakes.web import NOW, SECRET, bearer, make_authorizer, token

CHECKS = [HealthCheck("disk", ok=True, critical=True), HealthCheck("leader", ok=True)]


class Visitor:
    """An HTTP client without a cookie jar."""

    def __init__(self, session: aiohttp.ClientSession, frontend: HttpFrontEnd, address: str) -> None:
        self.frontend = frontend
        self._session = session
        self._url = f"http://{address}"

    async def ask(self, method: str, path: str, body: object = None, **headers: str) -> tuple[int, Any, SimpleCookie]:
        """Send a request, check the mandatory headers, and return the status, body and cookies."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        if method != "GET":
            sent.setdefault("Content-Type", "application/json")
        async with self._session.request(method, self._url + path, json=body, headers=sent) as answer:
            assert HEADERS.items() <= dict(answer.headers).items()
            is_json = "json" in answer.headers["Content-Type"]
            return answer.status, await (answer.json(content_type=None) if is_json else answer.text()), answer.cookies


@asynccontextmanager
async def visiting(
    generations: Mapping[str, int] = {}, checks: list[HealthCheck] = CHECKS, **options: Any
) -> AsyncIterator[Visitor]:
    async def answer(request: web.Request, caller: Caller) -> web.Response:
        return web.Response(text=f"{caller.role.name} {caller.user}")

    frontend = HttpFrontEnd(make_authorizer(generations), answer, health=lambda: checks, **options)
    server = UiServer(frontend)
    address = await server.start("127.0.0.1", 0)
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        yield Visitor(session, frontend, address)
    await server.stop()


def test_only_static_files_and_probes_are_public() -> None:
    async def main() -> None:
        async with visiting() as visitor:
            for path in (*read_static_files(), "/livez", "/readyz?verbose"):
                assert (await visitor.ask("GET", path, Origin="http://other.example"))[0] == 200, path
                assert (await visitor.ask("GET", path, Host="other.example"))[0] == 403, path
            for path in ("/x", "/metrics", "/api/v1/jobs", "/static/../frontend.py", "/static/VENDOR.toml", "/livez/"):
                status, problem, _ = await visitor.ask("GET", path)
                assert (status, problem["kind"]) == (401, "Denied"), path
            for method in ("POST", "DELETE", "PUT"):
                assert (await visitor.ask(method, "/livez"))[0] == 401
            assert (await visitor.ask("GET", "/x", **bearer(SECRET)))[1] == "OPERATE "
            assert (await visitor.ask("GET", "/x", **bearer(token())))[1] == "VIEW grafana"
            assert (await visitor.ask("GET", "/x", **bearer(token() + "0")))[0] == 401
            assert (await visitor.ask("GET", "/x", **bearer(token()), Sec_Fetch_Site="same-site"))[0] == 403

    run(main)


def test_ticket_is_single_use() -> None:
    """The resulting cookie is HttpOnly and is not sent with cross-site requests."""

    async def main() -> None:
        async with visiting({"ann@example.com": 7}) as visitor:
            asked = {"role": "submit", "user": "ann@example.com"}
            ticket = (await visitor.ask("POST", "/tickets", asked, **bearer(SECRET)))[1]
            status, view, cookies = await visitor.ask("POST", "/login", ticket)
            secret = {"jobrunner-session": view.pop("secret")}
            assert (status, view) == (200, asked)
            (cookie,) = cookies.values()
            assert (cookie["httponly"], cookie["samesite"], cookie["path"]) == (True, "Strict", "/")
            assert (cookie["max-age"], cookie["secure"]) == (str(COOKIE_TTL_S), "")
            sent = f"{cookie.key}={cookie.coded_value}"
            assert (await visitor.ask("GET", "/x", Cookie=sent, **secret))[1] == "SUBMIT ann@example.com"
            assert (await visitor.ask("GET", "/login", Cookie=sent, **secret))[1] == asked
            assert (await visitor.ask("GET", "/login", Cookie=sent))[1] == {"role": "none", "user": ""}
            assert (await visitor.ask("POST", "/login", ticket))[0] == 403
            gone = (await visitor.ask("DELETE", "/login", Cookie=sent))[2][cookie.key]
            assert (gone.value, gone["max-age"]) == ("", "0")

    run(main)


def test_cookie_does_not_outlive_token() -> None:
    async def main() -> None:
        async with visiting() as visitor:
            given = {"token": token(expires_s=int(NOW) + 100)}
            (cookie,) = (await visitor.ask("POST", "/login", given, Origin="https://jobs.example.com"))[2].values()
            assert cookie["max-age"] == "100"
            # A proxy terminates TLS.
            assert cookie["secure"] and cookie.key.startswith("__Host-jobrunner-251c504d")
            assert (await visitor.ask("POST", "/login", {"token": SECRET}))[1]["role"] == "operate"
            for wrong in ({"token": "x"}, {"ticket": "x"}, {}, {"token": token(GrantKind.COOKIE)}):
                assert (await visitor.ask("POST", "/login", wrong))[0] == 403, wrong
            for unreadable in ("x", {"token": 1}, {"tokens": "x"}):
                assert (await visitor.ask("POST", "/login", unreadable))[0] == 400, unreadable

    run(main)


def test_only_cluster_token_can_create_tickets() -> None:
    """Anyone else could impersonate a user or keep access after revocation."""

    async def main() -> None:
        async with visiting() as visitor:
            own = bearer(token(role=AccessRole.OPERATE, user="ann"))
            assert (await visitor.ask("POST", "/tickets", {"role": "view", "user": "ann"}, **own))[0] == 403
            for role, status in (("none", 400), ("king", 400), ("submit", 200)):
                answer = await visitor.ask("POST", "/tickets", {"role": role, "user": "ann"}, **bearer(SECRET))
                assert answer[0] == status, role

    run(main)


def test_probes_name_failed_checks_and_only_critical_ones_affect_liveness() -> None:
    """Restarting a master does not restore a lost quorum."""

    async def main() -> None:
        async with visiting(checks=[CHECKS[0], HealthCheck("leader", ok=False)], serves_ui=False) as visitor:
            assert (await visitor.ask("GET", "/livez"))[:2] == (200, "ok\n")
            assert (await visitor.ask("GET", "/readyz"))[:2] == (503, "failed\n")
            assert (await visitor.ask("GET", "/readyz?verbose"))[1] == "disk: ok\nleader: failed\n"
            assert (await visitor.ask("GET", "/"))[0] == 401

    run(main)


def test_view_role_is_read_only() -> None:
    for route in TABLE.routes:
        assert (route.role is AccessRole.VIEW) == (route.method == "GET"), route.path


def test_web_listen_requires_tls_or_proxy(tmp_path: Path) -> None:
    files = {"tls_cert": "cert.pem", "tls_key": "key.pem"}
    assert ui_address(WebSection()) is None
    assert ui_address(WebSection(listen="127.0.0.1:7180")) == ("127.0.0.1", 7180)
    assert ui_address(WebSection(listen="[::]:7180", **files)) == ("::", 7180)
    for section, reason in (
        (WebSection(listen="7180"), "host:port"),
        (WebSection(listen="a:0", **files), "host:port"),
        (WebSection(listen="0.0.0.0:7180"), "tls_cert"),
        (WebSection(listen="127.0.0.1:7180", tls_cert="cert.pem"), "both"),
    ):
        with pytest.raises(SpecError, match=reason):
            ui_address(section)


def test_half_replaced_certificate_leaves_the_old_one_in_use(tmp_path: Path) -> None:
    old = make_certificates(tmp_path / "old")
    new = make_certificates(tmp_path / "new")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _load_certificate(context, WebSection(tls_cert=old.cert, tls_key=old.key))
    with pytest.raises(SpecError, match="cannot be used"):
        _load_certificate(context, WebSection(tls_cert=new.cert, tls_key=old.key))
    trusting_old = ssl.create_default_context(cafile=old.ca)
    trusting_old.check_hostname = False
    trusting_old.verify_flags |= ssl.VERIFY_X509_STRICT

    async def main() -> None:
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusting_old)
            writer.close()
            await writer.wait_closed()

    run(main)
