"""Decides which attempts this worker starts and stops. Instructions and ends go in, actions come out. Does no I/O.

    Start ─► PREPARING ─► READY ──────────────► RUNNING ─► ENDED ─verdict─► forgotten
                            └─► PREFETCHED ─────┘

    A follower waits before PREPARING until another attempt has a result (see attempts.py).
    Stop, Forget and the end of the session withdraw an attempt that has not ended. Nothing is reported then.

An instruction is refused if its epoch is old, if it is for another session, or if its sequence number is not new.
A single Start is refused if its token is not above the highest accepted one.
A result that may be the winner stays, with its files, until a master has given its verdict, also after the session.
A slot has one owner: a job, or the tiny jobs with the same code. Commit tasks have slots of their own, so a full worker
can still commit.
"""

from collections.abc import Iterable, Mapping
from heapq import heappop, heappush

from jobrunner.ids import AttemptId, Epoch, Hash, JobId, SessionId, SlotOwner, Token
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    BlockOwner,
    CommitTaskDone,
    Ended,
    Failed,
    Forget,
    HeldAttempt,
    Instruct,
    MapDone,
    MapOutputs,
    OutputDone,
    Start,
    Stop,
    Verdict,
)
from jobrunner.worker.core.actions import (
    Accepted,
    Action,
    DeleteFiles,
    ForgetJob,
    KillSlot,
    Prepare,
    Recall,
    Refuse,
    RunAttempt,
    StartSlot,
    Unprepare,
)
from jobrunner.worker.core.slots import (
    LocalAttempt,
    Phase,
    PrefetchPolicy,
    Slot,
    SlotEvent,
    SlotState,
    choose_slot,
    shortest_queue,
)

# --- followers -------------------------------------------------------------------------------------------------------
# Followers: attempts that begin when another one has a result at this worker. Masters assign tiny jobs like that.
#
# A follower waits unprepared. If the attempt before it ends without a result, the follower is dropped and not reported:
# the masters take it back by the same rule.

GATHER_S = 0.025  # While slots are busy, ends are reported together after this time.
FOLLOWED_S = 0.2  # Ends of attempts whose followers run are reported after this time, or with the last follower.


def chained_after(attempts: Mapping[Token, LocalAttempt], before: LocalAttempt | None) -> list[LocalAttempt]:
    """Return the attempts that follow this one, whether or not they have begun."""
    return [attempts[token] for token in before.followers if token in attempts] if before is not None else []


def goes_on(attempts: Mapping[Token, LocalAttempt], token: Token) -> bool:
    """Return whether an attempt that follows this one, directly or not, has not ended yet."""
    followers = chained_after(attempts, attempts.get(token))
    return any(one.phase is not Phase.ENDED or goes_on(attempts, one.start.token) for one in followers)


def delay_of(attempts: Mapping[Token, LocalAttempt], ended: Iterable[Token]) -> float:
    """Return how long the reports of these attempts may wait, in seconds.

    They wait until the last follower has ended. The next tiny job may take the report of a clean-up along, if jobs
    share slots here. Otherwise there may be no next job, and `jobrunner run` waits for the report.
    """
    delay_s = 0.0
    for token in ended:
        start = attempts[token].start
        if goes_on(attempts, token) or (start.after and goes_on(attempts, start.after)):
            delay_s = FOLLOWED_S
        elif start.kind is TaskKind.CLEANUP and attempts[token].owner != start.attempt.job:
            delay_s = max(delay_s, GATHER_S)
        else:
            return 0.0
    return delay_s


def has_result(report: Ended) -> bool:
    """Return whether the followers of an attempt may begin after this report."""
    return report.outcome == "done" if isinstance(report, CommitTaskDone) else not isinstance(report, Failed)


def prepare(attempt: LocalAttempt, before: LocalAttempt | None) -> Prepare:
    """Begin to prepare an attempt, with what the one before it has made."""
    attempt.phase = Phase.PREPARING
    source = before.report if before is not None else None
    return Prepare(attempt.start, source if isinstance(source, MapDone) else None)


def outputs_here(start: Start, done: MapDone, owner: BlockOwner) -> MapOutputs:
    """Return what a master will answer about the only output that `start` reads, when it knows of it."""
    return MapOutputs(start.version, [owner], [0], [done.attempt.attempt], [done.token], [done.digest], [done.bytes])


# --- attempts --------------------------------------------------------------------------------------------------------

GAP_S = 1.0  # If two ticks are further apart, this process was stopped. The time does not count as a hang.
USER_KINDS = frozenset({TaskKind.MAP, TaskKind.MERGE, TaskKind.REDUCE})


class Attempts:
    """All attempts of one worker. Only the agent's loop uses it."""

    def __init__(
        self,
        slots_max: int,
        commit_slots_max: int = 2,
        slot_attempts_max: int = 1000,
        prefetch: PrefetchPolicy | None = None,
        gpus: tuple[str, ...] = (),
    ) -> None:
        self.slots_max = slots_max
        self.commit_slots_max = commit_slots_max
        self.slot_attempts_max = slot_attempts_max
        self.gpus = gpus  # Names of this worker's GPUs, as in CUDA_VISIBLE_DEVICES.
        self.epoch = Epoch(0)
        self.session = SessionId(0)  # 0: none.
        self.sequence = 0  # Every Instruct of `epoch` up to this number was accepted, or is void.
        self._sequence_last = 0  # Number of the last accepted Instruct. Above `sequence` if an earlier one is missing.
        self.token_peak = Token(0)
        self._attempts: dict[Token, LocalAttempt] = {}
        self._ready: dict[bool, list[Token]] = {True: [], False: []}  # Heaps: of user code, and of commit tasks.
        self._ended: set[Token] = set()  # Attempts that wait for a verdict.
        self._slots: dict[int, Slot] = {}
        self._prefetch = prefetch or PrefetchPolicy()
        self._slot_last = 0
        self._now: float | None = None

    # --- from the masters --------------------------------------------------------------------------------------------

    def registered(self, session: SessionId, epoch: Epoch) -> None:
        """The worker has a session. Instructions for any other one are refused from now on."""
        if session != self.session:
            self.session, self.sequence, self._sequence_last = session, 0, 0
        self.leader(epoch)

    def leader(self, epoch: Epoch) -> bool:
        """There is a leader of `epoch`. Return True if no newer leader was known."""
        if epoch <= self.epoch:
            return False
        self.epoch, self.sequence, self._sequence_last = epoch, 0, 0
        return True

    def instruct(self, message: Instruct) -> list[Action]:
        """Follow the leader's instruction, or refuse it."""
        if message.session != self.session:
            return [Refuse(f"instruction for session {message.session}, ours is {self.session}")]
        if message.epoch < self.epoch:
            return [Refuse(f"instruction of epoch {message.epoch}, the leader's is {self.epoch}")]
        self.leader(message.epoch)
        if message.sequence <= self._sequence_last:
            return [Refuse(f"instruction {message.sequence} again, have had {self._sequence_last}")]
        self._sequence_last = message.sequence
        self.sequence = max(self.sequence, message.void)
        if message.sequence == self.sequence + 1:
            self.sequence = message.sequence
        actions: list[Action] = []
        for item in message.items:
            if isinstance(item, Start):
                actions += self._start(item)
            elif isinstance(item, Stop):
                actions += self._withdraw(item.token, f"stopped: {item.cause}")
            else:
                actions += self._forget(item)
        return actions + self._fill_slots()

    def verdicts(self, reports: Iterable[Ended], verdicts: Iterable[Verdict]) -> list[Action]:
        """The leader has answered these reports, each with its verdict."""
        actions: list[Action] = []
        for report, verdict in zip(reports, verdicts, strict=True):
            attempt = self._attempts.get(report.token)
            if attempt is None or attempt.phase is not Phase.ENDED:
                continue  # The job was forgotten meanwhile.
            self._drop(report.token)
            if verdict in (Verdict.ACCEPTED, Verdict.WON):
                actions.append(Accepted(report, verdict))
            if verdict is Verdict.REFUSED:
                actions.append(Refuse(f"{report.attempt}: its token has sealed something else; its files stay"))
            if verdict in (Verdict.LOST, Verdict.GONE) or isinstance(report, Failed):
                actions.append(DeleteFiles(attempt.start))
        return actions

    def session_ended(self) -> list[Action]:
        """The session is over: stop everything. A result that may be the winner is reported in the next session."""
        self.session, self.sequence, self._sequence_last = SessionId(0), 0, 0
        actions: list[Action] = []
        for token, attempt in list(self._attempts.items()):
            if attempt.phase is not Phase.ENDED:
                actions += self._withdraw(token, "the session is over")
            elif not isinstance(attempt.report, OutputDone):
                # Map output is offered to the masters after registering. A failure was lost with the session anyway.
                self._drop(token)
                if not isinstance(attempt.report, MapDone):
                    actions.append(DeleteFiles(attempt.start))
        for number, slot in self._slots.items():
            if not slot.is_dying:
                actions += self._kill(number, "the session is over")
        return actions

    # --- from this host ----------------------------------------------------------------------------------------------

    def prepared(self, token: Token, timeout_s: float, owner: SlotOwner | None = None) -> list[Action]:
        """The attempt may run, for `timeout_s` without progress. Its job has the slots if no other owner is named."""
        attempt = self._attempts.get(token)
        if attempt is not None and attempt.phase is Phase.PREPARING:
            attempt.timeout_s, attempt.owner = timeout_s, owner or attempt.start.attempt.job
            self._make_ready(attempt)
        return self._fill_slots()

    def expect(self, owner: SlotOwner, count: int) -> list[Action]:
        """Up to `count` maps may come soon. Start free slots for them, unless their owner has a slot."""
        slots = [slot for slot in self._slots.values() if slot.owner is not None and not slot.is_dying]
        free = 0 if any(slot.owner == owner for slot in slots) else self.slots_max - sum(slot.width for slot in slots)
        return [self._open_slot(owner) for _ in range(min(count, free))]

    def end_idle(self, owner: SlotOwner) -> list[Action]:
        """No attempt of this owner is here, or will be soon."""
        slots = self._slots.items()
        idle = [number for number, slot in slots if slot.owner == owner and not (slot.queue or slot.is_dying)]
        return [action for number in idle for action in self._kill(number, "unused")]

    def progress(self, token: Token) -> None:
        """The attempt has read or written a record."""
        attempt = self._attempts.get(token)
        if attempt is not None:
            attempt.progress_at = self._now or 0.0

    def fetched(self, token: Token) -> None:
        """The attempt has all its input on this host."""
        attempt = self._attempts.get(token)
        if attempt is not None:
            attempt.has_input = True

    def ended(self, report: Ended, run_us: int = 0, *, spent: bool = False) -> list[Action]:
        """An attempt reported its end, or could not be prepared. `spent`: its slot must run no other attempt."""
        attempt = self._attempts.get(report.token)
        if attempt is None or attempt.phase is Phase.ENDED:
            return []
        actions: list[Action] = []
        slot = self._slots.get(attempt.slot)
        if slot is not None:
            slot.remove(report.token)
            if slot.is_dying:
                slot.end = None  # The attempt ended just before its slot was killed.
            elif spent or isinstance(report, Failed) or (slot.sent >= self.slot_attempts_max and not slot.queue):
                actions += self._kill(attempt.slot, "a fresh process for the next attempt")
            else:
                self._begin_first(slot)
        if attempt.withdrawn:
            self._drop(report.token)
            return [*actions, DeleteFiles(attempt.start), *self._fill_slots()]
        attempt.run_us = run_us
        self._prefetch.record(attempt.start, run_us)
        if spent:
            self._prefetch.disable(attempt.start)
        begun = self._end(attempt, report)
        if begun and attempt.start.kind in USER_KINDS:
            return actions + begun  # They get the slot, before the attempts of other jobs.
        actions += begun
        if slot is not None and 2 * len(slot.queue) > self._prefetch.waiting_max(attempt.start):
            return actions  # Its queue is long enough for now. Filling it seldom sends many attempts at once.
        return actions + self._fill_slots()

    def recalled(self, number: int, tokens: Iterable[Token]) -> list[Action]:
        """The agent has taken these attempts back from a slot, and has passed on all that the slot had reported."""
        slot = self._slots.get(number)
        if slot is None:
            return []
        slot.step(SlotEvent.RECALLED)
        self._take_back(slot, tokens)
        actions: list[Action] = []
        first = self._attempts[slot.queue[0]] if slot.queue else None
        if first is not None and first.withdrawn and not slot.is_dying:
            actions = self._stop_running(first, slot, first.withdrawn)
        return actions + self._fill_slots()

    def slot_exited(
        self, number: int, cause: EndCause, message: str, tail: str = "", not_begun: Iterable[Token] = ()
    ) -> list[Action]:
        """A slot's process is gone. All that it had reported was passed to this object first.

        `not_begun` are the attempts that the agent took back from its socket.
        """
        slot = self._slots.pop(number, None)
        if slot is None:
            return []
        self._take_back(slot, not_begun)
        if slot.end is not None:
            cause, message = slot.end
        actions: list[Action] = []
        for token in slot.queue:
            attempt = self._attempts[token]
            if attempt.withdrawn:
                self._drop(token)
                actions.append(DeleteFiles(attempt.start))
            elif attempt.phase is Phase.RUNNING:
                ran_ms = int(1000 * ((self._now or 0.0) - attempt.began_at))
                self._end(attempt, Failed(attempt.start.attempt, token, cause, message, tail=tail, ran_ms=ran_ms))
            else:
                self._make_ready(attempt)
        if slot.forget_again is not None and slot.forget_again not in self.jobs():
            actions.append(ForgetJob(slot.forget_again))
        return actions + self._fill_slots()

    def tick(self, now: float) -> list[Action]:
        """It is `now` (monotonic seconds). Kill attempts that made no progress for too long."""
        gap = 0.0 if self._now is None else now - self._now
        self._now = now
        actions: list[Action] = []
        for number, slot in self._slots.items():
            if not slot.queue:
                continue
            attempt = self._attempts[slot.queue[0]]
            if gap > GAP_S:
                attempt.progress_at += gap
            slot.ticks += 1
            if now - attempt.progress_at > attempt.timeout_s and not slot.is_dying:
                text = f"no record read or written and no progress() for {attempt.timeout_s:g} s"
                slot.end = (EndCause.TIMEOUT, text)
                actions += self._kill(number, text)
            elif slot.is_slow and slot.waiting:
                actions += self._recall(number)
        return actions + self._fill_slots()

    def exceeded(self, number: int, token: Token, message: str) -> list[Action]:
        """The attempt in a slot has too much memory, and did not stop when it was warned."""
        slot = self._slots.get(number)
        if slot is None or slot.is_dying or not slot.queue or slot.queue[0] != token:
            return []
        slot.end = (EndCause.MEMORY, message)
        return self._kill(number, message)

    # --- queries -----------------------------------------------------------------------------------------------------

    def held(self) -> list[HeldAttempt]:
        """All attempts by token."""
        now = self._now or 0.0
        return [one.describe(now) for _, one in sorted(self._attempts.items())]

    def reports(self, count_max: int) -> list[Ended]:
        """Ends that wait for a verdict, the oldest token first."""
        reports = (self._attempts[token].report for token in sorted(self._ended)[:count_max])
        return [report for report in reports if report is not None]

    def run_us(self, reports: Iterable[Ended]) -> int:
        """Total run time of those attempts among `reports` that ran user code."""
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
        """How long ends may wait to be reported. More may follow soon, and each report is an entry of the log."""
        is_busy = len(self._ready[True]) + sum(slot.waiting for slot in self._slots.values()) >= self.slots_max
        return max(GATHER_S if is_busy else 0.0, delay_of(self._attempts, self._ended))

    def running_on(self, number: int) -> Start | None:
        """The attempt that a slot runs."""
        slot = self._slots.get(number)
        attempt = self._attempts.get(slot.queue[0]) if slot is not None and slot.queue else None
        return attempt.start if attempt is not None else None

    def running(self) -> list[tuple[int, Start]]:
        """Slots that run user code, each with its attempt."""
        running = ((number, self.running_on(number)) for number, slot in self._slots.items() if not slot.is_dying)
        return [(number, start) for number, start in running if start is not None and start.kind in USER_KINDS]

    def knows(self, token: Token) -> bool:
        return token in self._attempts

    def jobs(self) -> set[JobId]:
        """Jobs with an attempt here."""
        return {attempt.start.attempt.job for attempt in self._attempts.values()}

    def plans_to_run(self) -> set[Hash]:
        """Plans of the jobs with an attempt here that runs user code and has not ended."""
        some = (one for one in self._attempts.values() if one.phase is not Phase.ENDED)
        return {one.start.plan for one in some if one.start.kind in USER_KINDS}

    def phase(self, attempt: AttemptId) -> Phase | None:
        return next((held.phase for held in self._attempts.values() if held.start.attempt == attempt), None)

    # --- attempts ----------------------------------------------------------------------------------------------------

    def _start(self, start: Start) -> list[Action]:
        if start.token <= self.token_peak:
            return [Refuse(f"{start.attempt}: token {start.token} is not above {self.token_peak}")]
        self.token_peak = start.token
        before = self._attempts.get(start.after)
        if start.after and (before is None or (before.report is not None and not has_result(before.report))):
            return [Refuse(f"{start.attempt}: the attempt before it has no result here")]
        attempt = self._attempts[start.token] = LocalAttempt(start)
        if before is not None:
            before.followers += (start.token,)
            if before.report is None:
                attempt.phase = Phase.FOLLOWING
                return []
        return [prepare(attempt, before)]

    def _make_ready(self, attempt: LocalAttempt) -> None:
        attempt.phase, attempt.slot = Phase.READY, 0
        heappush(self._ready[attempt.start.kind in USER_KINDS], attempt.start.token)

    def _end(self, attempt: LocalAttempt, report: Ended) -> list[Action]:
        """Keep the report until there is a verdict. Prepare the attempts that follow this one, or drop them."""
        attempt.phase, attempt.report = Phase.ENDED, report
        self._ended.add(attempt.start.token)
        followers = chained_after(self._attempts, attempt)
        if has_result(report):
            return [prepare(one, attempt) for one in followers]
        for one in followers:
            self._drop(one.start.token)
        return []

    def _drop(self, token: Token) -> None:
        self._ended.discard(token)
        for one in chained_after(self._attempts, self._attempts.pop(token, None)):
            if one.phase is Phase.FOLLOWING:
                self._drop(one.start.token)

    def _withdraw(self, token: Token, why: str) -> list[Action]:
        """Drop an attempt without a report. One that has ended stays: it may be the winner."""
        attempt = self._attempts.get(token)
        if attempt is None or attempt.phase is Phase.ENDED:
            return []
        slot = self._slots.get(attempt.slot)
        if slot is None:
            self._drop(token)
            return [Unprepare(token)]
        if slot.waiting:  # The slot may be further than is known here. The recall tells whether it has begun this one.
            attempt.withdrawn = why
            return self._recall(attempt.slot)
        return self._stop_running(attempt, slot, why)

    def _stop_running(self, attempt: LocalAttempt, slot: Slot, why: str) -> list[Action]:
        self._drop(attempt.start.token)
        slot.remove(attempt.start.token)
        slot.end = None
        actions: list[Action] = [] if slot.is_dying else self._kill(attempt.slot, why)
        return [*actions, DeleteFiles(attempt.start)]

    def _forget(self, item: Forget) -> list[Action]:
        actions: list[Action] = []
        for number, slot in self._slots.items():
            if slot.job == item.job and (slot.queue or slot.is_dying):
                slot.forget_again = item.job
            if slot.owner == item.job and not slot.is_dying:
                actions += self._kill(number, "the job has ended")
        for token, attempt in list(self._attempts.items()):
            if attempt.start.attempt.job == item.job:
                actions += self._withdraw(token, "the job has ended")
                if attempt.slot in self._slots and token in self._slots[attempt.slot].queue:
                    self._slots[attempt.slot].remove(token)
                self._drop(token)  # No verdict on its report matters any more.
        self._prefetch.keep_only(self.jobs())
        return [*actions, ForgetJob(item.job)]

    # --- slots -------------------------------------------------------------------------------------------------------

    def _open_slot(self, owner: SlotOwner | None, width: int = 1, gpus: tuple[str, ...] = ()) -> StartSlot:
        self._slot_last += 1
        self._slots[self._slot_last] = Slot(owner, width=width, gpus=gpus)
        return StartSlot(self._slot_last, owner)

    def _recall(self, number: int) -> list[Action]:
        """Take back what the slot has not begun, unless this is under way."""
        slot = self._slots[number]
        if slot.state is not SlotState.OPEN:
            return []
        slot.step(SlotEvent.RECALL)
        return [Recall(number)]

    def _kill(self, number: int, why: str) -> list[Action]:
        slot = self._slots[number]
        prefetched = any(self._attempts[token].phase is Phase.PREFETCHED for token in slot.queue)
        recall = self._recall(number) if prefetched else []
        slot.step(SlotEvent.KILL)
        return [*recall, KillSlot(number, why)]

    def _take_back(self, slot: Slot, tokens: Iterable[Token]) -> None:
        """Make attempts that a slot has not begun ready for another slot."""
        for token in tokens:
            if token not in slot.queue:
                continue  # The job was forgotten meanwhile.
            slot.queue.remove(token)
            attempt = self._attempts[token]
            if attempt.withdrawn:
                self._drop(token)
            else:
                self._make_ready(attempt)

    def _begin_first(self, slot: Slot) -> None:
        if slot.queue:
            attempt = self._attempts[slot.queue[0]]
            attempt.phase, slot.job = Phase.RUNNING, attempt.start.attempt.job
            attempt.began_at = attempt.progress_at = self._now or 0.0

    def _fill_slots(self) -> list[Action]:
        """Send ready attempts to slots, the oldest token first. If there is no slot for one, later ones wait too."""
        actions: list[Action] = []
        for user, ready in self._ready.items():
            while ready:
                attempt = self._attempts.get(ready[0])
                if attempt is not None and attempt.phase is Phase.READY:
                    actions += self._place(attempt, user=user)
                    if attempt.phase is Phase.READY:
                        break
                heappop(ready)
        return actions

    def _place(self, attempt: LocalAttempt, *, user: bool) -> list[Action]:
        """Send an attempt to an idle slot of its owner, to a new slot, or to the queue of a busy one.

        Idle slots of other owners are killed if there is no room for a new slot.
        """
        owner, size = attempt.owner if user else None, attempt.start.size
        slots_max = self.slots_max if user else self.commit_slots_max
        choice = choose_slot(self._slots, owner, size, slots_max=slots_max, gpus=self.gpus)
        if not choice.idle and attempt.start.reads and (queued := self._queue(attempt)):
            return queued  # It ends there sooner than in a slot that must be forked first.
        actions = [action for idle in choice.to_end for action in self._kill(idle, "its slot goes to another job")]
        if not choice.has_room:
            return actions or (self._queue(attempt) if user else [])
        if not choice.idle:
            actions.append(self._open_slot(owner, size.slots, choice.gpus))
        return [*actions, self._send(choice.idle or self._slot_last, attempt)]

    def _queue(self, attempt: LocalAttempt) -> list[Action]:
        """Let an attempt wait at the slot of its owner with the shortest queue, if the policy allows that."""
        if attempt.start.size.slots > 1 or attempt.start.size.gpus:
            return []
        sent_max, waiting_max = self.slot_attempts_max, self._prefetch.waiting_max(attempt.start)
        number = shortest_queue(self._slots, attempt.owner, waiting_max=waiting_max, sent_max=sent_max)
        return [self._send(number, attempt)] if number else []

    def _send(self, number: int, attempt: LocalAttempt) -> RunAttempt:
        slot = self._slots[number]
        slot.queue.append(attempt.start.token)
        slot.sent += 1
        attempt.phase, attempt.slot = Phase.PREFETCHED, number
        if len(slot.queue) == 1:
            self._begin_first(slot)
        return RunAttempt(number, attempt.start, slot.gpus)
