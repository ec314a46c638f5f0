"""Which queries run in the calling process, and what they leave untouched there."""

import asyncio
import contextlib
import gzip
import os
import random
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.client.launch import run
from jobrunner.cluster.idle_cluster import ClusterCache
from jobrunner.dataset.api import local_execution
from jobrunner.dataset.api.local_execution import SMALL_BYTES_MAX, ClusterChoice, schemaless_bytes
from jobrunner.engine.functions.context import IN_TASK
from jobrunner.engine.functions.pickling import register_classes
from jobrunner.engine.runtime import job_code
from jobrunner.engine.runtime.map_task import run_map
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.support.system.portability import machine_info


class ClusterStarted(Exception):
    pass


class Point(NamedTuple):
    x: int


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> None:
        raise ClusterStarted

    monkeypatch.setattr(run, "run_embedded", refuse)
    monkeypatch.setattr(local_execution, "SMALL_BYTES_MAX", 100_000)


def numbers() -> Any:
    return jr.from_arrow(pa.table({"x": [2, 0, 1]}))


def test_each_result_needs_no_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    rows = numbers().sort("x")
    assert rows.count(cluster=None) == 3
    assert rows.take(1) == [{"x": 0}]
    assert rows.collect() == rows.to_arrow().to_pylist() == [{"x": 0}, {"x": 1}, {"x": 2}]
    rows.show()
    assert "int64" in capsys.readouterr().out
    # As an earlier job with classes does.
    register_classes([ClusterStarted])
    assert jr.from_items([1, 1]).distinct().collect() == [1]


def test_table_in_memory_is_not_stored_for_the_tasks():
    rows = jr.from_arrow(pa.table({"x": range(20_000), "text": ["abc" * 5] * 20_000})).select("x")
    limits = {"limits.job_bytes_max": 65_536, "limits.job_data_bytes_max": 65_536}
    assert rows.aggregate(total=jr.Sum("x")).collect(settings=limits) == [{"total": sum(range(20_000))}]


@pytest.mark.parametrize(
    "options",
    [{"slots": 1}, {"inline": False}, {"memory": "1GiB"}, {"resume": True}, {"settings": {"worker.slots": 1}}],
)
def test_options_ask_for_cluster(options: dict[str, Any]) -> None:
    with pytest.raises(ClusterStarted):
        numbers().count(**options)


def test_user_code_needs_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    for rows in (numbers().map(str), numbers().sort(len), jr.from_items([Point(1)])):
        with pytest.raises(ClusterStarted):
            rows.collect()
    monkeypatch.setenv(IN_TASK, "1")
    with pytest.raises(ClusterStarted):
        numbers().count()


@pytest.mark.parametrize(("cores", "is_running", "local_rounds"), [(4, False, 2), (4, True, 0), (1, True, 9)])
def test_loop_moves_to_a_cluster_that_saves_time(
    monkeypatch: pytest.MonkeyPatch, cores: int, is_running: bool, local_rounds: int
) -> None:
    monkeypatch.setattr(machine_info, "cpu_count", lambda: cores)
    monkeypatch.setattr(ClusterCache, "has_local_cluster", is_running)
    monkeypatch.setattr(local_execution, "cluster_choice", ClusterChoice())
    monkeypatch.setattr(local_execution, "_JOB_OVERHEAD_BYTES", 20_000)
    rows = jr.from_arrow(pa.table({"x": range(6_000)}))

    rounds = 0
    with contextlib.suppress(ClusterStarted):
        while rounds < 9:
            assert rows.count() == 6_000
            rows.join(rows, on="x").groupby("x").aggregate(n=jr.Count()).distinct("n").count()
            rounds += 1
    assert rounds == local_rounds


def test_only_needed_partitions_and_columns_count(tmp_path: Path) -> None:
    table = pa.table({"day": [*range(8)] * 1_500, **dict.fromkeys(["a", *map(str, range(100))], [1] * 12_000)})
    pq.write_to_dataset(table, tmp_path, partition_cols=["day"])
    rows = jr.read_parquet(tmp_path)
    day = rows.filter(jr.col("day") == 1)
    assert day.aggregate(a=jr.Sum("a")).collect() == [{"a": 1_500}]
    for large in (day, rows.select("a")):
        with pytest.raises(ClusterStarted):
            large.collect()


@pytest.mark.parametrize(
    "more",
    [
        {"large": b"line\n" * 20_000},
        {"large.gz": gzip.compress(b"line\n" * 6_000, compresslevel=0)},
        dict.fromkeys("abcdefghijklm", b"line\n"),
    ],
)
def test_remote_files_without_schema_are_measured(tmp_path: Path, more: dict[str, bytes]) -> None:
    store = fsspec.filesystem("memory")
    url = f"memory://{tmp_path.name}"
    store.pipe(f"{url}/small", b"line\n")
    assert jr.read_text(url).count() == 1
    store.pipe({f"{url}/{name}": data for name, data in more.items()})
    with pytest.raises(ClusterStarted):
        jr.read_text(url).count()
    store.rm(url, recursive=True)


def test_errors_and_warnings_are_those_of_a_job(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(jr.TaskError, match="zero") as caught:
        numbers().select(y=1 / jr.col("x")).collect()
    assert "the record was {'x': 0}" in caught.value.__notes__
    (tmp_path / "a.jsonl").write_text('{"x": 1}\n{\n')
    assert jr.read_json(tmp_path).count(settings={"input.bad_records": "skip"}) == 1
    assert "a.jsonl" in caplog.text


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_interrupt_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interrupt: type[BaseException]
) -> None:
    def interrupted(*arguments: object, **keywords: object) -> None:
        raise interrupt

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(job_code, "run_map", interrupted)
    with pytest.raises(interrupt):
        numbers().count()
    assert not list(tmp_path.iterdir())


def test_changes_by_other_threads_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = []

    def meanwhile(*arguments: Any, **keywords: Any) -> object:
        drawn.append(random.random())
        monkeypatch.setenv("SET_MEANWHILE", "1")
        return run_map(*arguments, **keywords)

    monkeypatch.setattr(job_code, "run_map", meanwhile)
    twin = random.Random()
    twin.setstate(random.getstate())
    numbers().count()
    assert [*drawn, random.random()] == [twin.random(), twin.random()]
    assert "SET_MEANWHILE" in os.environ


def test_threads_with_event_loops() -> None:
    async def cell(count: int) -> int:
        return jr.from_items(range(count)).distinct().count()

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(asyncio.run, map(cell, range(6)))) == list(range(6))


_PROGRAM = """
import gc, logging, os, random, signal, sys, threading, warnings
import numpy.random, pyarrow as pa, pyarrow.compute, jobrunner as jr

def state():
    return (
        random.getstate(), repr(numpy.random.get_state()), os.getcwd(), dict(os.environ), gc.isenabled(),
        gc.get_threshold(), pa.cpu_count(), pa.io_thread_count(), logging.root.handlers[:],
        list(map(signal.getsignal, signal.valid_signals())), warnings.filters[:], threading.active_count(),
    )

os.fork = os.posix_spawn = None
before = state()
assert jr.read_csv("a.csv").groupby("x").aggregate(n=jr.Count()).collect() == [{"x": 1, "n": 2}]
assert state() == before
unwanted = ("jobrunner.master", "jobrunner.worker", "jobrunner.protocol.rpc.client", "aiohttp", "pydantic")
assert not [name for name in sys.modules if name.startswith(unwanted)]
"""


# It checks more where the extras are installed.
@pytest.mark.long
def test_process_is_untouched_and_killed_queries_are_deleted(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("x\n1\n1\n")
    (tmp_path / "jobrunner-result-killed").mkdir()
    (tmp_path / "jobrunner-result-killed" / "temporary").touch()
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", _PROGRAM], cwd=tmp_path, env=environment, check=True)
    assert os.listdir(tmp_path) == ["a.csv"]


def test_file_that_a_script_leaves_open_is_flushed(tmp_path: Path) -> None:
    code = "import jobrunner as jr; out = open('out', 'w'); f = lambda: 0; print(jr.from_items([1]).count(), file=out)"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    assert (tmp_path / "out").read_text() == "1\n"


@pytest.mark.parametrize(
    ("statement", "is_skipped"),
    [
        ("ends = os.pipe()", True),
        ("files = open('out', 'w'), open('out')", False),
        ("pipe = os.popen('cat', 'w')", False),
    ],
)
def test_last_collection_is_skipped_unless_an_output_is_open(statement: str, is_skipped: bool, tmp_path: Path) -> None:
    code = (
        "import atexit, gc, os; frozen = gc.get_freeze_count(); "
        "atexit.register(lambda: print(gc.get_freeze_count() > frozen)); "
        f"import jobrunner as jr; jr.from_items([1]).count(); {statement}"
    )
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True) == f"{is_skipped}\n"


def test_thousands_of_tiny_files_are_small_only_if_they_are_local() -> None:
    job = jr.Job(map=str.split)
    local = schemaless_bytes(job, [InputFile("/lake/a.json", 100, -1)] * 2_000)
    remote = schemaless_bytes(job, [InputFile("s3://lake/a.json", 100, -1)] * 2_000)
    assert local < SMALL_BYTES_MAX < remote


def test_only_temporary_outputs_are_not_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = list[int]()
    monkeypatch.setattr(os, "fsync", synced.append)
    assert numbers().materialize().count() == 3
    assert not synced

    (tmp_path / "temporary").touch()
    numbers().materialize(inline=True, output=tmp_path / "out")
    assert synced
