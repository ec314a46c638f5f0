"""The web UI during the loss of a worker, the master serving the page, or the leader."""

import re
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
    expect(page.get_by_text("the worker is gone")).to_be_visible()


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


@pytest.mark.extended
def test_page_can_reopen_on_another_master_after_kill(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """The URL holds the page's state, and the cookie is valid for all masters on a host."""
    handle = cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1,
        params={"gate": str(tmp_path / "gate")}, name="served",
    )  # fmt: skip
    visitor = visit(master=1, tolerated=LOSSES)
    page = visitor.open(f"?job={handle.id}&tz=utc")
    expect(page.locator(".now")).to_contain_text("running")
    expect(page.locator(".health")).to_contain_text("leader: master")
    cluster.kill_master(1)
    expect(page).not_to_have_url(re.compile(re.escape(visitor.url)))
    assert page.url.endswith(f"/?job={handle.id}&tz=utc")
    (tmp_path / "gate").touch()
    expect(page.locator(".now")).to_contain_text("committed")
