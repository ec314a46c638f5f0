"""Splitting of skewed partitions: when it happens, what each task reads, and recovery from lost output."""

import msgspec
import pytest

from jobrunner.errors import Unavailable
from jobrunner.ids import AttemptId, SessionId, StageName
from jobrunner.master.apply.state_machine import Containment
from jobrunner.master.state.commands import EndSession, LoseOutput, Offer, PutChunk, Submit
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import DIGEST_MASK, TaskState
from jobrunner.master.views.jobs import job_list, job_status
from jobrunner.planner.plan import blob_hash
from jobrunner.protocol.balancing import PartitionSizes
from jobrunner.protocol.client import ListJobs, StageSpec, SubmitJob
from jobrunner.protocol.status import HeavyKey
from jobrunner.protocol.values import (
    KeyWeight,
    OutputFile,
    PartitionWeight,
    Share,
    SplitRule,
    TaskKind,
    Weights,
)
from jobrunner.protocol.worker import BlockOffer, LossKind, MapDone, OutputDone, Start, Verdict
from jobrunner.spec.column_types import merge_schemas
from jobrunner.spec.notes import AttemptNotes
from tests.support.fake_cluster import JOB, MAP, REDUCE, FakeCluster
from tests.support.stage_graphs import shuffle_from

PARTS = StageName("reduce-parts")
RULE = SplitRule(factor=3, bytes_min=100, parts_max=2)
HEAVY = 1  # The partition that is split.
MAPS, REDUCES = 4, 3


class Splitting(FakeCluster):
    """A cluster of two workers in which each map writes a hundred times more to partition HEAVY than to the others."""

    def __init__(self, rule: SplitRule | None = RULE) -> None:
        super().__init__()
        self.schemas: dict[int, str] = {}  # Schemas of the tables that reduces write.
        self.sessions = [self.register(number, slots=4) for number in range(2)]
        for data in (b"plan", b"code"):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [
            StageSpec(MAP, TaskKind.MAP, MAPS, False),
            StageSpec(REDUCE, TaskKind.REDUCE, REDUCES, True, shuffle_from(MAP), is_foldable=True),
        ]
        submit = SubmitJob(JOB, "wc", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1, split=rule)
        self.propose(Submit(submit))
        self.run_stage("setup")

    @property
    def job(self):  # type: ignore[no-untyped-def]
        return self.state.jobs[JOB]

    def digest(self, start: Start) -> int:
        return (start.attempt.partition + 1) << (8 if start.kind is TaskKind.MERGE else 0)

    def input_digest(self, start: Start) -> int:
        """Return the digest of the input that an attempt would read now."""
        table = self.job.stages[start.inputs[0].stage]
        share = start.inputs[0].share or Share(0, 0, table.spec.tasks)
        return sum(table.digest[share.first : share.last]) & DIGEST_MASK

    def result(self, start: Start, digest: int | None = None, input_digest: int | None = None) -> MapDone | OutputDone:
        attempt, token = start.attempt, start.token
        digest = self.digest(start) if digest is None else digest
        if start.kind is TaskKind.MAP:
            sizes = tuple(PartitionWeight(p, 10_000 if p == HEAVY else 100, 5) for p in range(REDUCES))
            weights = Weights(sizes, (KeyWeight("'the'", 70), KeyWeight("'rare'", 2)))
            return MapDone(attempt, token, digest, 15, 10_200, {"m": 1}, weights=weights)
        input_digest = self.input_digest(start) if input_digest is None else input_digest
        if start.kind is TaskKind.MERGE:
            return MapDone(attempt, token, digest, 5, 50, {}, input_digest)
        own = self.schemas.get(attempt.partition, "")
        file = OutputFile("main", "part", 1, 1, "crc32:0", schema=merge_schemas(start.schema, own) or own)
        return OutputDone(attempt, token, [file], input_digest, {"r": 1})

    def end(self, stage: str, count: int = 100) -> list[Verdict]:
        """Finish the running attempts of a stage successfully."""
        self.tick()
        self.tick()
        verdicts = []
        for session, start in self.running(stage)[:count]:
            self.held[session].pop(start.token)
            verdicts.append(self.report(session, self.result(start)))
        return verdicts

    def start_of(self, stage: str, partition: int) -> tuple[SessionId, Start]:
        self.tick()
        self.tick()
        return next((s, start) for s, start in self.running(stage) if start.attempt.partition == partition)


@pytest.fixture
def cluster() -> Splitting:
    return Splitting()


def test_partition_far_above_median_is_split(cluster: Splitting) -> None:
    """It would otherwise finish last. The other reduces do not wait for its merges."""
    cluster.end("map")
    assert list(cluster.job.stages) == ["map", "reduce-parts", "reduce"]
    assert cluster.start_of("reduce-parts", 0)[1].inputs[0].share == Share(HEAVY, 0, 2)
    assert cluster.start_of("reduce-parts", 1)[1].inputs[0].share == Share(HEAVY, 2, 4)
    assert sorted(start.attempt.partition for _, start in cluster.running("reduce")) == [0, 2]
    assert cluster.end("reduce") == [Verdict.WON] * 2
    assert cluster.end("reduce-parts") == [Verdict.ACCEPTED] * 2
    _, start = cluster.start_of("reduce", HEAVY)
    assert (start.inputs[0].stage, start.inputs[0].share) == (PARTS, Share(0, 0, 2))
    assert cluster.end("reduce") == [Verdict.WON]
    assert cluster.job.all_sealed()


def test_split_job_is_listed_after_bug_in_masters(cluster: Splitting) -> None:
    """The masters discard the job's merge stage, but its tally still has the timings of the merges."""
    cluster.end("map")
    session, start = cluster.start_of("reduce-parts", 0)
    cluster.report(session, msgspec.structs.replace(cluster.result(start), notes=AttemptNotes(phase_us={"merge": 5})))
    with pytest.raises(Unavailable), Containment(cluster.state, JOB):
        raise ZeroDivisionError
    (status,) = job_list(cluster.state, ListJobs()).jobs
    assert status.error is not None and status.error.kind == "internal"


def test_skew_is_reported_but_not_split_without_rule() -> None:
    """A user-defined reducer may not be associative, but the user must still see why one task is slow."""
    cluster = Splitting(rule=None)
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
    cluster = Splitting(rule=None)
    cluster.end("map")
    cluster.tick()
    cluster.tick()
    started = sorted(cluster.running("reduce"), key=lambda one: one[1].token)
    assert [start.attempt.partition for _, start in started] == [HEAVY, 0, 2]


def test_worker_loss_reruns_its_merges(cluster: Splitting) -> None:
    """The reduce waits for them, but a late result based on the old merges is accepted if they are identical."""
    cluster.end("map")
    cluster.end("reduce-parts")
    owner = SessionId(cluster.job.stages[PARTS].owner[0])
    cluster.propose(EndSession(owner, "gone"))
    assert cluster.job.stages[PARTS].state_of(0) == TaskState.OPEN
    assert HEAVY in cluster.job.held_back(cluster.job.stages[REDUCE])
    for _ in range(6):
        cluster.end("map")
        cluster.end("reduce-parts")
        cluster.end("reduce")
    assert cluster.job.all_sealed()


def test_rewritten_split_partition_recomputes_lost_merges(cluster: Splitting) -> None:
    """The merges were lost while unneeded, and then a later part of the table widened the schema."""
    cluster.schemas = {0: '["str","float"]', HEAVY: '["str","int"]', 2: '["str","float"]'}
    cluster.end("map")
    cluster.end("reduce-parts")
    session, start = cluster.start_of("reduce", HEAVY)
    cluster.held[session].pop(start.token)
    assert cluster.report(session, cluster.result(start)) is Verdict.WON
    cluster.propose(EndSession(SessionId(cluster.job.stages[PARTS].owner[0]), "gone"))
    assert cluster.job.stages[PARTS].state_of(0) == TaskState.DONE, "no task needs this output"
    for stage in ("map", "reduce"):
        cluster.end(stage)
    cluster.tick()
    assert cluster.job.stages[PARTS].state_of(0) == TaskState.OPEN
    for stage in ("map", "reduce-parts", "reduce"):
        cluster.end(stage)
    cluster.tick()
    assert cluster.job.phase == JobPhase.COMMITTING


def test_merge_of_changed_map_output_is_rejected_and_rerun(cluster: Splitting) -> None:
    """Its rows would come from a map output that no other partition uses."""
    cluster.end("map")
    session, late = cluster.start_of("reduce-parts", 0)
    made = cluster.result(late)
    cluster.end("reduce-parts")
    parts, maps = cluster.job.stages[PARTS], cluster.job.stages[MAP]
    assert parts.complete
    reader = AttemptId(JOB, PARTS, 0, 0)
    lost = AttemptId(JOB, MAP, 0, maps.done_attempt[0])
    cluster.propose(LoseOutput(reader, [lost], LossKind.MISSING))
    where, again = cluster.start_of("map", 0)
    assert cluster.report(where, cluster.result(again, digest=99)) == Verdict.ACCEPTED
    assert parts.recorded == 0 and parts.open_count == 2
    assert cluster.report(session, made) == Verdict.LOST
    block = BlockOffer(made.attempt, made.token, 1 << 8, 5, 50, input_digest=3)
    assert cluster.propose(Offer(session, [block])) == [False]
    for _ in range(4):
        cluster.end("reduce-parts")
        cluster.end("reduce")
    assert cluster.job.all_sealed()
    assert cluster.state.locks.winners[(JOB, REDUCE)][0].input_digest == 99 + 2 + 3 + 4


def test_reduce_that_read_stale_merges_does_not_win(cluster: Splitting) -> None:
    """The output must not mix a merge's old result with its differing rerun."""
    cluster.end("map")
    cluster.end("reduce-parts")
    session, reduce = cluster.start_of("reduce", HEAVY)
    old = cluster.result(reduce)
    parts = cluster.job.stages[PARTS]
    lost = AttemptId(JOB, PARTS, 1, parts.done_attempt[1])
    cluster.propose(LoseOutput(reduce.attempt, [lost], LossKind.MISSING))
    where, again = cluster.start_of("reduce-parts", 1)
    assert cluster.report(where, cluster.result(again, digest=5)) == Verdict.ACCEPTED
    assert cluster.report(session, old) == Verdict.LOST
    for _ in range(4):
        cluster.end("reduce")
    assert cluster.job.all_sealed()


def test_offered_merge_is_accepted_if_its_map_output_is_current(cluster: Splitting) -> None:
    """A process crash must not lose finished merges."""
    cluster.end("map")
    session, start = cluster.start_of("reduce-parts", 0)
    made = cluster.result(start)
    number = cluster.sessions.index(session)
    maps = cluster.job.stages[MAP]
    mine = [
        BlockOffer(AttemptId(JOB, MAP, p, maps.done_attempt[p]), maps.done_token[p], maps.digest[p], 1, 1)  # type: ignore[arg-type]
        for p in maps.outputs_at(session)
    ]
    again = cluster.register(number, slots=4, process="p2")
    cluster.propose(Offer(again, mine))
    good = BlockOffer(made.attempt, made.token, 1 << 8, 5, 50, input_digest=made.input_digest)
    bad = msgspec.structs.replace(good, input_digest=made.input_digest + 1)
    assert cluster.propose(Offer(again, [bad])) == [False]
    assert cluster.propose(Offer(again, [good])) == [True]


def test_map_loss_does_not_stop_reduce_of_split_partition(cluster: Splitting) -> None:
    """That reduce reads only merge output, so it has no reason to wait."""
    cluster.end("map")
    cluster.end("reduce-parts")
    _, start = cluster.start_of("reduce", HEAVY)
    maps = cluster.job.stages[MAP]
    lost = AttemptId(JOB, MAP, 0, maps.done_attempt[0])
    cluster.propose(LoseOutput(AttemptId(JOB, REDUCE, 0, 0), [lost], LossKind.MISSING))
    cluster.tick()
    cluster.tick()
    assert start.attempt.partition in cluster.job.stages[REDUCE].running
    assert [one.attempt.partition for _, one in cluster.running("reduce") if not cluster.waits(one)] == [HEAVY]


def test_split_job_survives_snapshot_restore(cluster: Splitting) -> None:
    """A restored master must schedule and accept the same things as the others."""
    cluster.end("map")
    cluster.end("reduce-parts", count=1)
    restored = decode_state(encode_state(cluster.state))
    assert encode_state(restored) == encode_state(cluster.state)
    assert restored.jobs[JOB].stages[REDUCE].splits == {HEAVY: (0, 2)}


@pytest.mark.parametrize(
    ("sizes", "maps", "found"),
    [
        ([300, 10, 10, 10], 8, {0: 3}),  # Parts of bytes_min / factor each.
        ([600, 150, 150, 150], 8, {0: 4}),  # Parts are as large as the median.
        ([4000, 10, 10, 10], 8, {0: 4}),  # parts_max.
        ([4000, 10, 10, 10], 3, {0: 3}),  # No more parts than maps.
        ([4000, 10, 10, 10], 1, {}),
        ([4000, 2000, 2000, 1000], 8, {}),  # Not far above the median.
        ([290, 10, 10, 10], 8, {}),  # Too small to split.
        ([4000, 3000, 10, 10, 10], 8, {0: 4, 1: 4}),
        ([4000], 8, {}),  # A sole partition is its own median.
    ],
)
def test_split_depends_only_on_sizes(sizes: list[int], maps: int, found: dict[int, int]) -> None:
    """Each part costs a task and an extra read, so small ones are not worthwhile."""
    sums = PartitionSizes()
    weights = Weights(tuple(PartitionWeight(p, size, 1) for p, size in enumerate(sizes)))
    sums.add(weights, file_bytes=sum(sizes), file_rows=len(sizes))
    assert sums.skewed(SplitRule(3, 300, 4), partitions=len(sizes), maps=maps) == found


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


def test_partition_is_split_although_earlier_output_was_lost(cluster: Splitting) -> None:
    """Reduces may start while lost maps rerun, so the split must not wait for those."""
    cluster.end("map", count=1)
    maps = cluster.job.stages[MAP]
    (lost,) = (partition for partition in range(MAPS) if maps.state_of(partition) == TaskState.DONE)
    others = cluster.running("map")
    cluster.propose(LoseOutput(AttemptId(JOB, REDUCE, 0, 0), [AttemptId(JOB, MAP, lost, 0)], LossKind.MISSING))
    for session, start in others:
        cluster.report(session, cluster.result(start))
    assert not maps.complete and PARTS in cluster.job.stages
