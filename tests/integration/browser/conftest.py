"""A real cluster and a real Chromium shared by all web UI tests.

A console error or a request to an external host fails the test. Other tests' jobs are also visible, so name yours.
"""

import os
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

pytest.importorskip("playwright", reason="the web UI tests need the test-all extra")
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

CHROMIUM = os.environ.get("JOBRUNNER_CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")

# This browser resolves it to localhost, simulating DNS rebinding.
OTHER_NAME = "other.example"

# Each context would load the popups of its address bar, for a CPU second. This list replaces that of Playwright, so it
# repeats the features that affect these tests.
DISABLED_FEATURES = (
    "WebUIOmniboxPopup", "WebUIOmniboxAimPopup", "WebUIOmniboxFullPopup", "SpareRendererForSitePerProcess",
    "AvoidUnnecessaryBeforeUnloadCheckSync", "DestroyProfileOnBrowserClose", "HttpsUpgrades",
    "HttpsFirstBalancedModeAutoEnable", "MediaRouter", "NetworkTimeServiceQuerying", "OptimizationHints",
    "PaintHolding", "ThirdPartyStoragePartitioning",
)  # fmt: skip

# The machine may be busy with other tests.
WAIT_MS = 60_000

expect.set_options(timeout=WAIT_MS)
# One map task per file, so that tests can count them.
SETTINGS = {"input.split_files_max": 1, "attempt.failures_max": 2, "attempt.speculation_percent": 0,
            **LONG_LEASES, "session.heartbeat_ms": 200, "cluster.start_timeout_ms": 120_000}  # fmt: skip


# Its event loop would interfere with other packages' clusters.
@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    if not CHROMIUM:
        pytest.skip("Chromium not found: install it or set JOBRUNNER_CHROMIUM")
    with sync_playwright() as playwright:
        rule = f"--host-resolver-rules=MAP {OTHER_NAME} 127.0.0.1"
        features = f"--disable-features={','.join(DISABLED_FEATURES)}"
        found = playwright.chromium.launch(executable_path=CHROMIUM, args=[rule, features, "--disable-gpu"])
        yield found
        found.close()


def aside(function: Callable[[], object]) -> None:
    """Call a function that needs its own event loop; Playwright already runs one in this thread."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function).result()


@contextmanager
def running_cluster(directory: Path) -> Iterator[LocalCluster]:
    """Start a cluster and stop it on exit."""
    cluster = LocalCluster(masters=3, workers=2, directory=directory, settings=SETTINGS)
    aside(cluster.up)
    try:
        yield cluster
    finally:
        aside(cluster.close)


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as made:
        yield made


class Visitor:
    """A browser session signed in at one master."""

    def __init__(self, context: BrowserContext, address: str, token: str, tolerated: str) -> None:
        self.context = context
        self.url = f"http://{address}/"
        self.wrong: list[str] = []
        self.tolerated = tolerated
        context.set_default_timeout(WAIT_MS)
        context.on("console", self._hear)
        context.on("weberror", lambda error: self.wrong.append(str(error.error)))
        context.on("request", self._see)
        answer = context.request.post(self.url + "login", data={"token": token})
        assert answer.ok, answer.text()
        self.secret = answer.json()["secret"]
        context.add_init_script(
            f"if (location.host === '{address}') localStorage.setItem('jobrunner-session /', '{self.secret}')"
        )

    def _hear(self, message: object) -> None:
        text = message.text  # type: ignore[attr-defined]
        if message.type in ("error", "warning") and not re.search(self.tolerated, text):  # type: ignore[attr-defined]
            self.wrong.append(text)

    def _see(self, request: object) -> None:
        url = urlsplit(request.url)  # type: ignore[attr-defined]
        if url.scheme not in ("data", "blob", "file") and url.hostname != "127.0.0.1":
            self.wrong.append(f"asked {url.geturl()}")

    def open(self, query: str = "") -> Page:
        page = self.context.new_page()
        page.goto(self.url + query)
        return page


Visit = Callable[..., Visitor]


@pytest.fixture
def visit(browser: Browser, cluster: LocalCluster) -> Iterator[Visit]:
    """Provide a factory for visitors to a master.

    `tolerated` is a pattern for acceptable console messages: a busy master responds with 503, and the page retries.
    Other options are passed to the browser context.
    """
    made: list[Visitor] = []

    def make(master: int = 0, token: str = "", tolerated: str = "503", **options: object) -> Visitor:
        context = browser.new_context(viewport={"width": 1280, "height": 900}, **options)  # type: ignore[arg-type]
        token = token or Path(cluster.directory, "token").read_text().strip()
        made.append(Visitor(context, cluster.masters[master].address, token, tolerated))
        return made[-1]

    yield make
    wrong = [text for visitor in made for text in visitor.wrong]
    for visitor in made:
        visitor.context.close()
    assert not wrong
