"""Speculative execution: detects stragglers and starts a duplicate attempt on another worker.

An attempt is a straggler once it has run SLOW_FACTOR times its stage's typical run time, or sooner on a worker that is
known to be slow. The typical run time is the median of recent run times, and is used once FINISHED_TASKS_MIN tasks (or
half of a smaller stage) have finished. The first attempt to finish wins (see state/tasks.py). Commit tasks, such as the
publication of many files, are eligible too, since any number of workers can run them concurrently.

Speculative attempts use only idle slots, and a job can start at most `speculative_max` of them.

None of this state is replicated. A new leader rebuilds it from heartbeats and reports.
"""

from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator
from statistics import median

from jobrunner.master.apply.access import barred_workers
from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.fair_share import SharingRules, SlotLimits
from jobrunner.master.scheduling.scheduler import FailureTracker
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.job_lifecycle import NEEDS_LOCK
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import slots_for, task_resource_request
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.worker import HeldAttempt
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, Token

SLOW_FACTOR = 2.0
SLOW_MS_MIN = 1_000.0  # Minimum run time of a straggler. Below it, speculation would save little.
COMMIT_FACTOR = 2.5  # The typical run time of a commit task is assumed to be this multiple of SLOW_MS_MIN.
FINISHED_TASKS_MIN = 10
_RUN_TIMES_MAX = 31  # Number of recent run times kept per stage.


class StragglerFinder:
    """A tracker of long-running attempts that identifies the stragglers among them."""

    def __init__(self, slow_ms_min: float = SLOW_MS_MIN) -> None:
        self._slow_ms_min = slow_ms_min
        self._run_ms: dict[tuple[JobId, StageName], deque[float]] = {}
        self._medians: dict[tuple[JobId, StageName], float] = {}  # Cached medians of `_run_ms`.
        self._long_running: dict[SessionId, dict[Token, int]] = {}  # Run times of candidate stragglers.
        self._stragglers: dict[Token, float] = {}  # Each straggler's run time divided by the typical run time.
        # Original attempts that are racing a speculative one, by worker.
        self._racing: dict[SessionId, dict[Token, AssignedAttempt]] = {}

    def __bool__(self) -> bool:
        return bool(self._stragglers)

    def record_run_time(self, job: JobId, stage: StageName, run_ms: float) -> None:
        run_times = self._run_ms.get((job, stage))
        if run_times is None:
            run_times = self._run_ms[job, stage] = deque(maxlen=_RUN_TIMES_MAX)
        run_times.append(run_ms)
        self._medians.pop((job, stage), None)

    def on_heartbeat(self, session: SessionId, held: Iterable[HeldAttempt]) -> None:
        """Record the run times in a heartbeat. The caller must then call `find_stragglers`."""
        for token in self._long_running.pop(session, ()):
            self._stragglers.pop(token, None)
        long_running = {attempt.token: attempt.run_ms for attempt in held if attempt.run_ms >= self._slow_ms_min}
        if long_running:
            self._long_running[session] = long_running

    def find_stragglers(self, state: MasterState, session: SessionId, slowdown: float) -> None:
        """Identify a worker's stragglers. `slowdown` is its typical run time relative to other workers."""
        for token, run_ms in self._long_running.get(session, {}).items():
            running = state.assigned.by_token.get(token)
            factor = 0.0
            if running is not None:
                factor = self._slowdown(state, running, run_ms * max(1.0, slowdown))
            if factor >= SLOW_FACTOR:
                self._stragglers[token] = factor
            else:
                self._stragglers.pop(token, None)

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
        if run_ms < SLOW_FACTOR * self._medians[key]:  # The common case, which needs no partition sizes.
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
        rules: SharingRules,
        failures: FailureTracker,
        placements_max: int,
    ) -> list[Placement]:
        """Place speculative attempts in idle slots, slowest task first."""
        free = dict(sorted(capacity.free_slots().items(), key=lambda item: (-item[1], item[0])))
        limits = SlotLimits(state.assigned.slots, rules, capacity.slots)
        budgets: dict[JobId, int] = {}
        placements: list[Placement] = []
        for token in sorted(self._stragglers, key=lambda token: (-self._stragglers[token], token)):
            if not free or len(placements) >= placements_max:
                break
            del self._stragglers[token]  # If it is not placed now, its worker's next heartbeat adds it back.
            running = state.assigned.by_token.get(token)
            if running is None or running.size.milli_gpus:
                continue
            task = running.attempt
            job, stage = state.records_of(task)
            if running.kind not in COMMIT_KINDS and job.runs_alone(stage, task.partition):
                continue  # The task is suspected of bringing down its workers.
            if job.lacks_lock and running.kind in NEEDS_LOCK:  # The job does not hold its external lock.
                continue
            budget = budgets.setdefault(task.job, _speculative_attempts_left(job))
            failed = failures.of(task.job, task.stage, task.partition)
            excluded = {running.session} | failed | barred_workers(job, stage, task.partition)
            resources = task_resource_request(job, stage, task.partition, state.assigned.shapes)
            needed = ((id, slots_for(resources, state.assigned.shape_of(id))) for id in free if id not in excluded)
            fitting = ((id, slots) for id, slots in needed if 0 < slots <= free[id])  # 0 means the worker is too small.
            chosen, slots = next(fitting, (None, 0))
            if chosen is None or budget <= 0:
                continue
            if running.kind not in COMMIT_KINDS:
                if not limits.allows(job, slots):
                    continue
                limits.just_allocated.add(job.submit, slots)
            budgets[task.job] -= 1
            free[chosen] -= slots
            if not free[chosen]:
                del free[chosen]
            placements.append(Placement(task.job, task.stage, task.partition, chosen))
            self._racing.setdefault(running.session, {})[token] = running
        return placements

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
    task_slice = stage.slice_of(partition)  # `pieces` is the number of tasks that share a split partition.
    size = sum(sizes.bytes.get(number, 0) for number in range(task_slice.first, task_slice.end))
    return max(1.0, size / task_slice.pieces * stage.spec.tasks / max(1, sizes.total_bytes))


def _speculative_attempts_left(job: JobRecord) -> int:
    return job.submit.speculative_max - sum(stage.speculative_started for stage in job.stages.values())
