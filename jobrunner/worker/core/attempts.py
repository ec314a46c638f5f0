"""The worker's attempt state machine: consumes instructions and results, returns actions, and performs no I/O.

    Start ─► PREPARING ─► READY ─► RUNNING ─► ENDED ─verdict─► forgotten
    While a RUNNING attempt waits for lost input, it keeps its process, but other attempts may use its slot.
    The instructions Stop (an attempt) and Forget (an ended job), like session expiry, withdraw an unfinished attempt
    without reporting it. So does Reclaim, but only if the attempt has not started.

An instruction is rejected if its epoch is stale, its session differs, or its sequence number is not new. An individual
Start is rejected unless its fencing token exceeds the highest accepted token.
A result may be the winner, which is the attempt whose output is published. It is therefore kept with its files, even
across sessions, until a master returns a verdict that accepts or discards it.
A slot runs the code of one job, its owner. Commit tasks have dedicated slots, so a fully loaded worker can commit.
The masters choose a retry's worker, and the worker its GPUs: it waits for those on which the task has not failed.
"""

from collections.abc import Iterable
from heapq import heappop, heappush

from jobrunner.protocol import worker as worker_protocol
from jobrunner.protocol.values import COUNTS_AS_FAILURE, AttemptSize, EndCause, TaskKind
from jobrunner.support.ids import Epoch, JobId, SessionId, TaskId, Token
from jobrunner.worker.core.actions import (
    Action,
    CancelPreparation,
    DeleteBlock,
    DeleteFiles,
    ForgetJob,
    KeepResult,
    KillSlot,
    LogRejection,
    PrepareAttempt,
    PreparePreload,
    ResumeAttempt,
    RunAttempt,
    StartSlot,
)
from jobrunner.worker.core.slots import (
    AttemptPhase,
    JobStage,
    LocalAttempt,
    Slot,
    choose_slot,
    is_held_back,
    room_to_resume,
)

BATCH_DELAY_S = 0.025  # Batching delay for reports while the slots are busy.

# A longer gap means that this process was suspended, and does not count toward timeouts.
_TICK_GAP_S_MAX = 1.0

_COMMIT_SLOTS_MAX = 2
_FAILED_TASKS_MAX = 10_000  # The latest failed tasks whose GPUs are remembered.
USER_KINDS = frozenset({TaskKind.MAP, TaskKind.REDUCE})


def requests_of(start: worker_protocol.Start) -> list[worker_protocol.GetMapOutputs | worker_protocol.GetWinners]:
    """Return the requests whose responses an attempt needs before it can run."""
    if start.kind is TaskKind.PUBLISH:
        return [worker_protocol.GetWinners(start.attempt.job)]
    return [worker_protocol.GetMapOutputs(start.attempt.job, edge.stage, edge.version) for edge in start.inputs]


class AttemptTable:
    """All attempts of one worker. Used only from the agent's event loop."""

    def __init__(
        self, slots_max: int, slot_attempts_max: int = 1000, gpus: tuple[str, ...] = (), retry_wait_s: float = 600.0
    ) -> None:
        self.slots_max = slots_max
        self.slot_attempts_max = slot_attempts_max
        self.gpus = gpus  # Device names, as in CUDA_VISIBLE_DEVICES.
        self._retry_wait_s = retry_wait_s
        self._failed_gpus: dict[TaskId, set[str]] = {}
        self.epoch = Epoch(0)
        self.session = SessionId(0)  # 0 if there is no session.
        self.sequence = 0  # Every Instruct of `epoch` up to this number was accepted, or cancelled by the leader.
        self._last_sequence = 0  # The last accepted Instruct. Exceeds `sequence` if there is a gap.
        self.highest_token = Token(0)
        self._attempts: dict[Token, LocalAttempt] = {}
        # Heaps of (sort key, token), by whether the attempts run user code. The key is the token, except in `wake`.
        self._ready: dict[bool, list[tuple[Token, Token]]] = {True: [], False: []}
        self._ended: set[Token] = set()  # Attempts awaiting a verdict.
        self._slots: dict[int, Slot] = {}
        self._last_slot_number = 0
        self._now: float | None = None

    # --- from the masters --------------------------------------------------------------------------------------------

    def registered(self, session: SessionId, epoch: Epoch) -> None:
        """Record a successful registration. Instructions for other sessions are rejected from now on."""
        if session != self.session:
            self.session = session
            self.sequence = 0
            self._last_sequence = 0
        self.leader(epoch)

    def leader(self, epoch: Epoch) -> bool:
        """Record a leader of `epoch`. Return True if the epoch is new."""
        if epoch <= self.epoch:
            return False
        self.epoch = epoch
        self.sequence = 0
        self._last_sequence = 0
        return True

    def instruct(self, message: worker_protocol.Instruct) -> list[Action]:
        """Apply or reject an instruction from the leader."""
        if message.session != self.session:
            return [LogRejection(f"instruction for session {message.session}, current session is {self.session}")]
        if message.epoch < self.epoch:
            return [LogRejection(f"instruction from stale epoch {message.epoch}, current epoch is {self.epoch}")]

        self.leader(message.epoch)
        if message.sequence <= self._last_sequence:
            return [LogRejection(f"duplicate instruction {message.sequence}, last was {self._last_sequence}")]

        self._last_sequence = message.sequence
        self.sequence = max(self.sequence, message.abandoned_up_to)
        if message.sequence == self.sequence + 1:
            self.sequence = message.sequence

        actions: list[Action] = []
        for item in message.items:
            if isinstance(item, worker_protocol.Start):
                actions += self._start(item)
            elif isinstance(item, worker_protocol.Stop):
                actions += self._withdraw(item.token, f"stopped: {item.cause}")
            elif isinstance(item, worker_protocol.Reclaim):
                actions += self._reclaim(item.token)
            elif isinstance(item, worker_protocol.Discard):
                actions.append(DeleteBlock(item.attempt, item.token))
            elif isinstance(item, worker_protocol.Resize):
                actions += self._resize(item.slots)
            elif isinstance(item, worker_protocol.Preload):
                actions.append(PreparePreload(item))
            else:
                actions += self._forget(item)
        return actions + self._fill_slots()

    def verdicts(
        self, reports: Iterable[worker_protocol.Ended], verdicts: Iterable[worker_protocol.Verdict]
    ) -> list[Action]:
        """Apply the leader's verdicts on these reports."""
        actions: list[Action] = []
        for report, verdict in zip(reports, verdicts, strict=True):
            attempt = self._attempts.get(report.token)
            if attempt is None or attempt.phase is not AttemptPhase.ENDED:
                # The job has since been forgotten.
                continue
            self._drop(report.token)
            if verdict in (worker_protocol.Verdict.ACCEPTED, worker_protocol.Verdict.WON):
                actions.append(KeepResult(report, verdict))
            if verdict is worker_protocol.Verdict.REFUSED:
                reason = f"{report.attempt}: the masters have accepted other output from it; keeping its files"
                actions.append(LogRejection(reason))
            is_discarded = verdict in (worker_protocol.Verdict.LOST, worker_protocol.Verdict.GONE)
            if is_discarded or isinstance(report, worker_protocol.AttemptFailure):
                actions.append(DeleteFiles(attempt.start))
        return actions

    def session_ended(self) -> list[Action]:
        """Stop everything after the session expires. Possible winners are kept and reported in the next session."""
        self.session = SessionId(0)
        self.sequence = 0
        self._last_sequence = 0
        actions: list[Action] = []
        for token, attempt in list(self._attempts.items()):
            if attempt.phase is not AttemptPhase.ENDED:
                actions += self._withdraw(token, "session expired")
            elif not isinstance(attempt.report, worker_protocol.OutputResult):
                # Map output is offered again after registration. Failures expire with the session.
                self._drop(token)
                if not isinstance(attempt.report, worker_protocol.MapResult):
                    actions.append(DeleteFiles(attempt.start))
        for number, slot in self._slots.items():
            if not slot.is_dying:
                actions.append(self._kill(number, "session expired"))
        return actions

    # --- local events ------------------------------------------------------------------------------------------------

    def prepared(self, token: Token, timeout_s: float) -> list[Action]:
        """Mark an attempt as ready, with a progress timeout of `timeout_s`."""
        attempt = self._attempts.get(token)
        if attempt is not None and attempt.phase is AttemptPhase.PREPARING:
            attempt.timeout_s = timeout_s
            attempt.ready_at = self._now or 0.0
            self._make_ready(attempt)
        return self._fill_slots()

    def prestart_slots(self, owner: JobId, count: int) -> list[Action]:
        """Start up to `count` slots ahead of a job's map attempts, unless the job already has a slot."""
        if not self.session:
            # A new slot would block registration, which waits until all slots have exited.
            return []
        slots = [slot for slot in self._slots.values() if slot.owner is not None and not slot.is_dying]
        if any(slot.owner == owner for slot in slots):
            return []
        # A process counts as `width` slots.
        free = self.slots_max - sum(slot.width for slot in slots)
        return [self._open_slot(owner, AttemptSize()) for _ in range(min(count, free))]

    def preload(self, start: worker_protocol.Start, processes: int) -> list[Action]:
        """Start slots that load a stage's models, until it has `processes` of them or there is no free room.

        They count as idle, so an attempt that arrives during the load waits for it instead of starting another.
        """
        owner = start.attempt.job
        size = start.size
        existing = sum(slot.owner == owner and slot.pipelined_size == size for slot in self._slots.values())
        actions: list[Action] = []
        for _ in range(processes - existing):
            choice = choose_slot(
                self._slots, owner, size, slots_max=self.slots_max, gpus=self.gpus, is_pipelined=True, may_reuse=False
            )
            if choice.to_evict or not (choice.has_capacity and self.session):
                break
            actions.append(self._open_slot(owner, size, choice.gpus))
            self._slots[self._last_slot_number].pipelined_size = size
            actions.append(RunAttempt(self._last_slot_number, start, choice.gpus))
        return actions

    def kill_idle_slots(self, owner: JobId) -> list[Action]:
        slots = self._slots.items()
        idle = [number for number, slot in slots if slot.owner == owner and not (slot.token or slot.is_dying)]
        return [self._kill(number, "unused") for number in idle]

    def progress(self, token: Token, slow_function: worker_protocol.SlowFunction | None = None) -> None:
        attempt = self._attempts.get(token)
        if attempt is not None:
            attempt.progress_at = self._now or 0.0
            attempt.slow_function = attempt.slow_function or slow_function

    def receiving(self, token: Token, *, seconds: float) -> None:
        """Record time that an attempt has waited for the network. A speculative attempt would wait too."""
        attempt = self._attempts.get(token)
        if attempt is not None:
            attempt.network_s += seconds
            attempt.received_at = self._now

    def wait(self, token: Token) -> list[Action]:
        """Record that a running attempt waits for input. Until it resumes, it has no slot and no timeout."""
        attempt = self._attempts.get(token)
        if attempt is None or attempt.phase is not AttemptPhase.RUNNING:
            return []
        slot = self._slots[attempt.slot]
        slot.waiting_stage = attempt.stage
        attempt.waiting_since = self._now or 0.0
        return self._fill_slots()

    def wake(self, token: Token) -> list[Action]:
        """Queue a waiting attempt to resume, behind the attempts that this worker has already received."""
        attempt = self._attempts.get(token)
        if attempt is None or not attempt.is_waiting or attempt.is_woken:
            return []
        attempt.is_woken = True
        heappush(self._ready[True], (Token(self.highest_token + 1), token))
        return self._fill_slots()

    def ended(self, report: worker_protocol.Ended, run_us: int = 0, *, needs_new_process: bool = False) -> list[Action]:
        """Handle an attempt that finished or could not be prepared. With `needs_new_process`, replace its slot."""
        attempt = self._attempts.get(report.token)
        if attempt is None or attempt.phase is AttemptPhase.ENDED:
            return []
        actions: list[Action] = []
        slot = self._slots.get(attempt.slot)
        if slot is not None:
            slot.vacate()
            has_failed = isinstance(report, worker_protocol.AttemptFailure)
            if slot.is_dying:
                # The attempt finished just before its slot was killed.
                slot.end = None
            elif needs_new_process or has_failed or slot.attempt_count >= self.slot_attempts_max:
                actions.append(self._kill(attempt.slot, "the next attempt needs a fresh process"))
        attempt.run_us = run_us
        self._end(attempt, report, slot)
        return actions + self._fill_slots()

    def slot_exited(
        self,
        number: int,
        cause: EndCause,
        message: str,
        tail: str = "",
        *,
        has_begun: bool = True,
        is_crash: bool = False,
    ) -> list[Action]:
        """Handle the exit of a slot's process. The agent must first deliver all of the slot's pending reports.

        If `has_begun` is False, the slot had not started its attempt, which then moves to another slot instead of
        failing.
        """
        slot = self._slots.pop(number, None)
        if slot is None:
            return []
        if slot.end is not None:
            # The agent killed the slot for a timeout or for its memory use.
            cause, message = slot.end

        actions: list[Action] = []
        if (token := slot.token) is not None:
            attempt = self._attempts[token]
            if has_begun:
                ran_ms = int(1000 * ((self._now or 0.0) - attempt.started_at))
                failure = worker_protocol.AttemptFailure(
                    attempt.start.attempt, token, cause, message, tail=tail, ran_ms=ran_ms, is_crash=is_crash
                )
                self._end(attempt, failure, slot)
            else:
                self._make_ready(attempt)

        if slot.job_to_forget is not None and slot.job_to_forget not in self.jobs():
            actions.append(ForgetJob(slot.job_to_forget))
        return actions + self._fill_slots()

    def tick(self, now: float) -> list[Action]:
        """Advance the clock to `now` (monotonic seconds), and kill attempts that exceeded their progress timeout."""
        gap = 0.0 if self._now is None else now - self._now
        self._now = now
        actions: list[Action] = []
        for number, slot in self._slots.items():
            if slot.token is None:
                continue
            attempt = self._attempts[slot.token]
            if attempt.is_waiting:
                attempt.progress_at = now
            elif gap > _TICK_GAP_S_MAX:
                attempt.progress_at += gap
            if now - attempt.progress_at > attempt.timeout_s and not slot.is_dying:
                text = f"no record read or written and no progress() for {attempt.timeout_s:g} s"
                slot.end = (EndCause.TIMEOUT, f"{text}; to find a record whose call hangs, set timeout=")
                actions.append(self._kill(number, text))
        return actions + self._fill_slots()

    def memory_exceeded(self, number: int, token: Token, message: str) -> list[Action]:
        """Kill an attempt that is still over its memory limit after a warning."""
        slot = self._slots.get(number)
        if slot is None or slot.is_dying or slot.token != token:
            return []
        slot.end = (EndCause.MEMORY, message)
        return [self._kill(number, message)]

    # --- queries -----------------------------------------------------------------------------------------------------

    def delayed(self, token: Token, reason: str, *, seconds: float) -> None:
        """Record why an attempt is delayed. The next `seconds` do not count toward its progress timeout."""
        attempt = self._attempts.get(token)
        if attempt is not None:
            attempt.delay = reason
            attempt.delayed_until = max(attempt.delayed_until, (self._now or 0.0) + seconds)
            attempt.progress_at = attempt.delayed_until

    def held(self) -> list[worker_protocol.HeldAttempt]:
        """Return all attempts, ordered by token."""
        now = self._now or 0.0
        waiting_stages = self._waiting_stages()
        return [attempt.describe(now, waiting_stages) for _, attempt in sorted(self._attempts.items())]

    def reports(self, count_max: int) -> list[worker_protocol.Ended]:
        """Return the reports awaiting a verdict, oldest token first."""
        reports = (self._attempts[token].report for token in sorted(self._ended)[:count_max])
        return [report for report in reports if report is not None]

    def run_us(self, reports: Iterable[worker_protocol.Ended]) -> int:
        """Return the total run time of the attempts in `reports` that ran user code."""
        attempts = (self._attempts.get(report.token) for report in reports)
        return sum(attempt.run_us for attempt in attempts if attempt is not None and attempt.start.kind in USER_KINDS)

    @property
    def has_reports(self) -> bool:
        return bool(self._ended)

    @property
    def has_unfinished(self) -> bool:
        return len(self._attempts) > len(self._ended)

    @property
    def report_delay_s(self) -> float:
        """The batching delay for pending reports. Batching matters because each Report becomes a log entry."""
        if len(self._ready[True]) >= self.slots_max > 0:
            return BATCH_DELAY_S
        return 0.0

    def running_on(self, number: int) -> worker_protocol.Start | None:
        slot = self._slots.get(number)
        if slot is None or slot.token is None:
            return None
        return self._attempts[slot.token].start

    def running(self) -> list[tuple[int, worker_protocol.Start]]:
        """Return the slots that are running user code, with their attempts."""
        running = ((number, self.running_on(number)) for number, slot in self._slots.items() if not slot.is_dying)
        return [(number, start) for number, start in running if start is not None and start.kind in USER_KINDS]

    def is_waiting(self, token: Token) -> bool:
        attempt = self._attempts.get(token)
        return attempt is not None and attempt.is_waiting

    def _waiting_stages(self) -> set[JobStage]:
        return {
            slot.waiting_stage for slot in self._slots.values() if slot.waiting_stage is not None and not slot.is_dying
        }

    def jobs(self) -> set[JobId]:
        return {attempt.start.attempt.job for attempt in self._attempts.values()}

    def requests(self) -> set[worker_protocol.GetMapOutputs | worker_protocol.GetWinners]:
        """Return the requests whose responses the attempts on this worker need."""
        return {request for attempt in self._attempts.values() for request in requests_of(attempt.start)}

    def is_killing(self, job: JobId) -> bool:
        """Return whether a slot that last worked for this job has been told to exit, and may still be running."""
        return any(slot.is_dying and slot.job == job for slot in self._slots.values())

    def busy_jobs(self) -> set[JobId]:
        """Return the jobs with unfinished attempts that run user code."""
        unfinished = (attempt for attempt in self._attempts.values() if attempt.phase is not AttemptPhase.ENDED)
        return {attempt.start.attempt.job for attempt in unfinished if attempt.start.kind in USER_KINDS}

    # --- attempts ----------------------------------------------------------------------------------------------------

    def _start(self, start: worker_protocol.Start) -> list[Action]:
        if start.token <= self.highest_token:
            return [LogRejection(f"{start.attempt}: token {start.token} is not above {self.highest_token}")]
        self.highest_token = start.token
        self._attempts[start.token] = LocalAttempt(start)
        return [PrepareAttempt(start)]

    def _make_ready(self, attempt: LocalAttempt) -> None:
        attempt.phase = AttemptPhase.READY
        attempt.slot = 0
        heappush(self._ready[attempt.start.kind in USER_KINDS], (attempt.start.token, attempt.start.token))

    def _end(self, attempt: LocalAttempt, report: worker_protocol.Ended, slot: Slot | None) -> None:
        attempt.phase = AttemptPhase.ENDED
        attempt.report = report
        self._ended.add(attempt.start.token)

        has_failed = isinstance(report, worker_protocol.AttemptFailure) and report.cause in COUNTS_AS_FAILURE
        if has_failed and slot is not None and slot.gpus:
            self._failed_gpus.setdefault(report.attempt.task, set()).update(slot.gpus)
            if len(self._failed_gpus) > _FAILED_TASKS_MAX:
                del self._failed_gpus[next(iter(self._failed_gpus))]

    def _gpus_for(self, attempt: LocalAttempt) -> tuple[str, ...]:
        """Return the GPUs on which the task has not failed, or all if those are too few or stay busy for too long."""
        if not self._failed_gpus:
            return self.gpus

        failed = self._failed_gpus.get(attempt.start.attempt.task, ())
        others = tuple(gpu for gpu in self.gpus if gpu not in failed)
        waited_s = (self._now or 0.0) - attempt.ready_at
        if 1000 * len(others) < attempt.start.size.milli_gpus or waited_s >= self._retry_wait_s:
            return self.gpus
        return others

    def _drop(self, token: Token) -> None:
        self._ended.discard(token)
        self._attempts.pop(token, None)

    def _withdraw(self, token: Token, reason: str) -> list[Action]:
        """Drop an attempt without a report. A finished attempt is kept, because it may be the winner."""
        attempt = self._attempts.get(token)
        if attempt is None or attempt.phase is AttemptPhase.ENDED:
            return []
        self._drop(token)
        slot = self._slots.get(attempt.slot)
        if slot is None:
            return [CancelPreparation(token)]
        slot.vacate()
        slot.end = None
        if slot.is_dying:
            return [DeleteFiles(attempt.start)]
        return [self._kill(attempt.slot, reason), DeleteFiles(attempt.start)]

    def _reclaim(self, token: Token) -> list[Action]:
        """Drop an attempt only if it has not started, because the masters will reuse its id."""
        attempt = self._attempts.get(token)
        if attempt is None or attempt.phase in (AttemptPhase.RUNNING, AttemptPhase.ENDED):
            return []
        self._drop(token)
        return [CancelPreparation(token)]

    def _forget(self, item: worker_protocol.Forget) -> list[Action]:
        actions: list[Action] = []
        for number, slot in self._slots.items():
            if slot.job == item.job and (slot.token or slot.is_dying):
                # Delete the job's files again once this slot has exited.
                slot.job_to_forget = item.job
            if slot.owner == item.job and not slot.is_dying:
                actions.append(self._kill(number, "the job has ended"))
        for token, attempt in list(self._attempts.items()):
            if attempt.start.attempt.job == item.job:
                actions += self._withdraw(token, "the job has ended")
                if token in self._attempts and attempt.start.kind in (TaskKind.SETUP, TaskKind.PUBLISH):
                    # The attempt may have written files after the cleanup, and it will get no verdict now.
                    actions.append(DeleteFiles(attempt.start))
                self._drop(token)
        return [*actions, ForgetJob(item.job, item.is_resumable)]

    # --- slots -------------------------------------------------------------------------------------------------------

    def _resize(self, slots: int) -> list[Action]:
        """Set the slot count and kill surplus idle slots, whose memory and GPUs may now go to another application."""
        self.slots_max = slots
        # Making room for 0 slots evicts only the surplus.
        choice = room_to_resume(self._slots, 0, slots_max=slots)
        return [self._kill(number, "its reservation has ended") for number in choice.to_evict]

    def _open_slot(self, owner: JobId | None, size: AttemptSize, gpus: tuple[str, ...] = ()) -> StartSlot:
        self._last_slot_number += 1
        self._slots[self._last_slot_number] = Slot(owner, width=size.slots, gpus=gpus, milli_gpus=size.milli_gpus)
        return StartSlot(self._last_slot_number, owner)

    def _kill(self, number: int, reason: str) -> Action:
        slot = self._slots[number]
        assert not slot.is_dying, number
        slot.is_dying = True
        return KillSlot(number, reason)

    def _fill_slots(self) -> list[Action]:
        """Dispatch ready and woken attempts in order, stopping at the first that cannot be placed.

        An attempt that waits for lost input lends its slot, but not to attempts of its own stage, which would probably
        wait too. Such attempts are skipped, so that they do not block the tasks that recompute the input. So is a
        retry that waits for another GPU, and an attempt that needs no slot but only a GPU.
        """
        actions: list[Action] = []
        for runs_user_code, ready in self._ready.items():
            if not ready:
                continue

            waiting_stages = self._waiting_stages()
            skipped = []
            while ready:
                _, token = ready[0]
                attempt = self._attempts.get(token)
                if attempt is not None and attempt.is_waiting and attempt.is_woken:
                    actions += self._resume(attempt)
                    if attempt.is_woken:
                        break
                elif attempt is not None and attempt.phase is AttemptPhase.READY:
                    if attempt.stage in waiting_stages and is_held_back(self._slots, attempt, slots_max=self.slots_max):
                        skipped.append(heappop(ready))
                        continue

                    actions += self._place(attempt, runs_user_code=runs_user_code)
                    if attempt.phase is AttemptPhase.READY and self._gpus_for(attempt) != self.gpus:
                        self._explain_wait_for_gpu(attempt)
                        skipped.append(ready[0])
                    elif attempt.phase is AttemptPhase.READY and not attempt.start.size.slots:
                        skipped.append(ready[0])
                    elif attempt.phase is AttemptPhase.READY:
                        break
                heappop(ready)

            for entry in skipped:
                heappush(ready, entry)
        return actions

    def _explain_wait_for_gpu(self, attempt: LocalAttempt) -> None:
        task = attempt.start.attempt.task
        failed = ", ".join(sorted(self._failed_gpus[task]))
        reason = f"another GPU: {task.stage}/{task.partition} avoids GPU {failed} of its worker, where it has failed"
        self.delayed(attempt.start.token, reason, seconds=_TICK_GAP_S_MAX)

    def _resume(self, attempt: LocalAttempt) -> list[Action]:
        slot = self._slots[attempt.slot]
        if slot.is_dying:
            attempt.is_woken = False
            return []
        choice = room_to_resume(self._slots, slot.width, slots_max=self.slots_max)
        if not choice.has_capacity:
            return []
        actions = [self._kill(idle, "a waiting attempt needs its slot back") for idle in choice.to_evict]
        now = self._now or 0.0
        assert attempt.waiting_since is not None
        attempt.started_at += now - attempt.waiting_since
        attempt.progress_at = now
        attempt.waiting_since = None
        attempt.is_woken = False
        slot.waiting_stage = None
        return [*actions, ResumeAttempt(attempt.slot, attempt.start.token)]

    def _place(self, attempt: LocalAttempt, *, runs_user_code: bool) -> list[Action]:
        """Dispatch an attempt to an idle slot of its owner, or to a new slot.

        Idle slots of other owners are killed if there is no capacity for a new slot.
        """
        size = attempt.start.size
        owner = attempt.start.attempt.job if runs_user_code else None
        slots_max = self.slots_max if runs_user_code else _COMMIT_SLOTS_MAX
        choice = choose_slot(
            self._slots,
            owner,
            size,
            slots_max=slots_max,
            gpus=self._gpus_for(attempt),
            is_pipelined=attempt.start.is_pipelined,
            # An isolated attempt runs user code in child processes, which only a fresh slot can fork safely.
            may_reuse=not (attempt.start.isolation or attempt.start.needs_fresh_process),
        )
        actions = [self._kill(idle, "evicted for another job") for idle in choice.to_evict]
        if not choice.has_capacity:
            return actions
        if not choice.idle:
            actions.append(self._open_slot(owner, size, choice.gpus))
        return [*actions, self._dispatch(choice.idle or self._last_slot_number, attempt)]

    def _dispatch(self, number: int, attempt: LocalAttempt) -> RunAttempt:
        slot = self._slots[number]
        slot.token = attempt.start.token
        slot.job = attempt.start.attempt.job
        slot.pipelined_size = attempt.start.size if attempt.start.is_pipelined else None
        slot.attempt_count += 1
        attempt.phase = AttemptPhase.RUNNING
        attempt.slot = number
        attempt.started_at = attempt.progress_at = self._now or 0.0
        return RunAttempt(number, attempt.start, slot.gpus)
