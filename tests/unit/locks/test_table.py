"""Sessions, leases and the lock table."""

import msgspec
import pytest

from jobrunner.ids import SessionId, StageName, Token, job_id_from_number
from jobrunner.locks.sessions import SessionTable, WorkerSession
from jobrunner.locks.table import LockTable, PackedWinners, SealedOutput
from jobrunner.master.leader.leases import Leases
from jobrunner.protocol.values import HostInfo, OutputFile

JOB, OTHER = job_id_from_number(1), job_id_from_number(2)
REDUCE = StageName("reduce")


def session(id: int, directory: str = "d", process: str = "p") -> WorkerSession:
    return WorkerSession(SessionId(id), directory, process, 0, "a:1", 1, HostInfo("h", "b", "n"), 2)


def claim(token: int) -> SealedOutput:
    return SealedOutput(0, Token(token), SessionId(1), [OutputFile("main", "part-00000.txt", 1, 1, "crc32:00")], 7)


def test_a_sealed_partition_keeps_its_winner() -> None:
    """A paused attempt that wakes would replace what readers have seen."""
    table = LockTable()
    first = table.seal(JOB, REDUCE, 0, claim(5))
    assert table.seal(JOB, REDUCE, 0, claim(6)) == first
    assert table.winner(JOB, REDUCE, 0) == first
    assert table.winner(OTHER, REDUCE, 0) is None


@pytest.mark.parametrize("count", [0, 1, 15, 16, 300, 70_000])
def test_winners_are_packed_as_the_map_that_snapshots_have_always_held(count: int) -> None:
    """A snapshot of an older version could not be read, or a new one by an older master of the group."""
    plain = {count - 1 - n: claim(n) for n in range(count)}  # Sealed from the last one to the first.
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


def test_tokens_rise_for_ever() -> None:
    """A token that came twice would let an old attempt pass for a new one."""
    table = LockTable()
    assert [table.next_token() for _ in range(3)] == [1, 2, 3]


def test_a_path_belongs_to_one_live_job_until_it_is_released_by_it() -> None:
    """Two jobs would mix their files in one directory."""
    table = LockTable()
    assert table.reserve_path("/out", JOB) == JOB
    assert table.reserve_path("/out", OTHER) == JOB
    table.release_path("/out", OTHER)
    assert table.reserve_path("/out", OTHER) == JOB
    table.release_path("/out", JOB)
    assert table.reserve_path("/out", OTHER) == OTHER


def test_a_new_process_of_a_directory_replaces_its_session() -> None:
    """Two sessions of one disk would both be given the blocks on it."""
    table = SessionTable()
    assert table.register(session(1)) is None
    assert table.find_process("d", "p") == session(1)
    assert table.find_process("d", "p2") is None
    assert table.register(session(2, process="p2")) == session(1)
    assert list(table.live) == [2]


def test_ending_a_session_twice_is_harmless_and_the_worker_is_shown_as_lost() -> None:
    """Two leaders may both give the verdict."""
    table = SessionTable()
    table.register(session(1))
    assert table.end(SessionId(1)) == session(1)
    assert table.end(SessionId(1)) is None
    assert list(table.lost) == ["d"]
    table.register(session(3))
    assert not table.lost


def test_a_lease_ends_after_its_time_and_not_before() -> None:
    """Too early: work is thrown away. Too late: tasks wait for the dead."""
    leases = Leases(5.0)
    leases.follow([SessionId(1), SessionId(2)], 0.0)
    leases.renew(SessionId(2), 4.0)
    assert leases.lost(4.9) == []
    assert [id for id, _ in leases.lost(5.0)] == [1]
    assert [id for id, _ in leases.lost(9.0)] == [1, 2]


def test_a_gap_prolongs_every_lease() -> None:
    """A leader that slept would end every worker when it wakes."""
    leases = Leases(5.0)
    leases.follow([SessionId(1)], 0.0)
    leases.add_gap(60.0)
    assert leases.lost(64.0) == []
    assert leases.lost(65.0)


def test_a_process_that_is_known_to_be_gone_is_lost_at_once_unless_it_speaks_again() -> None:
    """Its tasks need not wait for the lease; a wrong guess must not outlive a heartbeat."""
    leases = Leases(5.0)
    leases.follow([SessionId(1)], 0.0)
    leases.give_up(SessionId(1), "its process has ended")
    assert leases.lost(0.1) == [(1, "its process has ended")]
    leases.renew(SessionId(1), 0.2)
    assert leases.lost(0.3) == []


def test_sessions_that_ended_are_followed_no_more() -> None:
    """The leader would propose their end for ever."""
    leases = Leases(5.0)
    leases.follow([SessionId(1)], 0.0)
    leases.follow([], 1.0)
    assert leases.lost(100.0) == []
