"""Roles on a real cluster: viewers are read-only, and submitters can kill only their own jobs."""

import http.client
import re
import time
import urllib.request
from contextlib import closing
from typing import Any

import pytest

from jobrunner import Job, NonRetryableError, param
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer, generation_key
from jobrunner.testing.local import LocalCluster, wait_until
from tests.integration.web.web_cluster import WebCluster
from tests.support.fakes.web import session


def token(cluster: WebCluster, role: AccessRole, user: str = "ann") -> str:
    return Signer(cluster.described.token).sign(Grant(GrantKind.TOKEN, role, user, 0, int(time.time()) + 600))


@pytest.mark.parametrize("role", [AccessRole.VIEW, AccessRole.SUBMIT])
def test_roles_are_enforced_on_every_master(cluster: WebCluster, role: AccessRole) -> None:
    for route in TABLE.routes:
        path = re.sub(r"\{(\w+)\}", "0", route.path.replace("{job}", cluster.run())).lstrip("/")
        # The stream never ends.
        if path == "events":
            continue
        body = {} if route.method == "POST" else None
        status = {cluster.ask(path, body, master=master, token=token(cluster, role))[0] for master in range(3)}
        assert (status == {403}) == (route.role > role or path.endswith("/kill")), (route.method, path, status)


def test_submitter_can_kill_only_own_jobs(cluster: WebCluster) -> None:
    job = cluster.run()
    owner = cluster.ask(f"jobs/{job}")[1]["user"]
    status, problem, _ = cluster.ask(f"jobs/{job}/kill", {}, token=token(cluster, AccessRole.SUBMIT))
    assert status == 403 and f"belongs to {owner}" in problem["detail"]
    assert cluster.ask(f"jobs/{job}")[1]["state"] == "running"
    status, killed, _ = cluster.ask(f"jobs/{job}/kill", {}, master=1, token=token(cluster, AccessRole.SUBMIT, owner))
    assert (status, killed["state"]) == (200, "killed")


def reveal(line: str) -> None:
    print("using", param("db_password"))
    raise NonRetryableError(f"{param('db_password')} \x1b[7m at https://store/a?sig={line}")


def test_secrets_do_not_reach_a_viewer(cluster: WebCluster) -> None:
    source = cluster.directory / "revealing.txt"
    source.write_text("made-up-signature\n")
    output = cluster.directory / "revealing-out"
    params = {"db_password": "made-up-password"}
    job = cluster.cluster.client.submit(Job(map=reveal), input=source, output=output, params=params).id
    cluster.cluster.client.job(job).ended(60)
    viewer = token(cluster, AccessRole.VIEW)
    error = cluster.ask(f"jobs/{job}?fresh=true", token=viewer)[1]["error"]
    assert "*** \\x1b[7m at https://store/a?sig=***" in error["message"]
    [attempt] = [one for one in cluster.cluster.client.job(job).attempts(failed_only=True) if one.traceback]
    assert attempt.tail == "using ***\n"
    log = cluster.ask(f"jobs/{job}/attempts/map/0/{attempt.attempt.attempt}/log?stream=traceback", token=viewer)[1]
    assert b"sig=***" in log and b"made-up" not in log


@pytest.mark.parametrize("kind", list(GrantKind))
def test_event_stream_ends_when_its_token_or_cookie_is_revoked(cluster: WebCluster, kind: GrantKind) -> None:
    user = f"leaver-{kind}"
    signed = Signer(cluster.described.token).sign(Grant(kind, AccessRole.VIEW, user, 0, int(time.time()) + 600))
    headers = {"Authorization": f"Bearer {signed}"}
    if kind is GrantKind.COOKIE:
        headers = session(signed, cluster.described.token)
    with closing(http.client.HTTPConnection(cluster.addresses[1], timeout=60)) as connection:
        connection.request("GET", "/api/v1/events", headers=headers)
        stream = connection.getresponse()
        assert stream.status == 200
        cluster.cluster.client.kv.put(generation_key(user), "revoked")
        # It returns only at the end of the stream.
        assert b"reset" in stream.read()


def signed(cluster: LocalCluster, kind: GrantKind, user: str) -> str:
    return Signer(cluster._cluster.token).sign(Grant(kind, AccessRole.VIEW, user, 0, int(time.time()) + 3600))


def test_master_without_leader_refuses_personal_credentials() -> None:
    """It may have missed a revocation, also while it was down."""
    with LocalCluster(masters=3, workers=0) as cluster:
        address = cluster.masters[2].address
        token = {"Authorization": f"Bearer {signed(cluster, GrantKind.TOKEN, 'ann')}"}
        cookie = session(signed(cluster, GrantKind.COOKIE, "ann"), cluster._cluster.token)

        def get(path: str, headers: dict[str, str]) -> Any:
            return urllib.request.urlopen(urllib.request.Request(f"http://{address}/{path}", None, headers), timeout=60)

        def status(path: str, headers: dict[str, str]) -> int:
            try:
                get(path, headers).close()
            except OSError as error:
                return getattr(error, "code", 0)
            return 200

        def check_refusal() -> None:
            for path in ("metrics", "api/v1/jobs", "login"):
                assert status(path, token) == status(path, cookie) == 503
                assert status(path, {"Authorization": f"Bearer {cluster._cluster.token}"}) == 200
                assert status(path, session(signed(cluster, GrantKind.COOKIE, ""), cluster._cluster.token)) == 200

        wait_until(lambda: status("metrics", token) == 200, what="a current master")
        with get("api/v1/events", token) as stream:
            paused = cluster.pause(cluster.masters[0]) + cluster.pause(cluster.masters[1])
            # It returns only at the end of the stream.
            stream.read()
        check_refusal()
        cluster.kill_master(2)
        wait_until(lambda: not cluster.masters[2].alive, what="the exit")
        cluster.start_missing(wait=False)
        wait_until(lambda: status("livez", {}) == 200, what="the restart")
        check_refusal()
        cluster.resume(paused)
        wait_until(lambda: status("metrics", token) == 200, what="a leader")
