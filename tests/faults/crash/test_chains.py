"""A tiny job is assigned whole to one worker, and that worker is killed in the middle of it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.bad_jobs import Gate, held
from tests.support.crash_cluster import check_output, cluster_for, make_text


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("chains"), masters=1, workers=3, slots=1) as running:
        yield running


@pytest.mark.parametrize("stage", ["map", "reduce"])
def test_a_tiny_job_is_complete_although_its_worker_dies(cluster: LocalCluster, tmp_path: Path, stage: str) -> None:
    """The masters may not have heard of any result yet, and have nobody else for the tasks that were to follow."""
    text, gate = make_text(tmp_path / "in", files=1, lines=20, slow=1), Gate(tmp_path / "gate", stage)
    handle = cluster.client.submit(held, input=text.directory, output=tmp_path / "out", reducers=2, params=gate.params)
    wait_until(lambda: gate.pids(stage), what=f"a {stage} at the gate")
    (worker,) = {one.id for one in cluster.status().workers if any(handle.id in running for running in one.running)}
    cluster.kill_worker(worker)
    gate.open(stage)
    check_output(cluster, handle.ended(120, tidy=True), text)
    assert not any(one.attempts["failed"] for one in handle.status().stages)
