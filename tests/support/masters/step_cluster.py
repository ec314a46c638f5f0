"""A fake cluster that runs a job with several steps."""

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.state.commands import LEVEL, EndSession, PutChunk, Submit
from jobrunner.master.state.tasks import DIGEST_MASK, StageRecord
from jobrunner.protocol.client import StageSpec, SubmitJob
from jobrunner.protocol.values import OutputFile, PartitionShare, TaskKind
from jobrunner.protocol.worker import MapResult, OutputResult, Start, Verdict, combine_digests
from jobrunner.support.ids import StageName
from tests.support.masters.fake_cluster import JOB, FakeCluster
from tests.support.masters.stage_graphs import one_to_one_from, shuffle_from

STAGES = [
    StageSpec(StageName("1-map"), TaskKind.MAP, 4, False),
    # Otherwise its output would be deleted as soon as it has been read.
    StageSpec(StageName("1-reduce"), TaskKind.REDUCE, 2, False, shuffle_from("1-map"), is_expensive=True),
    StageSpec(StageName("2-map"), TaskKind.MAP, 2, False, one_to_one_from("1-reduce")),
    StageSpec(StageName("2-reduce"), TaskKind.REDUCE, 2, True, shuffle_from("2-map")),
]


class Chain(FakeCluster):
    """Two workers with a slot for every task. A task's output digest is derived from its input."""

    def __init__(self, stages: list[StageSpec] = STAGES, *, workers: int = 2, level: int = LEVEL) -> None:
        super().__init__(level=level)
        self.output_bytes = 10  # Of every task.
        self.sessions = [self.register(number, slots=4) for number in range(workers)]
        for data in (b"plan", b"code"):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        submit = SubmitJob(JOB, "top", "/out", blob_hash(b"plan"), blob_hash(b"code"), stages, 4, 1)
        self.propose(Submit(submit))
        self.run_stage("setup")

    def table(self, stage: str) -> StageRecord:
        return self.state.jobs[JOB].stages[StageName(stage)]

    def result(self, start: Start, other: int = 0) -> MapResult | OutputResult:
        if start.earlier is not None:
            table, task = self.table(start.attempt.stage), start.attempt.partition
            read_before = self.state.jobs[JOB].input_digest(table, task) or 0
            return MapResult(start.attempt, start.token, table.digest[task], 1, 10, {}, read_before)
        digests = []
        for edge in start.inputs:
            read = self.table(edge.stage)
            share = edge.share or PartitionShare(0, 0, read.spec.tasks)
            digests.append(sum(read.digest[share.first : share.last]) & DIGEST_MASK)
        input_digest = combine_digests(digests)
        if self.table(start.attempt.stage).spec.final:
            return OutputResult(
                start.attempt, start.token, [OutputFile("main", "part", 1, 1, "crc32:0")], input_digest, {}
            )
        digest = (7 * input_digest + start.attempt.partition + 1 + other) & DIGEST_MASK
        return MapResult(start.attempt, start.token, digest, 1, self.output_bytes, {}, input_digest)

    def end(self, stage: str) -> list[Verdict]:
        """Successfully finish all currently runnable tasks of a stage."""
        self.tick()
        self.tick()
        ended = self.running(stage)
        for session, start in ended:
            self.held[session].pop(start.token)
        return [self.report(session, self.result(start)) for session, start in ended]

    def lose(self, worker: int) -> None:
        """Lose a worker and all its output, and restart it with an empty disk."""
        self.propose(EndSession(self.sessions[worker], "gone"))
        self.sessions[worker] = self.register(worker, slots=4, process=f"again {self.now}")

    def started(self) -> dict[str, int]:
        return {spec.name: self.table(spec.name).started for spec in STAGES}
