"""Export of a job's timeline in Trace Event format for https://ui.perfetto.dev, with one track per slot.

The file is streamed in chunks, so a job with a million tasks neither blocks the master nor exhausts its memory. See
"Trace Event Format", Google, 2016.
"""

import asyncio
import heapq
import time
from array import array
from collections.abc import AsyncIterator, Iterator
from itertools import islice

import msgspec

from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.protocol.client import AttemptInfo, AttemptList, GetAttempts, GetColumns
from jobrunner.protocol.status import JobStatus, TaskColumns
from jobrunner.support.ids import StageName
from jobrunner.support.system.clock import parse_rfc3339

_RUN_ROWS = 4096  # Rows per sorted run.
_CHUNK_ROWS = 200
_PAUSE_S = 0.002
_TYPES = {"state": "B", "began_ms": "I", "ran_ms": "I", "worker": "H", "read_kib": "I", "written_kib": "I"}
_STATES = ("open", "running", "done")
_encode = msgspec.json.encode
_BAR = (
    b'{"name":%b,"cat":"%b","ph":"X","ts":%d,"dur":%d,"pid":%d,"tid":%d,'
    b'"args":{"state":"%b","read_kib":%d,"written_kib":%d}}'
)


class Bar(msgspec.Struct, order=True, gc=False):
    """An attempt on the timeline. Times are milliseconds since the job was submitted."""

    began_ms: int
    worker: int
    ran_ms: int
    name: str
    kind: str
    state: str
    read_kib: int = 0
    written_kib: int = 0


class _StageColumns:
    """A stage's columns, with runs of rows sorted by start time."""

    def __init__(self, name: StageName, kind: str) -> None:
        self.name = name
        self.kind = kind
        self.columns = {column: array(code) for column, code in _TYPES.items()}
        self.runs: list[array[int]] = []

    def add(self, page: TaskColumns) -> None:
        for column, code in _TYPES.items():
            values = array(code, getattr(page.columns, column))
            self.columns[column].extend(values)

    def sort(self, first: int) -> None:
        """Sort one run of rows."""
        began = self.columns["began_ms"]
        state = self.columns["state"]
        rows = range(first, min(first + _RUN_ROWS, len(state)))
        self.runs.append(array("Q", sorted(began[row] << 32 | row for row in rows if state[row])))

    def bars(self, run: "array[int]", now_ms: int) -> Iterator[Bar]:
        state, ran, worker, read, written = (
            self.columns[name] for name in ("state", "ran_ms", "worker", "read_kib", "written_kib")
        )
        for value in run:
            began_ms = value >> 32
            row = value & 0xFFFFFFFF
            if _STATES[state[row]] == "done":
                took_ms = ran[row]
            else:
                took_ms = max(0, now_ms - began_ms)
            yield Bar(
                began_ms=began_ms,
                worker=worker[row],
                ran_ms=took_ms,
                name=f"{self.name}/{row}",
                kind=self.kind,
                state=_STATES[state[row]],
                read_kib=read[row],
                written_kib=written[row],
            )


async def trace_file(source: ApiBackend, status: JobStatus) -> AsyncIterator[bytes]:
    """Fetch the task timings and return an iterator over the file's chunks."""
    if status.finished_at is None:
        end_ms = int(time.time() * 1000)
    else:
        end_ms = parse_rfc3339(status.finished_at)
    now_ms = end_ms - parse_rfc3339(status.submitted_at)
    runs: list[Iterator[Bar]] = [iter(await _failed(source, status))]
    for stage in status.stages:
        columns = await _columns(source, status, _StageColumns(stage.name, stage.kind))
        runs += [columns.bars(run, now_ms) for run in columns.runs]
    about = {"job": status.id, "name": status.name, "state": status.state}
    return _chunks(b'{"displayTimeUnit":"ms","otherData":%b,"traceEvents":[\n' % _encode(about), heapq.merge(*runs))


async def _chunks(head: bytes, bars: Iterator[Bar]) -> AsyncIterator[bytes]:
    """Yield the file in chunks, pausing between them so that the event loop can do other work."""
    tracks = Tracks()
    yield head + _next_chunk(bars, tracks)
    while chunk := _next_chunk(bars, tracks):
        yield b",\n" + chunk
        await asyncio.sleep(_PAUSE_S)
    yield b"\n]}\n"


def _next_chunk(bars: Iterator[Bar], tracks: "Tracks") -> bytes:
    return b",\n".join(event for bar in islice(bars, _CHUNK_ROWS) for event in tracks.events(bar))


async def _columns(source: ApiBackend, status: JobStatus, found: _StageColumns) -> _StageColumns:
    tasks = 1
    rows = 0
    while rows < tasks:
        page = await source.call(GetColumns(status.id, found.name, rows, stale=True))
        assert isinstance(page, TaskColumns)
        if not page.columns.state:
            break
        found.add(page)
        tasks = page.tasks
        rows += len(page.columns.state)
        await asyncio.sleep(0)
    for first in range(0, rows, _RUN_ROWS):
        found.sort(first)
        await asyncio.sleep(0)
    return found


async def _failed(source: ApiBackend, status: JobStatus) -> list[Bar]:
    """Return the unsuccessful attempts, sorted by start time."""
    infos: list[AttemptInfo] = []
    after: str | None = ""
    while after is not None:
        page = await source.call(GetAttempts(status.id, failed_only=True, after=after, stale=True))
        assert isinstance(page, AttemptList)
        infos += page.attempts
        after = page.next or None
    submitted_ms = parse_rfc3339(status.submitted_at)
    return sorted(
        Bar(
            began_ms=max(0, info.began_ms - submitted_ms),
            worker=info.worker_id or 0,
            ran_ms=max(0, (info.ended_ms or info.began_ms) - info.began_ms),
            name=f"{info.attempt.stage}/{info.attempt.partition}/{info.attempt.attempt}",
            kind=info.kind,
            state=info.state,
        )
        for info in infos
        if info.began_ms is not None
    )


class _WorkerTracks(msgspec.Struct):
    """A worker's tracks. Both lists are heaps."""

    busy: list[tuple[int, int]] = msgspec.field(default_factory=list)  # (end time, track number)
    free: list[int] = msgspec.field(default_factory=list)


class Tracks:
    """An allocator that gives each attempt its worker's first free track. Attempts must arrive in start order."""

    def __init__(self) -> None:
        self._workers: dict[int, _WorkerTracks] = {}

    def events(self, bar: Bar) -> Iterator[bytes]:
        """Yield an attempt's event, preceded by name events for any new tracks."""
        own = self._workers.get(bar.worker)
        if own is None:
            own = self._workers[bar.worker] = _WorkerTracks()
            yield _name("process_name", bar.worker, 0, f"worker {bar.worker}")
        while own.busy and own.busy[0][0] <= bar.began_ms:
            _, ended = heapq.heappop(own.busy)
            heapq.heappush(own.free, ended)
        if not own.free:
            own.free.append(len(own.busy))
            yield _name("thread_name", bar.worker, len(own.busy), f"slot {len(own.busy)}")
        track = heapq.heappop(own.free)
        heapq.heappush(own.busy, (bar.began_ms + bar.ran_ms, track))
        yield _BAR % (
            _encode(bar.name),
            bar.kind.encode(),
            bar.began_ms * 1000,
            bar.ran_ms * 1000,
            bar.worker,
            track,
            bar.state.encode(),
            bar.read_kib,
            bar.written_kib,
        )


def _name(what: str, worker: int, track: int, name: str) -> bytes:
    return _encode({"name": what, "ph": "M", "pid": worker, "tid": track, "args": {"name": name}})
