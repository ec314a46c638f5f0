"""A backup is whole or refused, and what begins with it can hurt nobody who knew another course of events."""

from random import Random

import pytest

from jobrunner.errors import CorruptData, LogTooNew, Refused
from jobrunner.ids import ClientId, Epoch, MemberId
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.group.backup import (
    TOKEN_MAX,
    Backup,
    BackupInfo,
    decode_backup,
    encode_backup,
    reset_for_new_group,
    state_of,
)
from jobrunner.master.state.commands import BeginClient, CommandEntry, RaiseLevel, RegisterSession, RunOperation
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.protocol.locks import Acquire, Granted, Put, Transact
from tests.simulation.cluster.snapshot_entries import entries_of_jobs, entries_of_locks, replay
from tests.support.fake_cluster import HOST, JOB, FakeCluster, finish_maps, start_job
from tests.support.lock_invariants import broken_locks
from tests.support.master_invariants import check_state

NOW_MS = 1_800_000_000_000
ABOUT = BackupInfo(
    cluster_id="c", member=MemberId("m"), index=7, epoch=3, made_ms=NOW_MS, complete=True, masters=3, hash_seed=5,
    slots=2, settings="[raft]\n",
)  # fmt: skip


def apply(state: MasterState, command: object) -> object:
    return apply_entry(state, CommandEntry(1, NOW_MS, Epoch(2), command))  # type: ignore[arg-type]


def test_a_backup_reads_back_and_any_damage_is_refused() -> None:
    """A backup that lost a byte on a tape would come back as another state, with nobody to ask."""
    backup = Backup(ABOUT, encode_state(MasterState()))
    data = encode_backup(backup)
    assert decode_backup(data, "f") == backup
    assert encode_state(state_of(backup, "f")) == backup.state
    for place in range(len(data)):
        damaged = data[:place] + bytes((data[place] ^ 1,)) + data[place + 1 :]
        with pytest.raises((CorruptData, LogTooNew)):
            decode_backup(damaged, "f")
    for cut in (0, 5, 40, len(data) - 1):
        with pytest.raises(CorruptData):
            decode_backup(data[:cut], "f")


def test_a_backup_of_a_newer_version_asks_for_an_upgrade() -> None:
    """Called damaged it would be thrown away."""
    data = encode_backup(Backup(ABOUT, b""))
    with pytest.raises(LogTooNew, match="version 2"):
        decode_backup(data[:8] + b"\x02" + data[9:], "f")


def test_tokens_go_on_above_all_that_can_have_been_given_out() -> None:
    """A holder of the old cluster, still writing, must not have a higher token than one of the new."""
    state = MasterState()
    state.locks.last_token = 41
    reset_for_new_group(state, NOW_MS)
    assert state.locks.last_token == NOW_MS // 1000 * 2**20 < TOKEN_MAX
    higher = state.locks.last_token = state.locks.last_token + 10**12
    reset_for_new_group(state, NOW_MS)
    assert state.locks.last_token >= higher


@pytest.mark.parametrize("now_ms", [0, -1, 999, (1 << 53) * 1000])
def test_a_clock_that_cannot_be_right_makes_no_tokens(now_ms: int) -> None:
    """Tokens from the year 1970 are below those of yesterday; above 2^53 not every store can compare them."""
    with pytest.raises(Refused, match="clock"):
        reset_for_new_group(MasterState(), now_ms)


def test_all_sessions_are_over_and_what_they_held_is_closed_or_gone() -> None:
    """A client that released its lock after the backup was made would keep it for ever, by keepalives for another."""
    state = MasterState()
    apply(state, RegisterSession("d", "p", 0, "a:1", 1, HOST, 2))
    one, two = (ClientId(apply(state, BeginClient(key, key, 1000))) for key in "ab")  # type: ignore[call-overload]
    held = apply(state, RunOperation(one, 1, 1, Acquire("x", False, True, 500)))
    assert isinstance(held, Granted)
    apply(state, RunOperation(two, 1, 1, Acquire("x", False, True, 500)))
    apply(state, RunOperation(one, 2, 1, Transact([], [Put("stays", b"1"), Put("goes", b"1", True)], [])))
    reset_for_new_group(state, NOW_MS)
    assert not state.sessions.live and not state.service.clients.live
    assert list(state.service.keys.items) == ["stays"]
    assert list(state.service.names.locks["x"].delays) == [held.token]
    assert not list(broken_locks(state.service))
    check_state(state)


def test_stories_say_when_the_masters_began_anew() -> None:
    """Attempts and map output would have been lost in 1970, before the job was submitted."""
    cluster = FakeCluster()
    cluster.propose(RaiseLevel(2))
    start_job(cluster, maps=4)
    finish_maps(cluster)
    story = cluster.state.jobs[JOB].story
    assert story is not None
    before = story.count
    reset_for_new_group(cluster.state, NOW_MS)
    assert {event.at_ms for event in story.events()[before:]} == {NOW_MS}


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_group_may_begin_at_any_moment_of_another(seed: int) -> None:
    """An operator does not choose the moment of a disaster."""
    rng = Random(seed)
    for entries in (entries_of_jobs(seed), entries_of_locks(seed)):
        state, done = MasterState(), 0
        for point in sorted(rng.sample(range(len(entries) + 1), min(5, len(entries)))):
            replay(state, entries[done:point])
            done = point
            anew = decode_state(encode_state(state))
            reset_for_new_group(anew, NOW_MS)
            check_state(anew)
            assert not list(broken_locks(anew.service))
            assert not any(anew.attempts.values()) and list(anew.jobs) == list(state.jobs)
            assert encode_state(decode_state(encode_state(anew))) == encode_state(anew)
