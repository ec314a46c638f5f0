"""Masters compare their states in bounded parts; who differs from a majority stops."""

from itertools import pairwise

import msgspec
import pytest

from jobrunner.errors import CorruptData
from jobrunner.ids import Epoch, JobId, MemberId, StageName
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.group.corruption_check import (
    KEPT_MAX,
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
from tests.support.fake_cluster import state_with_tasks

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


def test_a_walk_comes_to_its_end_and_says_the_same_of_a_restored_state() -> None:
    """A healthy master that was restored from a snapshot would be stopped."""
    state = state_with_tasks(500)
    parts = walk(state, 64)
    assert len(parts) > 8
    assert parts == walk(decode_state(encode_state(state)), 64)
    assert parts != walk(state_with_tasks(499), 64)


@pytest.mark.parametrize("column", ["last_attempt", "last_token", "done_token", "owner", "digest", "bytes"])
def test_any_row_of_any_column_shows(column: str) -> None:
    """A part that is walked past without a look may differ for ever."""
    state = state_with_tasks(300)
    before = walk(state, 64)
    getattr(state.jobs[JobId("j-1")].stages[StageName("map")], column)[217] += 1
    assert walk(state, 64) != before


def test_a_part_of_a_large_state_is_small() -> None:
    """A look that encoded a million tasks would hold up every heartbeat."""
    state = state_with_tasks(20_000)
    assert max(len(part) for part in walk(state, PART_ROWS)) < 400_000


def test_a_walk_whose_job_is_forgotten_begins_again() -> None:
    """The leader's place in the walk may name what is gone when the entry is applied."""
    data, cursor = encode_part(MasterState(), START._replace(source="j-gone", row=3), PART_ROWS)
    assert (data, cursor) == (b"", START)


def test_a_majority_names_the_odd_one() -> None:
    """Also the leader may be the odd one."""
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("x")}, hashed("x")) == HashComparison()
    assert compare_hashes(3, {A: hashed("x"), B: hashed("y"), C: hashed("y")}, hashed("x")) == HashComparison(
        differing=(A,)
    )
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y")}, hashed("x")) == HashComparison(
        differing=(C,)
    )


def test_without_a_majority_nobody_is_stopped() -> None:
    """With one master down, one of two is wrong, and nobody knows which."""
    assert compare_hashes(3, {A: hashed("x"), B: hashed("y")}, hashed("x")) == HashComparison(undecided=True)
    assert compare_hashes(4, {A: hashed("x"), B: hashed("x"), C: hashed("y")}, hashed("x")) == HashComparison(
        undecided=True
    )


def test_answers_of_another_version_or_entry_say_nothing() -> None:
    """An upgrade of one master after the other would stop the first."""
    assert (
        compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y", version="2")}, hashed("x"))
        == HashComparison()
    )
    assert compare_hashes(3, {A: hashed("x"), B: hashed("x"), C: hashed("y", index=6)}, hashed("x")) == HashComparison()


def test_the_one_that_is_named_stops_and_the_others_do_not() -> None:
    """And again on the next start, when it reads the entry: with exit status 5."""
    stop = StopMaster(A, 7, "its hash differs")
    with pytest.raises(CorruptData, match="state differs from the other masters' since entry 7") as raised:
        CorruptionCheck(A, version="1", check_s=1).applied(9, stop, MasterState())
    assert raised.value.exit_status == 5
    CorruptionCheck(B, version="1", check_s=1).applied(9, stop, MasterState())


def test_an_idle_cluster_is_walked_once_and_then_left_alone() -> None:
    """Nobody wants an entry a second for ever where nothing happens."""
    state, agreement = state_with_tasks(20_000), CorruptionCheck(A, version="1", check_s=1)
    now, looks = 0.0, 0
    while (command := agreement.due(state, now)) is not None:
        assert agreement.due(state, now) is None, "sooner than asked for"
        looks += 1
        agreement.applied(looks, command, state)
        now += 1
    assert 8 < looks < 20
    agreement.applied(looks + 1, EndDelay(1), state)  # type: ignore[arg-type]
    assert agreement.due(state, now + 1) == HashState("", 0, PART_ROWS)
    assert CorruptionCheck(A, version="1", check_s=0).due(state, now + 1) is None


def test_only_so_many_hashes_are_remembered() -> None:
    """A master that runs for a year would remember each."""
    agreement = CorruptionCheck(A, version="1", check_s=1)
    for index in range(1, 100):
        agreement.applied(index, HashState("", 0, 10), MasterState())
    assert agreement.at(99 - KEPT_MAX) is None
    assert agreement.at(99) == agreement.newest
    agreement.restored()
    assert agreement.at(99) is None


def test_the_new_commands_change_no_state_and_survive_the_log() -> None:
    """They are a question and a verdict; the state is what it was."""
    state = state_with_tasks(3)
    before = msgspec.msgpack.encode(encode_state(state))
    for command in (HashState("", 0, 10), StopMaster(A, 7, "differs")):
        entry = decode_entry(encode_entry(CommandEntry(1, 5, Epoch(0), command)))
        assert entry.command == command
        assert apply_entry(state, entry) is None
    assert msgspec.msgpack.encode(encode_state(state)) == before


def looks(agreement: CorruptionCheck, state: MasterState, until: int, *, settled: bool) -> list[int]:
    """When, in tenths of a second, an idle state is looked at."""
    times = []
    for tenth in range(until):
        command = agreement.due(state, tenth / 10)
        if command is not None:
            times.append(tenth)
            agreement.applied(tenth, command, state)
            if not settled:
                agreement.mark_inconclusive()
    return times


def test_an_idle_state_is_walked_again_until_all_have_answered() -> None:
    """A master whose state differs, and that was slow to say so, would be found only when something changes."""
    state = MasterState()
    agreement = CorruptionCheck(A, version="1", check_s=0.1)
    times = looks(agreement, state, 300, settled=False)
    pauses = [after - before for before, after in pairwise(times)]
    assert pauses[:6] == sorted(pauses[:6]), pauses
    assert pauses[5] >= 16
    assert 64 <= max(pauses) <= 66  # One tick more or less.
    assert len(looks(agreement, state, 1000, settled=True)) <= 1


def test_an_idle_state_on_which_all_agree_is_looked_at_once() -> None:
    """An idle cluster would write to its disks for ever."""
    state = MasterState()
    assert looks(CorruptionCheck(A, version="1", check_s=0.1), state, 300, settled=True) == [0]
