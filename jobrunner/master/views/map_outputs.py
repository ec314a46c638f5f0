"""The locations of map outputs, as the leader serves them (see protocol/map_outputs.py): a table with a row per map.

The cost of a request is proportional to the size of its response. A stage's whole table is encoded once, and reused
until many of its rows have changed. That is safe: a worker that receives an outdated table requests the changes next.
"""

import zlib
from array import array
from collections.abc import Iterable

import msgspec

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord, TaskState
from jobrunner.protocol.client import WorkRetention
from jobrunner.protocol.map_outputs import EncodedRows, pack_column, pack_sizes, part_at_offset
from jobrunner.protocol.worker import GetMapOutputs, MapOutputsPart, OutputPlace
from jobrunner.support.encoding.integers import little_endian
from jobrunner.support.errors import ClusterUnavailable, RequestRefused
from jobrunner.support.ids import JobId, SessionId, StageName

# Larger parts cost more per byte, and one iteration of the event loop may send dozens.
PART_BYTES = 131_072

# The typical size of a row, including the address of its worker.
_ROW_BYTES = 80

# Cached change sets per stage. After a worker loss, most workers request the same sets.
_CHANGES_KEPT = 64

_STAGES_KEPT = 64
_IS_DONE = bytes(value == TaskState.DONE for value in range(256))  # Translates a TaskState to 0 or 1.


class _EncodedLocationTable(msgspec.Struct, frozen=True):
    version: int
    data: bytes
    checksum: int


class _StageCache(msgspec.Struct):
    stage: StageRecord  # Compared by identity, because restoring a snapshot or resubmitting a job replaces it.
    full_table: _EncodedLocationTable | None = None
    changes: dict[int, _EncodedLocationTable] = {}  # By the version that they start from.


class MapOutputsCache:
    """Responses to GetMapOutputs, from encodings that all workers share."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` limits the data of one response."""
        self._bytes_max = bytes_max
        self._changes_max = max(1, bytes_max // _ROW_BYTES)
        self._stages: dict[tuple[JobId, StageName], _StageCache] = {}  # Least recently used first.

    def part(self, state: MasterState, request: GetMapOutputs) -> MapOutputsPart:
        """Return the changes since version `request.known` if they are retained, or else a part of the whole table.

        Raises UnknownJob. Raises ClusterUnavailable if this master has not reached `request.version`, and
        RequestRefused if some outputs are lost and no task needs them any more.
        """
        job = state.job(request.job)
        stage = _stage_of(state, job, request)
        cache = self._cache_of(request, stage)
        encoded = None
        if request.known is not None:
            encoded = self._changes(state, job, cache, request.known)
        if encoded is None:
            encoded = self._full_table(state, job, cache)
        is_newest = encoded.version == stage.version
        return part_at_offset(
            encoded.data, encoded.checksum, request.offset, bytes_max=self._bytes_max, is_newest=is_newest
        )

    def keep_active(self, state: MasterState) -> None:
        """Drop the encodings of jobs that were cleaned up."""
        for key in [key for key in self._stages if key[0] not in state.active]:
            del self._stages[key]

    def _cache_of(self, request: GetMapOutputs, stage: StageRecord) -> _StageCache:
        key = (request.job, request.stage)
        cache = self._stages.pop(key, None)
        if cache is None or cache.stage is not stage:
            cache = _StageCache(stage)
        if len(self._stages) >= _STAGES_KEPT:
            del self._stages[next(iter(self._stages))]
        self._stages[key] = cache
        return cache

    def _full_table(self, state: MasterState, job: JobRecord, cache: _StageCache) -> _EncodedLocationTable:
        stage = cache.stage
        if cache.full_table is None or self._is_outdated(cache.full_table, stage):
            cache.full_table = _encode(state, job, stage, None, stage.version)
        return cache.full_table

    def _is_outdated(self, full_table: _EncodedLocationTable, stage: StageRecord) -> bool:
        changes = stage.version - full_table.version
        # Re-encoding a small table is cheaper than more requests.
        if len(full_table.data) <= self._bytes_max:
            return changes > 0
        return changes > stage.changes_kept // 2

    def _changes(
        self, state: MasterState, job: JobRecord, cache: _StageCache, known: int
    ) -> _EncodedLocationTable | None:
        """Encode the next changes after version `known`. Return None if the stage no longer retains them."""
        stage = cache.stage
        # Split long sequences of changes at fixed versions, so that all workers share the cached encodings.
        version = min(stage.version, known - known % self._changes_max + self._changes_max)
        encoded = cache.changes.get(known)
        if encoded is not None and encoded.version == version:
            return encoded
        partitions = stage.changed_between(known, version)
        if partitions is None:
            return None
        encoded = _encode(state, job, stage, partitions, version)
        if len(cache.changes) >= _CHANGES_KEPT:
            del cache.changes[next(iter(cache.changes))]
        cache.changes[known] = encoded
        return encoded


def _stage_of(state: MasterState, job: JobRecord, request: GetMapOutputs) -> StageRecord:
    name = f"{request.job}/{request.stage}"
    stage = job.stages.get(request.stage)
    if stage is None:
        raise RequestRefused(f"job {request.job} has no stage {request.stage}", job=request.job)
    if not stage.was_complete and not stage.index.outlets:
        # Some task has not produced output yet.
        raise ClusterUnavailable(f"map output of {name} is incomplete: {stage.done} of {stage.spec.tasks}")
    if stage.version < request.version:
        raise ClusterUnavailable(f"map output of {name} has version {stage.version}, not yet {request.version}")
    if not job.output_needed(request.stage) and not stage.outputs.keys() <= state.sessions.live.keys():
        raise RequestRefused(f"map output of {name} is gone: no partition needs it any more", job=request.job)
    return stage


def _encode(
    state: MasterState, job: JobRecord, stage: StageRecord, partitions: list[int] | None, version: int
) -> _EncodedLocationTable:
    """Encode the rows of `partitions`, or the whole table if it is None."""
    # These tasks have no rows yet. The readers of an overlapping stage start before they do.
    unassigned_count = stage.spec.tasks - len(stage.state)

    def selected_rows(column: "array[int]") -> "array[int]":
        if partitions is None:
            return column + array(column.typecode, [0]) * unassigned_count
        return array(column.typecode, [column[partition] for partition in partitions])

    # The session of the worker that has each output.
    owner = selected_rows(stage.owner)
    if partitions is None:
        numbers = None
        owners = _live_owners(state, stage.outputs)
        is_done = array("B", stage.state.translate(_IS_DONE) + bytes(unassigned_count))
    else:
        numbers = pack_column(array("I", partitions))
        owners = _live_owners(state, map(SessionId, dict.fromkeys(owner)))
        is_done = array("B", [stage.state[partition] == TaskState.DONE for partition in partitions])

    rows = EncodedRows(
        version=version,
        count=len(owner),
        partition=numbers,
        owners=owners,
        fallback=_fallback(job),
        is_done=pack_column(is_done),
        owner=pack_column(owner),
        attempt=pack_column(selected_rows(stage.done_attempt)),
        token=pack_column(selected_rows(stage.done_token)),
        size_bits=pack_sizes(selected_rows(stage.bytes)),
        digest=little_endian(selected_rows(stage.digest)),
    )
    data = msgspec.msgpack.encode(rows)
    return _EncodedLocationTable(version, data, zlib.crc32(data))


def _live_owners(state: MasterState, owners: Iterable[SessionId]) -> list[tuple[SessionId, str, str]]:
    live = state.sessions.live
    return [(id, live[id].directory, live[id].address) for id in owners if id in live]


def _fallback(job: JobRecord) -> OutputPlace:
    """Return where to find a finished task's output if its worker is lost."""
    if job.submit.keeps is WorkRetention.CHECKPOINT:
        return OutputPlace.CHECKPOINT
    return OutputPlace.MISSING
