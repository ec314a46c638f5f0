"""Invariants of a MasterState. Tests and the simulator check them after every entry."""

from collections import Counter
from collections.abc import Iterator, Mapping

from jobrunner.master.locks.table import SealedOutput
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, DIGEST_MASK, AssignedAttempt, StageRecord, TaskState
from jobrunner.protocol.client import EdgeKind, OutputTotals, SubmitJob, WorkRetention
from jobrunner.protocol.locks import OUTPUT_PREFIX
from jobrunner.protocol.status import ExternalLockState
from jobrunner.protocol.values import COUNTS_AS_FAILURE, RESERVED_OUTPUTS, TaskKind
from jobrunner.support.ids import SessionId, StageName
from tests.support.masters.lock_invariants import broken_locks

_PUBLISH = StageName(TaskKind.PUBLISH.value)


def check_state(state: MasterState) -> None:
    """Raise AssertionError listing all violated invariants, if any."""
    broken = list(_broken(state))
    assert not broken, "; ".join(broken)


def _broken(state: MasterState) -> Iterator[str]:
    yield from _sessions(state)
    yield from broken_locks(state.service)
    yield from _output_locks(state)

    for id, notices in state.outbox.pending.items():
        if id not in state.jobs or not notices:
            yield f"{id}: notifications for an evicted job, or an empty list"
        if any(one.event not in state.outbox.wanted.get(one.sink, ()) for one in notices):
            yield f"{id}: notifications that no sink subscribes to"

    for id, lock in state.external_locks.locks.items():
        owner = state.active.get(id)
        if lock.is_over != (owner is None) or (owner and owner.lacks_lock != (lock.state != ExternalLockState.HELD)):
            yield f"{id}: its external lock is {lock}"
        if owner and lock.state == ExternalLockState.WAITING and owner.commit_stages[_PUBLISH].running:
            yield f"{id}: is published without its lock"

    for id, job in state.jobs.items():
        if (id in state.active) == job.cleaned_up:
            yield f"{id}: active and cleaned up disagree"
        listed = (id in state.queued, id in state.started)
        if listed != (job.phase == JobPhase.QUEUED, job.phase != JobPhase.QUEUED and not job.cleaned_up):
            yield f"{id}: {job.phase} but listed as queued, begun: {listed}"
        holder = state.locks.paths.get(job.submit.output)
        if (holder == id) == job.cleaned_up:
            yield f"{id}: {job.phase} but its output path is held by {holder}"
        if job.ended != (job.finished_ms is not None):
            yield f"{id}: {job.phase} but finished_ms is {job.finished_ms}"
        for stage in job.all_stages():
            yield from (f"{id}/{stage.spec.name}: {text}" for text in _stage(job, stage))
        yield from _job(state, job)


def _sessions(state: MasterState) -> Iterator[str]:
    if set(state.assigned.by_session) != set(state.sessions.live):
        yield "the attempt index does not match the live sessions"

    listed = {token: running for attempts in state.assigned.by_session.values() for token, running in attempts.items()}
    in_tables = {
        running.token: running
        for job in state.jobs.values()
        for stage in job.all_stages()
        for running in stage.attempts()
    }
    if listed != in_tables:
        yield f"running attempts disagree: by session {sorted(listed)}, by task {sorted(in_tables)}"
    yield from _slots(state)
    if any(token > state.locks.last_token for token in listed):
        yield "an attempt's token exceeds the token counter"

    for directory in state.sessions.draining:
        if directory not in state.sessions.by_directory and directory not in state.sessions.lost:
            yield f"directory {directory} is draining but unknown"
    for directory, id in state.sessions.by_directory.items():
        session = state.sessions.live.get(id)
        if session is None or session.directory != directory:
            yield f"directory {directory} points to session {id}"


def _slots(state: MasterState) -> Iterator[str]:
    """Check that each attempt holds its slots or is waiting for them."""
    submits: list[SubmitJob] = []  # The job of each slot in use.
    for id, attempts in state.assigned.by_session.items():
        waiting: Mapping[int, SubmitJob] = state.assigned.queued.get(id, {})
        free = state.sessions.live[id].slots
        for one in attempts.values():
            if one.kind not in COMMIT_KINDS and one.token not in waiting:
                free -= one.size.slots
                submits += [state.jobs[one.attempt.job].submit] * one.size.slots
        if free < 0 or (waiting and attempts[next(iter(waiting))].size.slots <= free):
            yield f"session {id} has {free} free slots while {list(waiting)} are waiting"

    counts = state.assigned.slots
    for what, listed, found in (
        ("queues", counts.queues, Counter(submit.queue for submit in submits)),
        ("users", counts.users, Counter((submit.queue, submit.user) for submit in submits)),
        ("jobs", counts.jobs, Counter(submit.job for submit in submits)),
    ):
        if listed != found:
            yield f"slots of {what} are {found}, but counted as {listed}"

    in_setup_queue = {id for queue in state.setup_queues.values() for id in queue}
    if in_setup_queue != set(state.queued):
        yield f"the jobs awaiting setup are {list(state.queued)}, but the setup queues hold {sorted(in_setup_queue)}"


def _output_locks(state: MasterState) -> Iterator[str]:
    reserved = {name: lock.job for name, lock in state.service.names.locks.items() if lock.job is not None}
    paths = {OUTPUT_PREFIX + url: job for url, job in state.locks.paths.items()}
    if reserved != paths:
        yield f"output locks of jobs are {reserved}, output paths {paths}"
    tokens = [place.token for lock in state.service.names.locks.values() for place in lock.holders.values()]
    if any(token > state.locks.last_token for token in tokens):
        yield "a lock's token exceeds the token counter"


def _stage(job: JobRecord, stage: StageRecord) -> Iterator[str]:
    states = [TaskState(value) for value in stage.state]
    if stage.done != states.count(TaskState.DONE):
        yield f"done counter {stage.done}, actual {states.count(TaskState.DONE)}"
    running = {partition for partition, value in enumerate(states) if value == TaskState.RUNNING}
    if running != set(stage.running):
        yield f"running {sorted(running)}, attempts {sorted(stage.running)}"
    if stage.started != sum(stage.ends.values()) + len(stage.attempts()):
        yield f"{stage.started} started, {sum(stage.ends.values())} ended, {len(stage.attempts())} running"
    for partition, second in stage.speculative.items():
        first = stage.running.get(partition)
        if first is None or first.session == second.session or first.token >= second.token:
            yield f"task {partition} has speculative attempt {second} with original {first}"

    missing = {p for p, value in enumerate(states) if value == TaskState.OPEN} - set(stage.reopened)
    if missing:
        yield f"open tasks that cannot be scheduled: {sorted(missing)}"

    recorded = [p for p in range(len(states)) if stage.done_token[p]]
    if stage.recorded != (len(recorded) if not stage.spec.final else 0):
        yield f"{stage.recorded} recorded outputs, actual {len(recorded)}"
    if stage.digest_sum != sum(stage.digest) & DIGEST_MASK:
        yield "the sum of digests is wrong"
    owners = Counter(
        owner for owner, value in zip(stage.owner, states, strict=True) if owner and value == TaskState.DONE
    )
    if stage.outputs != owners:
        yield f"outputs by worker are {dict(owners)}, but counted as {stage.outputs}"
    if {owner: len(stage.outputs_at(SessionId(owner))) for owner in owners} != owners:
        yield f"outputs by worker are {dict(owners)}, but indexed as {stage.index.stored}"

    charged = sum(stage.ends.get(cause, 0) for cause in COUNTS_AS_FAILURE)
    if stage.fault_count > charged:
        yield f"{stage.fault_count} faults charged, actual {charged}"


def _pipelined_edges(job: JobRecord) -> Iterator[str]:
    for stage in job.stages.values():
        if (inlet := stage.index.inlet) is not None:
            produced = (p for p, value in enumerate(job.stages[inlet.producer].state) if value == TaskState.DONE)
            ready = {p for p in produced if stage.state_of(p) == TaskState.OPEN}
            if ready != inlet.ready:
                yield f"the ready tasks of {stage.spec.name} are {sorted(ready)}, but indexed as {sorted(inlet.ready)}"


def _job(state: MasterState, job: JobRecord) -> Iterator[str]:
    yield from _pipelined_edges(job)
    id = job.submit.job
    files = [file for stage in job.final_stages() for one in state.locks.winners.get((id, stage.spec.name), {}).values()
             for file in one.files if file.records and file.output not in RESERVED_OUTPUTS]  # fmt: skip
    written = OutputTotals(
        sum(file.count or 1 for file in files), sum(file.records for file in files), sum(file.bytes for file in files)
    )
    if job.written != written:
        yield f"{id}: the sealed partitions hold {written}, but are counted as {job.written}"

    for stage in job.final_stages():
        winners: Mapping[int, SealedOutput] = state.locks.winners.get((id, stage.spec.name), {})
        done = {partition for partition, value in enumerate(stage.state) if value == TaskState.DONE}
        if set(winners) != done:
            yield f"{id}/{stage.spec.name}: sealed {sorted(winners)}, done {sorted(done)}"
        for partition, claim in winners.items():
            if not stage.was_assigned(partition, claim.attempt, claim.token):
                yield f"{id}/{stage.spec.name}/{partition}: the winner was never assigned"

    if job.phase in (JobPhase.COMMITTING, JobPhase.RETRACTING, JobPhase.COMMITTED) and not job.all_sealed():
        yield f"{id}: {job.phase} without all partitions"
    if job.ended and any(stage.running for stage in job.stages.values()):
        yield f"{id}: {job.phase} with running attempts"

    enlarged = {name for name, stage in job.stages.items() if stage.has_increased_memory}
    if job.enlarged_stages.keys() != enlarged:
        yield f"{id}: the stages {sorted(enlarged)} request more memory, but {list(job.enlarged_stages)} are listed"

    for stage in job.stages.values():
        for running in stage.attempts():
            yield from _order(job, stage, running)
    yield from _waits(state, job)
    yield from _exclusions(state, job)


def _exclusions(state: MasterState, job: JobRecord) -> Iterator[str]:
    id, exclusions = job.submit.job, job.exclusions
    sources = {source.id for reader in exclusions.cut_off.values() for source in reader.sources}
    if not sources.issuperset(exclusions.unreachable):
        yield f"{id}: workers {exclusions.unreachable} are unreachable, but no reader reported them"
    if not job.cleaned_up and (
        lost := {*exclusions.denied, *exclusions.cut_off, *sources} - state.sessions.live.keys()
    ):
        yield f"{id}: lost workers {sorted(lost)} are excluded"
    for name, losses in job.losses.items():
        stage = job.stage(name)
        if stage is None or any(stage.state_of(partition) == TaskState.DONE for partition in losses):
            yield f"{id}/{name}: losses are counted against finished tasks"


def _order(job: JobRecord, stage: StageRecord, running: AssignedAttempt) -> Iterator[str]:
    """Check that an attempt's input exists."""
    inputs = job.inputs_of(stage, running.attempt.partition)
    if job.phase == JobPhase.QUEUED or not all(one.source.recorded for one in inputs):
        yield f"{running.attempt} runs too early"


def _waits(state: MasterState, job: JobRecord) -> Iterator[str]:
    """Check that every unfinished job has a running attempt, a task to assign, or a commit to decide."""
    if job.cleaned_up or (job.phase == JobPhase.RUNNING and job.all_sealed()):
        return
    if not (job.lacks_lock or any(stage.running for stage in job.all_stages()) or job.open_stages()):
        yield f"{job.submit.job}: {job.phase} but no task is running or assignable"

    needs_workers = job.phase == JobPhase.RUNNING and job.submit.keeps is not WorkRetention.CHECKPOINT
    for stage in job.stages.values() if needs_workers else ():
        for partition in stage.moving:
            if stage.state_of(partition) == TaskState.DONE or stage.owner[partition] not in state.sessions.live:
                yield f"{job.submit.job}/{stage.spec.name}: output {partition} moves, but cannot be copied"

        for edge in () if stage.done + len(stage.moving) == stage.spec.tasks else stage.spec.edges:
            maps = job.stages[edge.source]
            gone = [
                partition
                for partition in range(len(maps.state))
                if maps.state_of(partition) == TaskState.DONE
                and maps.owner[partition] not in state.sessions.live
                and (edge.kind != EdgeKind.ONE_TO_ONE or stage.needs_input(partition))
            ]
            if gone:
                yield f"{job.submit.job}/{stage.spec.name}: needs outputs {gone} of {maps.spec.name}, which are gone"
