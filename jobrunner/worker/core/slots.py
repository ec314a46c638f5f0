"""The states of attempts and of slots (the child processes that run them), and the choice of a slot for an attempt."""

from collections import Counter
from collections.abc import Container, Mapping
from enum import StrEnum

import msgspec

from jobrunner.protocol.values import AttemptSize, EndCause
from jobrunner.protocol.worker import Ended, HeldAttempt, SlowFunction, Start
from jobrunner.support.ids import JobId, StageName, Token

JobStage = tuple[JobId, StageName]

# An attempt that is still waiting for the network says so more often than this.
_RECEIVING_S = 1.0

# A shorter silence may be one ordinary call of a service.
_STALLED_S_MIN = 10.0


class AttemptPhase(StrEnum):
    PREPARING = "preparing"
    READY = "ready"
    RUNNING = "running"
    ENDED = "ended"  # Reported repeatedly until a master returns a verdict.


class LocalAttempt(msgspec.Struct):
    start: Start  # The leader's instruction to run the attempt.
    phase: AttemptPhase = AttemptPhase.PREPARING
    ready_at: float = 0.0
    slot: int = 0  # The number of its slot, or 0 if it has none.
    timeout_s: float = 0.0
    started_at: float = 0.0
    progress_at: float = 0.0
    delay: str = ""  # Why the attempt is delayed. Valid until `delayed_until`.
    delayed_until: float = 0.0
    waiting_since: float | None = None  # Set while it waits for input, and then for its slot.
    is_woken: bool = False  # Its input is available again, so it now waits only for a slot.
    network_s: float = 0.0  # How long it has waited for data from other workers.
    received_at: float | None = None  # When it last did.
    report: Ended | None = None
    run_us: int = 0
    slow_function: SlowFunction | None = None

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
            run_ms = int(1000 * max(0, now - self.started_at - self.network_s))
        waits = self.is_waiting or (self.phase is AttemptPhase.READY and self.stage in waiting_stages)
        is_stalled = run_ms > 0 and now - self.progress_at > max(_STALLED_S_MIN, run_ms / 1000 / 2)
        return HeldAttempt(
            self.start.token,
            running=self.phase in (AttemptPhase.RUNNING, AttemptPhase.ENDED),
            waits=waits,
            run_ms=run_ms,
            is_receiving=self.received_at is not None and now - self.received_at < _RECEIVING_S,
            delay=self.delay if now < self.delayed_until else "",
            is_stalled=is_stalled and self.start.reports_pace,
            slow_function=self.slow_function if self.start.reports_pace else None,
        )


class Slot(msgspec.Struct):
    """The state of a slot's process. `owner` is the job whose code it runs, or None if it runs commit tasks."""

    owner: JobId | None
    job: JobId | None = None  # Job of the current or most recent attempt.
    token: Token | None = None  # The running attempt.
    is_dying: bool = False  # It is being killed, and accepts no attempts.
    attempt_count: int = 0  # Total attempts dispatched to this slot.
    end: tuple[EndCause, str] | None = None  # Why the attempt is being killed. Reported instead of the signal.
    job_to_forget: JobId | None = None  # An ended job whose files must be deleted again once this slot has exited.
    width: int = 1  # How many of the worker's `slots_max` slots this process counts as.
    gpus: tuple[str, ...] = ()
    milli_gpus: int = 0  # The slot's total share of `gpus`, in thousandths of a GPU.
    waiting_stage: JobStage | None = None  # The stage of its attempt while the attempt waits for input, else None.
    pipelined_size: AttemptSize | None = None  # The size of its latest attempt, if that `is_pipelined`.

    def vacate(self) -> None:
        self.token = None
        self.waiting_stage = None


# --- slot selection --------------------------------------------------------------------------------------------------
# An attempt runs in an idle slot or in a new one, which may require evicting idle slots.
#
# An attempt that requests more CPUs or memory than one slot provides runs in a process that counts as several slots.
# GPUs stay assigned to a process until it exits, because only then is their memory released.
#
# Stages that overlap keep each other's idle processes, beyond the number of slots. Otherwise a model would be loaded
# again whenever its stage has had to wait for input. Nor do they share a process if their requests differ, since one
# stage would then run out of the memory that the other's model holds.


class SlotChoice(msgspec.Struct, frozen=True):
    """The result of `choose_slot`. `idle` is a reusable slot, or 0 if a new slot with `gpus` is needed."""

    idle: int = 0
    to_evict: tuple[int, ...] = ()  # Idle slots to evict for the new one.
    gpus: tuple[str, ...] = ()
    has_capacity: bool = True  # If False, the attempt must wait.


def choose_slot(
    slots: Mapping[int, Slot],
    owner: JobId | None,
    size: AttemptSize,
    *,
    slots_max: int,
    gpus: tuple[str, ...],
    is_pipelined: bool = False,
    may_reuse: bool = True,
) -> SlotChoice:
    """Choose a slot for an attempt of `owner`, or for a commit task if `owner` is None.

    `gpus` lists the GPUs that the attempt may use.
    """
    candidates = {
        number: slot
        for number, slot in slots.items()
        if not slot.is_dying and slot.waiting_stage is None and (slot.owner is None) == (owner is None)
    }
    used_slots = sum(slot.width for slot in candidates.values() if slot.token is not None)
    if used_slots + size.slots > slots_max and size.slots:
        return SlotChoice(has_capacity=False)

    idle = []
    spared = []
    for number, slot in candidates.items():
        if slot.token is not None:
            continue
        has_size = (slot.width, slot.milli_gpus) == (size.slots, size.milli_gpus)
        # Without overlap, the process would have been evicted by now. A later model would find its memory taken.
        is_left_over = not is_pipelined and slot.pipelined_size not in (None, AttemptSize())
        if is_pipelined and slot.owner == owner and slot.pipelined_size not in (None, size):
            spared.append(number)
        elif may_reuse and slot.owner == owner and has_size and not is_left_over and set(slot.gpus).issubset(gpus):
            return SlotChoice(number)
        else:
            idle.append(number)
            used_slots += slot.width

    to_evict = []
    while used_slots + size.slots > slots_max and idle:
        to_evict.append(idle.pop(0))
        used_slots -= slots[to_evict[-1]].width
    if used_slots + size.slots > slots_max:
        return SlotChoice(has_capacity=False)
    if not size.milli_gpus:
        return SlotChoice(to_evict=tuple(to_evict))

    milli_gpus_used = Counter[str]()
    for slot in slots.values():
        for gpu in slot.gpus:
            milli_gpus_used[gpu] += slot.milli_gpus // len(slot.gpus)
    gpu_count = max(1, size.milli_gpus // 1000)
    free_gpus = tuple(gpu for gpu in gpus if milli_gpus_used[gpu] + size.milli_gpus // gpu_count <= 1000)[:gpu_count]
    if len(free_gpus) < gpu_count:
        # Evict idle slots that hold GPUs. The attempt waits until they have exited.
        holders = tuple(number for number in idle + to_evict + spared if set(slots[number].gpus).intersection(gpus))
        return SlotChoice(to_evict=holders, has_capacity=False)
    return SlotChoice(to_evict=tuple(to_evict), gpus=free_gpus)


def room_to_resume(slots: Mapping[int, Slot], width: int, *, slots_max: int) -> SlotChoice:
    """Choose the idle slots to evict so that a waiting attempt can resume in its existing process."""
    return choose_slot(slots, JobId(""), AttemptSize(width), slots_max=slots_max, gpus=(), may_reuse=False)


def is_held_back(slots: Mapping[int, Slot], attempt: LocalAttempt, *, slots_max: int) -> bool:
    """Return whether an attempt would need the slots of waiting attempts of its own stage.

    Such an attempt would probably wait for the same input and lend its slot to the next attempt, so the number of
    processes would grow without limit.
    """
    busy = [slot for slot in slots.values() if slot.token and slot.owner is not None and not slot.is_dying]
    used_slots = sum(slot.width for slot in busy if slot.waiting_stage in (None, attempt.stage))
    return used_slots + attempt.start.size.slots > slots_max
