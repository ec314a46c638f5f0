"""Web UI access: viewers, multiple tabs and accessibility."""

import subprocess
import sys
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import Visit
from tests.integration.browser.jobs import EMPTY, FAILS, WAITS, WORDS, write_input


@pytest.fixture(scope="module")
def jobs(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Return the ids of a failed job and a committed job."""
    home = tmp_path_factory.mktemp("jobs")
    failed = cluster.client.submit(
        FAILS, input=write_input(home, "1", "BAD"), output=home / "failed", reducers=1, name="proxied"
    )
    done = cluster.client.submit(
        WORDS, input=write_input(home, *["a b c"] * 6, name="words"), output=home / "done", reducers=4
    )
    return {"failed": failed.ended(60, cleanup=True).id, "done": done.ended(60, cleanup=True).id}


VIEWS = ["", "?job={failed}", "?job={done}", "?job={failed}&attempt=map/1/1", "?view=cluster", "?view=locks"]


@pytest.mark.parametrize("theme", ["light", "dark"])
@pytest.mark.parametrize("query", VIEWS)
@pytest.mark.ci_cases("?job={failed}-light")
def test_view_has_no_axe_violations(jobs: dict[str, str], visit: Visit, query: str, theme: str) -> None:
    """axe checks contrast, control labels, headings and tables against WCAG."""
    page = visit(color_scheme=theme).open(query.format(**jobs))
    expect(page.get_by_role("heading").first).to_be_attached()
    if "job=" in query:
        expect(page.locator("job-timeline canvas, log-text pre").first).to_be_visible()
    found = Axe().run(page, options={"runOnly": ["color-contrast"]} if theme == "dark" else {})
    assert found.violations_count == 0, found.generate_report()


@pytest.mark.extended
def test_tabs_share_one_event_stream(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """Browsers allow six connections per host, so with one stream per tab the seventh would never load."""
    visitor = visit()
    streams: list[str] = []
    visitor.context.on("request", lambda request: streams.append(request.url) if "/events" in request.url else None)
    pages = [visitor.open() for _ in range(8)]
    for page in pages:
        expect(page.get_by_role("heading", name="Jobs")).to_be_attached()
    handle = cluster.client.submit(
        EMPTY, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1, name="tabs"
    )
    handle.ended(60, cleanup=True)
    for page in pages:
        expect(page.locator("tr", has_text="tabs")).to_contain_text("committed")
    assert len(streams) == 1


@pytest.mark.extended
def test_viewer_sees_no_buttons_and_cannot_kill(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    gate = tmp_path / "gate"
    handle = cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1, params={"gate": str(gate)}
    )
    made = subprocess.run(
        [sys.executable, "-m", "jobrunner", "token", "create", "ana", "--role", "view", "--dir", cluster.directory],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    viewer, operator = visit(token=made.stdout.strip()), visit()

    page = viewer.open(f"?job={handle.id}")
    expect(page.locator(".now")).to_contain_text("running")
    expect(page.get_by_role("button", name="Kill")).to_have_count(0)
    answer = viewer.context.request.post(
        f"{viewer.url}api/v1/jobs/{handle.id}/kill", data={"reason": ""}, headers={"jobrunner-session": viewer.secret}
    )
    assert answer.status == 403

    page = operator.open(f"?job={handle.id}")
    page.get_by_role("button", name="Kill…").click()
    page.get_by_label("Reason").fill("wrong input")
    page.get_by_role("button", name="Kill the job").click()
    expect(page.locator(".now")).to_contain_text("killed")
    expect(page.get_by_text("wrong input").first).to_be_visible()
    gate.touch()
