"""A job's event history and its views."""

import pytest

from jobrunner.cli.output.formatting import attempt_history, history_text
from jobrunner.master.state.commands import EndSession, Kill
from jobrunner.master.state.jobs import JobEventLog
from jobrunner.master.views.history import cluster_events, job_history
from jobrunner.protocol.client import GetClusterEvents, GetHistory, HistoryEvent
from jobrunner.protocol.status import JobHistory
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import AttemptId, TaskId
from tests.support.masters.fake_cluster import JOB, MAP, REDUCE, FakeCluster, finish_maps, start_job


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


def event_names(result: JobHistory) -> list[str]:
    return [event.what for event in result.events]


def test_history_lists_every_transition_with_cause(cluster: FakeCluster) -> None:
    """Users should not need the logs of every master and worker to learn why a job was slow."""
    sessions = start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    cluster.propose(EndSession(sessions[0], "silent for 5.0 s"))
    cluster.run()
    result = job_history(cluster.state, GetHistory(JOB))
    lost = next(event for event in result.events if event.what == "worker lost")
    assert "silent for 5.0 s" in lost.cause and lost.worker == "worker 0 (w0)"
    assert event_names(result)[0] == "submitted" and event_names(result)[-1] == "cleaned up"
    assert {"running", "committing", "committed", "output lost"} <= set(event_names(result))
    assert result.now == "committed" and result.dropped == 0
    assert [event.number for event in result.events] == list(range(1, len(result.events) + 1))


def test_task_history_omits_other_tasks(cluster: FakeCluster) -> None:
    start_job(cluster, maps=2, reduces=1)
    task = TaskId(JOB, MAP, 1)
    events = job_history(cluster.state, GetHistory(JOB, task)).events
    assert {event.task for event in events} == {None, "map/1"}
    assert any(event.what == "submitted" for event in events)


def test_task_history_includes_current_wait_reason(cluster: FakeCluster) -> None:
    """Without a reason, a waiting task looks like a fault."""
    start_job(cluster, maps=2, reduces=1)
    now = job_history(cluster.state, GetHistory(JOB, TaskId(JOB, REDUCE, 0))).now
    assert now == "waiting for all of map: 0 of 2 are done"
    assert "assigned to worker" in job_history(cluster.state, GetHistory(JOB, TaskId(JOB, MAP, 0))).now
    with pytest.raises(RequestRefused, match="no task"):
        job_history(cluster.state, GetHistory(JOB, TaskId(JOB, MAP, 9)))
    cluster.run()
    assert job_history(cluster.state, GetHistory(JOB, TaskId(JOB, REDUCE, 0))).now == "done"


def test_failures_are_retained_in_history_of_large_job() -> None:
    """Failures are the most useful events, but ordinary events vastly outnumber them."""
    event_log = JobEventLog()
    for number in range(100):
        event_log.add(HistoryEvent(event_log.count + 1, number, "assigned", MAP, number), kept_max=10)
        if number % 25 == 0:
            event_log.add(HistoryEvent(event_log.count + 1, number, "exception", MAP, number, cause="boo"), kept_max=10)
    assert [event.partition for event in event_log.notable] == [0, 25, 50, 75]
    assert [event.partition for event in event_log.ordinary] == [0, 1, 2, 3, 4, 95, 96, 97, 98, 99]
    assert event_log.dropped == 90 and len(event_log.events()) == 14


def test_history_is_paginated(cluster: FakeCluster) -> None:
    """A thousand events do not fit in one frame."""
    start_job(cluster, maps=4, reduces=1)
    whole = job_history(cluster.state, GetHistory(JOB))
    first = job_history(cluster.state, GetHistory(JOB), bytes_max=1)
    assert len(first.events) == 1 and first.next == first.events[0].number
    rest = job_history(cluster.state, GetHistory(JOB, after=first.events[-1].number))
    assert [*first.events, *rest.events] == whole.events


def test_attempt_history_shows_its_own_outcome(cluster: FakeCluster) -> None:
    """The task may have finished even though this attempt failed."""
    sessions = start_job(cluster, maps=2, reduces=1)
    running = cluster.state.jobs[JOB].stages[MAP].running[0]
    failed = AttemptFailure(running.attempt, running.token, EndCause.EXCEPTION, "ValueError: boo")
    cluster.state.jobs[JOB].add_attempt_event(failed.attempt, 5, failed.cause, cause=failed.message)
    result = attempt_history(job_history(cluster.state, GetHistory(JOB, running.attempt.task)), running.attempt)
    assert result.now == "ended: exception" and sessions
    text = history_text(result)
    assert "map/0/0 exception" in text and "ValueError: boo" in text
    assert result.of == str(running.attempt)
    unknown = AttemptId(JOB, MAP, 0, 7)
    assert (
        "this attempt is unknown"
        in attempt_history(job_history(cluster.state, GetHistory(JOB, unknown.task)), unknown).now
    )


def test_task_history_says_why_an_open_task_does_not_run(cluster: FakeCluster) -> None:
    request = GetHistory(JOB, TaskId(JOB, MAP, 0))
    cluster.submit()
    assert job_history(cluster.state, request).now == "not schedulable: the job is queued"
    (session,) = start_job(cluster, workers=1)
    cluster.propose(EndSession(session, "gone"))
    assert job_history(cluster.state, request).now == "waiting for a worker: none is live"
    cluster.propose(Kill(JOB, ""))
    assert job_history(cluster.state, request).now == "never finished: the job is killed"


def test_cluster_events_are_paginated(cluster: FakeCluster) -> None:
    cluster.register(0)
    cluster.register(1)
    first = cluster_events(cluster.state, GetClusterEvents(), bytes_max=1)
    assert first.next is not None
    second = cluster_events(cluster.state, GetClusterEvents(first.next), bytes_max=1)
    assert [event.who for event in first.events + second.events] == ["worker 0 (w0)", "worker 1 (w1)"]
    assert second.next is None
