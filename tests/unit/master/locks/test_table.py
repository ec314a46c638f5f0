"""Sessions, leases and the lock table."""

import msgspec
import pytest

from jobrunner.master.leader.leases import Leases
from jobrunner.master.locks.sessions import SessionTable, WorkerSession
from jobrunner.master.locks.table import LockTable, PackedWinners, SealedOutput
from jobrunner.protocol.values import HostInfo, OutputFile
from jobrunner.support.ids import SessionId, StageName, Token, job_id_from_number

JOB, OTHER = job_id_from_number(1), job_id_from_number(2)
REDUCE = StageName("reduce")


def session(id: int, directory: str = "d", process: str = "p") -> WorkerSession:
    return WorkerSession(SessionId(id), directory, process, 0, "a:1", 1, HostInfo("h", "b", "n"), 2)


def claim(token: int) -> SealedOutput:
    return SealedOutput(0, Token(token), SessionId(1), [OutputFile("main", "part-00000.txt", 1, 1, "crc32:00")], 7)


def test_sealed_partition_keeps_its_winner() -> None:
    """Otherwise a resumed attempt could replace output that readers have seen."""
    table = LockTable()
    first = table.seal(JOB, REDUCE, 0, claim(5))
    assert table.seal(JOB, REDUCE, 0, claim(6)) == first
    assert table.winner(JOB, REDUCE, 0) == first
    assert table.winner(OTHER, REDUCE, 0) is None


@pytest.mark.parametrize("count", [0, 1, 15, 16, 300, 70_000])
def test_packed_winners_match_snapshot_map_encoding(count: int) -> None:
    """Snapshots must remain readable across versions in both directions."""
    plain = {count - 1 - n: claim(n) for n in range(count)}  # Sealed in reverse order.
    claims = PackedWinners()
    for partition, one in plain.items():
        claims.add(partition, one)
    encoded = msgspec.msgpack.encode(plain)
    assert bytes(claims.pack()) == encoded
    found = PackedWinners.unpack(msgspec.Raw(encoded))
    assert bytes(found.pack()) == encoded
    assert list(found) == sorted(plain)
    assert len(found) == count
    assert all(found[partition] == plain[partition] for partition in list(plain)[::997])
    assert count not in found
    assert found.get(-1) is None
    if count:
        with pytest.raises(ValueError, match="has a winner"):
            found.add(0, claim(1))


def test_tokens_strictly_increase() -> None:
    """A reused token would let an old attempt impersonate a new one."""
    table = LockTable()
    assert [table.next_token() for _ in range(3)] == [1, 2, 3]


def test_path_is_reserved_by_one_job_until_it_releases_it() -> None:
    """Two jobs would mix their files in one directory."""
    table = LockTable()
    assert table.reserve_path("/out", JOB) == JOB
    assert table.reserve_path("/out", OTHER) == JOB
    table.release_path("/out", OTHER)
    assert table.reserve_path("/out", OTHER) == JOB
    table.release_path("/out", JOB)
    assert table.reserve_path("/out", OTHER) == OTHER


def test_new_process_replaces_session_of_same_directory() -> None:
    """Otherwise two sessions would own the blocks on one disk."""
    table = SessionTable()
    assert table.register(session(1)) is None
    assert table.find_process("d", "p") == session(1)
    assert table.find_process("d", "p2") is None
    assert table.register(session(2, process="p2")) == session(1)
    assert list(table.live) == [2]


def test_ending_session_is_idempotent_and_marks_worker_lost() -> None:
    """Two successive leaders may both expire it."""
    table = SessionTable()
    table.register(session(1))
    assert table.end(SessionId(1)) == session(1)
    assert table.end(SessionId(1)) is None
    assert list(table.lost) == ["d"]
    table.register(session(3))
    assert not table.lost


def test_lease_expires_at_ttl_and_not_before() -> None:
    """Early expiry discards work, and late expiry leaves tasks waiting for a dead worker."""
    leases = Leases(5.0)
    leases.track_only([SessionId(1), SessionId(2)], 0.0)
    leases.renew(SessionId(2), 4.0)
    assert leases.lost(4.9) == []
    assert [id for id, _ in leases.lost(5.0)] == [1]
    assert [id for id, _ in leases.lost(9.0)] == [1, 2]


def test_leader_pause_extends_every_lease() -> None:
    """Otherwise a paused leader would expire every worker on resuming."""
    leases = Leases(5.0)
    leases.track_only([SessionId(1)], 0.0)
    leases.extend_all(60.0)
    assert leases.lost(64.0) == []
    assert leases.lost(65.0)


def test_dead_process_expires_immediately_unless_lease_is_renewed() -> None:
    """Its tasks need not wait for the lease, but a heartbeat must override a false detection."""
    leases = Leases(5.0)
    leases.track_only([SessionId(1)], 0.0)
    leases.give_up(SessionId(1), "its process exited")
    assert leases.lost(0.1) == [(1, "its process exited")]
    leases.renew(SessionId(1), 0.2)
    assert leases.lost(0.3) == []


def test_ended_sessions_are_no_longer_tracked() -> None:
    """Otherwise the leader would propose their expiry indefinitely."""
    leases = Leases(5.0)
    leases.track_only([SessionId(1)], 0.0)
    leases.track_only([], 1.0)
    assert leases.lost(100.0) == []
