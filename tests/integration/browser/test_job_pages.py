"""The web UI with real jobs: failure causes, live progress and logs."""

import re
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import expect

from jobrunner import Client
from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import Visit
from tests.integration.browser.jobs import EVIL, FAILS, LOOKS_LIKE_MARKUP, SLOW, STUCK, WAITS, WORDS, write_input

RECORD = "BAD row 501"


@pytest.fixture(scope="module")
def failed(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the id of a job that failed at RECORD."""
    home = tmp_path_factory.mktemp("failed")
    handle = cluster.client.submit(
        FAILS, input=write_input(home, "1", RECORD, "3"), output=home / "out", reducers=1, name="numbers"
    )
    handle.ended(60, cleanup=True)
    return handle.id


@pytest.mark.extended
def test_failure_cause_is_visible_without_clicking(cluster: LocalCluster, failed: str, visit: Visit) -> None:
    """Users usually open the job list because a job has failed."""
    row = visit().open().locator("tr", has_text="numbers")
    expect(row).to_contain_text("failed")
    expect(row).to_contain_text("ValueError: invalid literal for int() with base 10: 'BAD row 501'")
    expect(row).to_contain_text("jobs.py line")
    expect(row).to_contain_text("1.txt byte 0")


@pytest.mark.extended
def test_job_page_shows_bad_record_and_replay_command(failed: str, visit: Visit) -> None:
    page = visit(master=1).open(f"?job={failed}")
    cause = page.get_by_role("region", name="ValueError")
    expect(cause.get_by_text(RECORD, exact=True)).to_be_visible()
    expect(cause).to_contain_text('yield "sum", int(line)')
    expect(cause).to_contain_text(f"jobrunner replay {failed}/map/1/1 --pdb")
    expect(cause).to_contain_text("2 attempts on")
    page.keyboard.press("f")
    expect(page.locator("log-text pre")).to_contain_text(f"read {RECORD}")
    expect(page.locator("log-text pre")).to_contain_text("Traceback")
    grow = r"""log => { log.text = "line\n".repeat(1000); return log.querySelector("pre").scrollTop; }"""
    assert page.locator("log-text").evaluate(grow) > 0, "the view follows the end of a growing log"


def test_job_page_updates_without_reload(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    page = visit().open()
    expect(page.get_by_role("table")).to_be_visible()
    page.evaluate("window.first = true")
    cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a", "b"), output=tmp_path / "out", reducers=1,
        params={"gate": str(tmp_path / "gate")}, name="watched",
    )  # fmt: skip
    row = page.locator("tr", has_text="watched")
    expect(row).to_contain_text("running")
    row.get_by_role("link").click()
    expect(page.locator(".now")).to_contain_text("running")
    (tmp_path / "gate").touch()
    expect(page.locator(".now")).to_contain_text("committed")
    expect(page.get_by_text("2 records")).to_be_visible()
    page.get_by_role("link", name="Jobs").click()
    expect(page.locator("tr", has_text="watched")).to_contain_text("committed")
    assert page.evaluate("window.first")


def test_page_of_stuck_job_leads_to_the_slow_attempt(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    with Client.from_dir(cluster.directory, settings={"attempt.speculation_percent": 100}) as client:
        handle = client.submit(
            STUCK, input=write_input(tmp_path, "a", "b", "stuck"), output=tmp_path / "out", reducers=1,
            params={"gate": str(tmp_path / "gate")},
        )  # fmt: skip
    page = visit().open(f"?job={handle.id}")
    try:
        slow = page.get_by_role("list", name="Slow tasks").get_by_role("listitem")
        expect(slow).to_have_text([re.compile(r"Task map/2 is slow\..* A speculative attempt runs on worker")])
        running = page.get_by_role("table", name="Running attempts")
        expect(running.get_by_role("link")).to_have_text([re.compile("map/2/")] * 2)
        page.get_by_text("As a table").click()
        expect(page.locator("details tr", has_text="running")).to_have_count(2)

        slow.get_by_role("link", name="Log of map/2/").click()
        expect(page.locator("log-text pre").first).to_contain_text("waiting with stuck")
        page.go_back()
        expect(running).to_be_visible()
    finally:
        (tmp_path / "gate").touch()
    expect(page.locator(".now")).to_contain_text("committed")
    expect(slow.or_(running)).to_have_count(0)


@pytest.mark.extended
def test_job_page_shows_store_traffic(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    (tmp_path / "a.txt").write_text("tea")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/a.txt"
        status = cluster.client.submit(WORDS, input=url, output=tmp_path / "out").wait(60).status
        server.shutdown()
    section = visit().open(f"?job={status.id}").locator("section", has_text="Store traffic")
    expect(section).to_contain_text(f"requests{status.traffic.requests}")


@pytest.mark.extended
def test_page_and_terminal_give_the_same_advice(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    def command(*words: object) -> str:
        argv = [sys.executable, "-m", "jobrunner", *map(str, words), "--dir", cluster.directory]
        return subprocess.run(argv, check=True, capture_output=True, text=True).stdout

    handle = cluster.client.submit(SLOW, input=write_input(tmp_path, "a", "b", "c"), output=tmp_path / "out", mappers=3)
    handle.ended(60, cleanup=True)
    status = command("status", handle.id)
    advice = [line.removeprefix("advice").strip() for line in status.splitlines() if line.startswith("advice ")]
    assert advice[0].startswith("The slowest function is lookup (jobs.py:")
    assert " s in map lookup (jobs.py:" in status and " s in reduce total (jobs.py:" in status
    assert "heavy key" not in status
    page = visit().open()
    page.goto(f"{page.url}?job={handle.id}")
    expect(page.get_by_role("list", name="Advice").get_by_role("listitem")).to_have_text(advice)
    expect(page.locator(".named dt")).to_contain_text(["lookup (jobs.py:", "total (jobs.py:"])


def test_user_content_is_never_rendered_as_markup(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    home = tmp_path / EVIL.replace("/", "")
    handle = cluster.client.submit(
        LOOKS_LIKE_MARKUP,
        input=write_input(home, "good", "bad", name=EVIL.replace("/", "")),
        output=home / "out",
        reducers=1,
    )
    handle.ended(60, cleanup=True)
    visitor = visit()
    visitor.context.on("dialog", lambda dialog: visitor.wrong.append(dialog.message))
    page = visitor.open(f"?job={handle.id}")
    expect(page.get_by_role("heading", name=EVIL, exact=True)).to_be_visible()
    expect(page.get_by_role("region", name="ValueError")).to_contain_text(EVIL)
    page.get_by_role("link", name="Log of").click()
    expect(page.locator("log-text pre")).to_contain_text(EVIL)
    assert page.locator("body script").count() == 0


@pytest.mark.extended
def test_time_zone_toggle_applies_to_all_times(failed: str, visit: Visit) -> None:
    """Comparing the page with a log requires the same time zone in both."""
    page = visit(timezone_id="Asia/Kolkata").open(f"?job={failed}")
    time = page.locator(".meta time")
    expect(time).to_have_attribute("title", re.compile(r"GMT\+5:30"))
    page.keyboard.press("t")
    expect(time).to_have_attribute("title", re.compile("UTC"))
    assert "tz=utc" in page.url


@pytest.mark.extended
def test_all_controls_are_keyboard_accessible(failed: str, visit: Visit) -> None:
    page = visit().open()
    expect(page.locator("tr", has_text="numbers")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("numbers")
    page.keyboard.press("Enter")
    expect(page.locator("[data-row]")).to_have_count(1)
    page.keyboard.press("Escape")
    expect(page.get_by_role("searchbox")).to_have_value("numbers")
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    expect(page.get_by_role("region", name="ValueError")).to_be_visible()
    page.keyboard.press("f")
    expect(page.get_by_role("heading", name="map/1/1")).to_be_visible()
    page.keyboard.press("u")
    page.keyboard.press("u")
    expect(page.locator("tr", has_text="numbers")).to_be_visible()


@pytest.mark.extended
def test_shared_link_shows_same_view(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    handle = cluster.client.submit(WORDS, input=write_input(tmp_path, "a b", "b"), output=tmp_path / "out", reducers=1)
    handle.ended(60, cleanup=True)
    page = visit().open(f"?job={handle.id}")
    canvas = page.locator("job-timeline .u-over").first
    box = canvas.bounding_box()
    assert box
    page.mouse.move(box["x"] + box["width"] * 0.2, box["y"] + 5)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] * 0.6, box["y"] + 5, steps=4)
    page.mouse.up()
    expect(page.get_by_role("link", name="Reset zoom")).to_be_visible()
    query = "?" + page.url.split("?")[1]
    other = visit(master=2).open(query)
    expect(other.get_by_role("link", name="Reset zoom")).to_be_visible()
    expect(other.locator("job-timeline canvas").first).to_be_visible()
