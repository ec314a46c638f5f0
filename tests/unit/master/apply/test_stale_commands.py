"""Late and repeated commands must not crash a master or change what a job has recorded."""

from jobrunner.master.service.server import trigger_failpoints
from jobrunner.master.state.commands import EndAttempts, Offer
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOffer,
    CommitOutcome,
    CommitTaskResult,
    Verdict,
)
from jobrunner.support.ids import AttemptId, Token
from tests.support.masters.fake_cluster import JOB, MAP, FakeCluster, cluster, start_job  # noqa: F401 - a fixture


def test_report_for_dropped_job_does_not_crash_leader(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker would resend the report and crash each new leader in turn."""
    item = AttemptFailure(AttemptId(JOB, MAP, 0, 0), Token(5), EndCause.EXITED, "")
    command = EndAttempts(cluster.register(0), [item])
    verdicts = cluster.propose(command)
    trigger_failpoints(command, verdicts, cluster.state)
    assert verdicts == [Verdict.GONE]
    assert not cluster.state.jobs


def test_late_publisher_report_is_ignored(cluster: FakeCluster) -> None:  # noqa: F811
    """A committed job must not show an error from a publication that another worker completed."""
    start_job(cluster, failures_max=1)
    for stage in ("map", "reduce"):
        cluster.run_stage(stage)
    cluster.tick()
    session, late = cluster.running("publish")[0]
    cluster.fail(session, late, EndCause.STORAGE)
    cluster.tick()
    cluster.tick()
    session, retract = cluster.running("retract")[0]
    cluster.held[session].pop(retract.token)
    cluster.report(session, CommitTaskResult(retract.attempt, retract.token, CommitOutcome.PUBLISHED))
    cluster.end()
    job = cluster.state.jobs[JOB]
    assert job.cleaned_up and job.state == JobState.COMMITTED and job.error is None
    version = job.version
    refused = CommitTaskResult(late.attempt, late.token, CommitOutcome.REFUSED, "a foreign output")
    assert cluster.report(session, refused) is Verdict.GONE
    assert job.error is None and job.version == version


def test_offered_block_adds_map_counters_once(cluster: FakeCluster) -> None:  # noqa: F811
    """A map that finished but was never reported must still contribute to the job's counters."""
    sessions = start_job(cluster, maps=2, reduces=1)
    _, start = next(found for found in cluster.running("map") if found[0] == sessions[0])
    again = cluster.register(0, process="p2")
    block = BlockOffer(start.attempt, start.token, 10, 1, 1, {"m": 3})
    assert cluster.propose(Offer(again, [block])) == [True]
    assert cluster.propose(Offer(again, [block])) == [True]
    assert cluster.state.jobs[JOB].tally.counters == {"m": 3}
    third = cluster.register(0, process="p3")
    assert cluster.propose(Offer(third, [block])) == [True]
    assert cluster.state.jobs[JOB].tally.counters == {"m": 3}
