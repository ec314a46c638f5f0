"""A fake cluster that drives the state machine and the leader's controller, without I/O."""

import pytest
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply import transitions
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.commands import (
    LEVEL,
    Command,
    CommandEntry,
    EndAttempts,
    Placement,
    PutChunk,
    RegisterSession,
    Submit,
    decode_entry,
    encode_entry,
)
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.views.map_outputs import MapOutputsCache
from jobrunner.master.views.wait_reasons import wait_reason
from jobrunner.protocol.client import JobState, StageSpec, SubmitJob
from jobrunner.protocol.map_outputs import MapOutputsReader
from jobrunner.protocol.values import (
    Capacity,
    EndCause,
    HostInfo,
    OutputFile,
    ResourceRequest,
    TaskKind,
)
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitOutcome,
    CommitTaskResult,
    Forget,
    HeldAttempt,
    MapOutputs,
    MapResult,
    OutputResult,
    Preload,
    Reclaim,
    Start,
    Stop,
    Verdict,
    WorkerHeartbeat,
)
from jobrunner.support.ids import Epoch, Hash, JobId, RecordPosition, SessionId, StageName, job_id_from_number
from tests.support.masters.invariants import check_state
from tests.support.masters.stage_graphs import shuffle_from

HOST = HostInfo("h", "b", "n")
JOB = job_id_from_number(7)
MAP, REDUCE = StageName("map"), StageName("reduce")


class FakeCluster:
    """A state machine, a leader, and fake workers that hold the attempts assigned to them."""

    def __init__(self, *, level: int = LEVEL) -> None:
        self.state = MasterState()
        self.state.level = level
        self.now = 0.0
        self.wall_ms = 1000
        self.epoch = 1
        self.held: dict[SessionId, dict[int, Start]] = {}
        self.sequence: dict[SessionId, int] = {}
        self.ready: set[int] = set()
        self.forgotten: list[JobId] = []
        self.preloads: list[tuple[SessionId, Preload]] = []
        self.new_leader()

    def new_leader(self) -> None:
        self.epoch += 1
        self.leader = Controller(Epoch(self.epoch), self.now, LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3))
        self.sequence = dict.fromkeys(self.sequence, 0)

    def propose(self, command: Command, epoch: int | None = None) -> object:
        entry = CommandEntry(self.state.level, self.wall_ms, Epoch(epoch or self.epoch), command)
        result = apply_entry(self.state, decode_entry(encode_entry(entry)))
        check_state(self.state)
        if isinstance(result, Exception):
            raise result
        return result

    def register(
        self, name: int, slots: int = 2, process: str = "p", capacity: Capacity = Capacity(), host: HostInfo = HOST
    ) -> SessionId:
        id = self.propose(RegisterSession(f"dir{name}", process, name, f"w{name}", 1, host, slots, capacity))
        assert isinstance(id, int)
        self.held.setdefault(SessionId(id), {})
        self.sequence[SessionId(id)] = 0
        return SessionId(id)

    def submit(
        self, maps: int = 2, reduces: int = 2, job: JobId = JOB, output: str = "/out",
        resources: ResourceRequest = ResourceRequest(), map_resources: ResourceRequest | None = None,
        lock_service: str = "", **more: int,
    ) -> object:  # fmt: skip
        for data in (b"plan" + job.encode(), b"code"):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [StageSpec(MAP, TaskKind.MAP, maps, final=not reduces)]
        if reduces:
            stages.append(StageSpec(REDUCE, TaskKind.REDUCE, reduces, final=True, edges=shuffle_from(MAP)))
        stages = [replace(stage, resources=resources) for stage in stages]
        stages[0] = replace(stages[0], resources=map_resources or resources, is_expensive=bool(more.get("expensive")))
        plan, code = blob_hash(b"plan" + job.encode()), blob_hash(b"code")
        submit = SubmitJob(job, "wc", output, plan, code, stages, more.get("failures_max", 4), 1, resources=resources,
                           lock_service=lock_service)  # fmt: skip
        return self.propose(Submit(submit))

    def heartbeat(self, session: SessionId) -> None:
        held = [HeldAttempt(start.token, True, self.waits(start)) for start in self.held[session].values()]
        self.leader.on_heartbeat(WorkerHeartbeat(session, Epoch(self.epoch), self.sequence[session], held), self.now)

    def waits(self, start: Start) -> bool:
        """Return whether an attempt waits for lost input. Those in `ready` have fetched all of it."""
        running = self.state.assigned.by_token.get(start.token)
        if running is None or not start.inputs or start.token in self.ready:
            return False
        job = self.state.jobs[start.attempt.job]
        return job.input_lost(job.stages[start.attempt.stage], start.attempt.partition)

    def tick(self, *, beats: bool = True) -> None:
        """Run one round: send heartbeats, tick the leader, apply its proposals and deliver its instructions."""
        if beats:
            for session in list(self.held):
                if session in self.state.sessions.live:
                    self.heartbeat(session)
        proposals, instructs = self.leader.tick(self.state, self.now)
        for proposal in proposals:
            self.propose(proposal.command)
            self.leader.proposal_completed(proposal.key)
        for instruct in instructs:
            self.sequence[instruct.session] = instruct.sequence
            for item in instruct.items:
                if isinstance(item, Start):
                    self.held[instruct.session][item.token] = item
                elif isinstance(item, Stop | Reclaim):
                    self.held[instruct.session].pop(item.token, None)
                elif isinstance(item, Forget):
                    self.forgotten.append(item.job)
                elif isinstance(item, Preload):
                    self.preloads.append((instruct.session, item))

    def listen(self, seconds: float) -> None:
        """Advance time at a real leader's tick interval, without any messages from workers."""
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            self.tick(beats=False)

    def running(self, stage: str) -> list[tuple[SessionId, Start]]:
        live = self.state.sessions.live
        return [(s, h) for s, held in self.held.items() if s in live for h in held.values() if h.attempt.stage == stage]

    def finish(self, session: SessionId, start: Start, digest: int | None = None) -> Verdict:
        attempt, token = start.attempt, start.token
        item: MapResult | OutputResult | CommitTaskResult
        if start.kind == TaskKind.MAP and not self.state.jobs[attempt.job].stages[MAP].spec.final:
            item = MapResult(attempt, token, attempt.partition + 10 if digest is None else digest, 1, 1, {"m": 1})
        elif start.kind in (TaskKind.REDUCE, TaskKind.MAP):
            table = self.state.jobs[attempt.job].stages[MAP]
            input_digest = table.digest_sum if start.kind == TaskKind.REDUCE else 0
            files = [OutputFile("main", f"part-{attempt.partition}", 1, 1, "crc32:0")]
            item = OutputResult(attempt, token, files, input_digest, {"r": 1})
        else:
            item = CommitTaskResult(
                attempt, token, CommitOutcome.WITHDRAWN if start.kind == TaskKind.RETRACT else CommitOutcome.DONE
            )
        self.held.get(session, {}).pop(token, None)
        return self.report(session, item)

    def report(self, session: SessionId, item: MapResult | OutputResult | CommitTaskResult | AttemptFailure) -> Verdict:
        verdicts = self.propose(EndAttempts(session, [item]))
        assert isinstance(verdicts, list)
        return Verdict(verdicts[0])

    def fail(
        self, session: SessionId, start: Start, cause: EndCause, position: RecordPosition | None = None
    ) -> Verdict:
        self.held[session].pop(start.token, None)
        return self.report(session, AttemptFailure(start.attempt, start.token, cause, "boom", "tb", position=position))

    def finish_all(self, stage: str) -> list[Verdict]:
        return [self.finish(s, h) for s, h in self.running(stage)]

    def run_stage(self, stage: str) -> None:
        for _ in range(20):
            self.tick()
            self.finish_all(stage)

    def run(self) -> None:
        for _ in range(100):
            self.tick()
            for stage in ("setup", "map", "reduce"):
                self.finish_all(stage)
        self.end()

    def end(self) -> None:
        for _ in range(20):
            self.tick()
            for stage in ("publish", "retract", "cleanup"):
                self.finish_all(stage)

    @property
    def job(self) -> JobState:
        return self.state.jobs[JOB].state


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


def start_job(cluster: FakeCluster, workers: int = 2, **more: int) -> list[SessionId]:
    sessions = [cluster.register(n) for n in range(workers)]
    cluster.submit(**more)
    cluster.tick()
    cluster.tick()
    cluster.finish_all("setup")
    cluster.tick()
    cluster.tick()
    return sessions


def finish_maps(cluster: FakeCluster) -> None:
    cluster.finish_all("map")
    cluster.tick()
    cluster.tick()


def heartbeat(cluster: FakeCluster, session: SessionId, run_ms: int, *, is_stalled: bool = False) -> None:
    """Send a heartbeat reporting that all of a worker's attempts have run for `run_ms`."""
    starts = cluster.held[session].values()
    held = [HeldAttempt(start.token, True, run_ms=run_ms, is_stalled=is_stalled) for start in starts]
    cluster.leader.on_heartbeat(
        WorkerHeartbeat(session, Epoch(cluster.epoch), cluster.sequence[session], held), cluster.now
    )


def run_slowly(cluster: FakeCluster, slow: SessionId, run_ms: int, *, is_stalled: bool = False) -> None:
    """Keep the slow worker running for `run_ms` while the others are idle."""
    for _ in range(3):
        for session in cluster.held:
            if session in cluster.state.sessions.live:
                heartbeat(cluster, session, run_ms if session == slow else 0, is_stalled=is_stalled)
        cluster.tick(beats=False)


def state_with_tasks(tasks: int) -> MasterState:
    """Return a state with one job of `tasks` maps, each assigned once."""
    state, session = MasterState(), WorkerSession(1, "d", "p", 0, "h:1", 1, HOST, 1)  # type: ignore[arg-type]
    state.sessions.register(session)
    state.assigned.begin_session(session.id, session.slots, session.capacity)
    stage = StageName("map")
    submit = SubmitJob(
        JobId("j-1"), "n", "/out", Hash("p"), Hash("c"), [StageSpec(stage, TaskKind.MAP, tasks, final=True)], 4, 1
    )
    job = state.jobs[submit.job] = state.active[submit.job] = JobRecord(submit)
    for partition in range(tasks):
        transitions.assign(state, job, job.stages[stage], Placement(submit.job, stage, partition, session.id))
    return state


def map_outputs(state: MasterState, job: JobId, stage: StageName) -> MapOutputs:
    """Return the locations of a stage's outputs, as a new worker would read them."""
    cache = MapOutputsCache(bytes_max=65_536)
    reader = MapOutputsReader(job, stage)
    while reader.outputs is None:
        reader.add(cache.part(state, reader.request(0)))
    return reader.outputs


def waiting_for(state: MasterState, job: JobRecord) -> str | None:
    reason = wait_reason(state, job)
    return reason.text if reason else None
