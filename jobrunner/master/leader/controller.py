"""The leader's controller, which expires lost workers, assigns tasks, commits jobs and instructs workers.

Each tick compares the state with what workers report, then sends instructions or proposes commands to close the gap. A
new leader therefore does not need to know what its predecessor sent. Controller state is lost with leadership; anything
durable must go through the log as a command.
"""

from collections.abc import Iterator
from itertools import chain, islice

import msgspec

from jobrunner.master.apply.disk_space import spare_outputs
from jobrunner.master.apply.handover import movable_outputs
from jobrunner.master.apply.lost_output import holders_of
from jobrunner.master.leader.access_watch import AccessMonitor
from jobrunner.master.leader.leases import Leases, LockTimers, heartbeat_ms_of
from jobrunner.master.leader.rate_limits import RateLimits
from jobrunner.master.leader.reconciler import NOT_HELD, Drops, WorkerReconciler
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.scheduling.capacity import WorkerCapacity
from jobrunner.master.scheduling.fair_share import PendingWork, SharingRules, SlotLimits, UsageHistory
from jobrunner.master.scheduling.lending import SlotLending
from jobrunner.master.scheduling.locality import InputLocator
from jobrunner.master.scheduling.models import ModelScheduler, unstarted_models
from jobrunner.master.scheduling.placement_rule import FailureTracker, PlacementRule, is_retry
from jobrunner.master.scheduling.scheduler import Placer
from jobrunner.master.scheduling.speculation import SLOW_MS_MIN, StragglerFinder
from jobrunner.master.scheduling.worker_health import WorkerHealth
from jobrunner.master.state import commands
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import AssignmentIndex, MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, StageRecord
from jobrunner.protocol.cluster import ScaleWorkers, SlotKind
from jobrunner.protocol.values import COUNTS_AS_FAILURE, EndCause, WorkerLoad
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitTaskResult,
    Ended,
    Instruct,
    MapResult,
    OutputResult,
    SlowFunction,
    WorkerHeartbeat,
)
from jobrunner.support.ids import AttemptId, Epoch, Hash, JobId, SessionId, StageName, Token
from jobrunner.support.settings.structs import NotificationEvent, Settings
from jobrunner.support.system.clock import update_median

# Longer attempts are not prefetched (queued at a busy worker): another worker may be free sooner.
LONG_MS = 50.0

# Amount of work to prefetch. It must keep a slot busy until the leader assigns more.
PREFETCH_MS = 200.0

# An unreferenced blob is dropped if no client has queried it for this long.
ORPHAN_BLOB_S = 600.0

_BLOB_SCAN_INTERVAL_S = 1.0  # Interval between scans for orphaned blobs.
_HANDOVER_INTERVAL_S = 0.25  # Interval between scans for map output on draining workers.
LOST_WORKERS_KEPT_MAX = 100  # Maximum number of lost workers in `cluster status`.

# Jobs per ForgetJobs. Lowering jobs_kept_max can leave tens of thousands to drop.
FORGOTTEN_JOBS_MAX = 1_000

# No task waits for a scaler that has been silent for this long.
_SCALER_TIMEOUT_S = 30.0

# A longer gap between ticks means this process was paused or starved. Leases are extended by the gap.
GAP_S = 0.5


class LeaderLimits(msgspec.Struct, frozen=True):
    ttl_s: float
    queue_max: int  # Prefetched attempts per slot.
    jobs_kept_max: int
    placements_max: int = 512
    reconciled_max: int | None = None  # The maximum number of workers reconciled per tick, or None for no limit.
    instructions_max: int = 2048  # Per message to a worker, which must fit in a frame.
    gap_s: float = GAP_S
    slow_ms_min: float = SLOW_MS_MIN
    locks: LockLimits | None = None  # None keeps the limits in the state unchanged.
    sharing: SharingRules = SharingRules()
    sinks: dict[str, tuple[NotificationEvent, ...]] = {}  # The events that each sink subscribes to.
    settings: Settings = msgspec.field(default_factory=Settings)  # For all settings that have no field here.
    master: str = ""  # Display name of this master. If empty, its election is not recorded in the event log.


class Proposal(msgspec.Struct, frozen=True):
    """A command to propose. At most one proposal per `key` is pending at a time."""

    key: str
    command: commands.AnyCommand


def _drop_key(cause: EndCause) -> str:
    return f"drop {cause}"


class Controller:
    """The decision logic for one leadership term.

    The caller proposes the commands that `tick` returns, sends the instructions, and calls `proposal_completed` when
    a proposal has been applied or has failed.

    A tick must not scan every worker, so the controller caches what it needs:

        cache                content                                   invalidated by          updated by
        workers              attempts on each live worker              a heartbeat             on_heartbeat
        _workers_with_queue  workers with attempts queued for a slot   a heartbeat             on_heartbeat
        _capacity            load of each schedulable worker           attempt start or end    _update_capacity
        _pending_work        pending work of each job                  a log entry             _pending_work.update

    `_reconcile` visits only the workers in `_changed` and `state.assigned.changed`. A session starting or ending
    invalidates all of these caches, and `_track_sessions` refreshes them.
    """

    def __init__(self, epoch: Epoch, now: float, limits: LeaderLimits) -> None:
        self.epoch = epoch
        self.has_backlog = False  # Some changed workers are not reconciled yet, so the next tick is due at once.
        self.level = 1  # The highest feature level (version of the log's commands) that all masters support.

        self.leases = Leases(limits.ttl_s)
        self.lock_timers = LockTimers(limits.locks)
        self.rate_limits = RateLimits(now)
        self.workers: dict[SessionId, WorkerReconciler] = {}
        self.sharing = limits.sharing

        self._limits = limits
        self._ticked_at = now
        self._pending_keys: set[str] = set()  # Keys of pending proposals.
        self._is_election_recorded = False  # This master's election has been proposed for the cluster event log.
        self._sessions_seen: tuple[AssignmentIndex, int] | None = None  # The index and its `sessions_version`.
        self._changed: dict[SessionId, None] = {}

        self._capacity = WorkerCapacity()
        self._pending_work = PendingWork()
        self._usage = UsageHistory(limits.sharing, now)
        self._workers_with_queue: dict[SessionId, None] = {}
        self._median_run_ms: dict[tuple[JobId, StageName], float] = {}  # The median attempt run time of each stage.
        self._reported_run_s: dict[JobId, float] = {}  # Each job's run time reported since the last tick.

        self._failures = FailureTracker()
        self._locator = InputLocator()
        self._stragglers = StragglerFinder(limits.slow_ms_min)
        self._lending = SlotLending(self._capacity)
        self._models = ModelScheduler(self._capacity, limits.sharing)
        self.health = WorkerHealth(limits.settings.worker.avoid_ms / 1000)
        self._access = AccessMonitor(self._capacity, self.health)

        self.loads: dict[SessionId, WorkerLoad] = {}  # The latest host load reported by each worker.
        self.slow_functions: dict[JobId, SlowFunction] = {}  # The first that a task of each job has reported.
        self._lacking_bytes: dict[SessionId, int] = {}  # The disk space that workers asked for since the last tick.
        self.scaling = ScaleWorkers(slots=[], planned_slots=0, shortages=[])  # The autoscaler's latest request.
        self._scaled_at = now
        self._wanted_slots: dict[SessionId, int] = {}  # The slot counts that the scaler is waiting for.

        self._blob_seen_at: dict[Hash, float] = {}  # When each unreferenced blob was first seen or last queried.
        self._blobs_due = self._hand_over_due = now

    # --- inputs -------------------------------------------------------------------------------------------------------

    def on_heartbeat(self, heartbeat: WorkerHeartbeat, now: float) -> None:
        self.leases.renew(heartbeat.session, now)
        worker = self.workers.setdefault(heartbeat.session, WorkerReconciler())
        worker.on_heartbeat(heartbeat, self.epoch)
        self._stragglers.on_heartbeat(heartbeat.session, heartbeat.held)
        if heartbeat.load is not None:
            self.loads[heartbeat.session] = heartbeat.load
        # The figure is outdated if the worker has yet to receive an instruction to delete files.
        if heartbeat.lacking_bytes and all(sent <= worker.received for sent in worker.discarded.values()):
            self._lacking_bytes[heartbeat.session] = heartbeat.lacking_bytes
        if worker.heartbeats_waited:
            # The worker has attempts that are waiting for a slot.
            self._workers_with_queue[heartbeat.session] = None
        else:
            self._workers_with_queue.pop(heartbeat.session, None)
        self._changed[heartbeat.session] = None

    def on_report(self, session: SessionId, items: list[Ended], run_us: int, now: float) -> None:
        """Process an acknowledged report. `run_us` is the total run time of its attempts, excluding commit tasks."""
        worker = self.workers.get(session)
        if worker is not None:
            worker.on_report(items)

        tasks = [item for item in items if not isinstance(item, CommitTaskResult)]
        if tasks:
            last = tasks[-1].attempt
            key = (last.job, last.stage)
            mean_ms = run_us / 1000 / len(tasks)
            self._reported_run_s[last.job] = self._reported_run_s.get(last.job, 0.0) + run_us / 1e6
            if not any(isinstance(item, AttemptFailure) for item in tasks):
                median_ms = self._median_run_ms.get(key, mean_ms)
                self._median_run_ms[key] = update_median(median_ms, mean_ms)
                if not any(isinstance(item, MapResult | OutputResult) and item.notes.is_reused for item in tasks):
                    # Skip copies of finished work: they are so fast that any real task would look like a straggler.
                    self._stragglers.record_run_time(*key, session, mean_ms)

                # Shorter run times may be dominated by CPU contention.
                if max(mean_ms, median_ms) > LONG_MS:
                    self.health.record_success(session, mean_ms / max(median_ms, 1.0), now)

        for item in items:
            if isinstance(item, AttemptFailure):
                # Denials report inaccessible paths.
                if item.cause in COUNTS_AS_FAILURE and not item.denials:
                    self._failures.add(session, item.attempt, now)
                continue

            task = item.attempt
            failed_workers = self._failures.of(task.job, task.stage, task.partition)
            for other in sorted(failed_workers - {session}):
                self.health.record_failure(other, str(task.task), now)

    def on_scaling(self, message: ScaleWorkers, now: float) -> None:
        """Record the latest request of an elastic cluster's scaler."""
        self.scaling = message
        self._scaled_at = now
        self._set_wanted_slots(dict(message.slots))

    def _set_wanted_slots(self, wanted_slots: dict[SessionId, int]) -> None:
        self._changed |= dict.fromkeys(self._wanted_slots | wanted_slots)
        self._wanted_slots = wanted_slots

    def is_link_broken(self, state: MasterState, reader: AttemptId, lost: list[AttemptId]) -> bool:
        """Process a report of unreachable outputs. Return whether it indicates a network fault.

        Most unreachable workers are dead, and their sessions are about to end. A link is at fault only if the reader
        fails again after the worker has sent another heartbeat.
        """
        running = state.find_attempt(reader)
        if running is None or running.session not in self.workers:
            return False
        heartbeats_at_first_report = self.workers[running.session].unreachable.setdefault(running.token, {})
        are_alive = []
        for id in holders_of(state, lost):
            heartbeats = 0
            if id in self.workers:
                heartbeats = self.workers[id].heartbeats
            are_alive.append(heartbeats > heartbeats_at_first_report.setdefault(id, heartbeats))
        return bool(are_alive) and all(are_alive)

    def touch_blobs(self, hashes: list[Hash], now: float) -> None:
        """Postpone the expiry of these blobs, because a client has queried them and will rely on them."""
        for hash in hashes:
            if hash in self._blob_seen_at:
                self._blob_seen_at[hash] = now

    def proposal_completed(self, key: str) -> None:
        """Mark a proposal as applied or failed, which allows a new one with the same key."""
        self._pending_keys.discard(key)

    # --- outputs ------------------------------------------------------------------------------------------------------

    def tick(self, state: MasterState, now: float) -> tuple[list[Proposal], list[Instruct]]:
        """Return the commands to propose and the instructions to send."""
        self._extend_deadlines_after_pause(now)
        # The first tick records the jobs that an earlier leader may have run.
        self.rate_limits.inherit(state.active)
        self._track_sessions(state, now)
        self._changed |= self.health.changes(now)
        if self._wanted_slots and now - self._scaled_at > _SCALER_TIMEOUT_S:
            self._set_wanted_slots({})

        drops: Drops = {}
        instructions = self._reconcile(state, drops, now)

        lost = self.leases.lost(now)
        # Stop scheduling on lost workers while EndSession is pending.
        for id, _ in lost:
            self._capacity.remove(id)

        proposals = [Proposal(f"end {id}", commands.EndSession(id, reason)) for id, reason in lost]
        proposals += self._revoke(state, drops)
        is_moving = NOT_HELD in drops or _drop_key(EndCause.UNSTARTED) in self._pending_keys
        proposals += self._proposals(state, now, is_moving=is_moving)

        proposals = [proposal for proposal in proposals if proposal.key not in self._pending_keys]
        self._pending_keys.update(proposal.key for proposal in proposals)
        return proposals, instructions

    def placement_rule(self, state: MasterState, now: float) -> PlacementRule:
        """Return the rule for the current state."""
        # A new leader has not heard from the scaler yet, but can tell from the workers that there is one.
        is_elastic = self.scaling.planned_slots or any(capacity.reserved for _, capacity in state.assigned.shapes)
        has_scaler = is_elastic and now - self._scaled_at <= _SCALER_TIMEOUT_S
        return PlacementRule(
            state,
            self.health,
            self._failures,
            schedulable=self._capacity.slots_of.keys(),
            unavailable=self.scaling.unavailable if has_scaler else None,
            retry_wait_s=self._limits.settings.worker.retry_wait_ms / 1000,
            now=now,
        )

    def speculative_demand(self, state: MasterState, rule: PlacementRule, now: float) -> list[SlotKind]:
        """Return a kind of slot for each straggler that could get a second attempt."""
        throttled = self.rate_limits.throttled(now)
        demand = self._stragglers.demand(state, rule, self.health, self._slot_limits(state))
        return [kind for job, kind in demand if job not in throttled]

    def _slot_limits(self, state: MasterState) -> SlotLimits:
        return SlotLimits(state.assigned.slots, self.sharing, self._capacity.slots)

    def _extend_deadlines_after_pause(self, now: float) -> None:
        """Extend all deadlines by the time for which this process was paused.

        This must happen in the tick, which may be the first thing to run after the process resumes.
        """
        gap = now - self._ticked_at
        self._ticked_at = now
        if gap > self._limits.gap_s:
            self.leases.extend_all(gap)
            self.lock_timers.extend_all(gap)

    def _track_sessions(self, state: MasterState, now: float) -> None:
        """Add new sessions to the per-worker caches and drop ended ones."""
        seen = self._sessions_seen
        version = state.assigned.sessions_version
        if seen is not None and seen[0] is state.assigned and seen[1] == version:
            return
        self._sessions_seen = (state.assigned, version)

        live = state.sessions.live
        session_settings = self._limits.settings.session
        heartbeat_ms = heartbeat_ms_of(session_settings, len(live))
        self.leases.ttl_s = self._limits.ttl_s * heartbeat_ms / session_settings.heartbeat_ms
        self.leases.track_only(live, now)

        self.workers = {id: self.workers.get(id) or WorkerReconciler() for id in live}
        self._stragglers.retain_workers(live)
        self._lending.retain_workers(live)
        self.health.retain_workers(live)
        self.loads = {id: load for id, load in self.loads.items() if id in live}
        for cache in (self._workers_with_queue, self._changed):
            for id in [id for id in cache if id not in live]:
                cache.pop(id)
        for id in [id for id in self._capacity.slots_of if id not in live]:
            self._capacity.remove(id)

    def _reconcile(self, state: MasterState, drops: Drops, now: float) -> list[Instruct]:
        """Reconcile the workers that have changed, and refresh their cache entries."""
        changed = self._changed | state.assigned.changed
        state.assigned.changed.clear()
        batch = list(islice(changed, self._limits.reconciled_max))
        self._changed = dict.fromkeys(islice(changed, len(batch), None))
        self.has_backlog = bool(self._changed)

        models = list(unstarted_models(state)) if batch and state.level >= 3 else []
        instructions = []
        for id in batch:
            worker = self.workers.get(id)
            if worker is None or not worker.has_sent_heartbeat:
                continue

            for job, stage in models:
                worker.preloads += self._models.preloads(state, job, stage, id)
            worker.collect_drops(state, id, drops)
            instruct = worker.instruct(state, id, self.epoch, self._limits.instructions_max)
            if instruct is not None:
                instructions.append(instruct)
                if worker.may_have_more:
                    self._changed[id] = None

            for attempt in self._stragglers.overtaken(state, id):  # Those that lost to a speculative attempt.
                self.health.record_overtaken(id, str(attempt.task), now)
            self._stragglers.find_stragglers(state, id, self.health.slowdown(id))
            self._note_slow_functions(state, id)
            self._update_capacity(state, id)
            self._lending.update(state, id, worker.waiting)
        return instructions

    def _note_slow_functions(self, state: MasterState, id: SessionId) -> None:
        for held in self._stragglers.long_running(id):
            if held.slow_function is not None and (running := state.assigned.by_token.get(held.token)):
                self.slow_functions.setdefault(running.attempt.job, held.slow_function)

    def _update_capacity(self, state: MasterState, id: SessionId) -> None:
        """Update a worker's load, or stop scheduling on a worker that is draining, unhealthy or without slots."""
        session = state.sessions.live[id]
        is_avoided = self.health.is_avoided(id) and any(other != id for other in self._capacity.slots_of)
        if state.sessions.is_draining(session) or is_avoided or not session.slots:
            self._capacity.remove(id)
        # Attempts that wait for lost input may never end unless their worker recomputes it.
        elif self._wanted_slots.get(id, session.slots) < session.slots and not self.workers[id].waiting:
            self._capacity.mark_full(id, session.slots)
        else:
            load = state.assigned.load[id] - self._models.load_beside_slots(state, id)
            self._capacity.update(id, session.slots, load)

    def _revoke(self, state: MasterState, drops: Drops) -> Iterator[Proposal]:
        for (cause, reason), tokens in drops.items():
            key = _drop_key(cause)
            if key in self._pending_keys:
                # `tick` will skip this proposal, so revisit these workers in the next tick.
                self._changed |= {state.assigned.by_token[token].session: None for token in tokens}
            yield Proposal(key, commands.DropAttempts(tokens, cause, reason))

    def _proposals(self, state: MasterState, now: float, *, is_moving: bool) -> Iterator[Proposal]:
        """Yield the proposals that are due. With `is_moving`, tasks that workers gave back will fill the free slots."""
        for id, seconds in self._reported_run_s.items():
            if id in state.active:
                self._usage.add_run(state.active[id].submit, seconds, now)
        self._reported_run_s.clear()

        self._pending_work.update(state)
        for id in self._pending_work.ready_to_commit:
            yield Proposal(f"commit {id}", commands.CommitJob(id))

        for id, entry in self._pending_work.open.items():
            if state.level >= 2 and (readers := self._readers_in_turn(entry.job)):
                yield Proposal(f"run in turn {id}", commands.RunInTurn(id, readers))

        for session, lacking_bytes in self._lacking_bytes.items():
            if any(spare_outputs(state, session)):
                yield Proposal(f"free disk {session}", commands.FreeDisk(session, lacking_bytes))
        self._lacking_bytes.clear()

        rule = self.placement_rule(state, now)
        if self._may_assign and self._capacity.slots_of:
            placer = self._placer(state, rule, now)
            # Other tasks follow in the next tick, since the placer would not know of these.
            placements = self._models.place(state, rule, self._limits.placements_max) or placer.place_all()
            count_max = self._limits.placements_max - len(placements)
            placements += self._lending.place(state, rule, self._pending_work.open.values(), placements, count_max)
            if placements:
                yield Proposal("assign", commands.Assign(placements))
            elif not is_moving:
                yield from self._rebalance(state, placer, rule, now)

        timed = chain(self.lock_timers.proposals(state.service, now), self._access.proposals(state, rule, now))
        for key, command in timed:
            yield Proposal(key, command)
        yield from self._hand_overs(state, now)
        yield from self._housekeeping(state, now)

    def _readers_in_turn(self, job: JobRecord) -> list[StageName]:
        """Return the stages of a job whose overlap must end, because it would load a model more often."""
        readers = job.graph.readers_in_turn
        if unavailable := self.scaling.unavailable:
            models = (job.stages[name] for name in job.graph.models)
            if any(model.is_pipelined and SlotKind(model.spec.resources) in unavailable for model in models):
                readers = list(job.stages)
        return [name for name in readers if job.stages[name].may_stop_overlapping]

    @property
    def _may_assign(self) -> bool:
        """Whether the cached worker loads include all assignments, so that more tasks can be placed."""
        return "assign" not in self._pending_keys and not self.has_backlog

    def _hand_overs(self, state: MasterState, now: float) -> Iterator[Proposal]:
        """Move map output off draining workers, provided that another worker can take it."""
        if not state.sessions.draining or not self._capacity.slots_of or now < self._hand_over_due:
            return
        # One handover is not enough, because attempts that are still running on a draining worker add more output.
        self._hand_over_due = now + _HANDOVER_INTERVAL_S
        for session in filter(state.sessions.is_draining, state.sessions.live.values()):
            if any(movable_outputs(state, session.id)):
                yield Proposal(f"hand over {session.id}", commands.HandOver(session.id))

    def _rebalance(self, state: MasterState, placer: Placer, rule: PlacementRule, now: float) -> Iterator[Proposal]:
        """Move queued attempts, or else start speculative ones. Called when there is no task to place."""
        if movable := self._movable_attempts(state, placer.waiting_job):
            for token in movable:
                session = state.assigned.by_token[token].session
                if self.workers[session].reclaim(token):
                    self._changed[session] = None
        elif self._stragglers and self._capacity.free:
            # A second attempt of a throttled task would only compete with the first for the job's rate limit.
            self._stragglers.ignore_jobs(state, self.rate_limits.throttled(now))
            placements = self._stragglers.place(
                state, self._capacity, placer.fitting, rule, self._slot_limits(state), self._limits.placements_max
            )
            if placements:
                yield Proposal("assign", commands.Speculate(placements))

    def _movable_attempts(self, state: MasterState, next_job: JobRecord | None) -> list[Token]:
        """Return attempts that are queued behind a long attempt, up to the number of free slots on other workers.

        If the next free slot belongs to `next_job`, return all such attempts, so that they do not take that slot.
        """
        workers_with_queue = self._workers_with_queue.keys() & state.assigned.queued.keys()
        if not workers_with_queue:
            return []
        if next_job:
            count_max = self._limits.placements_max
        else:
            count_max = sum(self._capacity.free_slots().values())
        if not count_max:
            return []
        movable: list[Token] = []
        for id in self._workers_with_queue:
            if id in workers_with_queue:
                stuck_tokens = self.workers[id].stuck_attempts()
                movable += [token for token in stuck_tokens if self._may_move(state, token, next_job)]
        return movable[:count_max]

    def _may_move(self, state: MasterState, token: Token, next_job: JobRecord | None) -> bool:
        """Return whether a queued attempt can move to another worker. Previously failed tasks are not moved."""
        running = state.assigned.by_token.get(token)
        if running is None or running.size.slots != 1 or running.size.milli_gpus or running.kind in COMMIT_KINDS:
            return False
        if next_job is not None and next_job.submit.job == running.attempt.job:
            return False
        task = running.attempt
        if next_job is None and state.jobs[task.job].exclusions.has_any:
            # The free slots may be on workers that the job cannot use.
            return False
        return not is_retry(*state.records_of(task), task.partition)

    def _placer(self, state: MasterState, rule: PlacementRule, now: float) -> Placer:
        return Placer(
            state=state,
            capacity=self._capacity,
            pending_work=self._pending_work,
            usage=self._usage,
            rule=rule,
            locator=self._locator,
            prefetch_depth=self._prefetch_depth,
            loaded_workers=self._models.loaded_workers,
            now=now,
            placements_max=self._limits.placements_max,
        )

    def _prefetch_depth(self, job: JobRecord, stage: StageRecord) -> int:
        """Return a stage's prefetch depth per slot: about PREFETCH_MS of work if attempts are short, otherwise 0.

        Prefetching is off while tasks from a lost worker rerun, so that the masters know exactly which tasks were
        running if another worker is lost.
        """
        median_ms = self._median_run_ms.get((job.submit.job, stage.spec.name), LONG_MS + 1)
        if median_ms > LONG_MS or stage.spec.name in job.losses:
            return 0
        return min(self._limits.queue_max, max(1, int(PREFETCH_MS / max(median_ms, 0.1))))

    def _housekeeping(self, state: MasterState, now: float) -> Iterator[Proposal]:
        if self._limits.master and not self._is_election_recorded:
            self._is_election_recorded = True
            yield Proposal("leads", commands.RecordEvent(self._limits.master, "became leader"))
        if self.level > state.level:
            yield Proposal("level", commands.RaiseLevel(self.level))
        if self._limits.sinks != state.outbox.wanted:
            yield Proposal("sinks", commands.SetSinks(self._limits.sinks))

        excess = min(len(state.jobs) - len(state.active) - self._limits.jobs_kept_max, FORGOTTEN_JOBS_MAX)
        if excess > 0:
            forgotten = (id for id, job in state.jobs.items() if job.cleaned_up and self._is_forgotten_by_workers(job))
            deletable = list(islice(forgotten, excess))
            if deletable:
                yield Proposal("forget jobs", commands.ForgetJobs(deletable))

        lost = list(state.sessions.lost)
        if len(lost) > LOST_WORKERS_KEPT_MAX:
            yield Proposal("forget workers", commands.ForgetWorkers(lost[:-LOST_WORKERS_KEPT_MAX]))

        # Prune the caches only once they far outgrow the active jobs, to amortize the cost of the scan.
        if len(self._median_run_ms) + len(self._failures) > 4 * len(state.active) + 16:
            self._median_run_ms = {key: ms for key, ms in self._median_run_ms.items() if key[0] in state.active}
            self._failures.keep_only(state.active)
            self._stragglers.keep_only(state.active)
            self._locator.keep_only(state.active)
            self._models.keep_only(state.active)
        if len(self.slow_functions) > len(state.jobs):
            self.slow_functions = {id: slow for id, slow in self.slow_functions.items() if id in state.jobs}
        if len(self._usage.used) > 4 * len(state.active) + 100:
            self._usage.keep_only(state.active)

        if now >= self._blobs_due:
            self._blobs_due = now + _BLOB_SCAN_INTERVAL_S
            self.rate_limits.keep_only(state.active)
            yield from self._drop_blobs(state, now)

    def _drop_blobs(self, state: MasterState, now: float) -> Iterator[Proposal]:
        hashes = state.blobs.names()
        if hashes or self._blob_seen_at:
            in_use = state.blobs_in_use()
            self._blob_seen_at = {hash: self._blob_seen_at.get(hash, now) for hash in hashes if hash not in in_use}
            expired = [hash for hash in hashes if now - self._blob_seen_at.get(hash, now) > ORPHAN_BLOB_S]
            if expired:
                yield Proposal("drop blobs", commands.DropBlobs(expired))

    def _is_forgotten_by_workers(self, job: JobRecord) -> bool:
        """Return whether every live worker that may hold data of the job has acknowledged its deletion."""
        workers = (self.workers.get(session) for session in job.workers_used)
        return all(worker is None or worker.has_forgotten(job.submit.job) for worker in workers)
