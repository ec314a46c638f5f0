"""Roles on a real cluster: viewers are read-only, and submitters can kill only their own jobs."""

import re
import time
import uuid

import pytest

from jobrunner.web.authorization import Grant, GrantKind, Signer, WebRole
from jobrunner.web.rest import TABLE
from tests.integration.web.web_cluster import WebCluster


def token(cluster: WebCluster, role: WebRole, user: str = "ann") -> str:
    return Signer(cluster.described.token).sign(Grant(GrantKind.TOKEN, role, user, 0, int(time.time()) + 600))


@pytest.mark.parametrize("role", [WebRole.VIEW, WebRole.SUBMIT])
def test_roles_are_enforced_on_every_master(cluster: WebCluster, role: WebRole) -> None:
    for route in TABLE.routes:
        path = re.sub(r"\{(\w+)\}", "0", route.path.replace("{job}", cluster.run())).lstrip("/")
        if path == "events":  # The stream never ends.
            continue
        body = {} if route.method == "POST" else None
        status = {cluster.ask(path, body, master=master, token=token(cluster, role))[0] for master in range(3)}
        assert (status == {403}) == (route.role > role or path.endswith("/kill")), (route.method, path, status)


def test_submitter_can_kill_only_own_jobs(cluster: WebCluster) -> None:
    job = cluster.run()
    owner = cluster.ask(f"jobs/{job}")[1]["user"]
    status, problem, _ = cluster.ask(f"jobs/{job}/kill", {}, token=token(cluster, WebRole.SUBMIT))
    assert status == 403 and f"belongs to {owner}" in problem["detail"]
    assert cluster.ask(f"jobs/{job}")[1]["state"] == "running"
    status, killed, _ = cluster.ask(f"jobs/{job}/kill", {}, master=1, token=token(cluster, WebRole.SUBMIT, owner))
    assert (status, killed["state"]) == (200, "killed")


@pytest.mark.parametrize("role", [WebRole.SUBMIT, WebRole.OPERATE])
def test_personal_token_cannot_submit_for_another_user(cluster: WebCluster, role: WebRole) -> None:
    """Otherwise a user could gain extra shares by using a new name for each job."""
    body = {"id": str(uuid.uuid4()), "target": "known_jobs:nothing", "output": "/nowhere", "user": "bob"}
    status, problem, _ = cluster.ask("jobs", body, token=token(cluster, role))
    assert status == 403 and "found bob, allowed: ann" in problem["detail"]
