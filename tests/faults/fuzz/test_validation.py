"""No input value may crash a master: a short fuzzer run, plus regression tests for its findings."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply import lost_output
from jobrunner.master.apply.containment import abandon_job
from jobrunner.master.service.server import MasterServer
from jobrunner.master.state.commands import (
    Assign,
    DropAttempts,
    EndAttempts,
    EndSession,
    ForgetJobs,
    Kill,
    Placement,
    Speculate,
)
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import SlotCounts
from jobrunner.master.state.tasks import AssignedAttempt, StageRecord
from jobrunner.master.views.jobs import OMITTED
from jobrunner.protocol.client import GetJob, JobState, ListJobs, StageSpec, SubmitJob, SubmitWithBlobs
from jobrunner.protocol.locations import check_locations, encode_locations
from jobrunner.protocol.values import EndCause, HostInfo, OutputFile, ResourceRequest, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitOutcome,
    CommitTaskResult,
    HeldAttempt,
    MapResult,
    OutputResult,
    RegisterWorker,
    Report,
    Start,
    WorkerHeartbeat,
)
from jobrunner.support.errors import ClusterUnavailable, RequestRefused, SpecError
from jobrunner.support.ids import JobId, SessionId, StageName, job_id_from_number
from jobrunner.support.spec.column_types import merge_schemas
from jobrunner.support.spec.plan_values import DataHost
from tests.faults.fuzz.campaign import COMMANDS, REQUESTS, Campaign
from tests.faults.fuzz.master import FuzzedMaster, through_wire
from tests.faults.fuzz.values import SCHEMAS
from tests.support.masters.invariants import check_state
from tests.support.masters.stage_graphs import chain_of, shuffle_from

MAP, REDUCE, SETUP, CLEANUP = map(StageName, ("map", "reduce", "setup", "cleanup"))
BLOB = blob_hash(b"blob")


def test_fuzzed_requests_are_rejected_or_executed() -> None:
    asked: set[Any] = set()
    # Any change to the messages changes what a seed reaches.
    for seed in range(2, 20):
        campaign = Campaign(seed, validated=True)
        campaign.run(200)
        asked |= campaign.asked
        if asked == set(REQUESTS) and JobState.COMMITTED in campaign.master.state.ended_counts:
            return
    pytest.fail("the fuzzer never committed a job, or omitted a request")


def test_fuzzed_commands_can_be_applied() -> None:
    campaign = Campaign(2, validated=False)
    campaign.run(200)
    assert campaign.master.applied == set(COMMANDS)


class Scene(FuzzedMaster):
    """A master with two workers."""

    def __init__(self, slots: int = 4) -> None:
        super().__init__()
        self.workers: list[SessionId] = [
            self.ask(RegisterWorker(f"d{n}", "p", n, f"w{n}:1", 1, HostInfo("h", "b", "n"), slots)).session
            for n in range(2)
        ]
        self.held: dict[SessionId, list[HeldAttempt]] = {session: [] for session in self.workers}
        self.tick()

    def ask(self, message: Any) -> Any:
        return through_wire(asyncio.run(self.requests.handle(message)), to_master=False)

    def submit(self, number: int = 1, *, tasks: int = 2, **fields: Any) -> JobId:
        """Submit a job, map-only by default. Nothing is assigned, because no worker has sent a heartbeat."""
        id, stages = job_id_from_number(number), [StageSpec(MAP, TaskKind.MAP, tasks, final=True)]
        job = replace(SubmitJob(id, "job", f"/out/{number}", BLOB, BLOB, stages, 1, 1), **fields)
        self.ask(SubmitWithBlobs(job, {BLOB: b"blob"}))
        return id

    def assign(self, job: JobId, stage: StageName, partition: int = 0) -> AssignedAttempt:
        assert self.apply(Assign([Placement(job, stage, partition, self.workers[0])])) == 1
        return list(self.state.assigned.by_token.values())[-1]

    def start(self, number: int = 1, **fields: Any) -> JobId:
        job = self.submit(number, **fields)
        setup = self.assign(job, SETUP)
        self.report(CommitTaskResult(setup.attempt, setup.token, CommitOutcome.DONE))
        return job

    def output(self, job: JobId, partition: int = 0, *, schema: str = "", **counters: int) -> OutputResult:
        running = self.assign(job, MAP, partition)
        files = [OutputFile("main", f"part-{partition}", 1, 1, "crc32:0", schema=schema)]
        return OutputResult(running.attempt, running.token, files, 0, counters)

    def report(self, *items: Any) -> None:
        self.ask(Report(self.workers[0], list(items)))

    def beat_and_tick(self) -> None:
        for session in self.workers:
            sequence = self.controller.workers[session].sequence
            self.controller.on_heartbeat(
                WorkerHeartbeat(session, self.controller.epoch, sequence, self.held[session]), 0.0
            )
        for instruct in self.tick():
            self.held[instruct.session] += [
                HeldAttempt(one.token, True) for one in instruct.items if isinstance(one, Start)
            ]

    def check(self) -> None:
        check_state(self.state)
        self.check_replica()


# --- validation and sizes ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"stages": [StageSpec(MAP, TaskKind.RETRACT, 1, True)]}, "has kind retract"),
        ({"name": "x" * 2_000}, "name must have at most 1024 characters, not 2000"),
        ({"job": "nonsense"}, "job must be j- followed by 26 characters, not 'nonsense'"),
        ({"resources": ResourceRequest(milli_gpus=-1)}, f"resources.milli_gpus must be from 0 to {2**63 - 1}, not -1"),
        ({"stages": []}, "number of stages must be from 1 to 1000, not 0"),
        ({"output": ""}, "length of the output must be from 1 to 8192, not 0"),
        ({"stages": [StageSpec(CLEANUP, TaskKind.MAP, 1, True)]}, "stage cannot be named cleanup"),
    ],
)
def test_invalid_job_is_rejected_naming_field(fields: dict[str, Any], message: str) -> None:
    scene = Scene()
    with pytest.raises(SpecError, match=message):
        scene.submit(**fields)
    assert not scene.state.jobs


def test_invalid_output_fails_job_naming_field() -> None:
    scene = Scene()
    job = scene.start()
    scene.report(scene.output(job, schema="no JSON"))
    assert "schema must be the column types of pairs or rows, not 'no JSON'" in scene.ask(GetJob(job)).error.message


def test_unvalidated_schemas_merge_without_exception() -> None:
    short = [schema for schema in SCHEMAS if len(schema) < 100_000]
    merged = {merge_schemas(one, other) for one in short for other in short if one != other}
    assert '["float","str"]' in merged and all(schema.encode() for schema in merged if schema)


def test_locations_that_expand_to_gigabytes_are_rejected() -> None:
    hosts = [[DataHost(f"host{number}")] for number in range(1_000)]
    check_locations(encode_locations(hosts), splits=1_000)
    with pytest.raises(RequestRefused, match="too large"):
        check_locations(encode_locations(hosts), splits=10)


def test_too_many_counters_fail_job_and_keep_job_list_readable() -> None:
    scene = Scene()
    job = scene.start(tasks=3, params={"large": "x" * 300_000})
    for partition, count in enumerate((2_000, 3_500)):
        assert scene.ask(GetJob(job)).state == JobState.RUNNING
        scene.report(scene.output(job, partition, **{f"{partition}{number:0199}": 1 for number in range(count)}))
    (status,) = scene.ask(ListJobs()).jobs
    assert status.error.kind == "counters" and "5500 counters" in status.error.message
    assert (status.params, status.counters) == ({OMITTED: "1"}, {OMITTED: 5_500})


def wide_schema(letter: str, chars: int) -> str:
    return f'["str",{{"{letter * chars}":"int"}}]'


def test_starts_with_wide_schema_fit_in_frames() -> None:
    """Each Start carries the schema, so 50 of them would not fit in one frame."""
    scene = Scene(slots=50)
    job = scene.start(tasks=101)
    scene.report(scene.output(job, schema=wide_schema("a", 30_000)))
    for _ in range(6):
        scene.beat_and_tick()
    assert [len(held) for held in scene.held.values()] == [50, 50]


def test_schema_larger_than_frame_fails_job() -> None:
    scene = Scene()
    job = scene.start(tasks=4)
    for partition, letter in enumerate("abc"):
        scene.report(scene.output(job, partition, schema=wide_schema(letter, 400_000)))
    for _ in range(2):
        scene.beat_and_tick()
    assert "schema" in scene.ask(GetJob(job)).error.message


# --- event orders found by the fuzzer ---------------------------------------------------------------------------------


def test_abandoned_cleanup_with_speculative_attempt_leaves_readable_snapshot() -> None:
    scene = Scene()
    job = scene.start()
    scene.apply(Kill(job, ""))
    first = scene.assign(job, CLEANUP)
    assert scene.apply(Speculate([Placement(job, CLEANUP, 0, scene.workers[1])])) == 1
    scene.report(AttemptFailure(first.attempt, first.token, EndCause.STORAGE, "no permission"))
    scene.check()
    scene.apply(ForgetJobs([job]))
    assert not scene.state.jobs and not scene.state.assigned.by_token
    scene.beat_and_tick()


def test_chain_with_already_finished_setup_keeps_slot_index_consistent() -> None:
    scene = Scene()
    stages = [StageSpec(MAP, TaskKind.MAP, 1, False), StageSpec(REDUCE, TaskKind.REDUCE, 1, True, shuffle_from(MAP))]
    job, worker = scene.start(stages=stages), scene.workers[0]
    scene.apply(Assign([Placement(job, stage, 0, worker, stage != SETUP) for stage in (SETUP, MAP, REDUCE)]))
    scene.check()
    scene.apply(DropAttempts(list(scene.state.assigned.by_token), EndCause.PREEMPTED, ""))
    scene.check()


# --- fault containment ------------------------------------------------------------------------------------------------


def inject_bug(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """Raise after a partition is sealed and before it is counted, which leaves the job inconsistent."""
    add_written = JobRecord.add_written

    def broken(job: JobRecord, files: list[OutputFile]) -> None:
        if job.submit.name == "unlucky":
            raise error
        add_written(job, files)

    monkeypatch.setattr(JobRecord, "add_written", broken)


def test_bug_in_apply_fails_only_its_job_on_all_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene()
    unlucky, other = scene.start(1, name="unlucky"), scene.start(2)
    items = [scene.output(other, 0), scene.output(unlucky, 0), scene.output(other, 1)]
    scene.assign(unlucky, MAP, 1)
    # From here on, the replica is restored from a snapshot.
    scene.check()
    inject_bug(monkeypatch, ZeroDivisionError())
    with pytest.raises(ClusterUnavailable):
        scene.report(*items)
    scene.check()
    assert scene.apply(EndAttempts(scene.workers[0], list(items))) == ["won", "gone", "won"]
    for _ in range(3):
        scene.beat_and_tick()
    assert scene.ask(GetJob(unlucky)).error.kind == "internal"
    assert {(one.attempt.job, one.kind) for one in scene.state.assigned.by_token.values()} <= {
        (unlucky, TaskKind.CLEANUP), (other, TaskKind.PUBLISH),
    }  # fmt: skip
    assert scene.state.jobs[unlucky].commit_stages[CLEANUP].started
    assert scene.ask(GetJob(other)).state == JobState.COMMITTING
    scene.check()


def test_bug_at_loss_of_worker_fails_only_its_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry cannot be repeated, so the jobs after the faulty one must still learn of the loss."""
    scene = Scene()
    stages = chain_of(("map", TaskKind.MAP, 1), ("reduce", TaskKind.REDUCE, 1))
    unlucky, other = scene.start(1, name="unlucky", stages=stages), scene.start(2, stages=stages)
    for job in (unlucky, other):
        running = scene.assign(job, MAP)
        scene.report(MapResult(running.attempt, running.token, 1, 1, 1, {}))
    monkeypatch.setattr(lost_output, "rerun_inputs", lambda state, job, *_: 1 / (job.submit.name != "unlucky"))

    assert scene.apply(EndSession(scene.workers[0], "lost")) is True

    scene.check()
    assert scene.state.jobs[unlucky].error.kind == "internal"
    assert (scene.state.jobs[other].state, scene.state.jobs[other].stages[MAP].done) == (JobState.RUNNING, 0)


@pytest.mark.parametrize(
    ("outcome", "state"), [(CommitOutcome.PUBLISHED, JobState.COMMITTED), (CommitOutcome.WITHDRAWN, JobState.FAILED)]
)
def test_retraction_decides_outcome_of_job_failed_during_publication(outcome: CommitOutcome, state: JobState) -> None:
    scene = Scene()
    job = scene.start(tasks=1)
    scene.report(scene.output(job))
    scene.tick()
    scene.assign(job, StageName("publish"))

    for replica in (scene.state, scene.replica):
        abandon_job(replica, replica.jobs[job])
    scene.check_replica()
    assert scene.ask(GetJob(job)).state == JobState.COMMITTING

    retraction = scene.assign(job, StageName("retract"))
    scene.report(CommitTaskResult(retraction.attempt, retraction.token, outcome))
    assert scene.ask(GetJob(job)).state == state


@pytest.mark.parametrize("error", [MemoryError(), RecursionError()], ids=repr)
def test_machine_dependent_error_is_not_contained(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    scene = Scene()
    item = scene.output(scene.start(name="unlucky"))
    inject_bug(monkeypatch, error)
    with pytest.raises(type(error)):
        scene.report(item)


def test_corrupt_index_is_not_contained() -> None:
    """Other masters, whose index is intact, would not fail the job."""
    scene = Scene()
    item = scene.output(scene.start())
    scene.state.assigned.slots = SlotCounts()
    with pytest.raises(KeyError):
        scene.report(item)


def test_bug_after_commit_point_never_fails_job(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene()
    job = scene.start(tasks=1)
    scene.report(scene.output(job))
    scene.tick()
    publish = scene.assign(job, StageName("publish"))
    monkeypatch.setattr(StageRecord, "record_output", lambda *args, **options: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        scene.report(CommitTaskResult(publish.attempt, publish.token, CommitOutcome.DONE))
    assert scene.state.jobs[job].state == JobState.COMMITTING


def test_leader_with_failing_ticks_records_event_and_transfers_leadership() -> None:
    events: list[str] = []
    server: Any = MasterServer.__new__(MasterServer)
    vars(server).update(
        state=None, _controller=object(), _failure_logged_at=float("-inf"),
        _requests=SimpleNamespace(changed=lambda: None), _corruption=SimpleNamespace(tick=lambda *_: 1 / 0),
        _config=SimpleNamespace(master_id=0), _roster=SimpleNamespace(own_address="m:1"),
        hand_over=lambda: "hands over",
        _propose_for=lambda _, proposal: events.append(proposal.command.what), _start_task=events.append,
    )  # fmt: skip
    for seconds in range(15):
        server.now = lambda seconds=seconds: seconds
        server._tick()
    assert events == ["cannot schedule", "cannot schedule", "hands over"]
