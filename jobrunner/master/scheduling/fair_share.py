"""Hierarchical fair sharing, which decides the job that gets the next slot. The caller supplies the time.

    queue ──► user ──► job        at each level, the lowest turn comes first: turn = (slots held + 1) / weight

Queues, users and jobs are all called claimants. They divide the slots in proportion to weight. A queue's weight is its
configured share. Users within a queue have equal weights. Each priority level multiplies a job's weight by four.

- Ties go to the claimant with the lowest recent usage, so short jobs overtake long ones even with a single slot. Among
  jobs with similar usage, the earliest wins, so a user's jobs do not all start at once.
- Aging: once every `aging_s`, the claimant that has gone longest without a slot (at least `aging_s`) goes first. This
  prevents starvation without letting a large backlog delay a high-priority job.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from heapq import heapify, heappop, heapreplace
from math import inf

import msgspec

from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState, SlotCounts
from jobrunner.master.state.resources import DEFAULT_REQUEST
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import QueueSection, Settings

# --- pending work -----------------------------------------------------------------------------------------------------
# The controller may query a thousand started jobs on every tick, so only changed jobs are rescanned.


class OpenJob(msgspec.Struct, eq=False):
    """A job with tasks to assign. `number` is its position in start order."""

    number: int
    job: JobRecord
    stages: list[StageRecord]


class PendingWork:
    """An index of started jobs by the kind of work they have pending."""

    def __init__(self) -> None:
        self._versions: dict[JobId, int] = {}  # The change counter of each job when it was last indexed.
        self._numbers: dict[JobId, int] = {}
        self._last_number = 0  # The highest job number so far.
        self.open: dict[JobId, OpenJob] = {}
        self.awaiting_first_task: dict[JobId, None] = {}
        self.ready_to_commit: dict[JobId, None] = {}
        self.commit_tasks: dict[JobId, tuple[JobRecord, StageRecord]] = {}  # Jobs with a commit task due.

    def update(self, state: MasterState) -> None:
        versions = self._versions
        for id, job in state.started.items():
            if versions.get(id) != job.version:
                versions[id] = job.version
                self._forget(id)
                self._index(id, job)
        if len(versions) > len(state.started):
            for id in [id for id in versions if id not in state.started]:
                self._forget(id)
                del versions[id], self._numbers[id]

    def _forget(self, id: JobId) -> None:
        self.open.pop(id, None)
        self.awaiting_first_task.pop(id, None)
        self.ready_to_commit.pop(id, None)
        self.commit_tasks.pop(id, None)

    def _index(self, id: JobId, job: JobRecord) -> None:
        if id not in self._numbers:
            self._last_number += 1
            self._numbers[id] = self._last_number
        stages = job.open_stages()
        if job.phase != JobPhase.RUNNING:
            if stages:
                self.commit_tasks[id] = job, stages[0]
            return
        if stages:
            self.open[id] = OpenJob(self._numbers[id], job, stages)
        if job.may_commit:
            self.ready_to_commit[id] = None
        if job.awaits_first_task:
            self.awaiting_first_task[id] = None


# --- fair share ------------------------------------------------------------------------------------------------------

# The weights start at 1/16 for the lowest priority, and grow fourfold with each level.
PRIORITY_WEIGHTS = {priority: 4.0**level for level, priority in enumerate(reversed(Priority), -2)}
_HALF_LIFE_S = 300.0  # Half-life of recorded usage.

# Usage is rescaled after this many, long before its weight would overflow a float.
_HALF_LIVES_MAX = 300


class QueueRule(msgspec.Struct, frozen=True):
    """A queue's guaranteed share (`weight`) and its maximum fraction of all slots (`share_max`, from 0 to 1)."""

    weight: float
    share_max: float = 1.0


class SharingRules(msgspec.Struct, frozen=True):
    queues: Mapping[str, QueueRule] = {}
    aging_s: float = 300.0

    def of(self, queue: str) -> QueueRule:
        """Return a queue's rule. A queue that was removed from the configuration gets a small weight."""
        return self.queues.get(queue, _UNKNOWN_QUEUE)

    def slots_max(self, queue: str, slots: int) -> float:
        """Return a queue's slot limit in a cluster with `slots` slots."""
        share = self.of(queue).share_max
        if share >= 1:
            return inf
        return max(1, int(share * slots))


# The minimum default share, used when the configured shares add up to the whole cluster.
_SHARE_MIN = 0.01

_UNKNOWN_QUEUE = QueueRule(_SHARE_MIN)


def sharing_rules(settings: Settings) -> SharingRules:
    """Return the rules for the configured queues. Queues without a share split the remainder equally."""
    queues = {DEFAULT_QUEUE: QueueSection()} | settings.queues
    unassigned_share = 1 - sum(queue.share for queue in queues.values())
    without_share = [queue for queue in queues.values() if not queue.share]
    default_share = max(_SHARE_MIN, unassigned_share / max(1, len(without_share)))
    rules = {name: QueueRule(queue.share or default_share, queue.share_max) for name, queue in queues.items()}
    return SharingRules(rules, settings.sharing.aging_ms / 1000)


def job_weights(jobs: Sequence[SubmitJob], rules: SharingRules) -> dict[JobId, float]:
    """Return the proportions in which a FairOrder divides the slots among these jobs, if all have enough tasks."""
    user_totals = defaultdict[tuple[str, str], float](float)
    for job in jobs:
        user_totals[job.queue, job.user] += PRIORITY_WEIGHTS[job.priority]
    user_counts = Counter(queue for queue, _ in user_totals)

    weights = {}
    for job in jobs:
        user_weight = rules.of(job.queue).weight / user_counts[job.queue]
        weights[job.job] = user_weight * PRIORITY_WEIGHTS[job.priority] / user_totals[job.queue, job.user]
    return weights


class UsageHistory:
    """Recent usage and wait times of queues, users and jobs.

    This is not replicated. A new leader simply starts with an empty history.
    """

    def __init__(self, rules: SharingRules, now: float) -> None:
        self.rules = rules
        self._decay_origin = now
        self.used: dict[Hashable, float] = {}  # Weighted seconds. Newer usage weighs more, so older usage decays.
        self.waits_since: dict[Hashable, float] = {}  # Since when each waiting claimant has had no slot.
        self.promoted_at: dict[Hashable, float] = {}  # When aging last promoted a member of each queue or user.

    def decay_factor(self, now: float) -> float:
        """Return the weight in `used` of one second of usage at time `now`. This may rescale `used`."""
        half_lives = (now - self._decay_origin) / _HALF_LIFE_S
        if half_lives <= _HALF_LIVES_MAX:
            return float(2.0**half_lives)
        self.used = {key: used * 0.5**half_lives for key, used in self.used.items()}
        self._decay_origin = now
        return 1.0

    def add_run(self, submit: SubmitJob, seconds: float, now: float) -> None:
        """Add run time to the usage of a job, its user and its queue."""
        decay_factor = self.decay_factor(now)
        for key in (submit.job, (submit.queue, submit.user), submit.queue):
            self.used[key] = self.used.get(key, 0.0) + seconds * decay_factor

    def is_overdue(self, job: JobId, now: float) -> bool:
        """Return whether a job has waited for `aging_s` without any slot."""
        return self.waits_since.get(job, inf) <= now - self.rules.aging_s

    def keep_only(self, jobs: Mapping[JobId, JobRecord]) -> None:
        """Keep only the records of `jobs` and of their users and queues."""
        submits = [job.submit for job in jobs.values()]
        live_keys = {key for submit in submits for key in (submit.job, (submit.queue, submit.user), submit.queue)}
        live_keys.add(_ROOT)
        self.used = {key: used for key, used in self.used.items() if key in live_keys}
        self.promoted_at = {key: at for key, at in self.promoted_at.items() if key in live_keys}


_ROOT = ""  # The whole cluster, whose claimants are the queues.

# A sort key. See `Claimant.turn`.
Turn = tuple[float, float, int]


class Claimant(msgspec.Struct, eq=False):
    """A queue, user or job that competes for slots. Jobs have `job`; queues and users have `heap`."""

    key: Hashable
    number: int  # The final tie-breaker.
    slots: float
    slots_max: float
    weight: float
    used: float  # Recent usage. For a job, it is on a coarse log scale (base 16), so that similar usages tie.
    job: OpenJob | None = None
    heap: list[tuple[Turn, "Claimant"]] = []  # The claimants that share its slots.
    reserved: int = 0  # The part of a queue's `slots_max` that is kept free for waiting tasks that need several slots.

    @property
    def turn(self) -> Turn:
        return (self.slots + 1) / self.weight, self.used, self.number

    @property
    def first(self) -> "Claimant":
        """The user of this queue, or the job of this user, that gets the next slot."""
        _, claimant = self.heap[0]
        return claimant


def _assigned_slots(job: JobRecord) -> int:
    """Return the slots needed by all of a job's attempts, including queued ones."""
    if job.requests() == {DEFAULT_REQUEST} and not job.enlarged_stages:
        return job.running_count
    return sum(running.size.slots for stage in job.stages.values() for running in stage.attempts())


def slots_left(*, used: float, limit: float) -> float:
    """Return how many slots the next task of a job or queue may take.

    The limit does not apply while no slot is in use. Otherwise a task that needs more slots could never run.
    """
    if not used:
        return inf
    return limit - used


class SlotLimits:
    """Job and queue slot limits for attempts that are placed outside a FairOrder."""

    def __init__(self, counts: SlotCounts, rules: SharingRules, slots: int) -> None:
        self._counts = counts
        self._rules = rules
        self._cluster_slots = slots
        self.just_allocated = SlotCounts()  # Slots that are not in the replicated state yet.

    def allows(self, job: JobRecord, slots: int) -> bool:
        """Return whether the job may start an attempt that takes `slots` slots."""
        return slots <= self.slots_left_for(job)

    def slots_left_for(self, job: JobRecord) -> float:
        """Return how many slots the job's next attempt may take."""
        submit = job.submit
        queue_slots = self._counts.queues.get(submit.queue, 0) + self.just_allocated.queues.get(submit.queue, 0)
        left_in_queue = slots_left(used=queue_slots, limit=self._rules.slots_max(submit.queue, self._cluster_slots))
        if not submit.slots_max:
            return left_in_queue
        job_slots = _assigned_slots(job) + self.just_allocated.jobs.get(submit.job, 0)
        return min(left_in_queue, slots_left(used=job_slots, limit=submit.slots_max))


class FairOrder:
    """The current order in which jobs get slots, updated as each slot is allocated."""

    def __init__(
        self,
        jobs: Iterable[OpenJob],
        counts: SlotCounts,
        usage: UsageHistory,
        *,
        slots: int,
        now: float,
        once: bool = False,
    ) -> None:
        """Order the jobs that need slots. `slots` is the cluster's total.

        With `once`, each job gets a single slot and aging is disabled.
        """
        self._counts = counts
        self._usage = usage
        self._cluster_slots = slots
        self._now = now
        self._once = once
        self._usage_factor = usage.decay_factor(now)
        self._waits_since: dict[Hashable, float] = {}

        queues: dict[str, Claimant] = {}
        users: dict[tuple[str, str], Claimant] = {}
        for job in jobs:
            claimant = self._job_claimant(job)
            if claimant.slots < claimant.slots_max:
                submit = job.job.submit
                user = users.get((submit.queue, submit.user))
                if user is None:
                    user = users[submit.queue, submit.user] = self._user_claimant(submit, job.number)
                user.heap.append((claimant.turn, claimant))

        for (name, _), user in users.items():
            queue = queues.get(name)
            if queue is None:
                queue = queues[name] = self._queue_claimant(name, user.number)
            self._heapify_with_aging(user.key, user.heap)
            queue.heap.append((user.turn, user))

        for queue in queues.values():
            self._heapify_with_aging(queue.key, queue.heap)
        self._heap = [(queue.turn, queue) for queue in queues.values() if queue.slots < queue.slots_max]
        self._heapify_with_aging(_ROOT, self._heap)
        if not once:
            usage.waits_since = self._waits_since

    def _queue_claimant(self, name: str, number: int) -> Claimant:
        rule = self._usage.rules.of(name)
        slots_max = inf if self._once else self._usage.rules.slots_max(name, self._cluster_slots)
        return Claimant(
            key=name,
            number=number,
            slots=self._counts.queues.get(name, 0),
            slots_max=slots_max,
            weight=rule.weight,
            used=self._usage_per_weight(name, rule.weight),
        )

    def _user_claimant(self, submit: SubmitJob, number: int) -> Claimant:
        key = submit.queue, submit.user
        return Claimant(
            key=key,
            number=number,
            slots=self._counts.users.get(key, 0),
            slots_max=inf,
            weight=1.0,
            used=self._usage_per_weight(key, 1.0),
        )

    def _job_claimant(self, open_job: OpenJob) -> Claimant:
        submit = open_job.job.submit
        slots = self._counts.jobs.get(submit.job, 0)
        slots_max = inf
        weight = PRIORITY_WEIGHTS[submit.priority]
        if self._once:
            slots_max = slots + 1
        elif submit.slots_max:
            # Include queued attempts, which may get a slot at any time.
            slots = _assigned_slots(open_job.job)
            slots_max = submit.slots_max

        used = int(self._usage.used.get(submit.job, 0.0) / self._usage_factor)
        return Claimant(
            key=submit.job,
            number=open_job.number,
            slots=slots,
            slots_max=slots_max,
            weight=weight,
            used=(used.bit_length() + 3) // 4,  # The number of hexadecimal digits.
            job=open_job,
        )

    def _usage_per_weight(self, key: Hashable, weight: float) -> float:
        return self._usage.used.get(key, 0.0) / weight

    def _heapify_with_aging(self, parent: Hashable, heap: list[tuple[Turn, Claimant]]) -> None:
        """Heapify the claimants, promoting the longest waiter if an aging promotion is due."""
        if self._once:
            heapify(heap)
            return
        earlier_waits_since = self._usage.waits_since
        oldest_position = -1
        oldest_since = aging_cutoff = self._now - self._usage.rules.aging_s
        for position, (_, claimant) in enumerate(heap):
            if not claimant.slots:
                waiting_since = self._waits_since[claimant.key] = earlier_waits_since.get(claimant.key, self._now)
                if waiting_since <= oldest_since and (waiting_since < oldest_since or oldest_position < 0):
                    oldest_position = position
                    oldest_since = waiting_since
        if oldest_position >= 0 and self._usage.promoted_at.get(parent, -inf) <= aging_cutoff:
            _, claimant = heap[oldest_position]
            # A turn of 0 comes before all others.
            heap[oldest_position] = ((0.0, 0.0, claimant.number), claimant)
        heapify(heap)

    def first(self) -> Claimant | None:
        if not self._heap:
            return None
        _, queue = self._heap[0]
        return queue.first.first

    @property
    def has_one_job(self) -> bool:
        _, queue = self._heap[0]
        return len(self._heap) == len(queue.heap) == len(queue.first.heap) == 1

    @property
    def is_capped(self) -> bool:
        """Return whether the first job or its queue has a slot limit."""
        _, queue = self._heap[0]
        return queue.slots_max < inf or queue.first.first.slots_max < inf

    @property
    def queue_slots_left(self) -> float:
        """The slots that the first job's queue allows for one more task."""
        _, queue = self._heap[0]
        return slots_left(used=queue.slots + queue.reserved, limit=queue.slots_max)

    def allocate_to_first(self, slots: float = 1) -> None:
        _, queue = self._heap[0]
        _, user = queue.heap[0]
        parents = ((user.heap, user.key), (queue.heap, queue.key), (self._heap, _ROOT))
        for heap, parent in parents:
            (turn, _, _), claimant = heap[0]
            if not turn:
                # Aging promoted this claimant.
                self._usage.promoted_at[parent] = self._now
            if not claimant.slots:
                self._waits_since.pop(claimant.key, None)
            claimant.slots += slots
            if claimant.slots + claimant.reserved >= claimant.slots_max or not (claimant.heap or claimant.job):
                heappop(heap)
            else:
                heapreplace(heap, (claimant.turn, claimant))

    def remove_first(self, reserved: int = 0) -> None:
        """Remove the first job from the order, because it needs no more slots or cannot use any.

        The other jobs in its queue must stay `reserved` slots below the queue's limit.
        """
        _, queue = self._heap[0]
        _, user = queue.heap[0]
        heappop(user.heap)
        if not user.heap:
            heappop(queue.heap)
        if queue.slots_max < inf:
            queue.reserved += reserved
        if not queue.heap or queue.slots + queue.reserved >= queue.slots_max:
            heappop(self._heap)
