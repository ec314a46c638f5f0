"""Detection of masters whose state has diverged, by comparing hashes.

    leader proposes HashState(part) ──► every master hashes this part right after the entry ──► leader compares
    the hashes ──if a master differs from a majority──► StopMaster(member), through the log

A state can diverge because of faulty memory or a bug. Such a master would serve wrong responses, and spread the
corruption as leader or through snapshots. Because StopMaster is in the log, the master stops again if restarted on the
same directory. Hashes are never part of the state.

The state is hashed in parts of bounded size, so that no check blocks a master for long:

    all state other than jobs ─► job ─► job ─► ...      a part has about PART_ROWS rows (tasks, locks, keys, ...)

A new field is hashed automatically. One that may differ between healthy masters, such as a cache, must be private or
excluded here. The exceptions are `blobs`, of which only the names are hashed, and the index `assigned`, of which only
the tokens of each session are. corruption_monitor.py does the I/O.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, NamedTuple

import msgspec

from jobrunner.master.state.commands import AnyCommand, HashState, StopMaster
from jobrunner.master.state.jobs import LEVEL_2_FIELDS, JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import TASK_COLUMNS, StageRecord
from jobrunner.support.backoff import Backoff
from jobrunner.support.encoding.big_integers import BigIntegerEncoder
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import ClientId, JobId, MemberId

# Encoding this many rows takes about a millisecond.
PART_ROWS = 2048

_COLUMNS = ("state", *TASK_COLUMNS)
_BY_PARTITION = (
    "running",
    "earlier",
    "faults",
    "corruptions",
    "moving",
    "speculative",
    "memory",
    "isolated",
    "exhausted",
)
# Large fields are hashed in slices or in part. `runs` is only for display, and `index` is derived.
_LARGE_STAGE_FIELDS = {*_COLUMNS, *_BY_PARTITION, "spec", "reopened", "runs", "index"}
_LARGE_JOB_FIELDS = {"submit", "stages", "commit_stages", "tally", "unsuccessful", "history", "exclusions", "losses"}
_STAGE_FIELDS = [name for name in StageRecord.__struct_fields__ if name not in _LARGE_STAGE_FIELDS]
_JOB_FIELDS = [name for name in JobRecord.__struct_fields__ if name not in {*_LARGE_JOB_FIELDS, *LEVEL_2_FIELDS}]

_STATE_TABLES = {"jobs", "active", "blobs", "assigned", "event_log", "sessions", "locks", "service"}
_DERIVED_STATE_FIELDS = {"at_ms", "queued", "setup_queues", "started"}

# The cost of hashing one item of each type, relative to one task row of a stage.
_CLUSTER_COST = 256
_JOB_COST = 64
_RECORD_COST = 64
_ITEM_COST = 16
_EVENT_COST = 4
_LOCK_COST = 4


class StateCursor(NamedTuple):
    """A position in the state. `source` is a job id, or "" for all other state. `row` indexes the source's items."""

    source: str
    row: int


START = StateCursor("", 0)


class _HashBlock(NamedTuple):
    rows: int
    cost: int  # Cost per row.
    values: Callable[[int, int], object]  # Given (first, last), returns the rows from first to last - 1.


_encoder = BigIntegerEncoder(enc_hook=lambda value: [getattr(value, name) for name in type(value).__slots__])


def encode_part(state: MasterState, start: StateCursor, rows: int) -> tuple[bytes, StateCursor]:
    """Encode about `rows` rows from `start`. Return the bytes and the cursor of the next part.

    The cursor wraps to START after the last row, or if the job of `start` no longer exists.
    """
    chunks: list[bytes] = []
    budget = rows
    row = start.row
    for source in _sources(state, start.source):
        block_start = 0
        for block in _blocks(state, source):
            while row < block_start + block.rows:
                if budget <= 0:
                    return b"".join(chunks), StateCursor(source, row)
                first = row - block_start
                count = min(block.rows - first, max(1, budget // block.cost))
                chunks.append(_encoder.encode(block.values(first, first + count)))
                budget -= count * block.cost
                row += count
            block_start += block.rows
        row = 0
    return b"".join(chunks), START


def _sources(state: MasterState, first: str) -> Iterator[str]:
    if not first:
        yield ""
        yield from state.jobs
    elif first in state.jobs:
        yield from islice(state.jobs, list(state.jobs).index(JobId(first)), None)


def _blocks(state: MasterState, source: str) -> Iterator[_HashBlock]:
    if source:
        yield from _blocks_of_job(state, state.jobs[JobId(source)])
        return
    service = state.service
    yield _HashBlock(1, _CLUSTER_COST, lambda first, last: _cluster_fields(state))
    yield _block(service.clients.live.items(), _ITEM_COST)
    yield _block(service.names.locks.items(), _LOCK_COST)
    yield _block_by_client(service.names.of_client)
    yield _block(service.keys.items.items(), _ITEM_COST)
    yield _block_by_client(service.keys.of_client)
    yield _block(service.keys.history, _ITEM_COST)
    yield _block(state.event_log.events, _EVENT_COST)


def _block(rows: Collection[object], cost: int) -> _HashBlock:
    """Build a block from its rows. Order is significant, because `apply_entry` depends on it for some dicts."""
    return _HashBlock(len(rows), cost, lambda first, last: list(islice(rows, first, last)))


def _block_by_client(tables: Mapping[ClientId, Mapping[Any, object]]) -> _HashBlock:
    """Build a block with a row for each entry, since one client may own nearly all of them."""

    def values(first: int, last: int) -> object:
        rows = chain.from_iterable(zip(repeat(client), table.items()) for client, table in tables.items())
        return list(islice(rows, first, last))

    return _HashBlock(sum(map(len, tables.values())), _LOCK_COST, values)


def _cluster_fields(state: MasterState) -> object:
    """Return the state that no other block covers."""
    service = state.service
    tokens_by_session = {session: list(tokens) for session, tokens in state.assigned.by_session.items()}
    return (
        _public_fields(state, without=_STATE_TABLES | _DERIVED_STATE_FIELDS),
        list(state.jobs),
        list(state.active),
        state.blobs.names(),
        tokens_by_session,
        msgspec.structs.replace(state.event_log, events=[]),
        _public_fields(state.sessions),
        _public_fields(state.locks, without={"winners"}),
        _public_fields(service, without={"clients", "names", "keys"}),
        _public_fields(service.clients, without={"live"}),
        _public_fields(service.keys, without={"items", "of_client", "history"}),
        # `granted` is not in a snapshot.
        _public_fields(service.names, without={"locks", "of_client", "granted"}),
    )


def _public_fields(table: object, *, without: Collection[str] = ()) -> list[object]:
    return [value for name, value in vars(table).items() if name not in without and not name.startswith("_")]


def _blocks_of_job(state: MasterState, job: JobRecord) -> Iterator[_HashBlock]:
    yield _HashBlock(1, _JOB_COST, lambda first, last: _job_fields(job))
    yield _HashBlock(1, _JOB_COST, lambda first, last: (job.exclusions, job.losses))
    yield _block(job.unsuccessful, _RECORD_COST)
    yield _block(job.history.ordinary, _EVENT_COST)
    yield _block(job.history.notable, _EVENT_COST)
    for stage in job.all_stages():
        if stage.started:
            winners: Mapping[int, object] = state.locks.winners.get((job.submit.job, stage.spec.name), {})
            yield _HashBlock(len(stage.state), 1, partial(_rows, stage, winners))


def _job_fields(job: JobRecord) -> object:
    stages = {stage.spec.name: [getattr(stage, name) for name in _STAGE_FIELDS] for stage in job.all_stages()}
    small_fields = [getattr(job, name) for name in _JOB_FIELDS] + job.level_2_values
    submission = (job.submit.job, job.submit.output, job.submit.plan, job.submit.code)
    return submission, small_fields, stages, job.tally.compared_values(), job.history.count


def _rows(stage: StageRecord, winners: Mapping[int, object], first: int, last: int) -> object:
    columns = [bytes(memoryview(getattr(stage, name))[first:last]) for name in _COLUMNS]
    by_partition = [getattr(stage, name) for name in _BY_PARTITION]
    partitions = range(first, last)
    entries = [
        [(partition, table[partition]) for partition in partitions if partition in table] if table else []
        for table in (*by_partition, winners)
    ]
    if last < len(stage.state):
        reopened = stage.reopened[first:last]
    else:
        reopened = stage.reopened[first:]
    return columns, entries, reopened


# Hashes retained per master, so that a slow leader can still fetch them.
HASHES_KEPT_MAX = 16

# Maximum backoff between repeated checks of an idle cluster, as a multiple of `check_s`.
BACKOFF_FACTOR_MAX = 64


class StateHash(msgspec.Struct, frozen=True):
    """The hash of one part. `version` is the program version, since versions may encode the state differently."""

    index: int
    version: str
    hash: str


class HashComparison(msgspec.Struct, frozen=True):
    """`differing` lists the masters that disagree with the majority. `undecided` means that no hash has a majority."""

    differing: tuple[MemberId, ...] = ()
    undecided: bool = False


def compare_hashes(voters: int, responses: Mapping[MemberId, StateHash], leader_hash: StateHash) -> HashComparison:
    """Compare the hashes of all masters, including the leader.

    Hashes from another program version or for another entry are ignored.
    """
    comparable = {
        member: response.hash
        for member, response in responses.items()
        if (response.index, response.version) == (leader_hash.index, leader_hash.version)
    }
    counts = Counter(comparable.values())
    if len(counts) < 2:
        return HashComparison()
    hash, agreeing_count = counts.most_common(1)[0]
    if agreeing_count <= voters // 2:
        return HashComparison(undecided=True)
    return HashComparison(tuple(member for member, other_hash in comparable.items() if other_hash != hash))


class CorruptionCheck:
    """Hashes the parts that log entries request. On the leader, also schedules the checks."""

    def __init__(self, member: MemberId, *, version: str, check_s: float) -> None:
        """Check one part every `check_s` seconds, or never if it is 0."""
        self._member = member
        self._version = version
        self._check_s = check_s
        self._next_cursor = START
        self._hashes: dict[int, StateHash] = {}
        self._changed = True  # An entry was applied since the current round (a pass over all parts) started.
        self._next_check_at = 0.0
        self._inconclusive = False  # In this round, a master did not respond or there was no majority.
        self._recheck_at = 0.0
        self._backoff = Backoff(first_s=check_s, max_s=BACKOFF_FACTOR_MAX * check_s)
        self._idle_rounds = 0
        self.newest: StateHash | None = None

    def applied(self, index: int, command: AnyCommand, state: MasterState) -> None:
        """Process an applied entry. Raises CorruptData if this master must stop."""
        if isinstance(command, HashState):
            self._hash(index, command, state)
        elif isinstance(command, StopMaster):
            if command.member == self._member:
                raise CorruptData(
                    f"this master's state differs from the other masters' since entry {command.index} or before: "
                    f"{command.reason}. It must not run on this directory again: check this machine's memory, move "
                    f"the directory away and add a replacement master"
                )
        else:
            self._changed = True

    def _hash(self, index: int, command: HashState, state: MasterState) -> None:
        start = StateCursor(command.source, command.row)
        if start == START:
            self._changed = False
        data, self._next_cursor = encode_part(state, start, command.rows)
        self.newest = StateHash(index, self._version, hashlib.sha1(data, usedforsecurity=False).hexdigest())
        self._hashes[index] = self.newest
        while len(self._hashes) > HASHES_KEPT_MAX:
            del self._hashes[next(iter(self._hashes))]

    def restored(self) -> None:
        """Discard all hashes after a snapshot has replaced the state."""
        self._hashes.clear()

    def at(self, index: int) -> StateHash | None:
        return self._hashes.get(index)

    def mark_inconclusive(self) -> None:
        """Record that a part could not be compared, so that the check is repeated even if the state is unchanged."""
        self._inconclusive = True

    def may_be_due(self, now: float) -> bool:
        return bool(self._check_s) and now >= self._next_check_at

    def due(self, state: MasterState, now: float) -> HashState | None:
        """Return the command to propose if a part is due. The leader calls this on every tick.

        An idle cluster is rechecked with exponential backoff until all masters have responded.
        """
        if not self.may_be_due(now):
            return None
        if self._next_cursor == START and not self._try_start_round(now):
            return None
        self._next_check_at = now + self._check_s
        return HashState(self._next_cursor.source, self._next_cursor.row, PART_ROWS)

    def _try_start_round(self, now: float) -> bool:
        if self._changed:
            self._idle_rounds = 0
        elif not self._inconclusive or now < self._recheck_at:
            return False
        self._inconclusive = False
        self._recheck_at = now + self._backoff.pause_s(self._idle_rounds)
        self._idle_rounds += 1
        return True
