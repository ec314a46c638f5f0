"""Multi-step jobs: intermediate output can be lost at any time, and is recomputed only where needed."""

import pytest
from msgspec.structs import replace

from jobrunner.master.apply.access import open_requirements
from jobrunner.master.state.commands import LoseOutput, Offer
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.values import PartitionShare, TaskKind
from jobrunner.protocol.worker import BlockOffer, LossKind, MapResult, Verdict
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import AttemptId, SessionId, StageName
from tests.support.masters.fake_cluster import JOB, FakeCluster, map_outputs
from tests.support.masters.stage_graphs import one_to_one_from
from tests.support.masters.step_cluster import STAGES, Chain


@pytest.fixture
def chain() -> Chain:
    return Chain()


def test_step_starts_when_previous_step_is_done(chain: Chain) -> None:
    """Map N of the second step reads only the output of task N of the first."""
    for stage, verdict in (("1-map", "accepted"), ("1-reduce", "accepted"), ("2-map", "accepted"), ("2-reduce", "won")):
        chain.tick()
        chain.tick()
        shares = [(edge.stage, edge.share) for _, start in chain.running(stage) for edge in start.inputs]
        if stage == "2-map":
            assert sorted(shares, key=str) == [
                ("1-reduce", PartitionShare(0, 0, 1)),
                ("1-reduce", PartitionShare(0, 1, 2)),
            ]
        assert set(chain.end(stage)) == {Verdict(verdict)}
    FakeCluster.end(chain)
    assert chain.state.jobs[JOB].cleaned_up and set(chain.started().values()) == {2, 4}


@pytest.mark.parametrize("is_input_kept", [True, False])
def test_moving_output_off_unreachable_workers_requires_all_its_ancestors(is_input_kept: bool) -> None:
    """If only those workers can read the input, the move must not begin: it would be undone and repeated forever."""
    chain = Chain([STAGES[0], replace(STAGES[1], is_expensive=is_input_kept), *STAGES[2:]])
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    job = chain.state.jobs[JOB]
    assert [stage.spec.name for stage, _ in open_requirements(job)] == ["2-reduce"]
    job.exclusions.unreachable = chain.sessions
    assert [stage.spec.name for stage, _ in open_requirements(job)] == list(job.stages)


def test_worker_loss_reruns_only_needed_output(chain: Chain) -> None:
    """Rerunning the whole first step could double the job's run time."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    before = chain.started()
    lost = chain.sessions[0]
    maps = [p for p in range(2) if chain.table("2-map").owner[p] == lost]
    reduces = [p for p in maps if chain.table("1-reduce").owner[p] == lost]
    first = [p for p in range(4) if chain.table("1-map").owner[p] == lost] if reduces else []
    assert maps and len(first) < 4
    chain.lose(0)
    for stage in ("1-map", "1-reduce", "2-map", "2-reduce"):
        chain.end(stage)
    again = {stage: count - before[stage] for stage, count in chain.started().items()}
    assert again == {"1-map": len(first), "1-reduce": len(reduces), "2-map": len(maps), "2-reduce": 2}


def test_lost_output_is_recomputed_once_needed_again(chain: Chain) -> None:
    """The job would otherwise wait forever for output on a worker that was lost long ago."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    for worker in (0, 1):
        chain.lose(worker)
    for _ in range(3):
        for stage in ("1-map", "1-reduce", "2-map", "2-reduce"):
            chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()
    assert chain.started() == {"1-map": 8, "1-reduce": 4, "2-map": 4, "2-reduce": 2}


def test_output_read_only_by_finished_tasks_is_not_recomputed(chain: Chain) -> None:
    """A late reader finds the source gone, but no unfinished task needs it."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    gone = AttemptId(JOB, StageName("1-reduce"), 0, 0)
    chain.propose(LoseOutput(AttemptId(JOB, StageName("2-map"), 0, 0), [gone], LossKind.MISSING))
    assert chain.table("1-reduce").complete


def test_differing_rerun_of_first_step_invalidates_downstream_output(chain: Chain) -> None:
    """Partitions built from different inputs could have missing or duplicate keys."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    chain.lose(0)
    chain.lose(1)
    chain.tick()
    chain.tick()
    session, start = chain.running("1-map")[0]
    chain.held[session].pop(start.token)
    assert chain.report(session, chain.result(start, other=99)) == Verdict.ACCEPTED
    assert [chain.table(stage).recorded for stage in ("1-map", "1-reduce", "2-map")] == [4, 0, 0]
    for _ in range(3):
        for stage in ("1-map", "1-reduce", "2-map", "2-reduce"):
            chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()


def test_tasks_restarted_for_changed_input_are_counted_once(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    """Inflated counters could fail a job for more bad records than it has."""
    plain = chain.result
    counted = {"tasks": 1}
    monkeypatch.setattr(chain, "result", lambda *of, **other: replace(plain(*of, **other), counters=counted))
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    chain.lose(0)
    chain.lose(1)
    chain.tick()
    chain.tick()
    session, start = chain.running("1-map")[0]
    chain.held[session].pop(start.token)
    chain.report(session, chain.result(start, other=99))
    for _ in range(3):
        for stage in ("1-map", "1-reduce", "2-map", "2-reduce"):
            chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()
    assert chain.state.jobs[JOB].tally.counters == {"tasks": 4 + 2 + 2 + 2}


def test_differing_rerun_of_first_step_fails_job_after_seal(chain: Chain) -> None:
    """A sealed partition cannot be rolled back."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    chain.tick()
    chain.tick()
    session, start = chain.running("2-reduce")[0]
    chain.held[session].pop(start.token)
    assert chain.report(session, chain.result(start)) == Verdict.WON
    chain.lose(0)
    chain.lose(1)
    for stage in ("1-map", "1-reduce"):
        chain.tick()
        chain.tick()
        for session, start in chain.running(stage):
            chain.held[session].pop(start.token)
            chain.report(session, chain.result(start, other=99 if stage == "1-reduce" else 0))
    error = chain.state.jobs[JOB].error
    assert error is not None and "your reduce is not deterministic" in error.message


def test_readers_see_lost_owners_only_for_unneeded_output() -> None:
    """A lost but unneeded output must not block the second step's other maps from fetching their input."""
    chain = Chain([*STAGES[:2], StageSpec(StageName("2-map"), TaskKind.MAP, 2, True, one_to_one_from("1-reduce"))])
    chain.end("1-map")
    chain.end("1-reduce")
    table = chain.table("1-reduce")
    assert set(table.owner) == set(chain.sessions), "expected one on each worker"
    chain.tick()
    chain.tick()
    session, start = chain.running("2-map")[0]
    chain.held[session].pop(start.token)
    assert chain.report(session, chain.result(start)) == Verdict.WON
    done = start.attempt.partition
    chain.lose(chain.sessions.index(SessionId(table.owner[done])))
    outputs = map_outputs(chain.state, JOB, StageName("1-reduce"))
    addresses = [outputs.owners[number].address for number in outputs.owner]
    assert not addresses[done] and addresses[1 - done]
    with pytest.raises(RequestRefused, match="no partition needs it"):
        map_outputs(chain.state, JOB, StageName("1-map"))


def test_multi_step_job_continues_after_snapshot_restore(chain: Chain) -> None:
    """A restored master must know the lineage of each output."""
    chain.end("1-map")
    chain.end("1-reduce")
    chain.state = decode_state(encode_state(chain.state))
    chain.new_leader()
    for stage in ("2-map", "2-reduce"):
        chain.end(stage)
        chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()


@pytest.mark.parametrize(("before", "stage"), [(["1-map"], "1-reduce"), (["1-map", "1-reduce"], "2-map")])
def test_intermediate_output_from_replaced_input_is_rejected(chain: Chain, before: list[str], stage: str) -> None:
    """A slow task may finish after the first step has been rerun with other output."""
    for name in before:
        chain.end(name)
    chain.tick()
    chain.tick()
    stale = chain.result(chain.running(stage)[0][1])
    assert isinstance(stale, MapResult)
    chain.lose(0)
    chain.lose(1)
    chain.tick()
    chain.tick()
    session, start = chain.running("1-map")[0]
    chain.report(session, chain.result(start, other=99))
    block = BlockOffer(stale.attempt, stale.token, stale.digest, 1, 10, input_digest=stale.input_digest)
    assert chain.propose(Offer(session, [block])) == [False]
    assert chain.report(session, stale) == Verdict.LOST
    assert chain.table(stage).recorded == 0
