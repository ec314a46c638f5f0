"""Which ended jobs the masters forget, and when."""

from jobrunner.ids import JobId
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.state.snapshot import SnapshotEncoder, encode_state
from tests.support.fake_cluster import JOB, FakeCluster


def finish_jobs(cluster: FakeCluster, count: int) -> list[JobId]:
    ids = [JobId(f"{JOB}-{number}") for number in range(count)]
    for id in ids:
        cluster.submit(maps=1, reduces=0, job=id, output=f"/{id}")
        cluster.run()
    return ids


def test_no_more_ended_jobs_are_remembered_than_asked_for() -> None:
    """The masters would grow for ever."""
    cluster = FakeCluster()
    cluster.register(1)
    ids = finish_jobs(cluster, 5)
    assert list(cluster.state.jobs) == ids[2:], "the limit is 3"


def test_a_job_is_remembered_until_its_workers_know_that_it_is_over() -> None:
    """A worker that was cut off for a while would keep the job's map output on its disk until it is started again."""
    cluster = FakeCluster()
    cluster.register(1)
    finish_jobs(cluster, 3)
    cluster.new_leader()
    cluster.leader = Controller(cluster.leader.epoch, cluster.now, LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=1))
    cluster.forgotten.clear()
    cluster.tick(beats=False)
    assert len(cluster.state.jobs) == 3, "this leader has told nobody yet"
    cluster.tick()
    assert len(cluster.forgotten) == 3
    assert len(cluster.state.jobs) == 3, "said, and not yet known to have arrived"
    cluster.tick()
    assert len(cluster.state.jobs) == 1


def test_a_forgotten_job_that_ran_again_is_in_snapshots_as_it_is_now() -> None:
    """A master that began with the snapshot would show the first run, and be stopped for differing from the others."""
    cluster = FakeCluster()
    cluster.register(1)
    first = finish_jobs(cluster, 1)[0]
    encoder = SnapshotEncoder()
    encoder.encode(cluster.state)
    finish_jobs(cluster, 5)
    assert first not in cluster.state.jobs
    cluster.submit(maps=2, reduces=0, job=first, output="/other")
    cluster.run()
    assert cluster.state.jobs[first].cleaned_up
    assert encoder.encode(cluster.state) == encode_state(cluster.state)
