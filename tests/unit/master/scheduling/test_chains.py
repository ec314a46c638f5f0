"""Chains, in which all tasks of a tiny job are assigned to one worker at once."""

import pytest

from jobrunner.ids import JobId, SessionId, StageName
from jobrunner.master.state.commands import (
    CommitJob,
    EndAttempts,
    EndSession,
    Placement,
    Speculate,
)
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import TaskState
from jobrunner.master.views.jobs import job_status, worker_page
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import EndCause, OutputFile
from jobrunner.protocol.worker import (
    CommitTaskDone,
    Failed,
    HeldAttempt,
    MapDone,
    OutputDone,
    Reclaim,
    Start,
    WorkerHeartbeat,
)
from tests.support.fake_cluster import JOB, MAP, REDUCE, FakeCluster, cluster  # noqa: F401 - a fixture
from tests.support.master_invariants import check_state


def begin(cluster: FakeCluster, slots: int = 1, reduces: int = 2) -> tuple[SessionId, list[Start]]:  # noqa: F811
    """Submit a job with one map. Return its worker and the Starts that the worker received, in token order."""
    session = cluster.register(1, slots=slots)
    cluster.tick()
    cluster.submit(maps=1, reduces=reduces)
    cluster.tick()
    cluster.tick()
    return session, sorted(cluster.held[session].values(), key=lambda start: start.token)


def test_tiny_job_is_chained_on_one_worker_in_dependency_order(
    cluster: FakeCluster,  # noqa: F811
) -> None:
    """Each stage would otherwise cost a round of log replication."""
    _, starts = begin(cluster)
    set_up, map, *reduces = starts
    assert [start.attempt.stage for start in starts] == ["setup", "map", "reduce", "reduce"]
    assert (set_up.after, map.after) == (0, set_up.token)
    assert [start.after for start in reduces] == [map.token, map.token]


@pytest.mark.parametrize(
    ("slots", "reduces", "is_whole"), [(1, 4, True), (2, 5, False), (8, 8, True), (16, 16, True), (32, 17, False)]
)
def test_job_with_one_reduce_per_slot_counts_as_tiny(
    cluster: FakeCluster,  # noqa: F811
    slots: int,
    reduces: int,
    is_whole: bool,
) -> None:
    """That is the default number of reduces."""
    session, (set_up, *followers) = begin(cluster, slots, reduces)
    assert len(followers) == (1 + reduces if is_whole else 0)
    cluster.report(session, Failed(set_up.attempt, set_up.token, EndCause.STORAGE, "disk full"))
    assert not cluster.state.attempts[session]


def test_single_report_completes_chain_and_triggers_publication(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker batches the results of the chain."""
    session, (set_up, map, *reduces) = begin(cluster)
    items: list[CommitTaskDone | MapDone | OutputDone] = [
        CommitTaskDone(set_up.attempt, set_up.token, "done"),
        MapDone(map.attempt, map.token, 7, 1, 1, {}),
    ]
    for start in reduces:
        files = [OutputFile("main", f"part-{start.attempt.partition}", 1, 1, "crc32:0")]
        items.append(OutputDone(start.attempt, start.token, files, 7, {}))
    cluster.held[session].clear()
    report = EndAttempts(session, list(items))
    then = cluster.leader.follow_ups(cluster.state, report, cluster.now)
    assert isinstance(then[0].command, CommitJob)
    cluster.propose(report)
    for proposal in then:
        cluster.propose(proposal.command)
        cluster.leader.settled(proposal.key)
    cluster.tick()
    assert cluster.job == "committing" and len(cluster.running("publish")) == 1


def test_attempts_chained_to_failed_one_are_revoked_without_charge(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker drops them, so their tasks must be reopened."""
    session, (set_up, *_) = begin(cluster)
    cluster.report(session, Failed(set_up.attempt, set_up.token, EndCause.STORAGE, "disk full"))
    job = cluster.state.jobs[JOB]
    assert not cluster.state.attempts[session]
    assert {stage.state_of(0) for stage in job.stages.values()} == {TaskState.OPEN}
    assert not any(stage.faults for stage in job.stages.values())
    cluster.held[session].clear()
    cluster.run()
    assert cluster.job == "committed"


def test_chain_ends_when_worker_is_lost(cluster: FakeCluster) -> None:  # noqa: F811
    """Each attempt is dropped exactly once, not again along with its predecessor."""
    session, _ = begin(cluster)
    cluster.propose(EndSession(session, "gone"))
    check_state(cluster.state)
    ends = [stage.ends for stage in cluster.state.jobs[JOB].stages.values()]
    assert ends == [{EndCause.LOST_WORKER: 1}, {EndCause.LOST_WORKER: 2}]
    cluster.register(2)
    cluster.run()
    assert cluster.job == "committed"


def test_chained_attempts_take_no_slot_until_runnable(cluster: FakeCluster) -> None:  # noqa: F811
    """A worker with three slots must not appear full while it runs one map."""
    session, (set_up, map, *_) = begin(cluster, slots=3)
    assigned = cluster.state.assigned
    assert assigned.tasks[session] == 0
    cluster.finish(session, set_up)
    assert assigned.tasks[session] == 1
    assert [stage.running for stage in job_status(cluster.state, cluster.state.jobs[JOB]).stages] == [1, 0]
    assert worker_page(cluster.state, set())[0][0].running == 1
    cluster.finish(session, map)
    assert assigned.tasks[session] == 2
    assert decode_state(encode_state(cluster.state)).assigned.tasks == assigned.tasks


def beat(cluster: FakeCluster, session: SessionId, held: list[HeldAttempt]) -> None:  # noqa: F811
    heartbeat = WorkerHeartbeat(session, cluster.leader.epoch, cluster.sequence[session], held)
    cluster.leader.on_heartbeat(heartbeat, cluster.now)


def assert_only_first_attempts_are_visible(cluster: FakeCluster, stage: StageName) -> None:  # noqa: F811
    check_state(cluster.state)
    job = cluster.state.jobs[JOB]
    (status,) = (one for one in job_status(cluster.state, job).stages if one.name == stage)
    assert status.attempts["started"] == status.tasks and {"preempted", "unstarted"}.isdisjoint(status.attempts)
    assert not [one for one in job.unsuccessful if one.attempt.stage == stage]
    events = [(one.attempt, one.what) for one in job.history.events() if one.stage == stage]
    assert sorted(events) == [(0, "assigned")] * status.tasks + [(0, "done")] * status.tasks
    assert decode_state(encode_state(cluster.state)).jobs[JOB].history.dropped == 0


@pytest.mark.parametrize("has_started", [False, True])
def test_chain_is_reclaimed_behind_long_attempt(cluster: FakeCluster, has_started: bool) -> None:  # noqa: F811
    """After an hour-long map, the reduces should use the free slots of all workers, unless they have just started."""
    session, (set_up, map, *reduces) = begin(cluster)
    cluster.finish(session, set_up)
    slow = HeldAttempt(map.token, True, run_ms=5_000)
    beat(cluster, session, [slow, *(HeldAttempt(start.token, False) for start in reduces)])
    proposals, (instruct,) = cluster.leader.tick(cluster.state, cluster.now)
    assert not proposals and instruct.wants_heartbeat
    assert instruct.items == [Reclaim(start.token) for start in reduces]
    cluster.sequence[session] = instruct.sequence
    for start in reduces:
        if not has_started:
            del cluster.held[session][start.token]
    cluster.tick()
    assert len(cluster.state.attempts[session]) == (3 if has_started else 1)
    cluster.run()
    assert_only_first_attempts_are_visible(cluster, StageName("reduce"))


def test_attempts_chained_after_failure_use_up_no_number(cluster: FakeCluster) -> None:  # noqa: F811
    session, (set_up, *_) = begin(cluster)
    cluster.held[session].clear()
    cluster.report(session, Failed(set_up.attempt, set_up.token, EndCause.STORAGE, "disk full"))
    cluster.run()
    for stage in ("map", "reduce"):
        assert_only_first_attempts_are_visible(cluster, StageName(stage))


def test_chain_is_kept_behind_long_setup(cluster: FakeCluster) -> None:  # noqa: F811
    """On slow storage, every tiny job would otherwise lose its chain."""
    session, (set_up, *others) = begin(cluster)
    held = [HeldAttempt(set_up.token, True, run_ms=5_000), *(HeldAttempt(start.token, False) for start in others)]
    beat(cluster, session, held)
    assert cluster.leader.tick(cluster.state, cluster.now) == ([], [])


def test_winning_speculative_setup_revokes_original_chain(cluster: FakeCluster) -> None:  # noqa: F811
    """The original setup is stopped, so the attempts chained to it would never start."""
    session, _ = begin(cluster)
    other = cluster.register(2)
    job = cluster.state.jobs[JOB]
    set_up = job.commit_stages[StageName("setup")]
    cluster.propose(Speculate([Placement(JOB, set_up.spec.name, 0, other)]))
    (second,) = set_up.speculative.values()
    cluster.report(other, CommitTaskDone(second.attempt, second.token, "done"))
    check_state(cluster.state)
    assert cluster.job == JobState.RUNNING and not cluster.state.attempts[session]


@pytest.mark.parametrize("maps", [1, 2])
def test_jobs_set_up_in_same_report_both_get_slots(cluster: FakeCluster, maps: int) -> None:  # noqa: F811
    """Regression test: both jobs got the same number, so the leader could not order them and rejected the report."""
    session = cluster.register(1, slots=1)
    cluster.tick()
    for number in range(3):
        cluster.submit(maps=maps, reduces=1, job=JobId(f"j-{number:026}"), output=f"/out{number}")
    cluster.tick()
    cluster.tick()
    ends = [CommitTaskDone(start.attempt, start.token, "done") for _, start in cluster.running("setup")]
    assert len(ends) == 3
    assert cluster.leader.follow_ups(cluster.state, EndAttempts(session, list(ends)), cluster.now)


def test_chain_requires_free_slot(cluster: FakeCluster) -> None:  # noqa: F811
    """Its map would otherwise be queued behind another job, bypassing fair-share order."""
    begin(cluster)
    cluster.finish(*cluster.running("setup")[0])
    cluster.submit(maps=1, reduces=1, job=JobId("j-" + "1" * 26), output="/other")
    cluster.tick()
    stages = cluster.state.jobs[JobId("j-" + "1" * 26)].stages
    assert not stages[MAP].running and not stages[REDUCE].running


def test_four_reduces_are_not_chained_on_one_slot_while_workers_are_idle(cluster: FakeCluster) -> None:  # noqa: F811
    """The reduces may be slow."""
    cluster.register(2, slots=1)
    begin(cluster, slots=1, reduces=4)
    assert cluster.running("setup") and not cluster.running("reduce")
