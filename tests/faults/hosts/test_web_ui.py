"""`jobrunner ui` on a user's machine, for a cluster with TLS whose masters are on separate hosts."""

import re
import subprocess

import pytest

from tests.faults.hosts.namespaces import SHARED

pytest.importorskip("playwright", reason="the web UI tests need the test-all extra")
from playwright.sync_api import expect, sync_playwright

from tests.integration.browser.conftest import CHROMIUM

FAILS = """
from jobrunner import Job, NonRetryableError

def parse(line):
    print("reading", line)
    raise NonRetryableError("no date")

job = Job(map=parse)
"""


@pytest.mark.skipif(not CHROMIUM, reason="Chromium not found: install it or set JOBRUNNER_CHROMIUM")
@pytest.mark.extended
def test_page_shows_a_remote_log_and_survives_the_leader(deploy, tmp_path):
    cluster = deploy(masters="abc", workers="a")
    (cluster.shared / "fails.py").write_text(FAILS)
    (cluster.shared / "in.txt").write_text("first\n")
    job = cluster.submit(f"{SHARED}/fails.py", f"{SHARED}/in.txt", "--output", f"{SHARED}/out")
    assert cluster.wait(job)["state"] == "failed"

    command = ["jobrunner", "ui", job, "--no-browser", "--dir", "/etc/jobrunner"]
    serving = cluster.client.popen(command, user="ann", stdout=subprocess.PIPE)
    link = serving.stdout.readline().strip()
    # The browser runs in the network of the user's machine.
    program = tmp_path / "chromium"
    program.write_text(f'#!/bin/sh\nexec nsenter --net=/proc/{serving.pid}/ns/net {CHROMIUM} "$@"\n')
    program.chmod(0o755)

    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=program, args=["--disable-gpu"]).new_page()
        page.goto(link)
        expect(page.locator("#cause")).to_contain_text("no date")
        expect(page.locator(".facts > div", has_text="Debug")).to_contain_text("--pdb --dir /etc/jobrunner")
        page.get_by_role("link", name="Log of").click()
        expect(page.locator("log-text pre")).to_contain_text("reading first")

        leader = cluster.status()["leader"]
        cluster.leader().kill("master")
        others = "".join(str(number) for number in range(3) if number != leader)
        expect(page.locator(".health")).to_contain_text(re.compile(f"leader: master [{others}]"))
    cluster.client.power_off()
    serving.communicate()
