"""Deletion of map output, so that a job needs disk space only for its live data.

    a worker's disk runs low ──► FreeDisk ──► the owner becomes DELETED ──► Discard ──► the worker deletes the file

Output that no unfinished task reads is only a cache for recovery, and is kept while there is room, except between
stages that overlap. Its task stays finished. DELETED is never a live session, so lost_output.py recomputes the output
if a reader has to run again.

If an attempt fills the disk all the same, the first of these that exists is deleted, and the attempt is retried:

1. The cheap cached output of all jobs.
2. The job's cheap output that is *premature*: a loss has sent the job back to an earlier stage, so that the output is
   needed again, but only later. A job that had run on this worker alone would not have it yet.
3. The job's own expensive output: first what is cached, and then what is premature.

Deleting and recomputing cannot cycle. Deleting cached output reopens no task, and recomputed output is not premature
until the next loss. Below level 2, all cached output is deleted, the expensive last, and nothing is premature.
"""

from collections.abc import Iterable, Iterator
from itertools import dropwhile, islice
from math import inf

import msgspec

from jobrunner.master.apply import lost_output
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import Discard
from jobrunner.support.ids import AttemptId, SessionId, StageName, Token

# The limit for one command. The worker's next heartbeat asks for more if necessary.
_DELETIONS_MAX = 2_000

# Deleting less expensive output than this would hardly save the job, and `resume` would pay for it again.
_EXPENSIVE_BYTES_MIN = 1 << 20


class StoredOutput(msgspec.Struct, frozen=True):
    """The output of a finished task on a worker."""

    job: JobRecord
    stage: StageRecord
    partition: int

    @property
    def bytes(self) -> int:
        return self.stage.bytes[self.partition]

    @property
    def rank(self) -> tuple[bool, int]:
        """The order of deletion: oldest first, and the output of expensive functions last."""
        return self.stage.spec.is_expensive, self.stage.done_token[self.partition]


def spare_outputs(state: MasterState, session: SessionId) -> Iterator[StoredOutput]:
    """Yield the outputs that a worker deletes when its disk runs low."""
    for job in state.started.values():
        stages = (stage for stage in job.stages.values() if state.level < 2 or not stage.spec.is_expensive)
        yield from _cached_outputs(job, stages, session)


def _cached_outputs(job: JobRecord, stages: Iterable[StageRecord], session: SessionId) -> Iterator[StoredOutput]:
    """Yield the outputs of these stages on a worker that no unfinished task reads. An empty output has no file."""
    if job.phase != JobPhase.RUNNING:
        return
    for stage in stages:
        if session not in stage.outputs:
            continue
        stored = stage.outputs_at(session)
        unread = set(stored).difference(job.needed_outputs(stage.spec.name, stored))
        yield from (StoredOutput(job, stage, partition) for partition in unread if stage.bytes[partition])


def free_disk(state: MasterState, session: SessionId, wanted_bytes: float) -> bool:
    """Delete a worker's spare output until `wanted_bytes` are freed. Return whether it had any."""
    outputs = _in_order(spare_outputs(state, session))
    if outputs:
        _free(state, session, outputs, wanted_bytes)
    return bool(outputs)


def make_room(state: MasterState, failed: AssignedAttempt, *, free_bytes: int) -> bool:
    """Delete output after an attempt has filled the `free_bytes` of its disk. Return whether a retry has more room."""
    job, stage = state.records_of(failed.attempt)
    session = failed.session
    # Attempts that ran side by side fail together, and must not delete more for the same shortage.
    if free_disk(state, session, inf) or failed.token <= job.freed_after.get(session, 0):
        return True
    if state.level < 2 or job.phase != JobPhase.RUNNING:
        return False

    premature: list[StoredOutput] = []
    waiting: list[AssignedAttempt] = []  # What they have fetched so far takes space too.
    for later in _stages_after(job, stage):
        for partition in job.needed_outputs(later.spec.name, later.outputs_at(session)):
            if later.bytes[partition] and later.done_token[partition] <= job.lost_after:
                premature.append(StoredOutput(job, later, partition))
        for running in later.attempts():
            began_before_loss = running.session == session and running.token <= job.lost_after
            if began_before_loss and job.input_lost(later, running.attempt.partition):
                waiting.append(running)

    cheap = [output for output in premature if not output.stage.spec.is_expensive]
    expensive = _in_order(_cached_outputs(job, job.stages.values(), session)) + premature
    if cheap or waiting:
        for running in waiting:
            state.drop_attempt(running, EndCause.LOST_INPUT, "its disk space is needed to recompute its input")
        _free(state, session, cheap, inf)
    elif sum(output.bytes for output in expensive) >= _EXPENSIVE_BYTES_MIN:
        # Each time, the retry gets twice the room.
        _free(state, session, expensive, max(free_bytes, _EXPENSIVE_BYTES_MIN))
    else:
        return False
    lost_output.rerun_deleted(state, job)
    return True


def _stages_after(job: JobRecord, stage: StageRecord) -> list[StageRecord]:
    """Return the stages that would begin only after this one, on a single worker."""
    beside = job.graph.one_to_one_group(stage.spec.name)
    names = dropwhile(lambda name: name != stage.spec.name, job.stages)
    return [job.stages[name] for name in names if name not in beside]


def _in_order(outputs: Iterable[StoredOutput]) -> list[StoredOutput]:
    return sorted(outputs, key=lambda output: output.rank)


def _free(state: MasterState, session: SessionId, outputs: Iterable[StoredOutput], wanted_bytes: float) -> None:
    freed_bytes = 0
    for output in islice(outputs, _DELETIONS_MAX):
        if freed_bytes >= wanted_bytes:
            break
        delete_output(state, output.job, output.stage, output.partition)
        freed_bytes += output.bytes

    for job in state.started.values():
        if state.level >= 2 and session in job.workers_used:
            job.freed_after[session] = Token(state.locks.last_token)


def delete_input(state: MasterState, job: JobRecord, reader: StageRecord, partition: int) -> None:
    """Delete what a finished task has read over an exclusive pipelined edge, unless an expensive function made it."""
    inlet = reader.index.inlet
    if inlet is None or not inlet.is_exclusive:
        return
    producer = job.stages[inlet.producer]
    if producer.state_of(partition) != TaskState.DONE:
        # The reader had fetched its input before that was lost. A rerun with other rows would fail the job.
        for running in producer.attempts_of(partition):
            state.drop_attempt(running, EndCause.SUPERSEDED, "its only reader has finished")
        job.finish_task(producer, partition, keeps_output=True)

    if (
        producer.owner[partition] in state.sessions.live
        and producer.bytes[partition]
        and not producer.spec.is_expensive
    ):
        delete_output(state, job, producer, partition)


def delete_output(state: MasterState, job: JobRecord, stage: StageRecord, partition: int) -> None:
    """Record that a finished task's output is deleted, and have its worker delete the file."""
    attempt = AttemptId(job.submit.job, stage.spec.name, partition, stage.done_attempt[partition])
    owner = SessionId(stage.owner[partition])
    state.assigned.discard(owner, Discard(attempt, Token(stage.done_token[partition])))
    stage.delete_output(partition)
    # If the task is reopened, a late duplicate of the attempt's report must not finish it.
    stage.revoke(partition, attempt.attempt, state.locks.next_token())
    job.add_attempt_event(attempt, state.at_ms, "output deleted")
    job.version += 1


def describe_shortage(state: MasterState, job: JobRecord, session: SessionId, *, free_bytes: int) -> str:
    """Estimate the disk space that a job needs, after an attempt has filled the `free_bytes` of a worker's disk."""
    room_bytes = free_bytes
    live_bytes = 0
    # Stages that wait for a complete input. After a loss these are all later rounds, which never exist at once.
    waiting = set[StageName]()
    for name, stage in job.stages.items():
        room_bytes += sum(stage.bytes[partition] for partition in stage.outputs_at(session))
        inlet = stage.index.inlet
        if not stage.complete and (job.incomplete_parents(stage) or (inlet and inlet.producer in waiting)):
            waiting.add(name)
        if not (stage.recorded and job.output_needed(name)):
            continue

        is_deleted_early = not stage.spec.is_expensive and any(edge.is_exclusive for edge in stage.index.outlets)
        if state.level >= 2 and (name in waiting or is_deleted_early):
            owners = stage.outputs.keys() & state.sessions.live.keys()
            live_bytes += sum(stage.bytes[partition] for owner in owners for partition in stage.outputs_at(owner))
        else:
            # Assume that the remaining tasks write as much as the finished ones.
            live_bytes += sum(stage.bytes) * stage.spec.tasks // stage.recorded

    room = f"{room_bytes / 1e6:,.0f} MB"
    needed = f"about {live_bytes / 1e6:,.0f} MB on all workers together" if live_bytes > room_bytes else "more"
    remedy = "add workers or disk space"
    for other in state.started.values():
        kept_bytes = sum(output.bytes for output in _cached_outputs(other, other.stages.values(), session))
        if other is not job and kept_bytes >= _EXPENSIVE_BYTES_MIN:
            remedy += f", or wait for job {other.submit.job}, whose expensive output takes {kept_bytes / 1e6:,.0f} MB"
    return f"this worker has room for {room} of the job's data, but it needs {needed}: {remedy}"
