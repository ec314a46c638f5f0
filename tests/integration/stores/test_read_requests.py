"""What planning and reading ask of a real S3 server: which requests, how many at once, and with which credentials."""

import gzip
import io
import json
import os
import sys
import threading
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import fsspec.config
import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.orc
import pyarrow.parquet as pq
import pytest
from botocore.httpsession import get_cert_path

import jobrunner as jr
from jobrunner.cli.output.formatting import status_text
from jobrunner.client.submission.input_check import check_directories
from jobrunner.data.storage.capabilities import open_store, probe_create
from jobrunner.data.storage.filesystem import InputChanged, open_filesystem, open_input, read_exactly, stat_input
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.planning_cache import planning_cache_scope
from jobrunner.data.storage.s3_filesystem import S3FileSystem
from jobrunner.data.storage.traffic import READ_BYTES, map_in_background, traffic
from jobrunner.engine.resume.stores import RemoteStore
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.stores.proxy import CUT, DROPPED, Fault, Handler, Proxy, proxy_before
from tests.support.stores.servers import KEY, SECRET, StoreServer

INLINE: dict[str, Any] = {"inline": True, "slots": 1}


class Lake:
    """A new directory in a bucket, with a log of the requests for it."""

    def __init__(self, server: StoreServer, proxy: Proxy) -> None:
        self.url = f"s3://test/{uuid.uuid4().hex}"
        self.proxy = proxy
        self.listings: list[tuple[str, str]] = []
        self.reads: list[str] = []
        self.headers: dict[str, str] = {}  # Of the last request.
        self._direct = S3FileSystem(key=KEY, secret=SECRET, endpoint_url=server.endpoint)
        proxy.fault_for = self._note

    def put(self, files: dict[str, bytes]) -> None:
        root = self.url.removeprefix("s3://")
        list(map_in_background(lambda name: self._direct.pipe_file(f"{root}/{name}", files[name]), files))

    def await_concurrent_reads(self, count: int, *, after: int) -> threading.Barrier:
        """Answer the reads that follow the first ones only when `count` of them have arrived."""
        barrier = threading.Barrier(count, timeout=25)
        numbers = iter(range(sys.maxsize))

        def hold(request: Handler) -> None:
            if request.command == "GET" and "?" not in request.path and after <= next(numbers) < after + count:
                barrier.wait()

        self.proxy.fault_for = hold
        return barrier

    def _note(self, request: Handler) -> None:
        self.headers = {name.lower(): value for name, value in request.headers.items()}
        query = dict(parse_qsl(urlsplit(request.path).query))
        if "list-type" in query:
            self.listings.append((query["prefix"].partition("/")[2], "level" if "delimiter" in query else "flat"))
        elif not request.path.endswith("_SUCCESS"):
            self.reads.append(request.path)


@pytest.fixture
def lake(seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lake]:
    with proxy_before(seaweed_server.endpoint) as (endpoint, proxy):
        for name, value in (seaweed_server.env | {"AWS_ENDPOINT_URL": endpoint}).items():
            monkeypatch.setenv(name, value)
        yield Lake(seaweed_server, proxy)


def parquet(columns: dict[str, Any], **options: Any) -> bytes:
    file = io.BytesIO()
    pq.write_table(pa.table(columns), file, **options)
    return file.getvalue()


# --- planning --------------------------------------------------------------------------------------------------------


def test_inputs_match_as_on_disk_and_list_only_what_they_need(lake: Lake, tmp_path: Path) -> None:
    names = [f"in/day={day}/{hour}/a.txt" for day in (10, 11, 20) for hour in "xy"]
    names += ["in/b.txt", "in/_hidden/c.txt", "in/a b+c%2F&é.txt", "in2/[1].txt", "in2/1.txt"]
    lake.put(dict.fromkeys(names, b"tea") | {"in/folder/": b""})
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("tea")

    expected_listings = {
        "in": [("in/", "flat")],
        "in/**/*.txt": [("in/", "flat")],
        "in/*/*/a.txt": [("in/", "flat")],
        "in/*.txt": [("in/", "level")],
        "in/day=1*": [("in/day=1", "flat")],
        "in/day=2*/x/*": [("in/day=2", "level"), ("in/day=20/x", "level"), ("in/day=20/x/", "flat")],
        "in*/*.txt": None,
        "in2/[1].txt": None,
        "in/day=?0/**": None,
    }

    for pattern, expected in expected_listings.items():
        lake.listings.clear()
        remote = list_inputs([f"{lake.url}/{pattern}"]).files
        local = list_inputs([f"{tmp_path}/{pattern}"]).files
        assert [file.url.replace(lake.url, str(tmp_path)) for file in remote] == [file.url for file in local]
        assert expected in (None, lake.listings), pattern
        assert all(open_input(file).read() == b"tea" for file in remote)


@pytest.mark.extended
def test_large_directory_is_searched_for_markers_without_listing_it(lake: Lake) -> None:
    lake.put({f"{number:03}.txt": b"tea" for number in range(300)} | {"_delta_log/0.json": b"{}"})
    requests: list[str] = []
    lake.proxy.fault_for = lambda request: requests.append(request.path)
    with pytest.raises(jr.SpecError, match="Delta table"):
        check_directories(list_inputs([f"{lake.url}/29*.txt"]), refuses=True)
    queries = [dict(parse_qsl(urlsplit(path).query)) for path in requests]
    whole = [query for query in queries if f"s3://test/{query.get('prefix')}" == f"{lake.url}/"]
    assert 0 < sum(int(query["max-keys"]) for query in whole) < 300


def test_footers_of_other_partitions_are_read_only_if_needed(lake: Lake) -> None:
    lake.put({f"day={day}/0.parquet": parquet({"cents": [day]}) for day in range(3)})
    lake.put({"day=old/0.parquet": parquet({"cents": [9], "tax": [1]})})
    sales = jr.read_parquet(lake.url).filter(jr.col("day") == "1")
    assert sales.select("day", "cents").collect(**INLINE) == [{"day": "1", "cents": 1}]
    assert sales.count(**INLINE) == 1
    assert len(set(lake.reads)) == 1
    assert sales.select("tax").collect(**INLINE) == [{"tax": None}]
    assert sales.collect(**INLINE) == [{"cents": 1, "tax": None, "day": "1"}]


def test_only_incremental_input_is_listed_again(lake: Lake) -> None:
    lake.put({"a": b"tea"})
    with planning_cache_scope():
        assert list_inputs([lake.url]).files == list_inputs([lake.url], may_be_empty=True).files
        lake.put({"b": b"milk"})
        assert len(list_inputs([lake.url]).files) == 1
        assert len(list_inputs([lake.url], may_be_empty=True).files) == 2


def test_store_of_a_table_is_probed_at_length_only_once(lake: Lake) -> None:
    assert probe_create(*open_store(f"{lake.url}/first"))
    lake.reads.clear()
    assert probe_create(*open_store(f"{lake.url}/second"))
    assert len(lake.reads) <= 4


# --- reading ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("read", "name", "data", "planning_max"),
    [
        (jr.read_json, "json.gz", gzip.compress(b'{"n": 1}', mtime=0), 16 + 17),
        (jr.read_csv, "csv", b"n\n1\n", 100 + 64),
        (jr.read_parquet, "parquet", parquet({"n": [1]}), 100 + 1),
        (lambda url: jr.read_files(url).map(lambda file: file.read()), "bin", b"1", 1),
    ],
    ids=["json", "csv", "parquet", "files"],
)
@pytest.mark.ci_cases("json", "parquet")
def test_small_file_costs_a_task_one_request(lake: Lake, read: Any, name: str, data: bytes, planning_max: int) -> None:
    lake.put({f"{number}.{name}": data for number in range(100)})
    assert len(read(lake.url).collect(**INLINE)) == 100
    assert len(lake.reads) <= 100 + planning_max


@pytest.mark.extended
def test_local_execution_fetches_each_file_once_although_connections_break(lake: Lake) -> None:
    lake.put({f"{number}.parquet": parquet({"n": [number]}) for number in range(200)})
    total = jr.read_parquet(lake.url).aggregate(n=jr.Sum("n"))
    assert total.collect() == [{"n": 19_900}] and len(lake.reads) == 200
    lake.put({"0.parquet": parquet({"n": [100]})})
    faults = {"11": CUT, "150": DROPPED, "90": Fault(deliveries=0, answer=503)}
    lake.proxy.fault_for = lambda request: faults.pop(Path(request.path).stem, None)
    assert total.collect() == [{"n": 20_000}] and not faults


def test_files_are_requested_ahead_but_only_if_the_function_reads(lake: Lake) -> None:
    lake.put({str(number): b"1" for number in range(100)})
    files = jr.read_files(lake.url)
    assert sum(files.map(lambda file: file.size).collect(**INLINE)) == 100 and len(lake.reads) <= 1
    barrier = lake.await_concurrent_reads(16, after=0)
    assert files.map(lambda file: file.read()).collect(mappers=1, **INLINE) == [b"1"] * 100
    assert not barrier.broken


@pytest.mark.parametrize("kind", ["parquet", "delta"])
@pytest.mark.ci_cases("parquet")
def test_only_the_needed_column_chunks_are_fetched(lake: Lake, kind: str) -> None:
    numbers = np.random.default_rng(1)
    columns = {f"c{number}": numbers.integers(1 << 40, size=40_000) for number in range(20)}
    lake.put({"parquet/0.parquet": parquet(columns, row_group_size=10_000, use_dictionary=False)})
    dataset = jr.read_parquet(f"{lake.url}/parquet")
    if kind == "delta":
        dataset.write_delta(f"{lake.url}/delta", **INLINE)
        dataset = jr.read_delta(f"{lake.url}/delta")
    before = traffic.counts()
    (sums,) = dataset.aggregate(a=jr.Sum("c12"), b=jr.Sum("c3")).collect(**INLINE)
    assert sums == {"a": columns["c12"].sum(), "b": columns["c3"].sum()}
    assert (traffic.counts() - before)[READ_BYTES] < 2 * 8 * 40_000 + 200_000


@pytest.mark.extended
def test_only_the_needed_streams_of_orc_are_fetched(lake: Lake) -> None:
    columns = {f"c{number}": np.random.default_rng(number).integers(1 << 60, size=300_000) for number in range(8)}
    pyarrow.orc.write_table(pa.table(columns), file := io.BytesIO())
    lake.put({"a.orc": file.getvalue()})
    before = traffic.counts()
    (largest,) = jr.read(lake.url, format="orc").aggregate(a=jr.Max("c5"), b=jr.Max("c3")).collect(**INLINE)
    assert largest == {"a": columns["c5"].max(), "b": columns["c3"].max()}
    assert (traffic.counts() - before)[READ_BYTES] < 2 * 8 * 300_000 + (1 << 20)


def test_large_file_is_read_over_several_connections_and_never_mixed(lake: Lake) -> None:
    data = os.urandom(9 << 20)
    lake.put({"a": data})
    planned = stat_input(f"{lake.url}/a")
    barrier = lake.await_concurrent_reads(4, after=0)
    assert open_input(planned).read() == data and not barrier.broken
    with open_input(planned) as file:
        assert read_exactly(file, 10) == data[:10]
        lake.put({"a": data[::-1]})
        with pytest.raises(InputChanged, match="had etag"):
            file.read()
        lake.put({"a": b"short"})
    with pytest.raises(InputChanged, match="has 5"):
        open_input(planned).read()


@pytest.mark.parametrize("fault", [CUT, DROPPED, Fault(deliveries=0, answer=503), Fault(deliveries=0, answer=500)])
def test_each_request_may_fail_once(lake: Lake, fault: Fault) -> None:
    lake.put({f"day={day}/0.parquet": parquet({"cents": [day]}) for day in range(3)})
    failed = set[str]()

    def every_other(request: Handler) -> Fault | None:
        failed.symmetric_difference_update([request.path])
        return fault if request.path in failed else None

    lake.proxy.fault_for = every_other
    assert jr.read_parquet(lake.url).collect(**INLINE) == [{"cents": day, "day": day} for day in range(3)]


@pytest.mark.parametrize("chunks", [0, 2, 9])
def test_object_of_any_size_is_written_whole(lake: Lake, chunks: int) -> None:
    data = [os.urandom(1 << 20) for _ in range(chunks)]
    RemoteStore(lake.url).write("a", data)
    assert b"".join(RemoteStore(lake.url).chunks("a")) == open_input(f"{lake.url}/a").read() == b"".join(data)


def test_status_explains_throttling_and_counts_every_request(
    lake: Lake, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    lake.put({"a.txt": b"tea " * 1_000})
    answers: list[Fault | None] = []
    is_over = threading.Event()

    def throttle_tasks(request: Handler) -> Fault | None:
        is_refused = request.headers["Range"] == "bytes=0-3999" and not is_over.is_set()
        answers.append(Fault(deliveries=0, answer=503) if is_refused else None)
        return answers[-1]

    lake.proxy.fault_for = throttle_tasks
    with LocalCluster(masters=1, workers=1, slots=1) as cluster:
        job = cluster.client.submit(jr.Job(map=str.split, reduce=jr.Count()), input=lake.url, output=tmp_path / "out")
        wait_until(lambda: "s3://test is throttling" in status_text(job.status()), what="the reason")
        while "is waiting for its store" not in caplog.text:
            with pytest.raises(TimeoutError):
                job.wait(0.1)
        is_over.set()
        status = job.wait(120).status
    retries = len(answers) - answers.count(None)
    assert f"store      {len(answers)} requests ({retries} retried)" in status_text(status)
    assert status.traffic.read_bytes > 4_000 and status.traffic.wait_ms > 0
    assert status.stages[0].attempts["failed"] == 0


# --- credentials -----------------------------------------------------------------------------------------------------


def use_profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str) -> None:
    (tmp_path / "config").write_text(f"[profile team]\nendpoint_url = {os.environ['AWS_ENDPOINT_URL']}\n{lines}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_PROFILE", "team")


def test_expiring_credentials_of_a_profile_serve_files_and_tables(
    lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def issue(secret: str, *, minutes: int) -> None:
        expiry = (datetime.now(UTC) + timedelta(minutes=minutes)).isoformat()
        issued = {"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": secret, "Expiration": expiry}
        (tmp_path / "issued").write_text(json.dumps(issued))

    lake.put({"a.parquet": parquet({"n": [1]})})
    use_profile(tmp_path, monkeypatch, f"credential_process = cat {tmp_path}/issued")
    issue("revoked", minutes=5)
    with pytest.raises(PermissionError):
        open_input(f"{lake.url}/a.parquet")
    issue(SECRET, minutes=60)
    jr.read_parquet(f"{lake.url}/a.parquet").write_delta(f"{lake.url}/table", **INLINE)
    assert jr.read_delta(f"{lake.url}/table").collect(**INLINE) == [{"n": 1}]


def test_replaced_keys_are_read_again(lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lake.put({"a": b"tea"})
    use_profile(tmp_path, monkeypatch, f"aws_access_key_id = expired\naws_secret_access_key = {SECRET}")
    with pytest.raises(PermissionError):
        open_input(f"{lake.url}/a")
    (tmp_path / "config").write_text((tmp_path / "config").read_text().replace("expired", KEY))
    assert open_input(f"{lake.url}/a").read() == b"tea"


def test_tables_get_the_authorities_and_proxy_of_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def options_for(**given: object) -> dict[str, str]:
        return S3FileSystem(anon=True, endpoint_url="https://store", **given).access.delta_options("lake")

    monkeypatch.setenv("AWS_CA_BUNDLE", get_cert_path(True))
    assert options_for()["certificate_path"] == get_cert_path(True)
    assert "allow_invalid_certificates" not in options_for()
    assert options_for(client_kwargs={"verify": False})["allow_invalid_certificates"] == "true"
    assert options_for(config_kwargs={"proxies": {"https": "proxy:3128"}})["proxy_url"] == "http://proxy:3128"


@pytest.mark.parametrize("status", [301, pytest.param(500, marks=pytest.mark.extended)])
def test_table_is_loaded_again_after_deltalake_gives_up(lake: Lake, status: int) -> None:
    jr.from_items([{"n": 1}]).write_delta(lake.url, **INLINE)
    faults = iter([Fault(deliveries=0, answer=status)] * (1 if status == 301 else 11))
    lake.proxy.fault_for = lambda request: next(faults, None) if request.path.endswith("_last_checkpoint") else None
    assert jr.read_delta(lake.url).count() == 1


def test_wildcard_in_a_bucket_is_refused(lake: Lake) -> None:
    with pytest.raises(jr.SpecError, match="the name of one bucket"):
        jr.read_text("s3://te*/a").count()


def test_options_of_fsspec_become_headers(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"requester_pays": True, "s3_additional_kwargs": {"CacheControl": "no-cache"}}
    monkeypatch.setitem(fsspec.config.conf, "s3", options)
    filesystem, path = open_filesystem(f"{lake.url}/a")
    filesystem.pipe_file(path, b"tea")
    assert (lake.headers["cache-control"], lake.headers["x-amz-request-payer"]) == ("no-cache", "requester")
    assert filesystem.cat_file(path) == b"tea" and "cache-control" not in lake.headers


def test_bucket_has_its_own_options(lake: Lake, moto_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = S3FileSystem(key=KEY, secret=SECRET, endpoint_url=moto_server.endpoint)
    owner.request("CreateBucket", "public", ACL="public-read")
    owner.request("PutObject", "public/in/a.csv", Body=b"n\n1\n", ACL="public-read")
    with proxy_before(moto_server.endpoint) as (endpoint, proxy):
        proxy.refuses = lambda request: "Authorization" in request.headers
        monkeypatch.setitem(fsspec.config.conf, "s3buckets", {"public": {"anon": True, "endpoint_url": endpoint}})
        jr.read_csv("s3://public/in").write_delta(lake.url, **INLINE)
    assert jr.read_delta(lake.url).collect(**INLINE) == [{"n": 1}]


def test_table_with_its_own_profile_ignores_the_environment(
    lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = {"profile": "team", "endpoint_url": os.environ["AWS_ENDPOINT_URL"]}
    monkeypatch.setitem(fsspec.config.conf, "s3buckets", {"test": own})
    use_profile(tmp_path, monkeypatch, f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "other")
    for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    lake.proxy.refuses = lambda request: bool(request.headers["X-Amz-Security-Token"])
    jr.from_items([{"n": 1}]).write_delta(lake.url, **INLINE)
    assert jr.read_delta(lake.url).collect(**INLINE) == [{"n": 1}]


def test_endpoint_that_only_deltalake_would_use_is_refused(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT", os.environ["AWS_ENDPOINT_URL"])
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    with pytest.raises(OSError, match="AWS_ENDPOINT would apply only"):
        S3FileSystem().access.delta_options("test")


@pytest.mark.parametrize(
    "buckets",
    [{"test": {"endpoint": "http://a"}}, {"s3://test": {"anon": True}}, {"anon": True}, {"test": {"key": "a"}}],
)
def test_options_that_would_be_ignored_are_refused(buckets: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(fsspec.config.conf, "s3buckets", buckets)
    with pytest.raises(jr.SpecError, match=r"options .*secret"):
        open_filesystem("s3://test/a")


def test_client_certificate_may_have_a_separate_key() -> None:
    filesystem = S3FileSystem(anon=True, config_kwargs={"client_cert": ["a.pem", "a.key"]})
    assert filesystem.access.client().meta.config.client_cert == ("a.pem", "a.key")


def test_content_encoding_loses_no_rows(lake: Lake) -> None:
    filesystem, path = open_filesystem(f"{lake.url}/a.csv")
    data = gzip.compress(b"id\n" + b"".join(b"%d\n" % number for number in range(200_000)), compresslevel=1)
    filesystem.request("PutObject", path, Body=data, ContentEncoding="gzip")
    assert jr.read_csv(lake.url).count(settings={"input.split_bytes": 100_000}, **INLINE) == 200_000


@pytest.mark.parametrize(
    ("encoding", "data", "reason"),
    [
        ("br", pa.compress(b"tea", "brotli", asbytes=True), "Content-Encoding br"),
        ("gzip", gzip.compress(gzip.compress(b"tea")), "compressed twice"),
    ],
    ids=["br", "twice"],
)
def test_content_encoding_is_not_taken_for_text(lake: Lake, encoding: str, data: bytes, reason: str) -> None:
    filesystem, path = open_filesystem(f"{lake.url}/a")
    filesystem.request("PutObject", path, Body=data, ContentEncoding=encoding)
    for read in (jr.read_text, jr.read_csv):
        with pytest.raises(jr.JobrunnerError, match=reason):
            read(lake.url).count(**INLINE)


def test_credentials_are_requested_again(lake: Lake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lake.put({"a": b"tea"})
    (tmp_path / "issued").write_text(json.dumps({"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": SECRET}))
    use_profile(tmp_path, monkeypatch, f"credential_process = sh -c 'cd {tmp_path}; ! mkdir asked && cat issued'")
    monkeypatch.setattr("jobrunner.data.storage.s3_access._CREDENTIALS_TIMEOUT_S", 60)
    assert open_input(f"{lake.url}/a").read() == b"tea"


# --- Amazon's answers ------------------------------------------------------------------------------------------------


def refusal(status: int, code: str, details: str = "") -> Fault:
    return Fault(deliveries=0, answer=status, body=f"<Error><Code>{code}</Code>{details}</Error>".encode())


def test_region_is_taken_from_a_refusal(lake: Lake) -> None:
    lake.put({"a": b"tea"})
    elsewhere = refusal(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>")
    lake.proxy.inject(elsewhere, lambda request: "eu-west-1" not in request.headers["Authorization"], times=99)
    assert open_input(f"{lake.url}/a").read() == b"tea"


def test_expired_token_is_named_although_head_has_no_body(lake: Lake) -> None:
    lake.proxy.fault_for = lambda request: refusal(400, "ExpiredToken")
    with pytest.raises(PermissionError, match="ExpiredToken"):
        stat_input(f"{lake.url}/a")


def test_conflict_and_throttling_are_retried_with_a_checksum(lake: Lake) -> None:
    faults = iter([refusal(409, "ConditionalRequestConflict"), refusal(400, "ThrottlingException")])
    lake.proxy.fault_for = lambda request: next(faults, None)
    lake.proxy.refuses = lambda request: "Content-MD5" not in request.headers or "Expect" in request.headers
    store, path = open_store(f"{lake.url}/a")
    assert store.create(path, b"")


def test_web_page_is_not_an_empty_listing(lake: Lake) -> None:
    lake.put({"a": b"tea"})
    lake.proxy.inject(Fault(deliveries=0, answer=200, body=b"<html/>"), lambda request: True)
    store, path = open_store(lake.url)
    assert store.list_files(path) == [f"{path}/a"]


def test_equal_etags_outweigh_times(lake: Lake) -> None:
    lake.put({"a": b"tea"})
    planned = msgspec.structs.replace(stat_input(f"{lake.url}/a"), mtime_ns=1)
    assert open_input(planned).read() == b"tea"


def test_empty_folder_is_a_free_output(moto_server: StoreServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in moto_server.env.items():
        monkeypatch.setenv(name, value)
    rows = jr.from_items([{"n": 1}])
    for write in (rows.write_parquet, rows.write_delta):
        filesystem, path = open_filesystem(f"s3://test/{uuid.uuid4().hex}")
        filesystem.pipe_file(f"{path}/", b"")
        write(f"s3://{path}", **INLINE)
        assert list(jr.open_output(f"s3://{path}")) == [{"n": 1}]


@pytest.mark.extended
def test_refused_log_entry_fails_the_job(lake: Lake) -> None:
    def is_entry(request: Handler) -> bool:
        return request.command == "PUT" and "_delta_log" in request.path

    lake.proxy.inject(refusal(403, "AccessDenied"), is_entry, times=99)
    with pytest.raises(jr.JobrunnerError, match="403"):
        jr.from_items([{"n": 1}]).write_delta(lake.url, masters=1, settings={"output.retry_ms": 1})


@pytest.mark.parametrize("format", ["json", "parquet"])
def test_show_reads_no_more_than_its_first_file(lake: Lake, format: str, capsys: pytest.CaptureFixture[str]) -> None:
    if format == "json":
        content = b'{"n": 7}\n' * 20
        rows = jr.read_json(lake.url, schema={"n": "int64"})
    else:
        content = parquet({"n": [7] * 20})
        rows = jr.read_parquet(lake.url)
    lake.put({f"{number}.{format}": content for number in range(5)})
    assert rows.schema.names == ["n"]
    reads_for_schema = len(lake.reads)

    lake.reads.clear()
    rows.show(3)
    assert capsys.readouterr().out.split()[-3:] == ["7"] * 3
    assert len(lake.reads) <= reads_for_schema + 1
