"""Retention of ended jobs."""

from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.state.snapshot import SnapshotEncoder, encode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure
from jobrunner.support.ids import JobId
from tests.support.masters.fake_cluster import JOB, FakeCluster, start_job


def finish_jobs(cluster: FakeCluster, count: int) -> list[JobId]:
    ids = [JobId(f"{JOB}-{number}") for number in range(count)]
    for id in ids:
        cluster.submit(maps=1, reduces=0, job=id, output=f"/{id}")
        cluster.run()
    return ids


def test_ended_jobs_are_limited_to_retention_count() -> None:
    """The state would otherwise grow without bound."""
    cluster = FakeCluster()
    cluster.register(1)
    ids = finish_jobs(cluster, 5)
    assert list(cluster.state.jobs) == ids[2:], "the limit is 3"


def test_job_is_retained_until_workers_acknowledge_its_end() -> None:
    """A briefly partitioned worker would otherwise keep the job's map output until it restarts."""
    cluster = FakeCluster()
    cluster.register(1)
    finish_jobs(cluster, 3)
    cluster.new_leader()
    cluster.leader = Controller(cluster.leader.epoch, cluster.now, LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=1))
    cluster.forgotten.clear()
    cluster.tick(beats=False)
    assert len(cluster.state.jobs) == 3, "the new leader has not notified any worker yet"
    cluster.tick()
    assert len(cluster.forgotten) == 3
    assert len(cluster.state.jobs) == 3, "the notification is sent but not yet acknowledged"
    cluster.tick()
    assert len(cluster.state.jobs) == 1


def test_snapshot_reflects_resubmitted_job_after_first_run_was_dropped() -> None:
    """A master restored from a stale encoding would show the first run and fail the corruption check."""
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


def test_ended_job_keeps_texts_of_first_and_last_failures_only() -> None:
    cluster = FakeCluster()
    start_job(cluster, maps=20, reduces=0)
    for _ in range(60):
        for session, start in cluster.running("map"):
            if start.attempt.attempt == 0:
                text = f"error of task {start.attempt.partition}." * 100
                del cluster.held[session][start.token]
                failure = AttemptFailure(
                    start.attempt, start.token, EndCause.EXCEPTION, text, traceback=text, tail=text
                )
                cluster.report(session, failure)
            else:
                cluster.finish(session, start)
        cluster.tick()
    job = cluster.state.jobs[JOB]
    order = [info.attempt.partition for info in job.unsuccessful if info.state == EndCause.EXCEPTION]
    assert encode_state(cluster.state).count(b"error of task") > 20 * 300

    cluster.end()

    snapshot = encode_state(cluster.state)
    assert job.cleaned_up
    assert [task for task in order if f"error of task {task}.".encode() in snapshot] == order[:3] + order[-3:]
    assert job_status(cluster.state, job).stages[0].attempts["failed"] == len(order) == 20
