"""Stage graphs on the masters: validation, feature levels, readiness, and recomputation of lost output."""

import pytest
from msgspec.structs import replace

from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.stage_graph import check_graph
from jobrunner.protocol.worker import Verdict, WorkerHeartbeat
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Epoch
from tests.support.masters.fake_cluster import JOB
from tests.support.masters.stage_graphs import BROADCAST, HEADERS, ONE_TO_ONE, SHUFFLE, diamond, stage, two_outputs
from tests.support.masters.step_cluster import Chain

SOURCE = stage("a", 2)


@pytest.mark.parametrize(
    ("stages", "message"),
    [
        ([SOURCE, stage("b", 2, ("b", ONE_TO_ONE), output="main")], "stage b has an edge from b"),
        ([stage("a", 2, output="main"), stage("b", 2, ("a", SHUFFLE), output="main")], "earlier non-final stage"),
        ([SOURCE, stage("b", 2, ("a", SHUFFLE), ("a", ONE_TO_ONE), output="main")], "has kind reduce with edges"),
        ([SOURCE, stage("b", 2, ("a", SHUFFLE), ("a", BROADCAST), output="main")], "expect 2 and 1 partitions"),
        ([SOURCE, stage("b", 2, ("a", SHUFFLE), ("a", SHUFFLE), output="main")], "distinct"),
        ([SOURCE, stage("b", 2, ("a", HEADERS), output="main")], "must have one task"),
        ([SOURCE, stage("b", 1, ("a", HEADERS), ("a", SHUFFLE), output="main")], "has kind reduce with edges"),
        ([SOURCE, stage("b", 2, ("a", BROADCAST), output="main")], "stage b: its splits must follow"),
        ([SOURCE, stage("b", 2, ("a", SHUFFLE), output="side")], "no stage writes the output 'main'"),
    ],
)
def test_error_names_invalid_stage_of_graph(stages: list[StageSpec], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        check_graph(stages)


def test_side_stage_has_its_own_partitions() -> None:
    side = replace(stage("side", 1, ("a", SHUFFLE), output="main"), is_side=True)
    check_graph([SOURCE, stage("b", 2, ("a", SHUFFLE), output="main"), side])


def test_stage_waits_for_all_parents() -> None:
    cluster = Chain(diamond(2, 2))
    cluster.end("source")
    cluster.end("left")
    assert cluster.end("join") == []
    cluster.end("right")
    assert cluster.end("join") == [Verdict.WON] * 2


def test_starts_that_fill_an_instruction_do_not_wait_for_a_heartbeat() -> None:
    cluster = Chain(diamond(2, 8))
    for name in ("source", "left", "right"):
        cluster.end(name)
    cluster.tick()
    epoch = Epoch(cluster.epoch)
    # A task with two inputs counts as two items, so only one fits.
    limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, instructions_max=3)
    leader = Controller(epoch, cluster.now, limits)
    session = cluster.sessions[0]
    leader.on_heartbeat(WorkerHeartbeat(session, epoch, 0, []), cluster.now)
    instructions = [instruction for _ in range(3) for instruction in leader.tick(cluster.state, cluster.now)[1]]
    assert [len(instruction.items) for instruction in instructions] == [1, 1, 1]


@pytest.mark.parametrize("parent", ["left", "right"])
def test_input_digest_covers_every_edge(parent: str) -> None:
    cluster = Chain(diamond(2, 2))
    for name in ("source", "left", "right"):
        cluster.end(name)
    cluster.tick()
    cluster.tick()
    session, start = cluster.running("join")[0]
    cluster.table(parent).digest[0] += 1
    stale = cluster.result(start)
    cluster.table(parent).digest[0] -= 1
    assert cluster.report(session, stale) == Verdict.LOST


def test_shared_parent_is_recomputed_for_its_unfinished_consumer_only() -> None:
    cluster = Chain(two_outputs(4, 2))
    for name in ("source", "sums", "shares"):
        cluster.end(name)
    cluster.lose(0)
    assert cluster.end("source") == [Verdict.ACCEPTED] * 2
    cluster.end("side")
    assert cluster.state.jobs[JOB].all_sealed()
    assert (cluster.table("sums").started, cluster.table("shares").started) == (2, 2)
