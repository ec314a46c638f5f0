"""The corruption check, which compares state hashes in bounded chunks and stops a diverged master."""

from itertools import pairwise
from operator import attrgetter

import msgspec
import pytest

from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.group.corruption_check import (
    HASHES_KEPT_MAX,
    PART_ROWS,
    START,
    CorruptionCheck,
    HashComparison,
    StateHash,
    compare_hashes,
    encode_part,
)
from jobrunner.master.state.commands import CommandEntry, EndDelay, HashState, StopMaster, decode_entry, encode_entry
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import Epoch, JobId, MemberId, StageName
from tests.support.masters.fake_cluster import state_with_tasks

A, B, C = MemberId("a"), MemberId("b"), MemberId("c")


def walk(state: MasterState, rows: int) -> list[bytes]:
    parts, cursor = [], START
    while True:
        data, cursor = encode_part(state, cursor, rows)
        parts.append(data)
        if cursor == START:
            return parts


def hashed(value: str, index: int = 7, version: str = "1") -> StateHash:
    return StateHash(index, version, value)


def test_scan_terminates_and_matches_restored_state() -> None:
    """A healthy master that was restored from a snapshot must not be stopped."""
    state = state_with_tasks(500)
    parts = walk(state, 64)
    assert len(parts) > 8
    assert parts == walk(decode_state(encode_state(state)), 64)
    assert parts != walk(state_with_tasks(499), 64)


@pytest.mark.parametrize("column", ["last_attempt", "last_token", "done_token", "owner", "digest", "bytes"])
def test_change_in_any_row_or_column_is_detected(column: str) -> None:
    """Data that the scan skips could stay diverged forever."""
    state = state_with_tasks(300)
    before = walk(state, 64)
    getattr(state.jobs[JobId("j-1")].stages[StageName("map")], column)[217] += 1
    assert walk(state, 64) != before


@pytest.mark.parametrize(
    "field", ["schemas", "has_mixed_schemas", "is_counted", "written", "lacks_lock", "report", "submitted_ms"]
)
def test_change_in_a_field_of_a_job_is_detected(field: str) -> None:
    state = state_with_tasks(3)
    before = walk(state, 64)
    setattr(state.jobs[JobId("j-1")], field, "corrupt")
    assert walk(state, 64) != before


@pytest.mark.parametrize("field", ["speculative", "memory", "isolated"])
def test_change_in_the_retry_state_of_a_task_is_detected(field: str) -> None:
    state = state_with_tasks(3)
    before = walk(state, 64)
    getattr(state.jobs[JobId("j-1")].stages[StageName("map")], field)[1] = "corrupt"
    assert walk(state, 64) != before


@pytest.mark.parametrize(
    ("table", "field"),
    [
        ("event_log", "events"),
        ("event_log", "independent_losses_ms"),
        ("service.keys", "of_client"),
        ("service.keys", "revision"),
        ("sessions", "a_future_field"),
    ],
)
def test_change_outside_the_jobs_is_detected(table: str, field: str) -> None:
    state = state_with_tasks(3)
    before = walk(state, 64)
    setattr(attrgetter(table)(state), field, {"corrupt": {"key": None}})
    assert walk(state, 64) != before


def test_chunk_of_large_state_is_bounded() -> None:
    """Encoding a million tasks at once would delay every heartbeat."""
    state = state_with_tasks(20_000)
    assert max(len(part) for part in walk(state, PART_ROWS)) < 400_000


def test_scan_restarts_when_its_job_is_dropped() -> None:
    """The leader's cursor may refer to a job that is gone by the time the entry is applied."""
    data, cursor = encode_part(MasterState(), START._replace(source="j-gone", row=3), PART_ROWS)
    assert (data, cursor) == (b"", START)


def test_majority_identifies_diverged_master() -> None:
    """The leader itself may be the one that diverged."""
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("x")}, hashed("x")) == HashComparison()
    assert compare_hashes(3, {A: hashed("x"), B: hashed("y"), C: hashed("y")}, hashed("x")) == HashComparison(
        differing=(A,)
    )
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y")}, hashed("x")) == HashComparison(
        differing=(C,)
    )


def test_no_master_is_stopped_without_majority() -> None:
    """With one master down, a mismatch between the other two does not show which is wrong."""
    assert compare_hashes(3, {A: hashed("x"), B: hashed("y")}, hashed("x")) == HashComparison(undecided=True)
    assert compare_hashes(4, {A: hashed("x"), B: hashed("x"), C: hashed("y")}, hashed("x")) == HashComparison(
        undecided=True
    )


def test_hashes_from_other_version_or_entry_are_ignored() -> None:
    """A rolling upgrade would otherwise stop the first upgraded master."""
    assert (
        compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y", version="2")}, hashed("x"))
        == HashComparison()
    )
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y", index=6)}, hashed("x")) == HashComparison()


def test_only_master_named_in_command_stops() -> None:
    """It exits with status 5, and does so again when it replays the entry after a restart."""
    stop = StopMaster(A, 7, "its hash differs")
    with pytest.raises(CorruptData, match="entry 7") as raised:
        CorruptionCheck(A, version="1", check_s=1).applied(9, stop, MasterState())
    assert raised.value.exit_status == 5
    CorruptionCheck(B, version="1", check_s=1).applied(9, stop, MasterState())


def test_idle_cluster_is_scanned_only_once() -> None:
    """An idle cluster should not append a log entry every second."""
    state, agreement = state_with_tasks(20_000), CorruptionCheck(A, version="1", check_s=1)
    now, check_times = 0.0, 0
    while (command := agreement.due(state, now)) is not None:
        assert agreement.due(state, now) is None, "the check is not due yet"
        check_times += 1
        agreement.applied(check_times, command, state)
        now += 1
    assert 8 < check_times < 20
    agreement.applied(check_times + 1, EndDelay(1), state)  # type: ignore[arg-type]
    assert agreement.due(state, now + 1) == HashState("", 0, PART_ROWS)
    assert CorruptionCheck(A, version="1", check_s=0).due(state, now + 1) is None


def test_retained_hashes_are_bounded() -> None:
    """A long-running master must not accumulate them."""
    agreement = CorruptionCheck(A, version="1", check_s=1)
    for index in range(1, 100):
        agreement.applied(index, HashState("", 0, 10), MasterState())
    assert agreement.at(99 - HASHES_KEPT_MAX) is None
    assert agreement.at(99) == agreement.newest
    agreement.restored()
    assert agreement.at(99) is None


def test_check_commands_round_trip_and_leave_state_unchanged() -> None:
    state = state_with_tasks(3)
    before = msgspec.msgpack.encode(encode_state(state))
    for command in (HashState("", 0, 10), StopMaster(A, 7, "differs")):
        entry = decode_entry(encode_entry(CommandEntry(1, 5, Epoch(0), command)))
        assert entry.command == command
        assert apply_entry(state, entry) is None
    assert msgspec.msgpack.encode(encode_state(state)) == before


def check_times(agreement: CorruptionCheck, state: MasterState, until: int, *, settled: bool) -> list[int]:
    """Return the times, in tenths of a second, at which an idle state is checked."""
    times = []
    for tenth in range(until):
        command = agreement.due(state, tenth / 10)
        if command is not None:
            times.append(tenth)
            agreement.applied(tenth, command, state)
            if not settled:
                agreement.mark_inconclusive()
    return times


def test_idle_state_is_rescanned_until_all_masters_respond() -> None:
    """A diverged master that responds late would otherwise go undetected until the state changes."""
    state = MasterState()
    agreement = CorruptionCheck(A, version="1", check_s=0.1)
    times = check_times(agreement, state, 300, settled=False)
    pauses = [after - before for before, after in pairwise(times)]
    assert pauses[:6] == sorted(pauses[:6]), pauses
    assert pauses[5] >= 16
    assert 64 <= max(pauses) <= 66  # Within one tick.
    assert len(check_times(agreement, state, 1000, settled=True)) <= 1


def test_idle_state_is_checked_once_if_all_masters_agree() -> None:
    """An idle cluster must not keep writing to its disks."""
    state = MasterState()
    assert check_times(CorruptionCheck(A, version="1", check_s=0.1), state, 300, settled=True) == [0]
