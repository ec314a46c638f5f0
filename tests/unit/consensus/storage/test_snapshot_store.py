"""Tests for snapshots: file format, crash safety, log compaction and transfer."""

import asyncio
import threading
from pathlib import Path
from random import Random

import pytest

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.messages import Configuration, Entry, EntryKind, Member
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.core.snapshot import IncomingSnapshot, Snapshot, decode_snapshot, encode_head, read_chunk
from jobrunner.consensus.storage.snapshot_store import CACHED_BYTES_MIN, newest_snapshot, write_snapshot
from jobrunner.consensus.storage.store import LogStore, init_store
from jobrunner.support.errors import CorruptData, LogTooNew
from jobrunner.support.ids import MemberId
from jobrunner.support.system.files import FileHandle, RealFileSystem
from tests.support.consensus.drivers import Group, add, until
from tests.support.consensus.faulty_files import FaultyDisk, FaultyFiles, PowerCut
from tests.support.consensus.group import load_log

ME = MemberId("m1")
MEMBERS = (Member(ME, 1, "h1:1"),)
SETTINGS = ConsensusSettings(segment_bytes_max=300)
GROUP = Membership.of(1, Configuration(MEMBERS))
SNAPSHOT = Snapshot(12, 2, GROUP, b"state" * 20)


def entry(index: int, term: int = 2) -> Entry:
    return Entry(index, term, EntryKind.DATA, b"%d" % index)


def new_store(disk: FaultyDisk, entries: int = 20, *, commit: int = 99) -> LogStore:
    init_store("/d", cluster_id="c", member=ME, master_id=1, members=MEMBERS, files=FaultyFiles(disk))
    store = LogStore.open("/d", SETTINGS, FaultyFiles(disk))
    for index in range(2, entries + 1):
        store.write(SaveRequest(HardState(2, ME, min(index - 1, commit)), (entry(index),)))
        store.sync()
    return store


def reopen(disk: FaultyDisk) -> LogStore:
    disk.crash()
    return LogStore.open("/d", SETTINGS, FaultyFiles(disk))


def test_any_changed_or_missing_snapshot_byte_is_detected() -> None:
    """Otherwise corrupt state would be restored and spread to other members."""
    data = encode_head(SNAPSHOT) + SNAPSHOT.data
    assert decode_snapshot(data, "x") == SNAPSHOT
    for place in range(len(data)):
        with pytest.raises((CorruptData, LogTooNew)):
            decode_snapshot(data[:place] + bytes((data[place] ^ 1,)) + data[place + 1 :], "x")
        with pytest.raises(CorruptData):
            decode_snapshot(data[:place], "x")


def test_large_snapshot_is_read_once_at_startup(tmp_path: Path) -> None:
    """Reading it twice would prolong the restart."""
    large = Snapshot(12, 2, GROUP, bytes(CACHED_BYTES_MIN))
    write_snapshot(RealFileSystem(), str(tmp_path), large)
    found = newest_snapshot(RealFileSystem(), str(tmp_path))
    assert found is not None
    next(tmp_path.glob("*.snapshot")).write_bytes(b"")
    assert found.data() == large.data
    # The cached copy is released after the first use.
    with pytest.raises(CorruptData):
        found.data()


class Bytes:
    index, term, membership = SNAPSHOT.index, SNAPSHOT.term, SNAPSHOT.membership

    def __init__(self, data: bytes) -> None:
        self.data, self.size = data, len(data)

    def read(self, offset: int, length: int) -> bytes:
        return self.data[offset : offset + length]


def test_chunked_snapshot_transfer_restarts_on_corruption() -> None:
    """A lost, duplicated or corrupt chunk must not end up in the state."""
    source = Bytes(encode_head(SNAPSHOT) + SNAPSHOT.data)
    first = read_chunk(source, term=3, offset=0, bytes_max=30)
    incoming = IncomingSnapshot(first.index, first.snapshot_term, first.size)
    assert incoming.add(first) is None and len(incoming.data) == 30
    assert incoming.add(first) is None and len(incoming.data) == 30  # Duplicate.
    late = read_chunk(source, term=3, offset=60, bytes_max=30)
    assert incoming.add(late) is None and len(incoming.data) == 30  # Out of order.
    found = None
    while found is None:
        found = incoming.add(read_chunk(source, term=3, offset=len(incoming.data), bytes_max=30))
    assert found == SNAPSHOT
    wrong = Bytes(source.data[:-1] + b"!")
    incoming = IncomingSnapshot(first.index, first.snapshot_term, first.size)
    assert incoming.add(read_chunk(wrong, term=3, offset=0, bytes_max=1000)) is None and not incoming.data


def test_log_keeps_term_before_first_entry() -> None:
    """The next append must still match there, or every follower would need a snapshot."""
    log = load_log([entry(index, 1 + index // 5) for index in range(1, 21)])
    log.compact(12)
    assert (log.first_index, log.term_at(12), log.term_at(11), log.term_at(13)) == (13, 3, None, 3)
    assert log.matches(12, 3) and log.conflict_hint(20, 3) == (14, 3)
    assert log.conflict_hint(14, 2) == (0, 0)
    log.compact(20)
    assert (log.first_index, log.last_index, log.last_term) == (21, 20, 5)
    assert log.conflict_hint(30, 9) == (20, 5)
    log.append(entry(21, 6))
    log.reset(40, 7)
    assert (log.first_index, log.last_index, log.last_term, log.term_at(40)) == (41, 40, 7, 7)


def test_trailing_entries_are_limited_by_count_and_bytes() -> None:
    """A restarting master reads them all, and 10,000 entries may be hundreds of megabytes."""
    log = load_log([Entry(index, 1, EntryKind.DATA, bytes(100)) for index in range(1, 21)])
    size = log.slice(1, 1, 1)[0].size
    log.compact(4)
    assert log.index_before_tail(15, entries_max=3, bytes_max=100 * size) == 12
    assert log.index_before_tail(15, entries_max=8, bytes_max=5 * size) == 10
    assert log.index_before_tail(15, entries_max=8, bytes_max=size - 1) == 15
    assert log.index_before_tail(15, entries_max=99, bytes_max=100 * size) == 4
    log.truncate(11)
    log.append(Entry(11, 2, EntryKind.DATA, bytes(500)))
    assert log.index_before_tail(11, entries_max=8, bytes_max=5 * size) == 10
    log.reset(40, 2)
    log.append(Entry(41, 2, EntryKind.DATA, b""))
    assert log.index_before_tail(41, entries_max=8, bytes_max=5 * size) == 40


def test_crash_at_any_step_of_snapshot_is_recoverable() -> None:
    """No synced data is lost, whichever file operation is the last."""
    for lose_all in (False, True):
        for step in range(40):
            disk = FaultyDisk(Random(step), lose_all=lose_all)
            store = new_store(disk)
            disk.operations_left = step
            done = False
            try:
                store.save_snapshot(SNAPSHOT)
                store.drop_prefix(SNAPSHOT.index)
                done = True
            except PowerCut:
                pass

            disk.operations_left = None
            found = reopen(disk)
            log = found.log
            assert log.last_index == 20 and log.term_at(20) == 2
            assert found.snapshot is not None or log.first_index == 1
            assert log.first_index <= SNAPSHOT.index + 1
            if found.snapshot is not None:
                assert found.snapshot.data() == SNAPSHOT.data and found.state.commit >= SNAPSHOT.index
            first = log.first_index
            assert [one.index for one in found.read(first, 20, 1 << 20)] == list(range(first, 21))

            if done:
                assert first > 1
                assert found.snapshot is not None
                break
        else:
            pytest.fail("the steps did not finish")


@pytest.mark.parametrize("entries", [5, 20])
def test_snapshot_install_is_atomic_under_crashes(entries: int) -> None:
    """The installation is not acknowledged yet, so the old and the new state are both valid. A mix is not."""
    snapshot = Snapshot(14, 3, GROUP, b"new")
    for lose_all in (False, True):
        for step in range(60):
            disk = FaultyDisk(Random(step), lose_all=lose_all)
            store = new_store(disk, entries, commit=4)
            disk.operations_left = step
            done = False
            try:
                store.install(SaveRequest(HardState(3, None, 14), (), snapshot))
                store.write(SaveRequest(HardState(3, None, 14), (entry(15, 3),)))
                store.sync()
                done = True
            except PowerCut:
                pass

            disk.operations_left = None
            found = reopen(disk)
            if found.snapshot is None:
                assert (found.log.first_index, found.log.last_index, found.state.term) == (1, entries, 2) and not done
            else:
                assert (found.log.first_index, found.log.term_at(14)) == (15, 3)
                assert found.log.last_index in ((15,) if done else (14, 15))

            again = reopen(disk)
            assert (again.log.first_index, again.log.last_index) == (found.log.first_index, found.log.last_index)
            last = again.log.last_index
            again.write(SaveRequest(HardState(4, None, last), (entry(last + 1, 4),)))
            again.sync()
            assert reopen(disk).log.term_at(last + 1) == 4
            if done:
                break
        else:
            pytest.fail("the steps did not finish")


def test_gap_between_snapshot_and_log_is_rejected() -> None:
    """hashicorp/raft#85: starting from an older snapshot with a compacted log loses committed entries."""
    disk = FaultyDisk(Random(1))
    store = new_store(disk)
    store.save_snapshot(SNAPSHOT)
    store.drop_prefix(SNAPSHOT.index)
    (name,) = (path for path in disk.names if path.endswith(".snapshot"))
    disk.flip_bit(name, 60)
    with pytest.raises(CorruptData, match="snapshot"):
        reopen(disk)
    disk.flip_bit(name, 60)
    older = Snapshot(3, 2, GROUP, b"old")
    disk.locked.clear()
    del disk.names[name]
    LogStore.save_snapshot(store, older)
    with pytest.raises(CorruptData, match="newest good snapshot ends at 3"):
        reopen(disk)


def test_corrupt_snapshot_is_ignored_if_log_is_complete() -> None:
    disk = FaultyDisk(Random(1))
    new_store(disk).save_snapshot(SNAPSHOT)
    (name,) = (path for path in disk.names if path.endswith(".snapshot"))
    disk.flip_bit(name, 60)
    found = reopen(disk)
    assert found.snapshot is None and found.log.last_index == 20


def test_drivers_take_restore_and_transfer_snapshots(protocol: type[Engine], tmp_path: Path) -> None:
    """A follower that lags beyond the retained log receives a snapshot, and a restart resumes from it."""
    settings = ConsensusSettings(
        heartbeat_ms=20, election_ms=150, segment_bytes_max=400, snapshot_entries=20, trailing_entries=5,
        snapshot_chunk_bytes=40,
    )  # fmt: skip

    async def run() -> None:
        group = Group(tmp_path, 3, settings, protocol)
        try:
            for place, member in enumerate(group.members):
                await group.start(member.id, campaign=place == 0)
            leader = await group.leader()
            behind = next(member for member in group.drivers if member != leader.member)
            await group.kill(behind)
            leader = await group.leader()

            # The leader keeps its log for a follower that has responded within an election timeout.
            progress = leader._engine.role.progress[behind]
            await until(lambda: leader._engine.now_ms - progress.heard_ms >= settings.election_ms)
            for _ in range(200):
                await leader.propose(add(1))
            await until(lambda: leader._engine.log.first_index > 100 or None)

            await group.start(behind)
            await until(lambda: group.machines[behind].total == 200 or None)
            assert len(group.machines[behind].applied) < 100

            other = leader.member
            await group.kill(other)
            await group.start(other)
            leader = await group.leader()
            assert await leader.propose(add(1)) == 201
            await until(lambda: all(machine.total == 201 for machine in group.machines.values()) or None)
            assert len(group.machines[other].applied) < 100 and not group.fatal
            await until(lambda: len(list((tmp_path / other).glob("*.snapshot"))) == 1)
            await until(lambda: len(list((tmp_path / other).glob("*.log"))) < 10)
        finally:
            for driver in group.drivers.values():
                await driver.stop()

    asyncio.run(run())


def test_log_opens_if_it_replaces_entries_of_deleted_segments() -> None:
    disk = FaultyDisk(Random(1))
    store = new_store(disk, commit=1)
    replacements = tuple(entry(index, 3) for index in range(3, 7))
    store.write(SaveRequest(HardState(3, None, 4), replacements))
    store.sync()
    store.save_snapshot(Snapshot(4, 3, GROUP, b"state"))
    store.drop_prefix(4)
    log = reopen(disk).log
    assert tuple(log.slice(log.first_index, log.last_index, 1 << 20)) == replacements


class ObservedLock:
    """A lock that sets an event when a thread has to wait for it."""

    def __init__(self, contended: threading.Event) -> None:
        self._lock = threading.Lock()
        self._contended = contended

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            self._contended.set()
            self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def test_snapshot_install_during_snapshot_creation_is_safe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lagging follower does both. If one removed the other's file, the master would crash."""
    blocked_or_done = threading.Event()
    installed = []

    def install() -> None:
        installed.append(store.install(SaveRequest(HardState(2, None, 90), (), Snapshot(90, 2, GROUP, b"theirs"))))
        blocked_or_done.set()

    installer = threading.Thread(target=install)

    class InterleavingFiles(RealFileSystem):
        def open(self, path: str) -> FileHandle:  # type: ignore[override]
            # The member's own snapshot is written but not yet open. Let the installation get as far as it can.
            if path.endswith("20.snapshot") and not blocked_or_done.is_set():
                installer.start()
                assert blocked_or_done.wait(60)
            return super().open(path)

    files = InterleavingFiles()
    directory = str(tmp_path / "store")
    init_store(directory, cluster_id="c", member=ME, master_id=1, members=MEMBERS, files=files)
    store = LogStore.open(directory, SETTINGS, files)
    monkeypatch.setattr(store, "_snapshots_lock", ObservedLock(blocked_or_done))

    own = store.save_snapshot(Snapshot(20, 1, GROUP, b"ours"))
    installer.join(60)
    assert own.data() == b"ours"
    assert installed[0].data() == b"theirs"
    store.close()

    reopened = LogStore.open(directory, SETTINGS, files)
    assert reopened.snapshot is not None and reopened.snapshot.index == 90
    reopened.close()
