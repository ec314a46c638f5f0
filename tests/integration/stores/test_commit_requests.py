"""The numbers of requests with which jobs write to S3."""

import re
import uuid
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.client.launch import job_cluster
from jobrunner.client.remote import handle
from jobrunner.data.storage.capabilities import open_store
from tests.support.stores.proxy import Proxy, proxy_before
from tests.support.stores.servers import StoreServer

DAYS = 20
SALES = pa.table({"day": range(DAYS), "cents": range(DAYS)})


@pytest.fixture
def proxy(seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch, no_credentials: None) -> Iterator[Proxy]:
    with proxy_before(seaweed_server.endpoint) as (endpoint, proxy):
        for name, value in (seaweed_server.env | {"AWS_ENDPOINT_URL": endpoint}).items():
            monkeypatch.setenv(name, value)
        yield proxy


@pytest.fixture
def url() -> str:
    return f"s3://test/{uuid.uuid4().hex}/out"


def record(proxy: Proxy) -> list[str]:
    requests: list[str] = []
    proxy.fault_for = lambda request: requests.append(f"{request.command} {request.path}")
    return requests


def count(requests: list[str], pattern: str) -> int:
    return sum(bool(re.search(pattern, request)) for request in requests)


@pytest.mark.parametrize(("commit", "for_each_file"), [("multipart", 3), ("manifest", 1)])
@pytest.mark.ci_cases("multipart-*")
def test_requests_of_a_partitioned_output(proxy: Proxy, url: str, commit: str, for_each_file: int) -> None:
    sales = jr.from_arrow(SALES)
    sales.write_parquet(f"{url}-first", inline=True)
    requests = record(proxy)
    sales.write_parquet(url, partition_by=["day"], inline=True, mappers=1, settings={"output.commit": commit})
    assert count(requests, "part-") == for_each_file * DAYS
    assert count(requests, "probe") <= 5
    assert count(requests, "^DELETE") <= 7
    assert count(requests, "^GET .*begun") == 0
    assert count(requests, "prefix=") == count(requests, "prefix=[^&]*(out|_delta_log|_SUCCESS)")
    assert len(list(jr.open_output(url))) == DAYS


@pytest.mark.extended
def test_small_copy_writes_one_file_to_each_partition(proxy: Proxy, url: str, tmp_path: Path) -> None:
    for name in "ab":
        pq.write_table(SALES, tmp_path / f"{name}.parquet")
    sales = jr.read_parquet(tmp_path)
    options = {"inline": True, "slots": 2, "settings": {"input.split_bytes": 1024}}
    # A function may not be deterministic.
    for dataset, files in ((sales, DAYS), (sales.map(dict), 2 * DAYS)):
        dataset.write_parquet(f"{url}-{files}", partition_by=["day"], **options)
        output = jr.open_output(f"{url}-{files}")
        assert (len(output._manifest.parts), len(list(output))) == (files, 2 * DAYS)


def test_delta_log_is_loaded_once_to_plan_and_once_to_commit(proxy: Proxy, url: str) -> None:
    jr.from_arrow(SALES).write_delta(url, inline=True)
    requests = record(proxy)
    jr.read_delta(url).write_delta(url, mode="overwrite", job_id="again", inline=True)
    assert count(requests, "_last_checkpoint") == 2
    assert count(requests, "uploadId") == 0
    requests.clear()
    assert len(jr.read_delta(url).collect(inline=True)) == DAYS
    assert count(requests, "_last_checkpoint") == 1


def test_unchanged_table_is_not_searched_for_the_mark(proxy: Proxy, url: str) -> None:
    jr.from_arrow(SALES).write_delta(url, inline=True)
    requests = record(proxy)
    jr.from_arrow(SALES).write_delta(url, mode="append", inline=True)
    # Each load reads it twice. One more read finds that no transaction can expire.
    assert count(requests, r"^GET .*_delta_log/0+\.json") <= 5


@pytest.mark.extended
def test_iceberg_metadata_is_loaded_once_to_plan(proxy: Proxy, url: str, tmp_path: Path) -> None:
    catalog = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": url}
    jr.from_arrow(SALES).write_iceberg("shop.sales", catalog=catalog, inline=True)
    requests = record(proxy)
    sales = jr.read_iceberg("shop.sales", catalog=catalog)
    sales.write_iceberg("shop.sales", catalog=catalog, mode="overwrite", job_id="again", inline=True)
    submitted = next(number for number, request in enumerate(requests) if "SUBMITTED" in request)
    assert count(requests[:submitted], "^GET .*metadata.json") == 1


@pytest.mark.extended
def test_run_waits_for_a_slow_cleanup(proxy: Proxy, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    held = proxy.hold(lambda request: request.command == "DELETE" and request.path.endswith("STAGE.json"))

    def wait(job: handle.JobHandle) -> object:
        held.wait()
        return handle.wait_while_cleaning_up(job)

    monkeypatch.setattr(job_cluster, "wait_while_cleaning_up", wait)
    monkeypatch.setattr(handle, "CLEAN_UP_S", 0.2)
    monkeypatch.setattr(handle.logger, "warning", lambda *_: held.let_go.set())  # After the first interval.
    jr.from_arrow(SALES).write_parquet(url)
    store, path = open_store(url)
    assert held.let_go.is_set()
    assert store.list_files(f"{path}/_jobrunner") == []
