"""Invariants of masters, workers and output, checked at every applied entry and over the whole run.

`consensus/history.py` checks that all masters apply the same entries. This module checks that they reach the same
state, and that the state upholds its guarantees on winners, acknowledgements, final job states, tokens, failure counts
and output. The first master to apply an entry is checked in full; the others are compared with it.
"""

from __future__ import annotations

from array import array
from collections import deque
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.master.locks.table import PackedWinners
from jobrunner.master.scheduling.scheduler import STARTING_JOBS_MAX
from jobrunner.master.state.commands import (
    AnyCommand,
    CommandEntry,
    EndAttempts,
    EndSession,
    encode_entry,
)
from jobrunner.master.state.job_lifecycle import CLEAN_PHASES, JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import AssignmentIndex, MasterState
from jobrunner.master.state.resources import attempt_size_on
from jobrunner.master.state.snapshot import decode_state
from jobrunner.master.state.tasks import DIGEST_MASK, OutputIndex, StageRecord
from jobrunner.protocol.client import EdgeKind, JobState
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import COUNTS_AS_FAILURE, EndCause, TaskKind
from jobrunner.protocol.worker import AttemptFailure, Ended, OutputResult, Start, Verdict, combine_digests
from jobrunner.support.ids import AttemptId, JobId, SessionId, StageName, TaskId
from tests.simulation.cluster.balanced import check_blocks
from tests.simulation.cluster.loss_history import LossHistory
from tests.simulation.cluster.shadow import ShadowedReplica
from tests.simulation.consensus.history import Broken
from tests.support.masters.invariants import check_state

if TYPE_CHECKING:
    from tests.simulation.cluster.master import Master
    from tests.simulation.cluster.world import ControlWorld

_SETUP = StageName(TaskKind.SETUP.value)

# Divergence persists, so sampling entries is enough to detect it.
COMPARE_EVERY = 8

# Caches, derived fields, and transient results of a single entry.
_NO_STATE = ("granted", "at_ms", "_sorted_keys", "_locations", "_number_counts", "queued", "setup_queues", "started")
_COMMITTED = (JobPhase.COMMITTED, JobPhase.COMMITTED_CLEAN)
_NOT_COMMITTED = (JobPhase.FAILED, JobPhase.KILLED, JobPhase.FAILED_CLEAN, JobPhase.KILLED_CLEAN)


def state_bytes(state: MasterState) -> bytes:
    """Serialize a state so that the bytes are equal if and only if the states are, including dict order."""
    return _encoder.encode(_Parts(state))


def _recorded_input(job: JobRecord, stage: StageRecord, partition: int, start: Start) -> int:
    """Return the digest of a task's recorded input, independently of the masters."""
    # `check_blocks` checks the shares.
    if stage.spec.balancing is not None and stage.spec.balancing.sides:
        digests = []
        for edge in start.inputs:
            of_edge = job.stages[edge.stage].digest
            if edge.share is not None:
                of_edge = of_edge[edge.share.first : edge.share.last]
            digests.append(sum(of_edge) & DIGEST_MASK)
        return combine_digests(digests)
    sources = [(job.stages[edge.source], edge.kind == EdgeKind.ONE_TO_ONE) for edge in stage.spec.edges]
    return combine_digests([source.digest[partition] if is_one else source.digest_sum for source, is_one in sources])


class _Parts:
    """A wrapper for an object that is encoded field by field."""

    def __init__(self, of: object) -> None:
        self.of = of


def _plain(value: Any) -> Any:
    """Convert types that msgpack does not support. Sets are excluded, because their order is undefined."""
    assert not isinstance(value, set | frozenset), value
    if isinstance(value, array | deque):
        return list(value)
    of = value.of if isinstance(value, _Parts) else value
    if isinstance(of, AssignmentIndex):
        # The rest is derived, apart from changes that a leader has not processed.
        return _pairs(of.by_session)
    if isinstance(of, OutputIndex):
        # `check_state` compares it with the columns.
        return None
    if isinstance(of, PackedWinners):
        # Allocated capacity is not part of the state.
        return bytes(of.pack()), list(of.items())
    fields = vars(of) if hasattr(of, "__dict__") else {name: getattr(of, name) for name in type(of).__slots__}
    return [(name, _pairs(field)) for name, field in fields.items() if name not in _NO_STATE and not callable(field)]


def _pairs(field: Any) -> Any:
    return list(field.items()) if isinstance(field, dict) else field


_encoder = msgspec.msgpack.Encoder(enc_hook=_plain)


class ControlHistory:
    def __init__(self, world: ControlWorld, seed: int) -> None:
        self._world = world
        self.replica = ShadowedReplica(seed)
        self.comparing = True  # False: rely on the masters' own corruption check.
        self._encoded: dict[int, bytes] = {}  # Snapshots, by index.
        self._states: dict[int, bytes] = {}  # By entry index.
        self._results: dict[int, str] = {}

        self.newest_index = 0
        self.newest: dict[JobId, JobPhase] = {}  # As of the latest entry applied by any master.
        self.forgotten: set[JobId] = set()

        self._winners: dict[TaskId, int] = {}  # Winning tokens, permanent unless a table is rewritten.
        self._schemas: dict[TaskId, str] = {}  # Schemas of the winners' tables.
        self._rewritten: set[int] = set()  # Tokens of winners whose tables were rewritten.
        self._issued: dict[int, tuple[AttemptId, SessionId]] = {}
        self._token_peak = 0
        self._sessions: set[SessionId] = set()  # All sessions that were ever live.

        self._starts: dict[int, Start] = {}  # Of the attempts that have begun, by token.
        self._began: dict[AttemptId, int] = {}
        self._charges: dict[TaskId, set[int]] = {}  # Tokens of attempts whose failure counts against the task.
        self._hopeless: set[JobId] = set()
        self._damaged: set[JobId] = set()

        self._acknowledged: set[JobId] = set()
        self._ends: dict[JobId, JobState] = {}  # Final states as reported to clients.
        self._outputs: dict[TaskId, int] = {}  # Token of each accepted map output.
        self._refused: set[int] = set()  # Tokens of results that workers were instructed to delete.
        self._late: list[OutputResult] = []
        self.losses = LossHistory(world)
        self._mixed: set[int] = set()  # Tokens of attempts that read other blocks than their input digest says.

    # --- masters -----------------------------------------------------------------------------------------------------

    def before(self, master: Master, index: int, command: AnyCommand) -> bool:
        """Prepare for an entry to be applied. Return whether this master is the first to apply it."""
        newest = index > self.newest_index
        self._late = []
        if newest:
            self._world.lock_history.before(master.state)
            self.losses.before(master.state, command)
        if newest and isinstance(command, EndAttempts | EndSession):
            self._mark_races(master.state, command)
        if newest and isinstance(command, EndAttempts):
            running = master.state.assigned.by_session.values()
            self._late = [
                item
                for item in command.items
                if isinstance(item, OutputResult) and not any(item.token in attempts for attempts in running)
            ]
        return newest

    def _mark_races(self, state: MasterState, command: EndAttempts | EndSession) -> None:
        """Record which of two attempts of a task ends first, and how."""
        ends = dict.fromkeys(state.assigned.by_session.get(command.session, ()), "lost")
        if isinstance(command, EndAttempts):
            ends = {item.token: "failed" if isinstance(item, AttemptFailure) else "finished" for item in command.items}
        for token, end in ends.items():
            running = state.assigned.by_token.get(token)
            stage = state.jobs[running.attempt.job].stage(running.attempt.stage) if running is not None else None
            if stage is not None and running is not None and running.attempt.partition in stage.speculative:
                place = "second" if stage.speculative[running.attempt.partition] is running else "first"
                self._world.mark(f"{place} of two attempts {end}")

    def applied(self, master: Master, index: int, entry: CommandEntry, result: object, *, newest: bool) -> None:
        text = f"{type(result).__name__} {result}"
        if self._results.setdefault(index, text) != text:
            raise Broken(f"{master.name}: result diverged at entry {index}: {text}, expected {self._results[index]}")
        state = master.state
        if index % COMPARE_EVERY == 0 and self.comparing:
            data = state_bytes(state)
            if self._states.setdefault(index, data) != data:
                raise Broken(f"{master.name}: state diverged after entry {index} ({entry.command})")
        if newest:
            self.newest_index = index
            self._world.note(f"{index}: {type(entry.command).__name__} -> {text[:200]}")
            self._check(state, f"entry {index} {entry.command}"[:500])
            self._check_queue(state)
            self.losses.applied(state, entry)
            self._world.lock_history.applied(state, entry.command, result)
            self.replica.apply(encode_entry(entry))
            self._mark(state)

    def encoded(self, master: Master, index: int, data: bytes) -> None:
        """Check that a snapshot is identical on every master and contains the entire state."""
        if self._encoded.setdefault(index, data) != data and self.comparing:
            raise Broken(f"{master.name}: snapshot diverged after entry {index}")
        restored = state_bytes(decode_state(data))
        if restored != state_bytes(master.state):
            raise Broken(f"{master.name}: its snapshot after entry {index} does not restore its state")

    def leads(self, master: Master) -> None:
        """Check that a new leader knows everything that was ever acknowledged."""
        known = set(master.state.jobs) | {id for id, state in self.newest.items() if state in CLEAN_PHASES}
        lost = sorted(self._acknowledged - known)
        if lost:
            raise Broken(f"{master.name} is leader but lacks the acknowledged jobs {lost}")
        self._world.mark("new leader")
        if any(job.phase in (JobPhase.COMMITTING, JobPhase.RETRACTING) for job in master.state.jobs.values()):
            self._world.mark("leader changed during a commit")

    def silent(self, master: str, who: str, heard_us: int, ttl_ms: int) -> None:
        """Check a leader's decision to expire a session."""
        if heard_us < ttl_ms * 1000:
            raise Broken(f"{master} expired {who} after {heard_us} us of uptime, but the lease is {ttl_ms} ms")

    # --- latest state ------------------------------------------------------------------------------------------------

    def _check_queue(self, state: MasterState) -> None:
        """Check that queued jobs use no worker resources."""
        ahead = [job for job in state.active.values() if job.awaits_first_task or job.commit_stages[_SETUP].running]
        # A worker with a new directory has a second session until the first one expires.
        workers = max(len(self._world.workers), len(state.sessions.live))
        if len(ahead) > 2 * STARTING_JOBS_MAX * workers:
            raise Broken(f"{len(ahead)} jobs are set up ahead of their turn, for {workers} workers")
        if (
            any(job.phase == JobPhase.QUEUED and not job.commit_stages[_SETUP].started for job in state.active.values())
            and ahead
        ):
            self._world.mark("job waits for its turn")

    def _check(self, state: MasterState, after: str) -> None:
        try:
            check_state(state)
        except AssertionError as error:
            raise Broken(f"{error} after {after}") from None
        self._check_tokens(state)
        self._sessions.update(state.sessions.live)

        for id, job in state.jobs.items():
            self._check_winners(state, job)
            self._check_charges(job)
            self._check_unmixed(state, job)
            before = self.newest.get(id)
            if before != job.phase:
                self._check_step(state, job)
                self.newest[id] = job.phase

        for id in [id for id in self.newest if id not in state.jobs and id not in self.forgotten]:
            if self.newest[id] not in CLEAN_PHASES:
                raise Broken(f"{id} ({self.newest[id]}) disappeared after {after}")
            self.forgotten.add(id)
            self._world.mark("job forgotten")
        again = sorted(self.forgotten & set(state.jobs))
        if again:
            raise Broken(f"evicted jobs {again} restarted after {after}")

    def _check_tokens(self, state: MasterState) -> None:
        """Check that tokens are unique and strictly increasing."""
        running = sorted(
            (token, each) for attempts in state.assigned.by_session.values() for token, each in attempts.items()
        )
        fresh = [(int(token), each) for token, each in running if token not in self._issued]
        for token, each in running:
            known = self._issued.get(token, (each.attempt, each.session))
            if known != (each.attempt, each.session):
                raise Broken(f"token {token} was issued to both {known[0]} and {each.attempt}")
        for token, each in fresh:
            if token <= self._token_peak:
                raise Broken(f"{each.attempt} has token {token}, which is not above {self._token_peak}")
            self._issued[token] = (each.attempt, each.session)
        self._token_peak = max([self._token_peak, *(token for token, _ in fresh)])
        if state.locks.last_token < self._token_peak:
            raise Broken(f"the token counter regressed to {state.locks.last_token}")

    def _check_rewritten(self, state: MasterState, job: JobRecord) -> None:
        """Check that winners are removed only after all are sealed, and only if their schema is not the merged one."""
        won = [task for task in self._winners if task.job == job.submit.job]
        gone = [task for task in won if task.partition not in state.locks.winners.get((task.job, task.stage), {})]
        if gone and len(won) != sum(table.spec.tasks for table in job.final_stages()):
            raise Broken(f"{gone} lost their winners; {len(won)} partitions previously had one")
        for task in gone:
            schema = job.schema_of(job.stages[task.stage])
            if self._schemas.pop(task) in ("", schema):
                raise Broken(f"{task} lost its winner, although its table had the unified schema {schema}")
            self._rewritten.add(self._winners.pop(task))
            self._world.mark("table rewritten")

    def _check_winners(self, state: MasterState, job: JobRecord) -> None:
        if job.schemas and not job.ended:
            self._check_rewritten(state, job)

        for table in job.final_stages():
            winners = state.locks.winners.get((job.submit.job, table.spec.name), {})
            schema = job.schema_of(table)
            for partition, claim in winners.items():
                task = TaskId(job.submit.job, table.spec.name, partition)
                if self._winners.setdefault(task, claim.token) != claim.token:
                    raise Broken(f"{task} was won by token {self._winners[task]}, and now by {claim.token}")
                self._schemas[task] = claim.files[0].schema
                if job.phase in _COMMITTED and self._schemas[task] != schema:
                    raise Broken(f"{task} is published with the schema {self._schemas[task]}, others with {schema}")
                if claim.token in self._refused and not job.cleaned_up:
                    raise Broken(f"{task}: token {claim.token} won after its worker was instructed to delete its files")
                if claim.input_digest != _recorded_input(job, table, partition, self._starts[claim.token]):
                    raise Broken(f"{task} was computed from stale output")
        self._check_chain(job)

        sealed = sum(1 for task in self._winners if task.job == job.submit.job)
        counted = sum(len(state.locks.winners.get((job.submit.job, t.spec.name), {})) for t in job.final_stages())
        if sealed != counted:
            raise Broken(f"{job.submit.job}: {sealed} partitions had a winner, but only {counted} remain")

    def _check_chain(self, job: JobRecord) -> None:
        """Check that each step's recorded output derives from the recorded output of the preceding steps."""
        for table in job.stages.values():
            if table.spec.final or not table.spec.edges:
                continue
            for partition in range(len(table.state)):
                if not table.done_token[partition]:
                    continue
                read = _recorded_input(job, table, partition, self._starts[table.done_token[partition]])
                wanted = self._world.job(job.submit.job).made(table.spec.name, partition, read)
                if table.digest[partition] != wanted:
                    raise Broken(f"{job.submit.job}/{table.spec.name}/{partition} was computed from stale output")

    def _check_unmixed(self, state: MasterState, job: JobRecord) -> None:
        if not self._mixed:
            return
        for stage in job.stages.values():
            winners = state.locks.winners.get((job.submit.job, stage.spec.name), {})
            if self._mixed.intersection([*stage.done_token, *(claim.token for claim in winners.values())]):
                raise Broken(f"{job.submit.job}/{stage.spec.name}: accepted a mix of old and new map output")

    def _check_charges(self, job: JobRecord) -> None:
        for table in job.stages.values():
            for partition, places in table.faults.items():
                faults = len(places)
                task = TaskId(job.submit.job, table.spec.name, partition)
                if faults > len(self._charges.get(task, ())):
                    raise Broken(
                        f"{task}: {faults} faults are charged, but {len(self._charges.get(task, ()))} occurred"
                    )

    def _check_step(self, state: MasterState, job: JobRecord) -> None:
        """Check a transition of a job's commit phase."""
        id, published = job.submit.job, self._world.outputs.published
        if job.phase is JobPhase.COMMITTING and self._world.job(id).is_balanced:
            for what in check_blocks(state, job, self._starts):
                self._world.mark(what)

        if job.phase in _COMMITTED:
            if id not in published:
                raise Broken(f"{id} is {job.phase}, but nothing is published")
            submitted = self._world.job(id)
            won = ((submitted.output_partition(task), token) for task, token in self._winners.items() if task.job == id)
            parts = tuple(sorted(won))
            if submitted.graph:
                self._world.mark(f"graph committed: {submitted.graph}")
            if published[id] != parts:
                raise Broken(f"{id}: published {published[id]}, but the winners are {parts}")
            if job.tally.counters.get("parts") != len(parts):
                raise Broken(f"{id}: {len(parts)} winners, but the counters are {job.tally.counters}")
            if job.exclusions.denied:
                self._world.mark("job committed without a worker that lacks a path")
            if job.exclusions.unreachable:
                self._world.mark("job committed without an unreachable worker")

        if job.phase in _NOT_COMMITTED:
            if id in published:
                raise Broken(f"{id} is {job.phase}, but its output is published")
            if not job.cleaned_up:
                self._world.outputs.check_failed(id)
            if job.phase is JobPhase.FAILED:
                self._check_failure(state, job)
            if job.phase is JobPhase.KILLED and (job.error is None or job.error.kind != "killed"):
                raise Broken(f"{id} is killed, but its error is {job.error}")

        if job.ended and job.state != self._ends.setdefault(id, job.state):
            raise Broken(f"{id} ended as {self._ends[id]}, but is now {job.state}")

    def _check_failure(self, state: MasterState, job: JobRecord) -> None:
        """Check that a job fails only because of injected faults."""
        assert job.error is not None
        kind, id = job.error.kind, job.submit.job
        fitting = {one.address for one in state.sessions.live.values() if attempt_size_on(job.submit.resources, one)}
        is_stranded = id in self._world.hosts.hindered and fitting <= self._world.hosts.hindered[id]
        allowed = {
            "commit_refused": True,
            "not_deterministic": self._world.job(id).fickle,
            "corrupt": id in self._damaged,
            "lost_worker": len(self._sessions) - len(state.sessions.live) >= job.submit.rules.losses_max,
            "no_access": is_stranded,
            "input_changed": is_stranded or id in self._hopeless,
        }
        self._world.mark(f"job failed: {kind}")
        worst = max((len(tokens) for task, tokens in self._charges.items() if task.job == id), default=0)
        failures_max = min(2, job.submit.failures_max) if kind == EndCause.MEMORY else job.submit.failures_max
        charged = kind in set(COUNTS_AS_FAILURE) and (id in self._hopeless or worst >= failures_max)
        if not allowed.get(kind, charged):
            raise Broken(f"{id} failed with {job.error}, but no such fault was injected")

    def _mark(self, state: MasterState) -> None:
        """Record rare events, for coverage assertions."""
        for item in self._late:
            if self._winners.get(item.attempt.task) == item.token:
                self._world.mark("late seal by a lost attempt")
        for id, job in state.active.items():
            if any(EndCause.UNSTARTED in stage.ends for stage in job.stages.values()):
                self._world.mark("unstarted attempt revoked")
            for name, table in job.stages.items():
                for partition in range(0 if table.spec.final else len(table.state)):
                    task, token = TaskId(id, name, partition), table.done_token[partition]
                    if token and self._outputs.setdefault(task, token) != token:
                        self._outputs[task] = token
                        if len(job.readers(name)) > 1:
                            self._world.mark("lost output of a shared parent recomputed")
                        self._world.mark(
                            "lost output of a later step recomputed"
                            if table.spec.edges
                            else "lost map output recomputed"
                        )

    # --- workers -----------------------------------------------------------------------------------------------------

    def started(self, worker: str, start: Start) -> None:
        """Check that a started attempt exists in the log."""
        if start.token not in self._issued or self._issued[start.token][0] != start.attempt:
            raise Broken(f"{worker} was instructed to run {start.attempt} under token {start.token}: never assigned")

    def began(self, start: Start) -> None:
        """Check that no attempt id runs under two tokens, although the ids of unstarted attempts are reused."""
        self._starts[start.token] = start
        # A copy stands for what its original has read.
        if start.earlier is not None:
            self._starts[start.token] = self._starts[start.earlier.token]
        token = self._began.setdefault(start.attempt, start.token)
        if token != start.token:
            raise Broken(f"{start.attempt} ran under both tokens {token} and {start.token}")

    def told(self, report: Ended, verdict: Verdict) -> None:
        """Check the verdict that a worker receives for a result."""
        if not isinstance(report, OutputResult) or report.token in self._rewritten:
            return
        winner = self._winners.get(report.attempt.task)
        if verdict in (Verdict.LOST, Verdict.GONE):
            self._refused.add(report.token)
        if verdict is Verdict.LOST:
            self._world.mark("stale input refused" if winner is None else "second result refused")
        if verdict is Verdict.WON and winner != report.token:
            raise Broken(f"{report.attempt} (token {report.token}) got a winning verdict, but {winner} won")
        cleaned_up = self.newest.get(report.attempt.job) in (
            JobPhase.COMMITTED_CLEAN,
            JobPhase.FAILED_CLEAN,
            JobPhase.KILLED_CLEAN,
        )
        if verdict is not Verdict.WON and winner == report.token and not cleaned_up:
            raise Broken(f"{report.attempt} (token {report.token}) won, but got the verdict {verdict}")

    def injected(self, attempt: AttemptId, token: int, cause: EndCause) -> None:
        """Record an injected failure that counts against the task."""
        self._charges.setdefault(attempt.task, set()).add(token)
        if cause in (EndCause.FATAL, EndCause.INPUT_CHANGED):
            self._hopeless.add(attempt.job)

    def mixed(self, token: int) -> None:
        self._mixed.add(token)

    def damaged(self, attempt: AttemptId) -> None:
        self._damaged.add(attempt.job)

    def no_stage(self, attempt: AttemptId) -> None:
        """Check that an attempt finds its staging directory missing only after the job has ended."""
        state = self.newest[attempt.job]
        if state is JobPhase.RUNNING:
            raise Broken(f"{attempt}: no staging directory while the job is {state}")

    # --- clients -----------------------------------------------------------------------------------------------------

    def acknowledged(self, job: JobId) -> None:
        self._acknowledged.add(job)

    def shown(self, status: JobStatus) -> None:
        """Check a status that a client has read."""
        if status.state in (JobState.COMMITTED, JobState.FAILED, JobState.KILLED):
            ended = self._ends.get(status.id)
            if ended != status.state:
                raise Broken(f"a client saw {status.id} as {status.state}, but it ended as {ended}")
        elif status.id in self._ends and status.cleaned_up:
            raise Broken(f"{status.id} is shown as {status.state} and cleaned up")
        self._world.mark(f"job {status.state}")
