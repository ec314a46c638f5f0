"""Queries on very large jobs must be cheap enough for the leader to serve between heartbeats."""

import asyncio
from array import array
from collections.abc import Iterator
from contextlib import suppress
from statistics import median_low
from typing import Any, SupportsIndex, cast

import msgspec
import pytest

from jobrunner.master.apply.handover import hand_over
from jobrunner.master.config import consensus_info
from jobrunner.master.leader.controller import Controller, LeaderLimits
from jobrunner.master.service.handlers import Master, RequestDispatcher
from jobrunner.master.state.commands import EndSession
from jobrunner.master.state.model import MasterState
from jobrunner.master.views import worker_status
from jobrunner.master.views.tasks import SCANNED_MAX, attempt_list, task_columns
from jobrunner.protocol.balancing import PartitionSizes
from jobrunner.protocol.client import (
    COLUMN_ROWS_MAX,
    AttemptInfo,
    FindJobs,
    GetAttempts,
    GetCluster,
    GetClusterEvents,
    GetColumns,
    GetHistory,
    GetJob,
    ListJobs,
    WorkRetention,
)
from jobrunner.protocol.cluster import DrainWorker, GetSlots
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX
from jobrunner.protocol.status import ClusterInfo, fetch_cluster_info
from jobrunner.protocol.worker import GetMapOutputs, GetWinners
from jobrunner.support.errors import ClusterUnavailable, RequestRefused
from jobrunner.support.ids import Epoch, StageName, TaskId
from jobrunner.support.settings.structs import ClusterSection, Settings
from tests.support.masters.invariants import check_state
from tests.support.masters.large_jobs import LARGE_JOB, MAPS, REDUCES, apply, columns_of, large_state

TASKS = 40_000
TOUCHED_MAX = 4 * SCANNED_MAX  # Column rows that one request may access individually.


class Touches:
    count = 0


class CountedColumn(array):  # type: ignore[type-arg]
    """A column that counts row accesses from Python code. Slice copies are not counted."""

    def __getitem__(self, index: Any) -> Any:
        Touches.count += isinstance(index, int)
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        Touches.count += len(self)
        return super().__iter__()

    def __contains__(self, value: object) -> bool:
        Touches.count += len(self)
        return super().__contains__(value)

    def index(self, value: Any, start: SupportsIndex = 0, stop: SupportsIndex = 1 << 62) -> int:  # type: ignore[override]
        Touches.count += len(self)
        return super().index(value, start, stop)


class CountedStates(bytearray):
    def __getitem__(self, index: Any) -> Any:
        Touches.count += isinstance(index, int)
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[int]:
        Touches.count += len(self)
        return super().__iter__()


class LeadingMaster:
    """A minimal leader that has only a state."""

    settings = Settings()

    def __init__(self, state: MasterState) -> None:
        self.state = state
        self._controller = Controller(Epoch(1), 0.0, LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3))

    def require_leader(self) -> Controller:
        return self._controller

    def now(self) -> float:
        return 0.0

    async def barrier(self) -> None:
        pass


@pytest.fixture(scope="module")
def state() -> MasterState:
    return counted(large_state(TASKS, jobs=3))


def counted(state: MasterState) -> MasterState:
    for stage in state.jobs[LARGE_JOB].all_stages():
        names = [name for name in stage.__struct_fields__ if isinstance(getattr(stage, name), array)]
        assert len(names) == len(columns_of(stage))
        for name in names:
            column = getattr(stage, name)
            setattr(stage, name, CountedColumn(column.typecode, column.tobytes()))
        stage.state = CountedStates(stage.state)
    winners = state.locks.winners[LARGE_JOB, REDUCES]
    winners._positions = CountedColumn("Q", winners._positions.tobytes())
    return state


@pytest.mark.parametrize(
    "request_",
    [
        GetJob(LARGE_JOB),
        ListJobs(),
        FindJobs("j-"),
        GetHistory(LARGE_JOB),
        GetHistory(LARGE_JOB, TaskId(LARGE_JOB, REDUCES, TASKS - 1)),
        GetAttempts(LARGE_JOB),
        GetAttempts(LARGE_JOB, after=f"reduce/{TASKS // 3}"),
        GetAttempts(LARGE_JOB, TaskId(LARGE_JOB, MAPS, TASKS - 1)),
        GetAttempts(LARGE_JOB, failed_only=True),
        GetColumns(LARGE_JOB, MAPS),
        GetColumns(LARGE_JOB, REDUCES, TASKS // 2),
        GetClusterEvents(),
        GetSlots(),
        GetMapOutputs(LARGE_JOB, MAPS, 0),
        GetWinners(LARGE_JOB),
        DrainWorker(3, on=False),
    ],
    ids=lambda request: f"{type(request).__name__}-{getattr(request, 'after', '')}",
)
def test_no_request_scans_all_tasks(state: MasterState, request_: msgspec.Struct) -> None:
    """Regression test: `jobrunner logs` on a million-task job stalled the leader long enough to cause an election."""
    requests = RequestDispatcher(cast("Master", LeadingMaster(state)))
    Touches.count = 0
    # The job has no winners to publish yet.
    with suppress(ClusterUnavailable):
        asyncio.run(requests.handle(request_))

    # `pack_sizes` makes one pass in C, whose result all workers share.
    if isinstance(request_, GetMapOutputs):
        Touches.count -= TASKS
    assert Touches.count <= TOUCHED_MAX


def test_cluster_status_does_not_scan_all_tasks(state: MasterState) -> None:
    """Regression test: `cluster status` counted each draining worker's outputs task by task."""
    for session in state.sessions.live.values():
        state.sessions.drain(session, on=True, reason="")
    Touches.count = 0
    infos = worker_status.worker_page(state, set())[0]
    assert Touches.count <= TOUCHED_MAX
    assert sum(info.needed for info in infos) == TASKS
    for session in state.sessions.live.values():
        state.sessions.drain(session, on=False, reason="")


def test_cluster_status_comes_in_pages_that_fit_a_frame() -> None:
    """Regression test: with thousands of workers and their attempts, `cluster status` did not fit a frame."""
    state = large_state(10, workers=700)
    apply(state, EndSession(next(iter(state.sessions.live)), "gone"))
    sizes = []

    async def call(request: GetCluster) -> ClusterInfo:
        workers, next = worker_status.worker_page(state, after=request.after, bytes_max=16_384)
        sizes.append(len(msgspec.msgpack.encode(workers)))
        return ClusterInfo("c", 0, 1, [], workers, {}, consensus_info(ClusterSection(), voters=1), next)

    whole = asyncio.run(fetch_cluster_info(call))
    assert [worker.id for worker in whole.workers] == list(range(700)) and whole.next is None
    assert whole.workers[0].state == "lost"
    assert len(sizes) > 1 and max(sizes) <= 16_384
    assert len(worker_status.worker_page(state)[0]) == worker_status.WORKERS_MAX


def test_draining_worker_counts_only_its_own_outputs() -> None:
    """Regression test: for each draining worker, each poll and each status visited all unfinished tasks."""
    state = counted(large_state(TASKS, workers=400))
    job = state.jobs[LARGE_JOB]
    job.submit = msgspec.structs.replace(job.submit, keeps=WorkRetention.WORKERS)
    sessions = list(state.sessions.live)
    for session in sessions[:40]:
        hand_over(state, session)
    assert job.stages[MAPS].open_count == TASKS // 10
    Touches.count = 0
    assert worker_status.outputs_needed(state, sessions[0]) == TASKS // 400
    assert Touches.count <= 5 * TASKS // 400


def test_loss_of_a_worker_reads_only_its_own_outputs() -> None:
    """Regression test: each loss scanned the owners of all tasks, which blocked every master for seconds."""
    state = counted(large_state(TASKS, workers=400))
    maps = state.jobs[LARGE_JOB].stages[MAPS]
    Touches.count = 0
    apply(state, EndSession(next(iter(state.sessions.live)), "gone"))
    assert maps.open_count == TASKS // 400
    assert Touches.count <= 20 * maps.open_count


def all_attempts(state: MasterState, request: GetAttempts) -> list[AttemptInfo]:
    found, pages = [], 0
    while pages == 0 or request.after:
        page = attempt_list(state, request, bytes_max=20_000)
        request = msgspec.structs.replace(request, after=page.next)
        found += page.attempts
        pages += 1
    assert pages > 1
    return found


def test_attempt_pages_have_no_gaps_or_duplicates() -> None:
    """An off-by-one cursor would hide attempts."""
    state = large_state(3_000)
    check_state(state)
    found = [info.attempt for info in all_attempts(state, GetAttempts(LARGE_JOB))]
    assert len(found) == len(set(found)) == 3_000 + 1_500
    few = all_attempts(state, GetAttempts(LARGE_JOB, limit=100))
    assert [info.attempt for info in few] == found
    with pytest.raises(RequestRefused, match="must be the value of `next`"):
        attempt_list(state, GetAttempts(LARGE_JOB, after="nowhere/x"), bytes_max=1_000)


def test_open_tasks_without_attempts_do_not_end_pagination() -> None:
    """A page can be empty if it covers only reopened tasks."""
    state = large_state(2 * SCANNED_MAX + 10)
    stage = state.jobs[LARGE_JOB].stages[MAPS]
    for partition in range(2 * SCANNED_MAX):
        stage.forget_output(partition)
    page = attempt_list(state, GetAttempts(LARGE_JOB), bytes_max=100_000)
    assert (page.attempts, page.next) == ([], f"map/{SCANNED_MAX}")


def test_columns_include_duration_and_worker_of_each_task(state: MasterState) -> None:
    """The timeline is drawn from these columns alone."""
    first = task_columns(state, GetColumns(LARGE_JOB, MAPS))
    rest = task_columns(state, GetColumns(LARGE_JOB, MAPS, COLUMN_ROWS_MAX))
    assert [len(page.columns.state) for page in (first, rest)] == [COLUMN_ROWS_MAX, TASKS - COLUMN_ROWS_MAX]
    assert first.tasks == TASKS
    assert array("I", rest.columns.began_ms)[0] == COLUMN_ROWS_MAX
    assert {len(getattr(first.columns, name)) for name in ("began_ms", "ran_ms", "read_kib", "written_kib")} == {
        4 * COLUMN_ROWS_MAX
    }
    assert len(first.columns.worker) == 2 * COLUMN_ROWS_MAX
    assert len(msgspec.msgpack.encode(first)) < FRAME_BYTES_MAX
    assert task_columns(state, GetColumns(LARGE_JOB, MAPS, 10 * TASKS)).columns.state == b""
    with pytest.raises(RequestRefused, match="its stages are map, reduce"):
        task_columns(state, GetColumns(LARGE_JOB, StageName("x")))


@pytest.mark.parametrize("known", [0, 1, 4, 7])
def test_median_partition_is_computed_without_listing_all(known: int) -> None:
    """Regression test: each status request sorted a list of a million partitions."""
    sizes = PartitionSizes(bytes={number: 10 + number for number in range(known)})
    for partitions in range(max(1, known), 16):
        every = [*sizes.bytes.values(), *[0] * (partitions - known)]
        assert sizes.median_partition_bytes(partitions) == median_low(every)
