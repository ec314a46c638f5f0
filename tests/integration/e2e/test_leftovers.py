"""Jobs on a running cluster delete what earlier ones have left at their output. A test cluster leaves nothing."""

from pathlib import Path

import psutil
import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.commits.commit_fixtures import beside, make_commit, set_up


def test_submitted_job_deletes_the_directories_of_a_stale_setup(tmp_path: Path) -> None:
    output = tmp_path / "out"
    commit = make_commit(output)
    set_up(commit)
    # As if the cleanup had run before the setup's first mkdir.
    commit.delete_sentinel()
    assert beside(output)
    with LocalCluster(masters=1, workers=1, slots=1, settings=LONG_LEASES) as cluster:
        handle = cluster.client.submit(jr.Job(map=lambda item: [(item, 1)]), items=["a"], output=output)
        assert handle.ended(120, cleanup=True).state == "committed"
    assert beside(output) == []


def test_local_cluster_that_fails_to_start_stops_its_daemons() -> None:
    processes = []

    class InterruptedCluster(LocalCluster):
        def up(self) -> None:
            super().up()
            processes.extend(psutil.Process(daemon.pid) for daemon in (*self.masters, *self.workers))
            raise TimeoutError

    cluster = InterruptedCluster(masters=1, workers=1, slots=1)
    with pytest.raises(TimeoutError), cluster:
        pass
    gone, alive = psutil.wait_procs(processes, timeout=60)
    assert (len(gone), alive) == (2, [])
    assert not cluster.directory.exists()
