"""Decides whose turn it is to get the next slot. Reads no clock: the leader passes the time.

    queue ──► user ──► job        at each level, the lowest turn comes first: turn = (slots + 1) / weight

So each gets slots in proportion to its weight. A queue's weight is its share in the configuration. The users of a queue
have equal weights. A job has four times the weight of one with the next lower priority.

- Equal turns: whoever has used the least lately comes first. So short jobs pass long ones even if there is one slot. Of
  jobs that have used about the same, the first to begin comes first. So the jobs of a user do not all begin at once.
- Aging: of those who have waited for `aging_s` without any slot, the one that has waited longest comes first, once in
  that time. So nobody starves, and many that wait do not hold up a job of high priority.
"""

from collections.abc import Hashable, Iterable, Mapping
from heapq import heapify, heappop, heapreplace
from math import inf

import msgspec

from jobrunner.ids import JobId
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState, SlotCounts
from jobrunner.master.state.resources import DEFAULT_REQUEST
from jobrunner.master.state.tasks import Stage
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority
from jobrunner.spec.settings import QueueSection, Settings

# --- job watch -------------------------------------------------------------------------------------------------------
# Tells what the jobs that have begun need now. Looks again only at jobs that have changed.
#
# There may be a thousand of them, and the controller asks in every tick.


class OpenJob(msgspec.Struct, eq=False):
    """A job with tasks to assign. `number` grows with every job that begins."""

    number: int
    job: JobRecord
    stages: list[Stage]


class JobWatch:
    """Each dict lists the jobs that fit it."""

    def __init__(self) -> None:
        self._versions: dict[JobId, int] = {}
        self._numbers: dict[JobId, int] = {}
        self.newest = 0  # The highest number of a job.
        self.open: dict[JobId, OpenJob] = {}
        self.fresh: dict[JobId, None] = {}  # None of the job's tasks was ever assigned.
        self.sealed: dict[JobId, None] = {}  # Every partition is sealed: the output can be committed.
        self.commit_tasks: dict[JobId, tuple[JobRecord, Stage]] = {}  # A commit task is due.

    def update(self, state: MasterState) -> None:
        versions = self._versions
        for id, job in state.begun.items():
            if versions.get(id) != job.version:
                versions[id] = job.version
                self._forget(id)
                self._look_at(id, job)
        if len(versions) > len(state.begun):
            for id in [id for id in versions if id not in state.begun]:
                self._forget(id)
                del versions[id], self._numbers[id]

    def _forget(self, id: JobId) -> None:
        self.open.pop(id, None)
        self.fresh.pop(id, None)
        self.sealed.pop(id, None)
        self.commit_tasks.pop(id, None)

    def _look_at(self, id: JobId, job: JobRecord) -> None:
        if id not in self._numbers:
            self.newest += 1
            self._numbers[id] = self.newest
        stages = job.open_stages()
        if job.phase != JobPhase.RUNNING:
            if stages:
                self.commit_tasks[id] = job, stages[0]
            return
        if stages:
            self.open[id] = OpenJob(self._numbers[id], job, stages)
        if job.may_commit:
            self.sealed[id] = None
        if job.awaits_first_task:
            self.fresh[id] = None


# --- fair share ------------------------------------------------------------------------------------------------------

PRIORITY_WEIGHTS = {priority: 4.0**level for level, priority in enumerate(reversed(Priority), -2)}
_HALF_LIFE_S = 300.0  # What was used so long ago counts half.
_RESCALE_AT = 1e100


class QueueRule(msgspec.Struct, frozen=True):
    """`weight` is the guaranteed share. `share_max` is the highest share of all slots, from 0 to 1."""

    weight: float
    share_max: float = 1.0


class SharingRules(msgspec.Struct, frozen=True):
    queues: Mapping[str, QueueRule] = {}
    aging_s: float = 300.0
    preempt_s: float = 0.0  # 0: never.

    def of(self, queue: str) -> QueueRule:
        """Return the rule of a queue. One that is no longer in the configuration has a small weight."""
        return self.queues.get(queue, _UNKNOWN_QUEUE)

    def slots_max(self, queue: str, slots: int) -> float:
        """Return how many of all `slots` a queue may have."""
        share = self.of(queue).share_max
        return inf if share >= 1 else max(1, int(share * slots))


_SHARE_MIN = 0.01  # Of a queue for which the others leave nothing.
_UNKNOWN_QUEUE = QueueRule(_SHARE_MIN)


def sharing_rules(settings: Settings) -> SharingRules:
    """Return the rules for the queues in the settings. Those without a share get equal parts of the rest."""
    queues = {DEFAULT_QUEUE: QueueSection()} | settings.queues
    rest = 1 - sum(queue.share for queue in queues.values())
    part = max(_SHARE_MIN, rest / max(1, sum(not queue.share for queue in queues.values())))
    rules = {name: QueueRule(queue.share or part, queue.share_max) for name, queue in queues.items()}
    return SharingRules(rules, settings.sharing.aging_ms / 1000, settings.sharing.preempt_ms / 1000)


class ShareMemory:
    """What queues, users and jobs have used lately, and since when they wait without a slot.

    Only this leader knows it. The next one begins anew: no harm.
    """

    def __init__(self, rules: SharingRules, now: float) -> None:
        self.rules = rules
        self._began = now
        self.used: dict[Hashable, float] = {}  # Seconds. Later ones weigh more, so that the earlier need not shrink.
        self.waits_since: dict[Hashable, float] = {}
        self.aged_at: dict[Hashable, float] = {}  # When one of a queue or user last came first because of its age.
        self.spared_jobs: set[Hashable] = set()  # Their oldest attempt is not preempted, so that they do not starve.
        self.reserved: dict[Hashable, int] = {}  # In the latest FairOrder: by each queue, and before a job's turn.

    def factor(self, now: float) -> float:
        """Return what a second of now weighs in `used`."""
        return float(2.0 ** ((now - self._began) / _HALF_LIFE_S))

    def add_run(self, submit: SubmitJob, seconds: float, now: float) -> None:
        """Remember that attempts of a job have run for some seconds."""
        factor = self.factor(now)
        if factor > _RESCALE_AT:
            self.used = {key: used / factor for key, used in self.used.items()}
            self._began, factor = now, 1.0
        for key in (submit.job, (submit.queue, submit.user), submit.queue):
            self.used[key] = self.used.get(key, 0.0) + seconds * factor

    def reserved_before(self, submit: SubmitJob) -> int:
        """Return the slots that a job's queue keeps for wide tasks whose turn comes before that of the job."""
        return self.reserved.get(submit.job, self.reserved.get(submit.queue, 0))

    def is_overdue(self, job: JobId, now: float) -> bool:
        """Return whether a job has waited for `aging_s` without any slot."""
        return self.waits_since.get(job, inf) <= now - self.rules.aging_s

    def keep_only(self, jobs: Mapping[JobId, JobRecord]) -> None:
        """Forget all other jobs, and their users and queues."""
        submits = [job.submit for job in jobs.values()]
        kept = {_ROOT} | {key for one in submits for key in (one.job, (one.queue, one.user), one.queue)}
        self.used = {key: used for key, used in self.used.items() if key in kept}
        self.aged_at = {key: at for key, at in self.aged_at.items() if key in kept}
        self.spared_jobs &= kept


_ROOT = ""  # Stands for the whole cluster, whose claimants are the queues.
Turn = tuple[float, float, int]


class Claimant(msgspec.Struct, eq=False):
    """A queue, a user or a job that wants more slots. Only a job has `job`, and only the others have `heap`."""

    key: Hashable
    number: int  # Tells claimants with equal turns apart.
    slots: float
    slots_max: float
    weight: float
    used: float  # Lately. Of a job, the number of hexadecimal digits of its seconds.
    job: OpenJob | None = None
    heap: list[tuple[Turn, "Claimant"]] = []  # Those who share its slots.
    reserved: int = 0  # The part of a queue's `slots_max` that is kept for tasks that wait.

    @property
    def turn(self) -> Turn:
        return (self.slots + 1) / self.weight, self.used, self.number


def _assigned_slots(job: JobRecord) -> int:
    """Return the slots that all attempts of a job need, also those that wait at a worker."""
    if job.submit.needs == DEFAULT_REQUEST:
        return job.running_count
    return sum(one.size.slots for stage in job.stages.values() for one in stage.attempts())


def slots_left(*, used: float, limit: float) -> float:
    """Return the slots that one more task of a job or queue may take.

    A task that runs alone may pass the limit. Otherwise a task that is wider than the limit would never run.
    """
    return limit - used if used else inf


class SlotLimits:
    """Keeps jobs and queues within their limits, for attempts that do not go by a FairOrder."""

    def __init__(self, counts: SlotCounts, rules: SharingRules, slots: int) -> None:
        self._counts, self._rules, self._slots = counts, rules, slots
        self.given = SlotCounts()  # Slots that are not in the state yet.

    def allows(self, job: JobRecord, slots: int) -> bool:
        """Return whether the job may start an attempt of so many slots."""
        submit = job.submit
        of_queue = self._counts.queues.get(submit.queue, 0) + self.given.queues.get(submit.queue, 0)
        if slots > slots_left(used=of_queue, limit=self._rules.slots_max(submit.queue, self._slots)):
            return False
        given = self.given.jobs.get(submit.job, 0)
        return not submit.slots_max or slots <= slots_left(used=_assigned_slots(job) + given, limit=submit.slots_max)


class FairOrder:
    """The order in which jobs get slots now. It changes with each slot that is given."""

    def __init__(
        self,
        jobs: Iterable[OpenJob],
        counts: SlotCounts,
        memory: ShareMemory,
        *,
        slots: int,
        now: float,
        once: bool = False,
    ) -> None:
        """Take the jobs that want slots. `slots` are those of all workers.

        `once`: each job gets only one slot, and none comes first because of its age.
        """
        self._counts, self._memory, self._slots, self._now, self._once = counts, memory, slots, now, once
        self._factor = memory.factor(now)
        self._waits_since: dict[Hashable, float] = {}
        queues: dict[str, Claimant] = {}
        users: dict[tuple[str, str], Claimant] = {}
        for job in jobs:
            claimant = self._job(job)
            if claimant.slots < claimant.slots_max:
                submit = job.job.submit
                user = users.get((submit.queue, submit.user))
                if user is None:
                    user = users[submit.queue, submit.user] = self._user(submit, job.number)
                user.heap.append((claimant.turn, claimant))
        for (name, _), user in users.items():
            queue = queues.get(name)
            if queue is None:
                queue = queues[name] = self._queue(name, user.number)
            self._order(user.key, user.heap)
            queue.heap.append((user.turn, user))
        for queue in queues.values():
            self._order(queue.key, queue.heap)
        self._heap = [(queue.turn, queue) for queue in queues.values() if queue.slots < queue.slots_max]
        self._order(_ROOT, self._heap)
        if not once:
            memory.waits_since, memory.reserved = self._waits_since, {}

    def _queue(self, name: str, number: int) -> Claimant:
        rule = self._memory.rules.of(name)
        most = inf if self._once else self._memory.rules.slots_max(name, self._slots)
        return Claimant(
            name, number, self._counts.queues.get(name, 0), most, rule.weight, self._used(name, rule.weight)
        )

    def _user(self, submit: SubmitJob, number: int) -> Claimant:
        key = submit.queue, submit.user
        return Claimant(key, number, self._counts.users.get(key, 0), inf, 1.0, self._used(key, 1.0))

    def _job(self, open: OpenJob) -> Claimant:
        submit = open.job.submit
        slots = self._counts.jobs.get(submit.job, 0)
        most = slots + 1 if self._once else inf
        weight = PRIORITY_WEIGHTS[submit.priority]
        if submit.slots_max and not self._once:  # Attempts that wait at a worker may get a slot at any time.
            slots, most = _assigned_slots(open.job), submit.slots_max
        used = int(self._memory.used.get(submit.job, 0.0) / self._factor)
        return Claimant(submit.job, open.number, slots, most, weight, (used.bit_length() + 3) // 4, open)

    def _used(self, key: Hashable, weight: float) -> float:
        return self._memory.used.get(key, 0.0) / weight

    def _order(self, parent: Hashable, heap: list[tuple[Turn, Claimant]]) -> None:
        """Make a heap of claimants. The one that has waited longest comes first, if it is time for one."""
        if self._once:
            heapify(heap)
            return
        before, eldest, since = self._memory.waits_since, -1, self._now - self._memory.rules.aging_s
        for position, (_, claimant) in enumerate(heap):
            if not claimant.slots:
                at = self._waits_since[claimant.key] = before.get(claimant.key, self._now)
                if at <= since and (at < since or eldest < 0):
                    eldest, since = position, at
        if eldest >= 0 and self._memory.aged_at.get(parent, -inf) <= self._now - self._memory.rules.aging_s:
            claimant = heap[eldest][1]
            heap[eldest] = ((0.0, 0.0, claimant.number), claimant)
        heapify(heap)

    def first(self) -> Claimant | None:
        """Return the job that gets the next slot."""
        return self._heap[0][1].heap[0][1].heap[0][1] if self._heap else None

    @property
    def is_decided(self) -> bool:
        """Return whether only one job is left."""
        return len(self._heap) == len(self._heap[0][1].heap) == len(self._heap[0][1].heap[0][1].heap) == 1

    @property
    def is_capped(self) -> bool:
        """Return whether the first job, or its queue, may have only a certain number of slots."""
        queue = self._heap[0][1]
        return queue.slots_max < inf or queue.heap[0][1].heap[0][1].slots_max < inf

    @property
    def queue_slots_left(self) -> float:
        """The slots that the first job's queue allows for one more task."""
        queue = self._heap[0][1]
        return slots_left(used=queue.slots + queue.reserved, limit=queue.slots_max)

    def give(self, slots: float = 1) -> None:
        """Give slots to the first job."""
        queue = self._heap[0][1]
        user = queue.heap[0][1]
        job = user.heap[0][1]
        parents = ((user.heap, user.key), (queue.heap, queue.key), (self._heap, _ROOT))
        for heap, parent in parents:
            (turn, _, _), claimant = heap[0]
            if not turn:
                self._memory.aged_at[parent] = self._now
                self._memory.spared_jobs.add(job.key)
            if not claimant.slots:
                self._waits_since.pop(claimant.key, None)
            claimant.slots += slots
            if claimant.slots + claimant.reserved >= claimant.slots_max or not (claimant.heap or claimant.job):
                heappop(heap)
            else:
                heapreplace(heap, (claimant.turn, claimant))

    def dismiss(self, reserved: int = 0) -> None:
        """Leave out the first job from now on, because it needs no more slots or can use none.

        The other jobs of its queue must stay `reserved` slots below the queue's limit.
        """
        queue = self._heap[0][1]
        user = queue.heap[0][1]
        _, job = heappop(user.heap)
        if not user.heap:
            heappop(queue.heap)
        if queue.slots_max < inf:
            self._memory.reserved[job.key] = queue.reserved
            queue.reserved += reserved
            self._memory.reserved[queue.key] = queue.reserved
        if not queue.heap or queue.slots + queue.reserved >= queue.slots_max:
            heappop(self._heap)
