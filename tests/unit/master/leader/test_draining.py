"""Draining workers get no new attempts, and are reported as idle once no job needs them."""

import msgspec

from jobrunner.ids import SessionId, Token
from jobrunner.locks.sessions import STOPPING
from jobrunner.master.group.corruption_check import PART_ROWS, START, encode_part
from jobrunner.master.state.commands import DrainWorkers, EndSession, ForgetWorkers
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import draining, stopping, waiting_for, worker_page
from jobrunner.protocol.client import JobState, Keeping
from jobrunner.protocol.cluster import Draining
from jobrunner.protocol.worker import EarlierAttempt
from tests.support.fake_cluster import JOB, MAP, FakeCluster, finish_maps, start_job


def drain(cluster: FakeCluster, session: SessionId, *, on: bool = True) -> None:
    cluster.propose(DrainWorkers([session], on, "new kernel"))


def test_draining_worker_finishes_its_attempts_and_gets_no_more() -> None:
    """New attempts would keep it busy forever, and revoking running ones would waste work."""
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=8, reduces=2)
    drain(cluster, first)
    running = [start for session, start in cluster.running("map") if session == first]
    assert len(running) == 2
    for start in running:
        cluster.finish(first, start)
    for _ in range(10):
        cluster.tick()
        assert not [session for session, _ in cluster.running("map") if session == first]
        for session, start in cluster.running("map"):
            cluster.finish(session, start)
    assert draining(cluster.state, [first]) == Draining(True, 0, 2, drained=False)
    assert not draining(cluster.state, [first]).drained
    cluster.run()
    assert cluster.job == JobState.COMMITTED
    assert draining(cluster.state, [first]).drained
    assert cluster.state.jobs[JOB].stages[MAP].started == 8
    assert second in cluster.state.sessions.live


def test_draining_worker_gets_no_commit_tasks() -> None:
    """A publication on a machine that is about to stop would delay the job by a full lease."""
    cluster = FakeCluster()
    first, _ = start_job(cluster, maps=2, reduces=2)
    finish_maps(cluster)
    drain(cluster, first)
    cluster.finish_all("reduce")
    cluster.tick()
    cluster.tick()
    assert [session for session, _ in cluster.running("publish")] != [first]


def test_assignment_applied_after_drain_is_skipped() -> None:
    """The drain may precede, in the log, an assignment that the leader chose earlier."""
    cluster = FakeCluster()
    only = start_job(cluster, workers=1, maps=4)[0]
    cluster.finish_all("map")
    cluster.heartbeat(only)
    proposals, _ = cluster.leader.tick(cluster.state, cluster.now)
    drain(cluster, only)
    for proposal in proposals:
        cluster.propose(proposal.command)
        cluster.leader.settled(proposal.key)
    assert not cluster.state.attempts[only]
    assert waiting_for(cluster.state, cluster.state.jobs[JOB]) == "a worker: all are draining"
    drain(cluster, only, on=False)
    cluster.run()
    assert cluster.job == JobState.COMMITTED


def test_drain_persists_across_worker_restart() -> None:
    """A supervisor that restarts the agent must not undo the operator's request."""
    cluster = FakeCluster()
    first, _ = start_job(cluster, maps=8)
    drain(cluster, first)
    again = cluster.register(0, process="q")
    assert [info.state for info in worker_page(cluster.state, set())[0]] == ["draining", "live"]
    assert [info.reason for info in worker_page(cluster.state, set())[0]] == ["new kernel", ""]
    cluster.run()
    assert cluster.job == JobState.COMMITTED
    assert not cluster.state.attempts[again]


def test_own_drain_ends_with_the_session_and_blames_no_task() -> None:
    """A worker that was restarted with SIGTERM must get tasks again, even if it was killed before it could leave."""
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=8)
    cluster.propose(DrainWorkers([first, second], True, STOPPING))
    cluster.register(0, process="q")
    cluster.propose(EndSession(second, "its lease expired"))
    assert not cluster.state.sessions.draining
    assert not cluster.state.jobs[JOB].losses


def test_operator_drain_outlasts_own_drain() -> None:
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=8)
    drain(cluster, first)
    cluster.propose(DrainWorkers([first, second], True, STOPPING))
    drain(cluster, second)
    cluster.register(0, process="q")
    cluster.register(1, process="r")
    assert [info.reason for info in worker_page(cluster.state)[0]] == ["new kernel", "new kernel"]


def test_last_workers_stop_once_no_attempt_can_read_their_output() -> None:
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=4, reduces=2)
    cluster.propose(DrainWorkers([first, second], True, STOPPING))
    for session, start in cluster.running("map"):
        if session == first:
            cluster.finish(session, start)
    assert stopping(cluster.state, first) == Draining(True, 0, 2, drained=False)
    cluster.finish_all("map")
    assert stopping(cluster.state, first) == Draining(True, 0, 2, drained=True)
    cluster.register(2)
    assert not stopping(cluster.state, first).drained


def test_drain_is_snapshotted_hashed_and_dropped_with_worker() -> None:
    """A restored master must make the same assignments as the others, and the table must stay bounded."""
    cluster = FakeCluster()
    first, _ = start_job(cluster)
    part, _ = encode_part(cluster.state, START, PART_ROWS)
    drain(cluster, first)
    assert encode_part(cluster.state, START, PART_ROWS)[0] != part
    restored = decode_state(encode_state(cluster.state))
    assert restored.sessions.draining == {"dir0": "new kernel"}
    cluster.propose(EndSession(first, "left"))
    assert cluster.state.sessions.draining
    cluster.propose(ForgetWorkers(["dir0"]))
    assert not cluster.state.sessions.draining


def start_keeping(cluster: FakeCluster, keeps: Keeping) -> tuple[SessionId, SessionId]:
    """Finish the four maps of a job that keeps its work, two on each worker."""
    first, second = start_job(cluster, maps=4, reduces=2)
    job = cluster.state.jobs[JOB]
    job.submit = msgspec.structs.replace(job.submit, keeps=keeps)
    cluster.finish_all("map")
    return first, second


def test_draining_worker_is_needed_until_others_have_copied_its_output() -> None:
    cluster = FakeCluster()
    first, second = start_keeping(cluster, Keeping.WORKERS)
    maps = cluster.state.jobs[JOB].stages[MAP]
    moving = {
        at: EarlierAttempt(Token(maps.done_token[at]), cluster.state.address_of(first)) for at in maps.outputs_at(first)
    }
    drain(cluster, first)
    for _ in range(10):
        cluster.now += 0.3
        cluster.tick()
    copies = cluster.running("map")
    assert {start.attempt.partition: start.earlier for _, start in copies} == moving
    assert {session for session, _ in copies} == {second}
    assert draining(cluster.state, [first]) == Draining(True, 0, 2, drained=False)
    counters = dict(cluster.state.jobs[JOB].counters)
    cluster.finish_all("map")
    assert draining(cluster.state, [first]).drained
    assert cluster.state.jobs[JOB].counters == counters
    cluster.run()
    assert (cluster.job, maps.started) == (JobState.COMMITTED, 6)


def test_output_stays_while_no_other_worker_can_take_it() -> None:
    cluster = FakeCluster()
    for session in start_keeping(cluster, Keeping.WORKERS):
        drain(cluster, session)
    cluster.listen(1)
    assert cluster.state.jobs[JOB].stages[MAP].complete


def test_worker_with_checkpointed_output_may_leave_at_once() -> None:
    cluster = FakeCluster()
    first, _ = start_keeping(cluster, Keeping.CHECKPOINT)
    maps = cluster.state.jobs[JOB].stages[MAP]
    version = maps.version
    drain(cluster, first)
    assert draining(cluster.state, [first]).drained
    cluster.propose(EndSession(first, "left"))
    del cluster.held[first]
    cluster.listen(1)
    assert maps.complete and not cluster.running("map"), "readers find the output in the checkpoint"
    assert maps.version > version
