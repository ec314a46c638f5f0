"""What a leader proposes right behind a command, so that both share a round of the log."""

from jobrunner.ids import AttemptId, SessionId, StageName, Token
from jobrunner.master.state.commands import AnyCommand, Assign, CommitJob, EndAttempts, EndSession, Submit
from jobrunner.planner.plan import blob_hash
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.values import EndCause, OutputFile, TaskKind
from jobrunner.protocol.worker import CommitTaskDone, Failed, MapDone, OutputDone
from tests.support.fake_cluster import JOB, FakeCluster, cluster, start_job  # noqa: F401 - a fixture


def foreseen(cluster: FakeCluster, command: AnyCommand) -> list[AnyCommand]:  # noqa: F811
    """Propose, as requests do, and apply all in that order."""
    proposals = cluster.leader.follow_ups(cluster.state, command, cluster.now)
    assert not cluster.leader.follow_ups(cluster.state, command, cluster.now), "each is proposed once at a time"
    cluster.propose(command)
    for proposal in proposals:
        cluster.propose(proposal.command)
        cluster.leader.settled(proposal.key)
    return [proposal.command for proposal in proposals]


def done(cluster: FakeCluster, stage: str) -> EndAttempts:  # noqa: F811
    """A report that all that runs of a stage is done."""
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


def test_each_step_of_a_small_job_brings_the_next_one_with_it(cluster: FakeCluster) -> None:  # noqa: F811
    """Each would cost a small job another round of the log, and the time until a leader looks again."""
    cluster.register(1)
    cluster.tick()
    for data in (b"plan", b"code"):
        cluster.state.blobs.put(blob_hash(data), 0, len(data), data)
    stages = [
        StageSpec(StageName("map"), TaskKind.MAP, 2, final=False),
        StageSpec(StageName("reduce"), TaskKind.REDUCE, 1, final=True, reads=StageName("map")),
    ]
    submit = Submit(SubmitJob(JOB, "wc", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1))
    assert [type(one) for one in foreseen(cluster, submit)] == [Assign]
    cluster.tick()
    assert [type(one) for one in foreseen(cluster, done(cluster, "setup"))] == [Assign]
    cluster.tick()
    assert len(cluster.running("map")) == 2
    assert [type(one) for one in foreseen(cluster, done(cluster, "map"))] == [Assign]
    cluster.tick()
    assert [type(one) for one in foreseen(cluster, done(cluster, "reduce"))] == [CommitJob, Assign]
    cluster.tick()
    assert cluster.job == "committing" and len(cluster.running("publish")) == 1
    assert [type(one) for one in foreseen(cluster, done(cluster, "publish"))] == [Assign]
    cluster.tick()
    assert cluster.job == "committed" and len(cluster.running("cleanup")) == 1
    cluster.end()
    assert cluster.job == "committed"


def test_nothing_is_foreseen_of_a_stage_that_is_not_done_yet(cluster: FakeCluster) -> None:  # noqa: F811
    """A guess at each report would double the commands of a large job."""
    start_job(cluster, maps=2, reduces=1)
    report = done(cluster, "map")
    assert len(report.items) == 2
    first, last = report.items
    assert foreseen(cluster, EndAttempts(report.session, [first])) == []
    failed = Failed(last.attempt, last.token, EndCause.EXCEPTION, "no")
    assert foreseen(cluster, EndAttempts(report.session, [failed])) == []


def test_a_wrong_guess_changes_nothing(cluster: FakeCluster) -> None:  # noqa: F811
    """The report that it followed did not count: what was guessed must not either."""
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


def test_nothing_is_foreseen_before_any_worker_was_heard(cluster: FakeCluster) -> None:  # noqa: F811
    """There would be nobody to assign to."""
    report = EndAttempts(SessionId(1), [])
    assert cluster.leader.follow_ups(cluster.state, report, cluster.now) == []


def test_a_worker_that_was_lost_since_the_last_tick_is_not_counted_on(cluster: FakeCluster) -> None:  # noqa: F811
    """The leader still has it in its lists: looking it up there would end the master."""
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
