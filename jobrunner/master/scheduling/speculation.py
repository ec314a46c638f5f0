"""Speculative execution: detects stragglers and starts a duplicate attempt on another worker.

An attempt is a straggler once it has run SLOW_FACTOR times its stage's typical run time, or sooner on a worker that is
known to be slow. The typical run time is the median of recent run times, and is used once FINISHED_TASKS_MIN tasks (or
half of a smaller stage) have finished. The first attempt to finish wins (see state/tasks.py). Commit tasks, such as the
publication of many files, are eligible too, since any number of workers can run them concurrently.

An attempt of an expensive function is a straggler only if it has stalled, or if its worker is known to be slow.
Otherwise its records are just slow ones, and a duplicate would pay for the same calls, without a chance to win.

Speculative attempts use only idle slots, and a job can start at most `speculative_max` of them. An elastic cluster
is asked for such slots.

None of this state is replicated. A new leader rebuilds it from heartbeats and reports.
"""

from collections import Counter, deque
from collections.abc import Collection, Container, Iterable, Iterator
from statistics import median

from jobrunner.master.scheduling.capacity import FittingWorkers, WorkerCapacity
from jobrunner.master.scheduling.fair_share import SlotLimits
from jobrunner.master.scheduling.placement_rule import PlacementRule
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.job_lifecycle import NEEDS_LOCK
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.cluster import SlotKind
from jobrunner.protocol.worker import HeldAttempt
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token

SLOW_FACTOR = 2.0

# Minimum run time of a straggler. Below it, speculation would save little.
SLOW_MS_MIN = 1_000.0

# The typical run time of a commit task is assumed to be this multiple of SLOW_MS_MIN.
COMMIT_FACTOR = 2.5

FINISHED_TASKS_MIN = 10
_RUN_TIMES_MAX = 31  # Number of recent run times kept per stage.


class StragglerFinder:
    """A tracker of long-running attempts that identifies the stragglers among them."""

    def __init__(self, slow_ms_min: float = SLOW_MS_MIN) -> None:
        self._slow_ms_min = slow_ms_min
        self._run_ms: dict[tuple[JobId, StageName], deque[float]] = {}
        self._medians: dict[tuple[JobId, StageName], float] = {}  # Cached medians of `_run_ms`.
        self._fastest_ms: dict[tuple[JobId, StageName], dict[SessionId, float]] = {}  # Each worker's best run time.
        self._long_running: dict[SessionId, dict[Token, HeldAttempt]] = {}  # The candidates for stragglers.
        self._stragglers: dict[Token, float] = {}  # Each straggler's run time divided by the typical run time.
        # Original attempts that are racing a speculative one, by worker.
        self._racing: dict[SessionId, dict[Token, AssignedAttempt]] = {}

    def __bool__(self) -> bool:
        return bool(self._stragglers)

    def record_run_time(self, job: JobId, stage: StageName, session: SessionId, run_ms: float) -> None:
        fastest = self._fastest_ms.setdefault((job, stage), {})
        fastest[session] = min(run_ms, fastest.get(session, run_ms))
        run_times = self._run_ms.get((job, stage))
        if run_times is None:
            run_times = self._run_ms[job, stage] = deque(maxlen=_RUN_TIMES_MAX)
        run_times.append(run_ms)
        self._medians.pop((job, stage), None)

    def on_heartbeat(self, session: SessionId, held: Iterable[HeldAttempt]) -> None:
        """Record the run times in a heartbeat. The caller must then call `find_stragglers`."""
        for token in self._long_running.pop(session, ()):
            self._stragglers.pop(token, None)
        long_running = {attempt.token: attempt for attempt in held if attempt.run_ms >= self._slow_ms_min}
        if long_running:
            self._long_running[session] = long_running

    def long_running(self, session: SessionId) -> Iterable[HeldAttempt]:
        return self._long_running.get(session, {}).values()

    def find_stragglers(self, state: MasterState, session: SessionId, slowdown: float) -> None:
        """Identify a worker's stragglers. `slowdown` is its typical run time relative to other workers."""
        for token in self._long_running.get(session, ()):
            self._stragglers.pop(token, None)
        for running, factor in self._slow_attempts(state, session, slowdown):
            self._stragglers[running.token] = factor

    def _slow_attempts(
        self, state: MasterState, session: SessionId, slowdown: float
    ) -> Iterator[tuple[AssignedAttempt, float]]:
        for token, held in self._long_running.get(session, {}).items():
            running = state.assigned.by_token.get(token)
            if running is None:
                continue
            _, stage = state.records_of(running.attempt)
            if stage.spec.is_expensive and not held.is_stalled and not self._is_on_slow_worker(running, slowdown):
                continue
            factor = self._slowdown(state, running, held.run_ms * max(1.0, slowdown))
            if factor >= SLOW_FACTOR:
                yield running, factor

    def _is_on_slow_worker(self, running: AssignedAttempt, slowdown: float) -> bool:
        """A few tasks with slow records also raise a worker's `slowdown`, but not its best time in the stage."""
        key = (running.attempt.job, running.attempt.stage)
        fastest_ms = self._fastest_ms.get(key, {}).get(running.session)
        has_been_fast = fastest_ms is not None and fastest_ms < SLOW_FACTOR * median(self._run_ms[key])
        return slowdown >= SLOW_FACTOR and not has_been_fast

    def _slowdown(self, state: MasterState, running: AssignedAttempt, run_ms: float) -> float:
        """Return an attempt's run time divided by the typical run time, or 0.0 if it cannot be a straggler."""
        job, stage = state.records_of(running.attempt)
        partition = running.attempt.partition
        if partition in stage.speculative:
            return 0.0
        if running.kind in COMMIT_KINDS:
            return run_ms / (COMMIT_FACTOR * self._slow_ms_min)
        key = (job.submit.job, stage.spec.name)
        half_of_tasks = (stage.spec.tasks + 1) // 2
        if key not in self._run_ms or stage.done < min(FINISHED_TASKS_MIN, half_of_tasks):
            return 0.0
        if key not in self._medians:
            self._medians[key] = median(self._run_ms[key])

        # The common case, which needs no partition sizes.
        if run_ms < SLOW_FACTOR * self._medians[key]:
            return 0.0
        return run_ms / max(1.0, self._medians[key] * _relative_size(job, stage, partition))

    def ignore_jobs(self, state: MasterState, jobs: Collection[JobId]) -> None:
        """Drop the stragglers of these jobs until their workers' next heartbeats."""
        if not jobs:
            return
        for token in list(self._stragglers):
            running = state.assigned.by_token.get(token)
            if running is not None and running.attempt.job in jobs:
                del self._stragglers[token]

    def place(
        self,
        state: MasterState,
        capacity: WorkerCapacity,
        fitting: FittingWorkers,
        rule: PlacementRule,
        limits: SlotLimits,
        placements_max: int,
    ) -> list[Placement]:
        """Place speculative attempts in idle slots, slowest task first."""
        started = Counter[JobId]()
        placements: list[Placement] = []
        for token in sorted(self._stragglers, key=lambda token: (-self._stragglers[token], token)):
            if not capacity.free or len(placements) >= placements_max:
                break
            # If it is not placed now, its worker's next heartbeat adds it back.
            del self._stragglers[token]
            running = state.assigned.by_token.get(token)
            if running is None or not _may_duplicate(state, running, started):
                continue

            task = running.attempt
            job, stage = state.records_of(task)
            kind = _slot_for_duplicate(state, rule, running)
            excluded = {id for id in capacity.free if not kind.allows(state.sessions.live[id].place)}
            excluded |= rule.excluded(job, stage, task.partition)
            if stage.needs_slot(task.partition):
                choice = fitting.take(kind.request, limits.slots_left_for(job), excluded)
            else:
                choice = next(((id, 0) for id in capacity.free_slots() if id not in excluded), None)
            if choice is None:
                continue

            chosen, slots = choice
            limits.just_allocated.add(job.submit, slots)
            started[task.job] += 1
            placements.append(Placement(task.job, task.stage, task.partition, chosen))
            self._racing.setdefault(running.session, {})[token] = running
        return placements

    def demand(
        self, state: MasterState, rule: PlacementRule, health: WorkerHealth, limits: SlotLimits
    ) -> Iterator[tuple[JobId, SlotKind]]:
        """Yield a job and a kind of slot for each speculative attempt that `place` would start in such a slot."""
        started = Counter[JobId]()
        for session in self._long_running:
            for running, _ in self._slow_attempts(state, session, health.slowdown(session)):
                job, stage = state.records_of(running.attempt)
                # Open tasks would take any new slot first.
                needs_slot = stage.needs_slot(running.attempt.partition) and not stage.open_count
                if needs_slot and limits.allows(job, 1) and _may_duplicate(state, running, started):
                    limits.just_allocated.add(job.submit, 1)
                    started[job.submit.job] += 1
                    yield job.submit.job, _slot_for_duplicate(state, rule, running)

    def overtaken(self, state: MasterState, session: SessionId) -> Iterator[AttemptId]:
        """Yield, once each, this worker's attempts that lost to a speculative attempt."""
        racing = self._racing.get(session)
        if racing is None:
            return
        for token in [token for token in racing if token not in state.assigned.by_token]:
            attempt = racing.pop(token).attempt
            job = state.jobs.get(attempt.job)
            if job is None:
                continue
            stage = job.stage(attempt.stage)
            if stage is None or stage.state_of(attempt.partition) != TaskState.DONE:
                continue
            winner = state.locks.winner(attempt.job, attempt.stage, attempt.partition)
            winning_token = winner.token if winner is not None else stage.done_token[attempt.partition]
            if winning_token != token:
                yield attempt
        if not racing:
            self._racing.pop(session, None)

    def keep_only(self, jobs: Container[JobId]) -> None:
        self._run_ms = {key: times for key, times in self._run_ms.items() if key[0] in jobs}
        self._fastest_ms = {key: self._fastest_ms[key] for key in self._run_ms}
        self._medians.clear()

    def retain_workers(self, sessions: Container[SessionId]) -> None:
        for id in [id for id in self._long_running if id not in sessions]:
            self.on_heartbeat(id, ())
        self._racing = {id: raced for id, raced in self._racing.items() if id in sessions}


def _relative_size(job: JobRecord, stage: StageRecord, partition: int) -> float:
    """Return a partition's size relative to the average if it is known to be large, otherwise 1.0."""
    sizes = job.partition_sizes(stage)
    if sizes is None:
        return 1.0

    # `pieces` is the number of tasks that share a split partition.
    task_slice = stage.slice_of(partition)
    size = sum(sizes.bytes.get(number, 0) for number in range(task_slice.first, task_slice.end))
    return max(1.0, size / task_slice.pieces * stage.spec.tasks / max(1, sizes.total_bytes))


def _may_duplicate(state: MasterState, running: AssignedAttempt, just_started: Counter[JobId]) -> bool:
    """Return whether a straggler may get a second attempt, after those that its job has `just_started`."""
    job, stage = state.records_of(running.attempt)
    # Such a task is suspected of bringing down its workers.
    if running.kind not in COMMIT_KINDS and job.runs_alone(stage, running.attempt.partition):
        return False
    if job.lacks_lock and running.kind in NEEDS_LOCK:
        return False

    started = sum(other.speculative_started for other in job.stages.values())
    return started + just_started[job.submit.job] < job.submit.speculative_max


def _slot_for_duplicate(state: MasterState, rule: PlacementRule, running: AssignedAttempt) -> SlotKind:
    """Return the slot for a second attempt. It is optional, so it never falls back to where the task has failed."""
    job, stage = state.records_of(running.attempt)
    partition = running.attempt.partition
    kind = rule.slot_for(job, stage, partition)
    slow_place = state.sessions.live[running.session].place
    return SlotKind(kind.request, kind.avoided | {slow_place, *stage.faults.get(partition, ())})
