"""An open page whose master has stopped gives its session to no other program."""

import json
import queue
import subprocess
import sys
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
from playwright.sync_api import expect

from tests.integration.browser.conftest import aside
from tests.integration.browser.test_frontends import (
    STATUS,
    address_of_ui,
    close_pages,  # noqa: F401
    expect_signed_in,
    sign_in,
)


@contextmanager
def squatter(address, answer):
    """Take a stopped master's port, and respond with `answer(path)`. Yield a queue of the requests' headers."""
    requests = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.put({name.lower() for name in self.headers})
            self.send_response(200)
            self.send_header("Access-Control-Allow-Origin", "*")
            self.end_headers()
            self.wfile.write(answer(self.path))

        def log_message(self, *arguments):
            pass

    host, _, port = address.partition(":")
    with ThreadingHTTPServer((host, int(port)), Handler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield requests
        finally:
            server.shutdown()
            thread.join()


def cluster_command(directory, *words):
    command = [sys.executable, "-m", "jobrunner", "cluster", *words, "--dir", directory]
    subprocess.run(command, check=True, capture_output=True)


def test_stopped_cluster_ends_the_session_and_its_port_gets_none(browser, tmp_path):
    directory = tmp_path / "cluster"
    cluster_command(directory, "up", "--masters", "1", "--workers", "1", "--slots", "1")
    try:
        page = sign_in(browser, address_of_ui(directory))
        cluster_command(directory, "down")
        expect(page.get_by_role("alert")).to_contain_text("not responding")

        address = urlsplit(page.url).netloc
        forged = json.dumps({"answer": "0" * 64, "port": urlsplit(page.url).port}).encode()
        with squatter(address, lambda path: forged) as requests:
            expect(page.get_by_role("alert")).to_contain_text("another program responds")
            headers = set().union(*(requests.get(timeout=60) for _ in range(3)))
        assert not headers & {"cookie", "jobrunner-session"}

        cluster_command(directory, "up")
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
        assert page.evaluate(STATUS, "api/v1/jobs") == 401
        page.goto(address_of_ui(directory))
        expect_signed_in(page)
    finally:
        cluster_command(directory, "down")


@pytest.mark.extended
def test_answer_of_another_master_proves_nothing(cluster, visit):
    visitor = visit(master=1, tolerated="ERR_|503")
    page = visitor.open()
    expect_signed_in(page)
    # Otherwise the page would move to another master.
    page.route(lambda url: not url.startswith(visitor.url), lambda route: route.abort())
    cluster.kill_master(1)
    try:
        expect(page.get_by_role("alert")).to_contain_text("not responding")
        other = cluster.masters[0].address
        with squatter(cluster.masters[1].address, lambda path: urlopen(f"http://{other}{path}").read()) as requests:
            expect(page.get_by_role("alert")).to_contain_text("another program responds")
        assert not set().union(*requests.queue) & {"cookie", "jobrunner-session"}
    finally:
        aside(cluster.start_missing)
    expect_signed_in(page)


def test_user_signs_out(browser, cluster):
    page = sign_in(browser, address_of_ui(cluster.directory))
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert page.context.cookies() == []
    assert page.evaluate(STATUS, "api/v1/jobs") == 401
