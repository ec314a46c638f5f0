"""The scheduler, which assigns tasks to workers.

- The next free slot goes to the first job in fair-share order (see fair_share.py). Within a job, maps precede reduces,
  but a stage precedes one that it overlaps. models.py has further rules for such a stage.
- Short attempts may be *prefetched*: queued at a worker that is running short attempts. That stops while a job earlier
  in the order is waiting for a free slot.
- The largest partitions are reduced first, so that they do not become stragglers.
- A job is set up only when workers will soon have capacity for it, because they then import its modules. Until then it
  waits on the masters, at no cost.
- Commit tasks (such as setup and publication) need no slot, so a job can be published while others fill the cluster.
- A task prefers the worker that stores most of its input. If that is one large output, it briefly waits for it.
- Copies of a draining worker's output need no slot either, so that they finish before the worker is gone.
- For every task, placement_rule.py says which workers it must stay away from.
"""

from collections.abc import Callable, Sequence
from heapq import heapify, heapreplace
from itertools import islice
from math import inf

from jobrunner.master.apply.access import later_requirements_may_differ, same_requirement_until
from jobrunner.master.scheduling.capacity import (
    FittingWorkers,
    LeastLoadedWorkers,
    WorkerCapacity,
)
from jobrunner.master.scheduling.fair_share import FairOrder, OpenJob, PendingWork, SlotLimits, UsageHistory, slots_left
from jobrunner.master.scheduling.locality import DataLocalMaps, InputLocator
from jobrunner.master.scheduling.placement_rule import PlacementRule, is_retry
from jobrunner.master.state.commands import Placement
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState, setup_queue_of
from jobrunner.master.state.resources import has_fitting_task, needs_extra_resources
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.protocol.values import TaskKind
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName

_COPIES_MAX = 2  # Concurrent copies of finished output on each worker.

# Tasks skipped per job and tick because they cannot run on any worker with capacity.
_SKIPPED_MAX = 1_000

# Per-worker limit on jobs that are being set up or awaiting their first task.
STARTING_JOBS_MAX = 4

# Per-worker limit on started jobs. Each has a process on every worker that runs its tasks.
STARTED_JOBS_MAX = 32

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
            if len(self._tasks) < self._requested:
                # The stage is exhausted.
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
        rule: PlacementRule,
        locator: InputLocator,
        prefetch_depth: PrefetchDepth,
        *,
        loaded_workers: Callable[[JobRecord, StageRecord], Sequence[SessionId]],
        now: float,
        placements_max: int,
    ) -> None:
        self._state = state
        self._capacity = capacity
        self._pending_work = pending_work
        self._usage = usage
        self._rule = rule
        self._locator = locator
        self._prefetch_depth = prefetch_depth
        self._loaded_workers = loaded_workers
        self._now = now
        self._placements_max = placements_max
        self._candidates: dict[int, LeastLoadedWorkers] = {}  # By prefetch depth.
        self.fitting = FittingWorkers(state, capacity, rule, lambda job: usage.is_overdue(job, now))
        self._has_wide_tasks: dict[JobId, bool] = {}  # Whether a job's tasks may need several slots or a GPU.
        self._tasks: dict[JobId, OpenTasks] = {}
        self._data_local: dict[tuple[JobId, StageName], DataLocalMaps] = {}
        self._commit_workers: list[tuple[int, SessionId]] = []  # A heap of workers by attempt count.
        self._with_short_attempt: set[SessionId] = set()  # Workers for which `_has_short_attempt` is known to be true.
        self._placements_seen = 0  # Placements already scanned by `_has_short_attempt`.
        self._waiting_stages: set[tuple[JobId, StageName]] = set()  # Some of their tasks wait for a certain worker.
        self.placements: list[Placement] = []
        self.waiting_job: JobRecord | None = None  # The job that is next in order but found no free slot.

    def place_all(self) -> list[Placement]:
        """Return the placements of this tick. There must be a schedulable worker."""
        for job, stage in self._pending_work.commit_tasks.values():
            is_paused = self._rule.is_paused(job, stage.spec.name)
            if len(self.placements) < self._placements_max and not is_paused:
                self._place_commit_task(job, stage)
        if self._pending_work.open:
            self._place_copies()
            self._place_tasks()
        self._locator.note_idle_slots(self._waiting_stages if self._capacity.free else (), self._now)
        self._place_setups()
        return self.placements

    # --- tasks that need a slot --------------------------------------------------------------------------------------

    def _place_tasks(self) -> None:
        """Allocate free slots in fair-share order, then prefetch short attempts in the same order."""
        if self._capacity.reserved and self._place_reserved():
            # Continue in the next tick, when these slots count toward shares and limits.
            return

        jobs = list(self._pending_work.open.values())
        is_full = not (self._capacity.free or self._state.assigned.queued)
        if is_full and not any(self._prefetch_depth(entry.job, entry.stages[0]) for entry in jobs):
            # All slots are running long attempts.
            return

        # Skip jobs that fit no worker. Aging promotes the job that has waited longest, and would always pick them.
        shapes = self._state.assigned.shapes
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

            if self._place(job, tasks, self._candidates_for(depth=0)):
                order.allocate_to_first()
            elif tasks.stage is None:
                order.remove_first()
            elif self._candidates_for(depth=0):
                # The job cannot use the free slots, so it waits for another worker.
                may_prefetch = False
                order.remove_first()
            elif not (depth and may_prefetch):
                # Stop here. If later jobs prefetched, no slot would become free for this job.
                self.waiting_job = job
                return
            elif self._place_many(job, tasks, depth, count_max=depth):
                order.allocate_to_first()
            else:
                order.remove_first()

    def _place_reserved(self) -> bool:
        """Place the tasks that now fit on the workers that were being emptied for them. Return whether any did."""
        limits = SlotLimits(self._state.assigned.slots, self._usage.rules, self._capacity.slots)
        placed = self.fitting.place_reserved(limits)
        self.placements += [Placement(task.job, task.stage, task.partition, session) for task, session in placed]
        return bool(placed)

    def _schedule_wide_job(self, order: FairOrder, job: JobRecord, tasks: OpenTasks, job_slots_left: float) -> None:
        """Schedule the next task of a job with wide tasks, which need several slots or a GPU.

        If the task is blocked by its queue's slot limit, or waits for a reserved worker, then the slots that it needs
        are set aside within that limit. Otherwise narrower tasks would take every slot that the limit allows.
        """
        if slots := self._place(job, tasks, None, slots_max=min(job_slots_left, order.queue_slots_left)):
            self.fitting.placed_jobs.add(job.submit.job)
            order.allocate_to_first(slots)
        elif order.is_capped:
            width = self.fitting.slots_needed.get(job.submit.job, 0)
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
        candidates = self._candidates_for(depth)
        placed = 0
        while placed < count_max and self._place(job, tasks, candidates, batch_size=count_max - placed):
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

    def _place(
        self,
        job: JobRecord,
        tasks: OpenTasks,
        candidates: LeastLoadedWorkers | None,
        *,
        slots_max: float = inf,
        batch_size: int = 1,
    ) -> int:
        """Place a job's next task in at most `slots_max` slots. Return the slots that it takes, or 0 if none fits now.

        `candidates` is None for a job with wide tasks.
        """
        while (candidates is None or candidates) and tasks.skipped < _SKIPPED_MAX:
            partition = tasks.next(batch_size)
            stage = tasks.stage
            if partition is None or stage is None:
                break
            # The candidates may have been chosen for the short tasks of an earlier stage.
            if candidates is not None and candidates.depth and not self._prefetch_depth(job, stage):
                candidates = self._candidates_for(depth=0)
            # If the hosts that store the splits are known, the worker determines the task.
            if stage.spec.locations:
                tasks.put_back()
                return self._place_map(job, tasks, candidates, slots_max)
            if partition in tasks.blocked:
                tasks.skipped += 1
                continue

            nearest = (self._locator.nearest(job, stage, partition),) if stage.spec.edges else ()
            if self._waits_for_holder(job, stage, partition, nearest):
                tasks.skipped += 1
                continue

            preferred = self._loaded_workers(job, stage) or nearest
            choice = self.fitting.take_for_task(
                job, stage, partition, candidates=candidates, slots_max=slots_max, preferred=preferred
            )
            if choice is not None:
                session, slots = choice
                self.placements.append(Placement(job.submit.job, stage.spec.name, partition, session))
                return slots

            # Skip what cannot run either. A task that ran out of `memory` requests more than the others.
            tasks.skipped += 1
            if candidates is not None and not candidates:
                tasks.put_back()
            elif is_retry(job, stage, partition) or stage.memory:
                continue
            elif later_requirements_may_differ(job, stage, partition):
                tasks.blocked = range(partition, same_requirement_until(job, stage, partition))
            elif candidates is None:
                # Another stage may need fewer resources.
                tasks.leave_stage()
            else:
                # It may still be queued at a busy worker.
                tasks.put_back()
                break
        return 0

    def _waits_for_holder(
        self, job: JobRecord, stage: StageRecord, partition: int, nearest: Sequence[SessionId]
    ) -> bool:
        """Return whether a task waits for the busy worker that stores its input."""
        if not nearest or nearest[0] in self._capacity.free:
            return False
        if not self._locator.should_wait(self._state, job, stage, partition, self._now):
            return False
        if nearest[0] in self._rule.excluded(job, stage, partition):
            return False
        self._waiting_stages.add((job.submit.job, stage.spec.name))
        return True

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
            maps = DataLocalMaps(self._state, job, stage, hosts=hosts, capacity=self._capacity, fitting=self.fitting)
            self._data_local[id, name] = maps
        choice = maps.take(candidates, slots_max)
        if maps.is_exhausted:
            tasks.leave_stage()
        if choice is None:
            return 0
        partition, session, slots = choice
        self.placements.append(Placement(id, name, partition, session))
        return slots

    # --- copies and commit tasks, which need no slot -----------------------------------------------------------------

    def _place_copies(self) -> None:
        """Spread the tasks that copy a draining worker's output over the other workers, a few at a time."""
        open_jobs = self._pending_work.open.values()
        stages = [(entry.job, stage) for entry in open_jobs for stage in entry.stages if stage.moving]
        if not stages:
            return

        by_session = self._state.assigned.by_session
        workers = self._capacity.slots_of
        copies = {id: sum(not running.size.slots for running in by_session[id].values()) for id in workers}
        openings = [id for position in range(_COPIES_MAX) for id in workers if copies[id] <= position]

        for job, stage in stages:
            open_copies = (partition for partition in stage.moving if stage.state_of(partition) == TaskState.OPEN)
            for partition in islice(open_copies, _SKIPPED_MAX):
                if not openings or len(self.placements) >= self._placements_max:
                    return
                excluded = self._rule.excluded(job, stage, partition)
                chosen = next((id for id in openings if id not in excluded), None)
                if chosen is not None:
                    openings.remove(chosen)
                    self.placements.append(Placement(job.submit.job, stage.spec.name, partition, chosen))

    def _place_setups(self) -> None:
        state = self._state
        setup_attempts = self._state.assigned.setup_attempts
        if len(state.queued) == len(setup_attempts):
            return

        setups_left = self._startable_job_count()
        queues = list(state.setup_queues.items())
        if setups_left <= 0:
            # Each (queue, user, priority) with no started job may still start one, up to a limit.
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
        if is_being_set_up or job.lacks_lock or self._rule.is_paused(job, _SETUP):
            return False
        return not self._capacity.slots_of.keys() <= self._rule.excluded(job, job.commit_stages[_SETUP], 0)

    def _startable_job_count(self) -> int:
        workers = len(self._capacity.slots_of)
        setup_attempts = len(self._state.assigned.setup_attempts)
        starting_count = len(self._pending_work.awaiting_first_task) + setup_attempts
        started_count = len(self._state.started) + setup_attempts
        return min(STARTING_JOBS_MAX * workers - starting_count, STARTED_JOBS_MAX * workers - started_count)

    def _place_commit_task(self, job: JobRecord, stage: StageRecord) -> None:
        """Place a commit task on the least loaded eligible worker, if there is one."""
        by_session = self._state.assigned.by_session
        if not self._commit_workers:
            self._commit_workers = [(len(by_session[id]), id) for id in self._capacity.slots_of]
            heapify(self._commit_workers)
        load, chosen = self._commit_workers[0]
        excluded = self._rule.excluded(job, stage, 0)
        if job.exclusions.denied or chosen in excluded:
            near_input = self._workers_near_input(job)
            candidates = [(id not in near_input, load, id) for load, id in self._commit_workers if id not in excluded]
            if not candidates:
                return
            _, _, chosen = min(candidates)
        else:
            heapreplace(self._commit_workers, (load + 1, chosen))
        self.placements.append(Placement(job.submit.job, stage.spec.name, 0, chosen))

    def _workers_near_input(self, job: JobRecord) -> set[SessionId]:
        """Return the workers on the hosts of the job's first split, which may have access when others do not."""
        blob = next((spec.locations for spec in job.submit.stages if spec.locations), None)
        if not blob:
            return set()
        hosts = self._state.blobs.locations(blob).of(0)
        return {id for host in hosts for id in self._locator.hosts(self._state).workers_on(host)}
