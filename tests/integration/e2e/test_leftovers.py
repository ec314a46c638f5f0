"""Jobs on a running cluster delete what earlier ones have left at their output."""

from pathlib import Path

import jobrunner as jr
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.commits.commit_fixtures import beside, make_commit, set_up


def test_submitted_job_deletes_the_directories_of_a_stale_setup(tmp_path: Path) -> None:
    output = tmp_path / "out"
    commit = make_commit(output)
    set_up(commit)
    commit.delete_sentinel()  # As if the cleanup had run before the setup's first mkdir.
    assert beside(output)
    with LocalCluster(masters=1, workers=1, slots=1, settings=LONG_LEASES) as cluster:
        handle = cluster.client.submit(jr.Job(map=lambda item: [(item, 1)]), items=["a"], output=output)
        assert handle.ended(120, cleanup=True).state == "committed"
    assert beside(output) == []
