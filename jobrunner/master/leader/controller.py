"""Decides, on the leader, what to do next: end lost workers, assign tasks, publish outputs, instruct workers.

Each tick compares the state with what workers say that they have, and sends or proposes what is missing. So a new
leader need not know what the old one has sent. All that is kept here is lost with the leadership. What must survive
goes through the log as a command.
"""

from collections.abc import Callable, Iterator
from itertools import chain, islice

import msgspec

from jobrunner.clock import update_median
from jobrunner.ids import Epoch, Hash, JobId, SessionId, StageName, Token
from jobrunner.locks.limits import LockLimits
from jobrunner.master.leader.access_watch import AccessWatch
from jobrunner.master.leader.leases import Leases, LockTimers, heartbeat_ms_of
from jobrunner.master.leader.reconciler import Drops, WorkerReconciler
from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.fair_share import JobWatch, ShareMemory, SharingRules
from jobrunner.master.scheduling.locality import InputLocator
from jobrunner.master.scheduling.preemption import Preemptor
from jobrunner.master.scheduling.scheduler import FailureTracker, Placer
from jobrunner.master.scheduling.speculation import SLOW_MS_MIN, StragglerFinder
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state.commands import (
    AnyCommand,
    Assign,
    CommitJob,
    DropAttempts,
    DropBlobs,
    EndAttempts,
    EndSession,
    ForgetJobs,
    ForgetWorkers,
    Placement,
    RaiseLevel,
    RecordEvent,
    SetSinks,
    Speculate,
    Submit,
)
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import AssignmentIndex, MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, Stage
from jobrunner.protocol.values import CHARGED, EndCause, TaskKind, WorkerLoad
from jobrunner.protocol.worker import CommitTaskDone, Ended, Failed, Instruct, WorkerHeartbeat
from jobrunner.spec.settings import NotificationEvent, SessionSection

# --- follow ups ------------------------------------------------------------------------------------------------------
# Predicts the commands that will be due when a command is applied.
#
#     Submit ──► Assign set-up (of a tiny job: and all its tasks)
#     set-up done ──► Assign maps      last map ──► Assign reduces
#     last seal ──► CommitJob, Assign publish      published ──► Assign clean-up
#
# They are proposed right behind the command, which saves the job a round of the log. If a prediction is wrong, the
# command does nothing when it is applied, and the next tick proposes what is missing.

FollowUp = tuple[str, AnyCommand]  # Has the key that the controller's own proposal would have.


def follow_up_commands(
    state: MasterState,
    command: AnyCommand,
    worker: Callable[[], SessionId],
    new_placer: Callable[[], Placer],
    *,
    set_ups: int,
    may_assign: bool,
) -> Iterator[FollowUp]:
    """Yield the commands in the order in which to propose them.

    `worker` chooses who gets a commit task. `set_ups` is the number of open proposals to set up a job. `may_assign`
    tells whether no other proposal assigns tasks.
    """
    if isinstance(command, Submit):
        placer = new_placer()
        if command.job.job not in state.jobs and not command.job.guard and placer.may_begin(set_ups):
            placer.place_set_up(command.job, worker())
            yield f"{TaskKind.SETUP} {command.job.job}", Assign(placer.placements)
    elif isinstance(command, EndAttempts):
        placer, set_up = None, set[JobId]()
        for job, stage in _completed_stages(state, command):
            if stage.spec.kind == TaskKind.SETUP and job.phase == JobPhase.QUEUED:
                set_up.add(job.submit.job)
            runs = job.phase == JobPhase.RUNNING or job.submit.job in set_up
            if runs and stage.spec.final and all(other.complete or other is stage for other in job.final_stages()):
                yield f"commit {job.submit.job}", CommitJob(job.submit.job)
                yield _commit_task(job.submit.job, TaskKind.PUBLISH, worker())
            elif stage.spec.kind == TaskKind.PUBLISH:
                yield _commit_task(job.submit.job, TaskKind.CLEANUP, worker())
            if may_assign:
                placer = placer or new_placer()
                if opened := _stages_opened_by(job, stage):
                    slots = 0 if stage.spec.kind in COMMIT_KINDS else _count_ending(command, job, stage)
                    placer.open_stages(job, opened, slots)
        if placer is not None and placer.place_all():  # Other jobs get the room that is left.
            yield "assign", Assign(placer.placements)


def _commit_task(job: JobId, kind: TaskKind, session: SessionId) -> FollowUp:
    return f"{kind} {job}", Assign([Placement(job, StageName(kind), 0, session)])


def _completed_stages(state: MasterState, command: EndAttempts) -> Iterator[tuple[JobRecord, Stage]]:
    """Yield the stages that will be complete when `command` is applied."""
    counts: dict[tuple[JobId, StageName], int] = {}
    for item in command.items:
        if not isinstance(item, Failed):
            key = (item.attempt.job, item.attempt.stage)
            counts[key] = counts.get(key, 0) + 1
    for (id, name), count in counts.items():
        job = state.active.get(id)
        stage = job.stage(name) if job is not None else None
        if job is not None and stage is not None and not stage.complete and stage.done + count >= stage.spec.tasks:
            yield job, stage


def _count_ending(command: EndAttempts, job: JobRecord, stage: Stage) -> int:
    """Count the running attempts of a stage that a report ends."""
    running = {one.token for one in stage.attempts() if one.session == command.session}
    return sum(item.token in running for item in command.items)


def _stages_opened_by(job: JobRecord, stage: Stage) -> list[Stage]:
    """Return the stages whose tasks may begin when `stage` is complete."""
    if stage.spec.kind == TaskKind.SETUP:
        opened = [first for first in job.stages.values() if not first.spec.reads]
        return [first for first in opened if first.open_count] if job.phase == JobPhase.QUEUED else []
    return job.readers(stage.spec.name) if job.phase == JobPhase.RUNNING else []


# --- controller ------------------------------------------------------------------------------------------------------

LONG_MS = 50.0  # If attempts take longer, none waits at a worker: another worker may have a free slot sooner.
AHEAD_MS = 200.0  # Work that may wait at a worker. It must last until reports are gathered and applied.
ORPHAN_BLOB_S = 600.0  # A blob that no job uses is dropped after this time without a question for it.
_BLOBS_S = 1.0  # Time between searches for such blobs.
LOST_KEPT_MAX = 100  # Lost workers that `cluster status` shows.
FORGET_MAX = 1_000  # Jobs in one command. There may be tens of thousands after jobs_kept_max was lowered.
GAP_S = 0.5  # Ticks are further apart only if this process was stopped or starved. Leases do not count this time.


class LeaderLimits(msgspec.Struct, frozen=True):
    ttl_s: float
    queue_max: int  # Attempts that may wait at a worker, for each slot.
    jobs_kept_max: int
    placements_max: int = 1024
    instructions_max: int = 2048  # In one message to a worker, because it must fit a frame.
    gap_s: float = GAP_S
    slow_ms_min: float = SLOW_MS_MIN
    avoid_s: float = 60.0
    locks: LockLimits | None = None  # None: leave the limits in the state as they are.
    sharing: SharingRules = SharingRules()
    sinks: dict[str, tuple[NotificationEvent, ...]] = {}  # Events that each sink is told.
    # For the time between heartbeats, which grows with the number of workers.
    times: SessionSection = msgspec.field(default_factory=SessionSection)
    master: str = ""  # Name of this master for people. "": nobody records that it leads.


class Proposal(msgspec.Struct, frozen=True):
    """A command to propose. While a proposal is open, no other one with the same `key` is made."""

    key: str
    command: AnyCommand


class Controller:
    """Decides for one leadership.

    The caller proposes what `tick` returns, sends the instructions, and calls `settled` when a proposal has ended.

    A tick must not look at every worker. So the controller keeps what it needs:

        kept          content                                   stale after             updated by
        workers       attempts that each live worker has        a heartbeat             beat
        _crowded      workers where attempts wait for a slot    a heartbeat             beat
        _room         attempts of workers that may get more     an attempt starts/ends  _update_capacity
        _watch        what each job needs                       an entry of the log     _watch.update

    `_reconcile` looks at the workers in `_changed` and in `state.assigned.changed`. When a session begins or ends, all
    of this is stale, and `_track_sessions` updates it.
    """

    def __init__(self, epoch: Epoch, now: float, limits: LeaderLimits) -> None:
        self.epoch = epoch
        self.level = 1  # Log level that every master understands.
        self.leases = Leases(limits.ttl_s)
        self.lock_timers = LockTimers(limits.locks)
        self.workers: dict[SessionId, WorkerReconciler] = {}
        self._limits = limits
        self._ticked_at = now
        self._proposed: set[str] = set()  # Keys of open proposals.
        self._is_recorded = False  # The chronicle says, or will say, that this master leads.
        self._sessions_seen: tuple[AssignmentIndex, int] | None = None
        self._changed: dict[SessionId, None] = {}
        self._room = WorkerCapacity()
        self._watch = JobWatch()
        self._sharing = ShareMemory(limits.sharing, now)
        self._crowded: dict[SessionId, None] = {}
        self._run_ms: dict[tuple[JobId, StageName], float] = {}  # Median run time of the attempts of each stage.
        self._ran_s: dict[JobId, float] = {}  # Run time that was reported since the last tick.
        self._failures = FailureTracker()
        self._locator = InputLocator()
        self._stragglers = StragglerFinder(limits.slow_ms_min)
        self._preemptor = Preemptor(self._room, self._sharing, self._failures)
        self.health = WorkerHealth(limits.avoid_s)
        self._access = AccessWatch(self._room, self.health)
        self.loads: dict[SessionId, WorkerLoad] = {}  # What workers have said last about their hosts.
        self._blob_seen: dict[Hash, float] = {}  # When each unused blob came, or was asked for.
        self._blobs_due = now
        self._unreachable: dict[SessionId, dict[SessionId, int]] = {}  # Source -> who could not reach it, how often.

    # --- what comes in -----------------------------------------------------------------------------------------------

    def beat(self, beat: WorkerHeartbeat, now: float) -> None:
        """Take in a heartbeat."""
        self.leases.renew(beat.session, now)
        worker = self.workers.setdefault(beat.session, WorkerReconciler())
        worker.beat(beat, self.epoch)
        self._stragglers.hear(beat.session, beat.held)
        if beat.load is not None:
            self.loads[beat.session] = beat.load
        if worker.waited:
            self._crowded[beat.session] = None
        else:
            self._crowded.pop(beat.session, None)
        self._changed[beat.session] = None

    def reported(self, session: SessionId, items: list[Ended], run_us: int, now: float) -> None:
        """Take in a report that was answered. `run_us` is the run time of all its attempts, without commit tasks."""
        worker = self.workers.get(session)
        if worker is not None:
            worker.reported(items)
        tasks = [item for item in items if not isinstance(item, CommitTaskDone)]
        if tasks:
            key = (tasks[-1].attempt.job, tasks[-1].attempt.stage)
            ms = run_us / 1000 / len(tasks)
            self._ran_s[key[0]] = self._ran_s.get(key[0], 0.0) + run_us / 1e6
            if not any(isinstance(item, Failed) for item in tasks):
                usual = self._run_ms.get(key, ms)
                self._run_ms[key] = update_median(usual, ms)
                self._stragglers.record(*key, ms)
                if max(ms, usual) > LONG_MS:  # Shorter ones may just have waited for a processor.
                    self.health.finished(session, ms / max(usual, 1.0), now)
        for item in items:
            if isinstance(item, Failed):
                if item.cause in CHARGED and not item.denials:
                    self._failures.add(session, item.attempt, now)
                continue
            task = item.attempt
            failed = self._failures.of(task.job, task.stage, task.partition)
            for other in sorted(failed.sessions - {session}) if failed is not None else ():
                self.health.failed(other, str(task.task), now)

    def unreachable(self, source: SessionId, reporter: SessionId) -> bool:
        """Take in that `reporter` could not read output at `source`, a live worker.

        Return True if the caller should have the output made again. This needs a second report.
        """
        reports = self._unreachable.setdefault(source, {})
        reports[reporter] = reports.get(reporter, 0) + 1
        believed = len(reports) >= 2 or reports[reporter] >= 2
        if believed:
            del self._unreachable[source]
        return believed

    def blobs_asked(self, hashes: list[Hash], now: float) -> None:
        """Keep these blobs for a while, because a client has asked for them and will rely on them."""
        for hash in hashes:
            if hash in self._blob_seen:
                self._blob_seen[hash] = now

    def settled(self, key: str) -> None:
        """Allow new proposals with this key, because the last one is applied or has failed."""
        self._proposed.discard(key)

    # --- what goes out -----------------------------------------------------------------------------------------------

    def tick(self, state: MasterState, now: float) -> tuple[list[Proposal], list[Instruct]]:
        """Return the commands to propose, and the instructions to send."""
        self._count_gap(now)
        self._track_sessions(state, now)
        self._changed |= self.health.changes(now)
        drops: Drops = {}
        instructs = self._reconcile(state, drops, now)
        lost = self.leases.lost(now)
        for id, _ in lost:  # Their end is being proposed, so they get nothing more.
            self._room.remove(id)
        proposals = [Proposal(f"end {id}", EndSession(id, reason)) for id, reason in lost]
        proposals += self._take_back(state, drops)
        proposals += self._proposals(state, now)
        proposals = [proposal for proposal in proposals if proposal.key not in self._proposed]
        self._proposed.update(proposal.key for proposal in proposals)
        return proposals, instructs

    def _count_gap(self, now: float) -> None:
        """Add the time in which this process was stopped to all deadlines.

        This must happen in the tick, which may be the first thing that the process runs when it continues.
        """
        gap, self._ticked_at = now - self._ticked_at, now
        if gap > self._limits.gap_s:
            self.leases.add_gap(gap)
            self.lock_timers.add_gap(gap)

    def _track_sessions(self, state: MasterState, now: float) -> None:
        """Add new sessions to what is kept for each worker, and drop those that have ended."""
        seen, version = self._sessions_seen, state.assigned.sessions_version
        if seen is not None and seen[0] is state.assigned and seen[1] == version:
            return
        self._sessions_seen = (state.assigned, version)
        live, times = state.sessions.live, self._limits.times
        self.leases.ttl_s = self._limits.ttl_s * heartbeat_ms_of(times, len(live)) / times.beat_ms
        self.leases.follow(live, now)
        self.workers = {id: self.workers.get(id) or WorkerReconciler() for id in live}
        self._stragglers.follow(live)
        self.health.follow(live)
        self.loads = {id: load for id, load in self.loads.items() if id in live}
        for known in (self._crowded, self._changed):
            for id in [id for id in known if id not in live]:
                known.pop(id)
        for id in [id for id in self._room.slots_of if id not in live]:
            self._room.remove(id)

    def _reconcile(self, state: MasterState, drops: Drops, now: float) -> list[Instruct]:
        """Compare state and workers where something has changed, and update what is kept for these workers."""
        changed, self._changed = self._changed | state.assigned.changed, {}
        state.assigned.changed.clear()
        instructs = []
        for id in changed:
            worker = self.workers.get(id)
            if worker is None or not worker.heard:
                continue
            worker.drops(state, id, drops)
            instruct = worker.instruct(state, id, self.epoch, self._limits.instructions_max)
            if instruct is not None:
                instructs.append(instruct)
                if len(instruct.items) == self._limits.instructions_max:
                    self._changed[id] = None
            for attempt in self._stragglers.overtaken(state, id):
                self.health.overtaken(id, str(attempt.task), now)
            self._stragglers.judge(state, id, self.health.pace(id))
            self._update_capacity(state, id)
        return instructs

    def _update_capacity(self, state: MasterState, id: SessionId, ending: int = 0) -> None:
        """Take in how many attempts a worker has, without those that are `ending`."""
        session = state.sessions.live[id]
        is_avoided = self.health.is_avoided(id) and any(other != id for other in self._room.slots_of)
        if state.sessions.is_draining(session) or is_avoided:
            self._room.remove(id)
        else:
            self._room.update(id, session.slots, state.assigned.tasks[id] - ending)

    def _take_back(self, state: MasterState, drops: Drops) -> Iterator[Proposal]:
        for (cause, reason), tokens in drops.items():
            key = f"drop {cause}"
            if key in self._proposed:  # `tick` leaves this proposal out: compare these workers again in the next one.
                self._changed |= {state.assigned.by_token[token].session: None for token in tokens}
            yield Proposal(key, DropAttempts(tokens, cause, reason))

    def _proposals(self, state: MasterState, now: float) -> Iterator[Proposal]:
        for id, seconds in self._ran_s.items():
            if id in state.active:
                self._sharing.add_run(state.active[id].submit, seconds, now)
        self._ran_s.clear()
        self._watch.update(state)
        for id in self._watch.sealed:
            yield Proposal(f"commit {id}", CommitJob(id))
        if "assign" not in self._proposed and self._room.slots_of:
            placer = self._placer(state, now)
            if placements := placer.place_all():
                yield Proposal("assign", Assign(placements))
            elif movable := self._movable(state, placer.waiting):
                yield Proposal("move", DropAttempts(movable, EndCause.PREEMPTED, "it waited behind a long attempt"))
            elif "move" not in self._proposed and (preemption := self._preemptor.choose(state, now)):
                yield Proposal("assign", preemption)  # With this key, nothing is assigned until the slots are free.
            elif self._stragglers and (extras := self._second_attempts(state)):
                yield Proposal("speculate", Speculate(extras))
        for key, command in chain(self.lock_timers.proposals(state.service, now), self._access.proposals(state, now)):
            yield Proposal(key, command)
        yield from self._housekeeping(state, now)

    def _second_attempts(self, state: MasterState) -> list[Placement]:
        """Give idle slots to the tasks of slow attempts."""
        if not self._room.free or "speculate" in self._proposed:
            return []
        limits = self._limits
        return self._stragglers.place(state, self._room, limits.sharing, self._failures, limits.placements_max)

    def _movable(self, state: MasterState, next: JobRecord | None) -> list[Token]:
        """Return attempts that wait behind a long one, as many as other workers have free slots.

        If it is the turn of another job, `next`, return all of them: they must not get the next free slot.
        """
        if not self._crowded:
            return []
        room = self._limits.placements_max if next else sum(self._room.free_slots().values())
        movable: list[Token] = []
        for id in self._crowded if room else ():
            if id in state.assigned.waiting:
                movable += [token for token in self.workers[id].stuck() if self._may_move(state, token, next)]
        return movable[:room]

    def _may_move(self, state: MasterState, token: Token, next: JobRecord | None) -> bool:
        """Return whether another worker may run the task. A task that has failed stays where it is."""
        running = state.assigned.by_token.get(token)
        if running is None or running.size.slots > 1 or running.size.gpus or running.kind in COMMIT_KINDS:
            return False
        if next is not None and next.submit.job == running.attempt.job:
            return False
        if state.assigned.follows(running):
            return False
        task = running.attempt
        if next is None and state.jobs[task.job].exclusions.has_any:
            return False  # The free slots may be on workers that the job cannot use.
        return self._failures.of(task.job, task.stage, task.partition) is None

    def _placer(self, state: MasterState, now: float) -> Placer:
        return Placer(
            state, self._room, self._watch, self._sharing, self._failures, self._locator, self._attempts_ahead,
            now=now, placements_max=self._limits.placements_max,
        )  # fmt: skip

    def _placer_after(self, state: MasterState, command: AnyCommand, now: float) -> Placer:
        """Return a Placer that counts on what will be true when `command` is applied."""
        for id in state.assigned.changed:  # The last tick has not seen these.
            if id in self._room.slots_of:
                self._update_capacity(state, id)
        if isinstance(command, EndAttempts) and command.session in self._room.slots_of:
            running = {item.token: state.assigned.by_token.get(item.token) for item in command.items}
            ending = sum(one.size.slots for one in running.values() if one and one.kind not in COMMIT_KINDS)
            self._update_capacity(state, command.session, ending)
            self._changed[command.session] = None  # If the command fails, nothing has ended.
        self._watch.update(state)
        return self._placer(state, now)

    def follow_ups(self, state: MasterState, command: AnyCommand, now: float) -> list[Proposal]:
        """Return what to propose right behind `command`."""
        self._track_sessions(state, now)  # Sessions may have ended since the last tick.
        if not self._room.slots_of:
            return []
        proposals = [
            Proposal(key, due)
            for key, due in follow_up_commands(
                state,
                command,
                lambda: min(self._room.slots_of, key=lambda id: len(state.assigned.by_session.get(id, ()))),
                lambda: self._placer_after(state, command, now),
                set_ups=sum(key.startswith(TaskKind.SETUP) for key in self._proposed),
                may_assign="assign" not in self._proposed,
            )
            if key not in self._proposed
        ]
        self._proposed.update(proposal.key for proposal in proposals)
        return proposals

    def _attempts_ahead(self, job: JobRecord, stage: Stage) -> int:
        """Return how many attempts of a stage may wait for each slot: about AHEAD_MS of work, if attempts are short.

        None may wait while tasks of a lost worker run again: the masters must know which ones run at the next loss.
        """
        ms = self._run_ms.get((job.submit.job, stage.spec.name), LONG_MS + 1)
        if ms > LONG_MS or stage.spec.name in job.losses:
            return 0
        return min(self._limits.queue_max, max(1, int(AHEAD_MS / max(ms, 0.1))))

    def _housekeeping(self, state: MasterState, now: float) -> Iterator[Proposal]:
        if self._limits.master and not self._is_recorded:
            self._is_recorded = True
            yield Proposal("leads", RecordEvent(self._limits.master, "leads"))
        if self.level > state.level:
            yield Proposal("level", RaiseLevel(self.level))
        if self._limits.sinks != state.outbox.wanted:
            yield Proposal("sinks", SetSinks(self._limits.sinks))
        excess = min(len(state.jobs) - len(state.active) - self._limits.jobs_kept_max, FORGET_MAX)
        if excess > 0:
            told = list(
                islice((id for id, job in state.jobs.items() if job.cleaned_up and self._is_forgotten(job)), excess)
            )
            if told:
                yield Proposal("forget jobs", ForgetJobs(told))
        lost = list(state.sessions.lost)
        if len(lost) > LOST_KEPT_MAX:
            yield Proposal("forget workers", ForgetWorkers(lost[:-LOST_KEPT_MAX]))
        if len(self._run_ms) + len(self._failures) > 4 * len(state.active) + 16:
            self._run_ms = {key: ms for key, ms in self._run_ms.items() if key[0] in state.active}
            self._failures.keep_only(state.active)
            self._stragglers.keep_only(state.active)
            self._locator.keep_only(state.active)
        if len(self._sharing.used) > 4 * len(state.active) + 100:
            self._sharing.keep_only(state.active)
        if now >= self._blobs_due:
            self._blobs_due = now + _BLOBS_S
            yield from self._drop_blobs(state, now)

    def _drop_blobs(self, state: MasterState, now: float) -> Iterator[Proposal]:
        names = state.blobs.names()
        if names or self._blob_seen:
            in_use = state.blobs_in_use()
            self._blob_seen = {name: self._blob_seen.get(name, now) for name in names if name not in in_use}
            old = [name for name in names if now - self._blob_seen.get(name, now) > ORPHAN_BLOB_S]
            if old:
                yield Proposal("drop blobs", DropBlobs(old))

    def _is_forgotten(self, job: JobRecord) -> bool:
        """Return whether all live workers that may have data of the job know that they may delete it."""
        workers = (self.workers.get(session) for session in job.workers_used)
        return all(worker is None or worker.has_forgotten(job.submit.job) for worker in workers)
