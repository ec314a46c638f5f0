"""Deletion of map output that no unfinished task reads, so that a job needs disk space only for its live data.

    a worker's disk runs low ──► FreeDisk ──► the owner becomes DELETED ──► Discard ──► the worker deletes the file

Such output is only a cache for recovery, and is kept while there is room, except between stages that overlap. Its task
stays finished. DELETED is never a live session, so lost_output.py recomputes the output if a reader has to run again.

Deleting and recomputing cannot cycle: output that a task needs is never deleted, and deleting reopens no task.
"""

from collections.abc import Iterator

import msgspec

from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import Discard
from jobrunner.support.ids import AttemptId, SessionId, Token

# The limit for one command. The worker's next heartbeat asks for more if necessary.
_DELETIONS_MAX = 2_000


class CachedOutput(msgspec.Struct, frozen=True):
    """The output of a finished task, which no unfinished task reads."""

    job: JobRecord
    stage: StageRecord
    partition: int

    @property
    def rank(self) -> tuple[bool, int]:
        """The order of deletion: oldest first, and the output of expensive functions last."""
        return self.stage.spec.is_expensive, self.stage.done_token[self.partition]


def cached_outputs(state: MasterState, session: SessionId) -> Iterator[CachedOutput]:
    """Yield the outputs that a worker could delete. An empty output has no file."""
    for job in state.started.values():
        if job.phase != JobPhase.RUNNING:
            continue
        for stage in job.stages.values():
            if session not in stage.outputs:
                continue
            stored = stage.outputs_at(session)
            unread = set(stored).difference(job.needed_outputs(stage.spec.name, stored))
            yield from (CachedOutput(job, stage, partition) for partition in unread if stage.bytes[partition])


def free_disk(state: MasterState, session: SessionId, wanted_bytes: float) -> bool:
    """Delete a worker's cached output until `wanted_bytes` are freed. Return whether it had any."""
    freed_bytes = 0
    for output in sorted(cached_outputs(state, session), key=lambda output: output.rank)[:_DELETIONS_MAX]:
        if freed_bytes >= wanted_bytes:
            break
        delete_output(state, output.job, output.stage, output.partition)
        freed_bytes += output.stage.bytes[output.partition]
    return freed_bytes > 0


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


def describe_shortage(job: JobRecord, session: SessionId, *, free_bytes: int) -> str:
    """Estimate the disk space that a job needs, after an attempt has filled the `free_bytes` of a worker's disk."""
    room_bytes = free_bytes
    live_bytes = 0
    for stage in job.stages.values():
        room_bytes += sum(stage.bytes[partition] for partition in stage.outputs_at(session))
        if stage.recorded and job.output_needed(stage.spec.name):
            # Assume that the remaining tasks write as much as the finished ones.
            live_bytes += sum(stage.bytes) * stage.spec.tasks // stage.recorded

    room = f"{room_bytes / 1e6:,.0f} MB"
    needed = f"about {live_bytes / 1e6:,.0f} MB on all workers together" if live_bytes > room_bytes else "more"
    return f"this worker has room for {room} of the job's data, but it needs {needed}: add workers or disk space"
