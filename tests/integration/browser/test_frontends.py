"""Sign-in and cross-origin protection, tested with a real browser."""

import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlsplit

import pytest
from aiohttp import ClientSession, web
from playwright.sync_api import Browser, BrowserContext, Page, expect

from jobrunner.cluster.certificates import make_certificates
from jobrunner.cluster.directory import free_ports
from jobrunner.protocol.rpc.address import split_address
from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import OTHER_NAME, WAIT_MS, aside
from tests.support.clusters.proxies import Proxy
from tests.support.fakes.loop_thread import LoopThread

JOBRUNNER = [sys.executable, "-m", "jobrunner"]
FETCH = 'fetch(path, {headers: {"jobrunner-session": localStorage.getItem("jobrunner-session /")}})'
STATUS = f"path => {FETCH}.then(answer => answer.status)"
JSON = f"path => {FETCH}.then(answer => answer.json())"
FOREIGN_STATUS = "path => fetch(path, {credentials: 'include'}).then(answer => answer.status, () => 'hidden')"


@pytest.fixture(autouse=True)
def close_pages(browser: Browser) -> Iterator[None]:
    """A page that stays open keeps polling the cluster, and renders the jobs of all later tests."""
    yield
    for context in browser.contexts:
        context.close()


def address_of_ui(directory: Path, *options: str) -> str:
    command = [*JOBRUNNER, "ui", "--no-browser", "--dir", directory, *options]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.strip()


def sign_in(browser: Browser, url: str, **options: Any) -> Page:
    """Open the URL printed by `jobrunner ui` and wait for the sign-in to finish."""
    page = browser.new_context(**options).new_page()
    page.set_default_timeout(WAIT_MS)
    page.goto(url)
    expect_signed_in(page)
    assert "#" not in page.url
    return page


def expect_signed_in(page: Page) -> None:
    expect(page.locator(".health")).to_contain_text("leader: master")


def enter_token(page: Page, token: str) -> None:
    page.get_by_label("Token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    expect_signed_in(page)


class OtherSite(BaseHTTPRequestHandler):
    """Another user's web server on the same machine."""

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
def other_site(page: str = "") -> Iterator[tuple[int, list[str]]]:
    """Serve `page`, and yield the port and the cookies received."""
    cookies: list[str] = []
    kind = type("Pages", (OtherSite,), {"page": page, "cookies": cookies})
    with ThreadingHTTPServer(("127.0.0.1", 0), kind) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port, cookies
        finally:
            server.shutdown()
            thread.join()


def test_link_works_once_and_a_fresh_one_replaces_it(
    browser: Browser, cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The browser's command line, which all local users can read, has no ticket."""
    monkeypatch.setenv("BROWSER", "echo %s")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    url, argument = address_of_ui(cluster.directory, "--browser").splitlines()
    assert url.partition("#t=")[2] not in argument
    assert Path(argument.removeprefix("file://")).stat().st_mode & 0o077 == 0
    sign_in(browser, argument)

    late = browser.new_page()
    late.goto(url)
    expect(late.get_by_role("alert")).to_contain_text("already used")
    late.goto(address_of_ui(cluster.directory))
    expect_signed_in(late)


@contextmanager
def forwarded_port(address: str) -> Iterator[str]:
    """Relay connections as `ssh -L` and `kubectl port-forward` do, and yield the URL of the other port."""
    with closing(Proxy([address])) as relay:
        yield f"http://localhost:{split_address(relay.routes[address])[1]}/"


@contextmanager
def reverse_proxy(address: str, certificates: Path) -> Iterator[str]:
    """Terminate TLS, strip a path prefix and replace the Host header. Yield the public URL."""

    async def forward(request: web.Request) -> web.StreamResponse:
        url = f"http://{address}{request.path_qs.removeprefix('/a/b')}"
        headers = {**request.headers, "Host": address}
        async with (
            ClientSession(auto_decompress=False) as session,
            session.request(request.method, url, headers=headers, data=await request.read()) as answer,
        ):
            response = web.StreamResponse(status=answer.status, headers=answer.headers)
            response.headers.popall("Transfer-Encoding", None)
            with suppress(ConnectionError):
                await response.prepare(request)
                async for data in answer.content.iter_any():
                    await response.write(data)
            return response

    made = make_certificates(certificates)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made.cert, made.key)
    app = web.Application()
    app.router.add_route("*", "/a/b/{path:.*}", forward)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    with closing(LoopThread("proxy")) as loop:
        loop.run(runner.setup())
        loop.run(web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start())
        try:
            yield f"https://127.0.0.1:{runner.addresses[0][1]}/a/b/"
        finally:
            loop.run(runner.cleanup())


@pytest.mark.parametrize("way", ["proxy", "forwarded port"])
def test_link_signs_in_at_another_address(browser: Browser, cluster: LocalCluster, tmp_path: Path, way: str) -> None:
    link = urlsplit(address_of_ui(cluster.directory))
    with reverse_proxy(link.netloc, tmp_path) if way == "proxy" else forwarded_port(link.netloc) as url:
        page = sign_in(browser, f"{url}#{link.fragment}", ignore_https_errors=True)
        with page.expect_response("**/api/v1/events") as events:
            page.reload()
        assert events.value.ok
        page.get_by_role("link", name="Cluster").click()
        expect(page.get_by_role("heading", name="Workers")).to_be_visible()
        assert page.url == f"{url}?view=cluster"
        page.close()


@pytest.mark.extended
def test_external_link_opens_page_for_signed_in_user(browser: Browser, cluster: LocalCluster) -> None:
    """Cross-site navigation omits the cookie, but the page itself needs none and its own requests include it."""
    page = sign_in(browser, address_of_ui(cluster.directory))
    with other_site(f'<a href="{page.url}?view=cluster">look</a>') as (port, _):
        page.goto(f"http://localhost:{port}/")
        page.get_by_text("look").click()
        page.wait_for_url("**/?view=cluster")
        assert page.evaluate(STATUS, "api/v1/jobs") == 200


# The first is same-site on any port.
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.ci_cases("127.0.0.1")
def test_cross_origin_pages_cannot_read_or_write(browser: Browser, cluster: LocalCluster, host: str) -> None:
    page = sign_in(browser, address_of_ui(cluster.directory))
    answers: list[tuple[str, int]] = []  # Includes responses hidden from the other page.
    page.context.on("response", lambda answer: answers.append((answer.url, answer.status)))
    drain = f"http://{cluster.masters[0].address}/api/v1/workers/0/drain"
    jobs = f"http://{cluster.masters[0].address}/api/v1/jobs"
    form = f'<form method="post" enctype="text/plain" action="{drain}"><input name="{{}}"><button>go</button></form>'

    with other_site(form) as (port, cookies):
        page.goto(f"http://{host}:{port}/")
        assert page.evaluate(FOREIGN_STATUS, jobs) == "hidden"
        page.evaluate("path => fetch(path, {method: 'POST', mode: 'no-cors', credentials: 'include', body: '{}'})"
                      ".catch(() => 0)", drain)  # fmt: skip
        assert page.evaluate("path => fetch(path, {method: 'POST', headers: {'Content-Type': 'application/json'}})"
                             ".catch(() => 'refused')", drain) == "refused"  # fmt: skip
        page.get_by_role("button").click()
        page.wait_for_url(drain)

    assert {status for url, status in answers if url == drain} == {403}
    with ThreadPoolExecutor(1) as thread:
        assert not any(one.state == "draining" for one in thread.submit(cluster.status).result().workers)
    # Browsers send a host's cookies to all of its ports, so the cookie alone must be useless.
    assert any("jobrunner-" in cookie for cookie in cookies) == (host == "127.0.0.1")
    assert browser.new_context().request.get(jobs, headers={"Cookie": cookies[0]}).status == 401


def test_dns_rebinding_is_rejected(browser: Browser, cluster: LocalCluster) -> None:
    """The browser treats the cluster as the attacking page's own origin and would let it read everything."""
    port = cluster.masters[0].address.rpartition(":")[2]
    answer = browser.new_page().goto(f"http://{OTHER_NAME}:{port}/")
    assert answer is not None and answer.status == 403


@pytest.mark.extended
def test_revoking_token_signs_out_browsers(browser: Browser, cluster: LocalCluster) -> None:
    def command(*words: str) -> str:
        given = [*JOBRUNNER, "token", *words, "--dir", cluster.directory]
        return subprocess.run(given, check=True, capture_output=True, text=True, timeout=60).stdout.strip()

    page = browser.new_page()
    page.goto(f"http://{cluster.masters[0].address}/")
    for _ in range(2):
        # Tokens created after a revocation are valid.
        enter_token(page, command("create", "ann"))
        assert page.evaluate(STATUS, "api/v1/jobs") == 200
        command("revoke", "ann")
        # Wait for this master to apply the revocation.
        while page.evaluate(STATUS, "api/v1/jobs") != 401:
            pass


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


def test_ui_serves_locally_if_client_certificate_is_required(browser: Browser, closed_cluster: LocalCluster) -> None:
    command = [*JOBRUNNER, "ui", "--no-browser", "--role", "view", "--dir", closed_cluster.directory]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        try:
            page = sign_in(browser, serving.stdout.readline().strip())
            assert page.evaluate(STATUS, "api/v1/cluster") == 200
            assert page.evaluate(JSON, "login")["role"] == "view"
        finally:
            serving.terminate()


def test_shared_address_with_tls_responds_while_any_master_is_alive(
    browser: Browser, closed_cluster: LocalCluster
) -> None:
    """Users have a single bookmark and do not know which process serves it."""
    address = closed_cluster._cluster.settings().web.listen
    context: BrowserContext = browser.new_context(ignore_https_errors=True)
    page = context.new_page()
    page.set_default_timeout(WAIT_MS)

    page.goto(f"https://{address}/")
    enter_token(page, Path(closed_cluster.directory, "token").read_text().strip())

    (cookie,) = context.cookies()
    assert cookie["name"].startswith("__Host-jobrunner-")
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")

    for master in closed_cluster.masters[:2]:
        closed_cluster.kill_master(master.id)
        page.goto(f"https://{address}/")
        assert page.evaluate(STATUS, "api/v1/jobs") == 200

    # There is no leader now, and restarting the last master would not help.
    while context.request.get(f"https://{address}/readyz").status != 503:
        pass
    assert context.request.get(f"https://{address}/livez").status == 200
