"""Snapshot encoding and decoding of the replicated state. A snapshot replaces the log up to an index.

    bytes   magic 8 "JRSTATE\\0", version u16, feature level u16 (little-endian), then msgpack of `_StateImage`

Equal states encode to identical bytes on every master. `apply_entry` depends on the order of some dicts, so order is
preserved. Per-task arrays (columns) are little-endian. Integers over 64 bits are stored as text (see big_integers.py).

Cleaned-up jobs are immutable, so their encoding is cached between snapshots.

A higher version or level, or an unknown field, raises LogTooNew. A new field must come last in its struct and have a
default. Any other change requires a new version, plus code to read the old one.
"""

import struct
from collections import deque
from typing import Any, cast

import msgspec

from jobrunner.master.external_locks.table import ExternalLockTable
from jobrunner.master.locks.limits import LockLimits
from jobrunner.master.locks.named_locks import LockRequest, NamedLock, NamedLocks, Ticket
from jobrunner.master.locks.service import LockService
from jobrunner.master.locks.sessions import ClientSession, WorkerSession
from jobrunner.master.locks.table import PackedWinners
from jobrunner.master.notifications.outbox import NotificationOutbox
from jobrunner.master.state.commands import LEVEL
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import LEVEL_2_FIELDS, Exclusions, JobEventLog, JobRecord, LinkRates, TaskLosses
from jobrunner.master.state.model import EndedTotals, EventLog, MasterState
from jobrunner.master.state.tasks import RUN_FIELDS, TASK_COLUMNS, AssignedAttempt, StageRecord
from jobrunner.protocol.balancing import PartitionSizes, Slice
from jobrunner.protocol.client import AttemptInfo, JobError, OutputTotals, StageSpec, SubmitJob
from jobrunner.protocol.locks import ForcedRelease, KeyChange, KeyValue
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.values import IsolationLevel, Place
from jobrunner.protocol.worker import EarlierAttempt
from jobrunner.support.encoding.big_integers import BigIntegerEncoder
from jobrunner.support.encoding.integers import from_little_endian, little_endian_view
from jobrunner.support.errors import CorruptData
from jobrunner.support.format_versions import newer_format, other_release
from jobrunner.support.ids import ClientId, Epoch, Hash, JobId, SessionId, StageName, Token

VERSION = 1
_MAGIC = b"JRSTATE\0"
_HEADER = struct.Struct("<8sHH")
_COLUMNS = (*TASK_COLUMNS, "runs")
# These fields of a stage are converted or rebuilt. Any other is stored as it is, so `_StageImage` must have it too.
_CONVERTED_STAGE_FIELDS = {*_COLUMNS, "spec", "state", "running", "speculative", "index"}
_STAGE_FIELDS = [name for name in StageRecord.__struct_fields__ if name not in _CONVERTED_STAGE_FIELDS]


class _Image(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The encoded form of a part of the state. For its fields, see the original class, such as `StageRecord`."""


class _StageImage(_Image, frozen=True):
    spec: StageSpec
    state: memoryview  # A view of the StageRecord or of the snapshot, so that a million tasks are not copied.
    columns: list[memoryview]
    running: list[AssignedAttempt]
    speculative: list[AssignedAttempt]
    earlier: dict[int, dict[int, Token]]
    reopened: list[int]
    faults: dict[int, list[Place]]
    corruptions: dict[int, int]
    ends: dict[str, int]
    started: int
    speculative_started: int
    done: int
    digest_sum: int
    recorded: int
    version: int
    sizes: PartitionSizes | None
    memory: dict[int, int]
    outputs: dict[SessionId, int]
    run_times: list[int]
    run_ms: int
    is_balanced: bool
    slices: list[Slice]
    moving: dict[int, EarlierAttempt | None]
    isolated: dict[int, IsolationLevel]
    largest_requests: dict[int, int]
    exhausted: dict[int, Token]
    running_max: int = 0


class _JobImage(_Image, frozen=True):
    submit: SubmitJob
    phase: JobPhase
    stages: list[_StageImage]
    commit_stages: list[_StageImage]
    tally: JobTally
    error: JobError | None
    finished_ms: int | None
    cleanup_error: str
    unsuccessful: list[AttemptInfo]
    workers_used: list[SessionId]
    version: int
    history: JobEventLog
    schemas: dict[str, str]
    has_mixed_schemas: bool
    is_counted: bool
    submitted_ms: int
    unsuccessful_count: int
    written: OutputTotals
    lacks_lock: bool
    exclusions: Exclusions
    losses: TaskLosses
    report: RunReport | None
    enlarged_stages: dict[StageName, None] | None = None  # A snapshot from before 0.1.0 lacks it.
    links: LinkRates = msgspec.field(default_factory=LinkRates)


class _Level2JobImage(_JobImage, frozen=True):
    in_turn: list[StageName] = []
    lost_after: Token = Token(0)
    freed_after: dict[SessionId, Token] = {}


class _LockImage(_Image, frozen=True):
    name: str
    holders: list[tuple[Ticket, LockRequest]]
    waiters: list[tuple[Ticket, LockRequest]]
    delays: dict[Token, LockRequest]
    job: JobId | None


class _LockServiceImage(_Image, frozen=True):
    limits: LockLimits
    clients: list[ClientSession]
    by_key: dict[str, ClientId]
    clients_version: int
    locks: list[_LockImage]
    of_client: list[tuple[ClientId, list[tuple[Ticket, str]]]]
    delayed: dict[Token, str]
    forced: list[ForcedRelease]
    items: list[KeyValue]
    revision: int
    kv_bytes: int
    keys_of_client: dict[ClientId, list[str]]
    history: list[KeyChange]
    history_bytes: int
    compacted: int


class _StateImage(_Image, frozen=True):
    level: int
    epoch: Epoch
    jobs: list[msgspec.Raw]
    active: list[JobId]
    sessions: list[WorkerSession]
    by_directory: dict[str, SessionId]
    lost: dict[str, WorkerSession]
    last_token: int
    winners: list[tuple[JobId, StageName, msgspec.Raw]]  # Each final stage's winners, from `PackedWinners.pack`.
    paths: dict[str, JobId]
    service: _LockServiceImage
    blobs: dict[Hash, bytes]
    partial: dict[Hash, bytes]
    attempts: list[tuple[SessionId, list[int]]]  # Each session's attempt tokens. The attempts themselves are in `jobs`.
    ended_counts: dict[str, int]
    draining: dict[str, str]
    event_log: EventLog
    outbox: NotificationOutbox
    totals: EndedTotals
    external_locks: ExternalLockTable


_encoder = BigIntegerEncoder()
_state_decoder = msgspec.msgpack.Decoder(_StateImage, strict=False)
_job_decoder = msgspec.msgpack.Decoder(_Level2JobImage, strict=False)


class SnapshotEncoder:
    """A master's snapshot encoder, which caches the encoding of immutable jobs."""

    def __init__(self) -> None:
        # Entries include the record itself, because a dropped job can be resubmitted under the same id.
        self._encoded_jobs: dict[JobId, tuple[JobRecord, bytes]] = {}
        self._views: list[memoryview] = []  # Of the stages' columns, which cannot grow while a view exists.

    def encode(self, state: MasterState, buffer: bytearray | None = None) -> bytearray:
        """Encode the state into `buffer`, or into a new buffer. The result shares no memory with the state.

        This blocks the event loop, so data is written directly to the buffer without intermediate copies. Reusing a
        buffer avoids page faults, which can double the time.
        """
        self._encoded_jobs = {id: entry for id, entry in self._encoded_jobs.items() if state.jobs.get(id) is entry[0]}
        if buffer is None:
            buffer = bytearray()
        buffer[: _HEADER.size] = _HEADER.pack(_MAGIC, VERSION, state.level)
        try:
            _encoder.encode_into(self._state_image(state), buffer, _HEADER.size)
        finally:
            # A profiler, or the traceback of a finalizer that ran meanwhile, may keep our frames and their views alive.
            while self._views:
                self._views.pop().release()
        return buffer

    def _state_image(self, state: MasterState) -> _StateImage:
        sessions = state.sessions
        locks = state.locks

        return _StateImage(
            level=state.level,
            epoch=state.epoch,
            jobs=[self._encoded_job(id, job) for id, job in state.jobs.items()],
            active=list(state.active),
            sessions=list(sessions.live.values()),
            by_directory=sessions.by_directory,
            lost=sessions.lost,
            last_token=locks.last_token,
            winners=[(job, stage, winners.pack()) for (job, stage), winners in locks.winners.items()],
            paths=locks.paths,
            service=_service_image(state.service),
            blobs=dict(state.blobs.complete),
            partial={hash: bytes(data) for hash, data in state.blobs.partial.items()},
            attempts=[(session, list(tokens)) for session, tokens in state.assigned.by_session.items()],
            ended_counts=state.ended_counts,
            draining=sessions.draining,
            event_log=state.event_log,
            outbox=state.outbox,
            totals=state.totals,
            external_locks=state.external_locks,
        )

    def _encoded_job(self, id: JobId, job: JobRecord) -> msgspec.Raw:
        if not job.cleaned_up:
            image = _job_image(job)
            for stage in (*image.stages, *image.commit_stages):
                self._views += [stage.state, *stage.columns]
            # The struct encodes to the same bytes as its Raw form.
            return cast(msgspec.Raw, image)
        if id not in self._encoded_jobs:
            self._encoded_jobs[id] = job, _encoder.encode(_job_image(job))
        return msgspec.Raw(self._encoded_jobs[id][1])


def encode_state(state: MasterState) -> bytes:
    return bytes(SnapshotEncoder().encode(state))


def decode_state(data: bytes | bytearray, source: str = "the snapshot") -> MasterState:
    """Restore a state, or raise LogTooNew or CorruptData. `source` identifies the snapshot in error messages."""
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        raise CorruptData(f"{source} is not a snapshot of the masters' state")
    _, version, level = _HEADER.unpack_from(data)
    if version > VERSION:
        raise newer_format(source, found=version, supported=VERSION)
    if level > LEVEL:
        raise newer_format(f"the log behind {source}", found=level, supported=LEVEL)
    try:
        return _restore(_state_decoder.decode(memoryview(data)[_HEADER.size :]))
    except msgspec.ValidationError as error:
        # Snapshot files and backups have checksums, which the caller has verified.
        raise other_release(source, error) from None
    except (msgspec.MsgspecError, KeyError, ValueError) as error:
        raise CorruptData(f"{source} cannot be read: {error}") from error


# --- encode ----------------------------------------------------------------------------------------------------------


def _job_image(job: JobRecord) -> _JobImage:
    fields = msgspec.structs.asdict(job)
    fields["stages"] = [_stage_image(stage) for stage in job.stages.values()]
    fields["commit_stages"] = [_stage_image(stage) for stage in job.commit_stages.values()]
    fields["workers_used"] = list(job.workers_used)
    # Raises if the image lacks a field of the record.
    if job.level_2_values:
        return _Level2JobImage(**fields)
    return _JobImage(**{name: value for name, value in fields.items() if name not in LEVEL_2_FIELDS})


def _stage_image(stage: StageRecord) -> _StageImage:
    columns = [little_endian_view(getattr(stage, name)) for name in _COLUMNS]
    other_fields: dict[str, Any] = {name: getattr(stage, name) for name in _STAGE_FIELDS}
    return _StageImage(
        spec=stage.spec,
        state=memoryview(stage.state),
        columns=columns,
        running=list(stage.running.values()),
        speculative=list(stage.speculative.values()),
        **other_fields,
    )


def _service_image(service: LockService) -> _LockServiceImage:
    clients = service.clients
    names = service.names
    keys = service.keys
    locks = [
        _LockImage(
            name=name,
            holders=list(lock.holders.items()),
            waiters=list(lock.waiters.items()),
            delays=lock.delays,
            job=lock.job,
        )
        for name, lock in names.locks.items()
    ]

    return _LockServiceImage(
        limits=service.limits,
        clients=list(clients.live.values()),
        by_key=clients.by_key,
        clients_version=clients.version,
        locks=locks,
        of_client=[(client, list(tickets.items())) for client, tickets in names.of_client.items()],
        delayed=names.delayed,
        forced=names.forced,
        items=list(keys.items.values()),
        revision=keys.revision,
        kv_bytes=keys.bytes,
        keys_of_client={client: list(names) for client, names in keys.of_client.items()},
        history=list(keys.history),
        history_bytes=keys.history_bytes,
        compacted=keys.compacted,
    )


# --- decode -----------------------------------------------------------------------------------------------------------


def _restore(image: _StateImage) -> MasterState:
    state = MasterState()
    state.level = image.level
    state.epoch = image.epoch

    for raw in image.jobs:
        job = _restore_job(_job_decoder.decode(raw))
        state.jobs[job.submit.job] = job
    state.active = {id: state.jobs[id] for id in image.active}
    for job in state.active.values():
        state.index_job(job)

    state.sessions.restore_live(image.sessions)
    state.sessions.by_directory = image.by_directory
    state.sessions.lost = image.lost
    state.sessions.draining = image.draining

    state.locks.last_token = image.last_token
    state.locks.winners = {(job, stage): PackedWinners.unpack(winners) for job, stage, winners in image.winners}
    state.locks.paths = image.paths
    _restore_service(state.service, image.service)

    state.blobs.complete = dict(image.blobs)
    state.blobs.partial = {hash: bytearray(data) for hash, data in image.partial.items()}
    index_attempts(state, image.attempts)

    state.ended_counts = image.ended_counts
    state.event_log = image.event_log
    state.outbox = image.outbox
    state.totals = image.totals
    state.external_locks = image.external_locks
    return state


def index_attempts(state: MasterState, attempts: list[tuple[SessionId, list[int]]]) -> None:
    """Rebuild an empty `state.assigned` from each live session's attempt tokens, given in assignment order."""
    stages = (stage for job in state.jobs.values() for stage in job.all_stages())
    running = {attempt.token: attempt for stage in stages for attempt in stage.attempts()}
    for session, tokens in attempts:
        worker = state.sessions.live[session]
        state.assigned.begin_session(session, worker.slots, worker.capacity)
        for token in tokens:
            attempt = running[Token(token)]
            state.assigned.add(attempt, state.jobs[attempt.attempt.job].submit)
    for id, job in state.jobs.items():
        if job.cleaned_up:
            state.assigned.job_cleaned_up(id, job.workers_used)


def _restore_job(saved: _JobImage) -> JobRecord:
    fields = msgspec.structs.asdict(saved)
    fields["stages"] = {stage.spec.name: _restore_stage(stage) for stage in saved.stages}
    fields["commit_stages"] = {stage.spec.name: _restore_stage(stage) for stage in saved.commit_stages}
    fields["workers_used"] = dict.fromkeys(saved.workers_used)
    if saved.enlarged_stages is None:
        stages = fields["stages"].items()
        fields["enlarged_stages"] = {name: None for name, stage in stages if stage.has_increased_memory}
    return JobRecord(**fields)


def _restore_stage(saved: _StageImage) -> StageRecord:
    copied: dict[str, Any] = {name: getattr(saved, name) for name in _STAGE_FIELDS}
    running = {assigned.attempt.partition: assigned for assigned in saved.running}
    speculative = {assigned.attempt.partition: assigned for assigned in saved.speculative}
    stage = StageRecord(saved.spec, state=bytearray(saved.state), running=running, speculative=speculative, **copied)
    for name, data in zip(_COLUMNS, saved.columns, strict=True):
        column = from_little_endian(getattr(stage, name).typecode, data)
        setattr(stage, name, column)
        fields = RUN_FIELDS if name == "runs" else 1  # The number of values per task.
        if len(column) != len(saved.state) * fields:
            raise ValueError(f"column {name} of {saved.spec.name} has {len(column)} rows, not {len(saved.state)}")
    stage.index_outputs()
    return stage


def _restore_service(service: LockService, saved: _LockServiceImage) -> None:
    service.limits = saved.limits
    service.clients.live = {client.id: client for client in saved.clients}
    service.clients.by_key = saved.by_key
    service.clients.version = saved.clients_version
    _restore_named_locks(service.names, saved)
    keys = service.keys
    keys.items = {item.key: item for item in saved.items}
    keys.revision = saved.revision
    keys.bytes = saved.kv_bytes
    keys.compacted = saved.compacted
    keys.of_client = {client: dict.fromkeys(names) for client, names in saved.keys_of_client.items()}
    keys.history = deque(saved.history)
    keys.history_bytes = saved.history_bytes


def _restore_named_locks(names: NamedLocks, saved: _LockServiceImage) -> None:
    for image in saved.locks:
        lock = names.locks[image.name] = NamedLock()
        lock.holders = dict(image.holders)
        lock.waiters = dict(image.waiters)
        lock.delays = image.delays
        lock.job = image.job
    names.of_client = {client: dict(tickets) for client, tickets in saved.of_client}
    names.delayed = saved.delayed
    names.forced = saved.forced
