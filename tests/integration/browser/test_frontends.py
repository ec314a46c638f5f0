"""What a real browser sends for its user and for other pages, and what the cluster makes of it."""

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Response, expect

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import free_ports
from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import OTHER_NAME, WAIT_MS, aside

JOBRUNNER = Path(sys.executable).with_name("jobrunner")
STATUS = "path => fetch(path, {credentials: 'include'}).then(answer => answer.status, () => 'hidden')"


def address_of_ui(directory: Path, *options: str) -> str:
    command = [JOBRUNNER, "ui", "--no-browser", "--dir", directory, *options]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.strip()


def is_login(answer: Response) -> bool:
    return answer.request.method == "POST" and answer.url.endswith("/login")


def sign_in(browser: Browser, url: str, **options: Any) -> Page:
    """Open the address that `jobrunner ui` has printed, and wait until the page has used it."""
    page = browser.new_context(**options).new_page()
    page.set_default_timeout(WAIT_MS)
    with page.expect_response(is_login):
        page.goto(url)
    assert "#" not in page.url
    return page


class OtherPages(BaseHTTPRequestHandler):
    """Pages of somebody else on the same machine."""

    page = ""
    cookies: list[str]

    def do_GET(self) -> None:
        self.cookies.append(self.headers.get("Cookie", ""))
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(self.page.encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def other_pages(page: str = "") -> Iterator[tuple[int, list[str]]]:
    """Serve `page`. Yield the port, and the cookies that come there."""
    cookies: list[str] = []
    kind = type("Pages", (OtherPages,), {"page": page, "cookies": cookies})
    with ThreadingHTTPServer(("127.0.0.1", 0), kind) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port, cookies
        finally:
            server.shutdown()
            thread.join()


def test_the_address_of_ui_signs_one_browser_in_at_all_masters(browser: Browser, cluster: LocalCluster) -> None:
    """Who finds the address later, in a shell's history or a list of processes, has nothing."""
    url = address_of_ui(cluster.directory)
    page = sign_in(browser, url)
    for master in cluster.masters:
        page.goto(f"http://{master.address}/")
        assert page.evaluate(STATUS, "api/v1/jobs") == 200
    late = sign_in(browser, url)
    assert late.evaluate(STATUS, "api/v1/jobs") == 401
    expect(late.get_by_role("heading", name="Sign in")).to_be_visible()


def test_a_link_in_a_chat_opens_the_page_of_who_has_signed_in(browser: Browser, cluster: LocalCluster) -> None:
    """The cookie does not come with a click on another site's link. The page needs none, and its requests have it."""
    page = sign_in(browser, address_of_ui(cluster.directory))
    with other_pages(f'<a href="http://{cluster.masters[1].address}/?view=cluster">look</a>') as (port, _):
        page.goto(f"http://localhost:{port}/")
        page.get_by_text("look").click()
        page.wait_for_url("**/?view=cluster")
        assert page.evaluate(STATUS, "api/v1/jobs") == 200


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])  # For a browser the first is the same site, whatever port.
def test_other_pages_can_neither_read_nor_change(browser: Browser, cluster: LocalCluster, host: str) -> None:
    page = sign_in(browser, address_of_ui(cluster.directory))
    answers: list[tuple[str, int]] = []  # Also those that the other page does not see.
    page.context.on("response", lambda answer: answers.append((answer.url, answer.status)))
    drain = f"http://{cluster.masters[0].address}/api/v1/workers/0/drain"
    jobs = f"http://{cluster.masters[0].address}/api/v1/jobs"
    form = f'<form method="post" enctype="text/plain" action="{drain}"><input name="{{}}"><button>go</button></form>'
    with other_pages(form) as (port, cookies):
        page.goto(f"http://{host}:{port}/")
        assert page.evaluate(STATUS, jobs) == "hidden"
        page.evaluate("path => fetch(path, {method: 'POST', mode: 'no-cors', credentials: 'include', body: '{}'})"
                      ".catch(() => 0)", drain)  # fmt: skip
        assert page.evaluate("path => fetch(path, {method: 'POST', headers: {'Content-Type': 'application/json'}})"
                             ".catch(() => 'refused')", drain) == "refused"  # fmt: skip
        page.get_by_role("button").click()
        page.wait_for_url(drain)
    assert {status for url, status in answers if url == drain} == {403}
    with ThreadPoolExecutor(1) as thread:
        assert not any(one.state == "draining" for one in thread.submit(cluster.status).result().workers)
    # docs/security.md says this: a browser sends the cookies of a host to all its ports.
    assert any("jobrunner-" in cookie for cookie in cookies) == (host == "127.0.0.1")


def test_a_name_that_suddenly_means_this_machine_is_refused(browser: Browser, cluster: LocalCluster) -> None:
    """DNS rebinding: the browser takes the cluster for the page's own site, and would let it read everything."""
    port = cluster.masters[0].address.rpartition(":")[2]
    answer = browser.new_page().goto(f"http://{OTHER_NAME}:{port}/")
    assert answer is not None and answer.status == 403


def test_a_revoked_token_signs_its_browsers_out(browser: Browser, cluster: LocalCluster) -> None:
    def command(*words: str) -> str:
        given = [JOBRUNNER, "token", *words, "--dir", cluster.directory]
        return subprocess.run(given, check=True, capture_output=True, text=True, timeout=60).stdout.strip()

    page = browser.new_page()
    page.goto(f"http://{cluster.masters[0].address}/")
    for _ in range(2):
        status = "token => fetch('login', {method: 'POST', headers: {'Content-Type': 'application/json'}, "
        status += "body: JSON.stringify({token})}).then(answer => answer.status)"
        assert page.evaluate(status, command("create", "ann")) == 200  # Also after it was revoked: it is a new one.
        assert page.evaluate(STATUS, "api/v1/jobs") == 200
        command("revoke", "ann")
        while page.evaluate(STATUS, "api/v1/jobs") != 401:  # Until this master has heard of it.
            pass


# --- with TLS between the cluster's processes, for which browsers have no certificate ---------------------------------


@pytest.fixture(scope="module")
def closed_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("closed")
    made = make_certificates(directory / "tls")
    settings = {
        "cluster.tls_ca": made.ca, "cluster.tls_cert": made.cert, "cluster.tls_key": made.key,
        "web.listen": f"127.0.0.1:{free_ports('127.0.0.1', 1)[0]}", "web.tls_cert": made.cert, "web.tls_key": made.key,
        "cluster.start_timeout_ms": 120_000,
    }  # fmt: skip
    cluster = LocalCluster(masters=3, workers=1, directory=directory / "cluster", settings=settings)
    aside(cluster.up)
    yield cluster
    aside(cluster.close)


def test_ui_serves_the_pages_here_if_browsers_lack_the_certificate(
    browser: Browser, closed_cluster: LocalCluster
) -> None:
    command = [JOBRUNNER, "ui", "--no-browser", "--role", "view", "--dir", closed_cluster.directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        assert serving.stdout is not None
        page = sign_in(browser, serving.stdout.readline().strip())
        assert page.evaluate(STATUS, "api/v1/cluster") == 200
        assert page.evaluate("fetch('login').then(answer => answer.json())")["role"] == "view"
        serving.terminate()


def test_a_team_s_address_answers_while_one_master_lives(browser: Browser, closed_cluster: LocalCluster) -> None:
    """People have one bookmark, and do not know which process is behind it."""
    address = closed_cluster.cluster.settings().web.listen
    context: BrowserContext = browser.new_context(ignore_https_errors=True)
    page = context.new_page()
    page.set_default_timeout(WAIT_MS)
    page.goto(f"https://{address}/")
    page.get_by_label("Token").fill(Path(closed_cluster.directory, "token").read_text().strip())
    with page.expect_response(is_login) as answer:
        page.get_by_role("button", name="Sign in").click()
    assert answer.value.ok
    (cookie,) = context.cookies()
    assert cookie["name"].startswith("__Host-jobrunner-")
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
    for master in closed_cluster.masters[:2]:
        closed_cluster.kill_master(master.id)
        page.goto(f"https://{address}/")
        assert page.evaluate(STATUS, "api/v1/jobs") == 200
    # Nobody leads now. A restart of the last master would not help.
    while context.request.get(f"https://{address}/readyz").status != 503:
        pass
    assert context.request.get(f"https://{address}/livez").status == 200
