"""Draining workers get no new attempts, and are reported as idle once no job needs them."""

from random import Random

import msgspec
import pytest

from jobrunner.master.group.corruption_check import PART_ROWS, START, encode_part
from jobrunner.master.locks.sessions import STOPPING
from jobrunner.master.state.commands import DrainWorkers, EndSession, ForgetWorkers, RegisterSession
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.worker_status import draining, worker_page
from jobrunner.protocol.client import JobState, StageSpec, WorkRetention
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.values import Capacity, EndCause
from jobrunner.protocol.worker import EarlierAttempt
from jobrunner.support.ids import SessionId, Token
from tests.support.masters.fake_cluster import HOST, JOB, MAP, FakeCluster, finish_maps, start_job, waiting_for
from tests.support.masters.stage_graphs import GRAPHS
from tests.support.masters.step_cluster import STAGES, Chain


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
    assert draining(cluster.state, [first]) == DrainStatus(True, 0, 2, drained=False)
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
        cluster.leader.proposal_completed(proposal.key)
    assert not cluster.state.assigned.by_session[only]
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
    assert not cluster.state.assigned.by_session[again]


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


def test_last_workers_are_not_drained_while_they_have_the_only_output() -> None:
    cluster = FakeCluster()
    first, second = start_job(cluster, maps=4, reduces=2)
    cluster.propose(DrainWorkers([first, second], True, STOPPING))
    cluster.finish_all("map")
    assert draining(cluster.state, [first]) == DrainStatus(True, 0, 2, drained=False)


def test_lost_worker_is_not_listed_once_its_host_has_replaced_it() -> None:
    cluster = FakeCluster()
    for name in (0, 1):
        cluster.propose(EndSession(cluster.register(name), "it was shut down"))
    cluster.propose(RegisterSession("new disk", "q", 1, "w1", 1, HOST, 2, Capacity()))
    assert [(info.id, info.state) for info in worker_page(cluster.state)[0]] == [(0, "lost"), (1, "live")]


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


def start_keeping(cluster: FakeCluster, keeps: WorkRetention) -> tuple[SessionId, SessionId]:
    """Finish the four maps of a job that keeps its work, two on each worker."""
    first, second = start_job(cluster, maps=4, reduces=2)
    job = cluster.state.jobs[JOB]
    job.submit = msgspec.structs.replace(job.submit, keeps=keeps)
    cluster.finish_all("map")
    return first, second


def test_draining_worker_is_needed_until_others_have_copied_its_output() -> None:
    cluster = FakeCluster()
    first, second = start_keeping(cluster, WorkRetention.WORKERS)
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
    assert draining(cluster.state, [first]) == DrainStatus(True, 0, 2, drained=False)

    counters = dict(cluster.state.jobs[JOB].tally.counters)
    cluster.finish_all("map")
    assert draining(cluster.state, [first]).drained
    assert cluster.state.jobs[JOB].tally.counters == counters

    cluster.run()
    assert (cluster.job, maps.started) == (JobState.COMMITTED, 6)


def test_output_stays_while_no_other_worker_can_take_it() -> None:
    cluster = FakeCluster()
    for session in start_keeping(cluster, WorkRetention.WORKERS):
        drain(cluster, session)
    cluster.listen(1)
    assert cluster.state.jobs[JOB].stages[MAP].complete


def test_worker_with_checkpointed_output_may_leave_at_once() -> None:
    cluster = FakeCluster()
    first, _ = start_keeping(cluster, WorkRetention.CHECKPOINT)
    maps = cluster.state.jobs[JOB].stages[MAP]
    version = maps.version
    drain(cluster, first)
    assert draining(cluster.state, [first]).drained
    cluster.propose(EndSession(first, "left"))
    del cluster.held[first]
    cluster.listen(1)
    assert maps.complete and not cluster.running("map"), "readers find the output in the checkpoint"
    assert maps.version > version


def keeping_chain(stages: list[StageSpec] = STAGES) -> Chain:
    chain = Chain(stages)
    job = chain.state.jobs[JOB]
    job.submit = msgspec.structs.replace(job.submit, keeps=WorkRetention.WORKERS)
    return chain


def begin_hand_over(chain: Chain, worker: int) -> None:
    chain.propose(DrainWorkers([chain.sessions[worker]], True, STOPPING))
    for _ in range(4):
        chain.now += 0.3
        chain.tick()


def in_second_hand_over() -> Chain:
    """Return a job in its last stage. One worker has left with early output, and the other is leaving."""
    chain = keeping_chain()
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    begin_hand_over(chain, 0)
    chain.end("2-map")
    chain.lose(0)
    begin_hand_over(chain, 1)
    assert [(bool(start.earlier), start.inputs) for _, start in chain.running("2-map")] == [(True, ())] * 2
    chain.state = decode_state(encode_state(chain.state))
    chain.new_leader()
    return chain


def test_workers_leave_in_turn_without_any_rerun() -> None:
    chain = in_second_hand_over()
    chain.end("2-map")
    assert draining(chain.state, [chain.sessions[1]]).drained
    chain.lose(1)
    chain.end("2-reduce")
    assert chain.table("2-reduce").complete
    assert (chain.started()["1-map"], chain.started()["1-reduce"]) == (4, 2)


def test_copies_from_a_lost_worker_are_stopped() -> None:
    chain = in_second_hand_over()
    chain.lose(1)
    chain.tick()
    assert not chain.running("2-map")
    assert not chain.table("1-map").done


def test_worker_lost_during_a_copy_does_not_count_against_the_rerun() -> None:
    chain = in_second_hand_over()
    job = chain.state.jobs[JOB]
    chain.lose(0)
    assert "2-map" in job.losses

    chain.lose(1)
    assert "2-map" not in job.losses


def test_task_whose_copy_fails_runs_again_with_its_input() -> None:
    chain = in_second_hand_over()
    for session, start in chain.running("2-map"):
        chain.fail(session, start, EndCause.LOST_INPUT)
    assert not chain.table("2-map").moving and not chain.table("2-map").faults
    assert not chain.table("1-map").complete


@pytest.mark.parametrize("has_faults", [False, True])
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(n, marks=pytest.mark.extended) for n in range(5, 200))])
def test_job_ends_while_workers_keep_leaving(seed: int, has_faults: bool) -> None:
    """Without faults, no task is computed twice."""
    rng = Random(seed)
    stages = [STAGES, *(graph(4, 3) for graph in GRAPHS.values())][seed % (len(GRAPHS) + 1)]
    chain = keeping_chain(stages)
    chain.sessions.append(chain.register(2, slots=1))
    computed = []

    for step in range(500):
        chain.now += 0.3
        chain.tick()

        worker = rng.randrange(3)
        is_unlucky = has_faults and step < 60 and rng.random() < 0.2
        left = draining(chain.state, [chain.sessions[worker]])
        if left.drained or (is_unlucky and left.draining and rng.random() < 0.5):
            chain.lose(worker)
        elif step < 60 and len(chain.state.sessions.draining) < 2 and rng.random() < 0.4:
            chain.propose(DrainWorkers([chain.sessions[worker]], True, STOPPING))

        held = [one for spec in stages for one in chain.running(spec.name) if not chain.waits(one[1])]
        if ready := [one for one in held if one[1].token in chain.state.assigned.by_token]:
            session, start = rng.choice(ready)
            if start.earlier and is_unlucky:
                chain.fail(session, start, EndCause.LOST_INPUT)
                continue
            chain.report(session, chain.result(chain.held[session].pop(start.token)))
            if not start.earlier:
                computed.append(start.attempt.task)
        if chain.state.jobs[JOB].all_sealed():
            break

    assert chain.state.jobs[JOB].all_sealed()
    assert has_faults or len(computed) == len(set(computed))
