"""Each authorization rule, with requests that satisfy it and requests that violate it."""

import asyncio
from collections.abc import Mapping

import pytest

from jobrunner.cluster.web.access.authorization import ANONYMOUS, Authorizer, Caller
from jobrunner.protocol.rpc.tokens import AccessRole, GrantKind, check_user
from jobrunner.support.errors import Denied, SpecError
from tests.support.fakes.web import NOW, SECRET, bearer, make_authorizer, session, token


def caller_of(
    headers: Mapping[str, str], cookies: Mapping[str, str] = {}, authorizer: Authorizer | None = None
) -> Caller:
    return asyncio.run((authorizer or make_authorizer()).caller(headers, cookies))


@pytest.mark.parametrize(
    "host",
    ["", "127.0.0.1:7180", "localhost", "LOCALHOST:1", "[::1]:7180", "10.0.0.7:7180", "jobs.example.com", "node7"],
)
def test_known_host_is_accepted(host: str) -> None:
    make_authorizer().check_host({"Host": host})


@pytest.mark.parametrize("host", ["evil.example", "evil.example:7180", "127.0.0.1.evil.example", "localhost.evil"])
def test_unknown_host_is_rejected(host: str) -> None:
    """With DNS rebinding, a page reaches the server under its own name and the browser treats it as same-origin."""
    with pytest.raises(Denied, match="add the name to"):
        make_authorizer().check_host({"Host": host})


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "FROB"])
@pytest.mark.parametrize(
    ("headers", "ours"),
    [
        ({}, True),  # Not a browser: curl, Prometheus.
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://behind.a.proxy"}, True),
        ({"Sec-Fetch-Site": "none"}, True),
        ({"Sec-Fetch-Site": "same-site"}, False),  # Another port of this host may belong to another user.
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Sec-Fetch-Site": ""}, False),
        ({"Origin": "http://127.0.0.1:7180"}, True),
        ({"Origin": "https://jobs.example.com"}, True),
        ({"Origin": "http://127.0.0.1:7181"}, False),
        ({"Origin": "http://evil.example"}, False),
        ({"Origin": "null"}, False),
        ({"Origin": "null", "Host": ""}, False),
    ],
)
def test_cross_origin_requests_are_rejected_for_every_method(method: str, headers: dict[str, str], ours: bool) -> None:
    """Checking only POST would leave DELETE exposed."""
    request = {"Host": "127.0.0.1:7180", "Content-Type": "application/json"} | headers
    if ours:
        make_authorizer().check_origin(method, request)
    else:
        with pytest.raises(Denied, match="cross-origin"):
            make_authorizer().check_origin(method, request)


@pytest.mark.parametrize("kind", ["", "text/plain", "application/x-www-form-urlencoded", "application/jsonp"])
def test_mutating_requests_require_json(kind: str) -> None:
    """A cross-origin form can send the other content types without a preflight request."""
    authorizer = make_authorizer()
    for method in ("GET", "HEAD"):
        authorizer.check_origin(method, {"Content-Type": kind})
    for method in ("POST", "PUT", "PATCH", "DELETE", "OPTIONS", "FROB"):
        authorizer.check_origin(method, {"Content-Type": "Application/JSON; charset=utf-8"})
        with pytest.raises(Denied, match="application/json"):
            authorizer.check_origin(method, {"Content-Type": kind})


def test_access_token_grants_its_role_and_cluster_token_grants_all() -> None:
    assert caller_of({}) == ANONYMOUS
    assert caller_of(bearer(SECRET)) == Caller(AccessRole.OPERATE)
    for role in (AccessRole.VIEW, AccessRole.SUBMIT, AccessRole.OPERATE):
        text = token(role=role, user="a_b.c@d-e")
        assert text.startswith(f"jr_{role.name.lower()}_a_b.c@d-e_0_")
        assert caller_of(bearer(text)) == Caller(role, "a_b.c@d-e")


@pytest.mark.parametrize(
    "text",
    ["", "x", "jr_view_grafana", "jr_operate_x_0_ffffffff_", "\udcff", token(secret="d" * 64), token(GrantKind.COOKIE),
     token().replace("view", "operate"), token().replace("grafana", "root"), token().replace("_0_", "_1_"),
     token()[:-1], token() + "0", SECRET[:-1]],
)  # fmt: skip
def test_forged_token_is_rejected(text: str) -> None:
    with pytest.raises(Denied, match="invalid token"):
        caller_of(bearer(text))


def test_token_expires_and_can_be_revoked() -> None:
    authorizer = make_authorizer({"grafana": 1})
    with pytest.raises(Denied, match="revoked"):
        caller_of(bearer(token()), authorizer=authorizer)
    assert caller_of(bearer(token(generation=1)), authorizer=authorizer).user == "grafana"
    with pytest.raises(Denied, match="expired on 2027-01-15 08:00 UTC"):
        caller_of(bearer(token(expires_s=int(NOW))))


def test_cookie_and_its_secret_count_only_together() -> None:
    """Other ports of the host receive the cookie, and their owners may have a session of their own."""
    cookie, other = token(GrantKind.COOKIE), token(GrantKind.COOKIE, user="eve")
    for headers in ({}, session(other), {"jobrunner-session": cookie}, {"jobrunner-session": "é\udcff"}):
        assert caller_of(headers, {"jobrunner": cookie}) == ANONYMOUS
    assert caller_of(session(cookie), {}) == ANONYMOUS


def test_cookie_is_not_valid_as_token_and_stale_cookie_is_anonymous() -> None:
    """A stale cookie must lead to the sign-in page, not to an error that persists until cookies are cleared."""
    good = token(GrantKind.COOKIE)
    assert caller_of(session(good), {"old": "\udcff", "jobrunner": good}).role == AccessRole.VIEW
    for wrong in (token(), SECRET, "x"):
        assert caller_of(session(wrong), {"jobrunner": wrong}) == ANONYMOUS
    assert caller_of(session(good), {"jobrunner": good}, make_authorizer({"grafana": 2})) == ANONYMOUS


def test_user_names_are_validated() -> None:
    assert check_user("a_b.c@d-e") == "a_b.c@d-e"
    for name in ("", "a b", "a/b", "a" * 65, "ä", "a\n"):
        with pytest.raises(SpecError, match="user name must"):
            check_user(name)
