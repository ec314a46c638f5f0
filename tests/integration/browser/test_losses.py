"""The web UI during the loss of a worker, the master serving the page, or the leader."""

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.integration.browser.conftest import Visit, aside
from tests.integration.browser.jobs import FAILS, WAITS, write_input

# Browsers log failed requests as errors.
LOSSES = "ERR_|503"


@pytest.fixture(autouse=True)
def fixed(cluster: LocalCluster) -> Iterator[None]:
    """Restore the cluster's daemons between tests."""
    yield
    aside(cluster.start_missing)
    wait_until(lambda: all(master.role != "down" for master in cluster.status().masters), what="all masters")


@pytest.mark.extended
def test_failed_attempt_log_outlives_its_worker(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """Workers with failures often die, which is when their logs are needed most."""
    handle = cluster.client.submit(FAILS, input=write_input(tmp_path, "BAD"), output=tmp_path / "out", reducers=1)
    handle.ended(60, cleanup=True)
    page = visit(tolerated=LOSSES).open(f"?job={handle.id}&attempt=map/0/1")
    expect(page.locator("log-text pre")).to_contain_text("read BAD")
    for number in range(2):
        cluster.kill_worker(number)
    page.reload()
    expect(page.locator("log-text pre")).to_contain_text("Traceback")
    expect(page.locator("log-text pre")).to_contain_text("read BAD")


def test_page_survives_leader_change(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    leader = cluster.status().leader
    assert leader is not None
    other = next(number for number in range(3) if number != leader)
    cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1,
        params={"gate": str(tmp_path / "gate")}, name="orphan",
    )  # fmt: skip
    page = visit(master=other, tolerated=LOSSES).open()
    row = page.locator("tr", has_text="orphan")
    expect(row).to_contain_text("running")
    cluster.kill_master(leader)
    (tmp_path / "gate").touch()
    expect(row).to_contain_text("committed")
    expect(page.locator(".health")).not_to_contain_text(f"leader: master {leader}")


@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.extended)])
def test_page_moves_to_another_master(cluster: LocalCluster, tmp_path: Path, visit: Visit, fault: str) -> None:
    """The URL holds the page's state, and the page takes its session along."""
    handle = cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1,
        params={"gate": str(tmp_path / "gate")}, name="served",
    )  # fmt: skip
    visitor = visit(master=1, tolerated=LOSSES)
    page = visitor.open(f"?job={handle.id}&tz=utc")
    expect(page.locator(".now")).to_contain_text("running")
    expect(page.locator(".health")).to_contain_text("leader: master")
    paused = cluster.pause(cluster.masters[1])
    if fault == "kill":
        cluster.kill_master(1)
    try:
        expect(page).not_to_have_url(re.compile(re.escape(visitor.url)))
    finally:
        cluster.resume(paused)
        (tmp_path / "gate").touch()
    expect(page.locator(".now")).to_contain_text("committed")
    assert page.url.endswith(f"/?job={handle.id}&tz=utc")


@pytest.mark.extended
@pytest.mark.parametrize("reported_down", [False, True])
def test_page_moves_to_a_master_that_stalled(cluster: LocalCluster, visit: Visit, reported_down: bool) -> None:
    """On a busy machine, the other masters may miss several probes, or be reported as down although they run."""
    visitor = visit(master=1, tolerated=LOSSES)
    page = visitor.open()
    expect(page.locator(".health")).to_contain_text("leader: master")
    if not reported_down:
        cluster.pause(cluster.masters[1])  # So the page never hears that the others have stalled.
    stalled = cluster.pause(cluster.masters[0]) + cluster.pause(cluster.masters[2])
    try:
        if reported_down:
            expect(page.get_by_role("alert")).to_contain_text("1 of 3 masters responded")
        cluster.kill_master(1)
        probe = f"http://{cluster.masters[2].address}/proof"
        for _ in range(5):
            page.wait_for_event("requestfailed", lambda request: request.url.startswith(probe))
    finally:
        cluster.resume(stalled)
    expect(page).not_to_have_url(visitor.url)
    expect(page.locator(".health")).to_contain_text("leader: master")


def test_page_of_task_follows_its_new_attempt(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """Each attempt shows its own log, also the one whose worker is gone."""
    gate = tmp_path / "gate"
    handle = cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1, params={"gate": str(gate)}
    )
    page = visit(tolerated=LOSSES).open(f"?job={handle.id}&attempt=map/0")
    log = page.locator("log-text pre")
    expect(log).to_contain_text("waiting with a in attempt 0")
    (first,) = [info for info in handle.attempts() if info.kind == "map"]
    cluster.kill_worker(first.worker_id)
    aside(cluster.start_missing)  # Otherwise the masters would wait for the end of its lease.
    expect(log).to_contain_text("in attempt 1")
    expect(log).not_to_contain_text("in attempt 0")
    gate.touch()
    handle.ended(60, cleanup=True)

    cluster.kill_worker(first.worker_id)
    page.get_by_role("link", name="map/0/0").click()
    expect(page.locator(".now")).to_have_text("worker lost")
    expect(log).to_contain_text("in attempt 0")


@pytest.mark.extended
def test_page_explains_an_outage(cluster: LocalCluster, visit: Visit) -> None:
    command = [sys.executable, "-m", "jobrunner", "token", "create", "ana", "--dir", cluster.directory]
    visitors = [
        visit(tolerated=LOSSES, token=token) for token in ("", subprocess.check_output(command).decode().strip())
    ]
    pages = [visitor.open() for visitor in visitors]
    for page in pages:
        expect(page.locator(".health")).to_contain_text("leader: master")
    cluster.kill_master(1)
    cluster.kill_master(2)
    for page in pages:
        expect(page.get_by_role("alert")).to_contain_text(re.compile("majority is down.*jobrunner cluster up"))


@pytest.mark.extended
def test_page_does_not_move_to_a_dead_master(cluster: LocalCluster, visit: Visit) -> None:
    visitor = visit(tolerated=LOSSES)
    page = visitor.open()
    expect(page.locator(".health")).to_contain_text("leader: master")
    cluster.pause(cluster.masters[0])  # So the page never hears that the others are down.
    with page.expect_event("requestfailed", lambda request: f"{cluster.masters[2].address}/proof" in request.url):
        for number in (2, 1, 0):
            cluster.kill_master(number)
    expect(page.get_by_role("alert")).to_contain_text("not responding")
    assert page.url == visitor.url


@pytest.mark.extended
def test_page_stops_looking_for_another_master(cluster: LocalCluster, visit: Visit) -> None:
    """Long after an outage, the ports may belong to other programs, which must not get the session."""
    visitor = visit(tolerated=LOSSES)
    page = visitor.open()
    expect(page.locator(".health")).to_contain_text("leader: master")
    own_probe = f"{visitor.url}proof"
    other_probe = f"http://{cluster.masters[2].address}/proof"
    cluster.pause(cluster.masters[0])
    with page.expect_request(lambda request: request.url.startswith(other_probe)):
        for number in (2, 1, 0):
            cluster.kill_master(number)

    page.clock.set_system_time(time.time() + 120)
    page.wait_for_event("request", lambda request: request.url.startswith(own_probe))
    requested = []
    page.on("request", lambda request: requested.append(request.url.partition("?")[0]))
    for _ in range(3):
        page.wait_for_event("requestfailed", lambda request: request.url.startswith(own_probe))
    assert own_probe in requested
    assert other_probe not in requested
