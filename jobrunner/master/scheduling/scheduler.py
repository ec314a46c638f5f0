"""The scheduler, which assigns tasks to workers.

- The next free slot goes to the first job in fair-share order (see fair_share.py). Within a job, maps precede reduces.
- Short attempts may be *prefetched*: queued at a worker that is running short attempts. That stops while a job earlier
  in the order is waiting for a free slot.
- The largest partitions are reduced first, so that they do not become stragglers.
- A job is set up only when workers will soon have capacity for it, because they then import its modules. Until then it
  waits on the masters, at no cost.
- Commit tasks (such as setup and publication) need no slot, so a job can be published while others fill the cluster.
- A task prefers the worker that stores most of its input, but no slot is left idle for the sake of locality.
- A failed task is retried on a different worker if there is one.
- A task is never assigned to a worker that cannot access its paths or the workers it depends on (see apply/access.py).

The record of where tasks have failed is not replicated, so a new leader may retry on the same worker. That is harmless.
"""

from collections.abc import Callable, Container
from heapq import heapify, heapreplace
from itertools import islice
from math import inf

import msgspec

from jobrunner.master.apply.access import barred_workers, later_requirements_may_differ, same_requirement_until
from jobrunner.master.scheduling.capacity import (
    Excludes,
    FittingWorkers,
    LeastLoadedWorkers,
    WideTask,
    WorkerCapacity,
    unfit_workers,
    workers_to_avoid,
)
from jobrunner.master.scheduling.fair_share import FairOrder, OpenJob, PendingWork, SlotLimits, UsageHistory, slots_left
from jobrunner.master.scheduling.locality import DataLocalMaps, InputLocator
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState, setup_queue_of
from jobrunner.master.state.resources import has_fitting_task, needs_extra_resources, task_resource_request
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.values import TaskKind
from jobrunner.support.backoff import Backoff
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName

TASKS_MAX = 10_000  # Failed tasks tracked per job. A job with more will fail anyway.
_BACKOFF = Backoff(first_s=0.1, max_s=5.0)


class TaskFailures(msgspec.Struct):
    sessions: set[SessionId] = msgspec.field(default_factory=set)
    count: int = 0
    pause_until: float = 0.0  # A commit task is not retried before this time.


class FailureTracker:
    def __init__(self) -> None:
        self._jobs: dict[JobId, dict[tuple[StageName, int], TaskFailures]] = {}

    def add(self, session: SessionId, attempt: AttemptId, now: float) -> None:
        """Record a failure that counts against the task. From the second failure on, a commit task backs off."""
        tasks = self._jobs.setdefault(attempt.job, {})
        if len(tasks) >= TASKS_MAX and (attempt.stage, attempt.partition) not in tasks:
            return
        failures = tasks.setdefault((attempt.stage, attempt.partition), TaskFailures())
        failures.sessions.add(session)
        failures.count += 1
        if failures.count > 1:
            failures.pause_until = now + _BACKOFF.pause_s(failures.count - 2)

    def __len__(self) -> int:
        return len(self._jobs)

    def of(self, job: JobId, stage: StageName, partition: int) -> set[SessionId]:
        """Return the workers on which a task has failed."""
        failures = self._jobs.get(job, {}).get((stage, partition))
        if failures is None:
            return set()
        return failures.sessions

    def is_paused(self, job: JobId, stage: StageName, now: float) -> bool:
        """Return whether a commit task is backing off after repeated failures."""
        failures = self._jobs.get(job, {}).get((stage, 0))
        return failures is not None and failures.pause_until > now

    def of_stage(self, job: JobId, stage: StageName) -> dict[int, set[SessionId]]:
        """Return the workers on which each task has failed."""
        tasks = self._jobs.get(job, {})
        return {partition: failures.sessions for (name, partition), failures in tasks.items() if name == stage}

    def keep_only(self, jobs: Container[JobId]) -> None:
        for job in [job for job in self._jobs if job not in jobs]:
            del self._jobs[job]


_SKIPPED_MAX = 1_000  # Tasks skipped per job and tick because they cannot run on any worker with capacity.
STARTING_JOBS_MAX = 4  # Per-worker limit on jobs that are being set up or awaiting their first task.
STARTED_JOBS_MAX = 32  # Per-worker limit on started jobs. Each has a process on every worker that runs its tasks.
_SETUP = StageName(TaskKind.SETUP.value)
PrefetchDepth = Callable[[JobRecord, StageRecord], int]


class OpenTasks:
    """A cursor over a job's assignable tasks, in scheduling order."""

    def __init__(self, job: JobRecord, stages: list[StageRecord]) -> None:
        self._job = job
        self._stages = iter(stages)
        self.stage: StageRecord | None = next(self._stages, None)
        self._tasks: list[int] = []
        self._position = self._requested = 0
        self.skipped = 0  # Tasks skipped because they cannot run on any worker with capacity.
        self.blocked = range(0)  # Tasks of `stage` that are excluded from all workers with capacity.

    def next(self, batch_size: int = 1) -> int | None:
        """Return the next task, or None once all stages are exhausted. `batch_size` is only a hint."""
        while self._position == len(self._tasks):
            if self.stage is None:
                return None
            if len(self._tasks) < self._requested:  # The stage is exhausted.
                self.leave_stage()
                continue
            self._requested = max(2 * self._requested, self._requested + batch_size)
            self._tasks = self._job.next_tasks(self.stage, self._requested)
        self._position += 1
        return self._tasks[self._position - 1]

    def leave_stage(self) -> None:
        self.stage = next(self._stages, None)
        self._tasks = []
        self.blocked = range(0)
        self._position = self._requested = 0

    def put_back(self) -> None:
        self._position -= 1


class Placer:
    """Task placement for one tick. `prefetch_depth` returns how many attempts of a stage may be queued per slot."""

    def __init__(
        self,
        state: MasterState,
        capacity: WorkerCapacity,
        pending_work: PendingWork,
        usage: UsageHistory,
        failures: FailureTracker,
        locator: InputLocator,
        prefetch_depth: PrefetchDepth,
        *,
        now: float,
        placements_max: int,
    ) -> None:
        self._state = state
        self._capacity = capacity
        self._pending_work = pending_work
        self._usage = usage
        self._failures = failures
        self._locator = locator
        self._prefetch_depth = prefetch_depth
        self._now = now
        self._placements_max = placements_max
        self._candidates: dict[int, LeastLoadedWorkers] = {}  # By prefetch depth.
        self._fitting = FittingWorkers(state, capacity, lambda job: usage.is_overdue(job, now))
        self._has_wide_tasks: dict[JobId, bool] = {}  # Whether a job's tasks may need several slots or a GPU.
        self._tasks: dict[JobId, OpenTasks] = {}
        self._data_local: dict[tuple[JobId, StageName], DataLocalMaps] = {}
        self._commit_workers: list[tuple[int, SessionId]] = []  # A heap of workers by attempt count.
        self._with_short_attempt: set[SessionId] = set()  # Workers for which `_has_short_attempt` is known to be true.
        self._placements_seen = 0  # Placements already scanned by `_has_short_attempt`.
        self.placements: list[Placement] = []
        self.waiting_job: JobRecord | None = None  # The job that is next in order but found no free slot.

    def place_all(self) -> list[Placement]:
        """Return the placements of this tick. There must be a schedulable worker."""
        for id, (job, stage) in self._pending_work.commit_tasks.items():
            is_paused = self._failures.is_paused(id, stage.spec.name, self._now)
            if len(self.placements) < self._placements_max and not is_paused:
                self._place_commit_task(job, stage)
        if self._pending_work.open:
            self._place_tasks()
        self._place_setups()
        return self.placements

    # --- tasks that need a slot --------------------------------------------------------------------------------------

    def _place_tasks(self) -> None:
        """Allocate free slots in fair-share order, then prefetch short attempts in the same order."""
        if self._capacity.reserved and self._place_reserved():
            return  # Continue in the next tick, when these slots count toward shares and limits.
        jobs = list(self._pending_work.open.values())
        is_full = not (self._capacity.free or self._state.assigned.queued)
        if is_full and not any(self._prefetch_depth(entry.job, entry.stages[0]) for entry in jobs):
            return  # All slots are running long attempts.
        # Skip jobs that fit no worker. Aging promotes the job that has waited longest, and would always pick them.
        shapes = self._state.assigned.shapes  # The slot counts and capacities of the live workers.
        jobs = [entry for entry in jobs if has_fitting_task(entry.job, entry.stages, shapes)]
        order = FairOrder(jobs, self._state.assigned.slots, self._usage, slots=self._capacity.slots, now=self._now)
        may_prefetch = True
        while (first := order.first()) is not None and len(self.placements) < self._placements_max:
            assert first.job is not None
            job = first.job.job
            tasks = self._tasks.get(job.submit.job) or OpenTasks(job, first.job.stages)
            self._tasks[job.submit.job] = tasks
            if tasks.stage is None:
                order.remove_first()
                continue
            if self._needs_extra_resources(job):
                self._schedule_wide_job(order, job, tasks, slots_left(used=first.slots, limit=first.slots_max))
                continue
            depth = 0 if order.is_capped else self._prefetch_depth(job, tasks.stage)
            if order.has_one_job and may_prefetch and not order.is_capped:
                self._fill_remaining_capacity(job, tasks, depth)
                return
            if self._place(job, tasks, depth=0):
                order.allocate_to_first()
            elif tasks.stage is None:
                order.remove_first()
            elif self._candidates_for(depth=0):
                may_prefetch = False  # The job cannot use the free slots, so it waits for another worker.
                order.remove_first()
            elif not (depth and may_prefetch):
                self.waiting_job = job  # Stop here. If later jobs prefetched, no slot would become free for this job.
                return
            elif self._place_many(job, tasks, depth, count_max=depth):
                order.allocate_to_first()
            else:
                order.remove_first()

    def _place_reserved(self) -> bool:
        """Place the tasks that now fit on the workers that were being emptied for them. Return whether any did."""
        limits = SlotLimits(self._state.assigned.slots, self._usage.rules, self._capacity.slots)
        placed = self._fitting.place_reserved(limits)
        self.placements += [Placement(task.job, task.stage, task.partition, session) for task, session in placed]
        return bool(placed)

    def _schedule_wide_job(self, order: FairOrder, job: JobRecord, tasks: OpenTasks, job_slots_left: float) -> None:
        """Schedule the next task of a job with wide tasks, which need several slots or a GPU.

        If the task is blocked by its queue's slot limit, or waits for a reserved worker, then the slots that it needs
        are set aside within that limit. Otherwise narrower tasks would take every slot that the limit allows.
        """
        if slots := self._place_wide(job, tasks, min(job_slots_left, order.queue_slots_left)):
            self._fitting.placed_jobs.add(job.submit.job)
            order.allocate_to_first(slots)
        elif order.is_capped:
            width = self._fitting.slots_needed.get(job.submit.job, 0)
            is_blocked_by_queue = order.queue_slots_left < width <= job_slots_left
            is_waiting = is_blocked_by_queue or self._capacity.is_reserved_for(job.submit.job)
            order.remove_first(reserved=width if is_waiting else 0)
        else:
            order.remove_first()

    def _needs_extra_resources(self, job: JobRecord) -> bool:
        is_wide = self._has_wide_tasks.get(job.submit.job)
        if is_wide is None:
            is_wide = self._has_wide_tasks[job.submit.job] = needs_extra_resources(job, self._state.assigned.shapes)
        return is_wide

    def _place_wide(self, job: JobRecord, tasks: OpenTasks, slots_max: float) -> int:
        """Place the next task of a job with wide tasks. Return the slots it takes, or 0 if no task fits now.

        The task may take at most `slots_max` slots. A worker is reserved for the first task that does not fit.
        A stage has `locations` if the hosts that store its splits are known. All tasks of a stage request the same
        resources, except those that ran out of `memory` or are `moving` their output off a draining worker.
        """
        if tasks.stage is not None and tasks.stage.spec.locations:
            return self._place_map(job, tasks, None, slots_max)
        id = job.submit.job
        has_reserved = False
        while (partition := tasks.next()) is not None and tasks.skipped < _SKIPPED_MAX:
            assert tasks.stage is not None
            if tasks.stage.spec.locations:  # `next` has advanced to this stage.
                return self._place_map(job, tasks, None, slots_max)
            name = tasks.stage.spec.name
            resources = task_resource_request(job, tasks.stage, partition, self._state.assigned.shapes)
            failed_workers = self._failures.of(id, name, partition)
            barred = unfit_workers(self._state, job, tasks.stage, partition, self._capacity)
            excludes = self._exclusion_test(failed_workers, barred)
            nearest = self._locator.nearest(job, tasks.stage, partition) if tasks.stage.spec.edges else None
            choice = self._fitting.take(resources, slots_max, excludes, preferred=nearest)
            if choice is None and failed_workers:  # The other workers may all be too small.
                choice = self._fitting.take(resources, slots_max, barred.__contains__)
            if choice is not None:
                session, slots = choice
                self.placements.append(Placement(id, name, partition, session))
                return slots
            if not has_reserved:
                self._fitting.reserve(WideTask(id, name, partition), resources, slots_max, barred)
                has_reserved = True
            is_uniform = resources == tasks.stage.spec.resources and not (tasks.stage.memory or tasks.stage.moving)
            if is_uniform and not later_requirements_may_differ(job, tasks.stage, partition):
                tasks.leave_stage()  # No task of this stage fits, but another stage may need fewer resources.
            tasks.skipped += 1
        return 0

    def _fill_remaining_capacity(self, job: JobRecord, tasks: OpenTasks, depth: int) -> None:
        """Allocate all remaining capacity to one job.

        If that takes several log entries, each entry fills a few workers, which reduces the number of workers to
        instruct after each entry. If there are too few tasks to fill all workers, they are spread evenly.
        """
        assert tasks.stage is not None
        candidates = self._candidates_for(depth)
        count = candidates.count()
        candidates.fills_one_worker_at_a_time = self._placements_max < count <= tasks.stage.open_count
        self._place_many(job, tasks, depth, count)

    def _place_many(self, job: JobRecord, tasks: OpenTasks, depth: int, count_max: int) -> int:
        count_max = min(count_max, self._placements_max - len(self.placements))
        placed = 0
        while placed < count_max and self._place(job, tasks, depth, count_max - placed):
            placed += 1
        return placed

    def _candidates_for(self, depth: int) -> LeastLoadedWorkers:
        candidates = self._candidates.get(depth)
        if candidates is None:
            candidates = self._candidates[depth] = LeastLoadedWorkers(self._capacity, depth, self._has_short_attempt)
        return candidates

    def _has_short_attempt(self, id: SessionId) -> bool:
        """Return whether a worker is running a short attempt or was assigned one in this tick."""
        if id in self._with_short_attempt:
            return True
        new_placements = self.placements[self._placements_seen :]
        self._placements_seen = len(self.placements)
        workers = self._with_short_attempt
        workers.update(
            placed.session for placed in new_placements if placed.session not in workers and self._is_short(placed)
        )
        queued_tokens = self._state.assigned.queued.get(id, ())
        assigned = self._state.assigned.by_session[id]
        if any(token not in queued_tokens and self._is_short(running.attempt) for token, running in assigned.items()):
            self._with_short_attempt.add(id)
        return id in self._with_short_attempt

    def _is_short(self, task: AttemptId | Placement) -> bool:
        job = self._state.jobs[task.job]
        stage = job.stage(task.stage)
        return stage is not None and self._prefetch_depth(job, stage) > 0

    def _place(self, job: JobRecord, tasks: OpenTasks, depth: int, batch_size: int = 1) -> bool:
        """Place a job's next task. Return False if there is no task or no capacity."""
        candidates = self._candidates_for(depth)
        id = job.submit.job
        if tasks.stage is not None and tasks.stage.spec.locations:
            return bool(candidates and self._place_map(job, tasks, candidates, inf))
        while candidates and (partition := tasks.next(batch_size)) is not None:
            assert tasks.stage is not None
            if tasks.stage.spec.locations:  # `next` has advanced to this stage.
                return bool(self._place_map(job, tasks, candidates, inf))
            if partition in tasks.blocked and tasks.skipped < _SKIPPED_MAX:
                tasks.skipped += 1
                continue
            failed_workers = self._failures.of(id, tasks.stage.spec.name, partition)
            excludes = None
            if failed_workers or job.exclusions.has_any:
                excludes = self._exclusion_test(failed_workers, barred_workers(job, tasks.stage, partition))
            nearest = None
            if tasks.stage.spec.edges:
                nearest = self._locator.nearest(job, tasks.stage, partition)
            session = candidates.take(excludes, preferred=nearest)
            if session is not None:
                self.placements.append(Placement(id, tasks.stage.spec.name, partition, session))
                return True
            may_skip = bool(failed_workers) or later_requirements_may_differ(job, tasks.stage, partition)
            if not may_skip or not candidates or tasks.skipped >= _SKIPPED_MAX:
                tasks.put_back()
                return False
            if not failed_workers:
                tasks.blocked = range(partition, same_requirement_until(job, tasks.stage, partition))
            tasks.skipped += 1
        return False

    def _place_map(
        self, job: JobRecord, tasks: OpenTasks, candidates: LeastLoadedWorkers | None, slots_max: float
    ) -> int:
        """Place a map, preferring the hosts that store its split. Return the slots that it takes, or 0 if none fits."""
        assert tasks.stage is not None
        id = job.submit.job
        stage = tasks.stage
        name = tasks.stage.spec.name
        maps = self._data_local.get((id, name))
        if maps is None:
            hosts = self._locator.hosts(self._state)
            failures = self._failures.of_stage(id, name)
            maps = DataLocalMaps(
                self._state, job, stage, hosts=hosts, capacity=self._capacity, fitting=self._fitting, failures=failures
            )
            self._data_local[id, name] = maps
        choice = maps.take(candidates, slots_max)
        if maps.is_exhausted:
            tasks.leave_stage()
        if choice is None:
            return 0
        partition, session, slots = choice
        self.placements.append(Placement(id, name, partition, session))
        return slots

    def _exclusion_test(self, failed_workers: set[SessionId], barred: set[SessionId]) -> Excludes:
        return workers_to_avoid(failed_workers, among=self._capacity.slots_of, barred=barred).__contains__

    # --- commit tasks, which need no slot ----------------------------------------------------------------------------

    def _place_setups(self) -> None:
        state = self._state
        setup_attempts = self._state.assigned.setup_attempts
        if len(state.queued) == len(setup_attempts):
            return
        setups_left = self._startable_job_count()
        queues = list(state.setup_queues.items())
        if setups_left <= 0:  # Each (queue, user, priority) with no started job may still start one, up to a limit.
            started_queues = {setup_queue_of(state.jobs[id]) for id in (*state.started, *setup_attempts)}
            queues = [(name, queue) for name, queue in queues if name not in started_queues]
            starting_count = len(self._pending_work.awaiting_first_task) + len(setup_attempts)
            setups_left = min(len(queues), 2 * STARTING_JOBS_MAX * len(self._capacity.slots_of) - starting_count)
        setups_left = min(setups_left, self._placements_max - len(self.placements))
        # Number the jobs round-robin across the queues, because the lowest number wins a tie.
        waiting = [
            OpenJob(position * len(queues) + number, job, [job.commit_stages[_SETUP]])
            for number, (_, queue) in enumerate(queues)
            for position, job in enumerate(islice(filter(self._may_set_up, queue.values()), max(0, setups_left)))
        ]
        counts = state.assigned.slots
        slots = self._capacity.slots
        order = FairOrder(waiting, counts, self._usage, slots=slots, now=self._now, once=True)
        while setups_left > 0 and (first := order.first()) is not None:
            assert first.job is not None
            self._place_commit_task(first.job.job, first.job.stages[0])
            setups_left -= 1
            order.allocate_to_first()

    def _may_set_up(self, job: JobRecord) -> bool:
        is_being_set_up = job.submit.job in self._state.assigned.setup_attempts
        if is_being_set_up or job.lacks_lock or self._failures.is_paused(job.submit.job, _SETUP, self._now):
            return False
        return not self._capacity.slots_of.keys() <= barred_workers(job, job.commit_stages[_SETUP], 0)

    def _startable_job_count(self) -> int:
        workers = len(self._capacity.slots_of)
        setup_attempts = len(self._state.assigned.setup_attempts)
        starting_count = len(self._pending_work.awaiting_first_task) + setup_attempts
        started_count = len(self._state.started) + setup_attempts
        return min(STARTING_JOBS_MAX * workers - starting_count, STARTED_JOBS_MAX * workers - started_count)

    def _place_commit_task(self, job: JobRecord, stage: StageRecord) -> None:
        """Place a commit task on the least loaded eligible worker, if there is one."""
        failed_workers = self._failures.of(job.submit.job, stage.spec.name, 0)
        by_session = self._state.assigned.by_session
        if not self._commit_workers:
            self._commit_workers = [(len(by_session[id]), id) for id in self._capacity.slots_of]
            heapify(self._commit_workers)
        load, chosen = self._commit_workers[0]
        excludes = self._exclusion_test(failed_workers, unfit_workers(self._state, job, stage, 0, self._capacity))
        if job.exclusions.denied or excludes(chosen):
            near_input = self._workers_near_input(job)
            candidates = [(id not in near_input, load, id) for load, id in self._commit_workers if not excludes(id)]
            if not candidates:
                return
            _, _, chosen = min(candidates)
        else:
            heapreplace(self._commit_workers, (load + 1, chosen))
        self.placements.append(Placement(job.submit.job, stage.spec.name, 0, chosen))

    def _workers_near_input(self, job: JobRecord) -> set[SessionId]:
        """Return the workers on the hosts of the job's first split, which may have access when others do not."""
        blob = next((stage.spec.locations for stage in job.split_stages if stage.spec.locations), None)
        if not blob:
            return set()
        hosts = self._state.blobs.locations(blob).of(0)
        return {id for host in hosts for id in self._locator.hosts(self._state).workers_on(host)}
