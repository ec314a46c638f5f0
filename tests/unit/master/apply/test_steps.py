"""Jobs of several steps: what is between two steps may be lost at any time, and is made again only where it is read."""

import pytest
from msgspec.structs import replace

from jobrunner.errors import Refused
from jobrunner.ids import AttemptId, SessionId, StageName
from jobrunner.master.state.commands import LoseOutput
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import map_outputs
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.values import Share, TaskKind
from jobrunner.protocol.worker import LossKind, Verdict
from tests.support.fake_cluster import JOB, FakeCluster
from tests.support.step_cluster import STAGES, Chain


@pytest.fixture
def chain() -> Chain:
    return Chain()


def test_each_step_begins_when_the_one_before_is_done(chain: Chain) -> None:
    """A map of the second step reads what the task with its number has made, and nothing else."""
    for stage, verdict in (("1-map", "accepted"), ("1-reduce", "accepted"), ("2-map", "accepted"), ("2-reduce", "won")):
        chain.tick()
        chain.tick()
        shares = [(start.reads, start.share) for _, start in chain.running(stage)]
        if stage == "2-map":
            assert sorted(shares, key=str) == [("1-reduce", Share(0, 0, 1)), ("1-reduce", Share(0, 1, 2))]
        assert set(chain.end(stage)) == {Verdict(verdict)}
    FakeCluster.end(chain)
    assert chain.state.jobs[JOB].cleaned_up and set(chain.started().values()) == {2, 4}


def test_a_lost_worker_costs_only_what_is_still_read(chain: Chain) -> None:
    """To make all of the first step again would double a long job."""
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


def test_what_was_lost_while_nobody_needed_it_is_made_again_when_somebody_does(chain: Chain) -> None:
    """The job would wait for ever for outputs on a worker that is long gone."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    for worker in (0, 1):
        chain.lose(worker)
    for _ in range(3):
        for stage in ("1-map", "1-reduce", "2-map", "2-reduce"):
            chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()
    assert chain.started() == {"1-map": 8, "1-reduce": 4, "2-map": 4, "2-reduce": 2}


def test_an_output_that_only_done_tasks_read_is_not_made_again(chain: Chain) -> None:
    """A reader that comes too late finds the source gone; nobody else needs it."""
    for stage in ("1-map", "1-reduce", "2-map"):
        chain.end(stage)
    gone = AttemptId(JOB, StageName("1-reduce"), 0, 0)
    chain.propose(LoseOutput(AttemptId(JOB, StageName("2-map"), 0, 0), [gone], LossKind.MISSING))
    assert chain.table("1-reduce").complete


def test_a_first_step_that_differs_when_it_runs_again_takes_back_all_that_was_made_of_it(chain: Chain) -> None:
    """Partitions of one output would be made of different inputs: keys missing, or there twice."""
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


def test_tasks_that_start_again_because_their_input_differs_count_once(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counters would be too high, and a job could fail for more bad records than it has."""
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
    assert chain.state.jobs[JOB].counters == {"tasks": 4 + 2 + 2 + 2}


def test_a_first_step_that_differs_after_a_partition_is_sealed_fails_the_job(chain: Chain) -> None:
    """What readers will see cannot be taken back."""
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


def test_readers_are_told_of_owners_that_are_gone_only_where_nobody_reads_them() -> None:
    """An output that is lost and not needed must not keep the second step's other maps from theirs."""
    chain = Chain([*STAGES[:2], StageSpec(StageName("2-map"), TaskKind.MAP, 2, True, StageName("1-reduce"))])
    chain.end("1-map")
    chain.end("1-reduce")
    table = chain.table("1-reduce")
    assert set(table.owner) == set(chain.sessions), "one on each worker"
    chain.tick()
    chain.tick()
    session, start = chain.running("2-map")[0]
    chain.held[session].pop(start.token)
    assert chain.report(session, chain.result(start)) == Verdict.WON
    done = start.attempt.partition
    chain.lose(chain.sessions.index(SessionId(table.owner[done])))
    outputs = map_outputs(chain.state, JOB, StageName("1-reduce"), 0)
    addresses = [outputs.owners[number].address for number in outputs.owner]
    assert not addresses[done] and addresses[1 - done]
    with pytest.raises(Refused, match="no partition needs it"):
        map_outputs(chain.state, JOB, StageName("1-map"), 0)


def test_a_restored_state_goes_on_in_the_middle_of_a_chain(chain: Chain) -> None:
    """A master that takes over from a snapshot must know what was made of what."""
    chain.end("1-map")
    chain.end("1-reduce")
    chain.state = decode_state(encode_state(chain.state))
    chain.new_leader()
    for stage in ("2-map", "2-reduce"):
        chain.end(stage)
        chain.end(stage)
    assert chain.state.jobs[JOB].all_sealed()
