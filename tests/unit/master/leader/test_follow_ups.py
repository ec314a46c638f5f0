"""Follow-up commands, which the leader proposes in the same replication round as the command that enables them."""

from jobrunner.ids import AttemptId, SessionId, StageName, Token, job_id_from_number
from jobrunner.master.state.commands import AnyCommand, Assign, CommitJob, EndAttempts, EndSession, Submit
from jobrunner.planner.plan import blob_hash
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.values import Balancing, EndCause, OutputFile, TaskKind
from jobrunner.protocol.worker import CommitTaskDone, Failed, MapDone, OutputDone
from tests.support.fake_cluster import JOB, MAP, REDUCE, FakeCluster, cluster, start_job  # noqa: F401 - a fixture
from tests.support.stage_graphs import shuffle_from


def propose_with_follow_ups(cluster: FakeCluster, command: AnyCommand) -> list[AnyCommand]:  # noqa: F811
    """Propose a command with its follow-ups, as the request handlers do, and apply them in order."""
    proposals = cluster.leader.follow_ups(cluster.state, command, cluster.now)
    assert not cluster.leader.follow_ups(cluster.state, command, cluster.now), (
        "a pending follow-up must not be proposed again"
    )
    cluster.propose(command)
    for proposal in proposals:
        cluster.propose(proposal.command)
        cluster.leader.settled(proposal.key)
    return [proposal.command for proposal in proposals]


def done(cluster: FakeCluster, stage: str) -> EndAttempts:  # noqa: F811
    """Return a report that finishes all running attempts of a stage."""
    running = cluster.running(stage)
    items: list[MapDone | OutputDone | CommitTaskDone] = []
    for session, start in running:
        cluster.held[session].pop(start.token)
        if start.kind == TaskKind.MAP:
            items.append(MapDone(start.attempt, start.token, 7, 1, 1, {}))
        elif start.kind == TaskKind.REDUCE:
            input_digest = cluster.state.jobs[JOB].stages[StageName("map")].digest_sum
            files = [OutputFile("main", f"part-{start.attempt.partition}", 1, 1, "crc32:0")]
            items.append(OutputDone(start.attempt, start.token, files, input_digest, {}))
        else:
            items.append(CommitTaskDone(start.attempt, start.token, "done"))
    return EndAttempts(running[0][0], list(items))


def test_each_phase_of_small_job_proposes_next_as_follow_up(cluster: FakeCluster) -> None:  # noqa: F811
    """Each phase would otherwise cost another replication round plus the wait for the next tick."""
    cluster.register(1)
    cluster.tick()
    for data in (b"plan", b"code"):
        cluster.state.blobs.put(blob_hash(data), 0, len(data), data)
    stages = [
        StageSpec(StageName("map"), TaskKind.MAP, 2, final=False),
        StageSpec(StageName("reduce"), TaskKind.REDUCE, 1, final=True, edges=shuffle_from(StageName("map"))),
    ]
    submit = Submit(SubmitJob(JOB, "wc", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1))
    assert [type(one) for one in propose_with_follow_ups(cluster, submit)] == [Assign]
    cluster.tick()
    assert [type(one) for one in propose_with_follow_ups(cluster, done(cluster, "setup"))] == [Assign]
    cluster.tick()
    assert len(cluster.running("map")) == 2
    assert [type(one) for one in propose_with_follow_ups(cluster, done(cluster, "map"))] == [Assign]
    cluster.tick()
    assert [type(one) for one in propose_with_follow_ups(cluster, done(cluster, "reduce"))] == [CommitJob, Assign]
    cluster.tick()
    assert cluster.job == "committing" and len(cluster.running("publish")) == 1
    assert [type(one) for one in propose_with_follow_ups(cluster, done(cluster, "publish"))] == [Assign]
    cluster.tick()
    assert cluster.job == "committed" and len(cluster.running("cleanup")) == 1
    cluster.end()
    assert cluster.job == "committed"


def test_incomplete_stage_has_no_follow_ups(cluster: FakeCluster) -> None:  # noqa: F811
    """A follow-up for every report would double the commands of a large job."""
    start_job(cluster, maps=2, reduces=1)
    report = done(cluster, "map")
    assert len(report.items) == 2
    first, last = report.items
    assert propose_with_follow_ups(cluster, EndAttempts(report.session, [first])) == []
    failed = Failed(last.attempt, last.token, EndCause.EXCEPTION, "no")
    assert propose_with_follow_ups(cluster, EndAttempts(report.session, [failed])) == []


def test_mispredicted_follow_up_is_no_op(cluster: FakeCluster) -> None:  # noqa: F811
    """If the report is rejected, its follow-ups must have no effect."""
    start_job(cluster, maps=2, reduces=1)
    report = done(cluster, "map")
    guess = cluster.leader.follow_ups(cluster.state, report, cluster.now)
    for proposal in guess:
        cluster.propose(proposal.command)
        cluster.leader.settled(proposal.key)
    assert guess and not cluster.state.jobs[JOB].stages[StageName("reduce")].running
    cluster.propose(report)
    cluster.run()
    assert cluster.job == "committed"


def test_task_that_was_coalesced_away_takes_no_slot(cluster: FakeCluster) -> None:  # noqa: F811
    """The follow-up places all planned reduces. The other workers must not seem busy until their next heartbeat."""
    for number in range(4):
        cluster.register(number, slots=1)
    for data in (b"plan", b"code"):
        cluster.state.blobs.put(blob_hash(data), 0, len(data), data)
    rule = Balancing(task_bytes_min=100, task_bytes_max=100)
    stages = [
        StageSpec(MAP, TaskKind.MAP, 1, final=False),
        StageSpec(REDUCE, TaskKind.REDUCE, 4, final=True, edges=shuffle_from(MAP), balancing=rule),
    ]
    cluster.propose(Submit(SubmitJob(JOB, "wc", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1)))
    cluster.run_stage("setup")
    [assign] = propose_with_follow_ups(cluster, done(cluster, "map"))
    assert isinstance(assign, Assign) and len(assign.placements) == 4
    cluster.submit(maps=3, reduces=0, job=job_id_from_number(8), output="/other")
    cluster.listen(0.3)
    cluster.finish_all("setup")
    cluster.listen(0.3)
    assert [start.stage_tasks for _, start in cluster.running("reduce")] == [1]
    assert len(cluster.running("map")) == 3


def test_no_follow_ups_before_first_heartbeat(cluster: FakeCluster) -> None:  # noqa: F811
    """There is no worker to assign to yet."""
    report = EndAttempts(SessionId(1), [])
    assert cluster.leader.follow_ups(cluster.state, report, cluster.now) == []


def test_follow_ups_skip_worker_lost_since_last_tick(cluster: FakeCluster) -> None:  # noqa: F811
    """The worker is still in the leader's caches, and looking it up in the state would crash the master."""
    sessions = start_job(cluster, workers=2, maps=2, reduces=2)
    gone, left = sessions
    cluster.propose(EndSession(gone, "gone"))
    cluster.tick()
    cluster.propose(EndSession(left, "gone"))
    attempt = AttemptId(JOB, StageName("map"), 0, 0)
    assert (
        cluster.leader.follow_ups(cluster.state, EndAttempts(left, [MapDone(attempt, Token(1), 1, 1, 1, {})]), 0.0)
        == []
    )
