"""Task states, and the task table of a stage.

    OPEN --ASSIGNED--> RUNNING --FINISHED--> DONE
      ^-----ENDED---------'                   |
      '-------------OUTPUT_LOST---------------'

A slow task may get a speculative attempt on another worker, and the first result wins. If one of the two fails, the
task stays RUNNING.

A stage can have a million tasks, so they are stored in columns, with one row per task that has ever been assigned. Only
currently assigned attempts are objects.
"""

from __future__ import annotations

import re
import struct
from array import array
from collections.abc import Container, Iterator, Sequence
from enum import IntEnum
from heapq import heappop, heappush, nsmallest
from itertools import islice

import msgspec

from jobrunner.protocol.balancing import PartitionSizes, Slice
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.stage_graph import check_graph
from jobrunner.protocol.values import AttemptSize, EndCause, IsolationLevel, Place, TaskKind
from jobrunner.protocol.worker import EarlierAttempt
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, SessionId, Token

_STAGE_NAME = re.compile(r"[A-Za-z0-9_.-]{1,32}")
DIGEST_MASK = (1 << 64) - 1

# The owner of output that was deleted to free disk space. No worker has this session, so the output counts as lost.
DELETED = SessionId((1 << 63) - 1)

# They need no slot.
COMMIT_KINDS = frozenset({TaskKind.SETUP, TaskKind.PUBLISH, TaskKind.RETRACT, TaskKind.CLEANUP})


class TaskState(IntEnum):
    OPEN = 0  # Waiting for a worker.
    RUNNING = 1  # One or two attempts are assigned.
    DONE = 2  # The map output was produced, or the partition has a winner, or the commit task is done.


_STATES = tuple(TaskState)


class TaskEvent(IntEnum):
    ASSIGNED = 0
    FINISHED = 1  # A result was accepted, possibly from an earlier attempt that was presumed lost.
    ENDED = 2  # The last running attempt ended without a result.
    OUTPUT_LOST = 3  # The map output is gone and still needed.


# Any pair not in this table indicates a bug.
TRANSITIONS: dict[tuple[TaskState, TaskEvent], TaskState] = {
    (TaskState.OPEN, TaskEvent.ASSIGNED): TaskState.RUNNING,
    (TaskState.OPEN, TaskEvent.FINISHED): TaskState.DONE,
    (TaskState.RUNNING, TaskEvent.FINISHED): TaskState.DONE,
    (TaskState.RUNNING, TaskEvent.ENDED): TaskState.OPEN,
    (TaskState.DONE, TaskEvent.ENDED): TaskState.DONE,  # A slower attempt of the same task.
    (TaskState.DONE, TaskEvent.OUTPUT_LOST): TaskState.OPEN,
}


class AssignedAttempt(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """An attempt that is queued or running on a worker. In a large cluster, these dominate the snapshot size."""

    attempt: AttemptId
    token: Token
    session: SessionId
    kind: TaskKind
    size: AttemptSize = AttemptSize()
    at_ms: int = 0  # When it was assigned.
    is_borrowing: bool = False  # It uses the slots of waiting attempts, so it may run although it counts as queued.


def estimate_start_ms(running: AssignedAttempt | None, *, ended_ms: int, ran_ms: int) -> int:
    """Estimate the start time, on the masters' clock, of an attempt that has just ended."""
    began_ms = ended_ms - ran_ms
    if running is None or began_ms > running.at_ms:
        return began_ms
    return running.at_ms


# Buckets in the run time histogram. The last one is unbounded.
RUN_TIME_BUCKETS = 24

RUN_FIELDS = 5  # Fields per task in StageRecord.runs.
_WORKER = struct.Struct("=I")
_STATISTICS = struct.Struct("=4I")
_RUN_BYTES = _WORKER.size + _STATISTICS.size
_EMPTY_STATISTICS = array("I", [0]) * RUN_FIELDS
_U32_MAX = (1 << 32) - 1


class PipelinedEdge:
    """An edge over which two stages overlap: a task of the reader starts once the one task that it reads has finished.

        producer  0 1 2 3 4 5 . . .
        reader      0   1   2 . . .

    If the edge `is_exclusive`, which means that the producer has no other reader, the producer runs only a bounded
    distance ahead (see `StageRecord.is_ahead`), and its output is deleted once it has been read.
    """

    def __init__(self, producer: StageRecord, reader: StageRecord, *, is_exclusive: bool) -> None:
        self.producer = producer.spec.name
        self.is_exclusive = is_exclusive
        self.ready = set[int]()  # The reader's open tasks whose input has been produced.

        # References to the stages themselves would make a cycle.
        self._producer_states = producer.state
        self._reader_states = reader.state
        for partition in range(len(producer.state)):
            self.update(partition)

    def update(self, partition: int) -> None:
        is_produced = _state_in(self._producer_states, partition) == TaskState.DONE
        if is_produced and _state_in(self._reader_states, partition) == TaskState.OPEN:
            self.ready.add(partition)
        else:
            self.ready.discard(partition)


def _state_in(states: bytearray, partition: int) -> TaskState:
    if partition < len(states):
        return _STATES[states[partition]]
    return TaskState.OPEN


class OutputIndex:
    """Indexes of a stage's outputs. They are not in snapshots, so only what a restore rebuilds may affect the state."""

    __slots__ = ("changes", "inlet", "is_gpu_model", "outlets", "stored")

    def __init__(self) -> None:
        self.inlet: PipelinedEdge | None = None
        self.outlets: tuple[PipelinedEdge, ...] = ()
        self.is_gpu_model = False  # See `JobRecord.set_level`.
        # For each worker, the tasks whose output it has stored at some time.
        self.stored: dict[SessionId, array[int]] = {}
        self.changes = array("I")  # The task that changed in each recent version, oldest first.

    def add(self, owner: SessionId, partition: int) -> None:
        if owner not in self.stored:
            self.stored[owner] = array("I")
        self.stored[owner].append(partition)


# The fields of a StageRecord that are arrays with one value for each task. Snapshots store them in this order.
TASK_COLUMNS = ("last_attempt", "last_token", "done_attempt", "done_token", "owner", "digest", "bytes")


class StageRecord(msgspec.Struct):
    """The tasks of one stage.

    Dicts are keyed by partition. Columns have one row per partition, up to the highest that has ever been assigned.
    """

    spec: StageSpec
    state: bytearray = msgspec.field(default_factory=bytearray)  # Each task's TaskState.
    last_attempt: array[int] = msgspec.field(default_factory=lambda: array("I"))
    last_token: array[int] = msgspec.field(default_factory=lambda: array("Q"))
    # The attempt whose output was accepted most recently, even if that output has since been lost.
    done_attempt: array[int] = msgspec.field(default_factory=lambda: array("I"))
    done_token: array[int] = msgspec.field(default_factory=lambda: array("Q"))  # 0: no output is recorded.
    owner: array[int] = msgspec.field(default_factory=lambda: array("Q"))  # The session that stores the block file.
    digest: array[int] = msgspec.field(default_factory=lambda: array("Q"))
    bytes: array[int] = msgspec.field(default_factory=lambda: array("Q"))
    # Display-only statistics of the accepted attempt, or else of the latest one. Each task has RUN_FIELDS values:
    # worker number, began_ms (since job submission), ran_ms, read_kib, written_kib.
    runs: array[int] = msgspec.field(default_factory=lambda: array("I"))
    # For each task, the tokens of the attempts before its last one, by attempt number.
    earlier: dict[int, dict[int, Token]] = msgspec.field(default_factory=dict)
    running: dict[int, AssignedAttempt] = msgspec.field(default_factory=dict)
    speculative: dict[int, AssignedAttempt] = msgspec.field(default_factory=dict)
    reopened: list[int] = msgspec.field(default_factory=list)  # A heap of open tasks with a row. They run first.
    # The place of each failure that counts toward `failures_max`.
    faults: dict[int, list[Place]] = msgspec.field(default_factory=dict)
    corruptions: dict[int, int] = msgspec.field(default_factory=dict)  # Times each output was corrupt or missing.
    ends: dict[str, int] = msgspec.field(default_factory=dict)  # Number of attempts by EndCause.
    started: int = 0  # Number of attempts assigned.
    speculative_started: int = 0  # Speculative attempts, also included in `started`.
    running_max: int = 0  # The most tasks that have been running at once.
    done: int = 0  # Number of finished tasks.
    digest_sum: int = 0  # Sum of the recorded digests, modulo 2^64.
    recorded: int = 0  # Tasks with a recorded digest. Their output may be lost.
    version: int = 0  # Incremented whenever a task's output or its location changes. See `record_change`.
    sizes: PartitionSizes | None = None  # Only in a map stage with reducers, once a map has reported sizes.
    is_balanced: bool = False  # Only in a reduce stage: `slices` and `spec.tasks` are final.
    slices: list[Slice] = msgspec.field(default_factory=list)  # Each task's input, if partitions were rebalanced.
    # Increased memory request, in bytes, of tasks that ran out of memory.
    memory: dict[int, int] = msgspec.field(default_factory=dict)
    # The two largest entries that `memory` has had, by partition.
    largest_requests: dict[int, int] = msgspec.field(default_factory=dict)
    # The tasks that have exceeded the largest worker's memory. Attempts after this token get a fresh process.
    exhausted: dict[int, Token] = msgspec.field(default_factory=dict)
    outputs: dict[SessionId, int] = msgspec.field(default_factory=dict)  # Number of outputs stored on each worker.
    # Histogram of finished attempts' run times: bucket N covers [2^(N-1), 2^N) ms.
    run_times: list[int] = msgspec.field(default_factory=list)
    run_ms: int = 0  # Sum of their run times.
    # Tasks that were reopened only to copy their output from a draining worker. They need no input and no slot.
    moving: dict[int, EarlierAttempt | None] = msgspec.field(default_factory=dict)
    # For each task that has crashed, which functions its next attempt runs in child processes.
    isolated: dict[int, IsolationLevel] = msgspec.field(default_factory=dict)
    index: OutputIndex = msgspec.field(default_factory=OutputIndex)

    @property
    def open_count(self) -> int:
        return self.spec.tasks - self.done - len(self.running)

    @property
    def ready_count(self) -> int:
        """The number of open tasks, without those that wait for a task of an overlapping stage."""
        inlet = self.index.inlet
        return self.open_count if inlet is None else len(inlet.ready)

    @property
    def is_pipelined(self) -> bool:
        return bool(self.index.inlet or self.index.outlets)

    @property
    def may_stop_overlapping(self) -> bool:
        """False once the stage has begun: an attempt could then wait in the slot that the stage it reads needs."""
        return self.index.inlet is not None and not self.started

    @property
    def is_ahead(self) -> bool:
        """True if the stage pauses until its only reader has caught up.

        One round of outputs may wait, so that the reader has work while the next round is produced.
        A model on a GPU never pauses. Its output is kept anyway, and other stages would take its slot.
        """
        if self.index.is_gpu_model:
            return False
        return any(edge.is_exclusive and len(edge.ready) >= max(1, self.running_max) for edge in self.index.outlets)

    @property
    def partitions(self) -> int:
        """The number of partitions into which the input of a reduce stage is divided."""
        if self.slices:
            return self.slices[-1].end
        return self.spec.tasks

    @property
    def complete(self) -> bool:
        return self.done == self.spec.tasks

    @property
    def was_complete(self) -> bool:
        """True if every task has produced output, although some of it may since have been lost."""
        return self.recorded == self.spec.tasks

    @property
    def recomputes_deleted_output(self) -> bool:
        return self.was_complete and any(self.owner[partition] == DELETED for partition in self.running)

    @property
    def fault_count(self) -> int:
        return sum(map(len, self.faults.values()))

    def needs_slot(self, partition: int) -> bool:
        """Return whether a task runs the user's functions, unlike a commit task or a copy of finished output."""
        return self.spec.kind not in COMMIT_KINDS and partition not in self.moving

    def is_ready(self, partition: int) -> bool:
        """Return whether a task is open, and does not wait for a task of an overlapping stage."""
        if self.index.inlet is not None:
            return partition in self.index.inlet.ready
        return self.state_of(partition) == TaskState.OPEN

    def awaits_slot(self, partition: int) -> bool:
        """Return whether a map or reduce task is ready, and has more to do than to copy its output."""
        return self.is_ready(partition) and partition not in self.moving

    @property
    def learned_memory_bytes(self) -> int:
        """The increased memory that two tasks have needed, and that the others therefore start with, or 0."""
        if len(self.largest_requests) < 2:
            return 0
        return min(self.largest_requests.values())

    @property
    def has_increased_memory(self) -> bool:
        """True if a task may request more memory than the stage's specification says."""
        return bool(self.memory or self.learned_memory_bytes)

    def state_of(self, partition: int) -> TaskState:
        return _state_in(self.state, partition)

    def attempts(self) -> list[AssignedAttempt]:
        return [*self.running.values(), *self.speculative.values()]

    def attempts_of(self, partition: int) -> list[AssignedAttempt]:
        if partition in self.speculative:
            return [self.running[partition], self.speculative[partition]]
        if partition in self.running:
            return [self.running[partition]]
        return []

    def next_open(self, count: int, excluded: Container[int] = ()) -> list[int]:
        """Return up to `count` tasks that await a slot and are not in `excluded`, reopened tasks first."""
        if (inlet := self.index.inlet) is not None and len(inlet.ready) < self.open_count:
            return nsmallest(count, (task for task in inlet.ready if task not in self.moving and task not in excluded))

        reopened: list[int] = []
        for partition in _ascending(self.reopened):
            if len(reopened) >= count:
                break
            is_eligible = self.awaits_slot(partition) and partition not in excluded
            if is_eligible and (not reopened or partition != reopened[-1]):
                reopened.append(partition)
        unassigned = (partition for partition in range(len(self.state), self.spec.tasks) if partition not in excluded)
        return [*reopened, *islice(unassigned, count - len(reopened))]

    def transition(self, partition: int, event: TaskEvent) -> None:
        old_state = self.state_of(partition)
        new_state = TRANSITIONS.get((old_state, event))
        assert new_state is not None, f"{self.spec.name}/{partition}: {event.name} while {old_state.name}"
        self.state[partition] = new_state
        if new_state == TaskState.DONE:
            self.done += 1
            self.moving.pop(partition, None)
        if old_state == TaskState.DONE:
            self.done -= 1
        if event == TaskEvent.OUTPUT_LOST and self.owner[partition]:
            self.count_output(SessionId(self.owner[partition]), -1)
        if new_state == TaskState.OPEN and old_state != TaskState.OPEN:
            heappush(self.reopened, partition)
        while self.reopened and self.state[self.reopened[0]] != TaskState.OPEN:
            heappop(self.reopened)

        if self.index.inlet is not None:
            self.index.inlet.update(partition)
        for edge in self.index.outlets:
            edge.update(partition)

    def _add_rows(self, partition: int) -> None:
        columns = (
            self.last_attempt,
            self.last_token,
            self.done_attempt,
            self.done_token,
            self.owner,
            self.digest,
            self.bytes,
        )
        for row in range(len(self.state), partition + 1):
            self.state.append(TaskState.OPEN)
            for column in columns:
                column.append(0)
            self.runs.extend(_EMPTY_STATISTICS)
            if row < partition:
                heappush(self.reopened, row)

    def assign(
        self, attempt: AttemptId, token: Token, session: SessionId, size: AttemptSize = AttemptSize(), *, at_ms: int = 0
    ) -> AssignedAttempt:
        """Start an attempt, speculative if the task is running. Its number must be `next_attempt(partition)`."""
        partition = attempt.partition
        self._add_rows(partition)
        if self.last_token[partition]:
            earlier = self.earlier.setdefault(partition, {})
            earlier[self.last_attempt[partition]] = Token(self.last_token[partition])
        self.last_attempt[partition] = attempt.attempt
        self.last_token[partition] = token
        assigned = AssignedAttempt(
            attempt=attempt, token=token, session=session, kind=self.spec.kind, size=size, at_ms=at_ms
        )
        if partition in self.running:
            self.speculative[partition] = assigned
            self.speculative_started += 1
        else:
            self.transition(partition, TaskEvent.ASSIGNED)
            self.running[partition] = assigned
            self.running_max = max(self.running_max, len(self.running))
        self.started += 1
        return assigned

    def next_attempt(self, partition: int) -> int:
        if partition >= len(self.state) or not self.last_token[partition]:
            return 0
        return self.last_attempt[partition] + 1

    def undo_last_attempt(self, partition: int) -> None:
        """Remove a task's last attempt, which never started, so that the next attempt reuses its number."""
        number = self.last_attempt[partition]
        if number == 0:
            self.last_token[partition] = 0
            return
        self.last_attempt[partition] = number - 1
        self.last_token[partition] = self.earlier[partition].pop(number - 1)
        if not self.earlier[partition]:
            del self.earlier[partition]

    def was_assigned(self, partition: int, attempt: int, token: Token) -> bool:
        """Return whether this attempt was ever assigned with this token."""
        if partition >= len(self.state):
            return False
        if self.last_attempt[partition] == attempt and self.last_token[partition] == token:
            return True
        return self.earlier.get(partition, {}).get(attempt) == token

    def revoke(self, partition: int, attempt: int, unused_token: Token) -> None:
        """Invalidate any result of this attempt by replacing its token with one that no attempt has."""
        if self.last_attempt[partition] == attempt:
            self.last_token[partition] = unused_token
        else:
            self.earlier[partition][attempt] = unused_token

    def end_running(self, ended: AssignedAttempt, cause: EndCause) -> None:
        """Remove a running attempt and count its end cause. The task's other attempt, if any, keeps running."""
        partition = ended.attempt.partition
        speculative = self.speculative.pop(partition, None)
        if speculative is None:
            del self.running[partition]
        elif speculative.token != ended.token:
            self.running[partition] = speculative
        self.ends[cause] = self.ends.get(cause, 0) + 1

    def record_output(
        self, partition: int, *, attempt: int, token: Token, owner: SessionId, digest: int, bytes: int
    ) -> None:
        if self.done_token[partition]:
            self.digest_sum -= self.digest[partition]
        else:
            self.recorded += 1
        self.digest_sum = (self.digest_sum + digest) & DIGEST_MASK
        self.count_output(owner, 1)
        self.done_attempt[partition] = attempt
        self.done_token[partition] = token
        self.owner[partition] = owner
        self.digest[partition] = digest
        self.bytes[partition] = bytes
        self.index.add(owner, partition)
        self.record_change(partition)

    def index_outputs(self) -> None:
        """Build the index of a stage that was restored from a snapshot."""
        for partition, owner in enumerate(self.owner):
            if owner:
                self.index.add(SessionId(owner), partition)

    def record_change(self, partition: int) -> None:
        """Record that a task's output or its location has changed, which starts a new version."""
        self.version += 1
        self.index.changes.append(partition)
        if len(self.index.changes) > 2 * self.changes_kept:
            del self.index.changes[: -self.changes_kept]

    @property
    def changes_kept(self) -> int:
        """The number of changes to retain. Beyond that, sending the whole table costs little more than the changes."""
        return self.spec.tasks // 2 + 1

    def changed_between(self, known_version: int, version: int) -> list[int] | None:
        """Return the tasks that changed after `known_version` and up to `version`, or None if that is not known."""
        oldest_version = self.version - len(self.index.changes)
        if not oldest_version <= known_version <= version:
            return None
        return sorted(set(self.index.changes[known_version - oldest_version : version - oldest_version]))

    def count_output(self, owner: SessionId, change: int) -> None:
        count = self.outputs.get(owner, 0) + change
        if count:
            self.outputs[owner] = count
        else:
            del self.outputs[owner]

    # --- attempt statistics, for display only -------------------------------------------------------------------------

    def record_start(self, partition: int, began_ms: int, worker: int) -> None:
        """Record a task's worker and start time, in milliseconds since job submission."""
        _WORKER.pack_into(self.runs, _RUN_BYTES * partition, worker & _U32_MAX)
        self._store_statistics(partition, began_ms, 0, 0, 0)

    def record_run(self, partition: int, began_ms: int, ran_ms: int, read: int, written: int) -> None:
        """Record the timing of the accepted attempt and the bytes that it read and wrote."""
        self._store_statistics(partition, began_ms, ran_ms, (read + 1023) // 1024, (written + 1023) // 1024)
        self.run_ms += ran_ms
        self.run_times = self.run_times or [0] * RUN_TIME_BUCKETS
        bucket = ran_ms.bit_length()
        self.run_times[min(bucket, RUN_TIME_BUCKETS - 1)] += 1

    def _store_statistics(self, partition: int, began_ms: int, ran_ms: int, read_kib: int, written_kib: int) -> None:
        offset = _RUN_BYTES * partition + _WORKER.size
        try:  # Hot path: clamp only on failure.
            _STATISTICS.pack_into(self.runs, offset, began_ms, ran_ms, read_kib, written_kib)
        except struct.error:
            # Clocks can jump, and 32 bits of milliseconds hold only 49 days.
            clamped = (min(max(0, number), _U32_MAX) for number in (began_ms, ran_ms, read_kib, written_kib))
            _STATISTICS.pack_into(self.runs, offset, *clamped)

    # --- lost output -------------------------------------------------------------------------------------------------

    def forget_output(self, partition: int) -> None:
        """Invalidate a task's recorded output because its input has changed."""
        if not self.done_token[partition]:
            return
        if self.state[partition] == TaskState.DONE:
            self.transition(partition, TaskEvent.OUTPUT_LOST)
        self.digest_sum = (self.digest_sum - self.digest[partition]) & DIGEST_MASK
        self.moving.pop(partition, None)
        self.recorded -= 1
        self.done_token[partition] = 0
        self.digest[partition] = 0
        self.record_change(partition)

    def delete_output(self, partition: int) -> None:
        """Record that a finished task's output is on no worker any more. The task stays finished."""
        self.count_output(SessionId(self.owner[partition]), -1)
        self.count_output(DELETED, 1)
        self.owner[partition] = DELETED
        self.index.add(DELETED, partition)
        self.record_change(partition)

    def needs_input(self, partition: int) -> bool:
        return self.state_of(partition) != TaskState.DONE and partition not in self.moving

    def outputs_at(self, session: SessionId) -> list[int]:
        """Return the tasks whose output is stored on this worker, in order."""
        return [partition for partition in self.recorded_at(session) if self.state[partition] == TaskState.DONE]

    def recorded_at(self, session: SessionId) -> list[int]:
        """Return the tasks whose output is recorded at this worker, in order, including reopened tasks."""
        stored = sorted(set(self.index.stored.get(session, ())))
        return [partition for partition in stored if self.owner[partition] == session and self.done_token[partition]]

    def digest_of(self, first: int, last: int) -> int | None:
        """Return the digest of the outputs of tasks `first` to `last - 1`, or None if one of them has no output."""
        if last > len(self.state) or 0 in self.done_token[first:last]:
            return None
        return sum(self.digest[first:last]) & DIGEST_MASK

    def slice_of(self, task: int) -> Slice:
        """Return the input of a reduce task."""
        if self.slices:
            return self.slices[task]
        return Slice(task, task + 1)


def _ascending(heap: list[int]) -> Iterator[int]:
    """Yield the items of a heap in order, without changing the heap. Each item costs O(log n)."""
    if not heap:
        return
    frontier = [(heap[0], 0)]
    while frontier:
        item, index = heappop(frontier)
        yield item
        for child in (2 * index + 1, 2 * index + 2):
            if child < len(heap):
                heappush(frontier, (heap[child], child))


def check_stages(stages: Sequence[StageSpec]) -> None:
    """Raise SpecError unless the masters can schedule these stages. A rule change needs a new `commands.LEVEL`."""
    for spec in stages:
        if not _STAGE_NAME.fullmatch(spec.name):
            raise SpecError(f"a stage's name must be up to 32 letters, digits, and _ . -, not {spec.name[:100]!r}")
        if str(spec.name) in COMMIT_KINDS:
            raise SpecError(f"a stage cannot be named {spec.name}, because the masters use that name themselves")
    check_graph(stages)
