"""http_proxy, https_proxy and no_proxy. The proxy leads to a different server, so the data shows its route."""

import base64
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.data.storage.filesystem import open_filesystem, read_head
from tests.support.stores.gcs_server import gcs_endpoint
from tests.support.stores.proxy import Handler, Proxy, proxy_before
from tests.support.stores.web_server import web_server


@dataclass
class Web:
    url: str  # Of the server that is reached without the proxy.
    proxy_url: str
    proxy: Proxy
    requests: list[Handler] = field(default_factory=list)  # Those that the proxy has received.


@pytest.fixture(autouse=True)
def no_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def web(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Web]:
    for route in ("direct", "proxied"):
        (tmp_path / route / "in").mkdir(parents=True)
        (tmp_path / route / "in/a.txt").write_text(route)
    with (
        web_server(tmp_path / "direct") as url,
        web_server(tmp_path / "proxied") as behind_proxy,
        proxy_before(behind_proxy) as (proxy_url, proxy),
    ):
        web = Web(url, proxy_url, proxy)
        proxy.fault_for = web.requests.append
        monkeypatch.setenv("http_proxy", proxy_url)
        yield web


def test_web_input_uses_the_proxy_and_the_cluster_does_not(web: Web) -> None:
    lines = jr.read_text(f"{web.url}/in/").map(lambda line: (line, 1)).repartition(2)
    assert lines.collect(workers=2) == [("proxied", 1)]
    assert all(request.path.startswith(f"{web.url}/in") for request in web.requests)


@pytest.mark.parametrize(
    ("variables", "route"),
    [
        ({"no_proxy": "example.com, 127.0.0.1"}, b"direct"),
        ({"no_proxy": "{server}"}, b"direct"),
        ({"no_proxy": "127.0.0.1:1"}, b"proxied"),
        ({"NO_PROXY": "*"}, b"direct"),
        ({"HTTP_PROXY": "{proxy}"}, b"proxied"),
        ({"http_proxy": "", "https_proxy": "http://{proxy}"}, b"direct"),
    ],
)
def test_variables_choose_the_route(
    web: Web, variables: dict[str, str], route: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = {"server": web.url.removeprefix("http://"), "proxy": web.proxy_url.removeprefix("http://")}
    if "HTTP_PROXY" in variables:
        monkeypatch.delenv("http_proxy")
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(**addresses))
    assert read_head(f"{web.url}/in/a.txt", 10) == route


def test_netrc_is_not_sent(web: Web, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "netrc").write_text("default login ada password hunter2\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    assert read_head(f"{web.url}/in/a.txt", 10) == b"proxied"
    assert [request.headers["Authorization"] for request in web.requests] == [None]


@pytest.mark.parametrize(("scheme", "method"), [("http", "GET"), ("https", "CONNECT")])
def test_password_goes_to_the_proxy_but_not_into_errors(
    web: Web, scheme: str, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobrunner.data.storage.retries.TRIES_MAX", 1)
    monkeypatch.setenv(f"{scheme}_proxy", web.proxy_url.replace("//", "//ada:hunter2@"))
    seen = set()

    def refuse(request: Handler) -> bool:
        seen.add((request.command, request.headers["Proxy-Authorization"]))
        return True

    web.proxy.refuses = refuse
    with pytest.raises(jr.SpecError, match="501") as caught:
        jr.read_text(f"{web.url.replace('http', scheme)}/in/a.txt").collect(inline=True)
    assert seen == {(method, f"Basic {base64.b64encode(b'ada:hunter2').decode()}")}
    assert "hunter2" not in str(caught.value)


def test_gcs_is_read_and_written_through_the_proxy(monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> None:
    with gcs_endpoint() as direct, gcs_endpoint() as behind_proxy, proxy_before(behind_proxy) as (proxy_url, _):
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", direct)
        monkeypatch.setenv("FSSPEC_GS_TOKEN", "anon")
        monkeypatch.setenv("http_proxy", proxy_url)
        jr.from_items(["tea"]).write_text("gs://test/out", inline=True)
        assert jr.read_text("gs://test/out").collect(inline=True) == ["tea"]
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        filesystem, path = open_filesystem("gs://test/out")
        assert filesystem.find(path) == []
