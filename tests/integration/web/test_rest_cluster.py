"""The REST API on a real cluster: every master responds, and responses match the OpenAPI document."""

import asyncio
import json
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from jobrunner import AsyncClient, from_items
from jobrunner.cluster.web.api.openapi import document
from jobrunner.cluster.web.api.rest import TABLE
from jobrunner.cluster.web.servers.local_server import ClientBackend
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from tests.integration.web.web_cluster import WebCluster
from tests.support.fakes.cli import invoke


def test_every_master_responds_and_forwards_to_leader(cluster: WebCluster) -> None:
    """Clients should not need to know which master is the leader."""
    cluster.run()
    for master in range(3):
        status, found, headers = cluster.ask("jobs?fresh=true", master=master)
        assert status == 200 and int(headers["jobrunner-index"]) > 0
        states = {job["id"]: job["state"] for job in found["jobs"]}
        assert all(states[job] == state for state, job in cluster.jobs.items())
        assert cluster.ask("locks", master=master)[1]["locks"][0]["mode"] == "exclusive"


def test_failed_attempt_log_and_record_are_available(cluster: WebCluster) -> None:
    job = cluster.jobs["failed"]
    failed = cluster.ask(f"jobs/{job}/attempts?failed=true")[1]["attempts"]
    assert failed and "a bad line" in failed[0]["message"]
    stage, partition, attempt = failed[0]["attempt"].split("/")[1:]
    path = f"jobs/{job}/attempts/{stage}/{partition}/{attempt}/log?stream=stdout"
    status, text, headers = cluster.ask(path, master=1)
    assert (status, text, headers["jobrunner-log-from"]) == (200, b"about to fail\n", "worker")
    assert cluster.ask(f"{path}&offset=-5")[1] == b"fail\n"


def described(cluster: WebCluster, file: Path) -> Path:
    """Write the OpenAPI document with ids that exist in the cluster."""
    api: Any = json.loads(document(TABLE))
    # The stream never ends.
    del api["paths"]["/events"]
    for operations in api["paths"].values():
        for operation in operations.values():
            for parameter in operation["parameters"]:
                if parameter["name"] == "job":
                    parameter["schema"] = {
                        "enum": [cluster.jobs[state] for state in ("committed", "failed", "running")]
                    }
                elif parameter["name"] == "stage":
                    parameter["schema"] = {"enum": ["map", "reduce"]}
                elif parameter["name"] in ("partition", "attempt", "worker"):
                    parameter["schema"] |= {"maximum": 1}
    file.write_text(json.dumps(api))
    return file


@pytest.mark.parametrize(("role", "phase"), [(AccessRole.VIEW, "fuzzing"), (AccessRole.OPERATE, "coverage")])
@pytest.mark.extended
def test_responses_match_openapi_document(cluster: WebCluster, role: AccessRole, phase: str, tmp_path: Path) -> None:
    """Clients are generated from the document, so thousands of generated requests check its accuracy.

    Requests made with the view role must change nothing.
    """
    cluster.run()
    token = Signer(cluster.described.token).sign(Grant(GrantKind.TOKEN, role, "ann", 0, int(time.time()) + 600))
    command = [
        Path(sys.executable).with_name("schemathesis"), "run", described(cluster, tmp_path / "openapi.json"),
        "--url", f"http://{cluster.addresses[1]}/api/v1", "-H", f"Authorization: Bearer {token}",
        "--phases", phase, "--max-examples", "3", "--seed", "1", "--suppress-health-check", "all",
        "--generation-database", "none", "--no-color", "--warnings", "off", "--continue-on-failure",
        "--exclude-checks", "positive_data_acceptance,missing_required_header,ignored_auth,unsupported_method",
    ]  # fmt: skip
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)
    print(result.stdout[-1500:])
    assert result.returncode == 0, result.stdout[-8000:] + result.stderr[-2000:]
    if role is AccessRole.VIEW:
        assert cluster.ask(f"jobs/{cluster.jobs['running']}")[1]["state"] == "running"
        assert {worker["state"] for worker in cluster.ask("cluster")[1]["workers"]} in ({"live"}, {"suspect"})
        assert cluster.ask("locks?prefix=warehouse")[1]["locks"]
    else:
        cluster.ask("workers/0/resume", {})


def test_commands_find_attempts_and_locks(cluster: WebCluster) -> None:
    job = cluster.jobs["failed"]

    def output_of(*words: str) -> str:
        return invoke(*words, "--dir", str(cluster.described.path))[0]

    for path, query in (("", ""), ("/map/0", ""), ("/map/0/0", "&attempt=map/0/0")):
        assert f"/?job={job}{query}#t=" in output_of("ui", job + path, "--no-browser")
        assert json.loads(output_of("history", job + path, "--json"))["of"] == job + path
    modes = {lock["name"]: lock["mode"] for lock in json.loads(output_of("locks", "--json"))["locks"]}
    assert modes["warehouse/<orders>"] == "exclusive"


def test_local_ui_reads_logs_as_a_client(cluster: WebCluster) -> None:
    described = cluster.described
    handle = cluster.cluster.client.job(cluster.jobs["failed"])
    info = handle.attempts(failed_only=True)[0]

    async def read() -> bytes:
        backend = ClientBackend(described.addresses, described.token, described.cluster_id, described.settings())
        try:
            return (await backend.log(info, "stdout", 0)).data
        finally:
            await backend.masters.close()

    assert asyncio.run(read()) == b"about to fail\n"


def test_async_client_connects_by_address(cluster: WebCluster) -> None:
    async def addresses() -> set[str]:
        async with AsyncClient(cluster.addresses, token=cluster.described.token) as client:
            return {master.address for master in await asyncio.to_thread(client.client.masters)}

    assert asyncio.run(addresses()) == set(cluster.addresses)


def test_async_client_runs_a_job(cluster: WebCluster, tmp_path: Path) -> None:
    async def lines() -> list[str]:
        async with AsyncClient(cluster.addresses, token=cluster.described.token) as client:
            handle = await client.submit(from_items(["a"]).to_job("lines"), output=tmp_path / "out")
            result = await client.wait(handle)
        return list(result.results())

    assert asyncio.run(lines()) == ["a"]


def test_worker_with_a_session_is_ready(cluster: WebCluster) -> None:
    address = cluster.described.file.workers[0].address
    with urllib.request.urlopen(f"http://{address}/readyz?verbose", timeout=30) as response:
        assert b"session: ok" in response.read()
