"""Each storage call of a run fails in turn. The result is the right one, or an error that has changed nothing.

A call fails above the retries of its client library, and the store works again afterwards. That is the worst case for
a fallback, since no later call reveals the failure.
"""

import builtins
import errno
import itertools
import os
import sqlite3
import traceback
import uuid
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from fsspec.implementations.memory import MemoryFileSystem

import jobrunner as jr
from jobrunner.data.storage.capabilities import open_store, probe
from tests.support.stores.proxy import Fault, proxy_before
from tests.support.stores.servers import StoreServer

OPTIONS: dict[str, Any] = {"inline": True, "mappers": 1, "settings": {"output.retry_ms": 1}}
SALES = [{"cents": 1, "year": 2025}, {"cents": 2, "year": 2026}]

Run = Callable[[], object]

# Fills a directory, and returns the run and a reader of its result.
Scenario = Callable[[str], tuple[Run, Run]]


class Outage:
    """Fails one of the calls that mention `marker`. `place` is the stack of that call, once it has failed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.marker = uuid.uuid4().hex
        self.errno = errno.EBUSY
        self._monkeypatch = monkeypatch
        self.fail_call(None)

    def fail_call(self, number: int | None) -> None:
        self.place = ""
        self._number = number
        self._numbers = itertools.count()

    def check(self, call: str) -> None:
        if self.marker in call and next(self._numbers) == self._number:
            self.place = f"{call:.300}\n" + "".join(traceback.format_stack(limit=10))
            raise OSError(self.errno, "the injected failure")

    def watch(self, owner: object, name: str) -> None:
        original = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            if self._number is not None:
                self.check(f"{name} {arguments} {options}")
            return original(*arguments, **options)

        self._monkeypatch.setattr(owner, name, call)


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Outage:
    return Outage(monkeypatch)


@pytest.fixture
def local(outage: Outage, tmp_path: Path) -> str:
    outage.errno = errno.EIO
    outage.watch(builtins, "open")
    for name in ("open", "stat", "lstat", "scandir", "listdir", "mkdir", "rename", "replace", "unlink", "rmdir"):
        outage.watch(os, name)
    return f"{tmp_path}/{outage.marker}"


@pytest.fixture
def memory(outage: Outage, monkeypatch: pytest.MonkeyPatch) -> str:
    """A store that has fsspec's own walk and glob, as HDFS and SFTP do."""
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", [""])
    for name in ("ls", "info", "cat_file", "pipe_file", "_open", "rm_file"):
        outage.watch(MemoryFileSystem, name)
    return f"memory://{outage.marker}"


@pytest.fixture
def s3(outage: Outage, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    from s3fs import S3FileSystem

    from jobrunner.data.storage import s3_filesystem

    for variable, value in request.getfixturevalue("seaweed_server").env.items():
        monkeypatch.setenv(variable, value)
    outage.watch(s3_filesystem.S3FileSystem, "request")
    S3FileSystem.clear_instance_cache()
    yield f"s3://test/{outage.marker}"
    S3FileSystem.clear_instance_cache()


def put(url: str, data: bytes) -> None:
    with fsspec.open(url, "wb") as file:
        file.write(data)


def put_sales(root: str) -> None:
    for sale in SALES:
        with fsspec.open(f"{root}/in/year={sale['year']}/0.parquet", "wb") as file:
            pq.write_table(pa.table({"cents": [sale["cents"]]}), file)


def reader(url: str) -> Run:
    def read() -> object:
        try:
            output = jr.open_output(url)
        except jr.SpecError as error:
            if "no committed output" not in str(error):
                raise
            return None
        return output._manifest.commit, sorted(map(repr, output))

    return read


def collected(dataset: jr.Dataset[Any]) -> tuple[Run, Run]:
    rows: list[object] = []
    return lambda: rows.extend(dataset.collect(**OPTIONS)), rows.copy


def glob_of_partitions(root: str) -> tuple[Run, Run]:
    put_sales(root)
    return collected(jr.read_parquet(f"{root}/in/*/*.parquet"))


def copy_of_partitions(root: str) -> tuple[Run, Run]:
    put_sales(root)
    return lambda: jr.read_parquet(f"{root}/in").write_parquet(f"{root}/out", **OPTIONS), reader(f"{root}/out")


def earlier_output(root: str) -> tuple[Run, Run]:
    """Only its manifest tells that the shop is text, and on some stores where the parts are."""
    jr.from_items([{"shop": "7", "cents": 1}]).write_parquet(f"{root}/in", partition_by=["shop"], **OPTIONS)
    return collected(jr.read_parquet(f"{root}/in"))


def outer_join(root: str) -> tuple[Run, Run]:
    put(f"{root}/left.csv", b"id,cents\n1,5\n2,6\n")
    put(f"{root}/right.jsonl", b'{"id": 1, "name": "ann"}\n')
    return collected(jr.read_csv(f"{root}/left.csv").join(jr.read_json(f"{root}/right.jsonl"), on="id", how="left"))


def replacement(root: str) -> tuple[Run, Run]:
    put(f"{root}/in/a.txt", "one\ntwo\n".encode("utf-16"))
    jr.from_items(["old"]).write_text(f"{root}/out", **OPTIONS)
    lines = jr.read_text(f"{root}/in/**/*.txt")
    return lambda: lines.write_text(f"{root}/out", mode="overwrite", job_id="key", **OPTIONS), reader(f"{root}/out")


def incremental_load(root: str) -> tuple[Run, Run]:
    def load() -> None:
        jr.read_csv(f"{root}/in/*.csv", incremental=True).write_delta(f"{root}/out", mode="append", **OPTIONS)

    put(f"{root}/in/a.csv", b"id\n1\n")
    load()
    put(f"{root}/in/b.csv", b"id\n2\n")
    return load, reader(f"{root}/out")


def database_append(root: str) -> tuple[Run, Run]:
    def append() -> None:
        jr.from_items(SALES).write_database(f"sqlite:///{root}/shop.db", "sales", mode="append", **OPTIONS)

    def read() -> object:
        with closing(sqlite3.connect(f"{root}/shop.db")) as connection:
            return connection.execute("SELECT * FROM sales").fetchall()

    os.makedirs(root)
    append()
    return append, read


def cases() -> list[Any]:
    usual = [("memory", glob_of_partitions), ("memory", earlier_output), ("local", copy_of_partitions)]
    every = [
        *itertools.product(["local", "memory", "s3"], [glob_of_partitions, copy_of_partitions, earlier_output]),
        *itertools.product(["local"], [replacement, incremental_load, outer_join, database_append]),
    ]
    return [pytest.param(*case, marks=() if case in usual else pytest.mark.extended) for case in every]


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("store", "scenario"), cases())
@pytest.mark.ci_cases("memory-*")
def test_failed_call_gives_the_right_result_or_changes_nothing(
    store: str, scenario: Scenario, outage: Outage, request: pytest.FixtureRequest
) -> None:
    root = request.getfixturevalue(store)
    run, read = scenario(f"{root}/healthy")
    before = read()
    run()
    right = read()
    assert right != before

    wrong = []
    for number in itertools.count():
        run, read = scenario(f"{root}/{number}")
        outage.fail_call(number)
        expected = right
        try:
            run()
        except jr.JobrunnerError:
            expected = before
        place = outage.place
        outage.fail_call(None)

        if (found := read()) != expected:
            wrong.append(f"found {found} instead of {expected} after {place}")
        if not place:
            break

    assert number > 0 and expected == right
    assert not wrong, "\n".join(wrong)


def test_bad_request_from_a_gateway_is_no_missing_capability(
    seaweed_server: StoreServer, monkeypatch: pytest.MonkeyPatch, s3: str
) -> None:
    with proxy_before(seaweed_server.endpoint) as (endpoint, proxy):
        for variable, value in seaweed_server.env.items():
            monkeypatch.setenv(variable, value.replace(seaweed_server.endpoint, endpoint))
        proxy.inject(Fault(deliveries=0, answer=400), lambda request: request.command == "HEAD", times=100)
        with pytest.raises(OSError, match="400"):
            probe(*open_store(s3))
