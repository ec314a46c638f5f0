"""The replicated state: jobs, workers, locks, blobs, the cluster event log and metric totals.

Only `state_machine.apply_entry` modifies it. The state must be determined by the log alone, so nothing here depends on
clocks, randomness or set ordering. Leader-local state, such as leases, is in leader/controller.py.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from heapq import nlargest
from typing import TypeVar

import msgspec

from jobrunner.master.external_locks.table import ExternalLockTable
from jobrunner.master.locks.service import LockService
from jobrunner.master.locks.sessions import SessionTable
from jobrunner.master.locks.table import LockTable
from jobrunner.master.notifications.outbox import NotificationOutbox
from jobrunner.master.state.job_lifecycle import JobEvent, JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.resources import WorkerShape
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt, StageRecord, TaskEvent
from jobrunner.protocol.client import AttemptInfo, ClusterEvent, JobError, JobState, SubmitJob
from jobrunner.protocol.locations import SplitLocations, decode_locations
from jobrunner.protocol.locks import OUTPUT_PREFIX
from jobrunner.protocol.values import Capacity, EndCause, Priority, TaskKind
from jobrunner.protocol.worker import Discard
from jobrunner.support.errors import RequestRefused, UnknownJob
from jobrunner.support.ids import AttemptId, Epoch, Hash, JobId, SessionId, Token

# --- cluster event log ------------------------------------------------------------------------------------------------
# Worker and master events: joins, losses with their causes, and leader changes. The log is replicated, so any master
# can serve it and it survives failover.

EVENTS_KEPT_MAX = 1_000
_CAUSE_CHARS_MAX = 500


class EventLog(msgspec.Struct, forbid_unknown_fields=True):
    events: list[ClusterEvent] = msgspec.field(default_factory=list)
    count: int = 0  # Total number of events added.
    # The times of worker losses that no task is suspected of causing. See apply/worker_blame.py.
    independent_losses_ms: list[int] = msgspec.field(default_factory=list)

    def add(self, at_ms: int, who: str, what: str, cause: str = "") -> None:
        self.count += 1
        if len(self.events) >= EVENTS_KEPT_MAX:
            del self.events[0]
        self.events.append(
            ClusterEvent(number=self.count, at_ms=at_ms, who=who, what=what, cause=cause[:_CAUSE_CHARS_MAX])
        )

    def add_independent_loss(self, at_ms: int) -> None:
        if len(self.independent_losses_ms) >= EVENTS_KEPT_MAX:
            del self.independent_losses_ms[0]
        self.independent_losses_ms.append(at_ms)

    def losses(self) -> dict[str, str]:
        """Return the cause of each worker's most recent loss, by display name."""
        return {event.who: event.cause for event in self.events if event.what == "lost"}


# --- metric totals ----------------------------------------------------------------------------------------------------
# Counters must never decrease, even when job records are dropped or the leader changes. A job's attempts are therefore
# added to these replicated totals when it is cleaned up; until then they are counted in the job.

# Job names tracked. The name whose latest job ended longest ago is evicted.
NAMES_MAX = 1_000


class AttemptTotals(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Totals for the attempts of one task kind."""

    ends: dict[str, int] = {}  # Count by EndCause.
    run_times: list[int] = []  # Run time histogram of successful attempts: bucket N covers [2^(N-1), 2^N) ms.
    run_ms: int = 0  # Sum of these run times.


class NameTotals(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Totals for the jobs with one name and final state."""

    count: int = 0
    ended_ms: int = 0  # When the latest of these jobs ended.
    ran_ms: int = 0  # That job's time from submission to end.


class EndedTotals(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    attempts: dict[str, AttemptTotals] = {}  # By TaskKind.
    names: dict[str, dict[JobState, NameTotals]] = {}  # Ordered by last end time.

    def add_end(self, job: JobRecord, at_ms: int) -> None:
        """Count a job that has just ended."""
        states = self.names.pop(job.submit.name, {})
        previous = states.get(job.state, NameTotals())
        states[job.state] = NameTotals(previous.count + 1, at_ms, max(0, at_ms - job.submitted_ms))
        self.names[job.submit.name] = states
        if len(self.names) > NAMES_MAX:
            del self.names[next(iter(self.names))]

    def add_attempts(self, job: JobRecord) -> None:
        """Add a job's attempts to the totals. For a job that is still active, call this only on a `copy`."""
        for stage in job.all_stages():
            if not stage.started:
                continue
            total = self.attempts.setdefault(stage.spec.kind, AttemptTotals())
            for cause, count in stage.ends.items():
                total.ends[cause] = total.ends.get(cause, 0) + count
            if stage.run_times:
                total.run_times = total.run_times or [0] * len(stage.run_times)
                total.run_times = [a + b for a, b in zip(total.run_times, stage.run_times, strict=True)]
                total.run_ms += stage.run_ms

    def copy(self) -> "EndedTotals":
        """Return a copy that another thread can safely update and read."""
        attempts = {
            kind: AttemptTotals(dict(total.ends), list(total.run_times), total.run_ms)
            for kind, total in self.attempts.items()
        }
        return EndedTotals(attempts, {name: dict(states) for name, states in self.names.items()})


# --- state -----------------------------------------------------------------------------------------------------------

_Key = TypeVar("_Key", bound=Hashable)
LARGEST_JOBS_MAX = 3
_DISCARDS_MAX = 4_000  # For each worker.
SetupQueue = tuple[str, str, Priority]  # The queue, user and priority shared by jobs awaiting setup.


class SlotCounts:
    """The number of slots held by each queue, user and job. Zero counts are omitted."""

    def __init__(self) -> None:
        self.queues: dict[str, int] = {}
        self.users: dict[tuple[str, str], int] = {}  # By queue and user.
        self.jobs: dict[JobId, int] = {}
        self._largest: dict[str, list[JobId]] = {}

    def largest(self, records: Mapping[JobId, JobRecord], queue: str = "") -> list[JobId]:
        """Return the LARGEST_JOBS_MAX jobs with the most slots, in one queue or in all, largest first."""
        # Cached, because the status of every waiting job lists them.
        if queue not in self._largest:
            jobs = (id for id in self.jobs if not queue or records[id].submit.queue == queue)
            self._largest[queue] = nlargest(LARGEST_JOBS_MAX, jobs, key=lambda id: (self.jobs[id], id))
        return self._largest[queue]

    def add(self, submit: SubmitJob, slots: int) -> None:
        queue = submit.queue
        user = (submit.queue, submit.user)
        self.queues[queue] = self.queues.get(queue, 0) + slots
        self.users[user] = self.users.get(user, 0) + slots
        self.jobs[submit.job] = self.jobs.get(submit.job, 0) + slots
        self._largest.clear()

    def remove(self, submit: SubmitJob, slots: int) -> None:
        _decrease(self.queues, submit.queue, slots)
        _decrease(self.users, (submit.queue, submit.user), slots)
        _decrease(self.jobs, submit.job, slots)
        self._largest.clear()


def _decrease(counts: dict[_Key, int], key: _Key, slots: int) -> None:
    if counts[key] == slots:
        del counts[key]
    else:
        counts[key] -= slots


class AssignmentIndex:
    """Indexes of assigned attempts. `by_session` has every live session; the others omit sessions with no entries.

    A worker starts attempts in assignment order. The earliest hold its slots and the rest are queued, even if they
    would fit, so that a multi-slot attempt is not starved. Commit tasks and copies need no slot.

    A snapshot stores only `by_session`, so everything else that a command reads must be derivable from it. A
    restore preserves only the order of `by_session` and of each queue in `queued`, so commands rely on no other order.
    """

    def __init__(self) -> None:
        self.slots = SlotCounts()
        self._shape_of: dict[SessionId, WorkerShape] = {}  # A shape is a worker's slot count and total resources.
        self._free_slots: dict[SessionId, int] = {}
        self.slots_total = 0  # Across all live workers.
        self.shapes: dict[WorkerShape, int] = {}  # Number of live workers of each shape that has slots.
        self.milli_gpus: dict[SessionId, int] = {}  # Thousandths of GPUs assigned to each worker's attempts.
        self.queued: dict[SessionId, OrderedDict[int, SubmitJob]] = {}  # Queued attempts, by token.
        self.setup_attempts: dict[JobId, int] = {}  # The number assigned for each job, including speculative ones.
        self.by_session: dict[SessionId, dict[int, AssignedAttempt]] = {}  # By token, in assignment order.
        self.by_token: dict[int, AssignedAttempt] = {}
        self.load: dict[SessionId, int] = {}  # Slots needed by running and queued attempts.
        # Cleaned-up jobs whose data the worker may still have.
        self.forgettable: dict[SessionId, dict[JobId, None]] = {}
        # Block files to delete. Only the leader learns which are gone, so a new leader repeats the latest. They are not
        # in snapshots: a file that is missed is deleted with its job.
        self.discards: dict[SessionId, dict[Token, Discard]] = {}
        # Sessions whose workers may need new instructions in the controller's next tick, which clears this set.
        self.changed: dict[SessionId, None] = {}
        self.sessions_version = 0  # Incremented whenever a session starts or ends.
        self.is_updating = False  # Stays set if `add` or `remove` raises, which may leave the indexes inconsistent.

    def begin_session(self, session: SessionId, slots: int, capacity: Capacity) -> None:
        self.by_session[session] = {}
        self._shape_of[session] = 0, capacity
        self._free_slots[session] = 0
        self.load[session] = 0
        self.resize(session, slots)
        self.sessions_version += 1

    def can_resize(self, session: SessionId, slots: int) -> bool:
        """Return whether a worker's slot count can move toward `slots` now."""
        if session not in self._shape_of:
            return False
        old_slots, _ = self._shape_of[session]
        return slots > old_slots or max(slots, self.load[session]) < old_slots

    def resize(self, session: SessionId, slots: int) -> None:
        """Change a worker's slot count. Only free slots may be removed."""
        old_slots, capacity = self._shape_of[session]
        if old_slots:
            _decrease(self.shapes, (old_slots, capacity), 1)
        shape = self._shape_of[session] = slots, capacity
        if slots:
            self.shapes[shape] = self.shapes.get(shape, 0) + 1
        self._free_slots[session] += slots - old_slots
        self.slots_total += slots - old_slots
        self.changed[session] = None
        self._start_queued(session)

    def end_session(self, session: SessionId) -> None:
        """Remove a session. Its attempts must already have been removed."""
        if session in self._shape_of:
            self.resize(session, 0)
            del self._shape_of[session]
        self.by_session.pop(session, None)
        self.load.pop(session, None)
        self._free_slots.pop(session, None)
        self.milli_gpus.pop(session, None)
        self.queued.pop(session, None)
        self.forgettable.pop(session, None)
        self.discards.pop(session, None)
        self.changed.pop(session, None)
        self.sessions_version += 1

    def add(self, running: AssignedAttempt, submit: SubmitJob) -> None:
        self.is_updating = True
        session = running.session
        self.by_session[session][running.token] = running
        self.by_token[running.token] = running
        self.changed[session] = None
        if running.kind == TaskKind.SETUP:
            self.setup_attempts[submit.job] = self.setup_attempts.get(submit.job, 0) + 1
        elif running.kind not in COMMIT_KINDS and running.size.slots:
            self._take_slots(running, submit)
        self.is_updating = False

    def _take_slots(self, running: AssignedAttempt, submit: SubmitJob) -> None:
        session = running.session
        slots = running.size.slots
        self.load[session] += slots
        if running.size.milli_gpus:
            self.milli_gpus[session] = self.milli_gpus.get(session, 0) + running.size.milli_gpus
        if slots > self._free_slots[session] or self.queued.get(session):
            queued = self.queued.get(session) or self.queued.setdefault(session, OrderedDict())
            queued[running.token] = submit
        else:
            self._free_slots[session] -= slots
            self.slots.add(submit, slots)

    def remove(self, running: AssignedAttempt, submit: SubmitJob) -> None:
        self.is_updating = True
        del self.by_session[running.session][running.token]
        del self.by_token[running.token]
        self.changed[running.session] = None
        if running.kind == TaskKind.SETUP:
            _decrease(self.setup_attempts, submit.job, 1)
        elif running.kind not in COMMIT_KINDS and running.size.slots:
            self._release_slots(running, submit)
        self.is_updating = False

    def _release_slots(self, running: AssignedAttempt, submit: SubmitJob) -> None:
        session = running.session
        slots = running.size.slots
        self.load[session] -= slots
        if running.size.milli_gpus:
            _decrease(self.milli_gpus, session, running.size.milli_gpus)
        queued = self.queued.get(session)
        had_slots = not queued or queued.pop(running.token, None) is None
        if had_slots and not (queued and self._hand_over_slots(queued, submit, slots)):
            self._free_slots[session] += slots
            self.slots.remove(submit, slots)
        self._start_queued(session)

    def _start_queued(self, session: SessionId) -> None:
        queued = self.queued.get(session)
        while queued and (free := self._free_slots[session]):
            slots = self.by_token[next(iter(queued))].size.slots
            if slots > free:
                break
            _, next_submit = queued.popitem(last=False)
            self._free_slots[session] -= slots
            self.slots.add(next_submit, slots)

    def _hand_over_slots(self, queued: OrderedDict[int, SubmitJob], submit: SubmitJob, slots: int) -> bool:
        """Pass the slots directly to the next queued attempt if its job and size match. Return True if so."""
        token = next(iter(queued))
        if queued[token].job != submit.job or self.by_token[token].size.slots != slots:
            return False
        del queued[token]
        return True

    def shape_of(self, session: SessionId) -> WorkerShape:
        return self._shape_of[session]

    def mark_changed(self, sessions: Iterable[SessionId]) -> None:
        """Schedule these sessions for reconciliation in the next tick."""
        self.changed |= {session: None for session in sessions if session in self.by_session}

    def discard(self, session: SessionId, block: Discard) -> None:
        """Schedule the deletion of a block file on a live worker."""
        discards = self.discards.setdefault(session, {})
        discards[block.token] = block
        if len(discards) > _DISCARDS_MAX:
            del discards[next(iter(discards))]
        self.changed[session] = None

    def job_cleaned_up(self, job: JobId, workers_used: Iterable[SessionId]) -> None:
        """Schedule the deletion of a job's data on these workers."""
        for session in workers_used:
            if session in self.by_session:
                self.forgettable.setdefault(session, {})[job] = None
                self.changed[session] = None
            if discards := self.discards.get(session):
                self.discards[session] = {token: block for token, block in discards.items() if block.attempt.job != job}

    def job_forgotten(self, job: JobId, workers_used: Iterable[SessionId]) -> None:
        for session in workers_used:
            self.forgettable.get(session, {}).pop(job, None)


class BlobTable:
    """Blobs by SHA-256 hash. A blob becomes available once all its chunks have arrived and the hash is verified."""

    def __init__(self) -> None:
        self.complete: dict[Hash, bytes] = {}
        self.partial: dict[Hash, bytearray] = {}
        self._locations: dict[Hash, SplitLocations] = {}  # Cache of decoded blobs. Not replicated.

    def names(self) -> list[Hash]:
        """Return the hashes of complete and partial blobs, oldest first."""
        return [*self.complete, *self.partial]

    def put(self, hash: Hash, offset: int, total: int, data: bytes) -> bool:
        """Add a chunk and return whether the blob is complete. Chunks must arrive in order but may be repeated.

        Raise RequestRefused if there is a gap between chunks or the complete blob does not match its hash.
        """
        if hash in self.complete:
            return True
        partial = self.partial.setdefault(hash, bytearray())
        if offset > len(partial):
            raise RequestRefused(f"blob {hash[:12]}: chunk at offset {offset}, but only {len(partial)} bytes received")
        if offset + len(data) > len(partial):
            partial[offset:] = data
        if len(partial) < total:
            return False
        del self.partial[hash]
        if len(partial) != total or hashlib.sha256(partial).hexdigest() != hash:
            raise RequestRefused(f"blob {hash[:12]}: content does not match its hash")
        self.complete[hash] = bytes(partial)
        return True

    def locations(self, hash: Hash) -> SplitLocations:
        """Decode a complete blob of split locations. Raise RequestRefused if it holds something else."""
        if hash not in self._locations:
            self._locations[hash] = decode_locations(self.complete[hash])
        return self._locations[hash]

    def drop(self, hash: Hash) -> None:
        self.complete.pop(hash, None)
        self.partial.pop(hash, None)
        self._locations.pop(hash, None)


def setup_queue_of(job: JobRecord) -> SetupQueue:
    """Return the FIFO queue in which a job waits for setup."""
    return job.submit.queue, job.submit.user, job.submit.priority


class MasterState:
    """The root of the replicated state, with the updates that span several of its parts."""

    def __init__(self) -> None:
        self.level = 1  # The feature level in effect. See `commands.LEVEL`.
        self.epoch = Epoch(0)  # The highest epoch of any entry applied.
        self.at_ms = 0  # Timestamp of the entry being applied. Not part of the state.
        self.jobs: dict[JobId, JobRecord] = {}
        self.active: dict[JobId, JobRecord] = {}  # Jobs not yet cleaned up, in submission order.
        self.queued: dict[JobId, JobRecord] = {}  # Active jobs that are not set up yet.
        self.setup_queues: dict[SetupQueue, dict[JobId, JobRecord]] = {}  # The same jobs by queue, user and priority.
        self.started: dict[JobId, JobRecord] = {}  # The rest of `active`.
        self.sessions = SessionTable()
        self.locks = LockTable()  # Fencing tokens, output paths and the winner of each partition.
        self.service = LockService(self.locks.next_token)  # Client sessions, named locks and the key-value store.
        self.blobs = BlobTable()
        self.assigned = AssignmentIndex()
        self.outbox = NotificationOutbox()
        self.external_locks = ExternalLockTable()
        self.totals = EndedTotals()
        self.ended_counts: dict[str, int] = {}  # Job count by final state, including dropped jobs.
        self.event_log = EventLog()

    def job(self, id: JobId) -> JobRecord:
        if id not in self.jobs:
            raise UnknownJob(f"no job {id}", job=id)
        return self.jobs[id]

    def records_of(self, attempt: AttemptId) -> tuple[JobRecord, StageRecord]:
        """Return the job and the stage of an attempt that was assigned."""
        job = self.jobs[attempt.job]
        stage = job.stage(attempt.stage)
        assert stage is not None
        return job, stage

    def find_attempt(self, attempt: AttemptId) -> AssignedAttempt | None:
        """Return the record of a map or reduce attempt, or None if the attempt is not currently assigned."""
        job = self.active.get(attempt.job)
        if job is None or attempt.stage not in job.stages:
            return None
        attempts = job.stages[attempt.stage].attempts_of(attempt.partition)
        return next((running for running in attempts if running.attempt == attempt), None)

    def blobs_in_use(self) -> set[str]:
        return {hash for job in self.active.values() for hash in job.submit.blobs}

    def address_of(self, id: SessionId) -> str:
        """Return a worker's address, or "" if its session has ended."""
        session = self.sessions.live.get(id)
        if session is None:
            return ""
        return session.address

    def describe_worker(self, id: SessionId) -> str:
        """Return a worker's display name, or "" if its session has ended."""
        session = self.sessions.live.get(id)
        if session is None:
            return ""
        return f"worker {session.name} ({session.address})"

    # --- attempts ----------------------------------------------------------------------------------------------------

    def end_running(self, job: JobRecord, stage: StageRecord, running: AssignedAttempt, cause: EndCause) -> None:
        """End an attempt without a result. The task is reopened unless it has another running attempt."""
        stage.end_running(running, cause)
        self.assigned.remove(running, job.submit)
        if running.attempt.partition not in stage.running:
            stage.transition(running.attempt.partition, TaskEvent.ENDED)
        job.version += 1

    def drop_attempt(
        self, running: AssignedAttempt, cause: EndCause, reason: str, *, worker_id: int | None = None
    ) -> None:
        """Revoke an attempt without counting a task failure. The leader will instruct the worker to stop it.

        An attempt that never started is erased from the history, unless the task has a later attempt. `worker_id`
        identifies the worker if its session has already ended.
        """
        attempt = running.attempt
        job, stage = self.records_of(attempt)
        if cause is EndCause.UNSTARTED and stage.last_token[attempt.partition] != running.token:
            cause = EndCause.PREEMPTED
        self.end_running(job, stage, running, cause)

        if cause is EndCause.UNSTARTED:
            stage.undo_last_attempt(attempt.partition)
            job.history.erase(attempt, running.at_ms)
            return

        job.add_attempt_event(attempt, self.at_ms, cause, worker=self.describe_worker(running.session), cause=reason)
        session = self.sessions.live.get(running.session)
        address = ""
        if session is not None:
            address = session.address
            worker_id = session.name
        job.add_unsuccessful(
            AttemptInfo(
                attempt=attempt,
                token=running.token,
                kind=running.kind,
                state=cause,
                worker=address,
                message=reason,
                traceback="",
                tail="",
                began_ms=running.at_ms,
                ended_ms=self.at_ms,
                worker_id=worker_id,
            )
        )

    def drop_attempts_of(self, job: JobRecord) -> None:
        for stage in list(job.all_stages()):
            for running in stage.attempts():
                self.drop_attempt(running, EndCause.OPERATOR, f"the job is {job.state}")

    # --- jobs --------------------------------------------------------------------------------------------------------

    def fail_job(self, job: JobRecord, error: JobError) -> None:
        if not job.ended:
            job.error = error
            self.transition_job(job, JobEvent.FAIL)

    def give_up_task(self, job: JobRecord, stage: StageRecord, error: JobError) -> None:
        """Handle a task that has run out of retries."""
        kind = stage.spec.kind
        if kind == TaskKind.PUBLISH:
            job.error = job.error or error
            self.transition_job(job, JobEvent.PUBLISH_REFUSED)
        elif kind == TaskKind.CLEANUP:
            job.cleanup_error = error.message
            self.transition_job(job, JobEvent.CLEANED_UP)
        elif kind == TaskKind.RETRACT:
            # Keep retrying: only a retraction can determine whether the output was published.
            stage.faults.clear()
        else:
            self.fail_job(job, error)

    def transition_job(self, job: JobRecord, event: JobEvent) -> None:
        """Apply an event to a job, along with the side effects of its new phase."""
        if not job.transition(event):
            return

        job.version += 1
        self.index_job(job)
        description = "cleaned up" if job.cleaned_up else job.phase
        job.add_event(self.at_ms, description, cause=job.reason())
        if not job.cleaned_up:
            self.outbox.add(job.submit.job, job.phase, self.at_ms)

        if job.phase == JobPhase.COMMITTED:
            # A refused publication may have set an error before turning out to be complete.
            job.error = None
        if job.ended and job.finished_ms is None:
            job.finished_ms = self.at_ms
            self.ended_counts[job.state] = self.ended_counts.get(job.state, 0) + 1
            self.totals.add_end(job, self.at_ms)
            self.drop_attempts_of(job)

        if job.cleaned_up:
            # An abandoned cleanup may still have a speculative attempt.
            self.drop_attempts_of(job)
            self.totals.add_attempts(job)
            self._free_resources(job)

    def add_idle_run(self, submit: SubmitJob) -> None:
        """Record a run that had nothing to do, so that clients can wait for it and see it like any other."""
        job = JobRecord(
            submit, JobPhase.COMMITTED_CLEAN, submitted_ms=self.at_ms, finished_ms=self.at_ms, report=submit.report
        )
        job.add_event(self.at_ms, job.state, cause="there was nothing to run")
        self.jobs[submit.job] = job
        self.ended_counts[job.state] = self.ended_counts.get(job.state, 0) + 1
        self.totals.add_end(job, self.at_ms)

    def index_job(self, job: JobRecord) -> None:
        """Update `active`, `queued`, `setup_queues` and `started` to match a job's phase."""
        id = job.submit.job
        job.set_level(self.level)
        if self.queued.pop(id, None) is not None:
            self._leave_queue(job)
        if job.cleaned_up:
            self.active.pop(id, None)
            self.started.pop(id, None)
        elif job.phase == JobPhase.QUEUED:
            self.queued[id] = job
            self.setup_queues.setdefault(setup_queue_of(job), {})[id] = job
        else:
            self.started[id] = job

    def _leave_queue(self, job: JobRecord) -> None:
        queue = self.setup_queues[setup_queue_of(job)]
        del queue[job.submit.job]
        if not queue:
            del self.setup_queues[setup_queue_of(job)]

    def prioritize(self, job: JobRecord, priority: Priority) -> None:
        """Change a job's priority, keeping its new queue in submission order."""
        is_queued = job.phase == JobPhase.QUEUED
        if is_queued:
            self._leave_queue(job)
        job.submit = msgspec.structs.replace(job.submit, priority=priority)
        if is_queued:
            queue = setup_queue_of(job)
            self.setup_queues[queue] = {
                id: other for id, other in self.queued.items() if setup_queue_of(other) == queue
            }
        job.version += 1
        job.add_event(self.at_ms, f"priority {priority}")

    def _free_resources(self, job: JobRecord) -> None:
        """Release the output path, worker data and blobs of a cleaned-up job."""
        self.locks.release_path(job.submit.output, job.submit.job)
        self.service.names.unreserve(OUTPUT_PREFIX + job.submit.output, job.submit.job, self.at_ms)
        for stage in job.stages.values():
            for maps in job.shuffle_parents(stage):
                if maps.sizes is not None:
                    maps.sizes.trim_for_status(stage.partitions)
        self.external_locks.finish(job.submit.job)
        job.losses = {}
        job.drop_failure_texts()
        # Keep the totals, and drop the counts of each task.
        job.tally = job.tally.without_ledger()
        job.exclusions = job.exclusions.trimmed()
        job.links = job.links.trimmed()
        self.assigned.job_cleaned_up(job.submit.job, job.workers_used)
        in_use = self.blobs_in_use()
        for hash in job.submit.blobs:
            if hash not in in_use:
                self.blobs.drop(hash)
