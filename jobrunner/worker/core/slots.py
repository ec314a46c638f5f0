"""Attempt and slot states, and the policies for prefetching, slot selection and slot ownership.

A short attempt finishes faster than the agent can dispatch the next one, so further attempts are prefetched into the
slot's socket. The slot takes the next attempt only after reporting the previous one, and the agent can recall the rest.
Only the head of a slot's queue has started, so a slot crash affects no other attempt.

    OPEN ──RECALL──► RECALLING ──RECALLED──► OPEN
      └──────KILL────────┴──► DYING ──► the process exits and the slot is removed
"""

import math
from collections import deque
from collections.abc import Callable, Container, Mapping
from enum import Enum, StrEnum

import msgspec

from jobrunner.engine.planner.plan import JobPlan
from jobrunner.protocol.client import is_chain
from jobrunner.protocol.values import AttemptSize, EndCause, TaskKind
from jobrunner.protocol.worker import Ended, HeldAttempt, Start
from jobrunner.support.ids import Hash, JobId, SlotOwner, StageName, Token
from jobrunner.support.system.clock import update_median

QUEUE_US = 10_000  # Maximum queued work per slot: enough for several iterations of the agent's event loop.
QUEUE_MAX = 100
SHORT_US = 2_000  # Attempts that typically take longer are not prefetched.
SMALL_JOB_US = 50_000  # If a job's maps took less in total here, its reduces are faster than forking a slot.
SMALL_JOB_QUEUE_MAX = 3  # Maximum queued reduces per slot for such a job.
_SLOW_TICKS = 2

JobStage = tuple[JobId, StageName]


class AttemptPhase(StrEnum):
    PREPARING = "preparing"
    READY = "ready"
    PREFETCHED = "prefetched"  # Queued at a slot that is running another attempt.
    RUNNING = "running"
    ENDED = "ended"  # Reported repeatedly until a master returns a verdict.


class LocalAttempt(msgspec.Struct):
    """An attempt held by this worker."""

    start: Start
    phase: AttemptPhase = AttemptPhase.PREPARING
    owner: SlotOwner = JobId("")  # Owner of the slots that may run it. Unused for commit tasks.
    slot: int = 0
    timeout_s: float = 0.0
    started_at: float = 0.0
    progress_at: float = 0.0
    delay: str = ""
    delayed_until: float = 0.0
    waiting_since: float | None = None  # Set while it waits for input, and then for its slot.
    is_woken: bool = False  # It waits only for its slot.
    report: Ended | None = None
    run_us: int = 0
    withdrawal_reason: str | None = None  # Set while it is unknown whether a withdrawn attempt has started.
    is_reclaimed: bool = False  # Drop it if its slot has not started it.

    @property
    def stage(self) -> JobStage:
        return self.start.attempt.job, self.start.attempt.stage

    @property
    def is_waiting(self) -> bool:
        return self.phase is AttemptPhase.RUNNING and self.waiting_since is not None

    def describe(self, now: float, waiting_stages: Container[JobStage]) -> HeldAttempt:
        """Return the attempt's heartbeat entry. It counts as running until its report is acknowledged."""
        run_ms = 0
        if self.phase is AttemptPhase.RUNNING and not self.is_waiting:
            run_ms = int(1000 * (now - self.started_at))
        waits = self.is_waiting or (self.phase is AttemptPhase.READY and self.stage in waiting_stages)
        return HeldAttempt(
            self.start.token,
            running=self.phase in (AttemptPhase.RUNNING, AttemptPhase.ENDED),
            waits=waits,
            run_ms=run_ms,
            delay=self.delay if now < self.delayed_until else "",
        )


class SlotState(Enum):
    OPEN = 0  # Idle or running, and accepting attempts.
    RECALLING = 1  # Unstarted attempts are being recalled. Accepts an attempt only if idle.
    DYING = 2  # Being killed. Accepts no attempts.


class SlotEvent(Enum):
    RECALL = 0
    RECALLED = 1
    KILL = 2


# Any transition not in this table is a bug.
SLOT_STEPS: dict[tuple[SlotState, SlotEvent], SlotState] = {
    (SlotState.OPEN, SlotEvent.RECALL): SlotState.RECALLING,
    (SlotState.OPEN, SlotEvent.RECALLED): SlotState.OPEN,
    (SlotState.OPEN, SlotEvent.KILL): SlotState.DYING,
    (SlotState.RECALLING, SlotEvent.RECALLED): SlotState.OPEN,
    (SlotState.RECALLING, SlotEvent.KILL): SlotState.DYING,
    (SlotState.DYING, SlotEvent.RECALLED): SlotState.DYING,  # The recall started before the kill.
}


class Slot(msgspec.Struct):
    """The core's view of a slot. `owner` is None for slots that run commit tasks."""

    owner: SlotOwner | None
    job: JobId | None = None  # Job of the current or most recent attempt.
    state: SlotState = SlotState.OPEN
    queue: deque[Token] = msgspec.field(default_factory=deque)  # The head is running, the rest are waiting.
    sent: int = 0  # Total attempts dispatched to this slot.
    ticks: int = 0  # Ticks since the head of the queue started.
    end: tuple[EndCause, str] | None = None  # Why the attempt is being killed. Reported instead of the signal.
    forget_again: JobId | None = None  # A job that was forgotten while this slot could still write its files.
    width: int = 1  # Number of slots that it occupies.
    gpus: tuple[str, ...] = ()
    waits_in: JobStage | None = None  # The stage of its attempt, while that waits for input and occupies no slot.

    def step(self, event: SlotEvent) -> None:
        """Apply a state transition. Raises AssertionError if it is invalid."""
        after = SLOT_STEPS.get((self.state, event))
        assert after is not None, f"{event.name} while {self.state.name}"
        self.state = after

    def remove(self, token: Token) -> None:
        """Remove a finished or dropped attempt."""
        if token == self.queue[0]:
            self.waits_in = None
        self.queue.remove(token)
        self.ticks = 0

    @property
    def is_dying(self) -> bool:
        return self.state is SlotState.DYING

    @property
    def is_slow(self) -> bool:
        """True if the current attempt is too slow for others to queue behind it."""
        return self.ticks >= _SLOW_TICKS or self.waits_in is not None

    @property
    def waiting(self) -> int:
        """Number of attempts queued behind the running one."""
        return max(0, len(self.queue) - 1)


def shortest_queue(slots: Mapping[int, Slot], owner: SlotOwner, *, waiting_max: int, sent_max: int) -> int:
    """Return the owner's slot with the shortest queue, or 0 if none has fewer than `waiting_max` attempts waiting.

    Slots that have received `sent_max` attempts are skipped, because they are about to be recycled.
    """
    if not waiting_max:
        return 0
    waiting, number = min(
        (
            (slot.waiting, number)
            for number, slot in slots.items()
            if slot.owner == owner and slot.state is SlotState.OPEN and slot.sent < sent_max and not slot.is_slow
            if slot.width == 1 and not slot.gpus
        ),
        default=(waiting_max, 0),
    )
    if waiting < waiting_max:
        return number
    return 0


class PrefetchPolicy:
    """Per-stage limits on the number of attempts queued at a slot, based on their typical duration.

    The typical duration is an approximate median. A mean would be skewed by the few attempts that waited for a CPU,
    which would disable prefetching on a busy machine, where a round trip per attempt adds even more load.
    """

    def __init__(self, queue_max: int = QUEUE_MAX, *, first_us: float = SHORT_US + 1.0) -> None:
        """A `queue_max` of 0 disables prefetching. `first_us` is the estimate until a stage's first result."""
        self._queue_max = queue_max
        self._first_us = first_us
        self._median_us: dict[tuple[JobId, StageName], float] = {}
        self._maps_us: dict[JobId, int] = {}  # Total duration of each job's maps on this worker.

    def record(self, start: Start, run_us: int) -> None:
        """Record an attempt's duration."""
        if start.kind is TaskKind.MAP and run_us:
            self._maps_us[start.attempt.job] = self._maps_us.get(start.attempt.job, 0) + run_us
            key = (start.attempt.job, start.attempt.stage)
            median = self._median_us.get(key, float(run_us))
            self._median_us[key] = update_median(median, run_us)

    def disable(self, start: Start) -> None:
        """Disable prefetching for a stage whose attempts each need a fresh process."""
        self._median_us[(start.attempt.job, start.attempt.stage)] = math.inf

    def waiting_max(self, start: Start) -> int:
        """Return how many attempts of this stage may be queued at one slot.

        Only maps over the job's input, which may number in the thousands, and a few reduces of small jobs are
        prefetched.
        """
        if start.kind is TaskKind.REDUCE and self._queue_max:
            if self._maps_us.get(start.attempt.job, SMALL_JOB_US) < SMALL_JOB_US:
                return SMALL_JOB_QUEUE_MAX
            return 0
        if start.kind is not TaskKind.MAP or start.inputs:
            return 0
        median = self._median_us.get((start.attempt.job, start.attempt.stage), self._first_us)
        if median > SHORT_US:
            return 0
        return min(self._queue_max, int(QUEUE_US / max(median, 1.0)))

    def keep_only(self, jobs: Container[JobId]) -> None:
        """Discard the statistics of all other jobs."""
        self._median_us = {key: us for key, us in self._median_us.items() if key[0] in jobs}
        self._maps_us = {job: us for job, us in self._maps_us.items() if job in jobs}


# --- slot selection --------------------------------------------------------------------------------------------------
# An attempt runs in an idle slot or in a new one, which may require evicting idle slots.
#
# An attempt that requests more CPUs or memory than one slot provides runs in a process that counts as several slots.
# GPUs stay assigned to a process until it exits, because only then is their memory released.


class SlotChoice(msgspec.Struct, frozen=True):
    """The result of `choose_slot`. `idle` is a reusable slot, or 0 if a new slot with `gpus` is needed."""

    idle: int = 0
    to_evict: tuple[int, ...] = ()  # Idle slots to evict for the new one.
    gpus: tuple[str, ...] = ()
    has_capacity: bool = True  # If False, the attempt must wait.


def choose_slot(
    slots: Mapping[int, Slot], owner: SlotOwner | None, size: AttemptSize, *, slots_max: int, gpus: tuple[str, ...]
) -> SlotChoice:
    """Choose a slot for an attempt of `owner`, or for a commit task if `owner` is None.

    `gpus` lists all of the worker's GPUs.
    """
    used = 0
    idle = []
    for number, slot in slots.items():
        if slot.is_dying or slot.waits_in is not None or (slot.owner is None) != (owner is None):
            continue
        if not slot.queue:
            if slot.owner == owner and (slot.width, len(slot.gpus)) == (size.slots, size.gpus):
                return SlotChoice(number)
            idle.append(number)
        used += slot.width
    to_evict = []
    while used + size.slots > slots_max and idle:
        to_evict.append(idle.pop(0))
        used -= slots[to_evict[-1]].width
    if used + size.slots > slots_max:
        return SlotChoice(has_capacity=False)
    if not size.gpus:
        return SlotChoice(to_evict=tuple(to_evict))
    taken = {gpu for slot in slots.values() for gpu in slot.gpus}
    free = tuple(gpu for gpu in gpus if gpu not in taken)[: size.gpus]
    if len(free) < size.gpus:  # Evict idle slots that hold GPUs. The attempt waits until they have exited.
        holders = tuple(number for number in idle + to_evict if slots[number].gpus)
        return SlotChoice(to_evict=holders, has_capacity=False)
    return SlotChoice(to_evict=tuple(to_evict), gpus=free)


def room_to_resume(slots: Mapping[int, Slot], width: int, *, slots_max: int) -> SlotChoice:
    """Make room for an attempt that has waited. It has a process already, so it reuses no idle slot."""
    nobody = JobId("")
    return choose_slot(slots, nobody, AttemptSize(width), slots_max=slots_max, gpus=())


def is_held_back(slots: Mapping[int, Slot], attempt: LocalAttempt, *, slots_max: int) -> bool:
    """Return whether an attempt would need the slots of waiting attempts of its own stage.

    It would probably wait too, and so would each one after it, until the worker ran out of processes.
    """
    busy = [slot for slot in slots.values() if slot.queue and slot.owner is not None and not slot.is_dying]
    taken = sum(slot.width for slot in busy if slot.waits_in in (None, attempt.stage))
    return taken + attempt.start.size.slots > slots_max


# --- slot owners -----------------------------------------------------------------------------------------------------
# Each job normally has its own slots. Tiny jobs with the same code share slots, because such jobs often run back to
# back and process startup would dominate their run time. As within one job, only stateless slots are reused.

_TINY_TASKS_MAX = 16  # In each stage.
_UNUSED_S = 5.0  # Idle timeout for shared slots.


def is_tiny(plan: JobPlan) -> bool:
    """Return whether a job has one map and few enough reduces to run in a single slot."""
    tasks = [stage.tasks for stage in plan.stages]
    return tasks[0] == 1 and max(tasks) <= _TINY_TASKS_MAX and is_chain(plan.stages)


class SlotOwners:
    """The owner of each job's slots. Tiny jobs with the same code share one, until `is_stale` says so of its import."""

    def __init__(self, *, can_share: bool, is_stale: Callable[[SlotOwner], bool]) -> None:
        self._can_share = can_share
        self._is_stale = is_stale
        self._used_at: dict[SlotOwner, float] = {}  # Shared owners only.
        self._by_job: dict[JobId, SlotOwner] = {}  # Likewise.
        self._successors: dict[Hash, SlotOwner] = {}  # By code, if its first owner has become stale.

    def owner(self, plan: JobPlan) -> SlotOwner:
        """Return the owner of the job's slots, which never changes. Jobs with side files never share slots."""
        if not (self._can_share and is_tiny(plan)) or plan.brings_files:
            return plan.job
        if plan.job not in self._by_job:
            owner = self._successors.get(plan.code, plan.code)
            if self._is_stale(owner):
                owner = self._successors[plan.code] = Hash(f"{plan.code} since {plan.job}")
            self._by_job[plan.job] = owner
        return self._by_job[plan.job]

    def forget(self, job: JobId) -> None:
        self._by_job.pop(job, None)

    def use(self, owner: SlotOwner, now: float) -> None:
        """Record that a shared owner was used at `now` (monotonic seconds)."""
        self._used_at[owner] = now

    def take_unused(self, now: float, busy: Callable[[], Container[SlotOwner]]) -> list[SlotOwner]:
        """Remove and return the shared owners whose idle timeout has expired."""
        old = [owner for owner, used_at in self._used_at.items() if now - used_at > _UNUSED_S]
        if not old:
            return []
        known = busy()
        unused = [owner for owner in old if owner not in known]
        for owner in unused:
            del self._used_at[owner]
            self._successors = {code: one for code, one in self._successors.items() if one != owner}
        return unused
