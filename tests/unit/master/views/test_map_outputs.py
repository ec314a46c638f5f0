"""The locations of map outputs: a worker's copy equals the masters' table, and the leader's work is shared."""

import asyncio
import random
from array import array
from typing import cast

import pytest
from msgspec.structs import replace

from jobrunner.master.state.commands import EndSession
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.state.tasks import StageRecord, TaskEvent, TaskState
from jobrunner.master.views import map_outputs
from jobrunner.master.views.map_outputs import MapOutputsCache
from jobrunner.protocol.client import WorkRetention
from jobrunner.protocol.map_outputs import MapOutputsReader, pack_column
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.worker import GetMapOutputs, MapOutputsPart, OutputPlace
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.ids import SessionId, Token
from jobrunner.worker.daemon.artifact_cache import update_locations
from tests.support.masters.large_jobs import LARGE_JOB, MAPS, apply, large_state

TASKS = 4_000
WORKERS = 40
PART_BYTES = 8_192


@pytest.fixture
def state() -> MasterState:
    state = large_state(TASKS, workers=WORKERS)
    rng = random.Random(1)
    maps_of(state).digest = array("Q", [rng.getrandbits(64) for _ in range(TASKS)])
    maps_of(state).bytes = array("Q", [rng.randrange(30_000_000, 34_000_000) for _ in range(TASKS)])
    return state


def maps_of(state: MasterState) -> StageRecord:
    return state.jobs[LARGE_JOB].stages[MAPS]


def update(reader: MapOutputsReader, cache: MapOutputsCache, state: MasterState) -> int:
    """Bring a worker's copy up to date, and return the bytes that it received."""
    received = 0
    while True:
        part = cache.part(state, reader.request(0))
        assert len(part.data) <= PART_BYTES
        received += len(part.data)
        if reader.add(part):
            return received


def lose_worker(state: MasterState) -> list[int]:
    """End a session, and return the tasks whose output it stored."""
    session = next(iter(state.sessions.live))
    lost = maps_of(state).outputs_at(session)
    apply(state, EndSession(session, "gone"))
    return lost


def rerun(state: MasterState, partitions: list[int]) -> None:
    maps = maps_of(state)
    owners = list(state.sessions.live)
    for partition in partitions:
        maps.transition(partition, TaskEvent.FINISHED)
        owner = owners[partition % len(owners)]
        maps.record_output(partition, attempt=1, token=Token(2**40 + partition), owner=owner, digest=7, bytes=0)


def check_copy(reader: MapOutputsReader, state: MasterState) -> None:
    maps = maps_of(state)
    outputs = reader.outputs
    assert outputs is not None and outputs.version == maps.version
    assert (outputs.attempt, outputs.token) == (list(maps.done_attempt), list(maps.done_token))
    assert outputs.digest == list(maps.digest)
    assert all(size <= bound <= 2 * size for size, bound in zip(maps.bytes, outputs.bytes, strict=True))
    for partition, number in enumerate(outputs.owner):
        owner = outputs.owners[number]
        if maps.state_of(partition) == TaskState.DONE:
            session = state.sessions.live[SessionId(maps.owner[partition])]
            assert (owner.place, owner.directory, owner.address) == (
                OutputPlace.WORKER,
                session.directory,
                session.address,
            )
        else:
            assert (owner.place, owner.address) == (OutputPlace.MISSING, "")


def test_table_is_compact_and_encoded_once(state: MasterState, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: each worker's pages were built for it alone, so the start of a reduce stage deposed leaders."""
    packed = []

    def counting(column: "array[int]") -> bytes:
        packed.append(len(column))
        return pack_column(column)

    monkeypatch.setattr(map_outputs, "pack_column", counting)
    cache = MapOutputsCache(PART_BYTES)
    for _ in range(10):
        reader = MapOutputsReader(LARGE_JOB, MAPS)
        assert update(reader, cache, state) <= 11 * TASKS
    check_copy(reader, state)
    assert packed == [TASKS] * 4


def test_only_changes_are_sent_after_a_loss(state: MasterState) -> None:
    cache = MapOutputsCache(PART_BYTES)
    reader = MapOutputsReader(LARGE_JOB, MAPS)
    update(reader, cache, state)
    before = reader.outputs
    assert before is not None
    tokens = list(before.token)
    lost = lose_worker(state)
    assert update(reader, cache, state) <= 30 * len(lost)
    check_copy(reader, state)
    rerun(state, lost)
    assert update(reader, cache, state) <= 50 * len(lost)
    check_copy(reader, state)
    assert update(reader, cache, state) <= 50
    assert before.token == tokens, "a running attempt may still use the old value"


@pytest.mark.parametrize("seed", range(4))
def test_copies_converge_despite_losses_and_failovers(state: MasterState, seed: int) -> None:
    """The table changes between any two responses, and a new leader may not remember the changes."""
    rng = random.Random(seed)
    cache = MapOutputsCache(PART_BYTES)
    readers = [MapOutputsReader(LARGE_JOB, MAPS) for _ in range(3)]
    lost: list[int] = []

    for _ in range(150):
        choice = rng.random()
        if choice < 0.1:
            lost += lose_worker(state)
        elif choice < 0.2:
            rerun(state, lost[:150])
            del lost[:150]
        elif choice < 0.22:
            state = decode_state(encode_state(state))
        else:
            reader = rng.choice(readers)
            if reader.add(cache.part(state, reader.request(0))):
                check_copy(reader, state)

    for reader in readers:
        update(reader, cache, state)
        check_copy(reader, state)


class FakeMaster:
    """Both a MasterClient and the connection to a follower."""

    def __init__(self, state: MasterState, *, follower: "FakeMaster | None" = None, parts_max: int = 100) -> None:
        self.parts = 0
        self._state = state
        self._follower = follower
        self._parts_max = parts_max
        self._cache = MapOutputsCache(PART_BYTES)

    def any_follower(self) -> "FakeMaster | None":
        return self._follower

    async def call(self, request: GetMapOutputs, timeout_s: float = 0) -> MapOutputsPart:
        assert request.stale == (self._follower is None)
        if self.parts == self._parts_max:
            raise ClusterUnavailable("down")
        self.parts += 1
        return self._cache.part(self._state, request)


@pytest.mark.parametrize(("case", "leader_parts"), [("equal", 1), ("ahead", 1), ("fails", 3)])
def test_follower_sends_the_rest_of_a_large_table(state: MasterState, case: str, leader_parts: int) -> None:
    copy = decode_state(encode_state(state))
    if case == "ahead":
        maps_of(copy).record_change(0)
    follower = FakeMaster(copy, parts_max={"fails": 2}.get(case, 100))
    leader = FakeMaster(state, follower=follower)
    reader = MapOutputsReader(LARGE_JOB, MAPS)
    asyncio.run(update_locations(cast("MasterClient", leader), reader, 0, timeout_s=1))
    check_copy(reader, copy)
    assert leader.parts == leader_parts


def test_finished_output_of_a_lost_worker_is_in_the_checkpoint(state: MasterState) -> None:
    job = state.jobs[LARGE_JOB]
    job.submit = replace(job.submit, keeps=WorkRetention.CHECKPOINT)
    del state.sessions.live[SessionId(maps_of(state).owner[0])]
    reader = MapOutputsReader(LARGE_JOB, MAPS)
    update(reader, MapOutputsCache(PART_BYTES), state)
    assert reader.outputs is not None
    places = [reader.outputs.owners[number].place for number in reader.outputs.owner[:2]]
    assert places == [OutputPlace.CHECKPOINT, OutputPlace.WORKER]
