"""Multi-host faults: workers that lack paths, cannot reach each other, or are crashed by their tasks."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.client.remote.handle import result_of
from jobrunner.data.storage.options import DEFAULT_STORAGE
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.state.commands import (
    DrainWorkers,
    EndSession,
    LeaveSession,
    LoseOutput,
    PutChunk,
    RegisterSession,
    Submit,
)
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.jobs import job_status
from jobrunner.master.views.worker_status import worker_page
from jobrunner.protocol.client import HostRules, JobState, StageSpec, SubmitJob
from jobrunner.protocol.locations import encode_locations
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import Capacity, DenialKind, EndCause, HostInfo, InputPath, ResourceRequest, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitOutcome,
    CommitTaskResult,
    Denial,
    LossKind,
    MapResult,
    Start,
)
from jobrunner.support.errors import TaskError
from jobrunner.support.ids import AttemptId, JobId, SessionId, job_id_from_number
from jobrunner.support.spec.plan_values import DataHost
from tests.support.masters.fake_cluster import JOB, MAP, REDUCE, FakeCluster
from tests.support.masters.stage_graphs import shuffle_from

PATHS = ("/out", "/a", "/b")  # The first half of the maps reads /a, the second /b.
OPTIONS = pytest.mark.parametrize(
    "options",
    [
        {},
        {"resources": ResourceRequest(2_000)},
        {"located": True},
        {"resources": ResourceRequest(2_000), "located": True},
    ],
    ids=["plain", "wide", "located", "wide and located"],
)


class Hosts(FakeCluster):
    """A cluster in which worker N runs on host hN, and attempts fail as they would under the configured faults."""

    def __init__(self, workers: int, slots: int = 2) -> None:
        super().__init__()
        self.slots = slots
        self.lacks: dict[int, Sequence[str]] = {}
        self.kind = DenialKind.DEFINITE
        self.reaches: Callable[[int, int], bool] = lambda reader, source: True
        self.ran: list[tuple[int, AttemptId]] = []  # Successful attempts, with their workers.
        self.sessions: dict[int, SessionId] = {}
        self._processes = 0
        for number in range(workers):
            self.start(number)

    def start(self, number: int) -> None:
        self._processes += 1
        host, capacity = HostInfo(f"h{number}", "b", "n"), Capacity(1_000 * self.slots)
        address = f"10.0.0.{number}:7200"
        id: Any = self.propose(
            RegisterSession(f"d{number}", f"p{self._processes}", number, address, 1, host, self.slots, capacity)
        )
        self.sessions[number], self.held[id], self.sequence[id] = id, {}, 0

    def number(self, session: SessionId) -> int:
        return self.state.sessions.live[session].name

    def begin(
        self, maps: int = 6, reduces: int = 3, job: JobId = JOB, *, resources: ResourceRequest = ResourceRequest(),
        located: bool = False,
        **rules: int,
    ) -> None:  # fmt: skip
        locations = encode_locations([[DataHost(f"h{n % 3}")] for n in range(maps)])
        for data in (b"code", locations):
            self.propose(PutChunk(blob_hash(data), 0, len(data), data))
        stages = [StageSpec(MAP, TaskKind.MAP, maps, final=not reduces)]
        stages += [StageSpec(REDUCE, TaskKind.REDUCE, reduces, True, shuffle_from(MAP))] if reduces else []
        inputs = (InputPath("/a", 0, 0, maps // 2), InputPath("/b", 1, maps // 2, maps))
        code, output = blob_hash(b"code"), "/out" if job == JOB else f"/{job}"
        stages = [replace(stage, resources=resources) for stage in stages]
        submit = SubmitJob(
            job, "wc", output, code, code, stages, 4, 1, resources=resources, rules=HostRules(inputs, **rules)
        )
        self.propose(Submit(submit.with_locations(blob_hash(locations)) if located else submit))

    @property
    def record(self) -> JobRecord:
        return self.state.jobs[JOB]

    @property
    def status(self) -> JobStatus:
        return job_status(self.state, self.record)

    def step(self, *, but: Callable[[Start], bool] = lambda start: False) -> None:
        """Advance time by 0.2 s and end every runnable attempt."""
        self.now += 0.2
        self.tick()
        for session in [one for one in self.held if one in self.state.sessions.live]:
            for start in list(self.held[session].values()):
                running = self.state.assigned.by_token.get(start.token)
                if running is not None and not but(start):
                    self._end(session, start)
        assert encode_state(decode_state(encode_state(self.state))) == encode_state(self.state)

    def until(self, done: Callable[[], object], steps: int = 200, **options: Any) -> None:
        for _ in range(steps):
            if done():
                return
            self.step(**options)
        raise AssertionError(self.status)

    def to_end(self) -> JobStatus:
        self.until(lambda: self.record.cleaned_up)
        return self.status

    def _end(self, session: SessionId, start: Start) -> None:
        number, task, job = self.number(session), start.attempt, self.state.jobs[start.attempt.job]
        lacking = [PATHS.index(path) for path in self.lacks.get(number, ())]
        checked = [path for path in lacking if (start.check or 0) >> path & 1]
        needed = {1 + (task.partition >= job.stages[MAP].spec.tasks // 2)} if start.kind is TaskKind.MAP else {0}
        if denied := checked or [path for path in lacking if path in needed]:
            denials = tuple(Denial(path, self.kind, "is not mounted") for path in denied)
            cause = EndCause.NO_ACCESS if checked else EndCause.STORAGE
            del self.held[session][start.token]
            self.report(session, AttemptFailure(task, start.token, cause, "no access", denials=denials))
        elif start.inputs and not job.stages[MAP].complete:
            # It waits for the map output.
            pass
        elif start.inputs and (lost := self._unreachable(number, job)):
            del self.held[session][start.token]
            self.propose(LoseOutput(task, lost, LossKind.UNREACHABLE))
        else:
            self.ran.append((number, task))
            self.finish(session, start)
            if start.kind is TaskKind.MAP:
                self.leader.on_report(session, [MapResult(task, start.token, 0, 0, 0, {})], 10**6, self.now)

    def _unreachable(self, reader: int, job: JobRecord) -> list[AttemptId]:
        maps = job.stages[MAP]
        owners = enumerate(self.number(SessionId(owner)) for owner in maps.owner)
        lost = [partition for partition, owner in owners if owner != reader and not self.reaches(reader, owner)]
        return [AttemptId(job.submit.job, MAP, partition, maps.done_attempt[partition]) for partition in lost]

    def workers_of(self, stage: str, partitions: range = range(10**6)) -> set[int]:
        return {number for number, task in self.ran if task.stage == stage and task.partition in partitions}


def is_publication(start: Start) -> bool:
    return start.kind is TaskKind.PUBLISH


# --- paths -----------------------------------------------------------------------------------------------------------


@OPTIONS
def test_task_runs_only_on_workers_with_access_to_its_paths(options: dict[str, Any]) -> None:
    cluster = Hosts(3)
    cluster.lacks = {0: ["/out"], 1: ["/a"], 2: ["/b"]}
    cluster.begin(maps=24, reduces=6, **options)
    status = cluster.to_end()
    assert status.state is JobState.COMMITTED
    assert cluster.workers_of("map") == {0, 1, 2} and cluster.workers_of("reduce") == {1, 2}
    assert [(one.host, one.path) for one in sorted(status.excluded, key=str)] == list(
        zip(["h0", "h1", "h2"], PATHS, strict=True)
    )
    assert not any(stage.attempts["failed"] for stage in status.stages)
    assert not any(one.state == EndCause.STORAGE for one in cluster.record.unsuccessful)
    assert sum(one.state == EndCause.NO_ACCESS for one in cluster.record.unsuccessful) <= 3 * cluster.slots


@pytest.mark.parametrize("path", PATHS)
def test_job_fails_before_any_work_if_no_worker_has_access(path: str) -> None:
    cluster = Hosts(3)
    cluster.lacks = {number: [path] for number in range(3)}
    cluster.begin()
    status = cluster.to_end()
    assert status.state is JobState.FAILED and status.error is not None and status.error.kind == "no_access"
    assert status.error.message.startswith(f"no worker can access {path}: worker ")
    assert all(f"on h{number} " in status.error.message for number in range(3))
    assert status.stages[0].attempts["started"] == 0 and cluster.now < 5

    with pytest.raises(TaskError) as raised:
        result_of(status, DEFAULT_STORAGE)
    assert raised.value.fields["is_output_denied"] == (path == "/out")


def test_job_waits_without_workers_and_runs_once_one_has_access() -> None:
    cluster = Hosts(0)
    cluster.begin(access_timeout_ms=0)
    for _ in range(20):
        cluster.step()
    assert cluster.status.waiting_for == "the first worker to start"
    cluster.start(0)
    assert cluster.to_end().state is JobState.COMMITTED


@OPTIONS
@pytest.mark.parametrize("returns", [True, False])
def test_wait_for_only_host_with_input_is_bounded(options: dict[str, Any], returns: bool) -> None:
    cluster = Hosts(2)
    cluster.lacks = {1: ["/a"]}
    cluster.begin(maps=20, access_timeout_ms=8_000, **options)
    cluster.until(lambda: cluster.workers_of("map") == {0, 1})
    cluster.propose(EndSession(cluster.sessions[0], "lost"))
    cluster.new_leader()
    for _ in range(30):
        cluster.step()
    status = cluster.status
    assert status.waiting_for == "a worker that can access /a" and "on h1 (10.0.0.1:7200)" in status.waiting_behind
    if returns:
        cluster.start(0)
    assert cluster.to_end().state is (JobState.COMMITTED if returns else JobState.FAILED)
    assert cluster.workers_of("map", range(10)) == {0}


def test_input_changed_on_every_worker_fails_job_immediately() -> None:
    cluster = Hosts(2)
    cluster.begin(maps=20)
    cluster.until(lambda: cluster.workers_of("map"))
    cluster.lacks, cluster.kind = {0: ["/b"], 1: ["/b"]}, DenialKind.CHANGED
    error = cluster.to_end().error
    assert error is not None and error.kind == "input_changed" and "/b" in error.message and cluster.now < 10


def test_input_that_changes_before_the_first_task_does_not_blame_storage() -> None:
    cluster = Hosts(1)
    cluster.lacks, cluster.kind = {0: ["/b"]}, DenialKind.CHANGED
    cluster.begin()
    error = cluster.to_end().error
    assert error is not None and error.kind == "input_changed" and "access" not in error.message


def test_job_continues_when_storage_recovers() -> None:
    cluster = Hosts(1)
    cluster.begin()
    cluster.until(lambda: cluster.workers_of("map"))
    cluster.lacks, cluster.kind = {0: ["/out"]}, DenialKind.TEMPORARY
    for _ in range(100):
        cluster.step()
    assert cluster.status.waiting_for == "a worker that can access /out"
    assert cluster.record.unsuccessful_count < 30, "retries must back off"
    cluster.lacks = {}
    status = cluster.to_end()
    assert status.state is JobState.COMMITTED and status.excluded == ()


@pytest.mark.parametrize(("path", "kind"), [("/out", DenialKind.DEFINITE), ("/b", DenialKind.MISSING)])
@pytest.mark.parametrize("returns", [True, False])
def test_job_waits_briefly_for_vanished_mount(path: str, kind: DenialKind, returns: bool) -> None:
    cluster = Hosts(1)
    cluster.begin(maps=20)
    cluster.until(lambda: cluster.workers_of("map"))
    cluster.lacks, cluster.kind = {0: [path]}, kind
    cluster.until(lambda: cluster.now > 10)
    assert cluster.status.waiting_for == f"a worker that can access {path}"
    if returns:
        cluster.lacks = {}
    assert cluster.to_end().state is (JobState.COMMITTED if returns else JobState.FAILED)


@pytest.mark.parametrize("returns", [True, False])
def test_job_waits_for_host_that_restarts_before_its_mount(returns: bool) -> None:
    cluster = Hosts(1)
    cluster.begin(maps=20, access_timeout_ms=40_000)
    cluster.until(lambda: cluster.workers_of("map"))
    cluster.lacks, cluster.kind = {0: ["/b"]}, DenialKind.MISSING
    cluster.start(0)
    cluster.until(lambda: cluster.now > 30)
    assert cluster.status.waiting_for == "a worker that can access /b"
    if returns:
        cluster.lacks = {}
    error = cluster.to_end().error
    assert (error and error.kind) == (None if returns else "no_access")


@pytest.mark.parametrize("returns", [True, False])
def test_wait_for_draining_worker_with_sole_access_is_bounded(returns: bool) -> None:
    cluster = Hosts(2)
    cluster.lacks = {1: ["/out"]}
    cluster.propose(DrainWorkers([cluster.sessions[0]], True, "maintenance"))
    cluster.begin(access_timeout_ms=8_000)
    cluster.until(lambda: cluster.now > 6)
    status = cluster.status
    assert status.waiting_for == "a worker that can access /out"
    assert status.waiting_behind.startswith("worker 0 on h0 (10.0.0.0:7200) is draining; worker 1 ")
    if returns:
        cluster.propose(DrainWorkers([cluster.sessions[0]], False, ""))
    assert cluster.to_end().state is (JobState.COMMITTED if returns else JobState.FAILED) and cluster.now < 14


def test_slow_checks_of_hung_mounts_do_not_extend_wait_forever() -> None:
    cluster = Hosts(4, slots=1)
    cluster.begin(maps=20, access_timeout_ms=5_000)
    cluster.until(lambda: cluster.workers_of("map"))
    cluster.lacks, cluster.kind = {number: ["/b"] for number in range(4)}, DenialKind.TEMPORARY
    since: dict[int, float] = {}

    def hangs(start: Start) -> bool:
        return bool(start.check) and cluster.now < since.setdefault(start.token, cluster.now) + 4 + start.token % 3

    cluster.until(lambda: cluster.record.ended, but=hangs)
    assert cluster.job is JobState.FAILED


def test_committed_job_reports_abandoned_cleanup() -> None:
    cluster = Hosts(1)
    cluster.begin()
    cluster.until(lambda: cluster.running("cleanup"), but=lambda start: start.kind is TaskKind.CLEANUP)
    cluster.lacks = {0: ["/out"]}
    status = cluster.to_end()
    assert status.state is JobState.COMMITTED and "`jobrunner gc`" in status.warnings[-1]


def test_avoided_worker_gets_tasks_that_no_other_worker_can_run() -> None:
    cluster = Hosts(3)
    cluster.lacks = {1: ["/out"], 2: ["/out"]}
    cluster.step()
    cluster.leader.health.record_overtaken(cluster.sessions[0], "a task", cluster.now)
    cluster.begin()
    assert cluster.to_end().state is JobState.COMMITTED and cluster.now < 10


# --- interrupted publications ----------------------------------------------------------------------------------------


def lose_publisher(**rules: int) -> Hosts:
    """Return a cluster whose publisher was lost and whose other worker cannot access the output."""
    cluster = Hosts(2)
    cluster.lacks = {1: ["/out"]}
    cluster.begin(**rules)
    cluster.until(lambda: cluster.running("publish"), but=is_publication)
    cluster.propose(EndSession(cluster.sessions[0], "lost"))
    return cluster


def test_interrupted_publication_waits_for_access_and_then_commits() -> None:
    cluster = lose_publisher(access_timeout_ms=1_000)
    # It reboots without the mount.
    cluster.lacks[0] = ["/out"]
    cluster.start(0)
    for _ in range(100):
        cluster.step()
    status = cluster.status
    assert status.state is JobState.COMMITTING
    assert "can access /out" in (status.waiting_for or "")
    del cluster.lacks[0]
    assert cluster.to_end().state is JobState.COMMITTED


def test_interrupted_publication_times_out_with_unknown_outcome_and_no_cleanup() -> None:
    cluster = lose_publisher(commit_timeout_ms=5_000)
    error = cluster.to_end().error
    assert error is not None and error.kind == "outcome_unknown"
    assert "may or may not be published" in error.message and "jobrunner recover /out" in error.message
    assert not cluster.record.commit_stages["cleanup"].started


def test_persistently_failing_retraction_ends_with_unknown_outcome() -> None:
    cluster = Hosts(1)
    cluster.begin(commit_timeout_ms=5_000)
    cluster.until(lambda: cluster.running("publish"), but=is_publication)
    ((session, start),) = cluster.running("publish")
    del cluster.held[session][start.token]
    cluster.report(session, CommitTaskResult(start.attempt, start.token, CommitOutcome.REFUSED, "disk full"))
    for _ in range(200):
        cluster.step(but=lambda start: True)
        for session, start in cluster.running("retract"):
            cluster.fail(session, start, EndCause.STORAGE)
    error = cluster.status.error
    assert error is not None and error.kind == "outcome_unknown" and "on h0" in error.message


# --- links -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("workers", "reaches", "maps_max"),
    [
        (5, lambda reader, source: source != 2, 14),
        (5, lambda reader, source: reader != 2, 10),
        (6, lambda reader, source: reader > 1, 10),
        (5, lambda reader, source: (reader, source) != (1, 2), 10),
        (2, lambda reader, source: False, 20),
        (3, lambda reader, source: False, 30),
        (6, lambda reader, source: reader % 2 == source % 2, 30),
    ],
    ids=["closed port", "no way out", "two without a way out", "one link", "two alone", "three alone", "two sites"],
)
def test_job_commits_despite_broken_links(workers: int, reaches: Callable[[int, int], bool], maps_max: int) -> None:
    cluster = Hosts(workers)
    cluster.reaches = reaches
    cluster.begin(maps=10, reduces=10)
    status = cluster.to_end()
    assert status.state is JobState.COMMITTED and status.stages[0].attempts["started"] <= maps_max
    assert status.excluded and all(one.path is None and "10.0.0." in one.reason for one in status.excluded)


def test_worker_restarts_while_all_others_are_cut_off() -> None:
    """The search for an eligible worker then reaches the new session while the old one is being ended."""
    cluster = Hosts(3)
    cluster.begin(maps=6, reduces=6)
    cluster.until(lambda: cluster.running("reduce"), but=lambda start: bool(start.inputs))
    for reader, source in ((0, 1), (1, 0)):
        start = next(iter(cluster.held[cluster.sessions[reader]].values()))
        partition = cluster.record.stages[MAP].outputs_at(cluster.sessions[source])[0]
        cluster.propose(LoseOutput(start.attempt, [AttemptId(JOB, MAP, partition, 0)], LossKind.UNREACHABLE))
    cluster.start(2)
    assert cluster.to_end().state is JobState.COMMITTED


def test_later_jobs_avoid_unreachable_worker() -> None:
    cluster = Hosts(5)
    cluster.reaches = lambda reader, source: source != 2
    cluster.begin(maps=10, reduces=10)
    (excluded,) = cluster.to_end().excluded
    assert str(excluded).startswith("worker 2 on h2 (10.0.0.2:7200) is unreachable from worker ")
    infos = worker_page(cluster.state, set(), cluster.leader.health.reasons(cluster.now))[0]
    assert [(info.id, "unreachable" in info.reason) for info in infos if info.state == "avoided"] == [(2, True)]
    second = job_id_from_number(8)
    cluster.begin(maps=10, job=second)
    cluster.until(lambda: cluster.state.jobs[second].cleaned_up)
    assert not cluster.state.jobs[second].unsuccessful


def test_job_fails_naming_both_hosts_if_only_reader_cannot_reach_only_mapper() -> None:
    cluster = Hosts(2)
    cluster.lacks, cluster.reaches = {0: ["/out"], 1: ["/a"]}, lambda reader, source: False
    cluster.begin()
    status = cluster.to_end()
    assert status.error is not None and status.error.kind == "no_access"
    assert "worker 1 on h1 (10.0.0.1:7200) cannot fetch map output from worker 0 on h0" in status.error.message
    assert status.stages[0].attempts["done"] == 6


def test_repeatedly_vanishing_map_output_fails_job() -> None:
    cluster = Hosts(1)
    cluster.begin(maps=2, reduces=5)
    for _ in range(100):
        cluster.step(but=lambda start: bool(start.inputs))
        for session, start in cluster.running("reduce")[:1]:
            del cluster.held[session][start.token]
            lost = AttemptId(JOB, MAP, 0, cluster.record.stages[MAP].done_attempt[0])
            cluster.propose(LoseOutput(start.attempt, [lost], LossKind.MISSING))
    error = cluster.status.error
    assert error is not None and "missing 8 times, last on worker 0 (10.0.0.0:7200)" in error.message


# --- lost workers ----------------------------------------------------------------------------------------------------


def kill_workers_of(cluster: Hosts, is_deadly: Callable[[Start], bool], how: Callable[[int], object]) -> list[int]:
    """Run the job, killing each worker that runs a fatal attempt, up to 20 times. Return its task count each time."""
    company: list[int] = []
    for _ in range(300):
        cluster.step(but=lambda start: start.kind is TaskKind.MAP and len(company) < 20 and is_deadly(start))
        for number, session in list(cluster.sessions.items()):
            if len(company) < 20 and any(is_deadly(one) for _, one in cluster.running("map") if _ == session):
                company.append(len(cluster.state.assigned.by_session[session]))
                how(number)
                cluster.start(number)
        if cluster.record.cleaned_up:
            return company
    raise AssertionError(cluster.status)


@OPTIONS
@pytest.mark.parametrize("losses_max", [1, 3, 8])
def test_task_that_crashes_workers_is_isolated_and_fails_job(options: dict[str, Any], losses_max: int) -> None:
    """Map 0 is slow but harmless, and initially shares a worker with map 1."""
    cluster = Hosts(1, slots=4)
    cluster.begin(losses_max=losses_max, **options)
    sizes: list[int] = []

    def goes_on(start: Start) -> bool:
        running = {one.attempt.partition for _, one in cluster.running("map")}
        return start.kind is TaskKind.MAP and start.attempt.partition < 2 and 1 in running

    for _ in range(100):
        cluster.step(but=goes_on)
        for _, start in cluster.running("map"):
            if start.attempt.partition == 1:
                sizes.append(start.size.slots)
                cluster.start(0)
                break
    error = cluster.status.error
    assert error is not None and (error.kind, error.task) == ("lost_worker", f"{JOB}/map/1")
    assert "worker 0 on h0" in error.message
    assert len(sizes) == max(2, losses_max) and sizes[0] < 4 and set(sizes[2:] + sizes[-1:]) == {4}


def test_task_that_crashes_worker_is_retried_on_other_hosts_first() -> None:
    cluster = Hosts(4)
    cluster.begin(losses_max=5)
    hosts: list[int] = []
    kill_workers_of(cluster, lambda start: start.attempt.partition == 0, hosts.append)
    assert cluster.job is JobState.FAILED and len(hosts) == 5 and max(Counter(hosts).values()) == 2


@pytest.mark.parametrize("how", ["drain", "stop"])
def test_announced_losses_are_not_charged(how: str) -> None:
    cluster = Hosts(1)

    def announce(number: int) -> None:
        if how == "stop":
            cluster.propose(LeaveSession(cluster.sessions[number], "it was shut down"))
            return
        cluster.propose(DrainWorkers([cluster.sessions[number]], True, "preempted"))
        cluster.start(number)
        cluster.propose(DrainWorkers([cluster.sessions[number]], False, ""))

    cluster.begin(losses_max=2)
    assert len(kill_workers_of(cluster, lambda start: start.attempt.partition == 0, announce)) == 20
    assert cluster.job is JobState.COMMITTED


@pytest.mark.long
def test_task_that_triggers_sigterm_eventually_fails_job() -> None:
    cluster = Hosts(1, slots=1)
    cluster.begin(maps=2, reduces=0)
    for _ in range(400):
        cluster.step(but=lambda start: start.kind is TaskKind.MAP)
        if cluster.running("map"):
            cluster.propose(LeaveSession(cluster.sessions[0], "it was shut down"))
            cluster.start(0)
    error = cluster.status.error
    assert error is not None and error.kind == "lost_worker"


def test_losses_spread_over_tasks_do_not_fail_job() -> None:
    cluster = Hosts(1, slots=1)
    cluster.begin(maps=20, reduces=0, losses_max=3)
    assert len(kill_workers_of(cluster, lambda start: start.attempt.attempt == 0, lambda number: None)) == 20
    assert cluster.job is JobState.COMMITTED


def replace_all_workers(cluster: Hosts, *, but: Callable[[Start], bool]) -> None:
    cluster.wall_ms += 60_000
    for _ in range(3):
        cluster.step(but=but)
    for number in list(cluster.sessions):
        cluster.wall_ms += 100
        cluster.start(number)


def is_map(start: Start) -> bool:
    return start.kind is TaskKind.MAP


@pytest.mark.parametrize("workers", [3, 30])
def test_mass_losses_blame_no_task(workers: int) -> None:
    """Otherwise each task that was running both times would get a whole worker."""
    cluster = Hosts(workers)
    cluster.begin(maps=2 * workers, reduces=0, losses_max=3)
    for _ in range(3):
        replace_all_workers(cluster, but=is_map)
    maps = cluster.record.stages[MAP]
    assert maps.ends[EndCause.LOST_WORKER] >= 4 * workers
    assert not any(cluster.record.losses_of(maps, partition) for partition in range(maps.spec.tasks))


@pytest.mark.parametrize("maps", [1, 2])
def test_mass_losses_with_innocent_workers_are_excused_again_and_again(maps: int) -> None:
    """Two workers are always idle, so the maps cannot be the cause."""
    cluster = Hosts(maps + 2, slots=1)
    cluster.begin(maps=maps, reduces=0, losses_max=3)
    stage = cluster.record.stages[MAP]
    for _ in range(20):
        replace_all_workers(cluster, but=is_map)
        assert not any(cluster.record.losses_of(stage, partition) for partition in range(maps))
    assert stage.ends[EndCause.LOST_WORKER] == 20 * maps
    assert all(len(losses) <= 6 for losses in cluster.record.losses[MAP].values())


@pytest.mark.long
def test_task_that_crashes_its_worker_amid_mass_losses_eventually_fails_job() -> None:
    cluster = Hosts(3, slots=1)
    cluster.begin(maps=1, reduces=0, losses_max=3)
    for _ in range(104):
        replace_all_workers(cluster, but=is_map)
    assert cluster.status.error is not None and cluster.status.error.kind == "lost_worker"


def test_stage_whose_every_task_crashes_its_worker_still_fails() -> None:
    cluster = Hosts(4)
    cluster.begin(maps=8, reduces=0, losses_max=3)
    for _ in range(10):
        replace_all_workers(cluster, but=is_map)
    assert cluster.status.error is not None and cluster.status.error.kind == "lost_worker"
