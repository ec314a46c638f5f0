"""The sizes of partitions: what `status` reports, and the order in which they are reduced."""

import pytest

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.state.commands import LoseOutput, PutChunk, Submit
from jobrunner.master.state.tasks import TaskState
from jobrunner.master.views.jobs import job_list, job_status
from jobrunner.protocol.balancing import PartitionSizes
from jobrunner.protocol.client import ListJobs, StageSpec, SubmitJob
from jobrunner.protocol.status import HeavyKey
from jobrunner.protocol.values import (
    KeyWeight,
    PartitionWeight,
    TaskKind,
    Weights,
)
from jobrunner.protocol.worker import LossKind, MapResult, Start, Verdict
from jobrunner.support.ids import AttemptId
from tests.support.masters.fake_cluster import JOB, MAP, REDUCE, FakeCluster
from tests.support.masters.stage_graphs import shuffle_from

HEAVY = 1  # The partition with most of the rows.
MAPS, REDUCES = 4, 3


class SkewedCluster(FakeCluster):
    """A cluster of two workers in which each map writes a hundred times more to partition HEAVY than to the others."""

    def __init__(self) -> None:
        super().__init__()
        self.sessions = [self.register(number, slots=4) for number in range(2)]
        for data in (b"plan", b"code"):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [
            StageSpec(MAP, TaskKind.MAP, MAPS, False),
            StageSpec(REDUCE, TaskKind.REDUCE, REDUCES, True, shuffle_from(MAP)),
        ]
        submit = SubmitJob(JOB, "wc", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1)
        self.propose(Submit(submit))
        self.run_stage("setup")

    @property
    def job(self):  # type: ignore[no-untyped-def]
        return self.state.jobs[JOB]

    def result(self, start: Start) -> MapResult:
        sizes = tuple(PartitionWeight(p, 10_000 if p == HEAVY else 100, 5) for p in range(REDUCES))
        weights = Weights(sizes, (KeyWeight("'the'", 70), KeyWeight("'rare'", 2)))
        return MapResult(start.attempt, start.token, start.attempt.partition + 1, 15, 10_200, {"m": 1}, weights=weights)

    def end(self, stage: str, count: int = 100) -> list[Verdict]:
        """Finish the running attempts of a stage successfully."""
        self.tick()
        self.tick()
        verdicts = []
        for session, start in self.running(stage)[:count]:
            self.held[session].pop(start.token)
            verdicts.append(self.report(session, self.result(start)))
        return verdicts


@pytest.fixture
def cluster() -> SkewedCluster:
    return SkewedCluster()


def test_skew_is_reported() -> None:
    """The user must see why one task is slow."""
    cluster = SkewedCluster()
    cluster.end("map")
    assert list(cluster.job.stages) == ["map", "reduce"]
    skew = job_status(cluster.state, cluster.job).skew
    assert skew is not None
    assert (skew.median_bytes, skew.partitions[0].partition, skew.partitions[0].bytes) == (400, HEAVY, 40_000)
    assert skew.partitions[0].parts == 0
    assert skew.keys == [HeavyKey("'the'", 280)]
    assert job_list(cluster.state, ListJobs()).jobs[0].skew is None


def test_largest_partition_is_reduced_first() -> None:
    """If it started last, it would run alone while all other slots sat idle."""
    cluster = SkewedCluster()
    cluster.end("map")
    cluster.tick()
    cluster.tick()
    started = sorted(cluster.running("reduce"), key=lambda one: one[1].token)
    assert [start.attempt.partition for _, start in started] == [HEAVY, 0, 2]


def test_size_statistics_are_bounded_and_keep_largest() -> None:
    """A million partitions and keys must neither exhaust the masters' memory nor hide the largest partition."""
    sums = PartitionSizes()
    for number in range(2_000):
        sizes = tuple(PartitionWeight(number * 31 + p, 10 + p, 1) for p in range(31))
        weights = Weights(
            (PartitionWeight(1_000_000, 1_000, 9), *sizes), (KeyWeight("'hot'", 50), KeyWeight(f"{number}", 1))
        )
        sums.add(weights, file_bytes=2_000, file_rows=40)
    assert len(sums.bytes) <= 32_768 and len(sums.keys) <= 128
    assert sums.bytes[1_000_000] == 2_000_000 and sums.keys["'hot'"] == 100_000
    assert max(sums.bytes, key=lambda partition: sums.bytes[partition]) == 1_000_000


def test_stage_is_balanced_although_earlier_output_was_lost(cluster: SkewedCluster) -> None:
    """Reduces may start while lost maps rerun, so the choice of slices must not wait for those."""
    cluster.end("map", count=1)
    maps = cluster.job.stages[MAP]
    (lost,) = (partition for partition in range(MAPS) if maps.state_of(partition) == TaskState.DONE)
    others = cluster.running("map")
    cluster.propose(LoseOutput(AttemptId(JOB, REDUCE, 0, 0), [AttemptId(JOB, MAP, lost, 0)], LossKind.MISSING))
    for session, start in others:
        cluster.report(session, cluster.result(start))
    assert not maps.complete and cluster.job.stages[REDUCE].is_balanced
