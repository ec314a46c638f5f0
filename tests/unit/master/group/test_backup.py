"""Backup integrity, and fencing of the old cluster's clients after a restore."""

from random import Random

import pytest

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
from jobrunner.protocol.locks import Acquire, LockGrant, Put, Transact
from jobrunner.support.errors import CorruptData, LogTooNew, RequestRefused
from jobrunner.support.ids import ClientId, Epoch, MemberId
from tests.simulation.cluster.snapshot_entries import entries_of_jobs, entries_of_locks, replay
from tests.support.masters.fake_cluster import HOST, JOB, FakeCluster, finish_maps, start_job
from tests.support.masters.invariants import check_state
from tests.support.masters.lock_invariants import broken_locks

NOW_MS = 1_800_000_000_000
ABOUT = BackupInfo(
    cluster_id="c", member=MemberId("m"), index=7, epoch=3, made_ms=NOW_MS, complete=True, masters=3,
    slots=2, settings="[raft]\n",
)  # fmt: skip


def apply(state: MasterState, command: object) -> object:
    return apply_entry(state, CommandEntry(1, NOW_MS, Epoch(2), command))  # type: ignore[arg-type]


def test_backup_round_trips_and_corruption_is_rejected() -> None:
    """An undetected corruption would restore a different state, with no replica to compare against."""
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


def test_backup_from_newer_version_requires_upgrade() -> None:
    """If it were reported as corrupt, the operator might discard it."""
    data = encode_backup(Backup(ABOUT, b""))
    with pytest.raises(LogTooNew, match="format 2"):
        decode_backup(data[:8] + b"\x02" + data[9:], "f")


def test_restored_tokens_exceed_all_previously_issued_ones() -> None:
    """A holder from the old cluster that is still writing must not outrank one from the new cluster."""
    state = MasterState()
    state.locks.last_token = 41
    reset_for_new_group(state, NOW_MS)
    assert state.locks.last_token == NOW_MS // 1000 * 2**20 < TOKEN_MAX
    higher = state.locks.last_token = state.locks.last_token + 10**12
    reset_for_new_group(state, NOW_MS)
    assert state.locks.last_token >= higher


@pytest.mark.parametrize("now_ms", [0, -1, 999, (1 << 53) * 1000])
def test_implausible_clock_is_rejected_as_token_source(now_ms: int) -> None:
    """Tokens derived from 1970 would be too low, and not every store can compare tokens above 2^53."""
    with pytest.raises(RequestRefused, match="clock"):
        reset_for_new_group(MasterState(), now_ms)


def test_restore_ends_all_sessions_and_releases_or_delays_their_holdings() -> None:
    """A lock released after the backup would otherwise be kept alive forever by its client's keepalives."""
    state = MasterState()
    apply(state, RegisterSession("d", "p", 0, "a:1", 1, HOST, 2))
    one, two = (ClientId(apply(state, BeginClient(key, key, 1000))) for key in "ab")  # type: ignore[call-overload]
    held = apply(state, RunOperation(one, 1, 1, Acquire("x", False, True, 500)))
    assert isinstance(held, LockGrant)
    apply(state, RunOperation(two, 1, 1, Acquire("x", False, True, 500)))
    apply(state, RunOperation(one, 2, 1, Transact([], [Put("stays", b"1"), Put("goes", b"1", True)], [])))
    reset_for_new_group(state, NOW_MS)
    assert not state.sessions.live and not state.service.clients.live
    assert list(state.service.keys.items) == ["stays"]
    assert list(state.service.names.locks["x"].delays) == [held.token]
    assert not list(broken_locks(state.service))
    check_state(state)


def test_event_history_records_time_of_restore() -> None:
    """Attempts and map output must not appear to have been lost in 1970."""
    cluster = FakeCluster()
    cluster.propose(RaiseLevel(1))
    start_job(cluster, maps=4)
    finish_maps(cluster)
    history = cluster.state.jobs[JOB].history
    assert history is not None
    before = history.count
    reset_for_new_group(cluster.state, NOW_MS)
    assert {event.at_ms for event in history.events()[before:]} == {NOW_MS}


@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.long
@pytest.mark.ci_cases("1")
def test_group_can_be_restored_from_any_point_in_log(seed: int) -> None:
    """A disaster can occur at any time."""
    rng = Random(seed)
    for entries in (entries_of_jobs(seed, hosts=False), entries_of_locks(seed)):
        state, done = MasterState(), 0
        for point in sorted(rng.sample(range(len(entries) + 1), min(5, len(entries)))):
            replay(state, entries[done:point])
            done = point
            anew = decode_state(encode_state(state))
            reset_for_new_group(anew, NOW_MS)
            check_state(anew)
            assert not list(broken_locks(anew.service))
            assert not any(anew.assigned.by_session.values()) and list(anew.jobs) == list(state.jobs)
            assert encode_state(decode_state(encode_state(anew))) == encode_state(anew)
