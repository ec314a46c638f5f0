"""Map output that no unfinished task reads is deleted when a disk runs low, and recomputed if it is needed again."""

from msgspec.structs import replace

from jobrunner.master.state.commands import FreeDisk
from jobrunner.master.state.tasks import DELETED
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure, Discard, Verdict, WorkerHeartbeat
from jobrunner.support.ids import Epoch
from tests.support.masters.fake_cluster import JOB, waiting_for
from tests.support.masters.stage_graphs import SHUFFLE, stage
from tests.support.masters.step_cluster import STAGES, Chain

OUTPUT_BYTES = 10  # Of every task.


def before_last_stage(chain: Chain) -> Chain:
    for name in ("1-map", "1-reduce", "2-map"):
        chain.end(name)
    return chain


def deleted(chain: Chain) -> dict[str, int]:
    stages = chain.state.jobs[JOB].stages
    return {name: table.outputs[DELETED] for name, table in stages.items() if DELETED in table.outputs}


def free_all_disks(chain: Chain, count: int = 1_000) -> None:
    for session in chain.sessions:
        chain.propose(FreeDisk(session, count * OUTPUT_BYTES))


def test_oldest_output_goes_first_and_live_output_stays() -> None:
    chain = before_last_stage(Chain())
    assert not deleted(chain)
    free_all_disks(chain, 1)
    assert deleted(chain) == {"1-map": 2}
    free_all_disks(chain)
    assert deleted(chain) == {"1-map": 4, "1-reduce": 2}

    assert set(chain.end("2-reduce")) == {Verdict.WON}
    assert chain.started() == {spec.name: spec.tasks for spec in STAGES}


def test_expensive_output_goes_last() -> None:
    shuffles = [
        replace(STAGES[0], is_expensive=True),
        replace(STAGES[1], is_expensive=False),
        stage("2-map", 2, ("1-reduce", SHUFFLE)),
        STAGES[3],
    ]
    chain = before_last_stage(Chain(shuffles))
    free_all_disks(chain, 1)
    assert deleted(chain) == {"1-reduce": 2}


def test_deleted_output_is_recomputed_after_a_loss_and_kept_until_it_is_read() -> None:
    chain = before_last_stage(Chain())
    free_all_disks(chain)
    chain.lose(0)
    for _ in range(3):
        chain.tick()
    assert "recompute output that was deleted" in str(waiting_for(chain.state, chain.state.jobs[JOB]))

    for spec in STAGES:
        chain.end(spec.name)
        free_all_disks(chain)
    assert chain.state.jobs[JOB].all_sealed()
    assert chain.table("1-map").started == 8


def test_repeated_report_does_not_revive_deleted_output() -> None:
    chain = Chain()
    chain.tick()
    chain.tick()
    session, start = next((id, start) for id, start in chain.running("1-map") if id == chain.sessions[1])
    free_all_disks(before_last_stage(chain))
    chain.lose(0)
    assert chain.report(session, chain.result(start)) == Verdict.GONE


def test_heartbeat_frees_space_and_a_new_leader_repeats_the_instruction() -> None:
    chain = before_last_stage(Chain())
    session = chain.sessions[0]

    def discards(*, lacking_bytes: int, sequence: int) -> list[Discard]:
        heartbeat = WorkerHeartbeat(session, Epoch(chain.epoch), sequence, [], lacking_bytes=lacking_bytes)
        chain.leader.on_heartbeat(heartbeat, chain.now)
        proposals, instructs = chain.leader.tick(chain.state, chain.now)
        for proposal in proposals:
            chain.propose(proposal.command)
        return [item for instruct in instructs for item in instruct.items if isinstance(item, Discard)]

    assert not discards(lacking_bytes=1, sequence=chain.sequence[session])
    (lost,) = discards(lacking_bytes=0, sequence=chain.sequence[session])
    chain.new_leader()
    assert discards(lacking_bytes=0, sequence=0) == [lost]
    assert not discards(lacking_bytes=0, sequence=1)
    assert not chain.state.assigned.discards[session]


def test_full_disk_counts_as_a_failure_only_if_nothing_can_be_deleted() -> None:
    chain = before_last_stage(Chain())
    job = chain.state.jobs[JOB]
    failures = 0
    while not job.ended:
        chain.tick()
        for session, start in chain.running("2-reduce")[:1]:
            del chain.held[session][start.token]
            chain.report(session, AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "full", free_bytes=0))
            failures += 1

    assert job.state == JobState.FAILED and job.error is not None and "add workers or disk space" in job.error.message
    assert deleted(chain) and 1 <= failures - chain.table("2-reduce").fault_count <= len(chain.sessions)
