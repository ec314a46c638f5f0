"""A task that reads one other task starts when that has finished, and the producers run a bounded distance ahead."""

import pytest
from msgspec.structs import replace

from jobrunner.master.state.commands import LEVEL, RunInTurn
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import DELETED
from jobrunner.master.views.demand import slot_demand
from jobrunner.protocol.client import JobState, StageSpec
from jobrunner.protocol.values import ResourceRequest
from jobrunner.protocol.worker import MapResult, OutputResult, Verdict
from jobrunner.support.ids import SessionId
from tests.support.masters.fake_cluster import JOB, waiting_for
from tests.support.masters.stage_graphs import BROADCAST, ONE_TO_ONE, SHUFFLE, stage
from tests.support.masters.step_cluster import Chain

TASKS = 60
SLOTS = 8  # Of a `Chain`.
GPU = ResourceRequest(milli_gpus=1000)
DECODE = stage("decode", TASKS)
SCORE = stage("score", TASKS, ("decode", ONE_TO_ONE), output="main")


def running(chain: Chain, name: str) -> list[int]:
    chain.tick()
    chain.tick()
    return sorted(start.attempt.partition for _, start in chain.running(name))


def finish(chain: Chain, name: str, partition: int, *, other: int = 0) -> Verdict:
    ((session, start),) = (pair for pair in chain.running(name) if pair[1].attempt.partition == partition)
    del chain.held[session][start.token]
    return chain.report(session, chain.result(start, other))


def lose_fetched_input(chain: Chain) -> tuple[int, SessionId, MapResult | OutputResult]:
    """Lose an output that its reader has fetched. Return the task, and the reader's worker and unreported result."""
    chain.end("decode")
    running(chain, "score")
    lost = chain.table("decode").outputs_at(chain.sessions[1])[0]
    ((session, start),) = (pair for pair in chain.running("score") if pair[1].attempt.partition == lost)
    result = chain.result(start)
    chain.lose(1)
    return lost, session, result


def run_to_end(chain: Chain, *names: str) -> None:
    for _ in range(2 * TASKS):
        for name in names:
            chain.end(name)
        if chain.state.jobs[JOB].all_sealed():
            return
    raise AssertionError(waiting_for(chain.state, chain.state.jobs[JOB]))


def test_reader_takes_the_slot_of_its_producer_and_deletes_its_input() -> None:
    chain = Chain([DECODE, SCORE])
    assert running(chain, "decode") == list(range(SLOTS))
    finish(chain, "decode", 5)
    assert running(chain, "score") == [5] and len(running(chain, "decode")) == SLOTS - 1

    assert finish(chain, "score", 5) == Verdict.WON
    assert chain.table("decode").outputs == {DELETED: 1}
    run_to_end(chain, "decode", "score")
    assert chain.table("decode").started == chain.table("score").started == TASKS


def test_expensive_output_and_output_with_other_readers_stay() -> None:
    second_reader = stage("count", 1, ("decode", BROADCAST), output="main", first_split=TASKS)
    for stages in ([replace(DECODE, is_expensive=True), SCORE], [DECODE, SCORE, second_reader]):
        chain = Chain(stages)
        chain.end("decode")
        assert set(chain.end("score")) == {Verdict.WON}
        assert DELETED not in chain.table("decode").outputs


def test_producers_pause_for_a_reader_without_a_worker_also_after_a_restore() -> None:
    chain = Chain([DECODE, replace(SCORE, resources=GPU)])
    for _ in range(5):
        chain.end("decode")
        chain.state = decode_state(encode_state(chain.state))
        chain.new_leader()
    assert chain.table("decode").done == SLOTS

    demand = slot_demand(chain.state, chain.leader, now=chain.now, now_ms=0)
    assert [(kind.request, count) for kind, count in demand.tasks] == [(GPU, SLOTS)]


def test_gpu_is_requested_while_its_first_input_is_produced() -> None:
    chain = Chain([DECODE, replace(SCORE, resources=GPU)])
    running(chain, "decode")
    demand = slot_demand(chain.state, chain.leader, now=chain.now, now_ms=0)
    assert [(kind.request, count) for kind, count in demand.tasks] == [(ResourceRequest(), TASKS)]
    assert {kind.request for kind in demand.standby} == {ResourceRequest(), GPU}


def test_producers_pause_until_the_reader_has_its_broadcast() -> None:
    small = stage("small", 1, first_split=TASKS)
    chain = Chain([DECODE, small, stage("score", TASKS, ("decode", ONE_TO_ONE), ("small", BROADCAST), output="main")])
    chain.end("decode")
    assert running(chain, "small") == [0] and not running(chain, "decode") and not running(chain, "score")
    assert "52 waiting for score to catch up" in str(waiting_for(chain.state, chain.state.jobs[JOB]))
    run_to_end(chain, "small", "decode", "score")


def test_other_rows_from_a_rerun_restart_only_the_task_that_reads_them() -> None:
    chain = Chain([DECODE, SCORE])
    chain.end("decode")
    assert running(chain, "score") == list(range(SLOTS))
    kept, lost = (chain.table("decode").outputs_at(session)[0] for session in chain.sessions)
    finish(chain, "score", kept)
    chain.lose(1)

    assert lost in running(chain, "decode")
    assert finish(chain, "decode", lost, other=1) == Verdict.ACCEPTED
    run_to_end(chain, "decode", "score")
    assert chain.job == JobState.RUNNING and chain.table("score").last_attempt[kept] == 0


def test_rerun_is_cancelled_if_its_reader_finishes_with_the_lost_input() -> None:
    chain = Chain([DECODE, SCORE])
    lost, session, result = lose_fetched_input(chain)
    assert lost in running(chain, "decode")

    assert chain.report(session, result) == Verdict.WON
    assert lost not in running(chain, "decode")
    run_to_end(chain, "decode", "score")


def test_cancelled_rerun_forgets_its_worker_losses() -> None:
    """They would keep its stage from queuing tasks at workers until the job ends."""
    chain = Chain([DECODE, SCORE])
    lost, session, result = lose_fetched_input(chain)
    running(chain, "decode")
    (rerun,) = chain.table("decode").attempts_of(lost)
    chain.lose(chain.sessions.index(rerun.session))
    job = chain.state.jobs[JOB]
    assert lost in job.losses["decode"]

    assert chain.report(session, result) == Verdict.WON
    assert lost not in job.losses.get("decode", {})


def test_other_rows_from_a_rerun_fail_the_job_if_a_sealed_task_has_read_the_old_ones() -> None:
    chain = Chain([DECODE, SCORE, replace(SCORE, name="copy")])
    chain.end("decode")
    (first, *_) = running(chain, "copy")
    finish(chain, "copy", first)
    chain.lose(chain.sessions.index(chain.table("decode").owner[first]))
    chain.end("copy")
    chain.end("score")

    assert first in running(chain, "decode")
    finish(chain, "decode", first, other=1)
    assert chain.job == JobState.FAILED


def test_waiting_reducers_lend_their_slots_to_both_stages() -> None:
    middle = stage("score", TASKS, ("decode", ONE_TO_ONE))
    chain = Chain([DECODE, middle, stage("total", 2 * SLOTS, ("score", SHUFFLE), output="main")])
    while not chain.table("score").complete:
        chain.end("decode")
        chain.end("score")
    assert len(running(chain, "total")) == SLOTS

    chain.lose(0)
    for _ in range(2 * TASKS):
        chain.end("decode")
        chain.end("score")
    assert chain.table("score").complete
    run_to_end(chain, "total")


def overlapping_readers(stages: list[StageSpec], level: int = LEVEL) -> list[str]:
    """Return the stages that overlap their producers once the leader has seen the job, and after a restore."""
    chain = Chain(stages, level=level)
    restored = decode_state(encode_state(chain.state))
    return [name for name, table in restored.jobs[JOB].stages.items() if table.index.inlet]


def steps(letters: str, branch: str = "") -> list[StageSpec]:
    """Return a chain. `.` is a plain function, `e` an expensive one, and the other letters are models with requests."""
    requests = {
        "G": GPU,
        "g": ResourceRequest(milli_gpus=500),
        "M": ResourceRequest(memory_bytes=1 << 20),
        "C": ResourceRequest(milli_cpus=2_000),
    }
    stages: list[StageSpec] = []
    for number, letter in enumerate(letters):
        edges = [(stages[-1].name, ONE_TO_ONE)] if stages else []
        spec = stage(f"{branch}{number}", 1, *edges, first_split=1 if branch == "b" and not edges else 0)
        stages.append(replace(spec, resources=requests.get(letter, ResourceRequest()), is_expensive=letter in "eC"))
    return stages


@pytest.mark.parametrize(
    ("letters", "readers"),
    [(".G.G.", "12"), (".G.", "12"), ("M.M", "1"), ("C.C", "1"), ("G.g", "1"), ("e.G.e", "123")],
)
def test_only_the_first_of_several_models_overlaps(letters: str, readers: str) -> None:
    *stages, last = steps(letters)
    assert overlapping_readers([*stages, replace(last, final=True)]) == list(readers)


@pytest.mark.parametrize(("second", "readers"), [(".g", []), (".G", []), ("..", ["a1"])])
def test_nothing_overlaps_beside_a_model_in_another_branch(second: str, readers: list[str]) -> None:
    join = stage("join", 1, ("a1", SHUFFLE), ("b1", SHUFFLE), output="main")
    assert overlapping_readers([*steps(".G", "a"), *steps(second, "b"), join]) == readers


def test_level_1_keeps_the_overlap_that_its_masters_expect() -> None:
    *stages, last = steps(".G.G.g")
    assert overlapping_readers([*stages, replace(last, final=True)], level=1) == list("1234")


def test_overlap_that_has_begun_goes_on() -> None:
    chain = Chain([DECODE, SCORE])
    chain.end("decode")
    assert running(chain, "score")
    chain.propose(RunInTurn(JOB, [SCORE.name]))
    assert chain.table("score").index.inlet is not None


def test_other_branch_spares_the_process_of_a_model_that_overlaps() -> None:
    model = replace(stage("score", 2, ("decode", ONE_TO_ONE)), is_expensive=True)
    join = stage("join", 1, ("score", SHUFFLE), ("side", SHUFFLE), output="main")
    chain = Chain([stage("decode", 2), model, stage("side", TASKS, first_split=2), join])

    def next_side_tasks_spare() -> set[bool]:
        chain.end("side")
        running(chain, "side")
        return {start.is_pipelined for _, start in chain.running("side")}

    chain.end("decode")
    assert next_side_tasks_spare() == {True}
    chain.end("score")
    assert next_side_tasks_spare() == {False}
