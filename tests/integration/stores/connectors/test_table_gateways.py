"""Commits through a gateway that drops, delays and repeats requests, or answers an applied one with an error.

The servers are real: Iceberg's Java REST server with its catalog in PostgreSQL, and S3 for Delta's log.
"""

import json
import os
import random
import signal
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
import s3fs
from pyiceberg.catalog import load_catalog

import jobrunner as jr
from jobrunner.commit.registry import committer_at
from jobrunner.connectors.delta import log as delta_log
from jobrunner.connectors.iceberg import catalog_requests
from jobrunner.data.storage import retries
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import CommitRefused, SpecError, StorageFailed
from jobrunner.support.failpoints import NAMES
from jobrunner.testing import LocalCluster
from tests.support.formats.tables import Lake, Process, TableWrite, in_order
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings
from tests.support.stores.catalogs import rest_catalog
from tests.support.stores.postgres import postgres
from tests.support.stores.proxy import CUT, DROPPED, REPEATED, Fault, Handler, Proxy, proxy_before
from tests.support.stores.servers import KEY, SECRET, StoreServer

OLD = [{"n": 1}]
NEW = [{"n": 2}]
LATER = [{"n": 3}]
ALWAYS = 1_000
APPLIED = {
    "repeated": REPEATED,
    "cut": CUT,
    **{str(status): Fault(deliveries=1, answer=status) for status in (400, 403, 404, 409, 500, 503, 504)},
}
PUBLISH = [name for name in NAMES if name.startswith("table.publish.")]


@dataclass(frozen=True)
class Catalog:
    warehouse: Path
    rest_uri: str
    sql_uri: str


@dataclass(frozen=True)
class Gateway:
    """A table, and the proxy through which jobs reach it."""

    lake: Lake
    proxy: Proxy


@pytest.fixture(scope="module")
def catalog(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Catalog]:
    warehouse = tmp_path_factory.mktemp("warehouse")
    with postgres() as server, rest_catalog(warehouse, server.port) as uri:
        load_catalog("default", uri=uri).create_namespace("shop")
        yield Catalog(warehouse, rest_uri=uri, sql_uri=server.url.replace("://", "+psycopg2://"))


def new_lake(catalog: Catalog, uri: str) -> Lake:
    return Lake("iceberg", catalog.warehouse, str(catalog.warehouse), uri=uri, table=f"t{uuid.uuid4().hex}")


@pytest.fixture
def rest(catalog: Catalog) -> Iterator[Gateway]:
    with proxy_before(catalog.rest_uri) as (uri, proxy):
        yield Gateway(new_lake(catalog, uri), proxy)


@pytest.fixture
def delta(
    seaweed_server: StoreServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_credentials: None
) -> Iterator[Gateway]:
    with proxy_before(seaweed_server.endpoint) as (endpoint, proxy):
        for name, value in (seaweed_server.env | {"AWS_ENDPOINT_URL": endpoint}).items():
            monkeypatch.setenv(name, value)
        s3fs.S3FileSystem.clear_instance_cache()
        yield Gateway(Lake("delta", tmp_path, f"s3://test/{uuid.uuid4().hex}"), proxy)
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture
def gateway(request: pytest.FixtureRequest) -> Gateway:
    found: Gateway = request.getfixturevalue(request.param)
    return found


def is_commit(request: Handler) -> bool:
    is_log_entry = "/_delta_log/" in request.path and request.path.endswith(".json")
    return b'"requirements"' in request.body or (request.command == "PUT" and is_log_entry)


def ready(lake: Lake, mode: str = "append") -> TableWrite:
    """Return a job that is ready to commit. Mode "error" has no table yet."""
    if mode != "error":
        lake.write(OLD)
    return lake.submit(mode).run(NEW)


def assert_intact(lake: Lake, rows: list[dict[str, int]]) -> None:
    assert lake.rows() == lake.read() == in_order(rows)
    lake.assert_clean()
    assert lake.kind == "delta" or not lake.orphaned_manifests()


def applied_cases() -> Iterator[object]:
    for name in APPLIED:
        for mode in ("append", "error", "overwrite"):
            yield pytest.param("rest", name, mode)
            is_in_ci = (name, mode) in (("repeated", "append"), ("repeated", "error"), ("403", "overwrite"))
            yield pytest.param("delta", name, mode, marks=() if is_in_ci else pytest.mark.extended)


@pytest.mark.parametrize(("gateway", "fault", "mode"), list(applied_cases()), indirect=["gateway"])
@pytest.mark.ci_cases("*-repeated-append", "rest-cut-append", "rest-409-append", "rest-504-append", "*-403-overwrite")
def test_commit_that_is_answered_with_an_error_counts_once(gateway: Gateway, fault: str, mode: str) -> None:
    job = ready(gateway.lake, mode)
    injected = gateway.proxy.inject(APPLIED[fault], is_commit)
    job.finish()
    assert injected
    assert_intact(gateway.lake, OLD + NEW if mode == "append" else NEW)


@pytest.mark.parametrize("gateway", ["rest", "delta"], indirect=True)
@pytest.mark.parametrize("fault", ["repeated", "409"])
@pytest.mark.ci_cases("repeated-delta", "409-rest")
def test_compaction_that_is_answered_with_an_error_adds_no_rows(gateway: Gateway, fault: str, tmp_path: Path) -> None:
    lake = gateway.lake
    copy = Lake("delta", tmp_path)
    appended = jr.read(lake.name, lake.format(), incremental=True)
    lake.write(OLD)
    appended.write(copy.name, copy.format(mode="append"), inline=True)
    lake.write(NEW)
    injected = gateway.proxy.inject(APPLIED[fault], is_commit)
    report = jr.compact(lake.name, lake.format())
    assert injected
    assert (report.files_removed, report.files_added) == (2, 1)
    assert_intact(lake, OLD + NEW)
    appended.write(copy.name, copy.format(mode="append"), inline=True)
    assert copy.rows() == OLD + NEW


def test_table_cannot_give_the_deletions_back_to_pyiceberg(rest: Gateway) -> None:
    job = ready(rest.lake)
    with rest.lake.table().transaction() as transaction:
        transaction.set_properties({"py-io-impl": "pyiceberg.io.pyarrow.PyArrowFileIO"})
    rest.proxy.inject(REPEATED, is_commit)
    job.finish()
    assert_intact(rest.lake, OLD + NEW)


@pytest.mark.parametrize(
    ("gateway", "mode"),
    [
        ("rest", "append"),
        ("rest", "error"),
        ("delta", "append"),
        pytest.param("delta", "error", marks=pytest.mark.extended),
    ],
    indirect=["gateway"],
)
@pytest.mark.parametrize("arrives", ["before the abort", "after the abort"])
@pytest.mark.ci_cases("before the abort-rest-append", "after the abort-*-append")
def test_delayed_commit_finds_its_files_or_is_fenced(gateway: Gateway, arrives: str, mode: str) -> None:
    """The job gets a conflict for each try, while its requests are still on their way."""
    lake, proxy = gateway.lake, gateway.proxy
    job = ready(lake, mode)
    old = lake.rows() if mode == "append" else []
    proxy.inject(Fault(deliveries=0, answer=409, is_delayed=True), is_commit, times=ALWAYS)
    with pytest.raises(CommitRefused):
        job.publish()
    proxy.heal()
    if arrives == "before the abort":
        assert proxy.deliver_delayed().count(200) == 1
        assert job.abort() == "published"
        assert_intact(lake, old + NEW)
    else:
        assert job.abort() == "withdrawn"
        assert set(proxy.deliver_delayed()) <= {409, 412}
        lake.write(LATER)
        assert_intact(lake, old + LATER)


@pytest.mark.parametrize("status", [403, 504])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.ci_cases("True-403", "False-504")
def test_files_are_kept_while_the_catalog_refuses_the_fence(rest: Gateway, status: int, is_applied: bool) -> None:
    """A definite rejection fails the job, but even that may be the answer to a copy of the request."""
    lake, proxy = rest.lake, rest.proxy
    job = ready(lake)
    proxy.inject(Fault(deliveries=0, answer=status, is_delayed=is_applied), is_commit, times=ALWAYS)
    with pytest.raises(CommitRefused, match="the gateway's reason"):
        job.publish()
    if status == 403:
        assert job.committer.retract() == "withdrawn"
    else:
        with pytest.raises(StorageFailed, match="the gateway's reason"):
            job.committer.retract()
    with pytest.raises(StorageFailed, match="the gateway's reason"):
        job.committer.clean_up()
    proxy.heal()
    proxy.deliver_delayed()
    location = committer_at(lake.location).open_location(lake.location)
    location.delete(*location.leftovers())
    assert_intact(lake, OLD + NEW if is_applied else OLD)


def test_inline_job_reports_the_rejection_although_it_keeps_its_files(rest: Gateway) -> None:
    rest.lake.write(OLD)
    rest.proxy.inject(Fault(deliveries=0, answer=403), is_commit, times=ALWAYS)
    job = jr.Job(map=lambda row: [row], output_format=rest.lake.format(mode="append"))
    with pytest.raises(jr.TaskError, match="the gateway's reason"):
        job.run(items=NEW, output=rest.lake.name, inline=True, settings={"output.retry_ms": 1})


def test_files_are_kept_while_the_gateway_denies_the_table(rest: Gateway) -> None:
    job = ready(rest.lake)
    Process(job.publish, "table.publish.after=kill").wait()
    rest.proxy.inject(Fault(deliveries=0, answer=404), lambda request: "/tables/" in request.path, times=ALWAYS)
    with pytest.raises(StorageFailed):
        job.committer.clean_up()
    rest.proxy.heal()
    assert job.abort() == "published"
    assert_intact(rest.lake, OLD + NEW)


def test_manifests_are_kept_if_the_snapshot_has_expired_before_the_cleanup(rest: Gateway) -> None:
    lake = rest.lake
    job = ready(lake)
    rest.proxy.inject(DROPPED, is_commit)
    job.publish()
    snapshot = lake.table().current_snapshot()
    lake.write(LATER)
    lake.table().maintenance.expire_snapshots().by_id(snapshot.snapshot_id).commit()
    job.committer.clean_up()
    assert lake.rows() == OLD + NEW + LATER


@pytest.mark.parametrize("step", ["load", "commit"])
@pytest.mark.ci_cases("commit")
def test_request_without_an_answer_times_out(rest: Gateway, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    job = ready(rest.lake)
    monkeypatch.setattr(catalog_requests, "TIMEOUT_S", 2.0)
    injected = rest.proxy.inject(
        Fault(deliveries=1, answer="silence"), lambda one: is_commit(one) == (step == "commit")
    )
    job.publish()
    monkeypatch.undo()
    job.committer.clean_up()
    assert injected
    assert_intact(rest.lake, OLD + NEW)


def test_submitter_gives_up_on_a_catalog_that_is_down(rest: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "BUSY_TIMEOUT_S", 0.5)
    rest.proxy.inject(Fault(deliveries=0, answer=503), lambda request: True, times=ALWAYS)
    with pytest.raises(SpecError, match="the gateway's reason"):
        rest.lake.submit()


@pytest.mark.parametrize("gateway", ["delta", "rest"], indirect=True)
@pytest.mark.ci_cases("rest")
def test_throttling_outlasts_the_tries_of_the_libraries(gateway: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    options_of = delta_log.object_store_options
    monkeypatch.setattr(delta_log, "object_store_options", lambda url: options_of(url) | {"max_retries": "0"})
    monkeypatch.setattr(retries, "_BACKOFF", Backoff(first_s=0.001, max_s=0.001))
    lake = gateway.lake
    lake.write(OLD)
    throttled = Fault(deliveries=0, answer=503)

    def is_read(request: Handler) -> bool:
        return request.command == "GET" and ("_delta_log" in request.path or lake.kind == "iceberg")

    in_submitter = gateway.proxy.inject(throttled, is_read, times=15)
    job = lake.submit("append").run(NEW)
    in_worker = gateway.proxy.inject(throttled, is_commit if lake.kind == "delta" else is_read, times=15)
    job.finish()
    assert len(in_submitter) == len(in_worker) == 15
    assert_intact(lake, OLD + NEW)


def test_loaded_table_outlives_its_credentials(delta: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    delta.lake.write(OLD)
    file = tmp_path / "credentials"
    profile = "[default]\naws_access_key_id={}\naws_secret_access_key={}\n"
    file.write_text(profile.format(KEY, SECRET))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    snapshot = load_snapshot(jr.Delta().open_sink().address(delta.lake.name))
    file.write_text(profile.format("renewed", SECRET))
    delta.proxy.inject(Fault(deliveries=0, answer=400), lambda one: "renewed" not in str(one.headers), times=ALWAYS)
    # The server knows only the first key.
    with pytest.raises(Exception, match="InvalidAccessKeyId"):
        snapshot.version_of("name")


def test_postgres_catalog_is_shared_with_java(catalog: Catalog) -> None:
    """Publishers that write to the database race with publishers that use the REST server."""
    direct = new_lake(catalog, catalog.sql_uri)
    served = Lake("iceberg", catalog.warehouse, direct.root, uri=catalog.rest_uri, table=direct.name.partition(".")[2])
    direct.write(OLD)
    jobs = [direct.submit(number=7).run(NEW), served.submit(number=8).run(LATER)]
    assert Process(jobs[0].publish, "table.publish.before=kill").wait() == -signal.SIGKILL
    processes = [Process(job.publish, "table.publish.before=pause") for job in jobs * 2]
    for step in (Process.wait_until_paused, Process.resume):
        for process in processes:
            step(process)
    assert [process.wait() for process in processes] == [0] * 4
    assert [job.abort() for job in jobs] == ["published"] * 2
    for lake in (direct, served):
        assert_intact(lake, OLD + NEW + LATER)


def test_abort_fences_a_publisher_in_postgres(catalog: Catalog) -> None:
    lake = new_lake(catalog, catalog.sql_uri)
    job = ready(lake)
    with Process(job.publish, "table.publish.before=pause") as zombie:
        zombie.wait_until_paused()
        assert job.abort() == "withdrawn"
        zombie.resume()
        assert zombie.wait() == 3
    assert_intact(lake, OLD)


# --- whole jobs ------------------------------------------------------------------------------------------------------


def append_despite_faults(rest: Gateway, appends: int, directory: Path) -> list[dict[str, int]]:
    """Run appends on two clusters, while one request in five has a fault and publishers die. Return their rows."""
    lake, proxy = rest.lake, rest.proxy
    chance = random.Random(int(os.environ.get("JOBRUNNER_SEED", "1")))
    faults = {"dropped": DROPPED, "cut": CUT, "repeated": REPEATED}
    counts: Counter[str] = Counter()

    def fault_for(request: Handler) -> Fault | None:
        name = chance.choice(list(faults)) if chance.random() < 0.2 else "intact"
        counts[f"{name} {'commits' if is_commit(request) else 'reads'}"] += 1
        return faults.get(name)

    def rows_of(append: int) -> list[dict[str, int]]:
        return [{"append": append, "n": number} for number in range(50)]

    def run_appends(cluster: LocalCluster, points: Path, numbers: range) -> None:
        job = jr.Job(map=lambda row: [row], input_format="jsonl", output_format=lake.format(mode="append"))
        for append in numbers:
            path = directory / f"{append}.jsonl"
            path.write_text("".join(f"{json.dumps(row)}\n" for row in rows_of(append)))
            if append % 3 == 0:
                (points / PUBLISH[append // 3 % len(PUBLISH)]).write_text("kill")
            status = cluster.client.submit(job, input=path, output=lake.name, mappers=2).ended(120, cleanup=True)
            assert status.state == "committed", status.error

    proxy.fault_for = fault_for
    with ExitStack() as clusters, ThreadPoolExecutor(2) as pool:
        runs = []
        for number in range(2):
            points = directory / f"points-{number}"
            points.mkdir()
            cluster = LocalCluster(masters=1, workers=1, slots=1, env={"JOBRUNNER_FAILPOINTS_DIR": str(points)})
            runs.append(pool.submit(run_appends, clusters.enter_context(cluster), points, range(number, appends, 2)))
        for run in runs:
            run.result()
    killed = len(list(directory.glob("points-*/*.[0-9]*")))
    proxy.heal()
    print(f"{appends} appends, {killed} publishers killed, requests: {dict(sorted(counts.items()))}")
    # After an error, a publisher does not reach the last failpoint.
    assert killed >= appends // 4
    rows = [row for append in range(appends) for row in rows_of(append)]
    assert_intact(lake, rows)
    assert lake.version() == appends
    return rows


@pytest.mark.extended
def test_appends_count_once_despite_faults(rest: Gateway, tmp_path: Path) -> None:
    append_despite_faults(rest, 10, tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(3600)
@needs_spark(TABLES_PYTHON)
def test_spark_reads_200_appends_despite_faults(rest: Gateway, catalog: Catalog, tmp_path: Path) -> None:
    rows = append_despite_faults(rest, 200, tmp_path)
    program = f"spark.table('lake.{rest.lake.name}').write.json('found')"
    run_spark(TABLES_PYTHON, program, tmp_path, table_settings({"type": "rest", "uri": catalog.rest_uri}))
    lines = [line for part in tmp_path.glob("found/part-*") for line in part.read_text().splitlines()]
    assert in_order(map(json.loads, lines)) == in_order(rows)


def test_load_succeeds_once_its_namespace_is_created(catalog: Catalog) -> None:
    rows = jr.from_items([{"n": 1}])
    with pytest.raises(jr.SpecError, match=r"no namespace later .* create it first"):
        rows.write_iceberg("later.t", catalog=catalog.rest_uri, inline=True)
    load_catalog("default", uri=catalog.rest_uri).create_namespace("later")
    rows.write_iceberg("later.t", catalog=catalog.rest_uri, inline=True)
    assert jr.read_iceberg("later.t", catalog=catalog.rest_uri).collect(inline=True) == [{"n": 1}]
