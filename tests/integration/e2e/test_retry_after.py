"""`retries=` obeys the header Retry-After, as the errors of real HTTP clients carry it."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import urlopen

import pytest

import jobrunner as jr
from jobrunner.engine.runtime import record_errors
from jobrunner.engine.runtime.user_code import retry_after_s
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import LONG_LEASES

WAIT_S = 0.5


class Service(ThreadingHTTPServer):
    """A service that refuses its first requests, and notes when each request arrives."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.retry_after = str(WAIT_S)
        self.refusals = 1
        self.arrivals: list[float] = []
        self.lock = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    server: Service

    def do_GET(self) -> None:
        with self.server.lock:
            self.server.arrivals.append(time.monotonic())
            is_refused = len(self.server.arrivals) <= self.server.refusals
        self.send_response(HTTPStatus.TOO_MANY_REQUESTS if is_refused else HTTPStatus.OK)
        self.send_header("retry-after", self.server.retry_after)
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        pass


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    monkeypatch.chdir(tmp_path)
    with Service() as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def with_urllib(url: str) -> None:
    urlopen(url).close()


def with_requests(url: str) -> None:
    import requests

    requests.get(url).raise_for_status()


def with_httpx(url: str) -> None:
    import httpx

    httpx.get(url, verify=False).raise_for_status()


def with_aiohttp(url: str) -> None:
    import aiohttp

    async def get() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.get(url)

    asyncio.run(get())


def with_openai(url: str) -> None:
    import openai

    http = openai.DefaultHttpxClient(verify=False)  # The tests trust no certificates.
    with openai.OpenAI(base_url=url, api_key="unused", max_retries=0, http_client=http) as client:
        client.models.list()


def with_own_error(url: str) -> None:
    try:
        with_urllib(url)
    except OSError as error:
        raise ValueError("no label") from error


def seconds_from(get: Callable[[str], None], service: Service, header: str) -> float:
    service.arrivals.clear()
    service.retry_after = header
    with pytest.raises(Exception, match=r"429|no label") as raised:
        get(service.url)
    return retry_after_s(raised.value)


@pytest.mark.parametrize("get", [with_urllib, with_requests, with_httpx, with_aiohttp, with_openai, with_own_error])
def test_header_is_found_in_each_clients_error(service: Service, get: Callable[[str], None]) -> None:
    assert seconds_from(get, service, "7") == 7
    assert 500 < seconds_from(get, service, formatdate(time.time() + 600, usegmt=True)) <= 600
    assert seconds_from(get, service, "soon") == 0


def ask(url: str, number: int) -> int:
    with_urllib(url)
    return number


@pytest.mark.parametrize("timeout", [None, 60], ids=["plain", "isolated"])
def test_retry_and_next_record_wait(service: Service, timeout: float | None) -> None:
    service.refusals = 2
    ask_service = partial(ask, service.url)
    rows = jr.from_items([0, 1]).map(ask_service, retries=1, retry_delay=0, on_error="skip", timeout=timeout)
    assert rows.collect(inline=timeout is None, mappers=1, slots=1) == [1]
    first, retry, next_record = service.arrivals
    assert retry - first >= WAIT_S and next_record - retry >= WAIT_S


class Busy(Exception):
    def __init__(self, retry_after: str) -> None:
        self.headers = {"Retry-After": retry_after}


class RefusedOnce:
    """Returns the time from the refusal to the start of a call. The first calls end only after the refusal."""

    refused_at = 0.0

    async def __call__(self, number: int) -> float:
        started_at = time.monotonic()
        if not self.refused_at:
            await asyncio.sleep(0.05)
        if not self.refused_at:
            self.refused_at = time.monotonic()
            raise Busy(str(WAIT_S))
        return started_at - self.refused_at


@pytest.mark.parametrize("rate_limit", [None, 50])
def test_no_other_call_starts_meanwhile(rate_limit: float | None) -> None:
    rows = jr.from_items(range(12)).map(RefusedOnce, retries=1, retry_delay=0, concurrency=8, rate_limit=rate_limit)
    starts = rows.collect(inline=True, mappers=1)
    assert len(starts) == 12 and [start for start in starts if 0 < start < WAIT_S] == []


def test_wait_is_limited_and_needs_retries(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the limit, this would take a day."""
    service.retry_after = "86400"
    assert jr.from_items([0, 1]).map(partial(ask, service.url), on_error="skip").collect(inline=True) == [1]

    service.arrivals.clear()
    monkeypatch.setattr(record_errors, "RETRY_AFTER_MAX_S", 0.1)
    assert jr.from_items([0]).map(partial(ask, service.url), retries=1, retry_delay=0).collect(inline=True) == [0]


def test_status_names_the_wait(service: Service, tmp_path: Path) -> None:
    service.retry_after = "86400"
    job = jr.from_items([0]).map(partial(ask, service.url), retries=1).to_job("jsonl")
    with LocalCluster(masters=1, workers=1, slots=1, settings=LONG_LEASES) as cluster:
        handle = cluster.client.submit(job, output=tmp_path / "out")
        wait_until(lambda: "Retry-After: 300" in (handle.status().waiting_for or ""), what="the reason")
        handle.kill()
