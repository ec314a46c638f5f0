"""A tiny job is chained on one worker, which is killed partway through."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.testing.local import LocalCluster, wait_until
from tests.support.bad_jobs import Gate, held
from tests.support.crash_cluster import check_output, cluster_for, make_text
from tests.support.crash_faults import worker_of


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_for(tmp_path_factory.mktemp("chains"), masters=1, workers=3, slots=1) as running:
        yield running


@pytest.mark.parametrize("stage", ["map", "reduce"])
def test_tiny_job_completes_after_its_worker_dies(cluster: LocalCluster, tmp_path: Path, stage: str) -> None:
    """The masters may not have received any result yet, and the whole chain was assigned to that worker."""
    text, gate = make_text(tmp_path / "in", files=1, lines=20, slow=1), Gate(tmp_path / "gate", stage)
    handle = cluster.client.submit(held, input=text.directory, output=tmp_path / "out", reducers=2, params=gate.params)
    wait_until(lambda: gate.pids(stage), what=f"a {stage} at the gate")
    # The status cannot tell: the rest of the chain soon moves to other workers, because its predecessor is slow.
    cluster.kill_worker(worker_of(cluster, gate.pids(stage)[0]))
    gate.open(stage)
    check_output(cluster, handle.ended(120, cleanup=True), text)
    assert not any(one.attempts["failed"] for one in handle.status().stages)
