"""Queries on the individual tasks of a job, which may have a million of them.

The leader serves them on its event loop, and blocking it for long would trigger an election. Every request therefore
scans a bounded number of tasks and returns a cursor for the next page.
"""

from array import array
from collections.abc import Iterable, Iterator

import msgspec

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import RUN_FIELDS, AssignedAttempt, StageRecord
from jobrunner.protocol.client import COLUMN_ROWS_MAX, AttemptInfo, AttemptList, GetAttempts, GetColumns
from jobrunner.protocol.status import Columns, TaskColumns
from jobrunner.protocol.values import EndCause
from jobrunner.support.encoding import big_integers
from jobrunner.support.encoding.integers import from_little_endian, little_endian
from jobrunner.support.errors import RequestRefused, UnknownTask
from jobrunner.support.ids import AttemptId, SessionId, StageName, Token
from jobrunner.support.system.clock import rfc3339

SCANNED_MAX = 2_000  # Tasks scanned per GetAttempts request.
_ATTEMPTS_MAX = 250
# (cursor after the group, attempts). A group is never split across pages.
_AttemptGroup = tuple[str, list[AttemptInfo]]


def task_columns(state: MasterState, request: GetColumns) -> TaskColumns:
    """Return statistics for up to COLUMN_ROWS_MAX tasks, by slicing arrays rather than iterating over tasks."""
    job = state.job(request.job)
    stage = job.stage(request.stage)
    if stage is None:
        stages = ", ".join(job.stages)
        raise UnknownTask(f"the job has no stage {request.stage}; its stages are {stages}", job=request.job)

    first = request.offset
    last = min(request.offset + COLUMN_ROWS_MAX, len(stage.state))

    # A flat array, with RUN_FIELDS statistics per task.
    runs = stage.runs[RUN_FIELDS * first : RUN_FIELDS * last]
    worker, began_ms, ran_ms, read_kib, written_kib = (runs[field::RUN_FIELDS] for field in range(RUN_FIELDS))
    columns = Columns(
        state=bytes(stage.state[first:last]),
        began_ms=little_endian(began_ms),
        ran_ms=little_endian(ran_ms),
        worker=little_endian(_to_uint16(worker)),
        read_kib=little_endian(read_kib),
        written_kib=little_endian(written_kib),
    )
    began_at = rfc3339(job.submitted_ms)
    return TaskColumns(stage=request.stage, offset=first, tasks=stage.spec.tasks, began_at=began_at, columns=columns)


def _to_uint16(column: "array[int]") -> "array[int]":
    halves = from_little_endian("H", little_endian(column))
    return halves[::2]  # The low 16 bits of each number.


def attempt_list(state: MasterState, request: GetAttempts, *, bytes_max: int) -> AttemptList:
    """Return a page of attempts: retained unsuccessful ones first, then running and winning ones.

    Raises UnknownJob, or RequestRefused if `request.after` is not a valid cursor.
    """
    job = state.job(request.job)
    dropped = job.unsuccessful_count - len(job.unsuccessful)
    page: list[AttemptInfo] = []
    size = 0
    cursor = request.after
    limit = min(request.limit or _ATTEMPTS_MAX, _ATTEMPTS_MAX)
    for scanned, (next_cursor, infos) in enumerate(_AttemptIterator(state, job, request)):
        if infos:
            size += len(big_integers.encode(infos))
        if scanned == SCANNED_MAX or len(page) >= limit or (page and size > bytes_max):
            return AttemptList(page, cursor, dropped)
        page += infos
        cursor = next_cursor
    return AttemptList(page, "", dropped)


class _AttemptIterator:
    """Iterates over the attempts that match a request, starting at its cursor.

    A cursor is either the token of an unsuccessful attempt, or STAGE/N for a stage's tasks from partition N.
    """

    def __init__(self, state: MasterState, job: JobRecord, request: GetAttempts) -> None:
        self._state = state
        self._job = job
        self._request = request
        self._lost_sessions = {session.id: session for session in state.sessions.lost.values()}

    def __iter__(self) -> Iterator[_AttemptGroup]:
        stage, _, number = self._request.after.rpartition("/")
        if not (number or "0").isdecimal() or (stage and self._job.stage(StageName(stage)) is None):
            raise RequestRefused(
                f"`after` must be the value of `next` from the previous page, not {self._request.after!r}"
            )
        if not stage and not self._request.running_only:
            yield from self._unsuccessful(int(number or 0))
        if self._request.failed_only:
            return
        if self._request.task is not None:
            yield from self._attempts_of_requested_task()
            return
        is_past_cursor = not stage
        for record in self._job.all_stages():
            if record.spec.name == stage:
                yield from self._attempts_of_stage(record, int(number or 0))
            elif is_past_cursor:
                yield from self._attempts_of_stage(record, 0)
            is_past_cursor |= record.spec.name == stage

    def _unsuccessful(self, after: int) -> Iterator[_AttemptGroup]:
        task = self._request.task
        matching = [info for info in self._job.unsuccessful if info.token > after and task in (None, info.attempt.task)]
        for info in sorted(matching, key=lambda info: info.token):
            yield str(info.token), [info]

    def _attempts_of_requested_task(self) -> Iterator[_AttemptGroup]:
        assert self._request.task is not None
        stage = self._job.stage(self._request.task.stage)
        if stage is not None and self._request.task.partition < len(stage.state):
            yield "", list(self._attempts_of_task(stage, self._request.task.partition))

    def _attempts_of_stage(self, stage: StageRecord, first: int) -> Iterator[_AttemptGroup]:
        partitions: Iterable[int] = range(first, len(stage.state))
        if self._request.running_only:
            partitions = sorted(partition for partition in stage.running if partition >= first)
        for partition in partitions:
            yield f"{stage.spec.name}/{partition + 1}", list(self._attempts_of_task(stage, partition))

    def _attempts_of_task(self, stage: StageRecord, partition: int) -> Iterator[AttemptInfo]:
        """Yield a task's running attempts and its winning attempt."""
        for running in stage.attempts_of(partition):
            is_queued = running.token in self._state.assigned.queued.get(running.session, ())
            began_ms = None if is_queued else running.at_ms
            yield _attempt_info(running, "running", self._state.sessions.live[running.session], began_ms=began_ms)
        winner = self._winning_attempt(stage, partition)
        if winner is not None and not self._request.running_only:
            session = self._state.sessions.live.get(winner.session) or self._lost_sessions.get(winner.session)
            worker, offset_ms, ran_ms, _, _ = stage.runs[RUN_FIELDS * partition : RUN_FIELDS * (partition + 1)]
            began_ms = self._job.submitted_ms + offset_ms
            ended_ms = began_ms + ran_ms
            info = _attempt_info(winner, EndCause.DONE, session, began_ms=began_ms, ended_ms=ended_ms)
            if session is None:
                info = msgspec.structs.replace(info, worker_id=worker)
            yield info

    def _winning_attempt(self, stage: StageRecord, partition: int) -> AssignedAttempt | None:
        job = self._job.submit.job
        name = stage.spec.name
        kind = stage.spec.kind
        if stage.spec.final:
            winner = self._state.locks.winner(job, name, partition)
            if winner is None:
                return None
            return AssignedAttempt(AttemptId(job, name, partition, winner.attempt), winner.token, winner.session, kind)
        if not stage.done_token[partition]:
            return None
        attempt = AttemptId(job, name, partition, stage.done_attempt[partition])
        return AssignedAttempt(attempt, Token(stage.done_token[partition]), SessionId(stage.owner[partition]), kind)


def _attempt_info(
    assigned: AssignedAttempt,
    state: str,
    session: WorkerSession | None,
    *,
    began_ms: int | None,
    ended_ms: int | None = None,
) -> AttemptInfo:
    address = ""
    number = None
    if session is not None:
        address = session.address
        number = session.name
    return AttemptInfo(
        attempt=assigned.attempt,
        token=assigned.token,
        kind=assigned.kind,
        state=state,
        worker=address,
        message="",
        traceback="",
        tail="",
        began_ms=began_ms,
        ended_ms=ended_ms,
        worker_id=number,
    )
