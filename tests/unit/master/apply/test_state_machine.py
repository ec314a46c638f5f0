"""The state machine and the leader's tick, driven by an in-process fake cluster with simulated time."""

from typing import Any

import msgspec
import pytest

from jobrunner.master.state.commands import DrainWorkers, EndSession, Kill, LoseOutput, Offer, Submit
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import find_jobs, job_list, job_status
from jobrunner.master.views.tasks import attempt_list
from jobrunner.master.views.winners import winners
from jobrunner.protocol.client import GetAttempts, JobState, ListJobs, StageSpec, SubmitJob
from jobrunner.protocol.run_report import RunOutcome, RunReport
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    BlockOffer,
    CommitOutcome,
    CommitTaskResult,
    Forget,
    Instruct,
    LossKind,
    MapResult,
    OutputResult,
    Verdict,
    WorkerHeartbeat,
)
from jobrunner.support.errors import NotLeader, OutputBusy, RequestRefused, SessionEnded, UnknownJob
from jobrunner.support.ids import Epoch, Hash, RecordPosition, SessionId, job_id_from_number
from jobrunner.worker.core.attempts import AttemptTable
from tests.support.masters.fake_cluster import (
    JOB,
    MAP,
    REDUCE,
    FakeCluster,
    cluster,
    finish_maps,
    map_outputs,
    start_job,
)

__all__ = ["cluster"]  # Fixtures.


def test_fault_free_job_runs_each_task_once_and_cleans_up(cluster: FakeCluster) -> None:
    start_job(cluster, maps=5, reduces=3)
    cluster.run()
    job = cluster.state.jobs[JOB]
    assert job.state == JobState.COMMITTED and job.cleaned_up
    assert (job.stages[MAP].started, job.stages[REDUCE].started) == (5, 3)
    assert job.tally.counters == {"m": 5, "r": 3}
    assert cluster.state.locks.paths == {}
    assert cluster.forgotten


def test_idle_run_is_recorded_without_touching_the_running_job_at_its_output(cluster: FakeCluster) -> None:
    start_job(cluster, maps=1, reduces=0)
    running = cluster.state.jobs[JOB].submit
    report = RunReport(outcome=RunOutcome.NOTHING_NEW, job_id=None, committed_by=None, output=running.output)
    idle = msgspec.structs.replace(running, job=job_id_from_number(77), stages=[], report=report)
    assert [cluster.propose(Submit(idle)), cluster.propose(Submit(idle))] == [False, True]
    restored = decode_state(encode_state(cluster.state))
    status = job_status(restored, restored.jobs[idle.job])
    assert (status.state, status.cleaned_up, status.report) == (JobState.COMMITTED, True, report)
    assert restored.locks.paths == {running.output: JOB} and list(restored.active) == [JOB]


def test_map_only_job_seals_its_maps(cluster: FakeCluster) -> None:
    """Without reduces, the maps must write final output instead of block files."""
    start_job(cluster, maps=3, reduces=0)
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_reduces_wait_for_all_maps(cluster: FakeCluster) -> None:
    """Reduces that hold slots while their maps wait for one would deadlock."""
    start_job(cluster, maps=3, reduces=2)
    session, start = cluster.running("map")[0]
    cluster.finish(session, start)
    cluster.tick()
    cluster.tick()
    assert not cluster.running("reduce")


def test_submission_is_idempotent(cluster: FakeCluster) -> None:
    """A client retries after a lost response."""
    assert cluster.submit() is False
    assert cluster.submit() is True
    assert len(cluster.state.jobs) == 1


def test_active_jobs_cannot_share_output(cluster: FakeCluster) -> None:
    """Their files would be mixed."""
    cluster.submit()
    with pytest.raises(OutputBusy):
        cluster.submit(job=job_id_from_number(8))


@pytest.mark.parametrize("outputs", [("/a", "/a/b"), ("/a/b", "/a")])
def test_active_jobs_cannot_have_nested_outputs(cluster: FakeCluster, outputs: tuple[str, str]) -> None:
    """One of the two would fail to publish after doing all its work."""
    cluster.submit(output=outputs[0])
    with pytest.raises(OutputBusy, match="which overlaps"):
        cluster.submit(job=job_id_from_number(8), output=outputs[1])
    cluster.submit(job=job_id_from_number(9), output="/a-b")


def test_job_with_missing_blobs_is_rejected(cluster: FakeCluster) -> None:
    """Workers could never run it."""
    stages = [StageSpec(MAP, TaskKind.MAP, 1, final=True)]
    with pytest.raises(RequestRefused):
        cluster.propose(Submit(SubmitJob(JOB, "x", "/o", Hash("a" * 64), Hash("b" * 64), stages, 4, 1)))


def test_worker_loss_is_not_charged_to_tasks(cluster: FakeCluster) -> None:
    """Crashing machines must not use up a healthy task's retries."""
    sessions = start_job(cluster, maps=4)
    cluster.propose(EndSession(sessions[0], "gone"))
    table = cluster.state.jobs[JOB].stages[MAP]
    assert table.ends == {EndCause.LOST_WORKER: 2}
    assert not table.faults
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_silent_worker_expires_after_its_lease(cluster: FakeCluster) -> None:
    """Its tasks would otherwise wait forever."""
    sessions = start_job(cluster, maps=4)
    cluster.listen(4.9)
    cluster.heartbeat(sessions[1])
    cluster.listen(0.2)
    assert list(cluster.state.sessions.live) == [sessions[1]]


def test_new_leader_restarts_all_leases(cluster: FakeCluster) -> None:
    """A worker that renewed with the old leader must not expire because of the failover."""
    sessions = start_job(cluster)
    cluster.now = 100.0
    cluster.new_leader()
    cluster.tick(beats=False)
    cluster.listen(4.0)
    assert list(cluster.state.sessions.live) == sessions


def test_leader_pause_expires_no_lease(cluster: FakeCluster) -> None:
    """After Ctrl-Z and fg on a whole cluster, a tick may run before any heartbeat arrives."""
    sessions = start_job(cluster)
    cluster.now = 60.0
    cluster.tick(beats=False)
    assert list(cluster.state.sessions.live) == sessions
    cluster.listen(6.0)
    assert not cluster.state.sessions.live


def test_lost_map_output_is_recomputed_only_while_needed(cluster: FakeCluster) -> None:
    """Unfinished reduces need the output, but sealed partitions do not."""
    sessions = start_job(cluster, maps=4, reduces=2)
    finish_maps(cluster)
    lost = cluster.state.jobs[JOB].stages[MAP].owner.tolist().count(sessions[0])
    cluster.propose(EndSession(sessions[0], "gone"))
    assert cluster.state.jobs[JOB].stages[MAP].done == 4 - lost
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_lost_map_output_is_not_recomputed_after_last_seal(cluster: FakeCluster) -> None:
    """Recomputing it would only delay the job."""
    sessions = start_job(cluster, maps=4, reduces=2)
    finish_maps(cluster)
    cluster.finish_all("reduce")
    cluster.propose(EndSession(sessions[0], "gone"))
    assert cluster.state.jobs[JOB].stages[MAP].complete


def test_responses_larger_than_frame_are_paginated(cluster: FakeCluster) -> None:
    """The winners of 30,000 partitions, or a list of a thousand jobs, do not fit in one frame."""
    start_job(cluster, maps=3, reduces=3)
    finish_maps(cluster)
    cluster.finish_all("reduce")
    won = [winners(cluster.state, JOB, offset, bytes_max=1) for offset in range(3)]
    assert [page.more for page in won] == [True, True, False]
    assert [row for page in won for row in page.winners] == winners(cluster.state, JOB).winners
    asked = GetAttempts(JOB)
    attempts = attempt_list(cluster.state, asked, bytes_max=100_000).attempts
    found = attempt_list(cluster.state, asked, bytes_max=1)
    assert found.next and found.attempts == attempts[:1]
    rest = attempt_list(cluster.state, GetAttempts(JOB, after=found.next), bytes_max=100_000)
    assert rest.attempts == attempts[1:] and not rest.next
    cluster.submit(job=job_id_from_number(8), output="/other")
    jobs = job_list(cluster.state, ListJobs(), bytes_max=1)
    assert jobs.next and [job.id for job in jobs.jobs] == [job_id_from_number(8)]
    assert [job.id for job in job_list(cluster.state, ListJobs(after=jobs.next)).jobs] == [JOB]
    del cluster.state.jobs[jobs.next]  # As if it was evicted between the pages.
    assert [job.id for job in job_list(cluster.state, ListJobs(after=jobs.next)).jobs] == [JOB]


def test_job_list_is_filtered_on_masters(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """One request scans a bounded number of jobs and returns a cursor."""
    ids = [job_id_from_number(number) for number in range(6)]
    for number, id in enumerate(ids):
        cluster.submit(job=id, output=f"/{number}")
    cluster.propose(Kill(ids[1], "no"))
    for number, id in enumerate(ids):
        job = cluster.state.jobs[id]
        job.submit = msgspec.structs.replace(
            job.submit, name=f"etl-{number}", user="ann" if number % 2 else "bob", submitted_ms=number
        )

    def found(**wanted: Any) -> list[int]:
        page = job_list(cluster.state, ListJobs(**wanted))
        jobs = [*page.jobs]
        while page.next:
            page = job_list(cluster.state, ListJobs(after=page.next, **wanted))
            jobs += page.jobs
        return [ids.index(job.id) for job in jobs]

    for looked_at in (5_000, 2):
        monkeypatch.setattr("jobrunner.master.views.jobs._SCANNED_MAX", looked_at)
        assert found() == [5, 4, 3, 2, 1, 0]
        assert found(user="ann") == [5, 3, 1]
        assert found(name="*-[12]") == [2, 1] and found(name="etl") == []
        assert found(states=(JobState.KILLED,)) == [1] and found(states=(JobState.KILLED, JobState.QUEUED)) == found()
        assert found(since_ms=2, until_ms=4) == [3, 2]
    assert find_jobs(cluster.state, ids[0][:-1]).count == 6
    assert find_jobs(cluster.state, ids[3]).jobs == [ids[3]]


def test_late_request_for_lost_map_output_is_rejected(cluster: FakeCluster) -> None:
    """A paused reduce may ask after all partitions are sealed and the map worker is lost. The master must not crash."""
    sessions = start_job(cluster, maps=4, reduces=2)
    finish_maps(cluster)
    cluster.finish_all("reduce")
    assert map_outputs(cluster.state, JOB, MAP).owner
    cluster.propose(EndSession(sessions[0], "gone"))
    with pytest.raises(RequestRefused):
        map_outputs(cluster.state, JOB, MAP)


def test_lost_instruction_is_resent_after_later_one_arrives(cluster: FakeCluster) -> None:
    """Regression test: a later instruction masked the loss, so the worker kept an ended job's blocks."""
    session = start_job(cluster)[0]
    cluster.run()
    assert cluster.state.jobs[JOB].cleaned_up
    core, view = AttemptTable(2), cluster.leader.workers[session]
    core.registered(session, Epoch(cluster.epoch))
    view.forgotten.clear()
    view.sequence = view.abandoned_up_to = view.unacked_heartbeats = 0
    cluster.leader.on_heartbeat(WorkerHeartbeat(session, core.epoch, core.sequence, []), cluster.now)
    _, lost = cluster.leader.tick(cluster.state, cluster.now)
    assert Forget(JOB) in lost[0].items
    view.sequence += 1
    core.instruct(Instruct(Epoch(cluster.epoch), session, view.sequence, []))
    for _ in range(2):
        cluster.leader.on_heartbeat(WorkerHeartbeat(session, core.epoch, core.sequence, []), cluster.now)
    _, again = cluster.leader.tick(cluster.state, cluster.now)
    assert Forget(JOB) in again[0].items
    core.instruct(again[0])
    assert core.sequence == view.sequence


def test_no_deadlock_when_reduces_fill_all_slots_and_maps_must_rerun(cluster: FakeCluster) -> None:
    """The reduces wait for the maps, which in turn wait for the reduces' slots."""
    sessions = start_job(cluster, maps=4, reduces=8)
    finish_maps(cluster)
    assert len(cluster.running("reduce")) == 4
    del cluster.held[sessions[0]]
    cluster.propose(EndSession(sessions[0], "gone"))
    for _ in range(4):
        cluster.tick()
    assert len(cluster.running("map")) == len(cluster.running("reduce")) == 2
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_reduce_with_fetched_input_continues_when_maps_are_lost(cluster: FakeCluster) -> None:
    """It needs no more input, so restarting it would waste work."""
    sessions = start_job(cluster, maps=4, reduces=2)
    finish_maps(cluster)
    survivor = next((s, h) for s, h in cluster.running("reduce") if s == sessions[1])
    cluster.ready.add(survivor[1].token)
    cluster.propose(EndSession(sessions[0], "gone"))
    cluster.tick()
    assert cluster.finish(*survivor) == Verdict.WON


def test_sealed_partition_keeps_its_winner(cluster: FakeCluster) -> None:
    """A paused attempt that resumes must not replace output that readers have seen."""
    sessions = start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    zombie_session, zombie = cluster.running("reduce")[0]
    del cluster.held[zombie_session]
    cluster.propose(EndSession(zombie_session, "paused"))
    cluster.run_stage("map")
    other = next(s for s in sessions if s != zombie_session)
    cluster.tick()
    cluster.tick()
    cluster.run_stage("reduce")
    winner = cluster.state.locks.winner(JOB, REDUCE, 0)
    assert winner is not None and winner.session == other
    assert cluster.finish(zombie_session, zombie) == Verdict.LOST
    assert cluster.state.locks.winner(JOB, REDUCE, 0) == winner


def test_attempt_presumed_lost_can_still_win(cluster: FakeCluster) -> None:
    """The result of a briefly partitioned worker is still valid."""
    start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    session, start = cluster.running("reduce")[0]
    cluster.propose(EndSession(session, "cut off"))
    assert cluster.finish(session, start) == Verdict.WON
    assert cluster.state.jobs[JOB].all_sealed()


def test_repeated_seal_wins_only_with_identical_files(cluster: FakeCluster) -> None:
    """A seal is retried after a lost response, but one token must never seal two different outputs."""
    start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    session, start = cluster.running("reduce")[0]
    assert cluster.finish(session, start) == Verdict.WON
    assert cluster.finish(session, start) == Verdict.WON
    other = OutputResult(start.attempt, start.token, [], 1, {})
    assert cluster.report(session, other) == Verdict.REFUSED


def test_reduce_that_read_stale_map_output_does_not_win(cluster: FakeCluster) -> None:
    """The output would otherwise mix rows from two runs of a map."""
    start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    session, start = cluster.running("reduce")[0]
    stale = OutputResult(start.attempt, start.token, [], 12345, {})
    assert cluster.report(session, stale) == Verdict.LOST
    assert cluster.state.jobs[JOB].stages[REDUCE].faults == {}
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_differing_map_rerun_fails_job_after_seal(cluster: FakeCluster) -> None:
    """Rows would otherwise be silently lost or duplicated."""
    sessions = start_job(cluster, maps=4, reduces=2)
    finish_maps(cluster)
    sealed = cluster.running("reduce")[0]
    cluster.finish(*sealed)
    cluster.propose(EndSession(sessions[0], "gone"))
    cluster.held.pop(sessions[0])
    cluster.tick()
    cluster.tick()
    session, start = cluster.running("map")[0]
    cluster.finish(session, start, digest=999)
    assert cluster.job == JobState.FAILED
    error = cluster.state.jobs[JOB].error
    assert error is not None and error.kind == "not_deterministic" and error.task == str(start.attempt.task)


def test_result_rejected_for_stale_input_never_wins_later(cluster: FakeCluster) -> None:
    """The worker deletes the files immediately. If the input later reverts, a late duplicate of the report would create
    a winner without files.
    """
    sessions = start_job(cluster, workers=3, maps=2, reduces=1)
    finish_maps(cluster)
    _, reduce = cluster.running("reduce")[0]
    digests = cluster.state.jobs[JOB].stages[MAP].digest.tolist()
    stale = OutputResult(reduce.attempt, reduce.token, [], sum(digests), {})
    for digest, verdict in ((999, Verdict.LOST), (digests[0], Verdict.GONE)):
        owner = SessionId(cluster.state.jobs[JOB].stages[MAP].owner[0])
        cluster.propose(EndSession(owner, "gone"))
        cluster.held.pop(owner)
        for _ in range(3):
            cluster.tick()
        for worker, start in cluster.running("map"):
            cluster.finish(worker, start, digest if start.attempt.partition == 0 else digests[1])
        assert cluster.report(sessions[2], stale) is verdict
    assert cluster.state.locks.winner(JOB, REDUCE, 0) is None


def test_differing_map_rerun_restarts_readers_before_any_seal(cluster: FakeCluster) -> None:
    """Nothing is sealed yet, so the new output can replace the old."""
    sessions = start_job(cluster, maps=4, reduces=1)
    finish_maps(cluster)
    cluster.propose(EndSession(sessions[0], "gone"))
    cluster.held.pop(sessions[0])
    cluster.tick()
    cluster.tick()
    session, start = cluster.running("map")[0]
    cluster.finish(session, start, digest=999)
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_restarted_worker_offers_its_blocks_and_avoids_reruns(cluster: FakeCluster) -> None:
    """A process crash must not lose all finished maps on the machine."""
    sessions = start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    table = cluster.state.jobs[JOB].stages[MAP]
    mine = table.outputs_at(sessions[0])
    again = cluster.register(0, process="p2")
    assert not table.complete
    blocks = [
        BlockOffer(
            _attempt(p, table.done_attempt[p]),
            table.done_token[p],
            table.digest[p],
            1,
            1,  # type: ignore[arg-type]
        )
        for p in mine
    ]
    assert cluster.propose(Offer(again, blocks)) == [True] * len(mine)
    assert table.complete and table.started == 2


def _attempt(partition: int, attempt: int):  # type: ignore[no-untyped-def]
    from jobrunner.support.ids import AttemptId

    return AttemptId(JOB, MAP, partition, attempt)


def test_offered_block_with_different_digest_is_rejected(cluster: FakeCluster) -> None:
    """It differs from the output that other tasks may have read."""
    sessions = start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    table = cluster.state.jobs[JOB].stages[MAP]
    p = next(iter(table.outputs_at(sessions[0])))
    again = cluster.register(0, process="p2")
    wrong = BlockOffer(_attempt(p, table.done_attempt[p]), table.done_token[p], 1, 1, 1)  # type: ignore[arg-type]
    assert cluster.propose(Offer(again, [wrong])) == [False]


def test_failing_task_fails_job_after_retry_limit(cluster: FakeCluster) -> None:
    """The error must include the task, the attempt and the traceback."""
    start_job(cluster, maps=1, reduces=1, failures_max=2)
    for _ in range(2):
        cluster.tick()
        cluster.tick()
        session, start = cluster.running("map")[0]
        cluster.fail(session, start, EndCause.EXCEPTION)
    job = cluster.state.jobs[JOB]
    assert job.state == JobState.FAILED
    assert job.error is not None
    assert (job.error.kind, job.error.attempt, job.error.traceback) == ("exception", f"{JOB}/map/0/1", "tb")
    cluster.end()
    assert job.cleaned_up


def test_same_error_on_same_record_fails_job_after_second_attempt(cluster: FakeCluster) -> None:
    """Further retries would reprocess the split up to the bad record only to fail again."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    for offset in (9, 7, 7):
        assert cluster.job == JobState.RUNNING
        cluster.fail(*cluster.running("map")[0], EndCause.EXCEPTION, RecordPosition("/in.txt", offset))
        cluster.listen(1)
    assert cluster.job == JobState.FAILED


def test_same_error_on_same_key_fails_job_after_second_attempt(cluster: FakeCluster) -> None:
    """Further retries would fetch, merge and reduce everything up to the key only to fail again."""
    start_job(cluster, workers=1, maps=1, reduces=1)
    cluster.finish_all("map")
    for _ in range(2):
        cluster.listen(1)
        assert cluster.job == JobState.RUNNING
        cluster.fail(*cluster.running("reduce")[0], EndCause.EXCEPTION)
    assert cluster.job == JobState.FAILED


def test_record_is_not_blamed_until_another_worker_also_fails(cluster: FakeCluster) -> None:
    """The first worker may lack a file or a package."""
    _, other = start_job(cluster, workers=2, maps=1, reduces=1)
    cluster.propose(DrainWorkers([other], True, "maintenance"))
    first, start = cluster.running("map")[0]
    for _ in range(2):
        cluster.fail(first, start, EndCause.EXCEPTION, RecordPosition("/in.txt", 7))
        assert cluster.job == JobState.RUNNING
        cluster.listen(1)
        session, start = cluster.running("map")[0]
        assert session == first, "the other worker takes no tasks"


def test_fatal_error_fails_job_immediately(cluster: FakeCluster) -> None:
    """The user has declared that retries are pointless."""
    start_job(cluster, maps=2)
    cluster.fail(*cluster.running("map")[0], EndCause.FATAL)
    assert cluster.job == JobState.FAILED


def test_lost_input_is_not_charged_to_reader_and_corruption_is_bounded(cluster: FakeCluster) -> None:
    """A bad disk is not the reducer's fault, but four corrupt outputs of one map fail the job."""
    start_job(cluster, maps=1, reduces=1)
    for round in range(4):
        finish_maps(cluster)
        cluster.tick()
        _, start = cluster.running("reduce")[0]
        assert start.attempt.attempt == 0, "the reader waits for each rerun"
        lost = _attempt(0, cluster.state.jobs[JOB].stages[MAP].done_attempt[0])
        cluster.propose(LoseOutput(start.attempt, [lost], LossKind.CORRUPT))
        assert cluster.job == (JobState.FAILED if round == 3 else JobState.RUNNING)
        cluster.tick()
        cluster.tick()
    assert cluster.state.jobs[JOB].stages[REDUCE].faults == {}


def test_killed_job_is_not_published_and_committing_job_cannot_be_killed(cluster: FakeCluster) -> None:
    """Log order decides between kill and commit."""
    start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    cluster.finish_all("reduce")
    cluster.tick()
    assert cluster.job == JobState.COMMITTING
    assert cluster.propose(Kill(JOB, "too late")) == JobState.COMMITTING
    other = job_id_from_number(9)
    cluster.submit(job=other, output="/other")
    assert cluster.propose(Kill(other, "enough")) == JobState.KILLED
    cluster.end()
    assert cluster.state.jobs[other].cleaned_up and cluster.job == JobState.COMMITTED
    assert cluster.propose(Kill(other, "again")) == JobState.KILLED


def test_setup_reported_after_job_end_is_rejected(cluster: FakeCluster) -> None:
    """It may have recreated the staging directory after cleanup. The GONE verdict makes its worker delete it."""
    cluster.submit()
    cluster.register(1)
    cluster.register(2)
    cluster.tick()
    cluster.tick()
    ((worker, late),) = cluster.running("setup")
    cluster.propose(EndSession(worker, "silent"))
    cluster.propose(Kill(JOB, "enough"))
    assert cluster.finish(worker, late) == Verdict.GONE
    cluster.end()
    assert cluster.state.jobs[JOB].cleaned_up
    assert cluster.finish(worker, late) == Verdict.GONE
    assert cluster.job == JobState.KILLED


def test_refused_publication_is_retracted_and_fails_job_with_reason(cluster: FakeCluster) -> None:
    """A foreign directory at the output path must neither lose data nor hang the job."""
    start_job(cluster, maps=2, reduces=1)
    finish_maps(cluster)
    cluster.finish_all("reduce")
    for _ in range(3):
        cluster.tick()
    session, start = cluster.running("publish")[0]
    cluster.held[session].pop(start.token)
    assert (
        cluster.report(session, CommitTaskResult(start.attempt, start.token, CommitOutcome.REFUSED, "foreign"))
        == Verdict.ACCEPTED
    )
    cluster.end()
    job = cluster.state.jobs[JOB]
    assert job.state == JobState.FAILED and job.cleaned_up
    assert job.error is not None and job.error.message == "foreign"


def test_report_from_ended_session_is_rejected(cluster: FakeCluster) -> None:
    """The agent must kill its slots and register again."""
    start_job(cluster)
    session, start = cluster.running("map")[0]
    cluster.propose(EndSession(session, "gone"))
    with pytest.raises(SessionEnded):
        cluster.finish(session, start)


def test_commands_from_deposed_leader_are_rejected(cluster: FakeCluster) -> None:
    """A paused leader would assign tasks based on stale state."""
    cluster.submit()
    with pytest.raises(NotLeader):
        cluster.propose(Kill(JOB, ""), epoch=1)


def test_error_names_unknown_job(cluster: FakeCluster) -> None:
    """`kill` with a mistyped id must not appear to succeed."""
    with pytest.raises(UnknownJob, match=str(JOB)):
        cluster.propose(Kill(JOB, ""))


def test_lost_instruction_is_resent(cluster: FakeCluster) -> None:
    """After a broken connection, the task would otherwise stay assigned without ever running."""
    session = cluster.register(0)
    cluster.submit(maps=1)
    cluster.heartbeat(session)
    proposals, _ = cluster.leader.tick(cluster.state, 0.0)
    for proposal in proposals:
        cluster.propose(proposal.command)
        cluster.leader.proposal_completed(proposal.key)
    _, lost = cluster.leader.tick(cluster.state, 0.0)
    assert lost and lost[0].items
    cluster.heartbeat(session)
    cluster.heartbeat(session)
    _, again = cluster.leader.tick(cluster.state, 0.0)
    assert [item for i in again for item in i.items] == [item for i in lost for item in i.items]


def test_attempt_missing_from_worker_is_revoked(cluster: FakeCluster) -> None:
    """A worker that rejected or dropped a Start would otherwise hold the task forever."""
    start_job(cluster, workers=1, maps=1)
    session, start = cluster.running("map")[0]
    cluster.held[session].clear()
    cluster.tick()
    cluster.tick()
    cluster.tick()
    _, again = cluster.running("map")[0]
    assert again.token > start.token and again.attempt == start.attempt
    assert cluster.report(session, MapResult(start.attempt, start.token, 0, 0, 0, {})) is Verdict.GONE


def test_new_leader_resends_only_attempts_that_worker_lacks(cluster: FakeCluster) -> None:
    """Running tasks must survive a leader change."""
    start_job(cluster, maps=4)
    before = {h.token for _, h in cluster.running("map")}
    cluster.new_leader()
    cluster.tick()
    cluster.tick()
    assert {h.token for _, h in cluster.running("map")} == before
    assert cluster.state.jobs[JOB].stages[MAP].started == 4
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_old_ended_jobs_are_dropped(cluster: FakeCluster) -> None:
    """The state of a long-running cluster must stay bounded."""
    cluster.register(0)
    for number in range(6):
        cluster.submit(job=job_id_from_number(100 + number), output=f"/o{number}", maps=1, reduces=0)
        for _ in range(12):
            cluster.tick()
            for stage in ("setup", "map", "publish", "cleanup"):
                cluster.finish_all(stage)
    cluster.tick()
    assert len(cluster.state.jobs) <= 4
    assert cluster.state.ended_counts == {"committed": 6}
    assert not cluster.state.blobs.names()
