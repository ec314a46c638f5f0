"""The change feed for event subscribers."""

import pytest

from jobrunner.master.views.changes import ChangeLog
from tests.support.masters.fake_cluster import JOB, FakeCluster, finish_maps, start_job


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


def test_subscriber_receives_each_change_once(cluster: FakeCluster) -> None:
    """Duplicates would make the web UI reload constantly, and omissions would leave it stale."""
    log = ChangeLog()
    assert log.since(cluster.state, 10, after=-1).reset
    start_job(cluster, maps=2, reduces=1)
    found = log.since(cluster.state, 20, after=10)
    assert [job.id for job in found.jobs] == [JOB] and found.cluster and not found.reset
    assert log.since(cluster.state, 20, after=20).jobs == ()
    finish_maps(cluster)
    (job,) = log.since(cluster.state, 30, after=20).jobs
    assert (job.stages[0].name, job.stages[0].done) == ("map", 2)


def test_subscriber_from_another_master_resumes_or_must_reload(cluster: FakeCluster) -> None:
    """Log indexes are the same on all masters, but this one may not have tracked changes that far back."""
    log = ChangeLog()
    start_job(cluster)
    log.since(cluster.state, 20, after=-1)
    assert log.since(cluster.state, 30, after=15).reset
    finish_maps(cluster)
    assert [job.id for job in log.since(cluster.state, 40, after=25).jobs] == [JOB]
