"""Preemption of running attempts in favor of jobs below their fair share. It is disabled by default.

At the first level (queue, user, job) where a claimant exceeds its share, the one furthest over loses its youngest
attempts, which wastes the least work. These rules avoid needless preemption:

- A slot is preempted only if the victim would not immediately reclaim it.
- A slot is preempted only where the waiting task can run. A wide task gets all its slots on one worker.
- Attempts prefetched to that worker are revoked first; otherwise they would take the slot.
- To prevent starvation, a job keeps its oldest attempt if it was promoted by aging or has lost all its slots before.

The timers are not replicated: a new leader restarts them.
"""

from collections import Counter
from collections.abc import Container, Iterator
from heapq import heapify, heappop, heapreplace
from math import inf

from jobrunner.master.scheduling.capacity import WideTask, WorkerCapacity, unfit_workers, workers_to_avoid
from jobrunner.master.scheduling.fair_share import PRIORITY_WEIGHTS, UsageHistory, slots_left
from jobrunner.master.scheduling.scheduler import FailureTracker
from jobrunner.master.state.commands import DropAttempts
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import needs_extra_resources, slots_for, task_resource_request
from jobrunner.master.state.tasks import AssignedAttempt
from jobrunner.protocol.values import EndCause, ResourceRequest
from jobrunner.support.ids import JobId, SessionId, Token

_Path = tuple[str, ...]  # A queue, then a user, then a job. The empty path is the cluster.
_SEARCH_S_MAX = 1.0  # Interval between searches. A search scans all jobs, which is too expensive for every tick.
_TAKEN_MAX = 256  # Maximum number of victims per search.


class Preemptor:
    """The preemption policy, which tracks how long each job has been below its share."""

    def __init__(self, capacity: WorkerCapacity, memory: UsageHistory, failures: FailureTracker) -> None:
        self._capacity = capacity
        self._memory = memory
        self._failures = failures
        self._below_since: dict[JobId, float] = {}
        self._search_at = -inf

    def choose(self, state: MasterState, now: float) -> DropAttempts | None:
        """Return a command that frees slots for jobs that have waited long enough. May change worker reservations."""
        wait_s = self._memory.rules.preempt_s
        if not wait_s or now < self._search_at:
            return None
        self._search_at = now + min(_SEARCH_S_MAX, wait_s / 4)
        search = VictimSearch(state, self._capacity, self._memory, self._failures)
        self._below_since = {id: self._below_since.get(id, now) for id in search.below_share()}
        taken = search.serve([id for id, since in self._below_since.items() if now - since >= wait_s])
        if not taken:
            return None
        tokens = dict.fromkeys(token for tokens in taken.values() for token in tokens)
        others = ""
        if len(taken) > 1:
            others = f", like {len(taken) - 1} more"
        return DropAttempts(list(tokens), EndCause.PREEMPTED, f"job {next(iter(taken))} was below its share{others}")


def _paths_of(job: JobRecord) -> tuple[_Path, _Path, _Path]:
    path = job.submit.queue, job.submit.user, job.submit.job
    return path[:1], path[:2], path


class VictimSearch:
    """A single search for attempts to preempt. Its slot counts reflect the preemptions chosen so far."""

    def __init__(
        self, state: MasterState, capacity: WorkerCapacity, memory: UsageHistory, failures: FailureTracker
    ) -> None:
        self._state = state
        self._capacity = capacity
        self._memory = memory
        self._failures = failures
        self._slots: Counter[_Path] = Counter()
        self._weights: dict[_Path, float] = {}
        self._members: dict[_Path, list[_Path]] = {}  # Children of the cluster, each queue and each user.
        self._ranked: set[_Path] = set()  # Paths whose members are currently sorted.
        self._open: dict[JobId, int] = {}  # Number of assignable tasks.
        self._ahead: dict[JobId, list[Token]] = {}  # Attempts queued at a worker.
        self._running: dict[JobId, dict[Token, AssignedAttempt]] = {}  # Preemptible attempts, youngest first.
        self._spare = sum(capacity.free_slots().values())
        self._promised: set[SessionId] = set()  # Workers that this search has reserved.
        for job in state.begun.values():
            if job.phase == JobPhase.RUNNING:
                self._add(job)
        for waiting in state.assigned.waiting.values():
            for token, submit in waiting.items():
                self._ahead.setdefault(submit.job, []).append(Token(token))

    def _add(self, job: JobRecord) -> None:
        submit = job.submit
        weights = self._memory.rules.of(submit.queue).weight, 1.0, PRIORITY_WEIGHTS[submit.priority]
        for path, weight in zip(_paths_of(job), weights, strict=True):
            if path not in self._weights:
                self._weights[path] = weight
                self._members.setdefault(path[:-1], []).append(path)
        self._count(job, self._state.assigned.slots.jobs.get(submit.job, 0))
        self._open[submit.job] = sum(stage.open_count for stage in job.open_stages())

    def below_share(self) -> list[JobId]:
        """Return the jobs that need a slot and have a stronger claim than a current holder."""
        return [id for id in self._open if self._is_below(self._state.jobs[id])]

    def serve(self, jobs: list[JobId]) -> dict[JobId, list[Token]]:
        """Free slots for these jobs in fair-share order. Return the attempts to preempt for each job."""
        heap = [(self._turn(id), id) for id in jobs]
        heapify(heap)
        taken: dict[JobId, list[Token]] = {}
        count = 0
        while heap and count < _TAKEN_MAX:
            turn, id = heap[0]
            job = self._state.jobs[id]
            if turn != self._turn(id):
                heapreplace(heap, (self._turn(id), id))
            elif self._is_below(job) and (tokens := self._make_space(job)) is not None:
                taken.setdefault(id, []).extend(tokens)
                count += max(1, len(tokens))
            else:
                heappop(heap)
        return {id: tokens for id, tokens in taken.items() if tokens}

    # --- shares ------------------------------------------------------------------------------------------------------

    def _count(self, job: JobRecord, slots: int) -> None:
        for path in _paths_of(job):
            self._slots[path] += slots
            self._ranked.discard(path[:-1])

    def _use(self, path: _Path, more: int = 0) -> float:
        return (self._slots[path] + more) / self._weights[path]

    def _turn(self, id: JobId) -> list[float]:
        return [self._use(path, 1) for path in _paths_of(self._state.jobs[id])]

    def _is_below(self, job: JobRecord) -> bool:
        wants = self._open[job.submit.job] > 0 or bool(self._ahead.get(job.submit.job))
        return wants and self._may_have(job, 1) and any(self._competitors(job))

    def _may_have(self, job: JobRecord, more: int) -> bool:
        """Return whether a job may take more slots, excluding those reserved for wide tasks ahead of it."""
        queue = job.submit.queue
        reserved = self._memory.reserved_before(job.submit)
        if reserved and self._slots[queue,] + reserved + more > self._queue_slots_max(job):
            return False
        return more <= slots_left(used=self._slots[_paths_of(job)[-1]], limit=job.submit.slots_max or inf)

    def _queue_slots_max(self, job: JobRecord) -> float:
        return self._memory.rules.slots_max(job.submit.queue, self._capacity.slots)

    def _is_queue_full(self, job: JobRecord) -> bool:
        return self._slots[job.submit.queue,] >= self._queue_slots_max(job)

    def _most_over_share_first(self, parent: _Path) -> list[_Path]:
        if parent not in self._ranked:
            self._members[parent].sort(key=self._use, reverse=True)
            self._ranked.add(parent)
        return self._members[parent]

    def _competitors(self, job: JobRecord) -> Iterator[tuple[_Path, _Path]]:
        """Yield each queue, user and job that owes this job a slot, with the job's own path at the same level."""
        paths: tuple[_Path, ...] = _paths_of(job)
        if self._is_queue_full(job):  # It cannot use the slots of other queues.
            paths = paths[1:]
        for mine in paths:
            for rival in self._most_over_share_first(mine[:-1]):
                if self._use(rival) <= self._use(mine, 1):
                    break
                yield rival, mine

    # --- attempts ----------------------------------------------------------------------------------------------------

    def _make_space(self, job: JobRecord) -> list[Token] | None:
        """Return the attempts to preempt for a job's next task, or None if no capacity can be freed."""
        id = job.submit.job
        shapes = self._state.assigned.shapes
        if self._open[id] <= 0:  # The task is queued, possibly not at the worker that will have the free slot.
            if needs_extra_resources(job, shapes) or job.exclusions.has_any:
                return None
            tokens = self._free_one_slot(job, set())
            if tokens is None:
                return None
            return [self._ahead[id].pop(), *tokens]
        stage = job.open_stages()[0]
        (partition,) = job.next_tasks(stage, 1)
        failed = self._failures.of(id, stage.spec.name, partition)
        barred = unfit_workers(self._state, job, stage, partition, self._capacity)
        avoided = workers_to_avoid(failed, among=self._capacity.slots_of, barred=barred)
        if not needs_extra_resources(job, shapes):
            self._open[id] -= 1
            return self._free_one_slot(job, avoided)
        self._open[id] = 0  # A job can reserve only one worker at a time.
        task = WideTask(id, stage.spec.name, partition)
        return self._free_worker(job, task, task_resource_request(job, stage, partition, shapes), avoided)

    def _free_one_slot(self, job: JobRecord, avoided: set[SessionId]) -> list[Token] | None:
        tokens: list[Token] = []
        if not self._spare or avoided or self._is_queue_full(job):
            victims = self._find_victims(job, ResourceRequest(), avoided)
            if not victims:
                return None
            tokens = self._take(victims)
            self._spare += sum(one.size.slots for one in victims)
        self._spare -= 1
        self._count(job, 1)
        return tokens

    def _free_worker(
        self, job: JobRecord, task: WideTask, resources: ResourceRequest, avoided: set[SessionId]
    ) -> list[Token] | None:
        """Free enough capacity on one worker for a wide task, and reserve the worker."""
        victims = self._find_victims(job, resources, avoided)
        if not victims:
            return None
        tokens = self._take(victims)
        session = victims[0].session
        self._capacity.held = {id: held for id, held in self._capacity.held.items() if held.job != task.job}
        self._capacity.held[session] = task
        self._promised.add(session)
        self._count(job, slots_for(resources, self._state.assigned.shape_of(session)))
        return tokens

    def _find_victims(
        self, job: JobRecord, resources: ResourceRequest, avoided: Container[SessionId]
    ) -> list[AssignedAttempt]:
        """Return attempts on one worker whose preemption lets a task fit there, or [] if there is no such worker."""
        chosen: dict[SessionId, list[AssignedAttempt]] = {}
        for rival, mine in self._competitors(job):
            given: Counter[SessionId] = Counter()
            for one in self._attempts_of(rival):
                session = one.session
                slots = slots_for(resources, self._state.assigned.shape_of(session))
                if not slots or session in avoided or session in self._promised or not self._may_have(job, slots):
                    continue
                if self._use(rival, 1 - given[session] - one.size.slots) <= self._use(mine, slots):
                    continue  # The rival would reclaim the slots.
                given[session] += one.size.slots
                victims = chosen.setdefault(session, [])
                victims.append(one)
                if self._is_enough(job, victims, slots=slots, gpus=resources.gpus):
                    return self._only_needed(job, victims, slots=slots, gpus=resources.gpus)
        return []

    def _only_needed(
        self, job: JobRecord, victims: list[AssignedAttempt], *, slots: int, gpus: int
    ) -> list[AssignedAttempt]:
        """Remove unnecessary victims from the list. The last one is always necessary."""
        for one in reversed(victims[:-1]):
            others = [other for other in victims if other is not one]
            if self._is_enough(job, others, slots=slots, gpus=gpus):
                victims = others
        return victims

    def _is_enough(self, job: JobRecord, victims: list[AssignedAttempt], *, slots: int, gpus: int) -> bool:
        """Return whether preempting these attempts lets a task fit both on their worker and in its queue's limit."""
        queue = job.submit.queue
        freed = sum(one.size.slots for one in victims if self._state.jobs[one.attempt.job].submit.queue == queue)
        if slots > slots_left(used=self._slots[queue,] - freed, limit=self._queue_slots_max(job)):
            return False
        assigned = self._state.assigned
        session = victims[0].session
        ending = [*victims, *(assigned.by_token[token] for token in assigned.waiting.get(session, ()))]
        all_slots, capacity = assigned.shape_of(session)
        free_slots = all_slots - assigned.tasks[session] + sum(one.size.slots for one in ending)
        free_gpus = capacity.gpus - assigned.gpus.get(session, 0) + sum(one.size.gpus for one in ending)
        return free_slots >= slots and free_gpus >= gpus

    def _take(self, victims: list[AssignedAttempt]) -> list[Token]:
        """Mark attempts on one worker as preempted. Return the tokens queued there, followed by theirs."""
        session = victims[0].session
        self._capacity.held.pop(session, None)
        for one in victims:
            del self._running[one.attempt.job][one.token]
            job = self._state.jobs[one.attempt.job]
            self._count(job, -one.size.slots)
            if not self._slots[_paths_of(job)[-1]]:
                self._memory.spared_jobs.add(one.attempt.job)
        return [*map(Token, self._state.assigned.waiting.get(session, ())), *(one.token for one in victims)]

    def _attempts_of(self, path: _Path) -> Iterator[AssignedAttempt]:
        """Yield the preemptible attempts of a queue, user or job, in preemption order."""
        if path in self._members:
            for member in self._most_over_share_first(path):
                yield from self._attempts_of(member)
            return
        id = JobId(path[-1])
        assigned = self._state.assigned
        if id not in self._running:
            attempts = (one for stage in self._state.jobs[id].stages.values() for one in stage.attempts())
            running = [one for one in attempts if one.token not in assigned.waiting.get(one.session, ())]
            running.sort(key=lambda one: -one.token)
            if id in self._memory.spared_jobs:
                running = running[:-1]
            self._running[id] = {one.token: one for one in running if one.session in self._capacity.slots_of}
        yield from self._running[id].values()
