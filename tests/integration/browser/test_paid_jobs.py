"""Following a script's paid job: its rows, failures and reuse, and what its page offers once it has failed."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import SETTINGS, aside
from tests.integration.browser.jobs import WAITS, WORDS, write_input
from tests.integration.browser.test_run_again import shell
from tests.support.stores.servers import moto

OUTPUT = "s3://test/counts"
SCRIPT = """
import os, sys
import jobrunner as jr

def ask(n):
    if n % 25 == 0:
        raise RuntimeError("rate limited")
    if n % 100 == 1:
        raise ValueError(f"cannot parse {n}")
    return {"n": n}

def check(row):
    if row["n"] == 599 and os.path.exists(jr.param("outage")):
        raise jr.NonRetryableError("the store is gone")
    return row

if __name__ == "__main__":
    answers = jr.from_items(range(600)).map(ask, expensive=True, on_error="keep").map(check)
    answers.write_json("out", cluster=sys.argv[1], params={"outage": os.path.abspath("outage")}, resume=True)
"""


def jobrunner(cluster, *words):
    command = [sys.executable, "-m", "jobrunner", *words, "--dir", cluster.directory]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def test_failed_script_is_followed_and_run_again(cluster, tmp_path, visit):
    (tmp_path / "paid.py").write_text(SCRIPT)
    (tmp_path / "outage").touch()
    failed = shell(f"python paid.py {cluster.directory} --max-tokens 100", tmp_path)
    job = re.search(r"jobrunner replay (j-[^/]+)", failed.stderr)[1]

    page = visit().open(f"?job={job}")
    expect(page.locator("main")).to_contain_text("nothing was written")
    assert json.loads(jobrunner(cluster, "status", job, "--json"))["written"]["files"] == 0
    debug = page.locator(".facts > div", has_text="Debug").locator("code").inner_text()
    assert "the store is gone" in shell(debug.replace(" --pdb", ""), tmp_path).stderr
    command = page.locator(".facts > div", has_text="Run again").locator(".command code").inner_text()

    viewer = visit(token=jobrunner(cluster, "token", "create", "viewer")).open(f"?job={job}")
    expect(viewer.locator(".facts > div", has_text="Run again")).to_contain_text("as you submitted it")
    assert "max-tokens" not in viewer.content() + jobrunner(cluster, "status", job, "--json")

    (tmp_path / "outage").unlink()
    pasted = shell(command, Path("/"))
    assert pasted.returncode == 0, pasted.stderr
    assert len([line for part in tmp_path.glob("out/part-*") for line in part.read_text().splitlines()]) == 570

    again = json.loads(jobrunner(cluster, "jobs", "--json"))["jobs"][0]
    assert again["progress"]["reused_tasks"] > 0
    saved = "{reused_tasks} of {reused_of} tasks reused".format(**again["progress"])
    phrases = ["600 of 600 rows done", "30 rows failed", "24 rows: RuntimeError: rate limited", saved]
    phrases.append("6 rows, such as: ValueError: cannot parse 1")
    status = jobrunner(cluster, "status", again["id"])
    page.set_viewport_size({"width": 400, "height": 800})
    page.goto(page.url.replace(job, again["id"]))
    for phrase in phrases:
        assert phrase in status
        expect(page.locator(".progress").get_by_text(phrase)).to_be_in_viewport()
    assert "wrote 570 rows" in status.partition("map(ask)")[2].partition("\n2-")[0]
    expect(page.locator("main")).not_to_contain_text("items[")

    page.get_by_role("link", name="Jobs").click()
    expect(page.locator("tr", has=page.locator(f"a[href*='{again['id']}']"))).to_contain_text("30 rows failed")


def test_last_runs_are_found_for_any_name(cluster, tmp_path, visit):
    handles = []
    for run in range(3):
        handle = cluster.client.submit(
            WORDS, input=write_input(tmp_path, "a", name=f"in{run}"), output=tmp_path / f"out{run}", name="load[eu]*"
        )
        handle.ended(60)
        handles.append(handle)
    page = visit().open(f"?job={handles[1].id}")
    expect(page.locator("section", has_text="Last runs").get_by_role("link")).to_have_count(2)

    page.goto(f"{page.url}&attempt=map/7")
    expect(page.locator(".empty")).to_have_text("This job has no such task.")


def test_late_kill_says_that_nothing_was_killed(cluster, tmp_path, visit):
    gate = tmp_path / "gate"
    lines = write_input(tmp_path, "\n".join(["a"] * 200))
    handle = cluster.client.submit(WAITS, input=lines, output=tmp_path / "out", params={"gate": str(gate)})
    page = visit().open(f"?job={handle.id}")
    page.get_by_role("button", name="Kill…").click()
    gate.touch()
    handle.ended(60)
    page.get_by_role("button", name="Kill the job").click()
    expect(page.locator("dialog")).to_contain_text("already committed, so nothing was killed")

    page.goto(f"{page.url}&attempt=map/0")
    log = page.locator("log-text pre")
    expect(log).to_contain_text("waiting with a")
    assert log.evaluate("pre => pre.scrollTop > 0 && pre.scrollTop + pre.clientHeight >= pre.scrollHeight - 2")


def test_page_of_plain_run_says_that_it_has_ended(browser, tmp_path):
    gate = tmp_path / "gate"
    command = [sys.executable, "-m", "jobrunner", "run", "tests.integration.browser.jobs:WAITS"]
    command += [write_input(tmp_path, "a"), "--output", tmp_path / "out", "--param", f"gate={gate}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as run, browser.new_context() as context:
        try:
            link = next(match[0] for line in run.stderr if (match := re.search(r"http://\S+", line)))
            page = context.new_page()
            page.goto(link)
            page.locator("td.name a").click()
            expect(page.locator(".now")).to_contain_text("running")
        finally:
            gate.touch()
        run.communicate()
        expect(page.get_by_role("alert")).to_contain_text("This run has ended")
        expect(page.locator(".now")).to_have_text(re.compile("committed|last seen"))


@pytest.mark.extended
def test_page_lists_output_on_a_store(browser, tmp_path, monkeypatch):
    with moto(tmp_path / "store") as store, browser.new_context() as context:
        for name, value in store.env.items():
            monkeypatch.setenv(name, value)
        cluster = LocalCluster(masters=1, workers=1, directory=tmp_path / "cluster", settings=SETTINGS)
        aside(cluster.up)
        try:
            lines = str(write_input(tmp_path, "a b a"))
            job = jobrunner(cluster, "submit", "tests.integration.browser.jobs:WORDS", lines, "--output", OUTPUT)
            page = context.new_page()
            page.goto(jobrunner(cluster, "ui", job, "--no-browser"))
            expect(page.locator(".now")).to_contain_text("committed")
            expect(page.locator("main")).to_contain_text(f"{OUTPUT} 2 records")
            expect(page.locator("section", has_text="part-00000")).to_contain_text(OUTPUT)
        finally:
            aside(cluster.close)
