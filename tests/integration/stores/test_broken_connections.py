"""Jobs on each store, behind a proxy that cuts the connection of every request."""

import asyncio
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.data.storage import retries
from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.engine.resume.stores import RemoteStore
from jobrunner.support.backoff import Backoff
from tests.support.stores.azure import new_azure_clients
from tests.support.stores.gcs_server import gcs_endpoint
from tests.support.stores.hdfs_server import Handler as NameNode
from tests.support.stores.hdfs_server import webhdfs
from tests.support.stores.proxy import CUT, DROPPED, Fault, Handler, Matches, Proxy, proxy_before
from tests.support.stores.web_server import web_server

CSV = b"drink,cups\ntea,2\nmilk,1\n"
ROWS = [{"drink": "tea", "cups": 2}, {"drink": "milk", "cups": 1}]
FAULTS = [pytest.param(DROPPED, id="no answer"), pytest.param(CUT, id="half an answer")]
# A repeated attempt would hide a request that is not retried.
ONE_ATTEMPT = {"inline": True, "settings": {"attempt.failures_max": 1}}

# aiohttp repeats a request once by itself, and Azure's library repeats an interrupted download twice. One read from
# WebHDFS takes three requests, which are repeated together.
CUTS = {"s3": 1, "gs": 3, "abfs": 3, "http": 3, "webhdfs": 1}


@dataclass
class Site:
    """A directory at `url`, whose subdirectory in/ has one CSV file."""

    url: str
    proxy: Proxy
    cuts: int

    def cut(self, fault: Fault, matches: Matches = lambda request: True) -> Counter[str]:
        """Let a request through only after it was cut `cuts` times. Return live counts of the requests."""
        counts = Counter[str]()
        lock = threading.Lock()

        def fault_for(request: Handler) -> Fault | None:
            if not matches(request):
                return None
            name = f"{request.command} {request.path}"
            with lock:
                counts[name] += 1
                return fault if counts[name] % (self.cuts + 1) else None

        self.proxy.fault_for = fault_for
        return counts


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten our pauses, and those of the libraries for GCS and Azure, which last up to half a minute."""
    sleep = asyncio.sleep

    async def sleep_briefly(seconds: float, result: object = None) -> object:
        return await sleep(min(seconds, 0.01), result)

    monkeypatch.setattr(asyncio, "sleep", sleep_briefly)
    monkeypatch.setattr(retries, "_BACKOFF", Backoff(first_s=0.001, max_s=0.001))
    # Of equal concurrent requests, one may get all the cuts.
    monkeypatch.setattr(retries, "TRIES_MAX", 50)


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None
) -> Iterator[Site]:
    scheme = request.param
    with ExitStack() as stack:
        if scheme in ("s3", "abfs"):
            server = request.getfixturevalue("amazon_server" if scheme == "s3" else "azurite_server")
            endpoint, variables = server.endpoint, server.env
        elif scheme == "gs":
            endpoint = stack.enter_context(gcs_endpoint())
            variables = {"STORAGE_EMULATOR_HOST": endpoint, "FSSPEC_GS_TOKEN": "anon"}
        elif scheme == "webhdfs":
            endpoint, variables = stack.enter_context(webhdfs())[0], {}
        else:
            endpoint, variables = stack.enter_context(web_server(tmp_path)), {}
        address, proxy = stack.enter_context(proxy_before(endpoint))
        for name, value in variables.items():
            monkeypatch.setenv(name, value.replace(endpoint, address))

        if scheme == "abfs":
            stack.enter_context(new_azure_clients())

        url = f"{scheme}://test/{uuid.uuid4().hex}" if variables else address.replace("http", scheme)
        if scheme == "http":
            (tmp_path / "in").mkdir()
            (tmp_path / "in/a.csv").write_bytes(CSV)
        else:
            filesystem, path = open_filesystem(f"{url}/in/a.csv")
            filesystem.pipe_file(path, CSV)
        yield Site(url, proxy, CUTS[scheme])


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("site", CUTS, indirect=True)
def test_input_is_planned_and_read(site: Site, fault: Fault) -> None:
    counts = site.cut(fault)
    assert jr.read_csv(f"{site.url}/in/").collect(**ONE_ATTEMPT) == ROWS
    assert max(counts.values()) > site.cuts


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("site", ["webhdfs", "s3", "gs", "abfs"], indirect=True)
@pytest.mark.ci_cases("webhdfs-no answer")
def test_output_is_planned_committed_and_verified(site: Site, fault: Fault) -> None:
    """A write to WebHDFS appends, so it cannot be repeated."""
    counts = site.cut(fault, lambda request: "op=CREATE" not in request.path and "op=APPEND" not in request.path)
    url = f"{site.url}/out"
    jr.from_items(ROWS).write_json(url, mappers=1, **ONE_ATTEMPT)
    assert list(jr.open_output(url)) == ROWS
    assert verify_output(url).problems == []
    assert max(counts.values()) > site.cuts


@pytest.mark.parametrize("site", ["webhdfs", "s3", "gs", "abfs"], indirect=True)
@pytest.mark.ci_cases("webhdfs")
def test_checkpoint_is_listed_and_read(site: Site) -> None:
    site.cut(DROPPED)
    store = RemoteStore(site.url)
    assert store.names("in") == ["a.csv"]
    assert store.read("in/a.csv") == CSV


@pytest.mark.extended
@pytest.mark.parametrize("content", [b"milk", b"part-00000"], ids=["part", "commit record"])
@pytest.mark.parametrize("site", ["webhdfs"], indirect=True)
def test_interrupted_write_to_webhdfs_is_repeated_with_its_step(site: Site, content: bytes) -> None:
    lost_answer = Fault(deliveries=1, answer="none")
    cut = site.proxy.inject(lost_answer, lambda request: content in request.body)
    jr.from_items(ROWS).write_json(f"{site.url}/out", mappers=1)
    assert cut and list(jr.open_output(f"{site.url}/out")) == ROWS


def test_read_from_webhdfs_is_repeated_after_a_restart_of_the_name_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The DataNode's idle connection to the NameNode is then closed, and it answers 403 once."""
    failures = ['End of File Exception between local host is: "d1/10.0.0.1"; destination host is: "n1":8020;']
    open_file = NameNode._open

    def open_or_fail(*arguments: object) -> object:
        if failures:
            raise OSError(failures.pop())
        return open_file(*arguments)

    with webhdfs() as (endpoint, tree):
        tree.make("/in")
        with tree.write("/in/a.csv") as file:
            file.write(CSV)
        monkeypatch.setattr(NameNode, "_open", open_or_fail)
        assert jr.read_csv(endpoint.replace("http", "webhdfs") + "/in/").collect(**ONE_ATTEMPT) == ROWS
    assert not failures
