"""Prefetch: sends attempts to a slot before the slot is free. Also the states of attempts and slots.

A short attempt ends sooner than the agent could send the next one. So the next ones wait in the slot's socket.
The slot takes one at a time, after it has reported the end of the one before. The agent can recall the others.
So only the first attempt of a slot's queue has begun, and a slot that dies harms no other.

    OPEN ──RECALL──► RECALLING ──RECALLED──► OPEN
      └──────KILL────────┴──► DYING ──► the process has exited, and the slot is forgotten
"""

import math
from collections import deque
from collections.abc import Callable, Container, Mapping
from enum import Enum, StrEnum

import msgspec

from jobrunner.clock import update_median
from jobrunner.ids import JobId, SlotOwner, StageName, Token
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.values import AttemptSize, EndCause, TaskKind
from jobrunner.protocol.worker import CHAINED_MAX, Ended, HeldAttempt, Start

QUEUE_US = 10_000  # Work that may wait at one slot: enough for several turns of the agent's loop.
QUEUE_MAX = 100
SHORT_US = 2_000  # Attempts that usually take longer are not prefetched.
SMALL_JOB_US = 50_000  # If all maps of a job took less here, its reduces take less time than the fork of a slot.
SMALL_JOB_QUEUE_MAX = 3  # Reduces of such a job that may wait at one slot.
_SLOW_TICKS = 2


class Phase(StrEnum):
    FOLLOWING = "following"  # Waits for the result of another attempt.
    PREPARING = "preparing"
    READY = "ready"
    PREFETCHED = "prefetched"  # Waits in the queue of a slot that runs another attempt.
    RUNNING = "running"
    ENDED = "ended"  # Its end is reported until a master gives a verdict.


class LocalAttempt(msgspec.Struct):
    """An attempt that this worker has."""

    start: Start
    phase: Phase = Phase.PREPARING
    owner: SlotOwner = JobId("")  # Of the slots that may run it, unless it is a commit task.
    slot: int = 0
    timeout_s: float = 0.0
    began_at: float = 0.0
    progress_at: float = 0.0
    has_input: bool = False
    report: Ended | None = None
    run_us: int = 0
    followers: tuple[Token, ...] = ()  # Some may have been dropped since.
    withdrawn: str = ""  # The reason, while it is not known whether the slot has begun the attempt.

    def describe(self, now: float) -> HeldAttempt:
        """Describe the attempt for a heartbeat. One whose end is not yet acknowledged still counts as running."""
        run_ms = int(1000 * (now - self.began_at)) if self.phase is Phase.RUNNING else 0
        return HeldAttempt(self.start.token, self.phase in (Phase.RUNNING, Phase.ENDED), self.has_input, run_ms)


class SlotState(Enum):
    OPEN = 0  # Runs an attempt or is idle, and may get more.
    RECALLING = 1  # The agent takes back the attempts that have not begun. Only an idle slot may get another one.
    DYING = 2  # The process is being killed. It gets no attempt.


class SlotEvent(Enum):
    RECALL = 0
    RECALLED = 1
    KILL = 2


# A pair outside the table is a bug.
SLOT_STEPS: dict[tuple[SlotState, SlotEvent], SlotState] = {
    (SlotState.OPEN, SlotEvent.RECALL): SlotState.RECALLING,
    (SlotState.OPEN, SlotEvent.RECALLED): SlotState.OPEN,
    (SlotState.OPEN, SlotEvent.KILL): SlotState.DYING,
    (SlotState.RECALLING, SlotEvent.RECALLED): SlotState.OPEN,
    (SlotState.RECALLING, SlotEvent.KILL): SlotState.DYING,
    (SlotState.DYING, SlotEvent.RECALLED): SlotState.DYING,  # The recall began before the kill.
}


class Slot(msgspec.Struct):
    """A slot as the agent's core sees it. `owner` is None if the slot runs commit tasks."""

    owner: SlotOwner | None
    job: JobId | None = None  # Of the attempt that it runs, or ran last.
    state: SlotState = SlotState.OPEN
    queue: deque[Token] = msgspec.field(default_factory=deque)  # The first one runs, the others wait.
    sent: int = 0  # Attempts that it ever got.
    ticks: int = 0  # Ticks since the first of the queue began.
    end: tuple[EndCause, str] | None = None  # Why its attempt is killed. Reported instead of the signal.
    forget_again: JobId | None = None  # This job was forgotten while the slot could still write its files.
    width: int = 1  # The slots that it counts for.
    gpus: tuple[str, ...] = ()

    def step(self, event: SlotEvent) -> None:
        """Change the state. Raises AssertionError for a pair outside the table."""
        after = SLOT_STEPS.get((self.state, event))
        assert after is not None, f"{event.name} while {self.state.name}"
        self.state = after

    def remove(self, token: Token) -> None:
        """Remove an attempt that has ended or is dropped."""
        self.queue.remove(token)
        self.ticks = 0

    @property
    def is_dying(self) -> bool:
        return self.state is SlotState.DYING

    @property
    def is_slow(self) -> bool:
        """Its attempt takes long, so no other should wait for it."""
        return self.ticks >= _SLOW_TICKS

    @property
    def waiting(self) -> int:
        """Number of attempts that wait behind the one that runs."""
        return max(0, len(self.queue) - 1)


def shortest_queue(slots: Mapping[int, Slot], owner: SlotOwner, *, waiting_max: int, sent_max: int) -> int:
    """Return the number of the owner's slot at which the fewest attempts wait, and fewer than `waiting_max`; 0 if none.

    A slot that has got `sent_max` attempts gets no more: it will be replaced by a fresh process.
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
    return number if waiting < waiting_max else 0


class PrefetchPolicy:
    """Decides how many attempts of a stage may wait at one slot, by the time that its attempts usually take.

    The usual time is about the median. An average would follow the few attempts that waited for a processor: then
    nothing would be prefetched on a busy machine, and one round trip for each attempt would make it busier.
    """

    def __init__(self, queue_max: int = QUEUE_MAX, *, first_us: float = SHORT_US + 1.0) -> None:
        """`queue_max` 0 turns prefetching off. `first_us` is assumed until an attempt of a stage has ended."""
        self._queue_max = queue_max
        self._first_us = first_us
        self._usual_us: dict[tuple[JobId, StageName], float] = {}
        self._maps_us: dict[JobId, int] = {}  # Sum over all maps that ended here.

    def record(self, start: Start, run_us: int) -> None:
        """Learn from the time that an attempt took."""
        if start.kind is TaskKind.MAP and run_us:
            self._maps_us[start.attempt.job] = self._maps_us.get(start.attempt.job, 0) + run_us
            key = (start.attempt.job, start.attempt.stage)
            usual = self._usual_us.get(key, float(run_us))
            self._usual_us[key] = update_median(usual, run_us)

    def disable(self, start: Start) -> None:
        """Prefetch no more attempts of this stage: each one needs a fresh process."""
        self._usual_us[(start.attempt.job, start.attempt.stage)] = math.inf

    def waiting_max(self, start: Start) -> int:
        """Return how many attempts of this stage may wait at one slot.

        Only maps of the job's input are prefetched, which may be thousands, and a few reduces of a small job.
        """
        if start.kind is TaskKind.REDUCE and self._queue_max:
            return SMALL_JOB_QUEUE_MAX if self._maps_us.get(start.attempt.job, SMALL_JOB_US) < SMALL_JOB_US else 0
        if start.kind is not TaskKind.MAP or start.reads:
            return 0
        usual = self._usual_us.get((start.attempt.job, start.attempt.stage), self._first_us)
        return 0 if usual > SHORT_US else min(self._queue_max, int(QUEUE_US / max(usual, 1.0)))

    def keep_only(self, jobs: Container[JobId]) -> None:
        """Forget every other job."""
        self._usual_us = {key: us for key, us in self._usual_us.items() if key[0] in jobs}
        self._maps_us = {job: us for job, us in self._maps_us.items() if job in jobs}


# --- slot choice -----------------------------------------------------------------------------------------------------
# Chooses the slot for an attempt: an idle one, or a new one for which idle ones must end.
#
# An attempt takes several slots if it needs more processors or memory than one has. Its process then counts as so many.
# GPUs belong to a process until it has exited, because only then their memory is free.


class SlotChoice(msgspec.Struct, frozen=True):
    """`idle` is the number of a slot that can run the attempt, or 0. Then a new slot is needed, with these GPUs."""

    idle: int = 0
    to_end: tuple[int, ...] = ()  # Idle slots that make room for the new one.
    gpus: tuple[str, ...] = ()
    has_room: bool = True  # False: the attempt must wait.


def choose_slot(
    slots: Mapping[int, Slot], owner: SlotOwner | None, size: AttemptSize, *, slots_max: int, gpus: tuple[str, ...]
) -> SlotChoice:
    """Choose a slot for an attempt whose slots belong to `owner`, or for a commit task if it is None.

    `gpus` are those of the worker.
    """
    used, idle = 0, []
    for number, slot in slots.items():
        if slot.is_dying or (slot.owner is None) != (owner is None):
            continue
        if not slot.queue:
            if slot.owner == owner and (slot.width, len(slot.gpus)) == (size.slots, size.gpus):
                return SlotChoice(number)
            idle.append(number)
        used += slot.width
    to_end = []
    while used + size.slots > slots_max and idle:
        to_end.append(idle.pop(0))
        used -= slots[to_end[-1]].width
    if used + size.slots > slots_max:
        return SlotChoice(has_room=False)
    taken = {gpu for slot in slots.values() for gpu in slot.gpus} if size.gpus else set()
    free = tuple(gpu for gpu in gpus if gpu not in taken)[: size.gpus]
    if len(free) < size.gpus:  # Idle slots give theirs back. The attempt waits until they have exited.
        return SlotChoice(to_end=tuple(number for number in idle + to_end if slots[number].gpus), has_room=False)
    return SlotChoice(to_end=tuple(to_end), gpus=free)


# --- slot owners -----------------------------------------------------------------------------------------------------
# Decides whose slots an attempt uses, and which slots nobody needs any more.
#
# A job has slots of its own. Tiny jobs with the same code share them: such jobs often come one after another, and most
# of their time would go into new processes. Like the attempts of one job, they share only slots without state.

_UNUSED_S = 5.0  # Shared slots wait so long for the next job with their code.


def is_tiny(plan: JobPlan) -> bool:
    """Return whether a job has one map and few reduces, so that it may come as one chain."""
    tasks = [stage.tasks for stage in plan.stages]
    return tasks[0] == 1 and max(tasks) <= CHAINED_MAX


class SlotOwners:
    def __init__(self, *, can_share: bool) -> None:
        self._can_share = can_share
        self._used_at: dict[SlotOwner, float] = {}  # Only owners that are shared.

    def owner(self, plan: JobPlan) -> SlotOwner:
        """Return the owner of the slots that run the job's attempts. Side files would change with the job."""
        return plan.code if self._can_share and is_tiny(plan) and not plan.brings_files else plan.job

    def use(self, owner: SlotOwner, now: float) -> None:
        """Remember that jobs which share slots need them `now` (monotonic seconds)."""
        self._used_at[owner] = now

    def take_unused(self, now: float, busy: Callable[[], Container[SlotOwner]]) -> list[SlotOwner]:
        """Return the shared owners that have had nothing to do for long, and forget them."""
        old = [owner for owner, used_at in self._used_at.items() if now - used_at > _UNUSED_S]
        known = busy() if old else ()
        unused = [owner for owner in old if owner not in known]
        for owner in unused:
            del self._used_at[owner]
        return unused
