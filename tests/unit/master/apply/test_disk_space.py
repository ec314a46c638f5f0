"""Map output that no unfinished task reads is deleted when a disk runs low, and recomputed if it is needed again."""

from msgspec.structs import replace

from jobrunner.master.state.commands import EndSession, FreeDisk
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import DELETED
from jobrunner.protocol.client import JobState, StageSpec
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure, Discard, Verdict, WorkerHeartbeat
from jobrunner.support.ids import Epoch, JobId, job_id_from_number
from tests.support.masters.fake_cluster import JOB, waiting_for
from tests.support.masters.stage_graphs import ONE_TO_ONE, SHUFFLE, stage
from tests.support.masters.step_cluster import STAGES, Chain

OUTPUT_BYTES = 10  # Of every task.
LARGE_BYTES = 2_000_000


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
    assert deleted(chain) == {"1-map": 4}

    assert set(chain.end("2-reduce")) == {Verdict.WON}
    assert chain.started() == {spec.name: spec.tasks for spec in STAGES}


def test_level_1_deletes_expensive_output_too_but_last() -> None:
    shuffles = [
        replace(STAGES[0], is_expensive=True),
        replace(STAGES[1], is_expensive=False),
        stage("2-map", 2, ("1-reduce", SHUFFLE)),
        STAGES[3],
    ]
    chain = before_last_stage(Chain(shuffles, level=1))
    free_all_disks(chain, 1)
    assert deleted(chain) == {"1-reduce": 2}
    free_all_disks(chain)
    assert deleted(chain) == {"1-map": 4, "1-reduce": 2}
    assert not chain.state.jobs[JOB].level_2_values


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


def fill_disk(chain: Chain, name: str, count: int = 1) -> None:
    """Let attempts of a stage run side by side, and fill their disk."""
    chain.tick()
    chain.tick()
    for session, start in chain.running(name)[:count]:
        del chain.held[session][start.token]
        chain.report(session, AttemptFailure(start.attempt, start.token, EndCause.STORAGE, "full", free_bytes=0))


def error_after_full_disks(chain: Chain, name: str, id: JobId = JOB) -> str:
    job = chain.state.jobs[id]
    for _ in range(50):
        fill_disk(chain, name)
    assert job.state == JobState.FAILED and job.error is not None
    return job.error.message


def one_worker(stages: list[StageSpec] = STAGES, *, output_bytes: int = LARGE_BYTES) -> Chain:
    chain = Chain(stages, workers=1)
    chain.output_bytes = output_bytes
    return chain


def test_full_disk_costs_cheap_output_first_and_then_expensive_output_as_far_as_needed() -> None:
    chain = before_last_stage(one_worker())
    fill_disk(chain, "2-reduce", count=2)
    assert deleted(chain) == {"1-map": 4}
    fill_disk(chain, "2-reduce", count=2)
    assert deleted(chain) == {"1-map": 4, "1-reduce": 1}
    assert not chain.table("2-reduce").fault_count
    assert "add workers or disk space" in error_after_full_disks(chain, "2-reduce")


def test_full_disk_does_not_cost_expensive_output_that_takes_a_few_kilobytes() -> None:
    chain = before_last_stage(one_worker(output_bytes=5_000))
    error_after_full_disks(chain, "2-reduce")
    assert deleted(chain) == {"1-map": 4}


def test_job_that_lacks_space_names_the_job_whose_expensive_output_stays() -> None:
    chain = before_last_stage(one_worker())
    other = job_id_from_number(8)
    chain.submit(maps=1, job=other, output="/other")
    chain.run_stage("setup")

    assert f"job {JOB}, whose expensive output takes 4 MB" in error_after_full_disks(chain, "map", other)
    assert deleted(chain) == {"1-map": 4}


def loop_after_a_late_loss() -> Chain:
    """Return six rounds of four tasks. Half of each round is lost, so the job is back at its first."""
    rounds = [stage(f"s{number}", 4, (f"s{number - 1}", SHUFFLE)) for number in range(1, 6)]
    chain = Chain([stage("s0", 4), *rounds, stage("last", 4, ("s5", SHUFFLE), output="main")])
    chain.output_bytes = LARGE_BYTES
    for number in range(6):
        chain.end(f"s{number}")
    chain.tick()
    chain.tick()
    chain.propose(EndSession(chain.sessions[1], "gone"))
    return chain


def test_full_disk_after_a_loss_costs_the_later_rounds_once() -> None:
    chain = loop_after_a_late_loss()
    fill_disk(chain, "s0")
    chain.state = decode_state(encode_state(chain.state))
    chain.new_leader()
    assert [table.done for table in chain.state.jobs[JOB].stages.values()] == [2, 0, 0, 0, 0, 0, 0]
    assert not chain.table("last").running and not chain.table("s0").fault_count

    for name in chain.state.jobs[JOB].stages:
        chain.end(name)
    assert chain.state.jobs[JOB].all_sealed()


def test_shortage_after_a_loss_counts_only_the_rounds_that_exist_at_once() -> None:
    chain = loop_after_a_late_loss()
    assert "room for 4 MB of the job's data, but it needs about 8 MB" in error_after_full_disks(chain, "s0")


def test_shortage_counts_only_the_stored_part_of_output_that_is_deleted_once_read() -> None:
    chain = one_worker([stage("decode", 100), stage("score", 100, ("decode", ONE_TO_ONE), output="main")])
    chain.end("decode")
    assert "room for 8 MB of the job's data, but it needs more" in error_after_full_disks(chain, "score")
