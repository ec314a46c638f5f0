"""Wait reasons for every state in which a job can be blocked."""

import pytest

from jobrunner.master.scheduling.fair_share import QueueRule, SharingRules
from jobrunner.master.state.commands import DrainWorkers, EndAttempts, EndSession, Kill
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.tasks import COMMIT_KINDS
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.wait_reasons import NO_QUORUM, WaitReason, wait_reason, without_quorum
from jobrunner.protocol.status import JobAhead
from jobrunner.protocol.values import Capacity, EndCause, ResourceRequest
from jobrunner.protocol.worker import AttemptFailure, CommitOutcome, CommitTaskResult
from jobrunner.support.ids import JobId, SessionId, job_id_from_number
from jobrunner.support.system.clock import rfc3339
from tests.support.masters.fake_cluster import JOB, FakeCluster, cluster, start_job  # noqa: F401
from tests.support.masters.shared_cluster import SharedCluster

OTHER = job_id_from_number(8)


def reason(cluster: FakeCluster, job: JobId = JOB) -> WaitReason:  # noqa: F811
    found = wait_reason(cluster.state, cluster.state.jobs[job])
    assert found is not None
    return found


def tick_twice(cluster: FakeCluster) -> None:  # noqa: F811
    """Assign the due tasks and instruct the workers."""
    cluster.tick()
    cluster.tick()


def fail_commit_task(cluster: FakeCluster, message: str) -> None:  # noqa: F811
    tick_twice(cluster)
    (session, start), *_ = [one for kind in COMMIT_KINDS for one in cluster.running(kind)]
    cluster.propose(EndAttempts(session, [AttemptFailure(start.attempt, start.token, EndCause.STORAGE, message)]))
    cluster.held[session].pop(start.token, None)


def test_reason_reports_missing_workers(cluster: FakeCluster) -> None:  # noqa: F811
    """The job would otherwise just look slow."""
    cluster.submit()
    assert reason(cluster) == WaitReason("the first worker to start", 1000)
    session = cluster.register(0)
    cluster.propose(DrainWorkers([session], True, ""))
    assert reason(cluster) == WaitReason("a worker: all are draining", 1000)
    cluster.propose(EndSession(session, "gone"))
    assert reason(cluster) == WaitReason("a worker: none is live", 1000)


def test_reason_reports_setup_failure(cluster: FakeCluster) -> None:  # noqa: F811
    """Nothing runs during the backoff between retries, which can last several seconds."""
    cluster.submit()
    cluster.register(0)
    assert reason(cluster).text.startswith("setup")
    fail_commit_task(cluster, "no space\nleft")
    assert reason(cluster).text.endswith(": no space left")


def test_reason_names_job_that_holds_slots(cluster: FakeCluster) -> None:  # noqa: F811
    """The user can then contact that job's owner or raise a priority."""
    start_job(cluster, workers=1, maps=4, reduces=1)
    cluster.submit(job=OTHER, output="/other")
    tick_twice(cluster)
    cluster.finish_all("setup")
    tick_twice(cluster)
    assert cluster.state.jobs[OTHER].phase == JobPhase.RUNNING
    assert reason(cluster, OTHER) == WaitReason("a slot", 1000, "wc uses 2 of 2", (JobAhead(JOB, "wc", 2),))
    assert reason(cluster).text == "map: 0 of 4 done, 2 running, 2 waiting for a slot; reduce: waiting for map"
    status = job_status(cluster.state, cluster.state.jobs[OTHER])
    assert (status.waiting_for, status.waiting_behind) == ("a slot", "wc uses 2 of 2")
    assert status.waiting_since == rfc3339(1000)


@pytest.mark.parametrize("event", ["publish", "retract"])
def test_reason_reports_publication_failure(cluster: FakeCluster, event: str) -> None:  # noqa: F811
    """The output is complete but does not appear."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    for stage in ("map", "reduce"):
        tick_twice(cluster)
        cluster.finish_all(stage)
    tick_twice(cluster)
    assert reason(cluster).text.startswith("publication")
    if event == "retract":
        tick_twice(cluster)
        (session, start), *_ = cluster.running("publish")
        done = CommitTaskResult(start.attempt, start.token, CommitOutcome.REFUSED, "foreign files")
        cluster.propose(EndAttempts(session, [done]))
        cluster.held[session].pop(start.token, None)
        assert "was published" in reason(cluster).text
    fail_commit_task(cluster, "denied")
    assert reason(cluster).text.endswith(": denied")


def test_reason_reports_lost_map_output(cluster: FakeCluster) -> None:  # noqa: F811
    """Maps that had finished are running again."""
    sessions = start_job(cluster, workers=2, maps=2, reduces=1)
    cluster.finish_all("map")
    cluster.tick()
    cluster.propose(EndSession(SessionId(sessions[0]), "gone"))
    assert reason(cluster).text == "a slot"
    tick_twice(cluster)
    assert "waiting for 1 of the outputs of map to be recomputed" in reason(cluster).text


def test_reason_reports_missing_quorum(cluster: FakeCluster) -> None:  # noqa: F811
    """With --stale any master responds, and its state may be out of date."""
    cluster.submit()
    status = job_status(cluster.state, cluster.state.jobs[JOB])
    assert without_quorum(status).waiting_for == NO_QUORUM
    cluster.propose(Kill(JOB, ""))
    assert wait_reason(cluster.state, cluster.state.jobs[JOB]) is None
    ended = job_status(cluster.state, cluster.state.jobs[JOB])
    assert without_quorum(ended) == ended


def test_reason_for_full_queue_names_jobs_in_that_queue() -> None:
    """Regression test: the largest job of another queue was blamed, although slots were free."""
    shared = SharedCluster(SharingRules({"web": QueueRule(0.1, share_max=0.25)}))
    shared.register(0, slots=4)
    shared.add(1, 2)
    first, second = (shared.add(number, 2, queue="web") for number in (2, 3))
    shared.settle()
    assert reason(shared, second) == WaitReason(
        "a slot of queue web", 1000, "x uses 1 of 4", (JobAhead(first, "x", 1),)
    )


def test_reason_reports_waiting_for_gpu() -> None:
    """Regression test: the tasks were reported as waiting for a slot, although slots were free."""
    shared = SharedCluster()
    shared.register(0, slots=4, capacity=Capacity(gpus=1))
    job = shared.add(1, 3, resources=ResourceRequest(milli_gpus=1000))
    shared.settle()
    assert "1 gpu" in reason(shared, job).text
