"""The waits and faults of `LocalCluster`, and its use as `cluster=`."""

import asyncio
import gc
import math
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.protocol.client import WaitJob
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.support.errors import OutcomeUnknown
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.support.clusters.crash_cluster import SETTINGS, make_text
from tests.support.jobs.crash_jobs import slow_reduce


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(masters=3, workers=1, settings=SETTINGS) as cluster:
        yield cluster


def test_wait_for_tasks_returns_only_in_the_middle_of_a_job(cluster: LocalCluster, tmp_path: Path) -> None:
    text, gate = make_text(tmp_path / "in", files=3, lines=6), tmp_path / "gate"
    options = {"input": text.directory, "output": tmp_path / "out", "params": {"reduce_gate": gate}}
    handle = cluster.client.submit(slow_reduce, reducers=1, **options)

    cluster.wait_for_tasks(handle, 3)
    assert [stage.done for stage in handle.status().stages] == [3, 0]
    cluster.wait_for_tasks(handle, 3, timeout=math.inf)
    with pytest.raises(TimeoutError, match="0 of 1 tasks of the stage reduce"):
        cluster.wait_for_tasks(handle, 1, stage="reduce", timeout=0.1)
    with pytest.raises(jr.SpecError, match="its stages are map, reduce"):
        cluster.wait_for_tasks(handle, 1, stage="sort")

    gate.touch()
    handle.wait()
    with pytest.raises(AssertionError, match="has already ended"):
        cluster.wait_for_tasks(handle, 1)


def test_datasets_run_on_it(cluster: LocalCluster, tmp_path: Path) -> None:
    result = jr.from_items([{"n": 1}]).write_json(tmp_path / "out", cluster=cluster)
    assert cluster.client.job(result.id).status().state == "committed"
    with jr.configure(cluster=cluster):
        assert jr.read_json(tmp_path / "out").materialize().collect() == [{"n": 1}]


def test_unfinished_run_keeps_its_materialized_input(cluster: LocalCluster, tmp_path: Path) -> None:
    gate = tmp_path / "gate"

    def wait(row: dict[str, int]) -> bool:
        while not gate.exists():
            time.sleep(0.01)
        return True

    stored = jr.from_items([{"n": 1}]).materialize()
    handle = cluster.client.submit(stored.filter(wait).to_job("jsonl"), output=tmp_path / "out")
    del stored
    gc.collect()
    (source,) = handle.status().sources
    assert Path(source).exists()

    gate.touch()
    assert list(handle.wait().results()) == ['{"n": 1}']
    assert not Path(source).exists()


def test_waits_outlast_an_abandoned_long_poll(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An election restarts a long poll, whose deadline then passes although the new leader is healthy."""
    call = MasterClient.call

    async def abandon_polls(client: MasterClient, message: msgspec.Struct, **limits: float) -> msgspec.Struct:
        if isinstance(message, WaitJob) and message.timeout_ms:
            await asyncio.sleep(0.05)
            raise OutcomeUnknown("the deadline has passed")
        return await call(client, message, **limits)

    monkeypatch.setattr(MasterClient, "call", abandon_polls)
    job = jr.from_items([{"n": 1}]).to_job("jsonl")
    assert cluster.client.submit(job, output=tmp_path / "a").wait().status.state == "committed"
    *_, last = cluster.client.submit(job, output=tmp_path / "b").watch()
    assert last.state == "committed"


def test_leader_waits_through_an_election(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before = cluster.status()
    killed = cluster.kill_leader()

    # A real election gives these answers only rarely.
    answers = [replace(before, leader=None), replace(before, leader=killed)]
    monkeypatch.setattr(cluster, "status", lambda: answers.pop() if answers else cluster.client.cluster())
    assert cluster.leader().id != killed


def test_faults_until_nothing_is_left(tmp_path: Path) -> None:
    with LocalCluster(masters=1, workers=2, slots=1, settings=SETTINGS) as cluster:
        first, second = cluster.workers
        process = psutil.Process(first.pid)
        cluster.pause(first)
        wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
        cluster.resume(first)
        wait_until(lambda: process.status() != psutil.STATUS_STOPPED)

        assert [cluster.kill_worker(first), cluster.kill_worker()] == [first.pid, second.pid]
        assert cluster.pause(first) == []
        with pytest.raises(AssertionError, match="no worker is alive"):
            cluster.kill_worker()

        rows = jr.from_items([{"n": 1}])
        with pytest.raises(jr.SpecError, match="to_job"):
            cluster.client.submit(rows, output=tmp_path / "out")

    cluster.close()
    with pytest.raises(jr.SpecError, match="not running"):
        rows.collect(cluster=cluster)
