"""The web UI with long texts, failing requests and a slow network."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.sync_api import Route, expect

from jobrunner import Client, LockLost
from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import Visit
from tests.integration.browser.jobs import NOISY, STUCK, WAITS, WORDS, write_input

NAME = "Quarterly" + "_revenue" * 8


@pytest.fixture(scope="module")
def noisy(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the id of a failed job whose name, path, record, error and log are all long."""
    home = tmp_path_factory.mktemp("noisy")
    source = home / ("orders" * 30)
    source.write_text("x" * 600)
    return cluster.client.submit(NOISY, input=source, output=home / "out", name=NAME).ended(60, cleanup=True).id


def test_long_texts_fit_the_window(noisy: str, visit: Visit) -> None:
    page = visit().open()
    views = {"?find=REVENUE+quarterly": ".jobs", f"?job={noisy}&attempt=map/0/0": "log-text pre"}
    # A shortened id leads to its job.
    for query, last_part in (views | {f"?job={noisy[:-3]}": ".history"}).items():
        page.goto(page.url.partition("?")[0] + query)
        expect(page.locator(last_part)).to_be_visible()
        for width in (1280, 820, 375):
            page.set_viewport_size({"width": width, "height": 800})
            page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")
    expect(page.locator(".record")).to_be_in_viewport()
    expect(page.locator(".record")).to_have_text("x" * 497 + "...")


def test_log_tools_cover_the_whole_log(noisy: str, visit: Visit) -> None:
    page = visit().open(f"?job={noisy}&attempt=map/0/0")
    log = page.locator("log-text pre")
    expect(log).to_contain_text("no interest")
    expect(log).not_to_contain_text("the first line")
    with page.expect_download() as saved:
        page.get_by_role("button", name="Save").click()
    assert "ERROR: the first line\n" + "é, a line of no interest\n" * 16_000 in saved.value.path().read_text()

    page.reload()
    page.get_by_role("button", name="Next error").click()
    expect(page.get_by_role("status")).to_contain_text("1 of")
    assert page.evaluate("String([...CSS.highlights.get('found')][0])") == "ERROR: the first line"


def test_kill_shows_its_error_and_can_be_repeated(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    with Client.from_dir(cluster.directory, settings={"attempt.speculation_percent": 100}) as client:
        job = client.submit(
            STUCK, input=write_input(tmp_path, "a", "b", "stuck"), output=tmp_path / "out", reducers=1,
            params={"gate": str(tmp_path / "gate")},
        ).id  # fmt: skip
    page = visit(tolerated="ERR_|503").open(f"?job={job}")
    expect(page.get_by_text("A speculative attempt runs")).to_be_visible()
    page.get_by_role("button", name="Kill…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("This stops 2 attempts")

    page.route("**/kill", lambda route: route.abort(), times=1)
    dialog.get_by_role("button", name="Kill the job").click()
    expect(dialog.get_by_role("alert")).to_contain_text("not responding")
    dialog.get_by_role("button", name="Kill the job").click()
    expect(dialog).to_have_count(0)
    expect(page.locator(".now")).to_contain_text("killed")
    expect(page.locator(".failure")).to_contain_text("Run again")
    expect(page.locator(".failure")).not_to_contain_text(re.compile("both commands|Debug"))
    page.locator("section", has_text="Unsuccessful attempts").get_by_role("link").first.click()
    expect(page.locator(".now")).to_have_text("stopped")


@pytest.mark.extended
def test_dialogs_ask_for_a_reason_only_if_it_is_recorded(cluster: LocalCluster, visit: Visit) -> None:
    page = visit().open("?view=cluster")
    page.get_by_role("button", name="Make leader").first.click()
    expect(page.get_by_role("dialog")).not_to_contain_text("Reason")
    page.get_by_role("button", name="Cancel").click()

    with suppress(LockLost), cluster.client.lock("hung"):
        page.get_by_role("link", name="Locks").click()
        page.locator("tr", has_text="hung").get_by_role("button").click()
        page.get_by_role("button", name="Release", exact=True).click()
        expect(page.locator("dialog input:invalid")).to_be_visible()
        page.get_by_label("Reason").fill("its host is off")
        page.keyboard.press("Enter")
        expect(page.locator(".history")).to_contain_text("its host is off")


def test_request_without_response_times_out(visit: Visit) -> None:
    visitor = visit(tolerated="ERR_|503")
    visitor.context.clock.install()
    visitor.context.route("**/locks?*", lambda route: None)
    with visitor.context.expect_event("request", lambda request: "/locks?" in request.url):
        page = visitor.open("?view=locks")
    page.clock.fast_forward(11_000)
    expect(page.get_by_role("alert")).to_contain_text("not responding")


@pytest.mark.extended
def test_running_attempts_are_as_recent_as_the_stages(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    """The page reloads its details less often if they are slow to load."""
    gate = tmp_path / "gate"
    handle = cluster.client.submit(
        WAITS, input=write_input(tmp_path, "a"), output=tmp_path / "out", reducers=1, params={"gate": str(gate)}
    )
    visitor = visit()
    visitor.context.add_init_script("""
        const ask = window.fetch;
        window.fetch = async (path, options) => {
          if (path.endsWith("/history")) await new Promise((done) => setTimeout(done, 4000));
          if (window.hasEnded && path.includes("running=true")) return Response.json({ attempts: [] });
          return ask(path, options);
        };""")
    page = visitor.open(f"?job={handle.id}")
    try:
        running = page.get_by_role("table", name="Running attempts")
        expect(running).to_contain_text("map/0/0")
        expect(page.locator(".history")).to_be_visible()
        page.evaluate("window.hasEnded = true")
        expect(running).to_have_count(0)
    finally:
        gate.touch()


@pytest.mark.extended
def test_partitions_are_not_shown_as_tasks(cluster: LocalCluster, tmp_path: Path, visit: Visit) -> None:
    source = write_input(tmp_path, " ".join(map(str, range(500))))
    job = cluster.client.submit(WORDS, input=source, output=tmp_path / "out", reducers=4).ended(60).id
    page = visit().open(f"?job={job}")
    expect(page.locator("section", has_text="Largest partitions").locator("dt")).to_contain_text(["partition "] * 4)

    def with_one_task(route: Route) -> None:
        status = route.fetch().json()
        status["stages"][-1]["tasks"] = 1
        route.fulfill(json=status)

    page.route(f"**/jobs/{job}", with_one_task)
    page.reload()
    expect(page.get_by_role("heading", name="Time by phase")).to_be_visible()
    expect(page.get_by_text("Largest partitions")).to_have_count(0)
