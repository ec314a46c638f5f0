"""The waits of `LocalCluster`, and its use as `cluster=`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.testing import LocalCluster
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
    with pytest.raises(TimeoutError):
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


def test_leader_waits_through_an_election(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before = cluster.status()
    killed = cluster.kill_leader()

    # A real election gives these answers only rarely.
    answers = [replace(before, leader=None), replace(before, leader=killed)]
    monkeypatch.setattr(cluster, "status", lambda: answers.pop() if answers else cluster.client.cluster())
    assert cluster.leader().id != killed
