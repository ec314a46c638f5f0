"""Clients with a personal token and only the CA's certificate, on a cluster with TLS."""

import asyncio
import re
import shlex
import shutil
import subprocess
import sys
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.client.remote.worker_files import WorkerFiles
from jobrunner.cluster.certificates import make_certificates
from jobrunner.protocol.client import ListJobs
from jobrunner.protocol.locks import OperationRequest, Transact
from jobrunner.protocol.messages import message_decoder
from jobrunner.protocol.rpc import transfer
from jobrunner.protocol.rpc.channel import ROLES
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import ClusterSession, connect, fetch
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from jobrunner.support.errors import Denied, RequestRefused
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing.local import LocalCluster
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for

PROGRAM = """
import jobrunner as jr

def share(number, rows):
    print("dividing")
    return {"share": 1 / number}

job = jr.from_items([{"n": 0}]).groupby("n").map_groups(share).to_job("jsonl")
"""


class Team:
    def __init__(self, cluster: LocalCluster, home: Path) -> None:
        self.cluster = cluster
        self.home = home
        self.master = cluster.masters[0].address
        self.worker = cluster.status().workers[0].address
        self.settings = checked_settings({"cluster.tls_ca": home / "tls/ca.pem"})

    def token(self, user: str, role: AccessRole = AccessRole.SUBMIT) -> str:
        return Signer(self.cluster._cluster.token).sign(Grant(GrantKind.TOKEN, role, user, 0, int(time.time()) + 3600))

    def client(self, user: str, role: AccessRole = AccessRole.SUBMIT) -> jr.Client:
        return jr.Client(self.master, token=self.token(user, role), settings=self.settings)

    def get(self, token: str, address: str, path: str) -> bytes | int:
        """Return the body of a response, or the status of an error."""
        try:
            return WorkerFiles(token, self.settings).read(address, path)
        except urllib.error.HTTPError as error:
            error.close()
            return error.code

    async def connect(self, token: str, role: Any = "client", identity: str = "") -> Connection:
        return await connect(
            self.master,
            cluster_id=self.cluster._cluster.cluster_id,
            cluster_token=token,
            role=role,
            identity=identity,
            decode=message_decoder().decode,
            settings=self.settings,
            timeout_s=60,
        )


@pytest.fixture(scope="module")
def team(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Team]:
    home = tmp_path_factory.mktemp("team")
    made = make_certificates(home / "tls")
    settings = {"cluster.tls_ca": made.ca, "cluster.tls_cert": made.cert, "cluster.tls_key": made.key}
    with cluster_for(home, SETTINGS | settings, masters=1, workers=1) as cluster:
        yield Team(cluster, home)


def test_user_runs_debugs_and_resumes_a_job_that_others_can_only_view(team: Team, tmp_path: Path) -> None:
    def run(command: str) -> str:
        arguments = [sys.executable, "-m", *shlex.split(command)]
        done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.stderr + done.stdout

    shutil.copy(team.home / "tls/ca.pem", tmp_path)
    (tmp_path / "ann.token").write_text(run(f"jobrunner token create ann --role submit --dir {team.cluster.directory}"))
    (tmp_path / "shares.py").write_text(PROGRAM)
    where = f"--cluster {team.master} --token-file ann.token"
    failed = run(f"jobrunner run shares.py --output shares {where}")
    (replay,) = re.findall("to replay it locally: (.*)", failed)
    assert "ZeroDivisionError" in run(replay)
    (tmp_path / "bob.token").write_text(team.token("bob"))
    assert "belongs to ann" in run(replay.replace("ann.token", "bob.token"))
    (job,) = team.cluster.client.jobs(user="ann")
    assert "dividing" in run(f"jobrunner logs {job.id} {where}")
    (lineage,) = re.findall(r'"(.+?)"', team.get(team.token("ann"), team.worker, "/finished").decode())
    paths = {f"/jobs/{job.id}/plan": 403, "/finished": b"[]", f"/finished?directory={lineage}": 404}
    for path, response in paths.items():
        assert team.get(team.token("bob"), team.worker, path) == response
        assert team.get(team.token("ann", AccessRole.VIEW), team.worker, path) == 401
    (tmp_path / "shares.py").write_text(PROGRAM.replace("1 / number", "number"))
    assert "reused finished tasks" in run(re.findall("to resume it: (.*)", failed)[0])
    assert "needs the cluster token" in run(f"jobrunner token create eve {where}")
    (tmp_path / "ann.token").write_text(team.token("ann", AccessRole.VIEW))
    assert "role submit" in run(f"jobrunner gc shares {where}")


def test_only_its_user_or_an_operator_kills_a_job(team: Team, tmp_path: Path) -> None:
    job = jr.from_items([600]).map(time.sleep).to_job()
    with team.client("cy") as cy, team.client("bob") as bob, team.client("root", AccessRole.OPERATE) as operator:
        with pytest.raises(Denied, match="as bob, because the token belongs to cy"):
            cy.submit(job, output=tmp_path / "other", user="bob")
        for number, client in enumerate([cy, operator]):
            handle = cy.submit(job, output=tmp_path / str(number))
            with pytest.raises(Denied, match="belongs to cy"):
                bob.job(handle.id).kill()
            client.job(handle.id).kill()
            assert handle.status().state == "killed"


def test_large_data_is_shipped(team: Team) -> None:
    with team.client("dee") as client:
        assert jr.from_items([bytes(40 << 20)]).map(len).collect(cluster=client) == [40 << 20]
        assert len(client.jobs(user="dee")) == 1


def test_personal_token_cannot_act_as_a_daemon(team: Team) -> None:
    async def check() -> None:
        token = team.token("root", AccessRole.OPERATE)
        for role in ROLES:
            with pytest.raises(Denied, match="only for clients"):
                await team.connect(token, role, identity="a" * 32)
        session = ClusterSession(token, client_certificates(team.settings.cluster))
        for path in ("/backup", "/member", "/blobs/0", "/state-hash/1"):
            with pytest.raises(Denied, match="needs the cluster token"):
                await fetch(session, team.master, path, bytes_max=1 << 20, timeout_s=60)
            assert team.get(token, team.master, path) == 401
        blob = transfer.BlobId(job_id_from_number(1), "0" * 64)
        for action in ("get", "get compressed", "copy"):
            with pytest.raises(RequestRefused, match="needs the cluster token"):
                await transfer.post(session, team.master, transfer.BlobRequest(action, blob))
        async with session.client as http, http.post(session.url(team.worker, "/blocks")) as response:
            assert response.status == 401
        connection = await team.connect(token)
        # Masters have a fast path for this request.
        with pytest.raises(Denied, match="needs the cluster token"):
            await connection.call(OperationRequest(0, 1, 0, Transact([], [], [])), 60)
        await connection.close()

    asyncio.run(check())


def test_cluster_token_needs_the_private_key(team: Team) -> None:
    async def check() -> None:
        token = team.cluster._cluster.token
        with pytest.raises(Denied, match="only a personal token"):
            await team.connect(token)
        for path in ("/backup", "/api/v1/cluster", "/"):
            assert team.get(token, team.master, path) == 401
        assert b"workers" in team.get(team.token("ann"), team.master, "/api/v1/cluster")

    asyncio.run(check())


def test_revocation_ends_open_connections(team: Team) -> None:
    async def check() -> None:
        token = team.token("gone")
        connection = await team.connect(token)
        await connection.call(ListJobs(), 60)
        await asyncio.to_thread(team.cluster.client.revoke_tokens, "gone")
        await asyncio.wait_for(connection.closed.wait(), 60)
        with pytest.raises(Denied, match="were revoked"):
            await team.connect(token)
        assert team.get(token, team.worker, "/finished") == 401
        with pytest.raises(Denied, match="invalid token"):
            await team.connect(team.token("ann").replace("submit", "operate"))

    asyncio.run(check())
